#!/usr/bin/env python3
"""Moves leaders and replicas under topics with default or weak settings, and checks that nothing acknowledged is lost:
tests/live/clients/moves/move_cases.py BINARY [CASE...]

  acks_1/CAUSE  records with acks=1 outlive planned changes of leader: balancer, drain, stop, election, reassignment
  only_replica  a node is killed as soon as it has replaced the only replica of a `replicated` topic
  cold_start/*  all nodes lose power, or are stopped together, and one never returns
  clients/*     refusals name the new leader, and a consumer's idle fetches do not hold back a partition that has moved
  sequence/*    a transaction gets the sequence numbers of an aborted one

A CASE is a name, its first parts or a pattern. Without one, all run but this:

  waits         measures the longest waits of Java's client and librdkafka at a change of leader; compare with --before

The cases for Java and franz-go use what run.sh has built.
"""

import concurrent.futures
import contextlib
import itertools
import json
import socket
import struct
import threading
import time

from confluent_kafka import KafkaError, TopicPartition
from harness.case_runner import main, named
from harness.common import read
from harness.fleet import DEFAULTS, Unready
from harness.nodes import DIRECT
from moves import move_waits, sequence_cases

PLAIN = {"cluster.topic_defaults.min_insync_replicas": 1}
# Only what a case does changes a leader.
CALM = PLAIN | {"cluster.swim.suspicion_multiplier": 20}
BALANCED = CALM | {"cluster.balancer.interval_ms": 250, "cluster.balancer.disk_percent_max": 100, "cluster.balancer.moves_max": 8}
UNFLUSHED = CALM | {"storage.flush_interval_ms": 60_000}
# After a cold start, the others wait this long for a voter that is missing.
COLD = PLAIN | {"cluster.replication.election_wait_ms": 3000}
PARTITIONS = 6
# The orders of three replicas in which each node leads equally often.
SPREAD = [(1, 2, 3), (2, 3, 1), (3, 1, 2)] * (PARTITIONS // 3)


def layout(fleet, n, topic):
    """The partitions of a topic as node `n` knows them. This is quicker than a command."""
    found = json.load(DIRECT.open(f"http://127.0.0.1:{fleet.nodes[n].admin}/cluster/layout", timeout=fleet.patience_s))
    return [each for each in found["partitions"] if each["topic"] == topic]


def leaders(fleet, topic):
    return [each["leader"] for each in layout(fleet, fleet.running()[0], topic)]


@contextlib.contextmanager
def load(fleet, topic):
    """Writes numbers to all partitions with acks=1, and gives the set of those that are acknowledged."""
    producer = fleet.producer({"enable.idempotence": False, "acks": 1, "linger.ms": 0, "retry.backoff.ms": 10})
    acknowledged, over = set(), threading.Event()

    def on_delivery(error, message):
        if not error:
            acknowledged.add(message.value())

    def write():
        numbers = itertools.count()
        while not over.wait(0.002):
            for partition in range(PARTITIONS * (len(producer) < 1000)):
                producer.produce(topic, b"%d" % next(numbers), partition=partition, on_delivery=on_delivery)
            producer.poll(0)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            fleet.until("the load to begin", lambda: len(acknowledged) > 100)
            yield acknowledged
        finally:
            over.set()
        writer.result()
    fleet.until("the last acknowledgements", lambda: producer.flush(1) == 0)


def count_lost(fleet, topic, acknowledged, partitions=PARTITIONS):
    """With acks=1 the high watermark may still be behind, so this reads until the logs have no more."""

    def missing():
        ends = [fleet.offset(topic, partition) for partition in range(partitions)]
        found = {record.value for partition in range(partitions) for record in fleet.read(topic, partition)}
        if None in (led_by := leaders(fleet, topic)):
            raise Unready(f"the leaders are {led_by}")
        logs = [fleet.metric(n, "partition_log_end_offset", topic=topic, partition=at) for at, n in enumerate(led_by)]
        return (acknowledged <= found or ends == logs) and [acknowledged - found]

    return len(fleet.until(f"the high watermarks of {topic} to reach the ends", missing)[0])


def keeps_acks_1(fleet, cause):
    """On a slow machine, fencing, a stalled disk or a stop that runs out of time may lose records. Then the round is repeated."""
    for attempt in range(10):
        topic, before = f"{cause.__name__}-{attempt}", fleet.undrained_changes()
        fleet.create(topic, [(1,)] * PARTITIONS if cause in (balancer, reassignment) else SPREAD, DEFAULTS)
        with load(fleet, topic) as acknowledged:
            cause(fleet, topic)
        if not (lost := count_lost(fleet, topic, acknowledged)):
            return f"{len(acknowledged)} records in round {attempt + 1}"
        assert fleet.undrained_changes() > before, f"{lost} of {len(acknowledged)} acknowledged records are lost"
        fleet.delete(topic)
    raise AssertionError("every round lost records, and had changes of leader that were not planned")


def balancer(fleet, topic):
    fleet.command("config", "set", "cluster.balance=on")
    fleet.command("partition", "unpin", topic)
    fleet.until("the balancer to spread the partitions", lambda: max(map(leaders(fleet, topic).count, fleet.nodes)) < PARTITIONS - 2)
    fleet.command("config", "set", "cluster.balance=off")
    fleet.until("the moves to end", lambda: not any(each["adding"] or each["removing"] for each in layout(fleet, 1, topic)))


def drain(fleet, topic):
    for n in fleet.nodes:
        fleet.command("cluster", "drain", n)
        fleet.until("the drain", lambda n=n: n not in leaders(fleet, topic))
        fleet.command("cluster", "undrain", n)


def stop(fleet, topic):
    for n in fleet.nodes:
        fleet.lead(n, topic)
        fleet.stop(n)
        fleet.start(n)
        fleet.settle()


def election(fleet, topic):
    for n in fleet.nodes:
        fleet.lead(n, topic)


def reassignment(fleet, topic):
    for n in (2, 3, 1):
        fleet.command("partition", "move", topic, "--to", n, "--parallel", PARTITIONS)


def only_replica(fleet):
    """A node flushes by itself only once a minute here. The stop has flushed the records on the old one."""
    topic, values = "only", {b"%d" % number for number in range(100)}
    fleet.create(topic, [(1,)], {"highwater.durability": "replicated"})
    fleet.write(fleet.producer(), topic, [(None, value) for value in values], batch=100)
    fleet.stop(1)
    fleet.start(1)
    fleet.settle()
    for n in (2, 3):
        fleet.command("partition", "move", topic, "--to", n, "--no-wait")
        end = time.monotonic() + fleet.patience_s
        # Without a rest, so that the kill comes before a flush that something else causes.
        while layout(fleet, 1, topic)[0]["replicas"] != [n]:
            assert time.monotonic() < end, f"the move to node {n} does not end"
        fleet.kill(n)
        fleet.start(n)
        fleet.until(f"node {n} to lead", lambda n=n: fleet.leads(n, topic))
        assert not (lost := count_lost(fleet, topic, values, 1)), f"{lost} of {len(values)} flushed records are lost"
        fleet.settle()


def cold_start(fleet, end_all):
    """The internal topic is the one that the cluster makes."""
    topic, group, producer = "cold", "cold", fleet.producer()
    values = {b"%d" % partition for partition in range(PARTITIONS)}
    fleet.create(topic, SPREAD, DEFAULTS)
    for value in values:
        fleet.write(producer, topic, [(None, value)], int(value))
    with contextlib.closing(fleet.consumer(group)) as consumer:
        fleet.until("a commit", lambda: not consumer.commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)[0].error)
    fleet.settle()
    end_all(fleet)
    fleet.start(1, 2)

    def are_led():
        if offline := [name for name, each in fleet.partitions().items() if each["leader"] not in (1, 2)]:
            raise Unready(f"{len(offline)} have none, such as {offline[0]}")
        return True

    fleet.until("nodes 1 and 2 to be ready", lambda: all(fleet.nodes[n].is_ready() for n in (1, 2)))
    fleet.until("all partitions to have a leader", are_led)
    # Node 3 may still accept connections, at which a client would wait.
    fleet.kill(*fleet.paused)
    for partition in range(PARTITIONS):
        values.add(value := b"later-%d" % partition)
        fleet.write(producer, topic, [(None, value)], partition)
    assert not count_lost(fleet, topic, values), "acknowledged records are lost"
    assert fleet.committed(group, topic) == [1], "the group's offset is lost"
    assert not any(fleet.metric(n, "unclean_leader_elections_total") for n in (1, 2)), "an election was unclean"


def power_cut(fleet):
    """A host without power is silent. The closed port of a killed node would get it fenced at once."""
    fleet.pause(1, 2, 3)
    fleet.kill(1, 2)


def stop_together(fleet):
    """All have the signal before one acts on it. A node 3 that got it late would rightly become the only eligible replica."""
    fleet.pause(1, 2, 3)
    for node in fleet.nodes.values():
        node.process.terminate()
    fleet.resume(1, 2, 3)
    fleet.stop(1, 2, 3)


def refusal_names_leader(fleet):
    """Sends Produce (version 10) to the old leader. A follower refuses it before it looks at the records."""
    topic = "hinted"
    fleet.create(topic, config=DEFAULTS)
    fleet.lead(2, topic)
    old, new, name = fleet.nodes[1], fleet.nodes[2], bytes([len(topic) + 1]) + topic.encode()
    request = struct.pack(">hhihbbhib", 0, 10, 1, -1, 0, 0, 1, 1000, 2) + name + struct.pack(">bi", 2, 0) + b"\x02x\0\0\0"
    endpoint = struct.pack(">ib", 2, len(new.host) + 1) + new.host.encode() + struct.pack(">i", new.client)

    def names_leader():
        with socket.create_connection((old.host, old.client), timeout=fleet.patience_s) as conn:
            conn.sendall(struct.pack(">i", len(request)) + request)
            answer = read(conn, struct.unpack(">i", read(conn, 4))[0])
        (error,) = struct.unpack_from(">h", answer, 11 + len(name))
        if error != KafkaError.NOT_LEADER_FOR_PARTITION:
            raise Unready(f"it answers with error {error}")
        return endpoint in answer

    # A shard learns of the new leader later than the control core, which `lead` has asked.
    fleet.until("the old leader to refuse with the new one's address", names_leader)


def consumer_follows_leader(fleet):
    """Each node leads an idle partition, and a fetch may wait for longer than the test does."""
    topic, producer = "followed", fleet.producer()
    fleet.create(topic, [(1, 2, 3), *SPREAD[:3]], DEFAULTS)
    settings = {"fetch.wait.max.ms": 290_000, "socket.timeout.ms": 300_000}
    consumer = fleet.consumer("followers", settings)
    fleet.until("the metadata", lambda: consumer.list_topics(topic, timeout=5))

    def is_read(value):
        return any(message.value() == value for message in consumer.consume(100, 0.1))

    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(4)])
    # A node's first fetch may lack some of its partitions, so all get records until each was read.
    unread = set(range(4))

    def are_all_read():
        for partition in range(4):
            fleet.write(producer, topic, [(None, b"first")], partition)
        unread.difference_update(message.partition() for message in consumer.consume(100, 0.1) if not message.error())
        return not unread

    fleet.until("a record of each partition", are_all_read)
    for move, n in enumerate([2, 3, 1] * 2):
        fleet.lead(n, f"{topic}:0")
        fleet.write(producer, topic, [(None, value := b"%d" % move)])
        fleet.until(f"the consumer to read from node {n}", lambda value=value: is_read(value))
    consumer.close()


def acks_1(*causes):
    return {f"acks_1/{cause.__name__}": lambda fleet, cause=cause: keeps_acks_1(fleet, cause) for cause in causes}


DEFAULT = [
    ({"settings": CALM}, acks_1(election, drain, reassignment)),
    ({"settings": CALM}, acks_1(stop)),
    ({"settings": BALANCED}, acks_1(balancer)),
    ({"settings": UNFLUSHED}, named(only_replica)),
    *(({"settings": COLD}, {f"cold_start/{end.__name__}": lambda fleet, end=end: cold_start(fleet, end)}) for end in (power_cut, stop_together)),
    ({"settings": CALM}, {f"clients/{case.__name__}": case for case in (refusal_names_leader, consumer_follows_leader)}),
    ({"settings": CALM}, {"sequence/abort_before_retry": sequence_cases.abort_before_retry}),
    ({"count": 1}, sequence_cases.reuse_cases()),
]
BY_NAME = [({"settings": PLAIN}, named(move_waits.waits))]

if __name__ == "__main__":
    main(__doc__, DEFAULT, BY_NAME, alone="waits")
