"""The long cases of `damage.py`: every kind of file with every kind of damage, and the cost of a repair."""

import functools
import itertools
import pathlib
import re

from harness.fleet import COMPACTED
from repair import spoil
from repair.ledger import VALUE, Ledger, await_whole_files, check_healed, push_out

VICTIM = 1
# `fill` writes 300 kB. Usually that leaves a segment open, whose older copy is shorter. An index needs a closed one.
CONFIGS = {
    "adopted-segment": {},
    "compacted-segment": COMPACTED | {"segment.bytes": 100_000},
    "index": {"segment.bytes": 200_000},
}


def fill(fleet, kind, ledger):
    """Writes until the victim has new files of this kind, whose records its journal no longer has."""
    first = len(ledger.written)
    if kind == "adopted-segment":
        adopted = lambda: len(list(ledger.folder(VICTIM).glob("*-j*.log")))
        wanted = adopted() + 2
        fleet.until("journal files to be adopted", lambda: ledger.write(60, 6) or adopted() >= wanted)
    else:
        ledger.write(150)
    if kind == "compacted-segment":
        is_left = lambda: spoil.holding(compacted(ledger), ledger.value(first))
        fleet.until("a compaction", lambda: ledger.write(10) or is_left())
    push_out(fleet, VICTIM, ledger.value(first))
    return first


def compacted(ledger):
    return [path for path in spoil.find(ledger.fleet.data(VICTIM), "compacted-segment") if path.parent == ledger.folder(VICTIM)]


def target(kind, ledger, first):
    """The file or folder to damage. `first` is the first offset that the older copy lacks."""
    if kind.startswith("journal") or kind == "checkpoint":
        journal = spoil.holding(spoil.find(ledger.fleet.data(VICTIM), "journal-file"), ledger.written[-1][2])[-1]
        return {"journal-file": journal, "checkpoint": journal.with_name("checkpoint")}.get(kind, journal.parent)
    if kind == "partition-folder":
        return ledger.folder(VICTIM)
    if kind == "adopted-segment":
        return max(ledger.folder(VICTIM).glob("*-j*.log"))
    if kind == "compacted-segment":
        return spoil.holding(compacted(ledger), ledger.value(first))[-1]
    segment, _ = ledger.in_segment(VICTIM, first)
    return segment.with_suffix(".index") if kind == "index" else segment


def middle(ledger, path):
    """The place of the middle one of the topic's records in a file, or else the middle of the file."""
    data = spoil.content(path)
    places = [found.start() for found in VALUE.finditer(data) if found[0].startswith(f"<{ledger.name} ".encode())]
    return places[len(places) // 2] + 1 if places else len(data) // 2


def cell(kind, way, is_running, fleet):
    config = CONFIGS.get(kind, {"segment.bytes": 500_000})
    ledger = Ledger(fleet, "matrix", config=config, size=20_000 if kind == "adopted-segment" else 2000)
    data, copy = fleet.data(VICTIM), fleet.home / "older"
    fill(fleet, kind, ledger)
    if way == "older":
        # The hardest older copy is that of a clean stop: nothing in it is torn.
        fleet.stop(VICTIM)
        spoil.copy_logs(data, copy)
        fleet.start(VICTIM)
        fleet.settle()
    first = fill(fleet, kind, ledger)
    fleet.lead(VICTIM, ledger.name)
    ledger.write(20, 2)

    (fleet.pause(VICTIM) if is_running else fleet.kill(1, 2, 3))
    path = target(kind, ledger, first)
    old = spoil.older(path, data, copy) if way == "older" else None
    assert old or way != "older", f"there is no older copy of {path}"
    spoil.spoil(path, way, functools.partial(middle, ledger), old)
    fleet.note(VICTIM, f"{way}: {path.relative_to(data)}")
    if is_running and (kind, way) == ("journal-folder", "removed"):
        fleet.may_end.add(VICTIM)
    (fleet.resume(VICTIM) if is_running else fleet.start(1, 2, 3))

    ledger.write(10)
    ledger.check()
    # No command has been given so far.
    await_whole_files(VICTIM, ledger)
    check_healed(ledger)
    # What was repaired is on the disk, and not only in memory or in a file without a name.
    fleet.kill(VICTIM)
    fleet.start(VICTIM)
    fleet.settle()
    fleet.as_leader(VICTIM, [ledger.name], lambda: ledger.check("the restarted node"))


def cells(kind):
    return {
        f"matrix/{kind}/{way}/{moment}": functools.partial(cell, kind, way, moment == "running")
        for way, moment in itertools.product(spoil.WAYS, ("running", "killed"))
    }


def written_bytes(fleet, n):
    counters = pathlib.Path(f"/proc/{fleet.nodes[n].process.pid}/io").read_text()
    return int(re.search(r"^write_bytes: (\d+)", counters, re.MULTILINE)[1])


def large(fleet):
    """Flips a byte in a partition of 1 GB, which has files of the default size."""
    topic, count, size = "large", 10_000, 100_000
    value = lambda offset: (b"<large %07d>" % offset).ljust(size, b".")
    fleet.create(topic)
    fleet.write(fleet.producer(), topic, ((None, value(offset)) for offset in range(count)), batch=50)
    folder = fleet.folder(VICTIM, topic)
    fleet.stop(VICTIM)
    path = max(path for path in folder.glob("*.log") if int(path.name[:20]) <= count // 2)
    _, position = spoil.place([path], value(count // 2)[:20])
    spoil.flip(path, position + size // 2)
    file_bytes = path.stat().st_size
    fleet.start(VICTIM)
    fleet.until("the node to be ready", fleet.nodes[VICTIM].is_ready)
    before = written_bytes(fleet, VICTIM)
    fleet.verify()
    written = written_bytes(fleet, VICTIM) - before
    fetched = fleet.metric(VICTIM, "repair_fetched_bytes_total")
    copied = fleet.metric(VICTIM, "replication_received_bytes_total")

    def look():
        found = fleet.read(topic)
        assert len(found) == count and all(record.value == value(n) for n, record in enumerate(found)), "records differ"

    fleet.as_leader(VICTIM, [topic], look)
    figures = f"a file of {file_bytes:,} bytes: {fetched:,} fetched, {copied:,} replicated, {written:,} written"
    assert 0 < fetched and fetched + copied < 16 << 20, figures
    return figures
