#!/usr/bin/env python3
"""Measures Highwater beside Apache Kafka or beside another build of Highwater, in alternating runs on this machine.

    benches/beside.py kafka                 needs Maven and Java 17
    benches/beside.py path/to/highwater
    benches/beside.py plain                 TLS for clients (one node) and between nodes (three) beside none; needs openssl

Prints one Markdown row of medians for each load. All brokers listen on loopback, and their data is deleted at the end.
The longest run writes 20 seconds of what the disk can take.
"""

import argparse
import contextlib
import itertools
import json
import os
import re
import resource
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

TARGET = Path(__file__).resolve().parent.parent / "target"
BULK = "--batch 1000 --in-flight 4"
RETAINED = f"{BULK} --topic-config retention.bytes=536870912 --topic-config segment.bytes=134217728"
# Each load: nodes, durability, name, arguments of `highwater-bench produce`, and what else is done for it.
BESIDE_KAFKA = [
    (1, "replicated", "1 in flight", "", ""),
    (1, "replicated", "64 connections", "-c 64", ""),
    (1, "replicated", "64 connections, half load", "-c 64", "half"),
    (1, "replicated", "1,000 partitions", "-c 64 -p 1000", "keep"),
    (1, "replicated", "20,000/s in batches of 10", "--rate 20k --batch 10", ""),
    (1, "replicated", "bulk", BULK, ""),
    (1, "replicated", "bulk, half load", BULK, "half"),
    (1, "replicated", "bulk, 8 connections", f"{BULK} -c 8", ""),
    (1, "replicated", "bulk, 8 connections, 20 s", f"{BULK} -c 8 --duration 20s", ""),
    (1, "replicated", "burst of 3 GB", f"{BULK} --records 3000000 --duration 60s --warmup 0s", ""),
    (1, "fsync", "1 in flight", "", ""),
    (1, "fsync", "64 connections", "-c 64", ""),
    (1, "fsync", "bulk", BULK, ""),
    (3, "replicated", "1 in flight", "", ""),
    (3, "replicated", "64 connections", "-c 64", ""),
    (3, "replicated", "64 connections, half load", "-c 64", "half"),
    (3, "replicated", "bulk", BULK, ""),
    (3, "replicated", "bulk, 8 connections", f"{BULK} -c 8", ""),
    (3, "fsync", "bulk", BULK, ""),
]
BESIDE_HIGHWATER = [
    (1, "fsync", "bulk, new folder", BULK, "new"),
    (1, "replicated", "bulk, new folder", BULK, "new"),
    (1, "fsync", "bulk with retention", RETAINED, "keep fill"),
    (1, "replicated", "bulk with retention", RETAINED, "keep fill"),
    (1, "fsync", "1 in flight", "", "keep"),
    (1, "replicated", "1 in flight", "", "keep"),
    (1, "fsync", "64 connections", "-c 64 -p 4", "keep"),
    (1, "fsync", "1 in flight beside bulk", "", "keep beside"),
    (1, "fsync", "bulk over 1,000 partitions", "--batch 100 -c 64 -p 1000", ""),
    (1, "fsync", "cold reads", f"{BULK} --records 2000000 --duration 60s --warmup 0s", "keep read"),
    (3, "fsync", "1 in flight", "", "keep"),
    (3, "replicated", "1 in flight", "", "keep"),
    (3, "fsync", "bulk with retention", RETAINED, "keep fill"),
    (3, "replicated", "bulk with retention", RETAINED, "keep fill"),
]
BESIDE_PLAIN = [
    (1, "replicated", "1 in flight", "", "keep"),
    (1, "replicated", "64 connections", "-c 64", ""),
    (1, "replicated", "bulk with retention", RETAINED, "keep fill"),
    (1, "fsync", "bulk with retention", RETAINED, "keep fill"),
    (1, "fsync", "64 connections", "-c 64 -p 4", "keep"),
    (1, "fsync", "64 connections beside 200 new ones a second", "-c 64 -p 4", "keep churn"),
    (3, "replicated", "1 in flight", "", "keep"),
    (3, "replicated", "64 connections", "-c 64", ""),
    (3, "replicated", "bulk with retention", RETAINED, "keep fill"),
]
POM = """<project><modelVersion>4.0.0</modelVersion><groupId>local</groupId><artifactId>beside</artifactId>
<version>1</version><dependencies><dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId>
<version>4.1.0</version></dependency></dependencies></project>"""
PORTS, TOPICS = itertools.count(12_000 + os.getpid() % 20 * 100), itertools.count()


def free_port():
    for port in PORTS:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def run(*command):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    if done.returncode != 0 and not done.stdout.startswith("{"):
        raise SystemExit(f"{command[0]} failed: {done.stderr or done.stdout}")
    return done.stdout


class Brokers:
    """One node, or a cluster of them."""

    def __init__(self, program, nodes):
        self.program, self.nodes, self.processes, self.home = program, nodes, [], None

    def start(self):
        self.stop()
        self.home = Path(tempfile.mkdtemp(prefix="beside-", dir=OPTIONS.dir))
        clients, peers = ([f"127.0.0.1:{free_port()}" for _ in range(self.nodes)] for _ in range(2))
        self.address = clients[0]
        self.tls = []
        for number, client in enumerate(clients, 1):
            command = (self.kafka if self.program == "kafka" else self.highwater)(number, client, peers)
            with (self.home / f"{number}.log").open("w") as log:
                self.processes.append(subprocess.Popen(command, stdout=log, stderr=log))
        first = self.command("first", "replicated", "--records 1 --warmup 0s")
        deadline = time.monotonic() + 120
        while subprocess.run(first, capture_output=True, check=False).returncode != 0:
            if time.monotonic() > deadline:
                raise SystemExit(f"{self.program} did not start:\n{(self.home / '1.log').read_text()}")
            time.sleep(0.2)
        if self.program == "kafka":
            # The JVM compiles its hot paths.
            run(*self.command("first", "replicated", f"-c 16 --duration {10 + 10 * self.nodes}s"))

    def highwater(self, number, client, peers):
        command = [OPTIONS.node if self.program == "plain" else self.program, "serve", "--data-dir", self.home / str(number), "--listen", client]
        command += ["--admin", f"127.0.0.1:{free_port()}"]
        if self.nodes > 1:
            command += ["--set=cluster.mode=cluster", f"--set=cluster.node_id={number}"]
            command += [f"--set=cluster.cluster_addr={peers[number - 1]}", f"--set=cluster.seeds=[{','.join(peers)}]"]
            command += ["--set=security.cluster_secret=a secret of the benchmarks", "--set=cores.spin_us=0"]
        if self.program == "plain":
            command += ["--set=security.peer_encryption=off"]
        elif OPTIONS.other == "plain" and self.nodes == 1:
            cert, key = self.home / "cert.pem", self.home / "key.pem"
            request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench"
            request += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
            run(*request.split(), "-keyout", key, "-out", cert)
            command += [f"--set=kafka.listeners={{SSL: {{addr: '{client}', cert_file: '{cert}', key_file: '{key}'}}}}"]
            self.tls = ["--tls-ca", cert]
        # Both contenders are up all the time, and only one of them could claim the cores.
        return command + ["--set=cores.pin=false"]

    def kafka(self, number, client, peers):
        jars = TARGET / "kafka-4.1"
        if not jars.exists():
            (self.home / "pom.xml").write_text(POM)
            run("mvn", "-q", "-f", self.home, "dependency:copy-dependencies", f"-DoutputDirectory={self.home}/jars")
            shutil.move(self.home / "jars", jars)
        settings = {
            "node.id": number,
            "log.dirs": self.home / str(number),
            "process.roles": "broker,controller",
            "listeners": f"PLAINTEXT://{client},CONTROLLER://{peers[number - 1]}",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": ",".join(f"{n}@{peer}" for n, peer in enumerate(peers, 1)),
            # Deleted topics leave the disk and the page cache before the next run.
            "log.segment.delete.delay.ms": 100,
            "log.initial.task.delay.ms": 100,
        }
        file = self.home / f"{number}.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        java = ["java", "-Xms2g", "-Xmx2g", "-XX:MaxGCPauseMillis=20", "-cp", f"{jars}/*"]
        run(*java, "kafka.tools.StorageTool", "format", "--cluster-id", "besidebesidebesidebesA", "--config", file)
        return [*java, "kafka.Kafka", file]

    def stop(self):
        while self.processes:
            self.processes[-1].kill()
            self.processes.pop().wait()
        if self.home:
            shutil.rmtree(self.home, ignore_errors=True)
        os.sync()

    def command(self, topic, durability, arguments):
        words = f"-b {self.address} -t {topic} --replication {self.nodes} --json --no-files {arguments}".split()
        if self.program != "kafka":
            words += ["--topic-config", f"highwater.durability={durability}"]
        elif durability == "fsync":
            words += ["--topic-config", "flush.messages=1"]
        for flag, value in (("--duration", OPTIONS.duration), ("--warmup", "500ms")):
            words += [] if flag in words else [flag, value]
        return [OPTIONS.bench, "produce", *words, *self.tls]

    def delete(self, *topics):
        run(OPTIONS.node, "topic", "delete", "--if-exists", "-b", self.address, *self.tls, *topics)
        time.sleep(0.4)
        os.sync()

    def cpu_seconds(self):
        fields = (Path(f"/proc/{p.pid}/stat").read_text().rsplit(")", 1)[1].split() for p in self.processes)
        return sum(int(f[11]) + int(f[12]) for f in fields) / os.sysconf("SC_CLK_TCK")

    def connect(self, arguments):
        command = [OPTIONS.bench, "connect", "-b", self.address, *self.tls, *arguments.split()]
        return subprocess.Popen(command, stdout=subprocess.PIPE)

    def connection_costs(self):
        """Returns the node's CPU time for a new connection with one request, and its memory for an idle one."""
        memory = Path(f"/proc/{self.processes[0].pid}/statm")
        before = self.cpu_seconds()
        # A single client would leave the node idle between the steps of each handshake, and measure its wake-ups.
        for client in [self.connect("-c 500") for _ in range(16)]:
            client.wait()
        cpu_us = (self.cpu_seconds() - before) * 1e6 / 8000
        before = int(memory.read_text().split()[1])
        with self.connect("-c 5000 --hold 1s") as client:
            client.stdout.readline()
            pages = int(memory.read_text().split()[1]) - before
        return f"{cpu_us:.0f} us; {pages * resource.getpagesize() / 1024 / 5000:.1f} KiB"

    def measure(self, topic, durability, arguments, ways, is_first):
        """Returns records/s, p50, p99, p99.9, the brokers' CPU time for a record, and the number of errors."""
        if "new" in ways:
            self.start()
        command = self.command(topic, durability, arguments)
        if is_first and "fill" in ways:
            run(*self.command(topic, durability, f"{arguments} --records 1200000 --duration 60s"))
        if "read" in ways:
            if is_first:
                run(*command)
            os.sync()
            for path in self.home.glob("*/partitions/*/*.log"):
                with path.open() as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            command = [OPTIONS.bench, "consume", "-b", self.address, "-t", topic, "--json", "--no-files"]
            command += ["--records", "1500000", "--warmup", "0s"]
        with contextlib.ExitStack() as stack:
            if "churn" in ways:
                stack.callback(stack.enter_context(self.connect("-c 1000000 --rate 200")).kill)
            if "beside" in ways:
                bulk = self.command(f"{topic}-bulk", durability, RETAINED)
                stack.enter_context(subprocess.Popen(bulk, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            before = self.cpu_seconds()
            summary = json.loads(run(*command))
            cpu = self.cpu_seconds() - before
        if "keep" not in ways:
            self.delete(topic)
        os.sync()
        troubles, throughput = summary["troubles"], summary["throughput"]
        records = (summary["log_growth"] or throughput)["records"]
        errors = sum(error["count"] for error in troubles["errors"]) + troubles["unanswered"]
        latencies = (summary["latency"][f"{p}_us"] / 1000 for p in ("p50", "p99", "p99_9"))
        return throughput["records_per_s"], *latencies, cpu * 1e6 / max(records, 1), errors


def compare(both, load, full_load):
    """Prints the row of one load. Returns the other broker's records/s."""
    nodes, durability, name, arguments, ways = load
    if "half" in ways:
        arguments += f" --rate {full_load // 2:.0f}"
    topic, results = None, {brokers: [] for brokers in both}
    for turn in range(OPTIONS.runs):
        topic = topic if topic and "keep" in ways else f"load-{next(TOPICS)}"
        for brokers in both if turn % 2 else reversed(both):
            results[brokers].append(brokers.measure(topic, durability, arguments, ways, turn == 0))
    cells, rates = [], []
    for brokers, runs in results.items():
        brokers.delete(topic, f"{topic}-bulk")
        rate, p50, p99, p999, cpu, _ = map(statistics.median, zip(*runs))
        errors = sum(each[-1] for each in runs)
        cells.append(f"{rate:,.0f}/s; {p50:.3g}, {p99:.3g}, {p999:.3g} ms; {cpu:.3g} us" + f"; {errors} errors" * bool(errors))
        rates.append(rate)
    print(f"| {nodes} | `{durability}`, {name} | {' | '.join(cells)} | {rates[0] / max(rates[1], 1):.2f} |", flush=True)
    return rates[1]


def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    loads = {"kafka": BESIDE_KAFKA, "plain": BESIDE_PLAIN}.get(OPTIONS.other, BESIDE_HIGHWATER)
    loads = [load for load in loads if re.search(OPTIONS.only, "{} {} {}".format(*load))]
    print(f"| nodes | load | records; p50, p99, p99.9; CPU a record | {OPTIONS.other} | ratio |\n{'|---' * 5}|")
    for nodes, group in itertools.groupby(loads, lambda load: load[0]):
        both, rate = [Brokers(OPTIONS.node, nodes), Brokers(OPTIONS.other, nodes)], 0
        with contextlib.ExitStack() as stack:
            for brokers in both:
                stack.callback(brokers.stop)
                brokers.start()
            if both[0].tls:
                print(f"| 1 | a connection: CPU to open; idle memory | {' | '.join(b.connection_costs() for b in both)} | |")
            for load in group:
                rate = compare(both, load, rate)


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("other", help="`kafka`, `plain`, or the path of another highwater binary")
parser.add_argument("--node", default=str(TARGET / "release/highwater"))
parser.add_argument("--bench", default=str(TARGET / "release/highwater-bench"))
parser.add_argument("--dir", default=TARGET, help="a folder on the disk to measure")
parser.add_argument("--runs", type=int, default=3)
parser.add_argument("--duration", default="3s")
parser.add_argument("--only", default="", help="a pattern for the loads, such as '3 fsync bulk'")
OPTIONS = parser.parse_args()
main()
