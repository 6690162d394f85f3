#!/usr/bin/env python3
"""Idempotent producers lose and repeat nothing when a refusal ends between two of their batches.

Node 1 stands behind a proxy that only delays. Node 2 is down, so `min.insync.replicas` decides whether its partitions take records.

A client process gets the timeout of its records in ms. It sends a record for each line `TOPIC VALUE`, and answers every line with
the outcomes since the last one, as `VALUE=true` or `VALUE=false`. `run.sh` builds the clients in Java and Go.
"""

import contextlib
import functools
import itertools
import sys
import time

from confluent_kafka import KafkaError, Producer
from harness.case_runner import main
from harness.fleet import DEFAULTS
from harness.line_client import go, java, line_client
from moves.delaying_proxy import DelayingProxy
from moves.move_cases import CALM

CLIENTS = {"librdkafka": [sys.executable, "-B", __file__, "produce"], "java": java("live.ProduceLines"), "franz-go": go("produce")}
NUMBERS = itertools.count()


class Writer:
    def __init__(self, fleet, ask):
        self.fleet, self.ask, self.sent, self.outcomes = fleet, ask, {}, {}

    def poll(self, line=""):
        self.outcomes |= dict(word.split("=") for word in self.ask(line).split())
        return self.outcomes

    def send(self, topic, value=None):
        value = value or new_value()
        self.sent.setdefault(topic, []).append(value)
        self.poll(f"{topic} {value}")
        return value

    def is_delivered(self, value):
        return self.fleet.until(f"the outcome of {value}", lambda: self.poll().get(value)) == "true"

    def deliver_one(self, topic):
        self.fleet.until("a record to be delivered", lambda: self.is_delivered(self.send(topic)))

    def check(self, may_expire=False):
        for topic, sent in self.sent.items():
            delivered = list(filter(self.is_delivered, sent))
            assert may_expire or delivered == sent, f"of {sent}, only {delivered} are delivered"
            stored = [record.value.decode() for record in self.fleet.read(topic) if record.value.decode() in delivered]
            assert stored == delivered, f"{delivered} are delivered, and {stored} are stored"


@contextlib.contextmanager
def writer_of(fleet, client, timeout_ms=600_000):
    with line_client(fleet, CLIENTS[client], str(timeout_ms)) as ask:
        yield Writer(fleet, ask)


def new_value():
    return f"<record-{next(NUMBERS)}>"


def new_topic(fleet, follower):
    fleet.create(topic := f"refused-{next(NUMBERS)}", [(1, follower)], DEFAULTS)
    return topic


def require_replicas(fleet, topic, count):
    """Changes the topic's minimum, and waits until the leader acts on it."""
    fleet.alter(topic, "min.insync.replicas", count)
    producer = fleet.producer({"enable.idempotence": False, "retries": 0})

    def has_effect():
        codes = []
        producer.produce(topic, b"probe", partition=0, on_delivery=lambda error, _: codes.append(error and error.code()))
        producer.flush(fleet.patience_s)
        return codes == [KafkaError.NOT_ENOUGH_REPLICAS if count > 1 else None]

    fleet.until(f"{topic} to need {count} replicas", has_effect)


def ends(fleet, client, by, is_first):
    """The shard or the front refuses a batch, and the next one arrives when the reason is gone."""
    proxy, topic = fleet.proxy, new_topic(fleet, 2 if by == "shard" else 3)
    first, second = new_value(), new_value()
    pass_first, pass_second, pass_answers = proxy.hold("request", first), proxy.hold("request", second), proxy.hold("answer", first)
    # franz-go sends a second batch only once a first one is acknowledged.
    in_flight = [first] if is_first and client == "franz-go" else [first, second]

    def refuse(is_on):
        if by == "shard":
            require_replicas(fleet, topic, 2 if is_on else 1)
        else:
            fleet.lead(3 if is_on else 1, topic)
            require_replicas(fleet, topic, 1)

    with writer_of(fleet, client) as writer:
        if not is_first:
            writer.deliver_one(topic)
        for value in first, second:
            writer.send(topic, value)
            fleet.until(f"the request of {value}", lambda value=value: value in proxy.requests or value not in in_flight)
        refuse(True)
        pass_first()
        expected = KafkaError.NOT_ENOUGH_REPLICAS if by == "shard" else KafkaError.NOT_LEADER_FOR_PARTITION
        assert fleet.until("the refusal", lambda: proxy.codes(first)) == [expected], f"the first batch gets {proxy.codes(first)}"
        refuse(False)
        pass_second()
        codes = fleet.until("the last answer", lambda: proxy.codes(in_flight[-1]))
        pass_answers()
        assert 0 not in codes, "the second batch has overtaken the first"
        writer.check()
    assert KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER not in proxy.codes(first, second), "the producer was told of a gap"


def outlasts(fleet, client):
    """A refusal lasts until a batch has expired, and a younger one has its sequence numbers already."""
    proxy, topic, first = fleet.proxy, new_topic(fleet, 2), new_value()
    with writer_of(fleet, client, timeout_ms=12_000) as writer:
        writer.deliver_one(topic)
        require_replicas(fleet, topic, 2)
        pass_answers = proxy.hold("answer", first)
        writer.send(topic, first)
        # Only how much younger the second batch is depends on this time.
        time.sleep(5)
        second = writer.send(topic)
        fleet.until("the second request", lambda: second in proxy.requests or first in writer.poll())
        pass_answers()
        assert not writer.is_delivered(first), "a refused record is delivered"
        require_replicas(fleet, topic, 1)
        before = len(proxy.answers)
        writer.deliver_one(topic)
        codes = [code for _, code in proxy.answers[before:]]
        writer.check(may_expire=True)
    # Five real refusals may have been on their way.
    assert codes.count(KafkaError.NOT_ENOUGH_REPLICAS) <= 4 + 5, f"the node waits for an expired batch: {codes}"
    return f"the second record is delivered: {writer.outcomes[second]}; answers after the refusal: {codes}"


def new_topics(fleet, client):
    """The producer's requests create topics, and its batches race with the start of their leaders."""
    with writer_of(fleet, client) as writer:
        for topic in [f"new-{next(NUMBERS)}" for _ in range(8)]:
            first = writer.send(topic)
            fleet.until("a first delivery", lambda topic=topic, first=first: [writer.send(topic) for _ in range(5)] and first in writer.outcomes)
        writer.check()


def prepare(fleet):
    fleet.proxy = DelayingProxy(fleet.nodes[1])
    fleet.stop(1)
    fleet.nodes[1].command += ["--set", f"cluster.client_addr_advertised=127.0.0.1:{fleet.proxy.port}"]
    fleet.start(1)
    fleet.settle()
    fleet.stop(2)


def cases(client):
    if not CLIENTS[client]:
        return {client: lambda _: "left out: run.sh has not built this client"}
    own = {f"{by}/{'first' if is_first else 'later'}": functools.partial(ends, by=by, is_first=is_first)
           for by in ("shard", "front") for is_first in (True, False)}
    own |= {"outlasts": outlasts, "new_topics": new_topics}
    return {f"{client}/{name}": functools.partial(case, client=client) for name, case in own.items()}


def librdkafka(bootstrap, timeout_ms):
    settings = {"enable.idempotence": True, "batch.num.messages": 1, "message.timeout.ms": timeout_ms, "socket.timeout.ms": 300_000}
    producer = Producer({"bootstrap.servers": bootstrap, "log_level": 0} | settings)
    for line in sys.stdin:
        if words := line.split():
            producer.produce(*words, on_delivery=lambda error, sent: print(f"{sent.value().decode()}={'false' if error else 'true'}", end=" "))
        producer.poll(0)
        print(flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["produce"]:
        librdkafka(*sys.argv[2:])
    else:
        settings = CALM | {"cluster.topic_defaults.replication_factor": 2}
        main(__doc__, [({"settings": settings}, cases(client)) for client in CLIENTS], [], alone=(), prepare=prepare)
