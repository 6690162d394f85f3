"""The clients of `mayhem.py`. Each runs in a thread, and keeps what it was told for the checks at the end.

Every record has its number in the header `n`, and its key and value follow from that number and the kind of its topic.
"""

import collections
import contextlib
import itertools
import logging
import random
import sys
import threading
import time

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from harness.fleet import COMPACTED, DEFAULTS

RETENTION_S = 3
PLAIN = {"segment.bytes": 150_000}
TABLE = COMPACTED | {"segment.ms": 1000, "delete.retention.ms": RETENTION_S * 1000}
BRIEF = {"segment.ms": 1000, "retention.ms": RETENTION_S * 1000}
TIERED = {"remote.storage.enable": "true", "retention.ms": -1, "segment.ms": 1000, "local.retention.ms": RETENTION_S * 1000}
# Idempotent producers write the first seven. Transactions copy each partition of `plain` to that of the others.
TOPICS = {
    "plain": PLAIN,
    "table": TABLE,
    "brief": BRIEF,
    "seldom": BRIEF,
    "bulk": {"segment.bytes": 4 << 20, "retention.bytes": 4 << 20},
    "tiered": TIERED,
    "defaults": DEFAULTS,
    "defaults-copy": DEFAULTS,
    "tiered-copy": TIERED,
    "plain-copy": PLAIN,
    "table-copy": TABLE,
    "brief-copy": BRIEF,
}
COPIES = [topic for topic in TOPICS if topic.endswith("-copy")]
INTERNAL = ("__consumer_offsets", "__transaction_state")
PROCESSORS = "processors"
KEYS = 23


def tell(what):
    print(time.strftime("%T", time.gmtime()), what, file=sys.stderr, flush=True)


def partitions_of(topic):
    return range(1 if topic in ("seldom", "bulk") else 2)


def entry(topic, number):
    """A record's key and value. A table has keys that stay, keys that are replaced, and keys that are deleted for good
    some seconds after they were written."""
    value = f"{topic} {number} ".encode().ljust(30_000 if topic == "bulk" else 200, b".")
    if TOPICS[topic] is not TABLE:
        return b"%d" % (number % KEYS), value
    if number % 3 == 0:
        return b"once-%d" % number, value
    deleted = number - 62
    if number % 3 == 2 and deleted % 30:
        return b"once-%d" % deleted, None
    return b"again-%d" % (number % 7), value


def strands_a_partition(error: KafkaError) -> bool:
    """librdkafka does not repeat an OffsetFetch after the coordinator has moved, and never reads those partitions. It
    does the same with Kafka: https://github.com/confluentinc/librdkafka/issues/5586."""
    has_moved = error.code() in (KafkaError.NOT_COORDINATOR, KafkaError.COORDINATOR_NOT_AVAILABLE)
    return has_moved and "Failed to fetch committed offset" in error.str()


class Client(logging.Handler):
    """Calls `step` until it is told to end. As a handler, it keeps the last lines of librdkafka's log."""

    def __init__(self, fleet, name):
        super().__init__()
        self.fleet, self.name, self.random = fleet, name, random.Random(random.random())
        self.counts, self.lines = collections.Counter(), collections.deque(maxlen=3000)
        self.progress, self.failure, self.over = 0, None, threading.Event()
        self.logger = logging.Logger(name)  # noqa: LOG001 - its lines go nowhere else
        self.logger.addHandler(self)
        self.thread = threading.Thread(target=self.run, name=name, daemon=True)

    def emit(self, record):
        self.say(record.getMessage())

    def say(self, what):
        line = f"{time.strftime('%T', time.gmtime())} {what}"
        # A thread of librdkafka that spins would push out what led to it.
        if not self.lines or self.lines[-1] != line:
            self.lines.append(line)

    def logged(self, debug):
        return {"client.id": self.name, "logger": self.logger, "debug": debug, "log_level": 7}

    def run(self):
        try:
            self.begin()
            while not self.over.is_set():
                self.step()
            self.end()
        except Exception as failure:  # noqa: BLE001 - the main thread raises it
            self.failure = failure


class Writer(Client):
    """The only producer of its topic, so a record's offset must be its number. It sends `burst` records to each
    partition, and rests."""

    def __init__(self, fleet, topic, burst, rest_s):
        super().__init__(fleet, f"writer-{topic}")
        self.topic, self.burst, self.rest_s, self.sent, self.errors = topic, burst, rest_s, 0, []
        self.acknowledged = dict.fromkeys(partitions_of(topic), 0)

    def begin(self):
        self.producer = self.fleet.producer(self.logged("eos"))

    def on_delivery(self, number, error, message):
        # The answer to a repeated batch may lack the offset.
        if error or message.offset() not in (number, None, -1):
            self.errors.append(f"record {number} of {self.topic}:{message.partition()}: {error or message.offset()}")
        self.acknowledged[message.partition()] += 1
        self.progress = min(self.acknowledged.values())
        self.counts["records acknowledged"] += 1

    def serve(self, call, timeout):
        try:
            left = call(timeout)
        except SystemError as fatal:
            raise fatal.__cause__ from None
        assert not self.errors, f"a write failed, or has another offset than its number: {self.errors[0]}"
        return left

    def step(self):
        if self.sent - self.progress < max(self.burst, 100):
            for number, partition in itertools.product(range(self.sent, self.sent + self.burst), self.acknowledged):
                key, value = entry(self.topic, number)
                told = lambda error, message, number=number: self.on_delivery(number, error, message)
                self.producer.produce(self.topic, value, key, partition, on_delivery=told, headers={"n": str(number)})
            self.sent += self.burst
        end = time.monotonic() + self.rest_s
        while not self.over.wait(min(self.rest_s, 0.25)):
            self.serve(self.producer.poll, 0)
            if time.monotonic() >= end:
                break

    def end(self):
        while self.serve(self.producer.flush, 1):
            pass


class Processor(Client):
    """A member of a group that copies `plain` in transactions. It aborts some of them, and abandons some to a successor."""

    def __init__(self, fleet, name, attempts, may_commit):
        super().__init__(fleet, name)
        self.attempts, self.may_commit, self.consumer, self.producer = attempts, may_commit, None, None
        self.batch, self.membership = [], None
        self.endings = iter(["committed", "aborted"])

    def retried(self, call, *arguments):
        while True:
            try:
                return call(*arguments, 10)
            except KafkaException as failed:
                self.say(f"{call.__name__}: {failed}")
                if not failed.args[0].retriable():
                    raise
            finally:
                self.producer.poll(0)

    def replace_producer(self):
        """The new one ends what the last one left open."""
        # When all nodes are down, librdkafka 2.16 by default drops the brokers that it knows, but keeps the group's
        # coordinator in a cache. `send_offsets_to_transaction` then waits for that one, beyond its timeout.
        settings = {"transactional.id": self.name, "transaction.timeout.ms": 30_000, "metadata.recovery.strategy": "none"}
        self.producer = self.fleet.producer(self.logged("eos,broker") | settings)
        self.retried(self.producer.init_transactions)

    def begin(self):
        """A new member goes on at the group's offsets."""
        self.replace_producer()
        self.end()
        settings = {"auto.offset.reset": "earliest", "session.timeout.ms": 10_000, "heartbeat.interval.ms": 1000}
        self.consumer = self.fleet.consumer(PROCESSORS, self.logged("cgrp") | settings)
        self.consumer.subscribe(["plain"], on_assign=self.on_change, on_revoke=self.on_change, on_lost=self.on_change)

    def on_change(self, consumer, partitions):
        # Asked for later, it could be that of no member at all, which a coordinator does not check.
        self.batch, self.membership = [], consumer.consumer_group_metadata()
        self.say(f"rebalance of {partitions}")

    def step(self):
        self.over.wait(0.4)
        # Each step polls, or a batch that cannot be committed would keep a rebalance from being seen.
        while (message := self.consumer.poll(0)) is not None:
            if error := message.error():
                self.say(f"poll: {error}")
                if strands_a_partition(error):
                    self.counts["stranded consumers replaced"] += 1
                    self.begin()
            else:
                self.batch.append((message.partition(), message.offset()))
            if len(self.batch) >= 100:
                break
        if not self.batch:
            return
        try:
            try:
                self.transact(next(self.endings, None) or self.random.choices(["committed", "aborted", "abandoned"], [80, 19.5, 0.5])[0])
            except KafkaException as failed:
                self.counts[f"transactions that failed with {failed.args[0].name()}"] += 1
                if not failed.args[0].txn_requires_abort():
                    raise
                self.retried(self.producer.abort_transaction)
                # Records may have been dropped; see `transact`.
                self.replace_producer()
        except (KafkaException, SystemError) as failed:
            error = (failed.__cause__ if isinstance(failed, SystemError) else failed).args[0]
            self.say(f"begins anew after {error}")
            # Only a transaction that timed out may fence its producer.
            if error.fatal() and error.code() != KafkaError._FENCED:
                raise
            self.begin()

    def transact(self, ending):
        producer, attempt = self.producer, next(self.attempts)
        self.say(f"attempt {attempt}, to be {ending}: {self.batch[0]} to {self.batch[-1]}")
        producer.begin_transaction()
        for (partition, number), topic in itertools.product(self.batch, COPIES):
            key, value = entry(topic, number)
            producer.produce(topic, value, key, partition, headers={"n": str(number), "attempt": str(attempt)})
        if ending != "committed":
            # No later attempt replaces this record, so it also shows in a compacted topic.
            headers = {"n": "-1", "attempt": str(attempt)}
            producer.produce("table-copy", b"aborted", b"aborted-%d" % attempt, self.batch[0][0], headers=headers)
        offsets = [TopicPartition("plain", partition, number + 1) for partition, number in dict(self.batch).items()]
        self.retried(producer.send_offsets_to_transaction, offsets, self.membership)
        if ending == "committed":
            self.may_commit.add(attempt)
            self.retried(producer.commit_transaction)
            self.batch = []
            self.progress += 1
        else:
            # An abort drops records that wait for a retry, and librdkafka uses their sequence numbers again in the same
            # epoch. A leader may have stored them, though, before it answered that it leads no more.
            while producer.flush(1):
                pass
            self.retried(producer.abort_transaction) if ending == "aborted" else self.begin()
        self.counts[f"transactions {ending}"] += 1

    def end(self):
        if self.consumer:
            self.consumer.close()


class Reader(Client):
    """The only member of a group, which is replaced now and then. It must get each number in turn, and after a rebalance
    nothing that it has committed."""

    def __init__(self, fleet, topic, settings, may_commit):
        super().__init__(fleet, f"reader-{topic}")
        self.topic, self.settings, self.may_commit = topic, settings, may_commit
        # The offset of each number that was read.
        self.offsets = {partition: [] for partition in partitions_of(topic)}
        self.committed, self.next = dict.fromkeys(self.offsets, 0), {}

    def begin(self):
        self.consumer = self.fleet.consumer(self.name, self.logged("cgrp") | {"auto.offset.reset": "earliest"} | self.settings)
        self.consumer.subscribe([self.topic], on_assign=self.on_assign)

    def on_assign(self, _consumer, partitions):
        for each in partitions:
            self.next.pop(each.partition, None)

    def take(self, message):
        partition, offset, headers = message.partition(), message.offset(), dict(message.headers())
        number, offsets = int(headers["n"]), self.offsets[partition]
        where = f"{self.name} got number {number} at {self.topic}:{partition} offset {offset}"
        assert "attempt" not in headers or int(headers["attempt"]) in self.may_commit, f"{where}, which was aborted"
        assert self.next.get(partition, number) == number <= len(offsets), f"{where} out of turn, after {len(offsets)} numbers"
        assert offset >= self.committed[partition], f"{where}, and had committed {self.committed[partition]}"
        if number == len(offsets):
            offsets.append(offset)
            self.counts["records read by groups"] += 1
        assert offsets[number] == offset, f"{where}, and before at offset {offsets[number]}"
        self.next[partition] = number + 1

    def step(self):
        self.over.wait(0.5)
        ends, is_stranded = {}, False
        while (message := self.consumer.poll(0)) is not None:
            if error := message.error():
                self.say(f"poll: {error}")
                assert error.code() not in (KafkaError.INVALID_MSG, KafkaError._BAD_MSG), f"{self.name} got {error}"
                is_stranded |= strands_a_partition(error)
            else:
                self.take(message)
                ends[message.partition()] = message.offset() + 1
        if ends:
            with contextlib.suppress(KafkaException):
                done = self.consumer.commit(offsets=[TopicPartition(self.topic, *end) for end in ends.items()], asynchronous=False)
                self.committed |= {each.partition: each.offset for each in done if not each.error}
                self.progress += 1
        self.counts["stranded consumers replaced"] += is_stranded
        if is_stranded or self.random.random() < 0.02:
            self.end()
            self.begin()

    def end(self):
        self.consumer.close()
