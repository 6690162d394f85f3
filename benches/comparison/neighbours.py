"""The work that runs beside the quiet client. Each neighbour is a context, and leaves its rate in `Scene.figures`."""

import contextlib
import functools
import json
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from .brokers import COMPACTION_RATE, NICE, Brokers, Highwater
from .loads import BULK, READ_RECORDS, Neighbour
from .setting import RunError, Setting


@dataclass(frozen=True)
class Scene:
    """One run of the quiet client."""

    brokers: Brokers
    durability: str
    topic: str  # A name for the neighbour's own topic, which is deleted after the run.
    history: str  # The filled topic, if the load has one.
    seconds: float  # How long the quiet client runs, with its warm-up.
    figures: dict[str, float] = field(default_factory=dict)

    @property
    def setting(self) -> Setting:
        return self.brokers.setting

    def wait_until(self, is_done: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + self.setting.patience(60)
        while not is_done():
            if time.monotonic() > deadline:
                raise RunError(f"waited in vain for {what}")
            time.sleep(0.1)


@contextlib.contextmanager
def repeating(scene: Scene, figure: str, step: Callable[[], float], threads: int = 1) -> Iterator[None]:
    """Repeats a step, which returns how much it did."""
    over, began = threading.Event(), time.monotonic()

    def repeat() -> float:
        amount = step()
        while not over.is_set():
            amount += step()
        return amount / (time.monotonic() - began)

    with ThreadPoolExecutor(threads) as pool:
        rates = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            over.set()
        scene.figures[figure] = sum(rate.result() for rate in rates)


@contextlib.contextmanager
def counting(scene: Scene, counter: Callable[[], float]) -> Iterator[None]:
    """Measures work that a broker does by itself, by its own count of bytes."""
    before, began = counter(), time.monotonic()
    yield
    scene.figures["beside_bytes"] = (counter() - before) / (time.monotonic() - began)


@contextlib.contextmanager
def producing(scene: Scene, command: str, figure: str = "beside_bytes") -> Iterator[None]:
    words = scene.brokers.bench(command, scene.topic, scene.durability)
    scene.setting.run(*words, "--records=1", "--warmup=0s")
    words += [f"--duration={scene.seconds + 0.1:.1f}s", "--warmup=0s", "--drain=30s"]
    words += ["--records=2000"] if scene.setting.is_smoke else []
    with ThreadPoolExecutor(1) as pool:
        summary = pool.submit(scene.setting.run, *NICE, *words, seconds=scene.seconds + 40)
        yield
        throughput = json.loads(summary.result())["throughput"]
    scene.figures[figure] = throughput["bytes_per_s" if figure == "beside_bytes" else "records_per_s"]


@functools.cache
def disk_rate(setting: Setting) -> float:
    """Returns how many bytes a second the disk takes in large, flushed writes."""
    flags = [f"--dir={setting.folder}", "--size=4MiB", f"--duration={'50ms' if setting.is_smoke else '1s'}", "--json"]
    return float(json.loads(setting.run(setting.bench, "floor", "disk", *flags))[0]["per_second"]) * 2**22


@contextlib.contextmanager
def reading(scene: Scene) -> Iterator[None]:
    def read() -> float:
        scene.brokers.drop_page_cache()
        command = scene.brokers.bench(f"consume --records={scene.setting.scaled(READ_RECORDS)}", scene.history)
        return float(json.loads(scene.setting.run(*NICE, *command))["throughput"]["records"]) * 1024

    with repeating(scene, "beside_bytes", read):
        yield


@contextlib.contextmanager
def scrubbing(scene: Scene) -> Iterator[None]:
    brokers = scene.brokers
    assert isinstance(brokers, Highwater)

    def scrubbed() -> float:
        return brokers.counter("highwater_scrubbed_bytes_total")

    def verify() -> float:
        before, last = scrubbed(), -1.0
        scene.setting.run(*NICE, brokers.program, "log", "verify", "--no-wait", "--admin", brokers.admins[0])
        while last != (last := scrubbed()):
            time.sleep(0.25)
        return last - before

    brokers.drop_page_cache()
    with repeating(scene, "beside_bytes", verify):
        yield


@contextlib.contextmanager
def compacting(scene: Scene) -> Iterator[None]:
    """Each key occurs twice, so a compaction reads the records twice and writes half of them.

    Highwater counts the bytes of a compaction at its end, so the topic has several partitions.
    """
    keys = scene.setting.scaled(int(COMPACTION_RATE * (scene.seconds + 2) / 1024 / 4))
    settings = [f"--config={each}" for each in ("segment.bytes=2097152", *scene.brokers.durability("replicated"))]
    scene.brokers.topic_command("create", scene.topic, "--partitions=8", *settings)
    records = "".join(f"{key}:{'x' * 1024}\n" for key in range(keys)) * 2
    scene.brokers.topic_command("produce", scene.topic, "--key-separator=:", text=records)
    scene.brokers.settle()
    before = scene.brokers.compacted_bytes()
    scene.brokers.topic_command("alter", scene.topic, "--set=cleanup.policy=compact")
    scene.wait_until(lambda: scene.setting.is_smoke or scene.brokers.compacted_bytes() > before, "a compaction")
    with counting(scene, scene.brokers.compacted_bytes):
        yield


def reassign(address: str, topic: str, replicas: list[int]) -> None:
    """Sends AlterPartitionReassignments, version 0, for partition 0."""
    name, count = topic.encode(), len(replicas)
    request = struct.pack(">hhihxi", 45, 0, 0, -1, 30_000)
    request += struct.pack(f">BB{len(name)}sBiB{count}i3x", 2, len(name) + 1, name, 2, 0, count + 1, *replicas)
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), 40) as link, link.makefile("rb") as answers:
        link.sendall(struct.pack(">i", len(request)) + request)
        answer = answers.read(int.from_bytes(answers.read(4)))
    # Without an error, the answer ends with the partition's code 0, no message and no tags.
    if answer[9:11] != bytes(2) or not answer.endswith(struct.pack(f">{len(name)}sB10x", name, 2)):
        raise RunError(f"the reassignment was refused: {answer!r}")


@contextlib.contextmanager
def catching_up(scene: Scene) -> Iterator[None]:
    """A partition gets a second replica, again and again."""

    def partition() -> dict[str, list[int]]:
        found = json.loads(scene.brokers.topic_command("describe", scene.history, "--json"))[0]["partitions"][0]
        return {"in_sync": sorted(found["in_sync"]), "replicas": found["replicas"], "end": [found["end_offset"]]}

    def assign(*replicas: int) -> None:
        reassign(scene.brokers.clients[0], scene.history, list(replicas))
        scene.wait_until(lambda: partition()["in_sync"] == sorted(replicas), "a reassignment")

    def copy() -> float:
        assign(leader, leader % scene.brokers.nodes + 1)
        assign(leader)
        return records * 1024

    leader, records = partition()["replicas"][0], partition()["end"][0]
    scene.brokers.drop_page_cache()
    with repeating(scene, "beside_bytes", copy):
        yield


def come_and_go(scene: Scene) -> float:
    partitions, pause = (5, 0.05) if scene.setting.is_smoke else (500, 0.5)
    scene.brokers.topic_command("create", scene.topic, f"--partitions={partitions}")
    time.sleep(pause)
    scene.brokers.topic_command("delete", scene.topic)
    time.sleep(pause)
    return partitions


def connect(scene: Scene) -> float:
    count = scene.setting.scaled(500)
    scene.setting.run(*NICE, scene.setting.bench, "connect", *scene.brokers.target(), f"-c{count}", "--hold=0s")
    return count


def beside(neighbour: Neighbour, scene: Scene) -> contextlib.AbstractContextManager[None]:
    match neighbour:
        case Neighbour.NOBODY:
            return contextlib.nullcontext()
        case Neighbour.LIMITED_BULK:
            return producing(scene, f"{BULK} --rate {disk_rate(scene.setting) / 3 / 1024:.0f}")
        case Neighbour.BULK:
            return producing(scene, BULK)
        case Neighbour.PRODUCERS:
            return producing(scene, "produce -c 64 -w 4 -p 8", "beside_rate")
        case Neighbour.TOPICS:
            return repeating(scene, "beside_rate", lambda: come_and_go(scene))
        case Neighbour.CONNECTIONS:
            return repeating(scene, "beside_rate", lambda: connect(scene), threads=4)
        case Neighbour.COMPACTION:
            return compacting(scene)
        case Neighbour.READER:
            return reading(scene)
        case Neighbour.SCRUBBER:
            return scrubbing(scene)
        case Neighbour.CATCH_UP:
            return catching_up(scene)
