#!/usr/bin/env python3
"""Restarts three nodes one after the other with SIGTERM while a client with default settings produces:
tests/live/clients/membership/rolling.py BINARY [ROUNDS [RECORDS_PER_SECOND]] [--from OTHER_BINARY]

With --from the nodes run the other binary at first, and this one after their restart: an upgrade. If this one has consumer
groups, a member subscribes while the versions are mixed, and must read and commit once all nodes are upgraded. Share
groups must be refused until then, and work afterwards. No setting of the topic may change, and if this binary has
declarations, the cluster must reach their feature level. On the way back, `cluster.feature_level_max` keeps it from that.

Fails when the client was told of an error, or when a record that was acknowledged is not read back. Prints how long
records took to be acknowledged before the restarts and during them.
"""

import argparse
import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import threading
import time

from confluent_kafka import Consumer, KafkaException, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic
from harness.fleet import create_topic
from harness.nodes import DEFAULT_TIMEOUTS, DIRECT, PATIENCE_S, Nodes, wait_for

TOPIC, PARTITIONS = "rolled", 12
DECLARATIONS_LEVEL = 13
# They differ from the built-in ones, so that a release that loses them is noticed.
FILE_DEFAULTS = ("cluster.topic_defaults.retention_ms=none", "cluster.topic_defaults.durability=replicated")
# The settings that say what a topic keeps. Releases differ in how they show some others.
PROMISES = ("cleanup.policy", "highwater.durability", "min.insync.replicas", "retention.bytes", "retention.ms")


class Load:
    """Produces numbered records at a fixed rate."""

    def __init__(self, bootstrap, rate):
        self.producer = Producer({"bootstrap.servers": bootstrap})
        self.rate, self.acked, self.errors, self.took = rate, set(), [], []
        self.sent, self.goes_on = 0, True
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def run(self):
        began = time.monotonic()
        while self.goes_on:
            due = int((time.monotonic() - began) * self.rate)
            while self.sent < due:
                self.send(self.sent)
                self.sent += 1
            self.producer.poll(0.0005)
        left = self.producer.flush(PATIENCE_S)
        if left:
            self.errors.append(f"{left} records were not acknowledged")

    def send(self, number):
        at = time.monotonic()

        def on_delivery(error, _message):
            if error is None:
                self.acked.add(number)
                self.took.append(time.monotonic() - at)
            else:
                self.errors.append(str(error))

        self.producer.produce(TOPIC, str(number), partition=number % PARTITIONS, on_delivery=on_delivery)

    def stop(self):
        self.goes_on = False
        self.thread.join()

    def take(self):
        """How long each record took that was acknowledged since the last time, in order."""
        wait_for("a record to be acknowledged", lambda: self.took)
        took, self.took = self.took, []
        return sorted(took)


def told(what, took):
    share = lambda part: took[int((len(took) - 1) * part)] * 1000
    print(f"{what}: {len(took)} records, p50 {share(0.5):.2f} ms, p99 {share(0.99):.2f} ms, max {took[-1] * 1000:.1f} ms")
    return share(0.99)


def are_in_sync(admin):
    try:
        topic = admin.list_topics(TOPIC, timeout=10).topics[TOPIC]
    except KafkaException:
        # The client has asked over a connection to a node that has restarted since.
        return False
    isrs = [len(partition.isrs) for partition in topic.partitions.values()]
    return len(isrs) == PARTITIONS and all(size == 3 for size in isrs)


def read_all(bootstrap):
    # It has no offsets to commit: without a group's coordinator, closing it would wait for one.
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "rolled", "enable.auto.commit": False})
    tops = [TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)]

    def find_ends():
        # The client does not ask again when a partition's leader has just changed.
        with contextlib.suppress(KafkaException):
            return {top.partition: consumer.get_watermark_offsets(top)[1] for top in tops}

    ends = wait_for("the end offsets", find_ends)
    consumer.assign(tops)
    found, at = set(), dict.fromkeys(ends, 0)
    end = time.monotonic() + PATIENCE_S
    while any(at[partition] < ends[partition] for partition in ends) and time.monotonic() < end:
        for message in consumer.consume(10_000, timeout=0.5):
            if message.error() is None:
                found.add(int(message.value()))
                at[message.partition()] = message.offset() + 1
    consumer.close()
    return found


def subscribe(node):
    settings = {"group.id": "upgraded", "auto.offset.reset": "earliest", "enable.auto.commit": False, "log_level": 2}
    member = Consumer({"bootstrap.servers": f"127.0.0.1:{node.client}"} | settings)
    member.subscribe([TOPIC])
    return member


def read_and_commit(member):
    def has_committed():
        record = member.poll(0.5)
        try:
            return record is not None and record.error() is None and member.commit(record, asynchronous=False)
        except KafkaException:
            return False

    wait_for("the member to read and commit", has_committed)
    member.close()
    print("ok      a member that subscribed during the upgrade reads and commits")


def configure_queue(binary, node):
    words = ["group", "alter", "queue", "--set", "share.auto.offset.reset=earliest", "-b", f"127.0.0.1:{node.client}"]
    return subprocess.run([binary, *words], capture_output=True, text=True)


def take_and_accept(binary, node):
    def has_accepted():
        return any(not job.error() for job in worker.poll(0.5)) and not any(worker.commit_sync().values())

    wait_for("the settings of a share group", lambda: configure_queue(binary, node).returncode == 0)
    with ShareConsumer({"bootstrap.servers": f"127.0.0.1:{node.client}", "group.id": "queue"}) as worker:
        worker.subscribe([TOPIC])
        wait_for("a worker to take and accept records", has_accepted)
    print("ok      share groups began when all nodes had them")


def has_balancer(binary):
    return subprocess.run([binary, "cluster", "balance", "--help"], capture_output=True).returncode == 0


def level_of(binary):
    """A release without `version` supports only the first level."""
    done = subprocess.run([binary, "version", "--json"], capture_output=True, check=False)
    return json.loads(done.stdout)["feature_level"] if done.returncode == 0 else 1


def topic_settings(admin):
    def describe():
        with contextlib.suppress(KafkaException):
            (answer,) = admin.describe_configs([ConfigResource("topic", TOPIC)], request_timeout=10).values()
            return {name: entry.value for name, entry in answer.result().items() if name in PROMISES}

    return wait_for("the settings of the topic", describe)


def await_agreement(nodes):
    """Waits until every node has applied the level and the declarations of all."""
    get = lambda node, path: json.load(DIRECT.open(f"http://{node.host}:{node.admin}{path}", timeout=PATIENCE_S))
    for node in nodes:
        wait_for("the feature level", lambda node=node: get(node, "/cluster")["feature_level"] >= DECLARATIONS_LEVEL)
        wait_for("all declarations", lambda node=node: not get(node, "/cluster/mismatches"))
    print(f"ok      the cluster has reached level {DECLARATIONS_LEVEL} by itself")


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("binary", type=os.path.abspath)
    arguments.add_argument("rounds", type=int, nargs="?", default=1)
    arguments.add_argument("rate", type=int, nargs="?", default=1000)
    arguments.add_argument("--from", dest="first", type=os.path.abspath)
    given = arguments.parse_args()
    binary, rounds, rate = given.binary, given.rounds, given.rate
    # Beside the binary: a temporary folder in memory may not take direct I/O.
    with tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home, Nodes(pathlib.Path(home), 3, DEFAULT_TIMEOUTS) as cluster:
        # A cluster that is founded with the balancer cannot go back to a release without.
        goes_back = given.first and has_balancer(given.first) and not has_balancer(binary)
        founder = ("env", "HIGHWATER_CLUSTER_BALANCE=advise") if goes_back else ()
        if given.first and level_of(binary) < DECLARATIONS_LEVEL <= level_of(given.first):
            founder += ("env", f"HIGHWATER_CLUSTER_FEATURE_LEVEL_MAX={level_of(binary)}")
        settings = FILE_DEFAULTS if given.first else ()
        nodes = cluster.start(given.first or binary, settings, founder)
        for node in nodes:
            node.launcher = ()
        return roll(nodes, binary, rounds, rate)


def roll(nodes, binary, rounds, rate):
    bootstrap = ",".join(f"127.0.0.1:{node.client}" for node in nodes)
    admin = AdminClient({"bootstrap.servers": bootstrap})
    create_topic(admin, NewTopic(TOPIC, PARTITIONS, 3, config={"min.insync.replicas": "2"}))
    wait_for("all replicas in sync", lambda: are_in_sync(admin))
    has_groups = subprocess.run([binary, "group", "--help"], capture_output=True).returncode == 0
    wants_member, member = has_groups and nodes[0].command[0] != binary, None
    had_queues, has_queues = (
        subprocess.run([program, "group", "redrive", "--help"], capture_output=True).returncode == 0
        for program in (nodes[0].command[0], binary)
    )
    gains_queues = has_queues and not had_queues
    settings = topic_settings(admin)
    load = Load(bootstrap, rate)
    try:
        time.sleep(2)
        load.take()
        time.sleep(5)
        before = told("before", load.take())
        for round in range(rounds):
            for number, node in enumerate(nodes, 1):
                began = time.monotonic()
                node.stop()
                stopped = time.monotonic()
                node.command[0] = binary
                node.start()
                wait_for("the node to be ready again", node.is_ready)
                ready = time.monotonic()
                wait_for("all replicas in sync", lambda: are_in_sync(admin))
                whole = time.monotonic()
                print(
                    f"node {number}: stopped after {stopped - began:.2f} s, ready {ready - stopped:.2f} s later, all in "
                    f"sync {whole - ready:.2f} s later"
                )
                if wants_member and member is None:
                    member = subscribe(node)
                if gains_queues and nodes[-1].command[0] != binary:
                    wait_for("the refusal of share groups", lambda: "upgrade" in configure_queue(binary, node).stderr)
                time.sleep(1)
        if level_of(binary) >= DECLARATIONS_LEVEL:
            await_agreement(nodes)
        during = told("during", load.take())
    finally:
        load.stop()
    if member is not None:
        read_and_commit(member)
        is_encrypted = lambda node: set(node.metric("peer_connections_unencrypted")) == {0}
        wait_for("encryption between all nodes", lambda: all(map(is_encrypted, nodes)))
        print("ok      the upgraded nodes encrypt their connections")
    if gains_queues:
        take_and_accept(binary, nodes[0])
    changed = {name: (settings[name], value) for name, value in topic_settings(admin).items() if settings.get(name, value) != value}
    if changed:
        raise SystemExit(f"FAILED  settings of the topic have changed: {changed}")
    lost = load.acked - read_all(bootstrap)
    print(f"{len(load.acked)} records acknowledged, {len(lost)} of them lost, {len(load.errors)} errors reached the client")
    print(f"p99 during the restarts: {during / before:.1f} times that before")
    if lost or load.errors:
        print(f"FAILED  {load.errors[:3]} {sorted(lost)[:10]}")
        return 1
    print("ok      a rolling restart was not noticed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
