#!/usr/bin/env python3
"""Delays, retries, dead letters and tenants on one small node: queue_cases.py BINARY [CASE...] [--from RELEASE]

With --from, it checks instead that this binary and an older one with queues can take turns on one data directory.
"""

import argparse
import contextlib
import json
import math
import pathlib
import re
import subprocess
import tempfile
import time

from confluent_kafka import (
    AcknowledgeType,
    Consumer,
    Producer,
    ShareConsumer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient
from harness.common import Checks
from harness.nodes import Node, free_ports, wait_for

ACCEPT, RELEASE, REJECT = AcknowledgeType.ACCEPT, AcknowledgeType.RELEASE, AcknowledgeType.REJECT
TIMED, DAY_S = "highwater.share.deliver.at.enable=true", 86_400
LETTERS, COPIES = "errors.deadletterqueue.topic.name", "errors.deadletterqueue.copy.record.enable=true"
DENIED = "not allowed|not authorized"


class Broker:
    """A node whose clients are superusers, unless they log in."""

    def __init__(self, binary, home):
        plain, self.login = (f"127.0.0.1:{port}" for port in free_ports(2))
        settings = ["memory_bytes=256MiB", "cores.shard_count=1", "security.superusers=ANONYMOUS", "log.level=info"]
        settings += ["security.acl.enabled=true", "security.acl.allow_if_no_acl=true"]
        settings += [f"kafka.listeners={{PLAINTEXT: {{addr: '{plain}'}}, SASL_PLAINTEXT: {{addr: '{self.login}'}}}}"]
        self.binary, self.home, self.node = binary, home, Node(binary, home, settings=settings)
        self.servers = {"bootstrap.servers": plain, "log_level": 0}

    def restart(self, binary):
        self.node.stop()
        self.binary = self.node.command[0] = binary
        self.node.start()
        wait_for("the node", self.node.is_ready)

    def run(self, words, user=None, refusal=None):
        access = [self.login, "--user", user, "--password-file", self.home / user] if user else [self.servers["bootstrap.servers"]]
        done = subprocess.run([self.binary, *words.split(), "--json", "-b", *access], text=True, capture_output=True, check=False)
        assert done.returncode and re.search(refusal, done.stderr) if refusal else not done.returncode, (words, done.stderr)
        return None if refusal else json.loads(done.stdout)

    def add_user(self, name, *rights):
        (self.home / name).write_text(self.run(f"user create {name}")["password"])
        for right in rights:
            self.run(f"acl create --principal {name} --operation {right}")

    def queue(self, *settings, partitions=1, groups="g"):
        self.run(f"topic create jobs --partitions {partitions} --config highwater.durability=replicated")
        for group in groups:
            always = ("share.auto.offset.reset=earliest", "share.record.lock.duration.ms=600000")
            self.run(" --set ".join((f"group alter {group}", *always, *settings)))

    def letters_topic(self, name="dlq.g", more=""):
        self.run(f"topic create {name} --partitions 1 --config errors.deadletterqueue.group.enable=true {more}")

    def send(self, jobs, batch=1000):
        """Sends `(value, time)` pairs."""
        producer = Producer(self.servers | {"batch.num.messages": batch, "queue.buffering.max.messages": 0})
        for value, due in jobs:
            producer.produce("jobs", value, headers={"highwater-deliver-at": str(int(due * 1000))})
        producer.flush()

    def worker(self, records=500, group="g", **more):
        settings = {"group.id": group, "share.acknowledgement.mode": "explicit", "max.poll.records": records}
        worker = ShareConsumer(self.servers | settings | more)
        worker.subscribe(["jobs"])
        return worker

    def work(self, count, verdict=ACCEPT, records=500):
        with self.worker(records) as worker:
            return take(worker, count, verdict)

    def status(self):
        return self.run("group describe g")[0]["partitions"][0]

    def reject(self, values):
        self.send((value, 0) for value in values)
        self.work(len(values), REJECT)
        wait_for("the letters", lambda: self.status()["lag"] == 0)

    def log(self):
        return pathlib.Path(self.node.log.name).read_text()


def same(found, expected):
    assert found == expected, f"found {found}, expected {expected}"


def take(worker, count, verdict=ACCEPT, may_be_early=False):
    values = []
    while len(values) < count:
        for job in wait_for("jobs", lambda: worker.poll(0.1)):
            assert not job.error(), job.error()
            due_ms = int(dict(job.headers() or ()).get("highwater-deliver-at", 0))
            assert may_be_early or due_ms <= time.time() * 1000, "a job is early"
            worker.acknowledge(job, verdict)
            values.append(job.value())
        assert not any(worker.commit_sync().values())
    return values


def delayed_jobs_hold_up_no_others(broker):
    broker.queue(TIMED)
    broker.send([(b"now", 0), (b"tomorrow", time.time() + DAY_S)] * 35_000, batch=1)
    same(set(broker.work(35_000)), {b"now"})


def many_queues_keep_to_the_memory(broker):
    broker.queue(partitions=200, groups="abc")
    producer = Producer(broker.servers | {"compression.type": "zstd", "linger.ms": 5000})
    for partition in range(200):
        for _ in range(90):
            producer.produce("jobs", b"%-9900d" % partition, partition=partition)
        producer.flush()
    with contextlib.ExitStack() as stack:
        workers = [(stack.enter_context(broker.worker(10, group)), set()) for group in "abc"]
        while any(len(partitions) < 200 for _, partitions in workers):
            for worker, partitions in workers:
                partitions.update(map(int, take(worker, int(len(partitions) < 200))))
    peak = pathlib.Path(f"/proc/{broker.node.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]
    assert int(peak) < 256 << 10, f"{peak} KiB"


def deleted_jobs_do_not_come_and_are_reported(broker):
    broker.queue(TIMED)
    broker.send([(b"deleted", 0), (b"deleted", time.time() + DAY_S)] * 500 + [(b"kept", 0)])
    admin = AdminClient(broker.servers)
    with broker.worker(1) as worker:
        take(worker, 1)
        next(iter(admin.delete_records([TopicPartition("jobs", 0, 1000)]).values())).result()
        late = list(iter(lambda: take(worker, 1), [b"kept"]))
    assert len(late) <= 1, f"{len(late)} came, and only one can have been on its way"
    same(broker.status()["expired"], 999 - len(late))
    same(broker.node.metric("queue_expired_records_total"), [999 - len(late)])
    wait_for("the warning", lambda: "to 999 expired" in broker.log())


def letters_of_an_earlier_topic_put_nothing_back(broker):
    broker.letters_topic()
    broker.queue(f"{LETTERS}=dlq.g")
    broker.reject([b"old"] * 3)
    admin = AdminClient(broker.servers)
    admin.delete_topics(["jobs"])["jobs"].result()
    broker.queue()
    broker.send([(b"new", 0)] * 3)
    broker.work(3)
    same(broker.run("group redrive g"), {"group": "g", "put_back": 0, "gone": 3})


def due_jobs_come_before_newer_ones(broker):
    broker.queue(TIMED)
    due = time.time() + 5
    broker.send([(b"now", 0)] + [(b"due", due)] * 14_000)
    with broker.worker(100) as worker:
        before = take(worker, 1)
        time.sleep(max(0, due - time.time()))
        broker.send([(b"newer", 0)] * 40_000)
        same((before + take(worker, 30_000)).count(b"due"), 14_000)


def only_a_letter_that_is_too_large_loses_its_copy(broker):
    broker.letters_topic(more="--config max.message.bytes=16000")
    broker.queue(f"{LETTERS}=dlq.g", COPIES)
    values = [b"%-1000d" % n for n in range(40)]
    broker.reject([*values[:20], b"x" * 20_000, *values[20:]])
    with contextlib.closing(Consumer(broker.servers | {"group.id": "reader", "enable.auto.commit": False})) as reader:
        reader.assign([TopicPartition("dlq.g", 0, 0)])
        same([letter.value() and int(letter.value()) for letter in reader.consume(41, 120)], [*range(20), None, *range(20, 40)])


def a_backoff_ends_on_time_after_a_workers_restart(broker):
    broker.queue("highwater.share.retry.backoff.ms=1000")
    broker.send((b"%d" % n, 0) for n in range(500))
    broker.work(1, records=1)
    # The queue drops what it has read ahead.
    time.sleep(2.5)
    with broker.worker(1) as worker:
        (released,) = take(worker, 1, RELEASE)
        time.sleep(1.1)
        assert released in take(worker, 3)


def a_fetch_waits_for_its_minimum(broker):
    broker.queue()
    with broker.worker(**{"fetch.min.bytes": 5000, "fetch.wait.max.ms": 50_000}) as worker:
        for count in (1, 2):
            broker.send([(b"small", 0)])
            while sum(broker.node.metric("queue_in_flight_records")) < count:
                assert not worker.poll(0.1)
        broker.send([(b"x" * 5000, 0)])
        same(len(take(worker, 1)), 3)


def dead_letters_stay_within_the_rights_of_who_asked_for_them(broker):
    broker.add_user("ann", "all --topic jobs --topic dlq.ann")
    broker.add_user("bob", "all --topic dlq.bob")
    for name in ("dlq.ann", "dlq.bob"):
        broker.letters_topic(name)
    broker.queue(COPIES)
    broker.run(f"group alter g --set {LETTERS}=dlq.ann", "bob", refusal="`write` on the topic")
    # The group has no topic yet, so only its leaders can find that out.
    broker.run(f"group alter g --set {LETTERS}=dlq.bob", "bob")
    broker.send([(b"secret", 0)])
    broker.work(1, REJECT)
    wait_for("the reason", lambda: "`read` on the topic jobs" in str(broker.status()["problems"]))
    broker.run(f"group alter g --set {LETTERS}=dlq.bob", "bob", refusal="`read` on the topic")
    broker.run("group alter g --set highwater.dead.letters.owner=ann", "bob", refusal="no setting")
    broker.run(f"group alter g --set {LETTERS}=dlq.ann", "ann")
    wait_for("the letter", lambda: broker.status()["lag"] == 0)
    broker.run(f"group alter g --set {COPIES}", "bob", refusal="`write` on the topic")
    broker.run("acl create --principal ann --operation write --topic dlq.ann --deny")
    broker.send([(b"secret", 0)])
    broker.work(1, REJECT)
    wait_for("the reason", lambda: "`write` on the topic dlq.ann" in str(broker.status()["problems"]))


def a_topics_acls_cover_its_ledger(broker):
    broker.add_user("ann", "all --topic jobs")
    broker.add_user("bob")
    broker.queue()
    broker.reject([b"job"])
    (ledger,) = (topic["name"] for topic in broker.run("topic list", "ann") if "queues" in topic["name"])
    assert ledger not in str(broker.run("topic list", "bob")), "the ledger is listed"
    broker.run(f"topic describe {ledger}", "bob", refusal=DENIED)
    broker.run(f"topic alter {ledger} --set segment.bytes=2000000", "bob", refusal=DENIED)


def a_refused_redrive_does_nothing_and_an_allowed_one_logs_no_denial(broker):
    broker.letters_topic()
    broker.queue(f"{LETTERS}=dlq.g")
    broker.reject([b"job"])
    rights = ["read --group g.redrive", "read --group g", "describe-configs --group g", "read --topic jobs", "read --topic dlq.g"]
    broker.add_user("ann", *rights)
    for at in range(len(rights)):
        broker.add_user(f"user{at}", "describe --group g.redrive", *rights[:at], *rights[at + 1 :])
        broker.run("group redrive g", f"user{at}", refusal=DENIED)
        same(broker.status()["lag"], 0)
    same(broker.run("group redrive g", "ann")["put_back"], 1)
    broker.node.stop()
    assert 'to "User:user0"' in broker.log() and 'to "User:ann"' not in broker.log(), broker.log()


def switching_times_off_frees_the_jobs_and_switching_them_on_holds_all(broker):
    broker.queue(TIMED)
    in_microseconds = [(b"freed", time.time() * 1000)] * 10_000
    broker.send([*in_microseconds, (b"now", 0)])
    same(broker.work(1), [b"now"])
    broker.run(f"group alter g --set {TIMED.replace('true', 'false')}")
    with broker.worker() as worker:
        same(len(take(worker, 10_000, may_be_early=True)), 10_000)
    broker.send([(b"now", 0)] * 10 + [(b"tomorrow", time.time() + DAY_S)] * 100 + [(b"last", 0)])
    broker.work(1, records=1)
    broker.run(f"group alter g --set {TIMED}")
    with broker.worker() as worker:
        while b"last" not in take(worker, 1):
            pass
    same(broker.status()["delayed"], 100)


def an_idle_ledger_shrinks_after_a_group_is_deleted(broker):
    def ledger_bytes():
        files = broker.home.glob("node-1/partitions/*/*.log")
        with contextlib.suppress(FileNotFoundError):
            return sum(file.stat().st_size for file in files if jobs_id not in file.parent.name.replace("-", ""))
        return math.inf

    broker.queue(TIMED, groups="gh")
    broker.send([(b"small", time.time() + DAY_S)] * 10_000 + [(b"now", 0)])
    broker.work(1)
    (jobs_id,) = (topic["name"].split("_")[-1] for topic in broker.run("topic list") if "queues" in topic["name"])
    broker.send([(b"x" * 2000, time.time() + DAY_S)] * 15_000 + [(b"now", 0)], batch=100)
    with broker.worker(group="h") as worker:
        take(worker, 2)
    # Its files are written only when the journal is moved.
    broker.restart(broker.binary)
    assert ledger_bytes() > 25 << 20
    broker.run("group delete h")
    wait_for("the trim", lambda: ledger_bytes() < 12 << 20)
    same(broker.status()["delayed"], 10_000)


def aborted_jobs_do_not_expire(broker):
    broker.queue("share.isolation.level=read_committed")
    broker.reject([b"job"])
    producer = Producer(broker.servers | {"transactional.id": "t"})
    producer.init_transactions()
    producer.begin_transaction()
    for _ in range(500):
        producer.produce("jobs", b"aborted")
    producer.flush()
    producer.abort_transaction()
    wait_for("the group to pass them", lambda: broker.status()["start_offset"] == 502)
    admin = AdminClient(broker.servers)
    next(iter(admin.delete_records([TopicPartition("jobs", 0, 502)]).values())).result()
    same((broker.status()["expired"], broker.status()["problems"]), (0, []))


def a_topic_that_is_made_again_is_consumed_whole(broker):
    broker.run("topic create jobs --partitions 1")
    admin = AdminClient(broker.servers)
    with broker.worker() as worker:
        wait_for("the group", lambda: worker.poll(0.1) or broker.node.metric("queue_waiting_records"))
        admin.delete_topics(["jobs"])["jobs"].result()
        broker.run("topic create jobs --partitions 1")
        broker.send((b"%d" % n, 0) for n in range(100))
        wait_for("the new topic", lambda: broker.run("group describe g")[0]["partitions"])
        same(broker.status()["start_offset"], 0)
        same(len(take(worker, 100)), 100)


def take_turns(broker, new):
    """The node runs the older release at first."""
    old, values = broker.binary, [b"%d" % n for n in range(20_000)]
    broker.letters_topic()
    broker.queue(TIMED, f"{LETTERS}=dlq.g", "highwater.share.retry.backoff.ms=900000")
    broker.reject([b"dead"])
    for binary in (new, old):
        broker.send([(b"rests", 0), (b"tomorrow", time.time() + DAY_S)])
        same(broker.work(1, RELEASE), [b"rests"])
        broker.restart(binary)
    due = time.time() + 8
    broker.send([(b"tomorrow", due + DAY_S)] * 10_000 + [(value, due + int(value) % 50 / 10) for value in values] + [(b"now", 0)])
    before = broker.work(1)
    broker.restart(new)
    same(broker.run("group redrive g")["put_back"], 1)
    assert sorted(before + broker.work(20_002 - len(before))) == sorted([*values, b"now", b"dead"])
    broker.restart(new)
    wait_for("the status", lambda: broker.status().get("delayed") == 10_004)


CASES = (
    delayed_jobs_hold_up_no_others,
    many_queues_keep_to_the_memory,
    deleted_jobs_do_not_come_and_are_reported,
    letters_of_an_earlier_topic_put_nothing_back,
    due_jobs_come_before_newer_ones,
    only_a_letter_that_is_too_large_loses_its_copy,
    a_backoff_ends_on_time_after_a_workers_restart,
    dead_letters_stay_within_the_rights_of_who_asked_for_them,
    a_topics_acls_cover_its_ledger,
    a_refused_redrive_does_nothing_and_an_allowed_one_logs_no_denial,
    a_fetch_waits_for_its_minimum,
    switching_times_off_frees_the_jobs_and_switching_them_on_holds_all,
    an_idle_ledger_shrinks_after_a_group_is_deleted,
    aborted_jobs_do_not_expire,
    a_topic_that_is_made_again_is_consumed_whole,
)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("cases", nargs="*", help="parts of their names")
    parser.add_argument("--from", dest="release")
    options, checks = parser.parse_args(), Checks("queues")
    cases = {case.__name__: case for case in CASES if any(part in case.__name__ for part in options.cases or [""])}
    if options.release:
        cases = {"releases take turns": lambda broker: take_turns(broker, options.binary)}
    for name, case in cases.items():
        with checks.check(name.replace("_", " ")), tempfile.TemporaryDirectory(prefix="highwater-queues-") as home:
            broker = Broker(options.release or options.binary, pathlib.Path(home))
            try:
                wait_for("the node", broker.node.is_ready)
                case(broker)
            finally:
                broker.node.process.kill()
                broker.node.process.wait()
    checks.finish()


if __name__ == "__main__":
    main()
