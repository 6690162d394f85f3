#!/usr/bin/env python3
"""Moves from three Kafka brokers to three nodes, as docs/moving.md says: tests/live/clients/mirror/mirror_kafka.py BINARY

Under load, leaders are killed on both sides and moved in Kafka. Then groups of Java and librdkafka, consumers that keep their
own offsets, and Kafka Streams with exactly-once move. Needs Java 17 and Maven, which fetches Kafka into the target folder.
"""

import argparse
import collections
import contextlib
import filecmp
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import traceback

from confluent_kafka.admin import AdminClient, NewTopic
from harness.case_runner import FLEETS
from harness.common import same
from harness.fleet import Fleet
from harness.nodes import Server, free_addresses, free_ports
from mirror.mirrors import (
    LOADED,
    REPLICAS,
    Target,
    await_compaction,
    check_read_once,
    create_loaded,
    load,
    member,
    records,
)

HERE = pathlib.Path(__file__).resolve().parent
JARS = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", HERE.parents[3] / "target")).resolve() / "live-clients/mirror"
SETTINGS = """
process.roles=broker,controller
controller.listener.names=CONTROLLER
controller.quorum.fetch.timeout.ms=6000
controller.quorum.election.timeout.ms=3000
initial.broker.registration.timeout.ms=600000
auto.create.topics.enable=false
offsets.topic.num.partitions=3
transaction.state.log.num.partitions=3
group.initial.rebalance.delay.ms=0
log.cleaner.backoff.ms=1000
log.cleaner.dedupe.buffer.size=2000000
log.index.size.max.bytes=65536
num.io.threads=2
num.network.threads=1
"""


def fetch_jars(name="pom.xml", jars=JARS):
    pom = HERE / name
    if not ((jars / pom.name).exists() and filecmp.cmp(pom, jars / pom.name)):
        shutil.rmtree(jars, ignore_errors=True)
        goal = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"
        subprocess.run(["mvn", "--quiet", "--batch-mode", "-f", pom, f"-DoutputDirectory={jars}", goal], check=True)
        shutil.copy(pom, jars)


def java(home, *words, jars=JARS):
    flags = ["-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
    return ["java", *flags, f"-Djava.io.tmpdir={home}", "-cp", f"{jars}/*", *words]


class Broker(Server):
    def __init__(self, home, number, peers):
        self.host, (self.client,), self.launcher, self.environment = "127.0.0.1", free_ports(1), (), None
        self.log, file = (home / f"node-{number}.log").open("wb"), home / f"node-{number}.properties"
        own = [f"node.id={number}", f"log.dirs={home}/node-{number}"]
        own += [f"listeners=PLAINTEXT://{self.host}:{self.client},CONTROLLER://{peers[number - 1]}"]
        own += ["controller.quorum.voters=" + ",".join(f"{n}@{peer}" for n, peer in enumerate(peers, 1))]
        own += [f"{of}.replication.factor={len(peers)}" for of in ("default", "offsets.topic", "transaction.state.log")]
        own += [f"{key}={min(2, len(peers))}" for key in ("min.insync.replicas", "transaction.state.log.min.isr")]
        file.write_text(SETTINGS + "\n".join(own))
        tool = java(home, "kafka.tools.StorageTool", "format", "--cluster-id", "mirrormirrormirrormirA", "--config", file)
        subprocess.run(tool, stdout=self.log, check=True)
        self.command = java(home, "kafka.Kafka", file)


class Kafka(Fleet):
    """Brokers, with those methods of a fleet that need no admin port."""

    def __init__(self, binary, home, count):
        self.binary, self.home, peers = binary, home, free_addresses(count)
        self.nodes = {n: Broker(home, n, peers) for n in range(1, count + 1)}
        self.down, self.paused, self.may_end = set(self.nodes), set(), set()
        self.servers = ",".join(f"{node.host}:{node.client}" for node in self.nodes.values())
        self.client = {"bootstrap.servers": self.servers, "log_level": 0, "reconnect.backoff.max.ms": 500}
        self.admin = AdminClient(self.client)
        self.start(*self.nodes)
        FLEETS.append(self)

    def settle(self):
        def is_whole():
            known = self.admin.list_topics(timeout=5)
            partitions = [each for topic in known.topics.values() for each in topic.partitions.values()]
            return len(known.brokers) == len(self.nodes) and all(len(each.isrs) == len(each.replicas) for each in partitions)

        self.until("Kafka's replicas to be in sync", is_whole)

    def create(self, topic, replicas=REPLICAS, config=None):
        config = {key: str(value) for key, value in (config or {}).items()}
        new = NewTopic(topic, len(replicas), replica_assignment=list(map(list, replicas)), config=config)
        self.admin.create_topics([new], request_timeout=self.patience_s)[topic].result()

    def leader(self, topic):
        def ask():
            first = self.admin.list_topics(topic, timeout=5).topics[topic].partitions.get(0)
            return first and max(first.leader, 0)

        return self.until(f"a leader of {topic}:0", ask)

    def move_leader(self, topic):
        """Takes the first partition's replica away from its leader, and gives it a new one."""
        old = self.leader(topic)
        others = [n for n in self.nodes if n != old]
        self.reassign(topic, 0, others)
        self.until(f"another leader of {topic}:0", lambda: self.leader(topic) != old)
        self.reassign(topic, 0, [*others, old])


class Applications:
    """Drives mirror/Applications.java. `seen` has the partitions and offsets that each consumer has got."""

    def __init__(self, home):
        self.seen, self.running = collections.defaultdict(list), set()
        command = java(home, HERE / "Applications.java")
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        for name, *place in map(str.split, self.process.stdout):
            if place:
                self.seen[name].append(tuple(map(int, place)))
            else:
                self.running.remove(name)

    def start(self, fleet, *names):
        self.running.update(names)
        print(*(f"start {name} {fleet.servers}" for name in names), sep="\n", file=self.process.stdin, flush=True)

    def stop(self, fleet, *names):
        print(*(f"stop {name}" for name in names), sep="\n", file=self.process.stdin, flush=True)
        fleet.until(f"{names} to stop", lambda: self.running.isdisjoint(names))

    def await_records(self, fleet, names):
        """Waits until each consumer has got more from every partition."""
        for name, count in {name: len(self.seen[name]) for name in names}.items():
            fleet.until(f"records for {name}", lambda name=name, count=count: len(dict(self.seen[name][count:])) == len(REPLICAS))


def ok(what):
    print(f"ok      {what}", flush=True)


def cause_faults(kafka, target):
    for n, topic in enumerate(("transactional", "compacted"), 1):
        kafka.kill(leader := kafka.leader(topic))
        target.kill(n)
        target.await_progress()
        kafka.start(leader)
        target.start(n)
        kafka.settle()
        target.settle()
    for topic in LOADED:
        kafka.move_leader(topic)
    target.await_progress()
    # The copies miss a whole leader epoch.
    target.kill(1, 2, 3)
    for _ in range(2):
        kafka.settle()
        kafka.move_leader("transactional")
    target.start(1, 2, 3)
    kafka.settle()
    target.settle()
    target.await_progress()


def check_counts(target):
    """Each key's counts go up by one, to the number of its committed records."""
    read = lambda topic: [record for found in records(target, topic).values() for record in found]
    expected = collections.Counter(record.key[-1:] for record in read("transactional"))
    target.until("Streams to count all records", lambda: len(read("counts")) >= expected.total())
    counts = read("counts")
    for key, count in expected.items():
        same((int(record.value) for record in counts if record.key == key), range(1, count + 1), f"counts of {key}")


def move(kafka, target, applications, members):
    consumers, protocols = ["java-classic", "java-consumer", "kept-early"], ["classic", "consumer"]

    def start_consumers(fleet):
        applications.start(fleet, *consumers)
        for protocol in protocols:
            members.enter_context(member(fleet, protocol, "transactional", applications.seen[protocol]))
        applications.await_records(fleet, consumers + protocols)

    create_loaded(kafka)
    kafka.create("counts")
    with load(kafka):
        await_compaction(kafka)
        target.mirror("create", "--topics", "*")
        target.await_progress()
        ok("a backlog with gaps is copied")
        cause_faults(kafka, target)
        ok("the copies go on while leaders are killed and moved")

        applications.start(kafka, "streams", "kept-late")
        start_consumers(kafka)
        applications.await_records(kafka, ["kept-late"])
        kafka.until("Streams to count", lambda: any(records(kafka, "counts").values()))
        applications.stop(kafka, *consumers, "kept-late")
        members.close()
        target.mirror("sync")
        start_consumers(target)
        ok("consumers move while producers go on")
        applications.stop(kafka, "streams")
        target.await_progress()
    target.mirror("promote", "--topics", "*")
    target.mirror("verify")
    topics = [topic for topic in kafka.admin.list_topics(timeout=kafka.patience_s).topics if not topic.startswith("__")]
    for topic in topics:
        target.check_equal(topic, topic.endswith(("compacted", "changelog")))
    target.await_state("promoted", *topics)
    ok(f"after the promotion, {len(topics)} topics equal their source")
    target.mirror("delete")
    kafka.close()

    with load(target):
        applications.start(target, "streams", "kept-late")
        applications.await_records(target, applications.seen)
    for index in range(len(REPLICAS)):
        target.await_stable("transactional", index)
    check_read_once(target, "transactional", applications.seen)
    ok(f"{len(applications.seen)} consumers have got each of {len(applications.seen['classic'])} records once")
    check_counts(target)
    ok("Kafka Streams has counted each record once")


def main(description, count, procedure):
    """Runs `procedure` with `count` brokers and as many nodes."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--patience", type=float, default=600, help="seconds after which a wait fails")
    parser.add_argument("--keep", action="store_true", help="keep the data and logs of a failure")
    options = parser.parse_args()
    Fleet.patience_s, has_failed = options.patience, True
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    fetch_jars()
    home = pathlib.Path(tempfile.mkdtemp(prefix="mirror-", dir=os.path.dirname(options.binary)))
    applications = Applications(home)
    try:
        kafka = Kafka(options.binary, home, count)
        kafka.settle()
        with Target(kafka, count) as target, contextlib.ExitStack() as members:
            procedure(kafka, target, applications, members)
        has_failed = False
    except Exception as why:  # noqa: BLE001 - the exit below would hide it
        traceback.print_exc()
        print(f"FAILED  {why}{f' (kept {home})' if options.keep else ''}")
    finally:
        applications.process.kill()
        for fleet in FLEETS:
            fleet.close()
        if not (has_failed and options.keep):
            shutil.rmtree(home, ignore_errors=True)
        sys.stdout.flush()
        # Client threads that are still busy after a failure must not keep the process.
        os._exit(has_failed)


if __name__ == "__main__":
    main(__doc__, 3, move)
