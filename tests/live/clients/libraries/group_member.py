"""A member of a group as a process that `group_checks.py` directs: group_member.py CLIENT BOOTSTRAP NAME [INSTANCE_ID]

The group and its topic are both called NAME. Each line of input is a command, and each line of output an event in JSON.
`seek`, `pause` and `resume` apply to partition 0. The member leaves at the end of its input.
"""

import asyncio
import inspect
import json
import queue
import sys
import threading

CLIENT, BOOTSTRAP, NAME, INSTANCE = [*sys.argv[1:], None][:4]
# A static member must stay in its group however long its restart takes.
SESSION_MS, HEARTBEAT_MS, SEEK_TO = 300_000 if INSTANCE else 15_000, 500, 2
SETTINGS = {
    "bootstrap_servers": BOOTSTRAP,
    "group_id": NAME,
    "enable_auto_commit": False,
    "auto_offset_reset": "earliest",
    "session_timeout_ms": SESSION_MS,
    "heartbeat_interval_ms": HEARTBEAT_MS,
} | ({"group_instance_id": INSTANCE} if INSTANCE else {})
lines = queue.SimpleQueue()


def say(*event):
    print(json.dumps(event), flush=True)


def commands():
    while not lines.empty():
        line = lines.get()
        yield line
        say("done")
        if line == "leave":
            sys.exit()


def on_rebalance(*_):
    say("rebalance")


def listener(base):
    return type("Listener", (base,), {"on_partitions_revoked": on_rebalance, "on_partitions_assigned": on_rebalance})()


def report(consumer, records):
    say("polled", sorted(each.partition for each in consumer.assignment()), records)


def confluent(kind):
    from confluent_kafka import Consumer, TopicPartition

    settings = {key.replace("_", "."): value for key, value in SETTINGS.items()}
    if kind == "consumer":
        del settings["session.timeout.ms"], settings["heartbeat.interval.ms"]
    settings["group.protocol" if kind == "consumer" else "partition.assignment.strategy"] = kind
    consumer, first = Consumer(settings), TopicPartition(NAME, 0, SEEK_TO)
    consumer.subscribe([NAME], on_assign=on_rebalance, on_revoke=on_rebalance)
    actions = {
        "seek": lambda: consumer.seek(first),
        "pause": lambda: consumer.pause([first]),
        "resume": lambda: consumer.resume([first]),
        "commit": lambda: consumer.commit(asynchronous=False),
        "commit-async": lambda: consumer.commit(asynchronous=True),
        "leave": consumer.close,
    }
    while True:
        found = consumer.poll(0.2)
        report(consumer, [] if found is None or found.error() else [(found.partition(), found.offset())])
        for command in commands():
            actions[command]()


def actions_of(consumer, first):
    """The commands that kafka-python and aiokafka spell alike."""
    return {
        "seek": lambda: consumer.seek(first, SEEK_TO),
        "pause": lambda: consumer.pause(first),
        "resume": lambda: consumer.resume(first),
        "commit": consumer.commit,
    }


def positions(batches):
    return [(record.partition, record.offset) for records in batches.values() for record in records]


def kafka_python():
    from kafka import ConsumerRebalanceListener, KafkaConsumer, TopicPartition

    consumer = KafkaConsumer(**SETTINGS, request_timeout_ms=SESSION_MS + 5000)
    # If it joins before it knows the topic it joins again, and never takes that assignment if a poll ends meanwhile.
    consumer.partitions_for_topic(NAME)
    consumer.subscribe([NAME], listener=listener(ConsumerRebalanceListener))
    actions = actions_of(consumer, TopicPartition(NAME, 0)) | {"commit-async": consumer.commit_async, "leave": consumer.close}
    while True:
        report(consumer, positions(consumer.poll(timeout_ms=200)))
        for command in commands():
            actions[command]()


async def aiokafka():
    from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener, TopicPartition

    consumer = AIOKafkaConsumer(**SETTINGS)
    consumer.subscribe([NAME], listener=listener(ConsumerRebalanceListener))
    await consumer.start()
    actions = actions_of(consumer, TopicPartition(NAME, 0))
    actions |= {"commit-async": lambda: asyncio.create_task(consumer.commit()), "leave": consumer.stop}
    while True:
        report(consumer, positions(await consumer.getmany(timeout_ms=200)))
        for command in commands():
            if inspect.iscoroutine(result := actions[command]()):
                await result


def read_input():
    for line in sys.stdin:
        lines.put(line.strip())
    lines.put("leave")


threading.Thread(target=read_input, daemon=True).start()
if CLIENT == "aiokafka":
    asyncio.run(aiokafka())
elif CLIENT == "kafka-python":
    kafka_python()
else:
    confluent(CLIENT.removeprefix("confluent-"))
