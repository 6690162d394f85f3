"""The cases of `damage.py` in which files are damaged.

A slow node may be out of sync for a moment, so each case lets the cluster settle before it looks for records in files.
"""

import contextlib
import re

from confluent_kafka import KafkaError, TopicPartition
from harness.common import same
from harness.fleet import COMPACTED
from repair import spoil
from repair.ledger import (
    Ledger,
    await_whole_files,
    check_each_leader,
    check_healed,
    push_out,
)

SHORT_SEGMENTS = {"segment.bytes": 8192}


def journal_after_kill_of_all(fleet, damage):
    """Node 1 has the damage, and is the only in-sync replica that runs when the cluster comes back."""
    ledgers = [Ledger(fleet, "journal", replicas) for replicas in ((1, 2, 3), (2, 3, 1))]
    names = [ledger.name for ledger in ledgers]
    for _ in range(5):
        for ledger in ledgers:
            ledger.write(20)
    fleet.settle()
    fleet.kill(3)
    fleet.until("node 3 to leave the ISR", lambda: all(3 not in p["in_sync"] for p in fleet.partitions(*names).values()))
    fleet.kill(1, 2)
    places = dict(ledger.in_journal(1, 50) for ledger in ledgers)
    for path, position in places.items():
        damage(path, position)
    # Node 3 ends the wait for the missing voter. Node 1 still waits for a log to compare its own with.
    patient = fleet.nodes[3].command
    fleet.nodes[3].command = [re.sub(r"(election_wait_ms)=\d+", r"\1=1000", str(word)) for word in patient]
    fleet.start(1, 3)
    fleet.nodes[3].command = patient
    fleet.until("nodes 1 and 3 to go on without node 2", lambda: fleet.fenced() == {2})
    fleet.start(2)
    fleet.settle()
    check_healed(*ledgers)


def journal_cut(fleet):
    journal_after_kill_of_all(fleet, lambda path, position: spoil.cut(path, position - position % 4096))


def journal_zeroed(fleet):
    journal_after_kill_of_all(fleet, spoil.zero)


def journal_flipped(fleet):
    journal_after_kill_of_all(fleet, spoil.flip)


def journal_gone(fleet):
    journal_after_kill_of_all(fleet, lambda path, _: spoil.remove(path.parent))


def first_segment_and_checkpoint_gone(fleet, config):
    """What a node lacks at the start of its log was not deleted."""
    ledger = Ledger(fleet, "headless", (2, 3, 1), config)
    ledger.write(300)
    fleet.settle()
    if ledger.is_compacted:
        ledger.await_compaction(1)
    push_out(fleet, 1, ledger.value(0))
    fleet.stop(1)
    for path in [*ledger.folder(1).glob(f"{0:020}-*"), *spoil.find(fleet.data(1), "checkpoint")]:
        spoil.remove(path)
    fleet.start(1)
    fleet.settle()
    check_healed(ledger)


def first_segment_gone(fleet):
    first_segment_and_checkpoint_gone(fleet, SHORT_SEGMENTS)


def first_compacted_segment_gone(fleet):
    first_segment_and_checkpoint_gone(fleet, SHORT_SEGMENTS | COMPACTED)


def segment_of_a_leader(fleet, damage):
    """A consumer meets damage in the middle of the log."""
    ledger = Ledger(fleet, "segment", config=SHORT_SEGMENTS)
    ledger.write(300)
    fleet.settle()
    fleet.stop(1)
    damage(*ledger.in_segment(1, 155))
    fleet.start(1)
    fleet.settle()
    check_healed(ledger)
    # The metrics leave out a shard that is slow to answer.
    fleet.until("a repair to be counted", lambda: fleet.metric(1, "repairs_total") and fleet.metric(1, "repair_fetched_bytes_total"))


def segment_flipped(fleet):
    segment_of_a_leader(fleet, spoil.flip)


def segment_cut(fleet):
    segment_of_a_leader(fleet, spoil.cut)


def segment_gone(fleet):
    segment_of_a_leader(fleet, spoil.remove)


def internal_topics_flipped(fleet):
    """The node with the damage becomes the coordinator of a group and of a transactional id."""
    ledger, group, writer = Ledger(fleet, "consumed"), "the-damaged-group", "the-damaged-writer"
    ledger.write(10)
    fleet.create("results")

    def transact(number):
        producer = fleet.transactional(writer)
        producer.begin_transaction()
        fleet.write(producer, "results", [(None, b"%d" % number)])
        with contextlib.closing(fleet.consumer(group)) as consumer:
            offsets = [TopicPartition(ledger.name, 0, number + 1)]
            fleet.retried(producer.send_offsets_to_transaction, offsets, consumer.consumer_group_metadata())
        fleet.retried(producer.commit_transaction)
        assert fleet.committed(group, ledger.name) == [number + 1], "the group has lost its offset"

    transact(0)
    fleet.settle()
    folders = {topic: fleet.folder(1, topic).name[:-2] for topic in ("__consumer_offsets", "__transaction_state")}
    fleet.stop(1)
    names = []
    for (topic, folder), text in zip(folders.items(), (group, writer)):
        path, position = spoil.place(fleet.data(1).glob(f"partitions/{folder}-*/*.log"), text.encode())
        spoil.flip(path, position)
        names.append(f"{topic}:{path.parent.name.rsplit('-', 1)[1]}")
    fleet.start(1)
    fleet.settle()
    for n in (1, 2, 3):
        fleet.lead(n, *names)
        assert fleet.committed(group, ledger.name) == [n], "the group has lost its offset"
        transact(n)
    with contextlib.closing(fleet.consumer(group)) as member:
        fleet.lead(1, *names)
        member.subscribe([ledger.name])
        first = fleet.until("a member to read", lambda: [m for m in member.consume(1, 0.2) if not m.error()])[0]
        assert first.offset() == 4, f"the member goes on at offset {first.offset()}"
    fleet.await_stable("results")
    same([record.value for record in fleet.read("results")], [b"0", b"1", b"2", b"3"])
    fleet.verify()
    await_whole_files(1, ledger)


def scrubber_finds_what_nobody_reads(fleet):
    ledger = Ledger(fleet, "unread", config=SHORT_SEGMENTS)
    ledger.write(300)
    fleet.settle()
    push_out(fleet, 2, ledger.value(155))
    spoil.flip(*ledger.in_segment(2, 155))
    await_whole_files(2, ledger)
    check_each_leader(ledger)


def segments_of_all_flipped(fleet):
    """The same segment is damaged on every node, and two replicas lack the same batch."""
    ledger = Ledger(fleet, "everywhere")
    ledger.write(200)
    fleet.settle()
    fleet.stop(1, 2, 3)
    for n, offset in ((1, 45), (2, 105), (3, 165), (1, 135), (2, 135)):
        spoil.flip(*ledger.in_segment(n, offset))
    fleet.start(1, 2, 3)
    fleet.settle()
    check_healed(ledger)


def journals_of_all_flipped(fleet):
    """No node has the last records before its damage, so none may just cut its journal there."""
    ledger = Ledger(fleet, "everywhere")
    ledger.write(200)
    fleet.settle()
    fleet.kill(1, 2, 3)
    for n, offset in ((1, 45), (2, 105), (3, 165)):
        spoil.flip(*ledger.in_journal(n, offset))
    fleet.start(1, 2, 3)
    fleet.settle()
    check_healed(ledger)


def only_replica_flipped(fleet):
    """The consumer is told, the operator is told the range, and one command gives up no more than that."""
    ledger, other = Ledger(fleet, "alone", (1,)), Ledger(fleet, "unharmed", (1,))
    other.write(10)
    ledger.write(100)
    ledger.producer = fleet.producer({"linger.ms": 60_000, "batch.num.messages": 10})
    ledger.write(10)
    ledger.write(90)
    fleet.stop(1)
    spoil.flip(*ledger.in_segment(1, 105))
    fleet.start(1)
    before = fleet.read(ledger.name, until_error=KafkaError.INVALID_MSG)
    same([record[:3] for record in before], ledger.written[:100], "the records before the damage:")
    other.check()

    status, _, said = fleet.run("log", "verify")
    numbers = set(re.findall(r"\d+", said))
    assert status and ledger.name in said and "100" in numbers and numbers & {"109", "110"}, f"`log verify`: {status}, {said}"
    assert other.name not in said and "accept-loss" in said, f"`log verify`: {said}"
    assert fleet.run("cluster", "wait", "--timeout", 1)[0], "`cluster wait` succeeds in spite of the damage"
    counted = fleet.until("the damaged replica to be counted", lambda: fleet.metric(1, "damaged_replicas"))
    assert counted == 1, f"{counted} replicas count as damaged"

    fleet.command("partition", "accept-loss", ledger.name, "--yes")
    del ledger.written[100:110]
    fleet.verify()
    ledger.check()
    fleet.kill(1)
    fleet.start(1)
    fleet.settle()
    fleet.write(ledger.producer, ledger.name, [(b"later", b"later")])
    ledger.written.append((200, b"later", b"later"))
    ledger.check()
    other.check()


def standalone_flipped(fleet):
    only_replica_flipped(fleet)


def torn_segment_before_first_checkpoint(fleet):
    """A power cut may tear a segment that was never synced. The journal still has all its records, so that is no damage."""
    ledger = Ledger(fleet, "torn", (1,), size=10_000)
    ledger.write(300)
    fleet.until("a segment to be written", lambda: spoil.holding(ledger.folder(1).glob("*.log"), ledger.value(55)))
    fleet.kill(1)
    # Up to 0.1.7, a shard took records before its first checkpoint.
    for checkpoint in spoil.find(fleet.data(1), "checkpoint"):
        checkpoint.unlink()
    spoil.cut(*ledger.in_segment(1, 55))
    fleet.start(1)
    fleet.settle()
    ledger.check()
    same([line for line in fleet.log(1) if "damage" in line], [], "reports of damage")


def journal_ends_with_a_full_file(fleet):
    """A power cut may come between two files of the journal. That is no damage, whatever their size is."""
    ledger = Ledger(fleet, "full", (1,))
    # Each write takes one sector, so the first file is filled to its last byte.
    ledger.write(300, batch=1)
    fleet.kill(1)
    first, _ = ledger.in_journal(1, 0)
    for later in set(first.parent.glob("*.journal")) - {first}:
        spoil.zero(later, 0)
    fleet.start(1)
    fleet.settle()
    same([line for line in fleet.log(1) if "damage" in line], [], "reports of damage")


def segment_flipped_and_checkpoint_gone(fleet):
    ledger = Ledger(fleet, "rebuilt", (1,))
    ledger.write(100)
    push_out(fleet, 1, ledger.value(55))
    fleet.stop(1)
    segment, position = ledger.in_segment(1, 55)
    spoil.flip(segment, position)
    for checkpoint in spoil.find(fleet.data(1), "checkpoint"):
        spoil.remove(checkpoint)
    fleet.start(1)
    is_report = lambda line: "WARN" in line and "damaged" in line and f"{ledger.folder_name}/{segment.name}" in line
    fleet.until("the node to report the segment", lambda: any(map(is_report, fleet.log(1))))
