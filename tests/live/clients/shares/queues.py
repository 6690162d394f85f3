#!/usr/bin/env python3
"""Share groups on three nodes under faults: tests/live/clients/shares/queues.py BINARY [--seconds N] [--seed N]

One group works on a plain, a compacted and a short-lived topic, and another on the plain one with order by key. Workers accept,
release and reject. Meanwhile workers and nodes are killed and paused, and replicas change cores and nodes.

No record may come again once its acceptance is confirmed, be locked by two workers, exceed the delivery limit or overtake an
earlier one of its key. Every record that is still in its topic must end accepted or as one dead letter. The seed chooses the
faults; their timing differs from run to run.
"""

import argparse
import collections
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Container, Iterator
from pathlib import Path

from faults.mayhem_clients import (
    BRIEF,
    KEYS,
    PLAIN,
    TABLE,
    Writer,
    entry,
    partitions_of,
    tell,
)
from faults.mayhem_faults import Faults, hand_off, is_moving
from harness.fleet import Fleet, Unready
from libraries.share_checks import configure
from shares.queues_checks import (
    DELIVERIES_MAX,
    LOCK_MS,
    History,
    Job,
    Notes,
    check_job,
    check_order,
    unfinished,
)

TOPICS = {"plain": PLAIN, "table": TABLE, "brief": BRIEF}
GROUPS = {"unordered": list(TOPICS), "ordered": ["plain"]}
WORKERS = ["unordered"] * 3 + ["ordered"] * 2
DEAD = "dlq.jobs"
LEDGERS = "__highwater_queues_"
SETTINGS = {
    "share.record.lock.duration.ms": LOCK_MS,
    "share.heartbeat.interval.ms": 500,
    "share.session.timeout.ms": 4000,
    "share.delivery.count.limit": DELIVERIES_MAX,
    "errors.deadletterqueue.topic.name": DEAD,
    "errors.deadletterqueue.copy.record.enable": "true",
}


class Torture:
    def __init__(self, fleet: Fleet, seed: int, writers: dict[str, Writer]) -> None:
        self.fleet, self.random = fleet, random.Random(seed)
        self.faults = Faults(fleet, self.random)
        self.writers = writers
        self.workers: dict[int, tuple[subprocess.Popen[bytes], Notes]] = {}
        self.notes: list[Notes] = []
        self.history: History = {}
        # For each partition: its leader and leader epoch when last seen, and the spans of time in which they changed.
        self.leaders: dict[tuple[str, int], tuple[int, int]] = {}
        self.changes: dict[tuple[str, int], list[tuple[float, float]]] = collections.defaultdict(list)
        self.seen = 0.0

    def begin(self) -> None:
        self.fleet.settle()
        for topic, config in TOPICS.items():
            self.fleet.create(topic, [self.random.sample([1, 2, 3], 3) for _ in partitions_of(topic)], config)
        for writer in self.writers.values():
            writer.thread.start()
        self.start()

    def start(self) -> None:
        """Starts the workers, once the writers run."""
        replicas = [self.random.sample([1, 2, 3], 3) for _ in partitions_of(DEAD)]
        self.fleet.create(DEAD, replicas, {"errors.deadletterqueue.group.enable": "true"})
        for group in GROUPS:
            settings = SETTINGS | ({"highwater.share.order": "key"} if group == "ordered" else {})
            self.fleet.until("the settings", lambda group=group, settings=settings: configure(self.fleet.admin, group, settings))
        for slot in range(len(WORKERS)):
            self.start_worker(slot)
        self.await_progress()
        self.note_leaders()

    def start_worker(self, slot: int) -> None:
        group = WORKERS[slot]
        self.notes.append(notes := Notes(self.fleet.home / f"worker-{len(self.notes)}", group))
        command = [sys.executable, Path(__file__).with_name("queues_worker.py"), self.fleet.servers, group, notes.path]
        with (self.fleet.home / "workers.log").open("a") as log:
            self.workers[slot] = subprocess.Popen([*command, *GROUPS[group]], stderr=log), notes

    def end_worker(self, slot: int) -> None:
        process, notes = self.workers.pop(slot)
        process.kill()
        process.wait()
        notes.read_into(self.history)

    def close(self) -> None:
        for process, _ in self.workers.values():
            process.kill()

    def look(self) -> None:
        """Reads what the workers have noted, and fails if a client has."""
        for process, notes in self.workers.values():
            notes.read_into(self.history)
            assert process.poll() is None, f"{notes.path.name} ended with status {process.returncode}"
        for writer in self.writers.values():
            assert not writer.failure, f"{writer.name}: {writer.failure}"

    def await_progress(self) -> None:
        self.look()
        before = {notes: notes.confirmations for _, notes in self.workers.values()}

        def has_progress() -> bool:
            self.look()
            if stuck := [notes.path.name for notes, count in before.items() if notes.confirmations == count]:
                raise Unready(f"nothing was confirmed to {stuck}")
            return True

        self.fleet.until("all workers to get on", has_progress)

    def note_leaders(self, hurt: Container[int] = ()) -> None:
        """A leader that was paused or restarted may forget its locks without an election."""

        def ask() -> dict[tuple[str, int], tuple[int, int]]:
            with self.fleet.other_admin() as admin:
                places = [(topic["name"], each) for topic in admin.describe_topics() for each in topic["partitions"]]
            return {(name, each["partition_index"]): (each["leader_id"], each["leader_epoch"]) for name, each in places}

        began, leaders = time.monotonic(), self.fleet.until("the leaders", ask)
        for (name, partition), leader in leaders.items():
            if leader != self.leaders.get((name, partition)) or leader[0] in hurt:
                for topic in TOPICS if name.startswith(LEDGERS) else [name]:
                    self.changes[topic, partition].append((self.seen, time.monotonic()))
        self.leaders, self.seen = leaders, began

    def has_changed(self, job: Job, since: float, until: float) -> bool:
        return any(begin <= until and since <= end for begin, end in self.changes[job.topic, job.partition])

    def kill_worker(self, _: int) -> None:
        slot = self.random.randrange(len(WORKERS))
        self.end_worker(slot)
        self.start_worker(slot)

    def pause_workers(self, _: int) -> None:
        """The pause may outlast locks, sessions and retention."""
        paused = self.random.sample([process for process, _ in self.workers.values()], self.random.choice([1, 2, len(WORKERS)]))
        for process in paused:
            process.send_signal(signal.SIGSTOP)
        self.faults.linger(7)
        for process in paused:
            process.send_signal(signal.SIGCONT)

    def handoffs(self, _: int) -> None:
        hand_off(self.fleet, self.random, 10)

    def moves(self, _: int) -> None:
        """A partition has two or three replicas afterwards, and often another leader."""
        for topic in self.random.sample([*TOPICS, DEAD], 2):
            partition, replicas = self.random.choice(partitions_of(topic)), self.random.sample([1, 2, 3], self.random.choice([2, 3]))
            self.fleet.reassign(topic, partition, replicas)
            self.fleet.until("the move to end", lambda: not is_moving(self.fleet))
            self.fleet.lead(replicas[0], f"{topic}:{partition}")

    def inflict(self, seconds: float) -> None:
        """Tries every kind of fault at least once."""
        of_nodes = [self.faults.kill, self.faults.pause, self.faults.stop, self.faults.kill_all]
        kinds, end = [*of_nodes, self.kill_worker, self.pause_workers, self.handoffs, self.moves], time.monotonic() + seconds
        while True:
            for kind in self.random.sample(kinds, len(kinds)):
                n = self.random.choice(list(self.fleet.nodes))
                tell(f"{time.monotonic():.2f} {kind.__name__}, node {n}")
                kind(n)
                self.faults.counts[kind.__name__] += 1
                self.fleet.settle()
                self.await_progress()
                self.note_leaders([n] if kind in of_nodes else [])
                if time.monotonic() > end and len(self.faults.counts) == len(kinds):
                    return

    def dead_letters(self) -> Iterator[Job]:
        for partition in partitions_of(DEAD):
            for letter in self.fleet.read(DEAD, partition):
                group, topic, *place = (letter.headers[f"__dlq.errors.{name}"].decode() for name in Job._fields)
                job = Job(group, topic, *map(int, place))
                # Compaction or retention may have removed the record before it could be copied.
                is_copy = (letter.key, letter.value) == entry(topic, job.offset)
                assert is_copy or (topic != "plain" and letter.value is None), f"the dead letter of {job} is {letter}"
                yield job

    def drain(self) -> None:
        for writer in self.writers.values():
            writer.over.set()
        self.fleet.until("the writers to end", lambda: not any(writer.thread.is_alive() for writer in self.writers.values()))

        def has_no_lag() -> bool:
            self.look()
            for group in GROUPS:
                said = self.fleet.attempt("group", "describe", group, "--json")
                if set(re.findall(r'"lag": *(\d+)', said)) != {"0"}:
                    raise Unready(" ".join(said.split()))
            return True

        self.fleet.until("the groups to finish all records", has_no_lag)

    def check(self) -> str:
        # The last records of this topic are to stay until they are checked.
        self.fleet.alter("brief", "retention.ms", 86_400_000)
        self.drain()
        places = [(topic, partition) for topic in TOPICS for partition in partitions_of(topic)]
        kept = {place: [record.offset for record in self.fleet.read(*place)] for place in places}
        jobs = [Job(group, *place, offset) for group in GROUPS for place in places if place[0] in GROUPS[group] for offset in kept[place]]
        letters: collections.Counter[Job] = collections.Counter()

        def is_finished() -> bool:
            nonlocal letters
            self.look()
            letters = collections.Counter(self.dead_letters())
            if lost := unfinished(jobs, self.history, letters):
                raise Unready(f"{len(lost)} are neither, such as {lost[0]}: {self.history.get(lost[0])}")
            return True

        self.fleet.until("all records to be accepted or dead letters", is_finished)
        self.note_leaders()
        for job in sorted({*self.history, *letters}):
            check_job(job, self.history.get(job, []), letters[job], self.has_changed)
        for partition in partitions_of("plain"):
            offsets = kept["plain", partition]
            assert offsets == list(range(self.writers["plain"].sent)), f"plain:{partition} lacks records"
            for key in range(KEYS):
                check_order([Job("ordered", "plain", partition, offset) for offset in offsets[key::KEYS]], self.history, letters)
        return f"{sum(map(len, self.history.values()))} deliveries of {len(self.history)} records, {len(letters)} dead letters"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--seconds", type=float, default=0, help="how long new faults begin; by default each kind comes once")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    parser.add_argument("--keep", action="store_true", help="keep the data and logs if it fails")
    options = parser.parse_args()
    Fleet.patience_s = options.patience
    # Beside the binary: a temporary folder in memory may not take direct I/O.
    home = Path(tempfile.mkdtemp(prefix="queues-", dir=os.path.dirname(options.binary)))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    fleet, status = Fleet(options.binary, home / "cluster"), 0
    torture = Torture(fleet, options.seed, {topic: Writer(fleet, topic, 8, 0.25) for topic in TOPICS})
    try:
        torture.begin()
        torture.inflict(options.seconds)
        print(f"ok      queues, seed {options.seed}: {torture.check()}; {dict(torture.faults.counts)}")
    except (Exception, KeyboardInterrupt) as why:  # noqa: BLE001 - the nodes must end in any case
        status = 1
        for log in sorted(fleet.home.glob("*.log")):
            print(log.name, *log.read_text(errors="replace").splitlines()[-15:], sep="\n  ", file=sys.stderr)
        traceback.print_exc()
        print(f"FAILED  queues, seed {options.seed}: {why}{f' (kept {fleet.home})' * options.keep}")
    torture.close()
    fleet.close()
    if not (status and options.keep):
        shutil.rmtree(home)
    sys.stdout.flush()
    # Client threads that are still busy after a failure must not keep the process.
    os._exit(status)


if __name__ == "__main__":
    main()
