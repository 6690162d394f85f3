#!/usr/bin/env python3
"""Runs the commands of docs/moving.md as they stand there: tests/live/clients/mirror/mirror_manual.py BINARY

Groups of Java and librdkafka move from one Kafka broker to one node, back before the promotion, forth again, and back with
MirrorMaker. Only addresses, the group's name and the number of replicas are filled in. Needs what mirror_kafka.py needs.
"""

import contextlib
import re
import shlex
import subprocess

from harness.nodes import free_ports
from mirror.mirror_kafka import HERE, JARS, fetch_jars, java, main, ok
from mirror.mirrors import check_read_once, member, records

MANUAL = (HERE.parents[3] / "docs/moving.md").read_text()
TOOLS = JARS.with_name("mirror-tools")
TOPIC, PARTITIONS = "transactional", range(3)
JAVA, LIBRDKAFKA = ["java-classic"], ["classic"]
GROUPS = JAVA + [f"librdkafka-{protocol}" for protocol in LIBRDKAFKA]
# MirrorMaker's own topics and intervals, for one broker and a short test.
SMALL_MIRROR_MAKER = "".join(f"{of}.replication.factor = 1\n" for of in ("checkpoints.topic", "heartbeats.topic", "offset-syncs.topic"))
SMALL_MIRROR_MAKER += "".join(f"{of}.storage.replication.factor = 1\n{of}.storage.partitions = 1\n" for of in ("offset", "status"))
SMALL_MIRROR_MAKER += "config.storage.replication.factor = 1\noffset.flush.interval.ms = 1000\n"
SMALL_MIRROR_MAKER += "".join(f"{of}.interval.seconds = 2\n" for of in ("emit.checkpoints", "sync.group.offsets", "refresh.groups"))


def section(title):
    return re.search(rf"^#+ {title}\n(.*?)(?=^##|\Z)", MANUAL, re.MULTILINE | re.DOTALL)[1]


def commands(title):
    """Returns the commands of a section, from its blocks and from its sentences."""
    return ["".join(found) for found in re.findall(r"^((?:highwater|kafka-)\S* .*)$|`(highwater [^`]*)`", section(title), re.MULTILINE)]


class Operator:
    def __init__(self, kafka, target, applications, members):
        self.kafka, self.target, self.applications, self.members = kafka, target, applications, members

    def fill_in(self, text):
        return text.replace("k1.example:9092", self.kafka.servers).replace("n1.example:9092", self.target.servers)

    def run(self, line):
        line, _, file = self.fill_in(line).partition(" > ")
        program, *words = shlex.split(line)
        if program == "highwater":
            self.target.command(*words)
            return
        assert program == "kafka-consumer-groups.sh", line
        tool = java(self.kafka.home, "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand", *words, "--timeout", "600000", jars=TOOLS)
        printed = subprocess.run(tool, cwd=self.kafka.home, stdout=subprocess.PIPE, check=True).stdout
        if file:
            (self.kafka.home / file).write_bytes(printed)

    def write(self, fleet):
        for partition in PARTITIONS:
            fleet.write(fleet.producer(), TOPIC, [(b"key", b"value")] * 10, partition)

    @contextlib.contextmanager
    def consuming(self, fleet):
        self.applications.start(fleet, *JAVA)
        for protocol in LIBRDKAFKA:
            self.members.enter_context(member(fleet, protocol, TOPIC, self.applications.seen[protocol]))
        yield
        self.applications.stop(fleet, *JAVA)
        self.members.close()

    def consume_all(self, fleet):
        check_read_once(fleet, TOPIC, {name: self.applications.seen[name] for name in JAVA + LIBRDKAFKA})

    def write_and_consume(self, producers_at, consumers_at):
        with self.consuming(consumers_at):
            self.write(producers_at)
            self.consume_all(producers_at)


def back_with_mirror_maker(operator):
    kafka, target, seen = operator.kafka, operator.target, operator.applications.seen
    kafka.admin.delete_topics([TOPIC], request_timeout=kafka.patience_s)[TOPIC].result()
    settings = re.search(r"```properties\n(.*?)```", section("After the promotion"), re.DOTALL)[1]
    settings = operator.fill_in(settings).replace("replication.factor = 3", "replication.factor = 1")
    (file := kafka.home / "mirror-maker.properties").write_text(f"{settings}{SMALL_MIRROR_MAKER}listeners = http://127.0.0.1:{free_ports(1)[0]}\n")
    with (kafka.home / "mirror-maker.log").open("w") as log:
        maker = subprocess.Popen(java(kafka.home, "org.apache.kafka.connect.mirror.MirrorMaker", file, jars=TOOLS), stdout=log, stderr=log)
    try:
        count = lambda fleet: {index: len(found) for index, found in records(fleet, TOPIC).items()}
        kafka.until("MirrorMaker to copy the records", lambda: count(kafka) == count(target))
        for group in GROUPS:
            kafka.until(f"the offsets of {group}", lambda group=group: min(kafka.committed(group, TOPIC, PARTITIONS)) >= 0)
    finally:
        maker.kill()
        maker.wait()
    old = {(index, record.offset) for index, found in records(kafka, TOPIC, "read_uncommitted").items() for record in found}
    for got in seen.values():
        got.clear()
    with operator.consuming(kafka):
        operator.write(kafka)
        new = {(index, record.offset) for index, found in records(kafka, TOPIC).items() for record in found} - old
        assert len(new) == 10 * len(PARTITIONS), new
        kafka.until("the groups to get the new records", lambda: all(new <= set(got) for got in seen.values()))


def procedure(kafka, target, *clients):
    operator = Operator(kafka, target, *clients)
    sync, promote, status, delete = commands("Switch over")
    kafka.create(TOPIC, [(1,)] * len(PARTITIONS))
    operator.write_and_consume(kafka, kafka)
    for line in commands("Copy the records"):
        operator.run(line)
    operator.run(sync)
    operator.write_and_consume(kafka, target)
    ok("the groups have moved")

    for group in GROUPS:
        for line in commands("Before the promotion"):
            operator.run(line.replace("billing", group))
    operator.write_and_consume(kafka, kafka)
    ok("they have gone back before the promotion")

    operator.run(sync)
    with operator.consuming(target):
        operator.write(kafka)
        operator.run(promote)
        operator.write(target)
        operator.consume_all(target)
    operator.run(status)
    operator.run(delete)
    ok("they have moved again, and have got each record once")

    back_with_mirror_maker(operator)
    ok("they have gone back with MirrorMaker")


if __name__ == "__main__":
    fetch_jars("tools.xml", TOOLS)
    main(__doc__, 1, procedure)
