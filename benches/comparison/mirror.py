"""A mirror beside MirrorMaker 2. Both copy the same topics of one Kafka broker into a new node, which does not flush."""

import contextlib
import signal
import socket
import statistics
import struct
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .brokers import (
    COMPILER_THREADS,
    Brokers,
    Highwater,
    Kafka,
    cpu_seconds,
    fetch_jars,
    fetch_kafka,
    sum_of_threads,
)
from .setting import RunError, Setting
from .table import line, number, text_of

POM = Path(__file__).resolve().parent.parent / "mirror/pom.xml"
BACKLOG, PARTITIONS, RATE, PROMOTED = 500_000, 4, 1000, 1000
# With its defaults, MirrorMaker would be slower: it has one task, batches of 16 KB, and lingers for 5 ms.
MAKER = """
clusters = kafka, highwater
kafka->highwater.enabled = true
kafka->highwater.topics = backlog, steady
replication.policy.class = org.apache.kafka.connect.mirror.IdentityReplicationPolicy
tasks.max = 2
highwater.producer.batch.size = 524288
highwater.producer.linger.ms = 0
highwater.session.timeout.ms = 120000
emit.heartbeats.enabled = false
sync.topic.acls.enabled = false
replication.factor = 1
checkpoints.topic.replication.factor = 1
heartbeats.topic.replication.factor = 1
offset-syncs.topic.replication.factor = 1
config.storage.replication.factor = 1
offset.storage.replication.factor = 1
status.storage.replication.factor = 1
"""
Figures = dict[str, float]


class Observer:
    """Reads the high watermarks of a topic, with requests that cost the broker little."""

    def __init__(self, brokers: Brokers, topic: str) -> None:
        host, port = brokers.clients[0].split(":")
        patience = brokers.setting.patience(60)
        self.topic, self.deadline = topic, time.monotonic() + patience
        with socket.create_connection((host, int(port)), patience) as link:
            self.link = link.makefile("rwb")

    def call(self, key: int, version: int, head: bytes, partition: bytes) -> bytes:
        """Returns the answer to a request for one partition, from its error code on."""
        if time.monotonic() > self.deadline:
            raise RunError(f"the records of {self.topic} do not arrive")
        topic = struct.pack(f">ih{len(self.topic)}si", 1, len(self.topic), self.topic.encode(), 1)
        request = struct.pack(">hhih", key, version, 0, 0) + head + topic + partition
        self.link.write(struct.pack(">i", len(request)) + request)
        self.link.flush()
        return self.link.read(*struct.unpack(">i", self.link.read(4)))[8 + len(topic) + 4 :]

    def end(self, index: int = 0) -> int:
        """Asks with ListOffsets. A partition that is missing is empty."""
        error, _, offset = struct.unpack_from(">hqq", self.call(2, 2, struct.pack(">ib", -1, 0), struct.pack(">iq", index, -1)))
        return 0 if error else int(offset)

    def total(self, partitions: int) -> int:
        return sum(map(self.end, range(partitions)))

    def arrivals(self, start: int, end: int) -> list[float]:
        """Returns when a waiting Fetch has learned of each of these offsets."""
        times: list[float] = []
        while (offset := start + len(times)) < end:
            answer = self.call(1, 4, struct.pack(">iiiib", -1, 500, 1, 1, 0), struct.pack(">iqi", 0, offset, 1))
            times += [time.monotonic()] * (min(struct.unpack_from(">hq", answer)[1], end) - offset)
        return times


def await_copy(kafka: Kafka, node: Highwater, topic: str, partitions: int) -> int:
    count, copy = Observer(kafka, topic).total(partitions), Observer(node, topic)
    while copy.total(partitions) < count:
        time.sleep(0.02)
    return count


def produce(kafka: Kafka, topic: str, count: int, how: str = "") -> None:
    kafka.setting.run(*kafka.bench(f"produce --records {count} --warmup 0s --drain 30s {how}", topic))


def fill(kafka: Kafka) -> None:
    produce(kafka, "backlog", kafka.setting.scaled(BACKLOG), f"--batch 100 --in-flight 4 -p {PARTITIONS}")
    kafka.settle()


def lag(kafka: Kafka, node: Highwater) -> Figures:
    """Measures from when a record can be read at the source until it can be read in the copy, after a run for practice."""
    for count in (kafka.setting.scaled(10 * RATE), int(RATE * kafka.setting.seconds)):
        start = await_copy(kafka, node, "steady", 1)
        node.settle()
        with ThreadPoolExecutor() as pool:
            source, copy = (pool.submit(Observer(side, "steady").arrivals, start, start + count) for side in (kafka, node))
            produce(kafka, "steady", count, f"--rate {RATE} --in-flight 64")
    lags = sorted(max(0, copied - written) for written, copied in zip(source.result(), copy.result(), strict=True))
    return {"p50": lags[len(lags) // 2], "p99": lags[len(lags) * 99 // 100]}


@contextlib.contextmanager
def new_node(setting: Setting) -> Iterator[Highwater]:
    # Spinning would count as processor time, and most of all for the slower copy.
    keys = [f"mirror.sources_dir={setting.folder}", "cluster.topic_defaults.durability=replicated", "cores.spin_us=0"]
    node = Highwater(setting, 1, setting.node, keys)
    try:
        node.start()
        node.settle()
        yield node
    finally:
        node.stop()


def order(node: Highwater, verb: str, topics: str) -> None:
    node.setting.run(node.program, "mirror", verb, "kafka", "--topics", topics, "--admin", node.admins[0], "--timeout", 300)


def backlog(count: int, seconds: float, node: float, copier: float) -> Figures:
    return {"rate": count / seconds, "cpu": (node + copier) / count, "cpu node": node / count, "cpu copier": copier / count}


def with_maker(kafka: Kafka, jars: Path) -> Figures:
    """Neither its start nor its compiler counts: it copies one backlog for practice, and is paused while the next is written."""
    with new_node(kafka.setting) as node, contextlib.ExitStack() as stack:
        file = node.home / "maker.properties"
        file.write_text(f"{MAKER}kafka.bootstrap.servers = {kafka.clients[0]}\nhighwater.bootstrap.servers = {node.clients[0]}\n")
        flags = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"] if kafka.setting.is_smoke else ["-Xms1g", "-XX:+UseG1GC"]
        flags += ["-Xmx1g", "-XX:-UseDynamicNumberOfCompilerThreads", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
        command = ["java", *flags, "-cp", f"{jars}/*", "org.apache.kafka.connect.mirror.MirrorMaker", str(file)]
        maker = stack.enter_context(subprocess.Popen(command, stdout=2))
        stack.callback(maker.kill)

        def clocks() -> tuple[float, float, float]:
            own = cpu_seconds(Path(f"/proc/{maker.pid}")) - sum_of_threads([maker.pid], COMPILER_THREADS, cpu_seconds)
            return time.monotonic(), node.cpu_seconds(), own

        practised = await_copy(kafka, node, "backlog", PARTITIONS)
        steady = lag(kafka, node)
        maker.send_signal(signal.SIGSTOP)
        fill(kafka)
        before = clocks()
        maker.send_signal(signal.SIGCONT)
        count = await_copy(kafka, node, "backlog", PARTITIONS) - practised
        return steady | backlog(count, *(now - then for now, then in zip(clocks(), before, strict=True)))


def with_mirror(kafka: Kafka) -> Figures:
    """Copies both of MirrorMaker's backlogs. The time counts from the command."""
    with new_node(kafka.setting) as node:
        began, before = time.monotonic(), node.cpu_seconds()
        order(node, "create", "backlog")
        count = await_copy(kafka, node, "backlog", PARTITIONS)
        seconds, own = time.monotonic() - began, sum_of_threads([node.processes[1].pid], "mirror", cpu_seconds)
        figures = backlog(count, seconds, node.cpu_seconds() - before - own, own)
        order(node, "create", "backlog,steady")
        return figures | lag(kafka, node)


def promotion_seconds(setting: Setting) -> float:
    with new_node(setting) as node:
        for verb in ("create", "sync"):
            order(node, verb, "wide")
        node.settle()
        began = time.monotonic()
        order(node, "promote", "wide")
        return time.monotonic() - began


def compare(setting: Setting, target: Path) -> None:
    """Prints Markdown rows of medians, whose last cell is the mirror's advantage."""
    jars, kafka = fetch_jars(POM, target / "mirror-maker"), Kafka(setting, 1, fetch_kafka(target))
    (setting.folder / "kafka.yaml").write_text(f"bootstrap: {kafka.clients[0]}\n")
    labels = {
        "rate": f"a backlog of records of 1 KiB in {PARTITIONS} partitions",
        "cpu": "CPU time for each of those records",
        "cpu copier": "of that, the mirror's threads or MirrorMaker",
        "cpu node": "of that, the rest of the target node",
        "p50": f"lag at {RATE:,} records/s, p50",
        "p99": f"lag at {RATE:,} records/s, p99",
    }
    try:
        kafka.start()
        rounds = []
        for _ in range(setting.rounds):
            fill(kafka)
            produce(kafka, "steady", 1)
            rounds.append((with_maker(kafka, jars), with_mirror(kafka)))
            kafka.clear()
        print("| load | mirror | MirrorMaker 2 | ratio |\n|---|---|---|---|")
        for figure, label in labels.items():
            theirs, ours = (statistics.median(pair[side][figure] for pair in rounds) for side in (0, 1))
            more, less = (ours, theirs) if figure == "rate" else (theirs, ours)
            cells = (text_of(figure.split()[0], value) for value in (ours, theirs))
            print(line(label, *cells, f"**{number(more / less, 2)}**" if less else ""), flush=True)
        partitions = setting.scaled(PROMOTED)
        produce(kafka, "wide", 2 * partitions, f"-p {partitions} --timeout 120s")
        seconds = statistics.median(promotion_seconds(setting) for _ in range(setting.rounds))
        print(line(f"promoting {partitions:,} partitions", text_of("time", seconds), "", ""))
    finally:
        kafka.stop()
