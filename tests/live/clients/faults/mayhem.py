#!/usr/bin/env python3
"""Four nodes with all features in use, under all faults that they are to survive:
tests/live/clients/faults/mayhem.py BINARY [--seconds N] [--commit isr|quorum] [--io uring,epoll] [--seed N] [--faults KIND,...]

Idempotent producers write plain, compacted, short-lived and tiered topics. A group copies one of them to five such topics in
transactions, and aborts some. Other groups read along, share groups work as in `queues.py`, and a service is called as in
`services.py`. The nodes run the example `ledger`, on both back ends, and topics change between both commit rules. Two topics have
the default settings, and two are written with weaker promises, which `mayhem_weak.py` checks. Each node and a `Remote` also use
Highwater's own handles, which `mayhem_handles.py` checks.

Meanwhile replicas move, by command and by the balancer, links are cut (as root), nodes are paused,
stopped, killed, and kept away for longer than retention and tombstones last, and the logs of one node at a time are damaged.
During a repair more is damaged, replicas change cores, and the leader or the damaged node dies.

After each fault the cluster must become whole, and every client must get on. At the end every replica leads in turn and is read: it
must have each acknowledged record once and in order, nothing aborted, no deleted key, and no open transaction. The seed
chooses the faults; their timing differs from run to run.
"""

import argparse
import collections
import concurrent.futures
import itertools
import os
import pathlib
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable

from faults.mayhem_checks import check_replica, describe_standstill
from faults.mayhem_clients import (
    BRIEF,
    INTERNAL,
    PLAIN,
    PROCESSORS,
    TABLE,
    TOPICS,
    Processor,
    Reader,
    Writer,
    partitions_of,
    tell,
)
from faults.mayhem_faults import Faults, is_moving
from faults.mayhem_handles import HandleUsers, notes_folder
from faults.mayhem_weak import WeakWriter
from faults.services import LedgerClients, ServiceFaults
from harness.fleet import ADOPTING, COMPACTED, DEFAULTS, Fleet
from harness.network import Network
from shares.queues import Torture

SETTINGS = ADOPTING | {"storage.scrub_interval_ms": 30_000, "cluster.groups.consumer_session_timeout_ms": 10_000}
SETTINGS |= {"storage.remote.interval_ms": 2000, "storage.remote.delete_delay_ms": 10_000}
SETTINGS |= {"cluster.balance": "on", "cluster.balancer.interval_ms": 1000, "cluster.balancer.dead_after_ms": 5000}
SETTINGS |= {"cluster.balancer.disk_percent_max": 100, "cluster.balancer.moves_max": 4}
# Records at once, and the rest after them in seconds. All records of `seldom` expire between two bursts. Those of `bulk`
# fill journal files, which are then adopted.
LOADS = {"plain": (5, 0.5), "table": (5, 0.5), "brief": (5, 0.5), "tiered": (5, 0.5), "defaults": (5, 0.5)}
LOADS |= {"seldom": (3, 6), "bulk": (100, 25)}
# Not to hold up each round, these need not get on in every one.
SLOW = ("writer-seldom", "writer-bulk")
RULES = ("isr", "quorum")
READS_AT_ONCE = 6


def ledger_beside(binary: str) -> str:
    ledger = pathlib.Path(binary).with_name("examples") / "ledger"
    assert ledger.exists(), f"{ledger} is missing: `cargo build -p highwater-bench --example ledger`"
    return str(ledger)


def found(binary: str, home: pathlib.Path, count: int, network: Network | None = None) -> Fleet:
    """Starts nodes with the service. Their bucket is a folder, which they reach from any network namespace."""
    notes_folder(home).mkdir()
    os.environ |= {"LEDGER_PARTITIONS": "2", "LEDGER_NOTES": str(notes_folder(home))}
    settings = SETTINGS | {"storage.remote.url": (home / "bucket").resolve().as_uri()}
    return Fleet(binary, home / "cluster", count, settings, network, program=ledger_beside(binary))


class Mayhem:
    def __init__(self, fleet, seed, rules=RULES):
        self.rules = rules
        self.fleet, self.random, self.longest_wait_s = fleet, random.Random(seed), 0
        self.faults, self.may_commit, attempts = Faults(fleet, self.random), set(), itertools.count()
        self.writers = {topic: Writer(fleet, topic, *load) for topic, load in LOADS.items()}
        self.processors = [Processor(fleet, f"processor-{n}", attempts, self.may_commit) for n in (1, 2)]
        self.readers = [
            Reader(fleet, "plain", {"group.protocol": "consumer"}, self.may_commit),
            Reader(fleet, "plain-copy", {"client.rack": "rack-2", "session.timeout.ms": 10_000}, self.may_commit),
        ]
        self.weak = [WeakWriter(fleet, topic) for topic in WeakWriter.TOPICS]
        self.clients = [*self.writers.values(), *self.weak, *self.processors, *self.readers]
        self.queues, self.service = Torture(fleet, seed, self.writers), LedgerClients(fleet, ledger_beside(fleet.binary))
        self.handles = HandleUsers(fleet, ledger_beside(fleet.binary))

    def rule(self) -> dict[str, str]:
        return {"highwater.commit": self.random.choice(self.rules)}

    def commit_rules(self, n: int) -> None:
        """A node dies just after topics have changed their rule."""
        for topic in self.random.sample([*(topic for topic in TOPICS if TOPICS[topic] is not DEFAULTS), "ledger", *HandleUsers.TOPICS], 5):
            self.fleet.alter(topic, "highwater.commit", self.random.choice(self.rules))
        self.faults.kill(n)

    def kinds(self) -> dict[str, Callable[[int], None]]:
        of_service = ServiceFaults(self.fleet, self.random)
        more = [self.commit_rules, self.queues.kill_worker, self.queues.pause_workers, of_service.stray_transaction, of_service.replaced_disk]
        return self.faults.kinds() | {kind.__name__: kind for kind in more}

    def begin(self):
        self.fleet.settle()
        # Most faults choose where replicas are.
        self.fleet.command("cluster", "balance", "pause")
        for topic in INTERNAL:
            # Fewer partitions than the usual 50 make restarts cheap, and short segments are compacted.
            config = COMPACTED | {"segment.bytes": 50_000} | self.rule()
            self.fleet.create(topic, [self.random.sample([1, 2, 3], 3) for _ in range(3)], config)
        for topic, config in TOPICS.items():
            rule = {} if config is DEFAULTS else self.rule()
            self.fleet.create(topic, [self.random.sample([1, 2, 3], 3) for _ in partitions_of(topic)], config | rule)
        for topic, (config, _) in WeakWriter.TOPICS.items():
            self.fleet.create(topic, [self.random.sample([1, 2, 3], 3) for _ in partitions_of(topic)], config)
        for topic, count in HandleUsers.TOPICS.items():
            self.fleet.create(topic, [self.random.sample([1, 2, 3], 3) for _ in range(count)], PLAIN | self.rule())
        for client in self.clients:
            client.thread.start()
        self.handles.start()
        self.service.start()
        self.queues.start()
        self.await_progress()

    def await_clients(self, what, behind):
        """Waits until `behind` names no client. The cluster is whole, so nothing excuses them."""
        began = time.monotonic()

        def is_done():
            for client in self.clients:
                if client.failure:
                    raise AssertionError(f"{client.name}: {client.failure}") from client.failure
            return not behind()

        try:
            self.fleet.until(what, is_done)
        except AssertionError as why:
            if stuck := [client for client in self.clients if client.failure] or behind():
                path = self.fleet.home / "clients.txt"
                path.write_text(describe_standstill(self.fleet, self.clients, stuck))
                why.add_note(f"{', '.join(client.name for client in stuck)}: see {path}")
            raise
        self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - began)

    def await_progress(self):
        before = {client: client.progress for client in self.clients if client.name not in SLOW}
        handles_before = self.handles.progress()
        self.await_clients("all clients to get on", lambda: [c for c, progress in before.items() if c.progress <= progress])
        self.service.await_progress()
        self.queues.await_progress()
        self.handles.await_progress(handles_before)
        self.await_uploads()

    def await_uploads(self) -> None:
        uploaded = lambda: sum(self.fleet.metric(n, "bucket_uploaded_bytes_total") for n in self.fleet.nodes)
        before = uploaded()
        self.fleet.until("an upload to the bucket", lambda: uploaded() > before)

    def await_whole(self):
        self.fleet.settle()
        self.fleet.until("the moves to end", lambda: not is_moving(self.fleet))
        if self.faults.is_damaged:
            self.fleet.verify()
            self.faults.is_damaged = False

    def inflict(self, seconds, names, left_out):
        """Draws the kinds without putting them back, so that a run of some minutes has all of them."""
        kinds, end = self.kinds(), time.monotonic() + seconds
        assert {*names, *left_out} <= set(kinds), f"the kinds of faults are {', '.join(kinds)}"
        names = [name for name in names or kinds if name not in left_out]
        while True:
            for name in self.random.sample(names, len(names)):
                n = self.random.choice(list(self.fleet.nodes))
                tell(f"{name}, node {n}")
                if self.random.random() < 0.3:
                    self.fleet.run("service", "snapshot", "ledger", "--timeout", 1)
                kinds[name](n)
                if name == "replaced_disk":
                    self.faults.has_copy.discard(n)
                self.faults.counts[name] += 1
                self.await_whole()
                self.await_progress()
                for writer in self.weak:
                    writer.check_since_last(name)
                self.queues.note_leaders(() if "worker" in name else self.fleet.nodes)
                # Otherwise the replicas that were hurt would seldom lead under load.
                some = self.faults.some_partitions(8) | self.fleet.partitions(*WeakWriter.TOPICS)
                if mine := [name for name, each in some.items() if n in each["replicas"]]:
                    self.fleet.lead(n, *mine)
                    self.await_whole()
                    for writer in self.weak:
                        writer.check_since_last("election")
                if time.monotonic() > end:
                    return

    def end_clients(self, clients):
        for client in clients:
            client.over.set()
        self.await_clients("the clients to end", lambda: [client for client in clients if client.thread.is_alive()])

    def drain(self):
        """Ends the load, with records left in all topics. A consumer that is slower than tombstones may miss one, so
        they stay from now on."""
        for topic, config in TOPICS.items():
            if config in (BRIEF, TABLE):
                self.fleet.alter(topic, "retention.ms" if config is BRIEF else "delete.retention.ms", 86_400_000)
        self.await_progress()
        self.handles.tell("drain")
        self.end_clients([*self.writers.values(), *self.weak])
        count, partitions = self.writers["plain"].sent, partitions_of("plain")
        is_behind = lambda reader: any(len(offsets) < count for offsets in reader.offsets.values())
        self.await_clients("all to be copied and read", lambda: [*self.processors, *self.readers] * any(map(is_behind, self.readers)))
        self.end_clients([*self.processors, *self.readers])
        return {PROCESSORS: ("plain", [count for _ in partitions])} | {
            reader.name: (reader.topic, list(reader.committed.values())) for reader in self.readers
        }

    def check_place(self, n, topic, partition):
        for writer in self.weak:
            if topic == writer.topic:
                writer.check_replica(n, partition)
        if topic in HandleUsers.TOPICS:
            self.handles.check_replica(n, topic, partition)
        if topic in TOPICS:
            count = self.writers.get(topic, self.writers["plain"]).sent
            offsets = check_replica(self.fleet, n, topic, partition, count, self.may_commit)
            for reader in self.readers:
                is_same = reader.topic != topic or list(offsets.values()) == reader.offsets[partition]
                assert is_same, f"{topic}:{partition} on node {n} has other offsets than {reader.name} got"

    def check_node(self, n, places, groups):
        # A read mostly waits: for its connections, and for the bucket.
        with concurrent.futures.ThreadPoolExecutor(READS_AT_ONCE) as pool:
            list(pool.map(lambda place: self.check_place(n, *place), places))
        self.faults.counts["replicas read"] += sum(topic in TOPICS for topic, _ in places)
        for group, (topic, least) in groups.items():
            found = self.fleet.committed(group, topic, partitions_of(topic))
            # A reader's last commit may have succeeded without its knowledge.
            is_right = found == least if group == PROCESSORS else all(a >= b for a, b in zip(found, least))
            assert is_right, f"with node {n} as leader, {group} has the offsets {found} and had committed {least}"
        for processor in self.processors:
            self.fleet.transactional(processor.name)

    def check(self):
        tell("the load ends")
        groups = self.drain()
        tell(self.service.check())
        tell(self.handles.check())
        tell(self.queues.check())
        self.queues.close()
        self.fleet.until("all records to be uploaded", lambda: not any(self.fleet.metric(n, "bucket_backlog_bytes") for n in self.fleet.nodes))
        for n in self.fleet.nodes:
            # A new order of a topic's replicas also brings back a ledger that a fault has moved away from it.
            self.await_whole()
            mine = {name: each for name, each in self.fleet.partitions().items() if n in each["replicas"]}
            places = [(each["topic"], each["partition"]) for each in mine.values()]
            if mine:
                tell(f"node {n} leads and is read")
                self.fleet.as_leader(n, list(mine), lambda n=n, places=places: self.check_node(n, places, groups))
        self.fleet.verify()
        self.fleet.command("bucket", "verify")
        assert any(self.fleet.metric(n, "bucket_downloaded_bytes_total") for n in self.fleet.nodes), "nothing was read from the bucket"

    def close(self) -> None:
        self.queues.close()
        self.service.close()
        self.handles.close()
        self.fleet.close()

    def figures(self):
        counts = sum((client.counts for client in self.clients), collections.Counter()) + self.faults.counts
        told = ", ".join(f"{count} {what}" for what, count in counts.items())
        return f"{told}; in a whole cluster, clients got on after {self.longest_wait_s:.1f} s at most"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--seconds", type=float, default=20, help="how long new faults begin")
    parser.add_argument("--commit", choices=RULES, help="the commit rule of all topics; by default both")
    parser.add_argument("--io", type=lambda names: names.split(","), default=["auto", "epoll"], help="back ends that the nodes take in turn")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", type=lambda names: names.split(","), default=[], help="only these kinds")
    parser.add_argument("--without", type=lambda names: names.split(","), default=[], help="all kinds but these")
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    parser.add_argument("--folder", help="where the data goes; by default beside the binary")
    parser.add_argument("--keep", action="store_true", help="keep the data and logs if it fails")
    options = parser.parse_args()
    Fleet.patience_s, Fleet.backends = options.patience, options.io
    random.seed(options.seed)
    try:
        network = Network(4)
    except (SystemExit, OSError) as why:
        network = None
        print(f"left out: cutting links needs network namespaces, and root to make them ({why})")
    # Beside the binary: a temporary folder in memory may not take direct I/O.
    home = pathlib.Path(tempfile.mkdtemp(prefix="mayhem-", dir=options.folder or os.path.dirname(options.binary)))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    fleet, status = found(options.binary, home, 4, network), 0
    mayhem = Mayhem(fleet, options.seed, [options.commit] if options.commit else RULES)
    try:
        mayhem.begin()
        mayhem.inflict(options.seconds, options.faults, options.without)
        mayhem.check()
        print(f"ok      mayhem, seed {options.seed}: {mayhem.figures()}")
    except (Exception, KeyboardInterrupt) as why:  # noqa: BLE001 - the nodes must end in any case
        status = 1
        for n in fleet.nodes:
            print(f"node {n}", *fleet.last_lines(n, 15), sep="\n  ", file=sys.stderr)
        if not options.keep and (fleet.home / "clients.txt").exists():
            print((fleet.home / "clients.txt").read_text(), file=sys.stderr)
        traceback.print_exc()
        print(f"FAILED  mayhem, seed {options.seed}: {why}{f' (kept {fleet.home})' * options.keep}\n        after {mayhem.figures()}")
    mayhem.close()
    if network:
        network.close()
    if not (status and options.keep):
        shutil.rmtree(home)
    sys.stdout.flush()
    # Client threads that are still busy after a failure must not keep the process.
    os._exit(status)


if __name__ == "__main__":
    main()
