"""Highwater's own handles in `mayhem.py`. Each node and one `Remote` run `benches/ledger/handles.rs`, and write a file of notes."""

import collections
import json
import subprocess
from pathlib import Path

from faults.mayhem_laws import (
    INVOICES,
    ORDERS,
    History,
    Log,
    Logs,
    check_laws,
    check_that_laws_can_fail,
    unfinished,
)
from harness.fleet import Fleet, Unready
from libraries.share_checks import configure

PRODUCERS = ("patient", "hasty")
ROLES = (*PRODUCERS, "consumer", "member", "worker")
# Pauses and cut links outlast sessions and locks. No job is given up.
BILLING = {"consumer.session.timeout.ms": 4000, "consumer.heartbeat.interval.ms": 500}
PACKERS = {"share.record.lock.duration.ms": 4000, "share.delivery.count.limit": 1000}

# How often each process has made each kind of step.
Progress = collections.Counter[tuple[str, str]]


def notes_folder(home: Path) -> Path:
    return home.resolve() / "handles"


class HandleUsers:
    # The number of partitions. A member that got none could not show that it gets on.
    TOPICS = {ORDERS: 5, INVOICES: 2}  # noqa: RUF012

    def __init__(self, fleet: Fleet, ledger: str) -> None:
        self.fleet, self.ledger, self.folder = fleet, ledger, notes_folder(fleet.home.parent)
        self.remote: subprocess.Popen[bytes] | None = None
        self.places = [(topic, partition) for topic, count in self.TOPICS.items() for partition in range(count)]
        self.history, self.positions = History(), collections.Counter[str]()
        self.logs: Logs = {}

    def tell(self, word: str) -> None:
        """They `begin`, stop producing at `drain`, and `end`."""
        (self.folder / word).touch()

    def start(self) -> None:
        for group, settings in (("billing", BILLING), ("packers", PACKERS)):
            self.fleet.until("the settings", lambda group=group, settings=settings: configure(self.fleet.admin, group, settings))
        self.remote = subprocess.Popen([self.ledger, "handles", self.fleet.servers, self.folder])
        self.fleet.until("the `Remote` to connect", lambda: len(self.look()) > len(self.fleet.nodes))
        self.tell("begin")

    def close(self) -> None:
        if self.remote:
            self.remote.kill()

    def look(self) -> list[str]:
        """Reads the new notes. Returns the name of the newest process of each node, and of the `Remote`."""
        assert not self.remote.poll(), f"the `Remote` has ended with status {self.remote.returncode}"
        newest = {}
        for path in sorted(self.folder.glob("*@*"), key=lambda path: float(path.name.split("@")[1])):
            with path.open("rb") as file:
                file.seek(self.positions[path.name])
                lines = [line for line in file if line.endswith(b"\n")]
            self.positions[path.name] += sum(map(len, lines))
            for line in lines:
                self.history.add(path.name, json.loads(line))
            newest[path.name.split("@")[0]] = path.name
        return list(newest.values())

    def progress(self) -> Progress:
        self.look()
        return self.history.steps.copy()

    def await_steps(self, what: str, steps: list[str], before: Progress) -> None:
        def have_made_them() -> bool:
            due = [(name, step) for name in self.look() for step in steps]
            if stuck := [each for each in due if self.history.steps[each] <= before[each]]:
                raise Unready(f"no news of {stuck}; the last errors: {list(self.history.last_errors)}")
            return True

        self.fleet.until(what, have_made_them)

    def await_progress(self, before: Progress) -> None:
        steps = [f"acknowledged {role}" for role in PRODUCERS] + [f"read {topic}:{partition}" for topic, partition in self.places]
        self.await_steps("all handles to get on", [*steps, "committed", "accepted"], before)

    def read(self, topic: str, partition: int) -> Log:
        return [(record.offset, record.value.decode()) for record in self.fleet.read(topic, partition)]

    def check(self) -> str:
        """Call it after `drain`."""
        self.await_steps("the producers to end", [f"ended {role}" for role in PRODUCERS], Progress())

        def is_finished() -> bool:
            self.logs = {place: self.read(*place) for place in self.places}
            running = self.look()
            check_laws(self.history, self.logs)
            if left := unfinished(self.history, self.logs, running):
                raise Unready(left)
            return True

        self.fleet.until("all orders to be billed, accepted and read", is_finished)
        self.tell("end")
        self.await_steps("the handles to end", [f"ended {role}" for role in ROLES], Progress())
        for place in self.places:
            self.fleet.await_stable(*place)
        assert is_finished()
        check_that_laws_can_fail(self.history, self.logs, self.look())
        return f"handles of {len(self.positions)} processes: {self.history.figures()}"

    def check_replica(self, node: int, topic: str, partition: int) -> None:
        assert self.read(topic, partition) == self.logs[topic, partition], f"{topic}:{partition} on node {node} has other records"
