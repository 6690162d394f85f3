#!/usr/bin/env python3
"""A member with `group.protocol=consumer` gets partitions while its application does not poll:
tests/live/clients/groups/busy_member.py BINARY

Then another member joins and a heartbeat fails, so the busy member's client repeats its old list of partitions. Fails when the
coordinator takes that list for a release, and both members own a partition.
"""

import os
import pathlib
import signal
import sys
import tempfile
import time

from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.nodes import PATIENCE_S, Nodes, wait_for
from harness.fleet import create_topic

TOPIC, GROUP, PARTITIONS, HEARTBEAT_S = "busy", "readers", 4, 3


class Member:
    """Enters its partitions in `owners`, which all members share."""

    def __init__(self, servers, name, owners):
        self.name, self.owners = name, owners
        self.consumer = Consumer(servers | {"group.id": GROUP, "group.protocol": "consumer", "client.id": name})
        self.consumer.subscribe([TOPIC], on_assign=self.on_assign, on_revoke=self.on_revoke)

    def on_assign(self, _consumer, partitions):
        for each in partitions:
            owner = self.owners.setdefault(each.partition, self.name)
            assert owner == self.name, f"{self.name} got partition {each.partition}, which {owner} owns"

    def on_revoke(self, _consumer, partitions):
        for each in partitions:
            del self.owners[each.partition]

    def poll(self):
        """Lets the callbacks run. Returns how many partitions the member owns."""
        self.consumer.poll(0.05)
        return list(self.owners.values()).count(self.name)


def share(*members):
    half = [PARTITIONS // 2] * 2
    wait_for("each member to own half", lambda: [member.poll() for member in members] == half)


def check(node):
    wait_for("the node to be ready", node.is_ready)
    servers = {"bootstrap.servers": f"127.0.0.1:{node.client}", "log_level": 2}
    admin, owners = AdminClient(servers), {}
    create_topic(admin, NewTopic(TOPIC, PARTITIONS, 1))

    def assigned():
        group = admin.describe_consumer_groups([GROUP])[GROUP].result(timeout=PATIENCE_S)
        return {member.client_id: len(member.assignment.topic_partitions) for member in group.members}

    # The busy member joins first, so that it keeps the same half both times.
    busy = Member(servers, "busy", owners)
    wait_for("the first assignment", busy.poll)
    leaver = Member(servers, "leaver", owners)
    share(busy, leaver)
    leaver.consumer.close()
    wait_for("the busy member to be assigned everything", lambda: assigned() == {"busy": PARTITIONS})
    newcomer = Member(servers, "newcomer", owners)
    wait_for("the newcomer to join", lambda: "newcomer" in assigned())

    # A heartbeat is in flight when the node dies.
    node.process.send_signal(signal.SIGSTOP)
    time.sleep(HEARTBEAT_S + 1)
    node.process.kill()
    node.process.wait()
    node.start()
    wait_for("the node to be ready again", node.is_ready)
    end = time.monotonic() + 4 * HEARTBEAT_S
    while time.monotonic() < end and not newcomer.poll():
        pass
    # The busy member now takes the assignment that has waited for it.
    busy.poll()
    share(busy, newcomer)
    busy.consumer.close()
    newcomer.consumer.close()
    print("ok      the partitions of a busy member went to another member only after it had released them")


def main():
    binary = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home, Nodes(pathlib.Path(home), 1) as nodes:
        # A member sends nine heartbeats per session.
        settings = [f"cluster.groups.consumer_session_timeout_ms={9000 * HEARTBEAT_S}"]
        check(nodes.launch(1, binary, settings))


if __name__ == "__main__":
    main()
