"""Measures the longest waits of clients with default settings while a partition's leader changes by plan.

A client process writes about 1,000 records a second to partition 0, and reads all partitions. The others are idle, and each node leads
one. It answers a line with the longest times since the last line, in milliseconds from `send`: until a record was acknowledged,
and until it was read. Run as a program, this file is that process for librdkafka.
"""

import os
import statistics
import sys
import threading
import time

from confluent_kafka import OFFSET_END, Consumer, Producer, TopicPartition
from harness.fleet import DEFAULTS
from harness.line_client import java, line_client

MOVES = 9
# Longer than a backoff and a fetch's wait together, with room to spare.
WINDOW_S = 1.5
WARM_UP_S = 5


def measure(fleet, name, command):
    """Windows with a move alternate with calm ones, which show the noise of the machine."""
    topic, windows = f"waits-{name}", {"calm": [], "move": []}
    fleet.create(topic, [(1, 2, 3), (1, 2, 3), (2, 3, 1), (3, 1, 2)], DEFAULTS)
    with line_client(fleet, command, topic) as ask:
        fleet.until("a record to be read", lambda: float(ask().split()[1]))
        # The first moves load classes and open connections.
        for n in (2, 3, 1):
            fleet.lead(n, f"{topic}:0")
            time.sleep(WARM_UP_S / 3)
        ask()
        for move in range(1, MOVES + 1):
            for kind, waits in windows.items():
                # A calm window runs as many commands, but node 1 already leads partition 1.
                fleet.lead(*((1 + move % 3, f"{topic}:0") if kind == "move" else (1, f"{topic}:1")))
                time.sleep(WINDOW_S)
                waits.append([float(word) for word in ask().split()])
                assert all(waits[-1]), f"{name} stands still"
    return [
        f"{name:10} {side:8}"
        + "".join(f"  {kind}: {statistics.median(w[at] for w in waits):6.1f} {max(w[at] for w in waits):6.1f}" for kind, waits in windows.items())
        for at, side in enumerate(("producer", "consumer"))
    ]


def waits(fleet):
    clients = {"java": java("live.LongestWaits"), "librdkafka": [sys.executable, "-B", __file__]}
    lines = [line for name, command in clients.items() if command for line in measure(fleet, name, command)]
    title = f"longest wait of a window in ms, median and maximum of {MOVES}; load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores"
    return "\n        ".join([title, *lines])


def librdkafka(bootstrap, topic):
    settings, longest = {"bootstrap.servers": bootstrap, "log_level": 0}, [0.0, 0.0]

    def note(side, message):
        longest[side] = max(longest[side], 1000 * (time.monotonic() - float(message.value())))

    def produce():
        producer = Producer(settings)
        while True:
            producer.produce(topic, str(time.monotonic()), partition=0, on_delivery=lambda _, message: note(0, message))
            time.sleep(0.001)
            producer.poll(0)

    def consume():
        consumer = Consumer(settings | {"group.id": topic})
        consumer.assign([TopicPartition(topic, index, OFFSET_END) for index in consumer.list_topics(topic).topics[topic].partitions])
        while True:
            if (message := consumer.poll(1)) is not None and not message.error():
                note(1, message)

    for work in (produce, consume):
        threading.Thread(target=work, daemon=True).start()
    for _ in sys.stdin:
        found, longest[:] = longest[:], [0.0, 0.0]
        print(*found, flush=True)
    os._exit(0)


if __name__ == "__main__":
    librdkafka(*sys.argv[1:])
