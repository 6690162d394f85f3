#!/usr/bin/env python3
"""Consumer groups whose members and nodes are killed, paused, cut off and stopped all the time. Needs root:
tests/live/clients/groups/torture.py BINARY [--groups N] [--seconds N] [--seed N]

The members are processes with librdkafka: eager, cooperative, static and `group.protocol=consumer`. Fails when two members
had a partition at once by their own word, when a committed offset went back, when a record was not read, when it was read
again although its commit had succeeded, or when a group does not settle after the last fault.

A member owns a partition from its assign callback to the end of its revoke callback, but no longer than its session. The callback
alone can come too late: librdkafka cannot call it while the process is paused or blocked in a commit. So a member reports when it
sent each commit that succeeded, and its ownership ends one session timeout after the last of these.

With `group.protocol=consumer` only heartbeats renew a session, and the client does not report them. If a successful commit is sent 1 to 3 s
after another one has succeeded, a heartbeat lies between them, so the session counts from that success. A lone commit proves only its
own moment.
"""

import argparse
import collections
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback

from confluent_kafka import Consumer, ConsumerGroupState, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.network import Network
from harness.nodes import DEFAULT_TIMEOUTS, PATIENCE_S, Nodes, wait_for
from harness.fleet import create_topic

TOPIC, PARTITIONS, MEMBERS_MAX, RECORDS_PER_SECOND = "tortured", 6, 8, 3
# The session timeout of all members.
SESSION_S = 6
# The processes of all members.
PROCESSES = []
# A group is empty when all of its members were fenced or hang.
SETTLED = (ConsumerGroupState.STABLE, ConsumerGroupState.EMPTY)
KINDS = {
    "eager": {"partition.assignment.strategy": "range,roundrobin"},
    "cooperative": {"partition.assignment.strategy": "cooperative-sticky"},
    "static": {"partition.assignment.strategy": "range"},
    "consumer": {"group.protocol": "consumer"},
}


def member(servers, group, kind, name):
    """Reads records and commits each one. Writes a line for each assignment, revocation, record and error."""
    ends, has, done = [], set(), {}
    signal.signal(signal.SIGTERM, lambda *_: ends.append(True))

    def say(what, partition, offset=0, at=None):
        os.write(1, f"{at or time.monotonic()} {what} {partition} {offset}\n".encode())

    def end_if_fenced(error):
        # librdkafka drops its member id when its session times out. A static member's next request is then fenced, which is fatal.
        if error.fatal() or error.code() == KafkaError._FATAL:
            for partition in has:
                say("gives", partition)
            os._exit(1)

    def commit():
        """Commits what was read."""
        if not done:
            return
        try:
            sent = time.monotonic()
            consumer.commit(offsets=[TopicPartition(TOPIC, p, at) for p, at in done.items()], asynchronous=False)
            say("confirmed", -1, at=sent)
            for partition, offset in done.items():
                say("committed", partition, offset)
            done.clear()
        except KafkaException as why:
            end_if_fenced(why.args[0])
            # Otherwise it is tried again: the coordinator may have moved, or somebody else has the partition and reads on.

    def on_assign(_consumer, partitions):
        for each in partitions:
            has.add(each.partition)
            say("has", each.partition)

    def on_revoke(_consumer, partitions):
        commit()
        on_lost(_consumer, partitions)

    def on_lost(_consumer, partitions):
        for each in partitions:
            done.pop(each.partition, None)
            has.discard(each.partition)
            say("gives", each.partition)

    settings = {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "earliest"} | KINDS[kind]
    settings |= {"fetch.wait.max.ms": 1500, "enable.metrics.push": False}
    if kind != "consumer":
        settings |= {"session.timeout.ms": SESSION_S * 1000, "heartbeat.interval.ms": 1000}
    if kind == "static":
        settings |= {"group.instance.id": name}
    consumer, parent = Consumer(servers | settings), os.getppid()
    # No session can have begun earlier.
    say("confirmed", -1)
    consumer.subscribe([TOPIC], on_assign=on_assign, on_revoke=on_revoke, on_lost=on_lost)
    while not ends and os.getppid() == parent:
        message = consumer.poll(1)
        if message is not None and message.error():
            say("error", -1, message.error().code())
            end_if_fenced(message.error())
        elif message is not None:
            say("read", message.partition(), message.offset())
            done[message.partition()] = message.offset() + 1
        commit()
    if os.getppid() != parent:
        # There is nobody to say goodbye to.
        os._exit(1)
    consumer.close()


class Member:
    def __init__(self, log, servers, group, kind, name):
        self.log, self.group, self.name = log, group, name
        command = [sys.executable, __file__, "--member", servers, group, kind, name]
        with log.open("wb") as out:
            self.process = subprocess.Popen(command, stdout=out)
        PROCESSES.append(self.process)
        self.commits_renew = kind != "consumer"
        self.ended, self.hung = None, False

    def end(self, how):
        self.process.send_signal(how)
        if how == signal.SIGKILL:
            self.ended = time.monotonic()
        try:
            self.process.wait(PATIENCE_S)
        except subprocess.TimeoutExpired:
            # librdkafka may find no broker any more when several went and came: "no broker available for coordinator query".
            self.hung = True
            self.process.kill()
            self.process.wait()
        self.ended = self.ended or time.monotonic()

    def is_alive(self):
        if self.ended is None and self.process.poll() is not None:
            self.ended = time.monotonic()
        return self.ended is None

    def pause(self, seconds):
        self.process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self.process.send_signal(signal.SIGCONT)

    def words(self):
        for line in self.log.read_text().splitlines():
            at, what, partition, offset = line.split()
            yield float(at), what, int(partition), int(offset)

    def times(self):
        """When the member had a partition, as (partition, from, until). The time is empty if no session is known to cover it."""
        has, session_end, successes = {}, 0, collections.deque(maxlen=100)
        for at, what, partition, _ in self.words():
            if what == "confirmed":
                in_touch = [before for before in successes if 1 <= at - before <= SESSION_S / 2]
                renewed = at if self.commits_renew or not session_end else max(in_touch, default=0)
                session_end = max(session_end, at, renewed + SESSION_S)
            elif what == "committed":
                successes.append(at)
            elif what == "has":
                has[partition] = at
            elif what == "gives" and partition in has:
                yield partition, has.pop(partition), min(at, session_end)
        yield from ((partition, since, min(self.ended, session_end)) for partition, since in has.items())


class Groups:
    """The members of all groups, and what happens to them."""

    def __init__(self, home, servers, count, dice):
        self.home, self.servers, self.dice = home, servers, dice
        kinds = list(KINDS)
        self.kinds = {f"{kinds[n % len(kinds)]}-{n}": kinds[n % len(kinds)] for n in range(count)}
        self.alive, self.all = {group: [] for group in self.kinds}, []
        for group in self.kinds:
            self.add(group)
            self.add(group)

    def add(self, group):
        # A static member has the name of one that is gone, and gets its partitions if it comes back soon.
        taken = {each.name for each in self.alive[group]}
        name = next(name for n in range(MEMBERS_MAX) if (name := f"{group}-{n}") not in taken)
        made = Member(self.home / f"{group}-{len(self.all)}.log", self.servers, group, self.kinds[group], name)
        self.all.append(made)
        self.alive[group].append(made)

    def disturb(self):
        group = self.dice.choice(list(self.kinds))
        alive = self.alive[group] = [each for each in self.alive[group] if each.is_alive()]
        what = self.dice.choice(["join", "join", "leave", "kill", "pause"])
        if what == "join" or len(alive) < 2:
            if len(alive) < MEMBERS_MAX:
                self.add(group)
        elif what == "pause":
            self.dice.choice(alive).pause(self.dice.choice([0.5, 3, 9]))
        else:
            alive.pop(self.dice.randrange(len(alive))).end(signal.SIGTERM if what == "leave" else signal.SIGKILL)


def disturb(node, network, dice):
    what = dice.choice(["kill", "pause", "cut", "stop"])
    if what == "cut":
        network.cut_off(node.host, True)
        time.sleep(dice.choice([0.3, 2, 8]))
        network.cut_off(node.host, False)
        return what
    if what == "pause":
        node.process.send_signal(signal.SIGSTOP)
        time.sleep(dice.choice([0.3, 2, 8]))
        node.process.send_signal(signal.SIGCONT)
        return what
    if what == "kill":
        node.process.kill()
        node.process.wait()
    else:
        node.stop()
    node.start()
    wait_for("a node to be ready again", node.is_ready)
    return what


def committed(readers):
    """The committed offsets of all groups, as far as their coordinators answer."""
    found, asked = {}, [TopicPartition(TOPIC, partition) for partition in range(PARTITIONS)]
    for group, reader in readers.items():
        try:
            found |= {(group, each.partition): each.offset for each in reader.committed(asked, 5) if each.offset >= 0}
        except KafkaException:
            pass
    return found


def check_owners(groups):
    """Returns how many assignments were checked, and how many ended before a commit confirmed the member's session."""
    times, unconfirmed = collections.defaultdict(list), 0
    for each in groups.all:
        for partition, since, until in each.times():
            if since < until:
                times[each.group, partition].append((since, until, each.log.name))
            else:
                unconfirmed += 1
    for (group, partition), owned in times.items():
        owned.sort()
        for (_, until, one), (since, _, other) in zip(owned, owned[1:]):
            assert until <= since, f"{group}: {one} and {other} both had partition {partition} for {until - since:.3f} s"
    return sum(map(len, times.values())), unconfirmed


def check_repeats(groups):
    """An owner reads no record that was committed before it got the partition."""
    words = sorted((at, what, p, offset, n) for n, each in enumerate(groups.all) for at, what, p, offset in each.words())
    top, floors = collections.Counter(), collections.Counter()
    for _, what, partition, offset, number in words:
        key = groups.all[number].group, partition
        if what == "committed":
            top[key] = max(top[key], offset)
        elif what == "has":
            floors[number, partition] = top[key]
        elif what == "read":
            assert offset >= floors[number, partition], f"{key}: {groups.all[number].log.name} read {offset} after its commit"


def torture(nodes, network, home, given):
    dice = random.Random(given.seed)
    # Without the client's lines about lost connections, which there must be.
    bootstrap = ",".join(f"{node.host}:{node.client}" for node in nodes)
    servers = {"bootstrap.servers": bootstrap, "log_level": 0}
    admin = AdminClient(servers)
    create_topic(admin, NewTopic(TOPIC, PARTITIONS, 3))
    goes_on, sent = [True], [0]

    def produce():
        producer = Producer(servers | {"enable.idempotence": True})
        while goes_on[0]:
            producer.produce(TOPIC, b"record", partition=sent[0] % PARTITIONS)
            sent[0] += 1
            producer.poll(0)
            time.sleep(1 / RECORDS_PER_SECOND)
        assert producer.flush(PATIENCE_S) == 0, "the producer did not end"

    went_back, reads = [], [0]

    def watch():
        latest = {}
        while goes_on[0]:
            for key, offset in committed(readers).items():
                if offset < latest.get(key, 0):
                    went_back.append(f"{key}: {latest[key]} -> {offset}")
                latest[key] = offset
            reads[0] += 1
            time.sleep(1)

    groups = Groups(home, bootstrap, given.groups, dice)
    # They belong to no group's members, since they subscribe to nothing.
    readers = {group: Consumer(servers | {"group.id": group}) for group in groups.kinds}
    threads = [threading.Thread(target=work, daemon=True) for work in (produce, watch)]
    for thread in threads:
        thread.start()
    end, faults = time.monotonic() + given.seconds, collections.Counter()
    next_node = time.monotonic() + 5
    while time.monotonic() < end:
        if time.monotonic() >= next_node:
            faults[disturb(dice.choice(nodes), network, dice)] += 1
            next_node = time.monotonic() + dice.uniform(5, 15)
        groups.disturb()
        time.sleep(dice.uniform(0, 1))

    last = time.monotonic()

    def are_stable(names):
        time.sleep(0.2)
        try:
            described = admin.describe_consumer_groups(names).values()
            return all(each.result(timeout=PATIENCE_S).state in SETTLED for each in described)
        except KafkaException:
            return False

    wait_for("all groups to be stable", lambda: are_stable(list(groups.kinds)))
    settled = time.monotonic() - last
    for group, alive in groups.alive.items():
        # A client that hangs may be the only one that is left.
        alive[:] = [each for each in alive if each.is_alive()]
        if len(alive) < MEMBERS_MAX:
            groups.add(group)
    goes_on[0] = False
    for thread in threads:
        thread.join()
    partitions = range(PARTITIONS)
    share = lambda partition: len(range(partition, sent[0], PARTITIONS))
    all_read = {(group, partition): share(partition) for group in groups.kinds for partition in partitions}
    try:
        wait_for("all records to be committed", lambda: time.sleep(0.5) or committed(readers) == all_read)
    except AssertionError:
        found = committed(readers)
        for key, count in all_read.items():
            if found.get(key) != count:
                print(f"{key}: committed up to {found.get(key)}, and {count} records were sent")
        raise
    for each in (each for each in groups.all if each.is_alive()):
        each.end(signal.SIGKILL)

    assert not went_back, f"committed offsets went back: {went_back[:5]}"
    seen = collections.defaultdict(collections.Counter)
    for each in groups.all:
        for _, what, partition, offset in each.words():
            if what == "read":
                seen[each.group, partition][offset] += 1
    for key, count in all_read.items():
        missing = set(range(count)) - set(seen[key])
        assert not missing, f"{key}: {len(missing)} of {count} records were not read, such as {min(missing)}"
    check_repeats(groups)
    owned, unconfirmed = check_owners(groups)
    again = sum(count - 1 for offsets in seen.values() for count in offsets.values())
    print(f"{len(groups.all)} members in {given.groups} groups; nodes: {dict(faults)}; {sent[0]} records, {again} read again")
    print(f"{sum(each.hung for each in groups.all)} clients hung when they were to end; {unconfirmed} assignments were never confirmed")
    print(f"ok      {owned} assignments, no partition had two owners, and no offset went back in {reads[0]} looks")
    print(f"ok      all groups were stable {settled:.1f} s after the last fault")
    print("ok      every record was read, and none again after its commit")


def main():
    if sys.argv[1] == "--member":
        return member({"bootstrap.servers": sys.argv[2], "log_level": 0}, *sys.argv[3:])
    arguments = argparse.ArgumentParser()
    arguments.add_argument("binary", type=os.path.abspath)
    arguments.add_argument("--groups", type=int, default=4)
    arguments.add_argument("--seconds", type=int, default=20)
    arguments.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000)
    given = arguments.parse_args()
    print(f"seed {given.seed}")
    home, network = pathlib.Path(tempfile.mkdtemp(dir=os.path.dirname(given.binary))), Network(3)
    print(f"after a failure, the logs are in {home}", flush=True)
    settings = [f"cluster.groups.consumer_session_timeout_ms={SESSION_S * 1000}"]
    cluster = Nodes(home, 3, DEFAULT_TIMEOUTS, network)
    status = 1
    try:
        torture(cluster.start(given.binary, settings), network, home, given)
        status = 0
    except BaseException:
        traceback.print_exc()
    cluster.kill()
    for process in PROCESSES:
        process.kill()
        process.wait()
    network.close()
    if status == 0:
        shutil.rmtree(home)
    sys.stdout.flush()
    # Clients that are closed after their nodes wait for minutes.
    os._exit(status)


if __name__ == "__main__":
    main()
