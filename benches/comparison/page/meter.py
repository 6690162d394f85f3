"""What the sections share: warming up, running clients side by side, and reading the counters around a run."""

import contextlib
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from ..brokers import NICE, Brokers, Highwater
from ..rounds import Sample, sample_of, slow_turn
from .results import COMPILER_CORES_MAX

# A section yields the name and the figures of each load as soon as it is measured.
Measured = Iterator[tuple[str, Sample]]
RECORD_BYTES, MIB = 1024, 2**20
WARM_STEP_SECONDS = 3.0
REST_SECONDS = 30.0


def retention(segment_mib: int, kept_mib: int) -> list[str]:
    return [f"segment.bytes={segment_mib * MIB}", f"retention.bytes={kept_mib * MIB}"]


def create(brokers: Brokers, topic: str, durability: str, settings: Sequence[str], partitions: int = 1) -> None:
    """Creates a topic with a replica on each node."""
    flags = [f"--config={each}" for each in (*brokers.durability(durability), f"min.insync.replicas={min(brokers.nodes, 2)}", *settings)]
    brokers.topic_command("create", topic, f"--partitions={partitions}", f"--replication-factor={brokers.nodes}", *flags)


def deleted_records(brokers: Brokers, topic: str) -> int:
    partitions = json.loads(brokers.topic_command("describe", topic, "--json"))[0]["partitions"]
    return sum(partition["start_offset"] or 0 for partition in partitions)


def warm_up(brokers: Brokers, step: Callable[[float], object], seconds_max: float = 20, client: Callable[[], float] = float) -> None:
    """Repeats `step` until the JIT compilers have settled. `client` returns the CPU time of the client's compiler."""
    deadline = time.monotonic() + (0 if brokers.setting.is_trial else seconds_max)
    compilers = (brokers.compiler_seconds, client)
    while True:
        began, before = time.monotonic(), [read() for read in compilers]
        step(min(WARM_STEP_SECONDS, brokers.setting.seconds))
        used = max(read() - earlier for read, earlier in zip(compilers, before, strict=True))
        if used < COMPILER_CORES_MAX * (time.monotonic() - began) or time.monotonic() > deadline:
            return


def rest(brokers: Brokers, pass_time: Callable[[float], object] = time.sleep) -> None:
    """Gives each broker, and the disk, the same time to finish what a fill has left. A warm-up would give a JVM more."""
    brokers.sync()
    if not brokers.setting.is_trial:
        pass_time(max(min(REST_SECONDS, brokers.setting.seconds_left()), 1))


def counters(brokers: Brokers, topic: str) -> Sample:
    found = {"cores": brokers.cpu_seconds()}
    device = brokers.home.stat().st_dev
    # Some file systems, such as btrfs, do not name their device.
    with contextlib.suppress(FileNotFoundError):
        fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
        found |= {"read": int(fields[2]) * 512, "written": int(fields[6]) * 512}
    if topic:
        found["deleted"] = deleted_records(brokers, topic) * RECORD_BYTES
    if not isinstance(brokers, Highwater):
        return found | {"compiler": brokers.compiler_seconds()}
    stalls = [("stalls " + re.findall(r'cause="(.*?)"', labels)[0], count) for labels, count in brokers.series("highwater_stalls_total")]
    faults = [("faults", count) for _, count in brokers.series("highwater_page_faults_total")]
    for name, count in stalls + faults:
        found[name] = found.get(name, 0) + count
    return found


@contextlib.contextmanager
def metered(brokers: Brokers, topic: str = "") -> Iterator[Sample]:
    """Yields a sample that afterwards says what the brokers and the device did, and what retention deleted from `topic`."""
    sample: Sample = {}
    turns, before, began = brokers.turns("highwater_turn_seconds"), counters(brokers, topic), time.monotonic()
    yield sample
    seconds = time.monotonic() - began
    for name, count in counters(brokers, topic).items():
        sample[name] = (count - before.get(name, 0)) / (seconds if name in ("cores", "compiler") else 1)
    later = brokers.turns("highwater_turn_seconds")
    if longest := slow_turn(turns, later, share=1):
        sample |= slow_turn(turns, later) | {"longest turn": longest["turn"]}


@dataclass(frozen=True)
class Client:
    """One process of `highwater-bench`."""

    topic: str
    command: str
    durability: str = "replicated"
    rate: int = 0  # Records a second; 0 is a closed loop.
    is_neighbour: bool = False
    replicas: int = 0  # 0 is one on each node.

    def run(self, brokers: Brokers, seconds: float, lead_seconds: float = 0) -> Sample:
        words = [*(NICE if self.is_neighbour else ()), *brokers.bench(self.command, self.topic, self.durability, self.replicas)]
        words += [f"--duration={seconds}s", f"--warmup={lead_seconds}s", *([f"--rate={self.rate}"] if self.rate else [])]
        # Status 1 is a result too: requests were refused or not answered.
        summary = json.loads(brokers.setting.run(*words, seconds=seconds + 40, statuses=(0, 1)))
        troubles, growth = summary["troubles"], summary["log_growth"]
        lost = max(growth["acked"] - growth["records"], 0) if growth else 0
        sample = sample_of(summary["throughput"]["records_per_s"], summary["latency"]) | {
            "seconds": summary["throughput"]["window_s"],
            "errors": troubles["failed"] + troubles["unanswered"] + lost + bool(summary["failure"]),
            "client limited": any(warning["kind"] == "client-limited" for warning in summary["warnings"]),
        }
        if self.rate:
            sample |= {"offered": self.rate, "lag": summary["send_lag"]["p99_us"] / 1e6}
        if self.rate and "stalls" in summary:
            sample["stalls"] = summary["stalls"]
        return sample


def together(brokers: Brokers, clients: Sequence[Client], seconds: float, lead_seconds: float = 0) -> list[Sample]:
    pool = ThreadPoolExecutor(len(clients))
    try:
        return list(pool.map(lambda client: client.run(brokers, seconds, lead_seconds), clients))
    finally:
        # An interrupted soak must not wait for its clients. They end when the brokers are stopped.
        pool.shutdown(wait=False)


def measure(brokers: Brokers, clients: Sequence[Client], seconds: float) -> list[Sample]:
    """Returns a sample for each client. The first also has the counters of the brokers and the device."""
    with metered(brokers, clients[0].topic) as counted:
        first, *others = together(brokers, clients, seconds, min(0.5, seconds / 4))
    compiler = {name: value for name, value in counted.items() if name == "compiler"}
    return [first | counted, *(sample | compiler for sample in others)]
