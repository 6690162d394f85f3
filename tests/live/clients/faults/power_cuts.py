#!/usr/bin/env python3
"""Cuts the power of all nodes under load, on disks that lose what was not flushed. Needs root:
tests/live/clients/faults/power_cuts.py BINARY [CASE...]

After each cut the nodes must start, have all that they acknowledged, and report no damage. A case is called
FILE_SYSTEM/IO/NODES/LOAD, and a CASE is such a name, its first parts or a pattern: `xfs`, `ext4/epoll/3`, '*/1/journal'.

A flush makes all writes of a disk durable, so it can hide that another flush is missing. Three loads therefore do only one thing:

  journal      small records, which only the journal holds
  checkpoints  records until checkpoints have released them from the journal
  metadata     changes of topics
  mixed        all of that, with large and compacted records, transactions and a group's offset
  young        the same on new nodes, so that the first cut comes before any checkpoint
"""

import collections
import concurrent.futures
import functools
import itertools
import random
import re
import threading

from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import (
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
)
from harness.case_runner import main
from harness.fleet import ADOPTING, COMPACTED, NO_CHECKPOINT, Unready
from harness.volatile_disk import MKFS, isolate_mounts

PARTITIONS = {"small": 2, "bulk": 1, "compacted": 1, "transactions": 2}
# A case cuts the power once for each of these probabilities that a write survives without a flush.
SURVIVING = (0, 0.5, 0.9)
# Each client gets so many before a cut.
ACKNOWLEDGEMENTS = 10
# The load `metadata` counts this setting up.
COUNTER, COUNTER_START = "retention.bytes", 1 << 40
ALARM = re.compile(r"ERROR|damage|suspect|\bholes?\b")


def succeeds(call, *arguments):
    try:
        call(*arguments)
    except KafkaException:
        return False
    return True


class Clients:
    """The clients of a fleet, and what the nodes have acknowledged to them. A client is a generator that yields after each
    attempt, and says whether it was acknowledged."""

    def __init__(self, fleet):
        self.fleet, self.random = fleet, random.Random(0)
        self.records = collections.defaultdict(dict)
        self.transactions, self.topics = set(), set()
        self.offset, self.counter = None, COUNTER_START
        # One commit is under way at a time, also across a cut, so that no older offset can replace a newer one.
        self.consumer, self.is_committing = fleet.consumer("power", {"on_commit": self.on_commit}), False
        self.numbers = itertools.count(1)

    def produce(self, topic, bytes_max, in_flight):
        producer, acknowledged = self.fleet.producer({"linger.ms": 0}), []

        def on_delivery(error, message):
            if not error:
                self.records[topic, message.partition()][message.offset()] = (message.key(), message.value())
                acknowledged.append(message)

        try:
            while True:
                while len(producer) < in_flight:
                    key, value = b"%d" % self.random.randrange(50), self.random.randbytes(self.random.randint(1, bytes_max))
                    producer.produce(topic, value, key, on_delivery=on_delivery)
                acknowledged.clear()
                producer.poll(0.1)
                yield bool(acknowledged)
        finally:
            producer.purge()
            producer.poll(0)

    def transact(self):
        producer = self.fleet.transactional("power")
        for number in self.numbers:
            producer.begin_transaction()
            for partition in range(PARTITIONS["transactions"]):
                producer.produce("transactions", b"%d" % number, partition=partition)
            while not succeeds(producer.commit_transaction, 0.5):
                yield False
            self.transactions.add(b"%d" % number)
            yield True

    def commit_offsets(self):
        while True:
            if not self.is_committing:
                self.is_committing = True
                self.consumer.commit(offsets=[TopicPartition("small", 0, next(self.numbers))])
            before = self.offset
            self.consumer.poll(0.01)
            yield self.offset != before

    def on_commit(self, error, partitions):
        self.is_committing = False
        if not error and not partitions[0].error:
            self.offset = partitions[0].offset

    def change_setting(self):
        for number in self.numbers:
            entry = ConfigEntry(COUNTER, str(COUNTER_START + number), incremental_operation=AlterConfigOpType.SET)
            topic = ConfigResource("topic", "small", incremental_configs=[entry])
            if is_changed := succeeds(self.fleet.admin.incremental_alter_configs([topic], request_timeout=2)[topic].result):
                self.counter = COUNTER_START + number
            yield is_changed

    def create_topics(self):
        """Creates a topic for every ten changes of the setting, since each topic makes a start take longer."""
        for count, is_changed in enumerate(self.change_setting()):
            name = f"created-{next(self.numbers)}"
            if count % 10 == 0 and succeeds(self.fleet.admin.create_topics([NewTopic(name, 1)], request_timeout=2)[name].result):
                self.topics.add(name)
            yield is_changed

    def of(self, load):
        if load == "journal":
            return [self.produce("small", 500, 2)]
        if load == "checkpoints":
            # Large writes to a segment bypass the page cache, so they would be durable without a sync.
            return [self.produce("small", 8000, 2)]
        if load == "metadata":
            return [self.create_topics()]
        producers = [self.produce("small", 500, 4), self.produce("bulk", 60_000, 16), self.produce("compacted", 4000, 8)]
        return [*producers, self.transact(), self.commit_offsets(), self.create_topics()]

    def check_metadata(self):
        fleet, topic = self.fleet, ConfigResource("topic", "small")
        topics = fleet.until("the topics", lambda: fleet.admin.list_topics(timeout=5).topics)
        lost = sorted(self.topics - set(topics))
        assert not lost, f"lost {len(lost)} acknowledged topics, such as {lost[0]}"
        settings = fleet.until("the settings", lambda: fleet.admin.describe_configs([topic], request_timeout=5)[topic].result())
        assert int(settings[COUNTER].value) >= self.counter, "lost an acknowledged change of a setting"

    def check_records(self):
        for (topic, partition), acknowledged in self.records.items():
            end = self.fleet.offset(topic, partition)
            assert end > max(acknowledged), f"lost acknowledged records of {topic}:{partition} from offset {end} on"
            found = {record.offset: (record.key, record.value) for record in self.fleet.read(topic, partition)}
            newest = {key: offset for offset, (key, _) in found.items()} if topic == "compacted" else {}
            is_compacted = lambda offset, key, found=found, newest=newest: offset not in found and newest.get(key, -1) > offset
            lost = [at for at, record in acknowledged.items() if found.get(at) != record and not is_compacted(at, record[0])]
            assert not lost, f"lost {len(lost)} acknowledged records of {topic}:{partition} from offset {min(lost)} on"

    def check_transactions(self):
        # A new producer ends the transaction that the cut has left open.
        self.fleet.transactional("power")
        partitions = []
        for partition in range(PARTITIONS["transactions"]):
            self.fleet.await_stable("transactions", partition)
            partitions.append([record.value for record in self.fleet.read("transactions", partition)])
        assert all(values == partitions[0] for values in partitions), "a transaction is committed in part"
        lost = self.transactions - set(partitions[0])
        assert not lost, f"lost {len(lost)} acknowledged transactions"

    def check(self):
        self.check_metadata()
        self.check_records()
        if self.transactions:
            self.check_transactions()
        if self.offset:
            assert self.fleet.committed("power", "small")[0] >= self.offset, "lost an acknowledged offset of a group"


def prepare(fleet):
    replicas = list(fleet.nodes)
    # A client would create it with many partitions, each of which is elected anew after every cut.
    fleet.create("__consumer_offsets", [replicas], {"cleanup.policy": "compact"})
    for topic, count in PARTITIONS.items():
        config = {"segment.bytes": 1 << 20} | (COMPACTED if topic == "compacted" else {})
        fleet.create(topic, [replicas] * count, config | {COUNTER: COUNTER_START})
    fleet.clients = Clients(fleet)


def cut_under_load(fleet, load, surviving):
    clients, is_over = fleet.clients.of(load), threading.Event()
    acknowledgements = [0] * len(clients)

    def drive(index):
        for is_acknowledged in itertools.takewhile(lambda _: not is_over.is_set(), clients[index]):
            acknowledgements[index] += is_acknowledged
        clients[index].close()

    def checkpoints():
        return [fleet.metric(n, "checkpoints_total") for n in fleet.nodes]

    def is_loaded():
        for thread in filter(concurrent.futures.Future.done, threads):
            thread.result()
        if load == "checkpoints" and any(now < then + 2 for now, then in zip(checkpoints(), before)):
            return False
        return min(acknowledgements) >= ACKNOWLEDGEMENTS

    before = checkpoints()
    with concurrent.futures.ThreadPoolExecutor(len(clients)) as pool:
        threads = [pool.submit(drive, index) for index in range(len(clients))]
        try:
            fleet.until("acknowledgements", is_loaded)
            # A lone client loses most in the next flush. Later ones lie anywhere in a checkpoint, a compaction or a transaction.
            flushes = fleet.clients.random.randrange(40) if len(clients) > 1 else 0
            fleet.cut_power(surviving, fleet.clients.random.random(), flushes)
        finally:
            is_over.set()
    for thread in threads:
        thread.result()


def is_verified(fleet):
    if not all(node.is_ready() for node in fleet.nodes.values()):
        return False
    status, _, said = fleet.run("log", "verify")
    assert "unrepairable" not in said, f"lost records from the segments: {' '.join(said.split())}"
    if status:
        raise Unready(said)
    return True


def cuts(load, fleet):
    for surviving in SURVIVING:
        cut_under_load(fleet, load, surviving)
        fleet.start(*fleet.nodes)
        fleet.until("the files to be verified", lambda: is_verified(fleet))
        fleet.settle()
        fleet.clients.check()
        for n in fleet.nodes:
            alarms = [line for line in fleet.log(n) if ALARM.search(line)]
            assert not alarms, f"node {n} reports damage: {alarms[0]}"
    records = sum(map(len, fleet.clients.records.values()))
    return f"{len(SURVIVING)} cuts; {records} records, {len(fleet.clients.transactions)} transactions so far"


def lines():
    for file_system, io, count in itertools.product(MKFS, ("uring", "epoll"), (1, 3)):
        for loads, settings in ((("journal", "checkpoints", "metadata", "mixed"), {}), (("young",), NO_CHECKPOINT)):
            arguments = {"file_system": file_system, "count": count, "settings": ADOPTING | settings | {"cores.io": io}}
            yield arguments, {f"{file_system}/{io}/{count}/{load}": functools.partial(cuts, load) for load in loads}


if __name__ == "__main__":
    isolate_mounts()
    main(__doc__, list(lines()), [], alone=(), prepare=prepare)
