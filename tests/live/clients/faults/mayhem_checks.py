"""What `mayhem.py` demands of a replica at the end, and what it notes about a client that stands still."""

import sys
import traceback

from confluent_kafka import TopicPartition
from faults.mayhem_clients import (
    PLAIN,
    PROCESSORS,
    TABLE,
    TIERED,
    TOPICS,
    Processor,
    entry,
    partitions_of,
)
from harness.common import same
from harness.fleet import DEFAULTS

from kafka import TopicPartition as Place


def check_replica(fleet, node, topic, partition, count, may_commit):
    """Reads a partition that was given the numbers below `count`, and returns the offset of each that it has."""
    where = f"{topic}:{partition} on node {node}"
    fleet.await_stable(topic, partition)
    start, records, offsets = fleet.offset(topic, partition, "start"), fleet.read(topic, partition), {}
    for record in records:
        number, at = int(record.headers["n"]), f"{where} at offset {record.offset}"
        if "attempt" in record.headers:
            assert int(record.headers["attempt"]) in may_commit, f"{at}: a record of an aborted transaction"
        else:
            assert record.offset == number, f"{at}: number {number}"
        assert next(reversed(offsets), -1) < number < count, f"{at}: number {number} again, out of order or never written"
        assert (record.key, record.value) == entry(topic, number), f"{at}: not what was written"
        offsets[number] = record.offset
    if TOPICS[topic] is TABLE:
        found = {key: value for key, value in {record.key: record.value for record in records}.items() if value}
        expected = {key: value for key, value in dict(entry(topic, number) for number in range(count)).items() if value}
        back = sorted(found.keys() - expected.keys())
        assert not back, f"{where}: {len(back)} deleted keys are back: {back[:5]}"
        wrong = [key for key, value in expected.items() if found.get(key) != value]
        assert not wrong, f"{where}: {len(wrong)} keys are lost or have an old value: {wrong[:5]}"
    elif TOPICS[topic] in (PLAIN, TIERED, DEFAULTS):
        same(offsets, range(count), f"{where}: numbers")
    else:
        # Retention has taken the first ones. Markers have offsets too, so in a copy the start tells no number.
        first = next(iter(offsets), count) if topic.endswith("-copy") else start
        same(offsets, range(first, count), f"{where}: numbers")
    return offsets


def describe_standstill(fleet, clients, stuck):
    """Tells a client's fault from a node's: where each client is and what it last did, what the nodes say about its
    transaction and group, and whether a new client gets on."""
    lines = []

    def section(title, look):
        try:
            lines.append(f"=== {title}\n{look()}")
        except Exception as failure:  # noqa: BLE001 - that it fails is what is to be noted
            lines.append(f"=== {title}\nfails: {failure!r}")

    def ask(method, *arguments):
        with fleet.other_admin() as admin:
            return getattr(admin, method)(*arguments)

    def new_transaction():
        producer = fleet.transactional("newcomer")
        producer.begin_transaction()
        fleet.write(producer, "plain-copy", [(None, b"")])
        fleet.retried(producer.abort_transaction)
        return "works"

    def stable_offsets():
        places = [TopicPartition("plain", partition) for partition in partitions_of("plain")]
        return fleet.consumer(PROCESSORS).committed(places, 10)

    fleet.patience_s, frames = 20, sys._current_frames()
    for client in stuck:
        section(f"{client.name} is at", lambda c=client: "".join(traceback.format_stack(frames[c.thread.ident])))
        if producer := getattr(client, "producer", None):
            section(f"{client.name} has undelivered", lambda p=producer: (p.poll(0), len(p))[1])
        section(f"{client.name} logged", lambda c=client: "\n".join(list(c.lines)))
    for words in ("cluster wait --timeout 1", "partition list --unhealthy", f"group describe {PROCESSORS}", "group list"):
        section(words, lambda words=words: fleet.run(*words.split())[2])
    names = [client.name for client in clients if isinstance(client, Processor)]
    section("transactions", lambda: ask("describe_transactions", names))
    places = [(topic, partition) for topic in TOPICS for partition in partitions_of(topic)]
    section("producers", lambda: ask("describe_producers", [Place(*place) for place in places]))
    ends = lambda place: [fleet.offset(*place, which) for which in ("start", "stable", "end")]
    section("start, last stable offset and end", lambda: "\n".join(f"{place} {ends(place)}" for place in places))
    section("the group's stable offsets", stable_offsets)
    section("a new transactional producer", new_transaction)
    return "\n".join(lines)
