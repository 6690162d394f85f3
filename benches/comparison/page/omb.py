"""The sections of the OpenMessaging Benchmark. One client JVM serves all brokers and rates, so it stays warm."""

import contextlib
import itertools
import json
import select
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from ..brokers import (
    COMPILER_THREADS,
    KAFKA_VERSION,
    Brokers,
    cpu_seconds,
    fetch_jars,
    sum_of_threads,
)
from ..rounds import Sample
from ..setting import RunError, Setting
from .meter import Measured, create, deleted_records, metered, rest, retention, warm_up
from .results import is_held

SOURCE = Path(__file__).resolve().parents[2] / "omb"
LADDER = (5_000, 20_000, 50_000, 80_000, 105_000, 140_000, 185_000, 245_000, 325_000, 430_000, 570_000, 760_000, 1_000_000)
FIXED_RATE, FILL_RATE, UNLIMITED = 20_000, 120_000, 10**9
SEGMENT_MIB = 32
# A topic names its group too, which must not find the offsets of an earlier run.
TOPICS = (f"omb-{number}" for number in itertools.count())


def build(setting: Setting, checkout: Path, target: Path) -> str:
    """Compiles the worker and the Kafka driver of a checkout, and returns the class path."""
    jars, classes = fetch_jars(SOURCE / "pom.xml", target / f"omb-{KAFKA_VERSION}"), setting.folder / "omb"
    framework = checkout / "benchmark-framework/src/main/java/io/openmessaging/benchmark"
    folders = (checkout / "driver-api/src/main", checkout / "driver-kafka/src/main", framework / "utils", framework / "worker/commands")
    files = [SOURCE / "Load.java", framework / "DriverConfiguration.java", *(file for each in folders for file in each.rglob("*.java"))]
    files += [framework / f"worker/{name}.java" for name in ("LocalWorker", "Worker", "WorkerStats", "MessageProducer")]
    setting.run("javac", "-J-XX:TieredStopAtLevel=1", "-nowarn", "-d", classes, "-cp", f"{jars}/*", *files)
    return f"{classes}:{jars}/*"


class Worker:
    """The client JVM, which starts at its first use and after a failure. `omb/Load.java` describes its commands."""

    def __init__(self, setting: Setting, class_path: str) -> None:
        self.setting, self.class_path = setting, class_path
        self.process: subprocess.Popen[str] | None = None

    def start(self) -> subprocess.Popen[str]:
        flags = "-Xms2g -Xmx2g -XX:+UseG1GC -XX:MaxGCPauseMillis=10 -XX:-UseDynamicNumberOfCompilerThreads"
        flags += " -XX:TieredStopAtLevel=1" if self.setting.is_smoke else " -XX:+AlwaysPreTouch"
        words = ["java", "-cp", self.class_path, *flags.split(), "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "Load"]
        with (self.setting.folder / "omb.log").open("w") as log:
            return subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True, cwd=self.setting.folder)

    def stop(self) -> None:
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None

    def ask(self, *words: object) -> Sample:
        self.process = self.process or self.start()
        assert self.process.stdin and self.process.stdout
        print(*words, file=self.process.stdin, flush=True)
        is_ready = select.select([self.process.stdout], [], [], max(min(self.setting.seconds + 130, self.setting.seconds_left()), 0))[0]
        if not is_ready or not (answer := self.process.stdout.readline()):
            raise RunError(f"the worker did not answer `{words[0]}`:\n{(self.setting.folder / 'omb.log').read_text()[-1500:]}")
        return dict(json.loads(answer))

    def compiler_seconds(self) -> float:
        return sum_of_threads([self.process.pid] if self.process else [], COMPILER_THREADS, cpu_seconds)

    @contextlib.contextmanager
    def opened(self, brokers: Brokers, durability: str, partitions: int, kept_mib: int, keys: str = "NO_KEY") -> Iterator[str]:
        topic = next(TOPICS)
        create(brokers, topic, durability, retention(SEGMENT_MIB, kept_mib), partitions)
        try:
            self.ask("open", brokers.clients[0], topic, keys)
            yield topic
            self.ask("rate", 100)
            self.ask("close")
        except BaseException:
            self.stop()
            raise

    def catch_up(self) -> None:
        """Lets the consumer work off its backlog, which would otherwise count against the next rate."""
        self.ask("rate", 100)
        while self.ask("measure", 0.5)["consumed"] > 1000:
            pass

    def warm_up(self, brokers: Brokers, rate: int, seconds_max: float) -> None:
        self.ask("rate", self.setting.scaled(rate))
        warm_up(brokers, lambda seconds: self.ask("measure", seconds), seconds_max, self.compiler_seconds)

    def measure(self, brokers: Brokers, topic: str, rate: int, warm_seconds_max: float) -> Sample:
        self.warm_up(brokers, rate, warm_seconds_max)
        # A new schedule drops what the producer still owes from the warm-up.
        self.ask("rate", self.setting.scaled(rate))
        compiled = self.compiler_seconds()
        with metered(brokers, topic) as counted:
            sample = self.ask("measure", self.setting.seconds)
        sample["client compiler"] = (self.compiler_seconds() - compiled) / sample["seconds"]
        return sample | counted | ({} if rate == UNLIMITED else {"offered": self.setting.scaled(rate)})

    def ladder(self, brokers: Brokers, rates: Sequence[int]) -> Measured:
        """Raises the rate until it is not held, and then sends without a limit."""
        with self.opened(brokers, "replicated", 16, kept_mib=128) as topic:
            # The JVMs warm up before the fill, so that the first step follows it equally late on both brokers.
            self.warm_up(brokers, FIXED_RATE, 90)
            self.ask("rate", self.setting.scaled(FILL_RATE))
            for _ in range(0 if self.setting.is_trial else 30):
                self.ask("measure", 2)
                if deleted_records(brokers, topic):
                    break
            self.catch_up()
            self.ask("rate", self.setting.scaled(FIXED_RATE))
            rest(brokers, lambda seconds: self.ask("measure", seconds))
            highest: Sample = {"rate": 0, "at least": True}
            for rate in rates:
                sample = self.measure(brokers, topic, rate, 0 if rate == rates[0] else 8)
                yield str(rate), sample
                if not is_held(sample):
                    highest["at least"] = False
                    break
                highest["rate"] = rate
            yield "highest", highest
            self.catch_up()
            yield "unlimited", self.measure(brokers, topic, UNLIMITED, 0)

    def flushed(self, brokers: Brokers) -> Measured:
        with self.opened(brokers, "fsync", 16, kept_mib=4) as topic:
            yield "", self.measure(brokers, topic, FIXED_RATE, 45)

    def keyed(self, brokers: Brokers) -> Measured:
        with self.opened(brokers, "replicated", 100, kept_mib=4, keys="KEY_ROUND_ROBIN") as topic:
            yield "", self.measure(brokers, topic, FIXED_RATE, 45)
