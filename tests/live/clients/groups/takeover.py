#!/usr/bin/env python3
"""Ends the node that coordinates a group, by kill -9 and by SIGTERM, while its members read and commit:
tests/live/clients/groups/takeover.py BINARY

Fails when a member lost or got a partition, when a committed offset went back, or when a record was not read. Prints the
longest time between two commits of a member. Then a member joins while the metadata log has no majority, and must read once it has.
"""

import contextlib
import os
import pathlib
import signal
import sys
import tempfile
import threading
import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.nodes import DEFAULT_TIMEOUTS, PATIENCE_S, Nodes, wait_for
from harness.fleet import create_topic

TOPIC, GROUP, PARTITIONS, MEMBERS = "taken", "readers", 6, 2
# The members commit each record, so on a slow machine they read less than the producer can write.
UNREAD_MAX = 500


class Member:
    """Reads records into `seen`, which all members share, and commits each one."""

    def __init__(self, servers, seen):
        self.settings = servers | {
            "group.id": GROUP,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "heartbeat.interval.ms": 500,
        }
        self.assigned, self.changes, self.goes_on = set(), 0, True
        self.seen, self.commits, self.gap = seen, 0, 0
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def on_change(self, consumer, _partitions):
        self.changes += 1

    def run(self):
        consumer = Consumer(self.settings)
        consumer.subscribe([TOPIC], on_assign=self.on_change, on_revoke=self.on_change)
        last = time.monotonic()
        while self.goes_on:
            message = consumer.poll(0.1)
            self.assigned = {partition.partition for partition in consumer.assignment()}
            if message is None or message.error():
                continue
            self.seen[message.partition()].append(message.offset())
            while True:
                try:
                    consumer.commit(message, asynchronous=False)
                    break
                except KafkaException as why:
                    # While the group has no coordinator. Other errors would go on until the test gives up.
                    print(f"a commit is tried again: {why.args[0].name()}")
            now = time.monotonic()
            self.gap, last = max(self.gap, now - last), now
            self.commits += 1
        consumer.close()


def main():
    binary = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home, Nodes(pathlib.Path(home), 3, DEFAULT_TIMEOUTS) as cluster:
        take_over(cluster.start(binary))


def coordinator_of(servers, group):
    # A client keeps a former coordinator for as long as that node runs, although it answers NOT_COORDINATOR.
    admin = AdminClient(servers)
    try:
        return admin.describe_consumer_groups([group], request_timeout=10)[group].result(timeout=PATIENCE_S).coordinator
    except KafkaException:
        # The client was sent to a node that is gone, or that no longer coordinates the group.
        return None


def join_without_majority(nodes, servers, group):
    """The member gets its partitions before its coordinator has a lease again. Returns whether it then reads."""
    consumer = Consumer(servers | {"group.id": group, "group.protocol": "consumer"})

    def commits():
        with contextlib.suppress(KafkaException):
            return consumer.commit(offsets=[TopicPartition(TOPIC, 0, 0)], asynchronous=False)

    wait_for("the group's first commit", commits)
    before = wait_for("a coordinator", lambda: coordinator_of(servers, group))
    others = [node.process for node in nodes if node.client != before.port]
    for process in others:
        process.send_signal(signal.SIGSTOP)
    consumer.subscribe([TOPIC])
    time.sleep(2)
    for process in others:
        process.send_signal(signal.SIGCONT)
    (message,) = wait_for("a record or an error", lambda: consumer.consume(1, 0.1))
    consumer.close()
    return message.error() is None


def take_over(nodes):
    # Without the client's lines about lost connections, which there must be.
    servers = {"bootstrap.servers": ",".join(f"127.0.0.1:{node.client}" for node in nodes), "log_level": 2}
    admin = AdminClient(servers)
    create_topic(admin, NewTopic(TOPIC, PARTITIONS, 3))

    producer, sent, goes_on = Producer(servers), [0], [True]
    # In the order in which they were read: a partition changes its reader while the members join.
    seen = {partition: [] for partition in range(PARTITIONS)}

    def produce():
        while goes_on[0]:
            if sent[0] - sum(map(len, seen.values())) < UNREAD_MAX:
                producer.produce(TOPIC, b"record", partition=sent[0] % PARTITIONS)
                sent[0] += 1
            producer.poll(0.01)

    load = threading.Thread(target=produce, daemon=True)
    load.start()
    members = [Member(servers, seen) for _ in range(MEMBERS)]
    share = PARTITIONS // MEMBERS
    wait_for("each member to have its share", lambda: all(len(member.assigned) == share for member in members))

    def coordinator():
        return coordinator_of(servers, GROUP)

    def all_commit():
        before = [member.commits for member in members]
        wait_for("all members to commit", lambda: all(m.commits >= n + 20 for m, n in zip(members, before)))

    for how in ("killed", "stopped"):
        all_commit()
        changes, before = [member.changes for member in members], wait_for("a coordinator", coordinator)
        for member in members:
            member.gap = 0
        (node,) = [node for node in nodes if node.client == before.port]
        if how == "killed":
            node.process.kill()
            node.process.wait()
        else:
            node.stop()
        wait_for("another coordinator", lambda: (now := coordinator()) and now.id != before.id)
        all_commit()
        node.start()
        wait_for("the node to be ready again", node.is_ready)
        all_commit()
        assert [member.changes for member in members] == changes, f"the group rebalanced: {changes}"
        gap = max(member.gap for member in members)
        print(f"ok      the coordinator was {how}: no rebalance, {gap:.2f} s between two commits at most")

    goes_on[0] = False
    load.join()
    assert producer.flush(PATIENCE_S) == 0, "the producer did not end"
    wait_for("all records to be read", lambda: sum(map(len, seen.values())) >= sent[0])
    for member in members:
        member.goes_on = False
        member.thread.join()
    reader = Consumer(servers | {"group.id": GROUP})
    committed = reader.committed([TopicPartition(TOPIC, partition) for partition in range(PARTITIONS)], PATIENCE_S)
    reader.close()
    for partition, offsets in seen.items():
        strays = [(at, offset) for at, offset in enumerate(offsets) if at != offset]
        assert not strays, f"partition {partition} was not read once and in order: {strays[:5]} of {len(offsets)}"
        assert committed[partition].offset == len(offsets), f"{committed[partition]} of {len(offsets)}"
    print(f"ok      {sent[0]} records were read once, and all of them are committed")

    # One round may fail with any broker: librdkafka also gives up if the coordinator really moves at that moment.
    rounds = (join_without_majority(nodes, servers, f"late-{number}") for number in range(3))
    assert any(rounds), "a member that joined during an election got an error instead of records"
    print("ok      a member that joined while the metadata log had no majority reads")


if __name__ == "__main__":
    main()
