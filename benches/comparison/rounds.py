"""Runs a load in rounds that alternate between the contenders. A failed run is counted, and costs no other run."""

import contextlib
import itertools
import json
import re
import resource
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from .brokers import Brokers
from .loads import FILLED_RECORDS, Load, Neighbour, Way
from .neighbours import Scene, beside
from .setting import RunError, Setting

# Rates are per second, and times in seconds. The keys are those of `loads.Figure`, `cpu`, `turn`, and a
# neighbour's `beside_bytes` or `beside_rate`.
Sample = dict[str, float]

FAILURES_MAX = 2
LONG_SECONDS_MIN, WARMUP_SECONDS = 2.0, 0.3
TROUBLES = (RunError, OSError, ValueError, LookupError, subprocess.TimeoutExpired)
TOPICS = (f"load-{number}" for number in itertools.count())


@dataclass
class Runs:
    """The runs of one load on one contender."""

    samples: list[Sample] = field(default_factory=list)
    failures: int = 0

    def median(self, figure: str) -> float | None:
        values = [sample[figure] for sample in self.samples if figure in sample]
        return statistics.median(values) if values else None


def complain(what: str, error: Exception) -> None:
    print(f"FAILED: {what}: {error}", file=sys.stderr, flush=True)


@contextlib.contextmanager
def forgiven(what: str) -> Iterator[None]:
    try:
        yield
    except TROUBLES as error:
        complain(what, error)


@contextlib.contextmanager
def meanwhile(command: Sequence[str]) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


def seconds_of(setting: Setting, ways: Way) -> float:
    """Returns how long a timed run is measured."""
    return max(setting.seconds, LONG_SECONDS_MIN) if Way.LONG in ways and not setting.is_smoke else setting.seconds


def length(setting: Setting, records: int = 0, ways: Way = Way.NONE) -> list[str]:
    """Returns the flags that say how long a run is."""
    if records:
        return [f"--records={setting.scaled(records)}", "--warmup=0s"]
    return [f"--duration={seconds_of(setting, ways)}s", f"--warmup={0 if setting.is_smoke else WARMUP_SECONDS}s"]


def sample_of(rate: float, latency: dict[str, Any]) -> Sample:
    times = {"p50": "p50_us", "p99": "p99_us", "p99.9": "p99_9_us", "longest": "max_us"}
    return {"rate": rate} | {figure: latency[key] / 1e6 for figure, key in times.items() if key in latency}


def slow_turn(before: Counter[float], after: Counter[float], share: float = 0.999) -> Sample:
    """Returns the lowest bound of a bucket that holds `share` of the turns between two readings."""
    counts = after - before
    bounds = [bound for bound, count in counts.items() if count >= share * max(counts.values())]
    return {"turn": min(bounds)} if bounds else {}


def run_on(brokers: Brokers, load: Load, topic: str, is_first: bool) -> Sample:
    setting = brokers.setting
    if setting.is_smoke:
        # Batches and partitions shrink to a hundredth. A count of records makes a run independent of speed.
        records = load.records or (20_000 if load.mode in ("produce", "e2e") else 0)
        shrunk, history = (re.sub(r"00\b", "", words) for words in (load.command, load.history))
        load = replace(load, command=shrunk, history=history, records=records)
    brokers.renew(load.keys, Way.NEW in load.ways)
    brokers.start()
    history = brokers.filled(load.history)
    command = brokers.bench(load.command, history if load.mode == "consume" else topic, load.durability)
    if is_first and Way.FILL in load.ways:
        setting.run(*command, *length(setting, FILLED_RECORDS), "--drain=30s")
        brokers.settle()
    if is_first and load.neighbour:
        # The topic is created before a neighbour can delay that.
        setting.run(*command, "--records=1", "--warmup=0s")
    command += [*length(setting, load.records, load.ways), "--drain=30s"]
    if is_first and Way.AGAIN in load.ways:
        setting.run(*command)
    if Way.COLD in load.ways:
        brokers.drop_page_cache()
    scene = Scene(brokers, load.durability, f"{topic}-beside", history, seconds_of(setting, load.ways) + WARMUP_SECONDS)
    with contextlib.ExitStack() as stack:
        if Way.CHURN in load.ways:
            stack.enter_context(meanwhile([str(setting.bench), "connect", *brokers.target(), "-c1000000", "--rate=200"]))
        if load.neighbour not in (None, Neighbour.NOBODY):
            stack.callback(brokers.delete, scene.topic)
        stack.enter_context(beside(load.neighbour or Neighbour.NOBODY, scene))
        turns, cpu, compiling = brokers.turns(), brokers.cpu_seconds(), brokers.compiler_seconds()
        summary = json.loads(setting.run(*command))
        cpu, compiling = brokers.cpu_seconds() - cpu, brokers.compiler_seconds() - compiling
        turn = slow_turn(turns, brokers.turns())
    sample = sample_of(summary["throughput"]["records_per_s"], summary["latency"]) | scene.figures | turn
    if not (all(scene.figures.values()) or setting.is_smoke):
        raise RunError("the neighbour did nothing")
    # The CPU time of a quiet client is mostly its neighbour's.
    if not load.neighbour and cpu > 0:
        records = (summary["log_growth"] or summary["throughput"])["records"] or 1
        sample |= {"cpu": max(cpu - compiling, 0) / records}
    return sample


def measure(setting: Setting, load: Load, contenders: Sequence[Brokers], reserved_seconds: float) -> list[Runs]:
    """Returns the runs of each contender. No further round begins if it would use the time that later loads need."""
    results = [Runs() for _ in contenders]
    topics: dict[int, str] = {}

    def run(at: int) -> Sample:
        brokers, is_first = contenders[at], at not in topics
        topic = topics.setdefault(at, next(TOPICS))
        try:
            return run_on(brokers, load, topic, is_first)
        finally:
            if Way.FRESH in load.ways:
                with forgiven("deleting a topic"):
                    brokers.delete(topics.pop(at))
            brokers.settle()

    for at, brokers in enumerate(contenders):
        # Loads of a fixed size take long, and spend their time in few requests.
        if brokers.needs_practice and not load.records:
            with forgiven(f"practice of {load.key}"):
                run(at)
    for turn in range(setting.rounds):
        began = time.monotonic()
        for at, runs in list(enumerate(results))[:: -1 if turn % 2 else 1]:
            if runs.failures < FAILURES_MAX:
                try:
                    sample = run(at)
                    if not (sample["rate"] or load.neighbour or setting.is_smoke):
                        raise RunError("nothing was answered in the measured time")
                    runs.samples.append(sample)
                except TROUBLES as error:
                    complain(f"{load.key}, contender {at + 1}", error)
                    runs.failures += 1
        if setting.seconds_left() - (time.monotonic() - began) < reserved_seconds:
            break
    for at, topic in topics.items():
        if load.mode != "consume":
            with forgiven("deleting a topic"):
                contenders[at].delete(topic)
    return results


def connection_costs(brokers: Brokers) -> str:
    """Returns the node's CPU time for a new connection with one request, and its memory for an idle one."""
    connect = [str(brokers.setting.bench), "connect", *brokers.target()]
    memory = Path(f"/proc/{brokers.processes[1].pid}/statm")
    count = 5 if brokers.setting.is_smoke else 500
    cpu = brokers.cpu_seconds()
    # A single client would leave the node idle between the steps of each handshake, and measure its wake-ups.
    for client in [subprocess.Popen([*connect, f"-c{count}"], stdout=subprocess.DEVNULL) for _ in range(16)]:
        client.wait()
    cpu = (brokers.cpu_seconds() - cpu) / (16 * count)
    pages = int(memory.read_text().split()[1])
    with subprocess.Popen([*connect, f"-c{10 * count}", "--hold=1s"], stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        holder.stdout.readline()
        pages = int(memory.read_text().split()[1]) - pages
    return f"{cpu * 1e6:.0f} µs of CPU to open, {pages * resource.getpagesize() / 1024 / (10 * count):.1f} KiB when idle"
