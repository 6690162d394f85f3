"""The sections that measure what the OpenMessaging Benchmark cannot show."""

import contextlib
import itertools
import json
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from .. import aeron
from ..brokers import Brokers
from ..loads import BULK, READ_RECORDS, SMALL_BATCHES
from ..rounds import Sample, sample_of
from ..setting import RunError, Setting
from . import meter
from .meter import RECORD_BYTES, Client, Measured, create, rest, retention, warm_up
from .results import HELD_SHARE, is_held

QUIET = "produce --record-size 200 --in-flight 256"
QUIET_REPLICATED = Client("quiet", QUIET, rate=1000)
# Kafka flushes the requests of a connection one by one, so it holds only some hundred a second.
QUIET_FSYNC = Client("quiet-fsync", QUIET, "fsync", rate=100)
BULK_RETENTION, BULK_KEPT_RECORDS = retention(segment_mib=256, kept_mib=1024), 1_000_000
# Records a second beside the soak's bulk, on average.
COMPACTED_RATE, DOOMED_RATE = 2000, 5000
COMPACTED_KEYS = 20_000
FLOOR_BYTES_MAX = 5.5e9
FIRST_SECONDS = 4
# Records a second at which three JVMs leave two cores idle time.
IDLE_RATE = 10_000


def spread(partitions: int) -> str:
    return f"produce --batch 100 --in-flight 16 -c 3 -p {partitions}"


# The loads of three nodes, by name. Each partition keeps its share of 1 GiB, or 64 MiB if that is more.
ON_THREE_NODES = {
    name: Client(name, " ".join([command, *(f"--topic-config={key}" for key in kept)]), rate=rate, replicas=replicas)
    for name, command, kept, rate, replicas in (
        ("single", BULK, BULK_RETENTION, 0, 1),
        ("one", BULK, BULK_RETENTION, 0, 3),
        ("sixteen", spread(16), retention(32, 64), 0, 3),
        ("many", spread(48), retention(32, 64), 0, 3),
        ("held", spread(16), retention(32, 64), IDLE_RATE, 3),
    )
}
ON_THREE_NODES["flushed"] = replace(ON_THREE_NODES["one"], topic="flushed", durability="fsync")


def first_row(setting: Setting, *words: object, seconds: float = 40) -> Sample:
    """Runs a command of `highwater-bench` that prints rows."""
    row = json.loads(setting.run(setting.bench, *words, "--json", seconds=seconds))[0]
    sample = sample_of(row["per_second"], row) | {"bytes": row["bytes_per_second"]}
    if cpu_us := row.get("server_cpu_us"):
        sample["cost"] = cpu_us * row["per_second"] / row["bytes_per_second"] * 1e3
    return sample


def floors(setting: Setting) -> Measured:
    length, folder = f"--duration={min(setting.seconds, 2)}s", f"--dir={setting.folder}"
    yield "tcp", first_row(setting, "floor", "tcp", length)
    yield "flushed", first_row(setting, "floor", "replicas", "--replicas=1", "--fsync", folder, length)
    yield "bulk", {"rate": first_row(setting, "floor", "disk", "--size=4MiB", folder, length)["bytes"] / RECORD_BYTES}
    yield "replicated", first_row(setting, "floor", "replicas", "--cipher", folder, length)
    yield "fsync", first_row(setting, "floor", "replicas", "--cipher", "--fsync", folder, length)
    for name, flags in (("single", ["--replicas=1"]), ("plain", []), ("encrypted", ["--cipher"])):
        yield name, first_row(setting, "floor", "replicas", "--size=1000KiB", *flags, folder, length)


def soak_floor(setting: Setting, bulk_rate: int) -> Measured:
    bulk_bytes = setting.scaled(bulk_rate + COMPACTED_RATE + DOOMED_RATE) * RECORD_BYTES
    seconds = round(min(2 * setting.seconds, FLOOR_BYTES_MAX / bulk_bytes), 1)
    flags = [f"--dir={setting.folder}", f"--rate={QUIET_FSYNC.rate}", f"--bulk={bulk_bytes}", f"--duration={seconds}s"]
    sample = first_row(setting, "floor", "mixed", *flags, seconds=seconds + 40)
    yield "", sample | {"seconds": seconds, "neighbour behind": sample["bytes"] < HELD_SHARE * bulk_bytes}


def embedded(setting: Setting) -> Measured:
    many = ["--record-size=100", "--in-flight=65536"]
    for name, durability, load in (("fsync", "fsync", []), ("rate fsync", "fsync", many), ("", "replicated", []), ("rate", "replicated", many)):
        flags = [f"--topic-config={each}" for each in (f"highwater.durability={durability}", *BULK_RETENTION)]
        flags += [f"--dir={setting.folder}", f"--duration={setting.duration}", *load]
        yield name, first_row(setting, "embedded", *flags, seconds=setting.seconds + 40)


def polled(setting: Setting) -> Measured:
    flags = ["--polled", "--record-size=104", f"--dir={setting.folder}", f"--duration={setting.duration}", "--json"]
    rows = json.loads(setting.run(setting.bench, "embedded", *flags, seconds=3 * setting.seconds + 40))
    for name, row in zip(("floor", "delivered", "read"), rows, strict=True):
        yield name, sample_of(row["per_second"], row)


def warm_clients(brokers: Brokers, clients: Sequence[Client]) -> None:
    warm_up(brokers, lambda seconds: meter.together(brokers, clients, seconds))


def one_in_flight(brokers: Brokers) -> Measured:
    for durability in ("replicated", "fsync"):
        client = Client(f"one-{durability}", "produce", durability)
        create(brokers, client.topic, durability, retention(segment_mib=32, kept_mib=4))
        warm_clients(brokers, [client])
        yield durability, meter.measure(brokers, [client], brokers.setting.seconds)[0]


def replicas(brokers: Brokers, names: Sequence[str]) -> Measured:
    """Bulk on three nodes. `cost` is their processor seconds for a GB, and `amplification` the device's bytes for one of a replica."""
    brokers.start()
    for name in names:
        # Kafka ends if it deletes a segment that waits for its flush.
        client = replace(ON_THREE_NODES[name], command=f"{ON_THREE_NODES[name].command} --topic-config=file.delete.delay.ms=12000")
        warm_up(brokers, partial(client.run, brokers), seconds_max=60)
        with meter.metered(brokers) as counted:
            sample = client.run(brokers, brokers.setting.seconds)
        bytes_per_second = max(sample["rate"], 1) * RECORD_BYTES
        sample["cost"] = counted["cores"] / bytes_per_second * 1e9
        if "written" in counted:
            sample["amplification"] = counted["written"] / (bytes_per_second * sample["seconds"] * client.replicas)
        yield name, sample | counted
        brokers.delete(client.topic)


def one_in_flight_of_three(brokers: Brokers) -> Measured:
    brokers.start()
    yield from one_in_flight(brokers)


def fill_bulk_topic(brokers: Brokers, *keys: str) -> None:
    """Fills the topic `bulk` to its limit, so that retention deletes from the start of a run."""
    setting = brokers.setting
    create(brokers, "bulk", "replicated", [*BULK_RETENTION, *keys])
    setting.run(*brokers.bench(BULK, "bulk"), f"--records={setting.scaled(BULK_KEPT_RECORDS)}", "--warmup=0s", "--drain=30s")
    rest(brokers)


def bulk(brokers: Brokers, rate: int) -> Measured:
    # Without a limit, Kafka's flushes fall seconds behind, and it ends if it deletes a segment that waits for one.
    fill_bulk_topic(brokers, "file.delete.delay.ms=12000")
    runs = [
        {"held": Client("bulk", BULK, rate=rate)},
        {"unlimited": Client("bulk", f"{BULK} -c 8")},
        # Eight connections would occupy all of Kafka's request handlers.
        {"neighbour": Client("bulk", BULK, is_neighbour=True), "quiet": QUIET_REPLICATED},
    ]
    for named in runs:
        clients = list(named.values())
        warm_clients(brokers, clients)
        yield from zip(named, meter.measure(brokers, clients, brokers.setting.seconds), strict=True)


@contextlib.contextmanager
def every(seconds: float, step: Callable[[int], object], times: int | None = None) -> Iterator[None]:
    """Calls `step` with 0, 1, 2 ... on a fixed schedule."""
    over, began = threading.Event(), time.monotonic()

    def repeat() -> None:
        for number in itertools.islice(itertools.count(), times):
            if over.wait(began + number * seconds - time.monotonic()):
                return
            step(number)

    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield
        finally:
            over.set()
        repeating.result()


def soak(brokers: Brokers, bulk_rate: int, seconds: float) -> Measured:
    """Two quiet clients beside bulk with retention, compaction, and a topic that is deleted each minute."""
    period = min(60, seconds)

    def update_keys(second: int) -> None:
        numbers = range(second * COMPACTED_RATE, (second + 1) * COMPACTED_RATE)
        records = "".join(f"{number % COMPACTED_KEYS}:{'x' * RECORD_BYTES}\n" for number in numbers)
        brokers.topic_command("produce", "compacted", "--key-separator=:", text=records)

    def fill_and_delete(number: int) -> None:
        client = Client(f"doomed-{number}", "produce --batch 100 --in-flight 4", rate=2 * DOOMED_RATE, is_neighbour=True)
        client.run(brokers, period / 2)
        brokers.topic_command("delete", client.topic)

    create(brokers, "compacted", "replicated", ["cleanup.policy=compact", f"segment.bytes={32 * meter.MIB}"])
    # A new Kafka refuses the first request for a producer id.
    with contextlib.suppress(RunError):
        update_keys(0)
    fill_bulk_topic(brokers)
    clients = [Client("bulk", BULK, rate=bulk_rate, is_neighbour=True), QUIET_REPLICATED, QUIET_FSYNC]
    with every(1, update_keys):
        warm_clients(brokers, clients)
        compacted = brokers.compacted_bytes()
        with every(period, fill_and_delete, round(seconds / period)):
            loud, *quiet = meter.measure(brokers, clients, seconds)
    yield "bulk", loud | {"compacted": brokers.compacted_bytes() - compacted}
    for client, sample in zip(clients[1:], quiet, strict=True):
        yield client.durability, sample | {"neighbour behind": not is_held(loud)}


def history(brokers: Brokers, is_small: bool) -> Measured:
    """Reads a topic from the disk and then again, in turns for the length of a run."""
    setting = brokers.setting
    reader = Client(brokers.filled(SMALL_BATCHES if is_small else BULK), f"consume --records={setting.scaled(READ_RECORDS)}")

    def read(seconds: float) -> list[list[Sample]]:
        pairs: list[list[Sample]] = []
        deadline = time.monotonic() + seconds
        while not pairs or time.monotonic() < deadline:
            brokers.drop_page_cache()
            pairs.append([reader.run(brokers, 120) for _ in range(2)])
        return pairs

    def total(passes: Sequence[Sample]) -> Sample:
        return {
            "rate": statistics.harmonic_mean([each["rate"] for each in passes]),
            "client limited": statistics.median_high(each["client limited"] for each in passes),
        } | {name: sum(each[name] for each in passes) for name in ("seconds", "errors")}

    rest(brokers)
    warm_up(brokers, lambda _: read(0))
    brokers.sync()
    with meter.metered(brokers) as counted:
        cold, again = map(total, zip(*read(setting.seconds), strict=True))
    yield "cold", cold | counted
    yield "again", again | {name: value for name, value in counted.items() if name == "compiler"}


def new_cluster(brokers: Brokers) -> Measured:
    client = Client("quiet", QUIET, "fsync", rate=1000)
    brokers.start(probe=brokers.bench("produce --records 1 --warmup 0s", client.topic, client.durability))
    for name, seconds in (("first", min(FIRST_SECONDS, brokers.setting.seconds)), ("later", brokers.setting.seconds)):
        with meter.metered(brokers) as counted:
            sample = client.run(brokers, seconds)
        yield name, sample | counted


def failover(brokers: Brokers) -> Measured:
    brokers.start()
    flags = ["--node=1", f"--kill={brokers.processes[1].pid}", f"--partitions={brokers.setting.scaled(1000)}"]
    sample = first_row(brokers.setting, "failover", *brokers.topic("failover", "replicated"), *flags, seconds=240)
    yield "", {"longest": sample["longest"]}


def calls(setting: Setting, ledger: Path) -> Measured:
    """Calls of a service and plain records take turns on one cluster for the length of a run."""
    turns = 1 if setting.is_trial else 3
    with aeron.cluster(setting.node, ledger, setting.folder, "replicated") as cluster:
        cluster.create_plain_topic("replicated")
        cluster.load("--warm-up=0", f"--seconds={min(setting.seconds, meter.WARM_STEP_SECONDS)}")
        for window in (1, 64):
            flags = [f"--window={window}", "--warm-up=0.2", f"--seconds={setting.seconds / turns / 2}"]
            pairs = [(cluster.load(*flags), cluster.load(*flags, "--topic=plain")) for _ in range(turns)]
            for name, parts in zip(("calls", "records"), zip(*pairs, strict=True), strict=True):
                middle = {key: statistics.median(part[key] for part in parts) for key in ("per_second", "p50_us", "p99_us")}
                yield f"{window} {name}", sample_of(middle["per_second"], middle)
