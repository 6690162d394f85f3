"""Share groups with confluent-kafka (librdkafka): share_checks.py BOOTSTRAP"""

import collections
import sys
from collections.abc import Callable, Mapping

from confluent_kafka import AcknowledgeType, Message, Producer, ShareConsumer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
)
from harness.common import RUN, Checks, same
from harness.nodes import wait_for

# No lock expires during a check.
SETTINGS = {"share.heartbeat.interval.ms": 500, "share.record.lock.duration.ms": 600_000, "share.delivery.count.limit": 3}


def configure(admin: AdminClient, group: str, settings: Mapping[str, object]) -> bool:
    """Changes the settings of a group, which then begins at the start of its topics. Returns whether a node has them."""
    settings = {"share.auto.offset.reset": "earliest", **settings}
    entries = [ConfigEntry(key, str(value), incremental_operation=AlterConfigOpType.SET) for key, value in settings.items()]
    (altered,) = admin.incremental_alter_configs([ConfigResource("group", group, incremental_configs=entries)]).values()
    altered.result()
    (described,) = admin.describe_configs([ConfigResource("group", group)]).values()
    return all(described.result()[key].value == str(value) for key, value in settings.items())


def main(bootstrap: str) -> None:
    checks, servers = Checks("confluent-kafka"), {"bootstrap.servers": bootstrap}
    admin = AdminClient(servers)

    def append(queue: str, values: range, codec: str = "none") -> None:
        producer = Producer({**servers, "compression.type": codec, "linger.ms": 100, "enable.idempotence": True})
        for n in values:
            producer.produce(queue, f"value {n} " * 20)
        producer.flush()

    def create(name: str) -> str:
        queue = f"confluent-share-{RUN}-{name}"
        admin.create_topics([NewTopic(queue, 1, 1)])[queue].result()
        wait_for("the settings", lambda: configure(admin, queue, SETTINGS))
        return queue

    def work(queue: str, total: int, answer: Callable[[Message], AcknowledgeType] | None = None) -> list[tuple[int, list[int]]]:
        """Takes `total` deliveries, and returns the offsets with their delivery counts."""
        counts = collections.defaultdict(list)
        settings = {"group.id": queue, "share.acknowledgement.mode": "explicit" if answer else "implicit", "max.poll.records": 7}
        with ShareConsumer(servers | settings) as worker:
            worker.subscribe([queue])
            while sum(map(len, counts.values())) < total:
                for message in worker.poll(0.1):
                    assert not message.error(), message.error()
                    assert message.value() == f"value {message.offset()} ".encode() * 20, message.value()
                    counts[message.offset()].append(message.delivery_count())
                    if answer:
                        worker.acknowledge(message, answer(message))
                results = worker.commit_sync()
                assert not any(results.values()), results
        return sorted(counts.items())

    with checks.check("share group: implicit acknowledgement, every codec"):
        queue = create("implicit")
        for n, codec in enumerate(("none", "gzip", "snappy", "lz4", "zstd")):
            append(queue, range(20 * n, 20 * n + 20), codec)
        same(work(queue, 100), [(offset, [1]) for offset in range(100)])

    with checks.check("share group: accept, release up to the delivery limit, reject"):
        queue = create("explicit")
        append(queue, range(3))
        answers = [AcknowledgeType.ACCEPT, AcknowledgeType.RELEASE, AcknowledgeType.REJECT]
        same(work(queue, 5, lambda message: answers[message.offset()]), [(0, [1]), (1, [1, 2, 3]), (2, [1])])
        append(queue, range(3, 4))
        same(work(queue, 1), [(3, [1])])

    checks.finish()


if __name__ == "__main__":
    main(sys.argv[1])
