"""A topic of one partition together with all that it has acknowledged, for the tests that damage its files."""

import itertools
import re

from harness.common import same
from harness.fleet import Unready
from repair import spoil

# A value names its topic and its offset, so it can be found in the files.
VALUE = re.compile(rb"<[a-z0-9-]+ \d{7} \.*>")
NUMBERS = itertools.count()


class Ledger:
    def __init__(self, fleet, name, replicas=(1, 2, 3), config=None, size=100):
        self.fleet, self.name, self.replicas, self.size = fleet, f"{name}-{next(NUMBERS)}", replicas, size
        self.is_compacted = (config or {}).get("cleanup.policy") == "compact"
        self.written = []
        fleet.create(self.name, [replicas], config)
        self.producer, self.folder_name = fleet.producer(), fleet.folder(replicas[0], self.name).name

    def value(self, offset):
        return f"<{self.name} {offset:07} ".encode().ljust(self.size - 1, b".") + b">"

    def write(self, count, batch=10):
        """Every second record has a key of its own, and the others replace each other in a compacted topic."""
        offsets = range(len(self.written), len(self.written) + count)
        records = [(offset, b"again" if offset % 2 else b"key-%d" % offset, self.value(offset)) for offset in offsets]
        self.fleet.write(self.producer, self.name, [record[1:] for record in records], batch=batch)
        self.written += records

    def folder(self, n):
        return self.fleet.data(n) / "partitions" / self.folder_name

    def in_segment(self, n, offset):
        return spoil.place(self.folder(n).glob("*.log"), self.value(offset))

    def in_journal(self, n, offset):
        return spoil.place(spoil.find(self.fleet.data(n), "journal-file"), self.value(offset))

    def kept(self):
        """The records that no compaction may take."""
        return sorted({key: (offset, key, value) for offset, key, value in self.written}.values()) if self.is_compacted else self.written

    def check(self, who="the leader"):
        found, kept = [record[:3] for record in self.fleet.read(self.name)], self.kept()
        lost = sorted(set(kept) - set(found))
        assert not lost, f"{who} lacks {len(lost)} of {len(kept)} records of {self.name}, offsets {lost[0][0]} to {lost[-1][0]}"
        same(found, sorted(set(found) & set(self.written)), f"{who}: {self.name}: records")

    def await_compaction(self, n):
        """Waits until node `n` has compacted its first segment."""
        is_compacted = lambda path: not path.name.endswith("-000000.log")
        self.fleet.until(f"node {n} to compact", lambda: any(map(is_compacted, self.folder(n).glob(f"{0:020}-*.log"))))


def check_each_leader(*ledgers, order=(1, 2, 3)):
    """Every replica leads in turn, has all records, and takes the producer's next ones."""
    fleet = ledgers[0].fleet
    for n in order:

        def look(n=n):
            for ledger in ledgers:
                ledger.check(f"node {n}")
                ledger.write(2)

        fleet.as_leader(n, [ledger.name for ledger in ledgers], look)


def await_whole_files(n, *ledgers):
    """Waits until the files of node `n` have all records and no damage, whatever the node says of itself."""
    fleet = ledgers[0].fleet

    def is_whole():
        found = spoil.values_on_disk(fleet.data(n), VALUE)
        for ledger in ledgers:
            if lacking := [offset for offset, _, value in ledger.kept() if value not in found]:
                raise Unready(f"they lack {len(lacking)} records of {ledger.name}, offsets {lacking[0]} to {lacking[-1]}")
        status, _, said = fleet.run("log", "inspect", fleet.data(n))
        if status:
            raise Unready("\n".join(line for line in said.splitlines() if "damaged" in line)[:1500])
        return True

    fleet.until(f"the files of node {n} to be whole", is_whole)


def check_healed(*ledgers, order=(1, 2, 3)):
    fleet = ledgers[0].fleet
    check_each_leader(*ledgers, order=order)
    fleet.verify()
    for n in order:
        await_whole_files(n, *ledgers)


def push_out(fleet, n, text):
    """Writes to all shards until the journals of node `n` no longer have `text`. Then only a segment has it: the
    memory for recent records is smaller than a journal."""
    topic, producer, partitions = f"filler-{next(NUMBERS)}", fleet.producer(), 6
    # Such short segments adopt no journal files.
    fleet.create(topic, [[n]] * partitions, {"segment.ms": 5000})

    def is_out():
        for partition in range(partitions):
            fleet.write(producer, topic, [(None, bytes(60_000))] * 6, partition)
        return not spoil.holding(spoil.find(fleet.data(n), "journal-file"), text)

    fleet.until(f"the journals of node {n} to be written over", is_out)
    fleet.delete(topic)
