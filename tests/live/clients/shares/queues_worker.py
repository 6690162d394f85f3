"""A member of a share group for `queues.py`, which notes all that it gets: queues_worker.py SERVERS GROUP FILE TOPIC...

Each line of FILE is one poll that had records, written before they are answered, or the partitions whose answers to that
poll were confirmed. Times are those of the host's monotonic clock.
"""

import json
import os
import random
import sys
import time

from confluent_kafka import AcknowledgeType, KafkaException, Message, ShareConsumer


def answer_to(message: Message) -> str:
    """Some records are always released, so that they reach the delivery limit."""
    if (message.offset() or 0) % 101 == 100:
        return "RELEASE"
    return random.choices(["ACCEPT", "RELEASE", "REJECT"], [93, 6, 1])[0]


def main(servers: str, group: str, path: str, *topics: str) -> None:
    settings = {"bootstrap.servers": servers, "group.id": group, "share.acknowledgement.mode": "explicit", "log_level": 3}
    settings |= {"max.poll.records": 20, "fetch.wait.max.ms": 50, "socket.timeout.ms": 5000, "check.crcs": True}
    worker = ShareConsumer(settings | {"reconnect.backoff.max.ms": 500, "enable.metrics.push": False})
    worker.subscribe(list(topics))
    file, parent = os.open(path, os.O_WRONLY | os.O_APPEND), os.getppid()

    def note(**line: object) -> None:
        os.write(file, json.dumps(line).encode() + b"\n")

    while os.getppid() == parent:
        began = time.monotonic()
        try:
            messages = worker.poll(0.5)
        except KafkaException as why:
            if why.args[0].fatal():
                raise
            print(f"poll: {why}", file=sys.stderr)
            continue
        if not messages:
            continue
        assert not any(each.error() for each in messages), [each.error() for each in messages]
        answers = [(each, answer_to(each)) for each in messages]
        records = [(each.topic(), each.partition(), each.offset(), each.delivery_count(), answer) for each, answer in answers]
        note(began=began, ended=time.monotonic(), records=records)
        # The work takes a while, so that faults meet workers that hold locks.
        time.sleep(random.uniform(0, 0.05))
        for message, answer in answers:
            worker.acknowledge(message, AcknowledgeType[answer])
        results = worker.commit_sync(10)
        note(at=time.monotonic(), confirmed=[(place.topic, place.partition) for place, error in results.items() if not error])


if __name__ == "__main__":
    main(*sys.argv[1:])
