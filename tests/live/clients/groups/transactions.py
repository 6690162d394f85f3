#!/usr/bin/env python3
"""Transactions of confluent-kafka on three nodes that are killed, paused and stopped in turn:
tests/live/clients/groups/transactions.py BINARY [--seconds N] [--rate TRANSACTIONS_PER_SECOND]

Each writer commits numbered transactions: a record in several partitions, and the next number as its group's offset. It
also aborts, and abandons open transactions to a successor, which continues at the committed offset. One read_committed
consumer follows along, from the replicas in its rack, and another one reads everything at the end. Both must get each
number once, whole and in order, and nothing of an attempt that was not committed. One of the topics is compacted: it must
end with each writer's last committed number.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import os
import pathlib
import random
import signal
import sys
import tempfile
import threading
import time
import traceback

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.nodes import DEFAULT_TIMEOUTS, PATIENCE_S, Nodes, wait_for
from harness.fleet import create_topic

EVENTS, TABLE, PARTITIONS, WRITERS = "events", "table", 4, 3
END = b"end"


def partitions_of(number):
    return [partition for partition in range(PARTITIONS) if partition != number % PARTITIONS]


def retried(call, *arguments):
    while True:
        try:
            return call(*arguments, PATIENCE_S)
        except KafkaException as failed:
            if not failed.args[0].retriable():
                raise


class Writer:
    def __init__(self, settings, name, pause):
        self.settings, self.name, self.pause = settings, name, pause
        self.group = Consumer(settings | {"group.id": name})
        self.next, self.attempts, self.may_commit, self.counts = 0, itertools.count(), set(), collections.Counter()

    def restart(self):
        """Fences the last producer, and continues at the group's offset."""
        self.producer = Producer(self.settings | {"transactional.id": self.name, "transaction.timeout.ms": 30_000})
        retried(self.producer.init_transactions)
        (found,) = wait_for("the committed offset", self.committed)
        offset = max(found.offset, 0)
        assert self.next <= offset <= self.next + 1, f"{self.name} committed {self.next}, and finds {offset}"
        self.next = offset

    def committed(self):
        with contextlib.suppress(KafkaException):
            return [found for found in self.group.committed([TopicPartition(EVENTS, 0)], 5) if not found.error]

    def transact(self, ending):
        producer, attempt = self.producer, next(self.attempts)
        value = f"{self.next} {attempt}"
        producer.begin_transaction()
        for partition in partitions_of(self.next):
            producer.produce(EVENTS, value, self.name, partition)
        producer.produce(TABLE, value, self.name, 0)
        offsets = [TopicPartition(EVENTS, 0, self.next + 1)]
        retried(producer.send_offsets_to_transaction, offsets, self.group.consumer_group_metadata())
        producer.flush(PATIENCE_S)
        if ending == "committed":
            self.may_commit.add(attempt)
            retried(producer.commit_transaction)
            self.next += 1
        elif ending == "aborted":
            retried(producer.abort_transaction)
        else:
            self.restart()
        self.counts[ending] += 1

    def run(self, over):
        self.restart()
        endings = ["committed", "aborted", "abandoned"]
        planned = iter(endings)
        while not over.wait(self.pause):
            try:
                self.transact(next(planned, None) or random.choices(endings, [80, 18, 2])[0])
            except KafkaException as failed:
                error = failed.args[0]
                # Only a transaction that timed out may fence its producer.
                if error.fatal() and error.code() != KafkaError._FENCED:
                    raise
                self.counts[error.name()] += 1
                self.restart()
        self.restart()


def read(settings, writers):
    """Reads up to the record END of each partition, and checks what it gets."""
    consumer = Consumer(settings | {"group.id": "readers", "enable.auto.commit": False, "isolation.level": "read_committed"})
    places = [TopicPartition(EVENTS, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)]
    consumer.assign([*places, TopicPartition(TABLE, 0, OFFSET_BEGINNING)])
    numbers, attempts, table, ends = collections.defaultdict(list), {}, {}, 0
    while ends <= PARTITIONS:
        record = consumer.poll(1)
        if record is None or record.error():
            continue
        if record.key() == END:
            ends += 1
            continue
        name, (number, attempt) = record.key().decode(), map(int, record.value().split())
        where = f"{name} number {number} at {record.topic()}-{record.partition()} offset {record.offset()}"
        assert attempt in writers[name].may_commit, f"{where} was not committed"
        assert attempts.setdefault((name, number), attempt) == attempt, f"{where} was committed twice"
        if record.topic() == TABLE:
            table[name] = number
        else:
            numbers[name, record.partition()].append(number)
    for (name, writer), partition in itertools.product(writers.items(), range(PARTITIONS)):
        expected = [number for number in range(writer.next) if partition in partitions_of(number)]
        for found, wanted in itertools.zip_longest(numbers[name, partition], expected):
            assert found == wanted, f"{name} has {found} instead of {wanted} in partition {partition}"
        assert table[name] == writer.next - 1, f"the compacted topic has {table[name]} for {name}"
    consumer.close()


def inflict(fault, node):
    if fault == "pauses":
        node.process.send_signal(signal.SIGSTOP)
        time.sleep(random.uniform(0.5, 5))
        node.process.send_signal(signal.SIGCONT)
        return
    if fault == "kills":
        node.process.kill()
        node.process.wait()
    else:
        node.stop()
    time.sleep(random.uniform(0, 3))
    node.start()


def torture(nodes, options):
    wait_for("the nodes", lambda: all(node.is_ready() for node in nodes))
    servers = ",".join(f"127.0.0.1:{node.client}" for node in nodes)
    settings = {"bootstrap.servers": servers, "log_level": 0, "reconnect.backoff.max.ms": 500}
    admin, quorum = AdminClient(settings), {"min.insync.replicas": "2"}
    wait_for("three brokers", lambda: len(admin.list_topics(timeout=PATIENCE_S).brokers) == 3)
    compacted = {"cleanup.policy": "compact", "segment.ms": "5000", "delete.retention.ms": "60000"}
    topics = [NewTopic(EVENTS, PARTITIONS, 3, config=quorum), NewTopic(TABLE, 1, 3, config=quorum | compacted)]
    for topic in topics:
        create_topic(admin, topic)

    writers = {f"writer-{n}": Writer(settings, f"writer-{n}", WRITERS / options.rate) for n in range(WRITERS)}
    pool, over = concurrent.futures.ThreadPoolExecutor(WRITERS + 1), threading.Event()
    writing = [pool.submit(writer.run, over) for writer in writers.values()]
    reading = pool.submit(read, settings | {"client.rack": "rack-1"}, writers)

    def wait_for_commits():
        before = {writer: writer.next for writer in writers.values()}
        has_failed = lambda: any(task.done() and task.result() for task in [*writing, reading])
        wait_for("commits", lambda: has_failed() or all(writer.next > known + 2 for writer, known in before.items()))

    wait_for_commits()
    counts, end = collections.Counter(), time.monotonic() + options.seconds
    for fault in itertools.cycle(["kills", "pauses", "stops"]):
        if counts[fault] and time.monotonic() > end:
            break
        node = random.choice(nodes)
        inflict(fault, node)
        counts[fault] += 1
        wait_for("the node", node.is_ready)
        wait_for_commits()
        time.sleep(random.uniform(0, 2))
        assert all(node.process.poll() is None for node in nodes), "a node ended by itself"
    over.set()
    for task in writing:
        task.result(PATIENCE_S)
    last = Producer(settings | {"enable.idempotence": True})
    for topic, partition in [(TABLE, 0), *((EVENTS, partition) for partition in range(PARTITIONS))]:
        last.produce(topic, END, END, partition)
    last.flush(PATIENCE_S)
    reading.result(PATIENCE_S)
    pool.submit(read, settings, writers).result(PATIENCE_S)
    counts = sum((writer.counts for writer in writers.values()), counts)
    print("ok      transactions: nothing half, nothing twice;", ", ".join(f"{n} {what}" for what, n in counts.items()))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=float, default=0, help="how long faults go on; each kind occurs at least once")
    parser.add_argument("--rate", type=float, default=30, help="the most transactions per second of all writers")
    parser.add_argument("--seed", type=int, default=1)
    options, status = parser.parse_args(), 0
    random.seed(options.seed)
    with tempfile.TemporaryDirectory(prefix="highwater-transactions-") as home, Nodes(pathlib.Path(home), 3, DEFAULT_TIMEOUTS) as cluster:
        nodes = [cluster.launch(n, options.binary, [f"cluster.rack=rack-{n}"]) for n in (1, 2, 3)]
        try:
            torture(nodes, options)
        except BaseException as why:
            for log in sorted(cluster.home.glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-15:], sep="\n  ", file=sys.stderr)
            traceback.print_exc()
            print(f"FAILED  transactions: {why!r}")
            status = 1
    sys.stdout.flush()
    # Client threads that are still busy after a failure must not keep the process.
    os._exit(status)


if __name__ == "__main__":
    main()
