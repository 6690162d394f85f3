"""Runs the chosen sections on the chosen brokers in rounds, and saves each result at once."""

import contextlib
import hashlib
import os
import platform
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ..brokers import JOIN_DELAY_MS, Brokers, Highwater, Kafka, fetch_kafka
from ..rounds import TROUBLES, complain
from ..setting import Setting
from . import omb, sections, text
from .meter import Measured
from .results import BASELINE, FAILED, KAFKA, MACHINE, OURS, Origin, Results, Run

ALL = (KAFKA, OURS, BASELINE)
# Who takes part in each section. The first section also warms Kafka up for the others.
SECTIONS = {
    "omb-ladder": ALL,
    "omb-flushed": ALL,
    "omb-keyed": ALL,
    "floors": (MACHINE,),
    "one-in-flight": ALL,
    "bulk": ALL,
    "history-large": ALL,
    "history-small": ALL,
    "soak": ALL,
    "soak-floor": (MACHINE,),
    "replicas": ALL,
    "replicas-plain": (OURS, BASELINE),
    "replicas-one-in-flight": (OURS, BASELINE),
    "new-cluster": (OURS, BASELINE),
    "calls": (OURS, BASELINE),
    "failover": ALL,
    "embedded": (OURS,),
    "polled": (OURS,),
}
KAFKA_HEAP_GIB = 4
KAFKA_KEYS = (
    "log.retention.check.interval.ms=1000",
    # With the default of 3, a quiet client often shares its thread with bulk.
    "num.network.threads=8",
    # The kernel sizes the buffers. Kafka's 100 KiB would slow bulk and history down.
    "socket.send.buffer.bytes=-1",
    "socket.receive.buffer.bytes=-1",
)


@dataclass(frozen=True)
class Plan:
    sections: Sequence[str]
    brokers: Sequence[str]
    nodes: Mapping[str, Path]  # By broker, as are the next two.
    ledgers: Mapping[str, Path]
    soak_seconds: Mapping[str, float]
    rates: Sequence[int]
    bulk_rate: int
    checkout: Path | None  # Of the OpenMessaging Benchmark, if a section needs it.
    target: Path  # Where downloads are kept.
    is_adding: bool  # Whether saved rounds of the chosen sections stay.
    replica_loads: Sequence[str] = ()  # Those of the section `replicas`, if not its usual ones.


def output(*command: object) -> str:
    """Returns what a command prints, or nothing if the command is missing or fails."""
    try:
        done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return done.stdout.strip()


def origin_of(setting: Setting, root: Path, commit: str | None, bulk_rate: int) -> Origin:
    if not commit:
        commit = output("git", "-C", root, "rev-parse", "--short=7", "HEAD") or "unknown"
        if output("git", "-C", root, "status", "--porcelain", "--", "*.rs", "*Cargo.toml", "Cargo.lock"):
            commit += " with uncommitted changes"
    cpu = Path("/proc/cpuinfo").read_text()
    model = re.search(r"model name\s*: (.*)", cpu)
    cores = f"{len(os.sched_getaffinity(0))} {'virtual ' if ' hypervisor' in cpu else ''}cores"
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    system = output("findmnt", "--noheadings", "--first-only", "--nofsroot", "-oFSTYPE,SOURCE", "--target", setting.folder)
    java = " ".join(output("java", "--version").split()[:2])
    facts = [f"{memory:.0f} GiB of memory", " on ".join(system.split()), f"Linux {platform.release().split('-')[0]}", java]
    return Origin(
        commit=commit,
        binary=hashlib.sha256(setting.node.read_bytes()).hexdigest(),
        processor=f"{cores} ({model[1] if model else platform.machine()})",
        machine=", ".join(filter(None, facts)),
        seconds=setting.seconds,
        bulk_rate=bulk_rate,
        is_trial=setting.is_trial,
    )


class Comparison:
    def __init__(self, setting: Setting, plan: Plan) -> None:
        self.setting, self.plan = setting, plan
        self.worker = omb.Worker(setting, omb.build(setting, plan.checkout, plan.target) if plan.checkout else "")
        self.kafka = Kafka(setting, 1, fetch_kafka(plan.target), KAFKA_HEAP_GIB, KAFKA_KEYS) if KAFKA in plan.brokers else None

    def close(self) -> None:
        self.worker.stop()
        if self.kafka:
            self.kafka.stop()

    def on_new_nodes(self, broker: str, nodes: int, section: Callable[[Brokers], Measured], *keys: str) -> Measured:
        if broker == KAFKA:
            brokers: Brokers = Kafka(self.setting, nodes, fetch_kafka(self.plan.target), keys=keys)
        else:
            brokers = Highwater(self.setting, nodes, self.plan.nodes[broker], [f"cluster.groups.first_rebalance_delay_ms={JOIN_DELAY_MS}", *keys])
        try:
            # The start of a cluster belongs to its section.
            if nodes == 1:
                brokers.start()
            yield from section(brokers)
        finally:
            brokers.stop()

    def on_one_node(self, broker: str, section: Callable[[Brokers], Measured]) -> Measured:
        """Kafka keeps its warm JVM. Highwater is stopped, so that its paced deletions do not reach into the next run."""
        if broker != KAFKA:
            yield from self.on_new_nodes(broker, 1, section)
            return
        assert self.kafka
        try:
            self.kafka.start()
            yield from section(self.kafka)
            self.kafka.clear()
        except TROUBLES:
            self.kafka.stop()
            raise

    def measure(self, section: str, broker: str) -> Measured:
        setting, plan = self.setting, self.plan
        single: dict[str, Callable[[Brokers], Measured]] = {
            "omb-ladder": lambda brokers: self.worker.ladder(brokers, plan.rates),
            "omb-flushed": self.worker.flushed,
            "omb-keyed": self.worker.keyed,
            "one-in-flight": sections.one_in_flight,
            "bulk": lambda brokers: sections.bulk(brokers, plan.bulk_rate),
            "history-large": lambda brokers: sections.history(brokers, is_small=False),
            "history-small": lambda brokers: sections.history(brokers, is_small=True),
            "soak": lambda brokers: sections.soak(brokers, plan.bulk_rate, plan.soak_seconds[broker]),
        }
        compared, keys = (["one", "many", "held", "flushed"], KAFKA_KEYS) if broker == KAFKA else (list(sections.ON_THREE_NODES), ())
        compared = list(self.plan.replica_loads) or compared
        others: dict[str, Callable[[], Measured]] = {
            "replicas": lambda: self.on_new_nodes(broker, 3, lambda brokers: sections.replicas(brokers, compared), *keys),
            "replicas-plain": lambda: self.on_new_nodes(
                broker, 3, lambda brokers: sections.replicas(brokers, ["one", "many"]), "security.peer_encryption=off"
            ),
            "replicas-one-in-flight": lambda: self.on_new_nodes(broker, 3, sections.one_in_flight_of_three),
            "floors": lambda: sections.floors(setting),
            "soak-floor": lambda: sections.soak_floor(setting, plan.bulk_rate),
            "new-cluster": lambda: self.on_new_nodes(broker, 3, sections.new_cluster),
            "calls": lambda: sections.calls(setting, plan.ledgers[broker]),
            "failover": lambda: self.on_new_nodes(broker, 3, sections.failover),
            "embedded": lambda: sections.embedded(setting),
            "polled": lambda: sections.polled(setting),
        }
        return self.on_one_node(broker, single[section]) if section in single else others[section]()


def schedule(rounds: int, plan: Plan, results: Results) -> list[tuple[int, str, str]]:
    """Returns the round, the section and the broker of each step. The brokers take turns at going first, also in added rounds."""
    saved = {section: max(results.rounds(section, broker) for broker in SECTIONS[section]) * plan.is_adding for section in plan.sections}
    return [
        (turn, section, broker)
        for turn in range(rounds)
        for section in plan.sections
        for broker in SECTIONS[section][:: -1 if (saved[section] + turn) % 2 else 1]
        if broker in (*plan.brokers, MACHINE)
    ]


def compare(setting: Setting, plan: Plan, results: Results, file: Path) -> bool:
    """Returns whether everything was measured. A failure costs the rest of one broker's section."""
    steps = schedule(setting.rounds, plan, results)
    is_complete = True
    with contextlib.closing(Comparison(setting, plan)) as comparison:
        for turn, section, broker in steps:
            if setting.seconds_left() < setting.seconds:
                return False
            if turn == 0 and not plan.is_adding:
                results.forget(section, broker)
            began = time.monotonic()
            try:
                for load, sample in comparison.measure(section, broker):
                    results.runs.append(Run(section, load, broker, sample))
                    results.save(file)
                    print(f"  {section} {load}, {broker}: {text.progress(sample)}", file=sys.stderr)
            except TROUBLES as error:
                complain(f"{section}, {broker}", error)
                if setting.seconds_left() > 0:
                    results.runs.append(Run(section, FAILED, broker, {}))
                    results.save(file)
                is_complete = False
            print(f"round {turn + 1}, {section}, {broker}: {time.monotonic() - began:.0f} s", file=sys.stderr)
    return is_complete
