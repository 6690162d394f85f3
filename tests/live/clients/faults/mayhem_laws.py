"""Compares what the handles of `mayhem_handles.py` were told with what their topics hold in the end.

An order is `PRODUCER NUMBER`. An invoice is `PARTITION OFFSET ATTEMPT`: the place of its order, and its transaction.
"""

import collections
import copy
import math
from collections.abc import Iterator
from typing import Any

from harness.common import same

ORDERS, INVOICES = "orders", "invoices"
# The topics stay, and no election may lose records, so producers, consumers and workers may be told nothing else.
PASSING_ERRORS = {"NotAvailable", "NotEnoughReplicas", "TimedOut", "Overloaded", "Damaged", "Evicted", "Stopped"}

# The offsets and values of a partition's committed records.
Log = list[tuple[int, str]]
Logs = dict[tuple[str, int], Log]
# The partition and the offset of an order.
Place = tuple[int, int]


class History:
    def __init__(self) -> None:
        self.acknowledged: dict[str, Place] = {}
        self.not_written: set[str] = set()
        self.committed: set[str] = set()
        self.not_committed: set[str] = set()
        # What each process's consumer has got of each partition.
        self.read: dict[tuple[str, str, int], Log] = {}
        # Each delivery of a job: its place, its value, and a time before which it cannot have been locked.
        self.deliveries: list[tuple[Place, str, float]] = []
        # An acceptance may take effect without being confirmed.
        self.may_be_accepted: set[Place] = set()
        self.accepted_at: dict[Place, float] = {}
        self.steps = collections.Counter[tuple[str, str]]()
        self.last_errors = collections.deque[str](maxlen=10)

    def add(self, process: str, note: list[Any]) -> None:
        step = note[0]
        match note:
            case ["acknowledged", role, order, partition, offset]:
                self.acknowledged[order], step = (partition, offset), f"acknowledged {role}"
            case ["not written", order]:
                self.not_written.add(order)
            case ["committed", attempt]:
                self.committed.add(attempt)
            case ["commit failed", attempt, is_not_written, message]:
                self.not_committed.update([attempt] * is_not_written)
                self.last_errors.append(f"member of {process}: {message}")
            case ["read", topic, partition, records]:
                self.read.setdefault((process, topic, partition), []).extend(map(tuple, records))
                step = f"read {topic}:{partition}"
            case ["took", partition, jobs, since, accepts]:
                self.deliveries += [((partition, offset), value, since) for offset, value in jobs]
                self.may_be_accepted.update((partition, offset) for offset, _ in jobs if accepts)
            case ["accepted", partition, offsets, at]:
                for offset in offsets:
                    self.accepted_at[partition, offset] = min(at, self.accepted_at.get((partition, offset), at))
            case ["error", role, kind, message]:
                assert kind in PASSING_ERRORS, f"{role} of {process} got a lasting error, {kind}: {message}"
                self.last_errors.append(f"{role} of {process}: {message}")
            case ["reopens", role, message]:
                self.last_errors.append(f"{role} of {process} reopens: {message}")
            case ["ended", role]:
                step = f"ended {role}"
            case _:
                raise AssertionError(f"{process} has noted {note}")
        self.steps[process, step] += 1

    def figures(self) -> str:
        return (
            f"{len(self.acknowledged)} orders acknowledged and {len(self.not_written)} not written, "
            f"{len(self.committed)} transactions committed and {len(self.not_committed)} not, "
            f"{sum(map(len, self.read.values()))} records read, {len(self.deliveries)} deliveries of jobs"
        )


def orders_in(logs: Logs) -> dict[Place, str]:
    return {(partition, offset): value for (topic, partition), log in logs.items() if topic == ORDERS for offset, value in log}


def invoices_in(logs: Logs) -> Iterator[tuple[Place, str]]:
    for (topic, _), log in logs.items():
        for _, value in log if topic == INVOICES else ():
            partition, offset, attempt = value.split()
            yield (int(partition), int(offset)), attempt


def check_producers(history: History, orders: dict[Place, str]) -> None:
    last: dict[tuple[str, int], int] = {}
    for place, order in orders.items():
        producer, number = order.split()
        assert order not in history.not_written, f"`{order}` failed as not written, and is at {place}"
        assert int(number) > last.get((producer, place[0]), 0), f"`{order}` is at {place} again or out of order"
        last[producer, place[0]] = int(number)
    for order, place in history.acknowledged.items():
        assert orders.get(place) == order, f"`{order}` was acknowledged at {place}, which has `{orders.get(place)}`"


def check_consumers(history: History, logs: Logs) -> None:
    """A node's consumer begins at the end, and a `Remote`'s at the start. Either may have got further than `logs`."""
    for (process, topic, partition), read in history.read.items():
        log = logs[topic, partition]
        expected = log if process.startswith("remote") or not read else [each for each in log if each[0] >= read[0][0]]
        same(read[: len(expected)], expected[: len(read)], f"the consumer of {process} has a gap or a repeat in {topic}:{partition}: records")


def check_billing(history: History, logs: Logs) -> None:
    billed = collections.Counter[int]()
    for (partition, offset), attempt in invoices_in(logs):
        assert attempt not in history.not_committed, f"transaction {attempt} failed as not written, and has an invoice"
        assert offset >= billed[partition], f"order {partition, offset} is billed twice, the second time by {attempt}"
        assert offset == billed[partition], f"order {partition, billed[partition]} is skipped by {attempt}"
        billed[partition] += 1


def check_workers(history: History, orders: dict[Place, str]) -> None:
    for place, value, since in history.deliveries:
        assert orders.get(place) == value, f"job {place} came as `{value}`, and is `{orders.get(place)}`"
        assert since < history.accepted_at.get(place, math.inf), f"job {place} came again after it was accepted"


def check_laws(history: History, logs: Logs) -> None:
    """These hold as soon as the producers have ended."""
    orders = orders_in(logs)
    check_producers(history, orders)
    check_consumers(history, logs)
    check_billing(history, logs)
    check_workers(history, orders)


def unfinished(history: History, logs: Logs, running: list[str]) -> str | None:
    """Names something that has yet to happen."""
    orders, invoices = orders_in(logs), dict(invoices_in(logs))
    missing = {
        "orders have no invoice": orders.keys() - invoices.keys(),
        "committed transactions have no invoice": history.committed - set(invoices.values()),
        "jobs are not accepted": orders.keys() - history.may_be_accepted,
        "consumers are not at the end": {
            (process, *place) for process in running for place, log in logs.items() if history.read.get((process, *place), [])[-1:] != log[-1:]
        },
    }
    return next((f"{len(some)} {what}, such as {min(some)}" for what, some in missing.items() if some), None)


def check_that_laws_can_fail(history: History, logs: Logs, running: list[str]) -> None:
    """Breaks each law in a copy of a run that has kept them all."""

    def expect(words: str, other_logs: Logs | None = None, **fields: object) -> None:
        spoiled, spoiled_logs = copy.copy(history), logs | (other_logs or {})
        vars(spoiled).update({"read": {}} | fields)
        try:
            check_laws(spoiled, spoiled_logs)
            verdict = unfinished(spoiled, spoiled_logs, running)
        except AssertionError as broken:
            verdict = str(broken)
        assert words in str(verdict), f"the check for `{words}` cannot fail: {verdict}"

    order, (partition, offset) = next(iter(history.acknowledged.items()))
    orders, invoices, job = logs[ORDERS, partition], logs[INVOICES, 0], next(iter(history.accepted_at))
    consumer, read = max(history.read.items(), key=lambda each: len(each[1]))
    expect("was acknowledged at", {(ORDERS, partition): [each for each in orders if each[0] != offset]})
    expect("again or out of order", {(ORDERS, partition): [*orders, (len(orders), order)]})
    expect("not written, and is at", not_written={order})
    expect("a gap or a repeat", read={consumer: read[:1] + read[2:]})
    expect("a gap or a repeat", read={consumer: read[:1] + read})
    expect("not at the end", read=history.read | {(running[0], ORDERS, 0): []})
    expect("billed twice", {(INVOICES, 0): invoices + invoices[:1]})
    expect("is skipped", {(INVOICES, 0): invoices[1:]})
    expect("orders have no invoice", {(INVOICES, 0): invoices[:-1]})
    expect("not written, and has an invoice", not_committed=history.committed)
    expect("transactions have no invoice", committed={"another"})
    expect("came as", deliveries=[(job, "another", 0)])
    expect("came again", deliveries=[(job, orders_in(logs)[job], history.accepted_at[job] + 1)])
    expect("jobs are not accepted", may_be_accepted=history.may_be_accepted - {job})
