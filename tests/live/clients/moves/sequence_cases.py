"""The cases of `move_cases.py` in which a transactional producer uses sequence numbers from before its last marker.

A client process has its topic's name as its transactional id. It writes each line of its input in a transaction, and answers
`committed`, or `aborted` and the reason. Run as a program, this file is that process for librdkafka.
"""

import socket
import struct
import sys

from confluent_kafka import KafkaError, KafkaException, Producer
from harness.common import read, stored_batches
from harness.fleet import DEFAULTS
from harness.line_client import go, java, line_client
from kafka.record.default_records import DefaultRecordBatchBuilder

PRODUCE, ADD_PARTITIONS_TO_TXN, END_TXN = 0, 24, 26


def transact(producer, topic, value):
    producer.begin_transaction()
    producer.produce(topic, value, partition=0)
    try:
        producer.commit_transaction()
    except KafkaException as failed:
        assert failed.args[0].txn_requires_abort(), f"the producer cannot go on: {failed}"
        producer.abort_transaction()
        return f"aborted {failed}"
    return "committed"


def check_committed(fleet, topic, expected):
    fleet.await_stable(topic)
    found = [record.value.decode() for record in fleet.read(topic)]
    assert found == expected, f"the transactions have committed {expected}, and a consumer reads {found}"


def abort_before_retry(fleet):
    """librdkafka aborts while a stored batch waits for its retry, and gives that batch's sequence numbers to the next one."""
    settings = {"request.timeout.ms": 200, "retry.backoff.ms": 2000, "retry.backoff.max.ms": 2000, "transaction.timeout.ms": 900_000}

    def strand_a_batch():
        topic, errors = f"stranded-{len(fleet.topics)}", []
        leader = fleet.until("a controller", lambda: fleet.metric(1, "raft_leader"))
        follower = leader % 3 + 1
        fleet.create(topic, [(leader, follower)], DEFAULTS)
        producer = fleet.producer(settings | {"transactional.id": topic})
        fleet.retried(producer.init_transactions)
        producer.begin_transaction()
        fleet.write(producer, topic, [(None, b"aborted")])
        fleet.pause(follower)
        producer.produce(topic, b"stranded", partition=0, on_delivery=lambda error, _: errors.append(error and error.code()))
        producer.flush(0.6)
        fleet.resume(follower)
        fleet.retried(producer.abort_transaction)
        fleet.await_stable(topic)
        # On a slow machine the batch may have been sent too late, or again. Then this is tried anew.
        return errors == [KafkaError._PURGE_QUEUE] and fleet.offset(topic) == 3 and (producer, topic)

    producer, topic = fleet.until("an abort between a batch and its retry", strand_a_batch)
    outcomes = {value: transact(producer, topic, value) for value in ("first", "second")}
    check_committed(fleet, topic, [value for value, outcome in outcomes.items() if outcome == "committed"])
    assert outcomes["second"] == "committed", f"the producer does not go on: {outcomes}"


class Twin:
    """Sends the old protocol's requests to a standalone node, in the name of a client's producer."""

    def __init__(self, fleet, topic):
        self.fleet, self.topic, self.name = fleet, topic, struct.pack(">h", len(topic)) + topic.encode()

    def call(self, api, version, body):
        node, request = self.fleet.nodes[1], struct.pack(">hhih", api, version, 1, -1) + body
        with socket.create_connection((node.host, node.client), timeout=self.fleet.patience_s) as conn:
            conn.sendall(struct.pack(">i", len(request)) + request)
            return read(conn, struct.unpack(">i", read(conn, 4))[0])

    def last_batch_and_marker(self):
        self.fleet.await_stable(self.topic)
        return stored_batches(self.fleet.servers, self.topic, 0)[-2:]

    def produce(self, producer_id, epoch, sequence):
        """Returns the error code."""
        builder = DefaultRecordBatchBuilder(2, 0, True, producer_id, epoch, sequence, 1000)
        builder.append(0, None, None, b"twin", [])
        batch = builder.build()
        body = self.name + struct.pack(">hii", -1, 60_000, 1) + self.name + struct.pack(">iii", 1, 0, len(batch)) + batch
        return struct.unpack_from(">h", self.call(PRODUCE, 7, body), 16 + len(self.name))[0]

    def abort_next_sequence(self):
        batch, marker = self.last_batch_and_marker()
        sequence = batch.sequence + batch.count if batch.producer_epoch == marker.producer_epoch else 0
        producer = self.name + struct.pack(">qh", marker.producer_id, marker.producer_epoch)
        adding = producer + struct.pack(">i", 1) + self.name + struct.pack(">ii", 1, 0)
        self.fleet.until("a transaction to begin", lambda: self.call(ADD_PARTITIONS_TO_TXN, 0, adding)[-2:] == b"\0\0")
        error = self.produce(marker.producer_id, marker.producer_epoch, sequence)
        assert not error, f"the next sequence number is refused with error {error}"
        self.fleet.until("the abort", lambda: self.call(END_TXN, 0, producer + b"\0")[-2:] == b"\0\0")
        self.fleet.await_stable(self.topic)


def reuse(fleet, topic, command):
    """First a transaction is aborted that has the client's next sequence number. Then a committed batch comes again."""
    if not command:
        return "left out: run.sh has not built this client"
    fleet.create(topic, [(1,)], DEFAULTS)
    twin = Twin(fleet, topic)
    with line_client(fleet, command, topic) as ask:
        outcomes = {}

        def commits():
            value = f"record-{len(outcomes)}"
            outcomes[value] = ask(value)
            return outcomes[value] == "committed"

        assert commits(), f"the first transaction fails: {outcomes}"
        twin.abort_next_sequence()
        # Java's old client raises its epoch only if it has handled the refusal before the abort is called.
        fleet.until("the producer to go on", commits)
        batch, _ = twin.last_batch_and_marker()
        repeat_error = twin.produce(batch.producer_id, batch.producer_epoch, batch.sequence)
        assert commits(), f"a late repeat disturbs the producer: {outcomes}"
    check_committed(fleet, topic, [value for value, outcome in outcomes.items() if outcome == "committed"])
    refusals = [outcome.lower().replace(" ", "").replace("_", "") for outcome in outcomes.values() if outcome != "committed"]
    assert refusals and all("unknownproducer" in refusal for refusal in refusals), f"the refusals are not as documented: {outcomes}"
    assert repeat_error, "a repeat is acknowledged after its marker"
    return f"{len(refusals)} aborted; a late repeat gets error {repeat_error}"


def reuse_cases():
    clients = {
        "librdkafka": [sys.executable, "-B", __file__],
        "java": java("live.TransactLines"),
        "java-old": java("live.TransactLines", is_old=True),
        "franz-go": go("transact"),
    }
    return {f"sequence/{name}": lambda fleet, each=(name, command): reuse(fleet, *each) for name, command in clients.items()}


def librdkafka(bootstrap, topic):
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": topic, "log_level": 0})
    producer.init_transactions()
    for line in sys.stdin:
        print(transact(producer, topic, line.strip()), flush=True)


if __name__ == "__main__":
    librdkafka(*sys.argv[1:])
