"""The cases of `damage.py` in which no file is damaged, but a replica misses a part of the log."""

import itertools
import socket
import struct

from confluent_kafka import KafkaError
from harness.common import read, stored_batches
from harness.fleet import COMPACTED, Unready

# Each batch of the filler closes a segment, and tombstones and markers go as soon as they may.
EAGER = COMPACTED | {"segment.bytes": 1024, "delete.retention.ms": 100}


def compact(fleet, producer, *topics):
    """Gives the compaction something to do."""
    for topic in topics:
        fleet.write(producer, topic, [(b"filler", bytes(1024))] * 2, batch=1)


def keys(fleet, topic):
    """What a consumer makes of a compacted topic."""
    last = {record.key: record.value for record in fleet.read(topic)}
    return {key: value for key, value in last.items() if value is not None and key != b"filler"}


def move_overtaken(fleet, topic, delete):
    """A new replica has a transaction's record, and its marker is deleted before it is copied."""
    fleet.create(topic, [(1, 2)], {"segment.bytes": 500_000})
    plain, writer, large = fleet.producer(), fleet.transactional(topic), (None, bytes(50_000))
    writer.begin_transaction()
    fleet.write(writer, topic, [(None, b"in a transaction")])
    fleet.write(plain, topic, [large] * 160)
    fleet.retried(writer.commit_transaction)
    fleet.await_stable(topic)
    behind_marker = fleet.offset(topic)
    fleet.write(plain, topic, [large] * 60)
    fleet.command("config", "set", "cluster.replication.catch_up_bytes_per_second=1MiB")
    fleet.command("partition", "move", topic, "--to", "1,2,3", "--no-wait")
    fleet.until("node 3 to copy", lambda: fleet.metric(3, "partition_log_end_offset", topic=topic))
    # With a segment's base as the new start, nothing of the segments before it is left to send.
    bases = [int(path.name[:20]) for path in fleet.folder(1, topic).glob("*.log")]
    delete(min((base for base in bases if base >= behind_marker), default=behind_marker))
    fleet.until("the marker to be deleted", lambda: fleet.offset(topic, which="start") >= behind_marker)
    fleet.command("config", "set", "cluster.replication.catch_up_bytes_per_second=none")
    fleet.settle()
    fleet.write(plain, topic, [(None, b"later")])

    def look():
        fleet.await_stable(topic)
        assert fleet.read(topic)[-1].value == b"later", "a consumer does not get the last record"

    for n in (3, 2, 1):
        fleet.as_leader(n, [topic], look)


def move_overtaken_by_delete_records(fleet):
    move_overtaken(fleet, "overtaken", lambda offset: fleet.delete_before("overtaken", offset))


def move_overtaken_by_retention(fleet):
    move_overtaken(fleet, "expired", lambda _: fleet.alter("expired", "retention.bytes", 1_500_000))


def producer_outlives_its_records(fleet):
    """Node 3 is away while a producer's latest records are written and deleted, by a client and by retention."""
    producers = {"emptied": fleet.producer(), "aged": fleet.producer()}
    for topic, producer in producers.items():
        fleet.create(topic, config={"segment.ms": 1000})
        fleet.write(producer, topic, [(None, b"known to all")] * 3)
    fleet.stop(3)
    for topic, producer in producers.items():
        fleet.write(producer, topic, [(None, b"missed")] * 3)
    fleet.delete_before("emptied", 6)
    fleet.alter("aged", "retention.ms", 100)
    fleet.until("retention", lambda: fleet.offset("aged", which="start") == 6)
    fleet.alter("aged", "retention.ms", -1)
    fleet.start(3)
    fleet.settle()
    fleet.lead(3, *producers)
    for topic, producer in producers.items():
        fleet.write(producer, topic, [(None, b"next")])
        found = [(record.offset, record.value) for record in fleet.read(topic)]
        assert found == [(6, b"next")], f"{topic} has {found}"


def stale_replica_moved_back(fleet):
    """Node 3 stops with an open transaction in its log. It is no replica while the abort's marker is compacted away,
    and is one again before it starts."""
    topic = "returned"
    fleet.create(topic, config=EAGER)
    plain, writer = fleet.producer(), fleet.transactional(topic)
    writer.begin_transaction()
    fleet.write(writer, topic, [(b"aborted", b"must not be read")])
    fleet.stop(3)
    fleet.retried(writer.abort_transaction)
    fleet.await_stable(topic)
    fleet.command("partition", "move", topic, "--to", "1,2", "--fewer-replicas")
    leader = fleet.nodes[1]

    def is_marker_gone():
        compact(fleet, plain, topic)
        fleet.lead(1, topic)
        try:
            return all(batch.base_offset != 1 for batch in stored_batches(f"{leader.host}:{leader.client}", topic, 0))
        except AssertionError as refusal:
            # The metadata also names a leader that does not serve yet, or whose lease has run out.
            if str(refusal).endswith(f"error {KafkaError.NOT_LEADER_FOR_PARTITION}"):
                raise Unready(refusal) from None
            raise

    fleet.until("the marker to be compacted away", is_marker_gone)
    fleet.reassign(topic, 0, [1, 2, 3])
    fleet.start(3)
    fleet.until("the move", lambda: len(fleet.partitions(topic)[f"{topic}:0"]["in_sync"]) == 3)
    fleet.settle()
    fleet.lead(3, topic)
    writer.begin_transaction()
    fleet.write(writer, topic, [(b"committed", b"must be read")])
    fleet.retried(writer.commit_transaction)
    for n in (3, 2, 1):
        found = fleet.as_leader(n, [topic], lambda: fleet.await_stable(topic) or keys(fleet, topic))
        assert found == {b"committed": b"must be read"}, f"node {n} has {found}"


def tombstone_waits_for_absent_replica(fleet):
    """The twin has no replica on node 3, and shows when a tombstone would be gone."""
    topic, twin, producer = "deleted", "twin", fleet.producer()
    fleet.create(topic, config=EAGER)
    fleet.create(twin, [(1, 2)], EAGER)
    fleet.write(producer, topic, [(b"deleted", b"old"), (b"kept", b"old")])
    fleet.stop(3)
    fleet.write(producer, topic, [(b"deleted", None)])

    def lacks(name, key):
        compact(fleet, producer, topic, twin)
        return all(record.key != key for record in fleet.read(name))

    for key in (b"first", b"second"):
        fleet.write(producer, twin, [(key, None)])
        fleet.until("the twin's tombstone to go", lambda key=key: lacks(twin, key))
    fleet.start(3)
    fleet.settle()
    for n in (3, 2, 1):
        found = fleet.as_leader(n, [topic], lambda: keys(fleet, topic))
        assert found == {b"kept": b"old"}, f"node {n} has {found}"
    fleet.until("the tombstone to go, now that all have it", lambda: lacks(topic, b"deleted"))


def delete_records_error(node, topic, offset):
    """Sends one DeleteRecords (version 0) to this very node, which may wait for 200 ms."""
    name = struct.pack(">h", len(topic)) + topic.encode()
    request = struct.pack(">hhihi", 21, 0, 1, -1, 1) + name + struct.pack(">iiqi", 1, 0, offset, 200)
    with socket.create_connection((node.host, node.client), timeout=120) as conn:
        conn.sendall(struct.pack(">i", len(request)) + request)
        answer = read(conn, struct.unpack(">i", read(conn, 4))[0])
    return struct.unpack(">h", answer[-2:])[0]


def repeated_delete_records_waits(fleet):
    """While both followers are paused, the ISR cannot shrink and no deletion can be replicated."""
    for attempt in itertools.count():
        topic = f"repeated-{attempt}"
        fleet.create(topic)
        fleet.write(fleet.producer(), topic, [(None, b"record")] * 10)
        fleet.lead(1, topic)
        fleet.pause(2, 3)
        errors = [delete_records_error(fleet.nodes[1], topic, 5) for _ in range(2)]
        fleet.resume(2, 3)
        fleet.settle()
        # Otherwise node 1 had just lost the lead, or its followers.
        if errors[0] == KafkaError.REQUEST_TIMED_OUT:
            break
        assert attempt < 5, f"DeleteRecords does not wait for the followers: errors {errors}"
    assert errors[1], "the repeated request succeeded, although no follower knows of the deletion"
    fleet.delete_before(topic, 5)
    for n in (2, 3):
        start = fleet.as_leader(n, [topic], lambda topic=topic: fleet.offset(topic, which="start"))
        assert start == 5, f"node {n} starts at {start}"
