"""Starts and stops the contenders: one node or a cluster, of Highwater or of Kafka, on loopback."""

import contextlib
import http.client
import itertools
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from .loads import BULK, FILLED_RECORDS
from .setting import ENVIRONMENT, RunError, Setting

KAFKA_VERSION = "4.4.0"
STARTS_MAX = 2
COMPILER_THREADS = "CompilerThre"
# The neighbours' clients stand for other hosts, so they leave the processor to the quiet client and the brokers.
NICE = ("nice", "-n5")
# Joining a group is not measured, so the brokers need not wait 3 s for further members.
JOIN_DELAY_MS = 300
# Bytes a second that compaction may read and write. This is the default of Highwater; Kafka has no limit by default.
COMPACTION_RATE = 64 * 2**20
# These ports lie below those that the kernel gives to clients.
PORTS = itertools.count(12_000 + os.getpid() % 20 * 200)


def free_address() -> str:
    while True:
        port = next(PORTS)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"


def cpu_seconds(task: Path) -> float:
    fields = (task / "stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def transferred_bytes(task: Path) -> float:
    return sum(map(int, re.findall(r"[rw]char: (\d+)", (task / "io").read_text())))


def sum_of_threads(pids: Sequence[int], name: str, figure: Callable[[Path], float]) -> float:
    total = 0.0
    for pid in pids:
        for task in Path(f"/proc/{pid}/task").glob("*"):
            with contextlib.suppress(OSError):
                total += figure(task) if name in (task / "comm").read_text() else 0
    return total


def fetch_kafka(target: Path) -> Path:
    return fetch_jars(Path(__file__).with_name("pom.xml"), target / f"kafka-{KAFKA_VERSION}")


def fetch_jars(pom: Path, jars: Path) -> Path:
    """Returns the folder `jars`, which Maven fills the first time."""
    partial = jars.with_name(f"{jars.name}-partial")
    if not jars.exists():
        shutil.rmtree(partial, ignore_errors=True)
        command = ["mvn", "--quiet", "--batch-mode", "-f", str(pom)]
        command += [f"-Dkafka.version={KAFKA_VERSION}", f"-DoutputDirectory={partial}"]
        command += ["org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"]
        subprocess.run(command, stdout=2, check=True)
        partial.rename(jars)
    return jars


class Brokers(ABC):
    """One node, or a cluster of them."""

    # Whether the first run of each load is thrown away.
    needs_practice = False

    def __init__(self, setting: Setting, nodes: int) -> None:
        self.setting, self.nodes = setting, nodes
        self.home = Path(tempfile.mkdtemp(dir=setting.folder))
        self.clients = [free_address() for _ in range(nodes)]
        self.peers = [free_address() for _ in range(nodes)]
        self.access: list[str] = []
        self.failed_starts = 0
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.history = ("", "")  # The command that filled a topic for reading, and that topic.
        self.histories = (f"history-{number}" for number in itertools.count())

    @abstractmethod
    def prepare(self, number: int) -> list[str]:
        """Writes the files that a node needs, and returns its command."""

    @abstractmethod
    def durability(self, name: str) -> list[str]:
        """Returns the settings that give a topic this durability."""

    @abstractmethod
    def compacted_bytes(self) -> float:
        """Returns how many bytes compactions have read and written."""

    @abstractmethod
    def renew(self, keys: Sequence[str], is_due: bool) -> None:
        """Lets the next start use Highwater's settings `keys`. If they change, or if `is_due`, it finds no data."""

    def turns(self, metric: str = "highwater_turn_cpu_seconds") -> Counter[float]:
        """Returns for each bound in seconds how many turns of the shards' loops took at most that long."""
        return Counter()

    def target(self) -> list[str]:
        return ["-b", ",".join(self.clients), *self.access]

    def topic(self, name: str, durability: str, replicas: int = 0) -> list[str]:
        settings = [*self.durability(durability), f"min.insync.replicas={min(replicas or self.nodes, 2)}"]
        return [*self.target(), "-t", name, *(f"--topic-config={setting}" for setting in settings)]

    def bench(self, command: str, topic: str, durability: str = "replicated", replicas: int = 0) -> list[str]:
        words = [str(self.setting.bench), *command.split(), *self.topic(topic, durability, replicas)]
        return [*words, f"--replication={replicas or self.nodes}", "--json", "--no-files"]

    def topic_command(self, *words: str, text: str | None = None) -> str:
        return self.setting.run(*NICE, self.setting.node, "topic", *words, *self.target(), text=text)

    def filled(self, command: str) -> str:
        """Returns a topic with one replica that `command` has filled. Only one is kept, and none without a command."""
        if self.history[0] != command:
            (_, old), self.history = self.history, ("", "")
            if old:
                self.delete(old)
            if command:
                topic, records = next(self.histories), self.setting.scaled(FILLED_RECORDS)
                self.setting.run(*self.bench(command, topic, replicas=1), f"--records={records}", "--warmup=0s", "--drain=30s")
                self.history = (command, topic)
                self.settle()
        return self.history[1]

    def start(self, probe: Sequence[str] = ()) -> None:
        """Starts the nodes that do not run, and waits until the cluster takes a record or the command `probe` succeeds."""
        running = [number for number, process in self.processes.items() if process.poll() is None]
        if len(running) == self.nodes:
            return
        if self.failed_starts == STARTS_MAX:
            raise RunError("the nodes do not start")
        self.failed_starts += 1
        self.home.mkdir(exist_ok=True)
        for number in set(range(1, self.nodes + 1)).difference(running):
            with (self.home / f"{number}.log").open("a") as log:
                self.processes[number] = subprocess.Popen(self.prepare(number), stdout=log, stderr=log, env=ENVIRONMENT)
        deadline = time.monotonic() + self.setting.patience(90)
        while True:
            time.sleep(0.2)
            for number, process in self.processes.items():
                if process.poll() is not None:
                    raise RunError(f"node {number} ended:\n{(self.home / f'{number}.log').read_text()[-1500:]}")
            try:
                self.setting.run(*(probe or self.bench("produce --records 1 --warmup 0s", "first")))
                self.failed_starts = 0
                return
            except RunError:
                if time.monotonic() > deadline:
                    raise

    def warm_up(self) -> None:
        """Lets a new cluster reach its steady state."""
        self.settle()

    def stop(self) -> None:
        """Kills the nodes and removes their data."""
        for process in self.processes.values():
            process.kill()
        while self.processes:
            self.processes.popitem()[1].wait()
        shutil.rmtree(self.home, ignore_errors=True)
        self.history = ("", "")
        self.sync()

    def delete(self, *topics: str) -> None:
        self.setting.run(self.setting.node, "topic", "delete", "--if-exists", *self.target(), *topics)
        # Both brokers remove the files after they have answered.
        time.sleep(0.3)
        self.sync()

    def sync(self) -> None:
        if not self.setting.is_smoke:
            os.sync()

    def drop_page_cache(self) -> None:
        """Drops what is written out, as everything is after `settle`."""
        for path in self.home.glob("*/**/*.log"):
            with contextlib.suppress(FileNotFoundError), path.open() as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def cpu_seconds(self) -> float:
        alive = (process for process in self.processes.values() if process.returncode is None)
        return sum(cpu_seconds(Path(f"/proc/{process.pid}")) for process in alive)

    def compiler_seconds(self) -> float:
        """Returns the part of `cpu_seconds` that a JIT compiler has used."""
        return 0

    def settle(self, seconds: float = 1.5) -> None:
        """Waits until the work that a run left behind is done, so that it does not slow the next run."""
        self.sync()
        deadline = min(time.monotonic() + seconds, self.setting.deadline)
        while time.monotonic() < deadline and not self.setting.is_smoke:
            before = self.cpu_seconds()
            time.sleep(0.1)
            if self.cpu_seconds() - before < 0.025:
                return


class Highwater(Brokers):
    def __init__(self, setting: Setting, nodes: int, program: Path, keys: Sequence[str] = (), has_tls: bool = False) -> None:
        super().__init__(setting, nodes)
        self.program, self.keys, self.has_tls = program, keys, has_tls
        self.load_keys: Sequence[str] = ()
        self.admins = [free_address() for _ in range(nodes)]

    def renew(self, keys: Sequence[str], is_due: bool) -> None:
        if is_due or keys != self.load_keys:
            self.stop()
            self.load_keys = keys

    def series(self, name: str) -> Iterator[tuple[str, float]]:
        """Yields the labels and the value of each series of a metric, from all nodes."""
        for admin in self.admins:
            with contextlib.closing(http.client.HTTPConnection(admin, timeout=30)) as link:
                link.request("GET", "/metrics")
                text = link.getresponse().read().decode()
            yield from ((labels, float(value)) for labels, value in re.findall(rf"(?m)^{name}({{.*}})? (\S+)$", text))

    def counter(self, name: str) -> float:
        return sum(value for _, value in self.series(name))

    def compacted_bytes(self) -> float:
        return self.counter("highwater_compaction_(?:read|written)_bytes_total")

    def turns(self, metric: str = "highwater_turn_cpu_seconds") -> Counter[float]:
        counts: Counter[float] = Counter()
        for labels, value in self.series(f"{metric}_bucket"):
            counts[float(re.findall(r'le="(.*?)"', labels)[0])] += int(value)
        return counts

    def durability(self, name: str) -> list[str]:
        return [f"highwater.durability={name or 'replicated'}"]

    def prepare(self, number: int) -> list[str]:
        client = self.clients[number - 1]
        # Both contenders are up all the time, and only one of them could claim the cores.
        keys = ["cores.pin=false", *self.keys, *self.load_keys]
        if self.nodes > 1:
            keys += ["cluster.mode=cluster", f"cluster.node_id={number}", f"cluster.cluster_addr={self.peers[number - 1]}"]
            keys += [f"cluster.seeds=[{','.join(self.peers)}]", "security.cluster_secret=a secret of the benchmarks"]
            keys += ["cores.spin_us=0"]
        if self.has_tls:
            cert, key = self.home / "cert.pem", self.home / "key.pem"
            request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench"
            request += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
            self.setting.run(*request.split(), "-keyout", key, "-out", cert)
            keys += [f"kafka.listeners={{SSL: {{addr: '{client}', cert_file: '{cert}', key_file: '{key}'}}}}"]
            self.access = ["--tls-ca", str(cert)]
        command = [str(self.program), "serve", "--data-dir", str(self.home / str(number)), "--listen", client]
        return [*command, "--admin", self.admins[number - 1], *(f"--set={key}" for key in keys)]


class Kafka(Brokers):
    def __init__(self, setting: Setting, nodes: int, jars: Path, heap_gib: int = 1, keys: Sequence[str] = ()) -> None:
        super().__init__(setting, nodes)
        self.heap_gib, self.keys = heap_gib, keys
        self.needs_practice = not setting.is_smoke
        self.java = ["java", "-cp", f"{jars}/*", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
        self.java += [f"-Djava.io.tmpdir={self.home}"]

    def durability(self, name: str) -> list[str]:
        return ["flush.messages=1"] if name == "fsync" else []

    def renew(self, keys: Sequence[str], is_due: bool) -> None:
        pass

    def prepare(self, number: int) -> list[str]:
        data, file = self.home / str(number), self.home / f"{number}.properties"
        settings = {
            "node.id": number,
            "log.dirs": data,
            "process.roles": "broker,controller",
            "listeners": f"PLAINTEXT://{self.clients[number - 1]},CONTROLLER://{self.peers[number - 1]}",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": ",".join(f"{n}@{peer}" for n, peer in enumerate(self.peers, 1)),
            "offsets.topic.replication.factor": self.nodes,
            "share.coordinator.state.topic.replication.factor": self.nodes,
            "share.coordinator.state.topic.min.isr": min(self.nodes, 2),
            "group.initial.rebalance.delay.ms": JOIN_DELAY_MS,
            # Deleted topics leave the disk and the page cache before the next run.
            "log.segment.delete.delay.ms": 100,
            "log.initial.task.delay.ms": 100,
            "log.cleaner.backoff.ms": 300,
            "log.cleaner.io.max.bytes.per.second": COMPACTION_RATE,
        }
        file.write_text("\n".join([*(f"{key}={value}" for key, value in settings.items()), *self.keys]))
        quick = "-XX:TieredStopAtLevel=1"
        if not data.exists():
            tool = ["kafka.tools.StorageTool", "format", "--cluster-id", "besidebesidebesidebesA", "--config", file]
            self.setting.run(*self.java, quick, *tool)
        # The collector is that of Kafka's start script. Large regions suit batches of 1 MB.
        flags = f"-Xms{self.heap_gib}g -Xmx{self.heap_gib}g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"
        flags += " -XX:G1HeapRegionSize=16m -XX:-UseDynamicNumberOfCompilerThreads"
        return [*self.java, *flags.split(), quick if self.setting.is_smoke else "-XX:+AlwaysPreTouch", "kafka.Kafka", str(file)]

    def warm_up(self) -> None:
        """Lets the JVM compile its hot paths."""
        if self.needs_practice:
            for command in ("e2e -c 3 -d 4s", f"{BULK} --records 100000", "produce -c 3 -d 8s"):
                self.setting.run(*self.bench(command, "warm"), "--warmup=0s")
            self.delete("warm")
            self.settle(5)

    def clear(self) -> None:
        """Deletes all topics but Kafka's own, and waits until their files are gone."""
        def folders() -> list[str]:
            return [path.name for path in self.home.glob("1/[!_]*") if path.is_dir()]

        self.delete(*{name.rpartition("-")[0] for name in folders() if not name.endswith("-delete")})
        self.history = ("", "")
        deadline = time.monotonic() + 30
        while folders() and time.monotonic() < deadline:
            time.sleep(0.1)
        self.settle()

    def compiler_seconds(self) -> float:
        return sum_of_threads([each.pid for each in self.processes.values()], COMPILER_THREADS, cpu_seconds)

    def compacted_bytes(self) -> float:
        return sum_of_threads([each.pid for each in self.processes.values()], "kafka-log-clean", transferred_bytes)
