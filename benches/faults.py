#!/usr/bin/env -S python3 -B
"""Measures what producers feel when one of three nodes pauses, dies, or has a disk that stands still.

    benches/faults.py                               all rows; needs root
    benches/faults.py --only 'quorum.*follower'
    benches/faults.py --only 'leader dies' --node path/to/highwater

Each node gets a file system of its own in a file, which `fsfreeze` stalls. A producer sends 1,000 records of 200 B a
second to a topic with `fsync`, first alone and then under the fault. For a dead or silent leader, the figure is the time until
all of its partitions have taken a record again. Prints one Markdown row of medians for each fault.
"""

import argparse
import contextlib
import json
import re
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from nodes import DIRECT, Server, membership

TARGET = Path(__file__).resolve().parent.parent / "target"
NODES = (1, 2, 3)
DISK_BYTES = 2 << 30
PAUSE_SECONDS, STALL_SECONDS = 0.15, 2.5
# A node that has started still prepares its journal files.
REST_SECONDS = 0.5


def run(*command: object) -> str:
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True).stdout


def wait_for(what: str, is_there: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if is_there():
                return
        time.sleep(0.05)
    raise SystemExit(f"gave up waiting for {what}")


class Cluster:
    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options, self.folder = options, folder
        self.nodes: dict[int, Server] = {}
        self.topics = 0

    def address(self, node: int, kind: int) -> str:
        """`kind` is 0 for clients, 1 for peers and 2 for the admin page."""
        return f"127.0.0.1:{self.options.port + 10 * node + kind}"

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for node in NODES:
                image, disk = self.folder / f"{node}.image", self.folder / str(node)
                disk.mkdir()
                run("fallocate", "--length", DISK_BYTES, image)
                run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0", image)
                run("mount", "-o", "loop", image, disk)
                stack.callback(run, "umount", "--lazy", disk)
                stack.callback(self.kill, node)
                self.start(node)
            self.wait_until_ready()
            yield

    def start(self, node: int) -> None:
        flags = ["--data-dir", f"{self.folder}/{node}/data", "--listen", self.address(node, 0), "--admin", self.address(node, 2)]
        settings = ["cores.pin=false", "cores.spin_us=0", *membership(node, [self.address(peer, 1) for peer in NODES])]
        with (self.options.logs or self.folder).joinpath(f"{node}.log").open("ab") as log:
            self.nodes[node] = Server(self.options.node, flags, [*settings, *self.options.set], log)

    def kill(self, node: int) -> None:
        if server := self.nodes.pop(node, None):
            server.kill()

    def get(self, node: int, path: str) -> bytes:
        with DIRECT.open(f"http://{self.address(node, 2)}{path}", timeout=5) as answer:
            return bytes(answer.read())

    def wait_until_ready(self) -> None:
        for node in set(NODES) - set(self.nodes):
            self.start(node)
        wait_for("three ready nodes", lambda: [self.get(node, "/readyz") for node in NODES])
        time.sleep(REST_SECONDS)

    def victim(self, is_controller: bool) -> int:
        controller = int(json.loads(self.get(1, "/cluster"))["leader"])
        return controller if is_controller else controller % 3 + 1

    def settings(self, commit: str) -> list[str]:
        # A release without quorums refuses the setting, whatever its value.
        return ["min.insync.replicas=2", *([f"highwater.commit={commit}"] if commit != "isr" else [])]

    @contextlib.contextmanager
    def round(self) -> Iterator[None]:
        """Afterwards starts the nodes that were killed, and deletes the topics."""
        first = self.topics
        yield
        self.wait_until_ready()
        self.topic("delete", *(f"faults-{number + 1}" for number in range(first, self.topics)))

    def topic(self, *words: object) -> Any:
        return json.loads(run(self.options.node, "topic", *words, "-b", self.address(1, 0), "--json"))

    def new_name(self) -> str:
        self.topics += 1
        return f"faults-{self.topics}"

    def create(self, commit: str, is_leader: Callable[[int], bool]) -> str:
        """Creates topics until the cluster gives one of them such a leader."""
        while True:
            name = self.new_name()
            self.topic("create", name, "-p", 1, "-r", 3, *(f"--config={setting}" for setting in self.settings(commit)))
            if is_leader(self.topic("describe", name)[0]["partitions"][0]["leader"]):
                return name

    def end_of(self, topic: str) -> int:
        return int(self.topic("describe", topic)[0]["partitions"][0]["end_offset"])

    def produce(self, topic: str, ask: int, fault: Callable[[], object]) -> Any:
        command = [self.options.bench, "produce", "-b", self.address(ask, 0), "-t", topic, "--json", "--no-files"]
        command += ["-s", "200", "-r", "1000", "-w", "256", "-d", f"{self.options.seconds}s", "--warmup", "200ms"]
        before = self.end_of(topic)
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as producer:
            # The waits of the warm-up's 200 records are not counted, so the fault must come after them.
            wait_for("the end of the warm-up", lambda: self.end_of(topic) >= before + 300)
            fault()
            return json.loads(producer.communicate()[0])["latency"]

    def inflict(self, fault: str, node: int) -> None:
        if fault == "dies":
            return self.kill(node)
        with contextlib.ExitStack() as stack:
            if fault == "pauses":
                self.nodes[node].process.send_signal(signal.SIGSTOP)
                stack.callback(self.nodes[node].process.send_signal, signal.SIGCONT)
            else:
                run("fsfreeze", "--freeze", self.folder / str(node))
                stack.callback(run, "fsfreeze", "--unfreeze", self.folder / str(node))
            time.sleep(PAUSE_SECONDS if fault == "pauses" else STALL_SECONDS)

    def latencies(self, commit: str, role: str, fault: str, victim: int) -> tuple[float, ...]:
        """Returns the p99 without the fault, the p99 with it, their ratio, and the longest wait. Times are in ms."""
        with self.round():
            name, other = self.create(commit, lambda leader: (leader == victim) == (role == "leader")), victim % 3 + 1
            alone = self.produce(name, other, lambda: None)
            under = self.produce(name, other, lambda: self.inflict(fault, victim))
        return alone["p99_us"] / 1e3, under["p99_us"] / 1e3, under["p99_us"] / alone["p99_us"], under["max_us"] / 1e3

    def failover(self, commit: str, fault: str, victim: int) -> tuple[float, ...]:
        node = self.nodes[victim].process
        # The bench can only kill. For a silent leader it kills a decoy, whose end stops the node.
        with self.round(), subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as decoy:
            if fault == "is silent":
                subprocess.Popen(["sh", "-c", f"read -r _; kill -STOP {node.pid}"], stdin=decoy.stdout)
            command = [self.options.bench, "failover", "-b", self.address(victim, 0), "-t", self.new_name(), "--json"]
            command += [f"--topic-config={setting}" for setting in self.settings(commit)]
            command += ["-p", self.options.partitions, "--node", victim, "--kill", node.pid if fault == "dies" else decoy.pid]
            result = json.loads(run(*command))
            self.kill(victim)
        return (result[0]["max_us"] / 1e3,)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--node", type=Path, default=TARGET / "release/highwater")
    add("--bench", type=Path, default=TARGET / "release/highwater-bench")
    add("--dir", type=Path, default=TARGET, help="a folder on the disk to measure, with 6 GiB free")
    add("--logs", type=Path, help="a folder in which the nodes' logs are kept")
    add("--only", default="", help="a pattern for the rows, such as 'isr, a follower stalls'")
    add("--runs", type=int, default=3, help="rounds of each row")
    add("--seconds", type=int, default=3, help="of each run of the producer")
    add("--partitions", type=int, default=100, help="that a leader has when it dies")
    add("--port", type=int, default=23100, help="the nodes listen on loopback, on ports up to 32 above this")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a further setting of the nodes")
    return parser.parse_args()


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    faults = [("follower", "pauses"), ("follower", "stalls"), ("follower", "dies"), ("leader", "stalls"), ("leader", "dies"), ("leader", "is silent")]
    rows = [(commit, *fault, is_controller) for fault in faults for is_controller in (False, True) for commit in ("isr", "quorum")]
    with tempfile.TemporaryDirectory(prefix="faults-", dir=options.dir) as folder:
        cluster = Cluster(options, Path(folder))
        with cluster.running():
            print("| | p99 alone, ms | p99 under the fault, ms | ratio | longest wait, ms |\n|---|---|---|---|---|")
            for commit, role, fault, is_controller in rows:
                title = f"{commit}, a {role} {fault}{' (the controller)' if is_controller else ''}"
                if not re.search(options.only, title):
                    continue
                runs = []
                for _ in range(options.runs):
                    victim = cluster.victim(is_controller)
                    is_failover = role == "leader" and fault != "stalls"
                    runs.append(cluster.failover(commit, fault, victim) if is_failover else cluster.latencies(commit, role, fault, victim))
                cells = [f"{statistics.median(column):.1f}" for column in zip(*runs, strict=True)]
                print("|", " | ".join([title, *[""] * (4 - len(cells)), *cells]), "|", flush=True)


if __name__ == "__main__":
    main()
