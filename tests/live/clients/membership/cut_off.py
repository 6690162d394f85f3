#!/usr/bin/env python3
"""Cuts a node off from the other nodes while its clients still reach it. Without root, it says so and passes:
tests/live/clients/membership/cut_off.py BINARY

The node keeps its old metadata, in which it leads a partition and coordinates a group. Fails when a client does not find
the node's successor while the cut lasts.
"""

import contextlib
import os
import pathlib
import subprocess
import sys
import tempfile
import time

from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.network import Network
from harness.nodes import DEFAULT_TIMEOUTS, PATIENCE_S, Nodes, wait_for
from harness.fleet import create_topic
from groups.takeover import coordinator_of

GROUP = "readers"


def cut(binary, nodes, network):
    servers = {"bootstrap.servers": ",".join(f"{node.host}:{node.client}" for node in nodes), "log_level": 0}
    admin = AdminClient(servers)
    create_topic(admin, NewTopic("spread", 6, 3))
    victim = wait_for("a coordinator", lambda: coordinator_of(servers, GROUP))
    create_topic(admin, NewTopic("led", 1, replica_assignment=[sorted((1, 2, 3), key=lambda id: id != victim.id)]))
    producer, feeder = Producer(servers), Producer(servers)
    consumer = Consumer(servers | {"group.id": GROUP, "enable.auto.commit": False, "auto.offset.reset": "earliest"})
    consumer.subscribe(["spread"])

    def is_written():
        errors = []
        producer.produce("led", b"record", on_delivery=lambda error, _: errors.append(error))
        producer.flush(PATIENCE_S)
        return errors == [None]

    def is_committed():
        feeder.produce("spread", b"record")
        message = consumer.poll(0.5)
        with contextlib.suppress(KafkaException):
            return message is not None and not message.error() and consumer.commit(message, asynchronous=False)

    def is_written_by_command():
        command = [binary, "topic", "produce", "led", "-b", f"{victim.host}:{victim.port}", "--timeout", str(PATIENCE_S)]
        return subprocess.run(command, input=b"record\n", stdout=subprocess.DEVNULL, check=False).returncode == 0

    checks = {"a producer": is_written, "a group's member": is_committed, "highwater topic produce": is_written_by_command}
    for who, works in checks.items():
        wait_for(who, works)
    network.cut_off(victim.host, True)
    began = time.monotonic()
    for who, works in checks.items():
        wait_for(f"{who} to leave the node that is cut off", works)
        print(f"ok      {who} left a node that was cut off, within {time.monotonic() - began:.1f} s", flush=True)


def main():
    binary = os.path.abspath(sys.argv[1])
    try:
        network = Network(3)
    except (SystemExit, OSError) as why:
        return print(f"left out: cutting a node off needs network namespaces, and root to make them ({why})")
    with (
        contextlib.closing(network),
        tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home,
        Nodes(pathlib.Path(home), 3, DEFAULT_TIMEOUTS, network) as cluster,
    ):
        cut(binary, cluster.start(binary), network)


if __name__ == "__main__":
    main()
