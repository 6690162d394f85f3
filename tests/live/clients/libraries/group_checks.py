"""Takes the members of one client through the life of a group: group_checks.py BOOTSTRAP CLIENT

Each member is a process of `group_member.py` or `group_member.js`, so that it can be killed.
"""

import json
import pathlib
import subprocess
import sys
import threading

from confluent_kafka import Consumer, TopicPartition

from harness.common import RUN, Checks, messages, same
from harness.nodes import wait_for
from libraries.confluent_client import Adapter

BOOTSTRAP, CLIENT = sys.argv[1:]
HERE, PARTITIONS = pathlib.Path(__file__).parent, (0, 1)
checks, adapter, processes = Checks(CLIENT), Adapter(BOOTSTRAP), []


class Member:
    def __init__(self, name, *instance):
        program = ["node", HERE / "group_member.js"] if CLIENT == "kafkajs" else [sys.executable, HERE / "group_member.py", CLIENT]
        self.process = subprocess.Popen([*program, BOOTSTRAP, name, *instance], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        processes.append(self.process)
        self.assigned, self.offsets, self.rebalances, self.done = [], ([], []), 0, threading.Semaphore(0)
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        for event, *details in map(json.loads, self.process.stdout):
            if event == "polled":
                self.assigned, records = details
                for partition, offset in records:
                    self.offsets[partition].append(offset)
            elif event == "rebalance":
                self.rebalances += 1
            else:
                self.done.release()

    def do(self, command):
        self.process.stdin.write(f"{command}\n".encode())
        self.process.stdin.flush()
        self.done.acquire()

    def reads(self, partition, expected):
        """Checks the offsets that the member reads next."""
        found = self.offsets[partition]
        wait_for("the records", lambda: len(found) >= len(expected))
        same(found, expected, "offsets")
        found.clear()

    def leave(self):
        self.process.stdin.close()
        assert self.process.wait() == 0, "the member did not end in order"


def share(*members):
    def is_shared():
        # Other threads replace the assignments, so both conditions use one reading of them.
        shares = [member.assigned for member in members]
        return all(shares) and sorted(sum(shares, [])) == list(PARTITIONS)

    wait_for("each member to have its share", is_shared)


def produce(name):
    for partition in PARTITIONS:
        adapter.produce(name, messages(5), partition=partition)


name = f"{CLIENT}-{RUN}-members"
observer = Consumer(adapter.servers | {"group.id": name})
committed = lambda: [each.offset for each in observer.committed([TopicPartition(name, p) for p in PARTITIONS], 60)]

with checks.check("subscribe, and commit synchronously"):
    adapter.create_topic(name, len(PARTITIONS), {})
    produce(name)
    first = Member(name)
    for partition in PARTITIONS:
        first.reads(partition, range(5))
    first.do("commit")
    same(committed(), [5, 5], "offsets")

with checks.check("seek, pause and resume, and commit asynchronously"):
    first.do("seek")
    first.reads(0, range(2, 5))
    first.do("pause")
    produce(name)
    first.reads(1, range(5, 10))
    first.reads(0, [])
    first.do("resume")
    first.reads(0, range(5, 10))
    first.do("commit-async")
    wait_for("the commit", lambda: committed() == [10, 10])

with checks.check("the group rebalances when a member joins and leaves"):
    second = Member(name)
    share(first, second)
    second.leave()
    share(first)
    first.process.kill()
    third = Member(name)

# This runs while the session of the killed member runs out. KafkaJS has no static members.
if CLIENT != "kafkajs":
    with checks.check("a static member restarts without a rebalance"):
        static = f"{name}-static"
        adapter.create_topic(static, len(PARTITIONS), {})
        stays = Member(static, "stays")
        share(stays)
        restarts = Member(static, "restarts")
        share(stays, restarts)
        # The member has reported the last rebalance once it has read records that were produced afterwards.
        produce(static)
        stays.reads(stays.assigned[0], range(5))
        before = stays.rebalances
        restarts.leave()
        share(stays, Member(static, "restarts"))
        produce(static)
        stays.reads(stays.assigned[0], range(5, 10))
        assert stays.rebalances == before, "the other member took part in a rebalance"

with checks.check("another member takes over, at the last commit, from one that was killed"):
    share(third)
    produce(name)
    for partition in PARTITIONS:
        third.reads(partition, range(10, 15))

for process in processes:
    process.kill()
checks.finish()
