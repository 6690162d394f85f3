"""What must hold for the deliveries that the workers of `queues.py` have noted."""

import collections
import itertools
import json
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

DELIVERIES_MAX = 4
LOCK_MS = 2000


class Job(NamedTuple):
    """A record as one group sees it."""

    group: str
    topic: str
    partition: int
    offset: int


@dataclass(slots=True)
class Delivery:
    """The record was acquired between `since` and `ended`, and answered after `ended`."""

    worker: str
    # The client has one fetch under way, which an earlier poll may have sent, but none before the last that had records.
    since: float
    ended: float
    count: int
    answer: str
    confirmed: float = math.inf


History = dict[Job, list[Delivery]]
# Whether the leader of a job's partition may have changed or restarted between two times.
Changed = Callable[[Job, float, float], bool]


class Notes:
    """The file of one worker process."""

    def __init__(self, path: Path, group: str) -> None:
        self.path, self.group, self.position, self.since = path, group, 0, time.monotonic()
        self.last: list[tuple[Job, Delivery]] = []
        self.confirmations = 0
        path.touch()

    def read_into(self, history: History) -> None:
        with self.path.open("rb") as file:
            file.seek(self.position)
            lines = [line for line in file if line.endswith(b"\n")]
        self.position += sum(map(len, lines))
        for line in map(json.loads, lines):
            if "records" in line:
                self.last = [
                    (Job(self.group, *place), Delivery(self.path.name, self.since, line["ended"], count, answer))
                    for *place, count, answer in line["records"]
                ]
                self.since = line["began"]
                for job, delivery in self.last:
                    history.setdefault(job, []).append(delivery)
                continue
            for job, delivery in self.last:
                if [job.topic, job.partition] in line["confirmed"]:
                    delivery.confirmed = line["at"]
                    self.confirmations += 1


def is_confirmed(deliveries: list[Delivery], answer: str) -> bool:
    return any(each.answer == answer and each.confirmed < math.inf for each in deliveries)


def unfinished(jobs: Iterable[Job], history: History, letters: collections.Counter[Job]) -> list[Job]:
    """An acceptance may have taken effect without being confirmed."""
    return [job for job in jobs if not letters[job] and not any(each.answer == "ACCEPT" for each in history.get(job, ()))]


def check_job(job: Job, deliveries: list[Delivery], letters: int, changed: Changed) -> None:
    def require(holds: bool, what: str) -> None:
        assert holds, "\n  ".join(map(str, [f"{job} {what}:", *sorted(deliveries, key=lambda each: each.ended)]))

    def is_own(each: Delivery) -> bool:
        """As in Kafka, a late answer is confirmed too if the record and all before it are finished by then."""
        return each.confirmed - each.since < LOCK_MS / 1000 and not changed(job, each.since, each.confirmed)

    require(letters <= 1, f"has {letters} dead letters")
    require(not (letters and is_confirmed(list(filter(is_own, deliveries)), "ACCEPT")), "was accepted and has a dead letter")
    require(all(1 <= each.count <= DELIVERIES_MAX for each in deliveries), "exceeds the delivery limit")
    for one, other in itertools.permutations(deliveries, 2):
        is_one_leader = not changed(job, min(one.since, other.since), max(one.ended, other.ended))
        require(not (is_one_leader and one.count == other.count), "was delivered twice with one count")
        if one.answer != "RELEASE" and one.confirmed < math.inf:
            require(other.since < one.confirmed, "was delivered after it was finished")
            # A worker whose lock has expired may have acquired the record again before it answers.
            held = max(each.count for each in deliveries if each.worker == one.worker)
            require(not (is_one_leader and is_own(one) and other.count > held), "was locked by two workers")


def finished_after(deliveries: list[Delivery], has_letter: bool) -> float:
    """Returns a time before which the record cannot have been finished."""
    times = [each.ended for each in deliveries if each.answer != "RELEASE"]
    last = [each.since for each in deliveries if each.count == DELIVERIES_MAX]
    # The last delivery may have gone to a worker that died before it could note it.
    if has_letter and not last and not is_confirmed(deliveries, "REJECT"):
        return 0
    return min(times + last, default=math.inf)


def check_order(jobs: Iterable[Job], history: History, letters: collections.Counter[Job]) -> None:
    """`jobs` are those of one key, in the order of their offsets."""
    for earlier, later in itertools.pairwise(jobs):
        first = min((each.ended for each in history.get(later, ())), default=math.inf)
        is_in_order = finished_after(history.get(earlier, []), letters[earlier] > 0) < first
        assert is_in_order, f"{later} overtook offset {earlier.offset}:\n  {history.get(earlier)}\n  {history.get(later)}"
