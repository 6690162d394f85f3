#!/usr/bin/env python3
"""Mirrors one Highwater into another: tests/live/clients/mirror/mirror_cases.py BINARY [CASE...]

  kills      nodes on both sides are killed under load; after a planned promotion each partition equals its source
  groups     groups move, and neither miss nor repeat a record; a local commit wins
  read_only  a copy follows its source and refuses changes until it is promoted; a forgotten producer strands it
  throttle   `status --watch` and the metrics show a backlog, until the throttle is lifted
  login      over TLS and SCRAM, the source refuses each right and changes its password
  garbage    the source stalls, is no broker, or damages batches

A CASE is a name or a pattern. Without one, all run.
"""

import contextlib
import json
import re
import socket
import struct
import subprocess
import threading

from access.secured import make_certificates
from confluent_kafka import KafkaError, TopicPartition
from confluent_kafka.admin import NewPartitions
from harness.case_runner import main, named
from harness.common import noise, read
from harness.nodes import free_addresses
from mirror.mirrors import (
    LOADED,
    PROMPT,
    Target,
    await_compaction,
    check_read_once,
    create_loaded,
    load,
    member,
)

ONE = [(1,)]
VALUE = b"a value that the proxy finds"


def write(fleet, topic, partition=0):
    fleet.write(fleet.producer(), topic, [(b"key", VALUE)] * 10, partition)


def kills(source):
    create_loaded(source)
    with Target(source, 3) as target:
        with load(source):
            await_compaction(source)
            target.mirror("create", "--topics", "*")
            target.await_progress()
            for topic in ("plain", "transactional"):
                leaders = {side: side.until("a leader", lambda side=side, at=f"{topic}:0": side.partitions()[at]["leader"]) for side in (source, target)}
                for side, n in leaders.items():
                    side.kill(n)
                target.await_progress()
                for side, n in leaders.items():
                    side.start(n)
                for side in leaders:
                    side.settle()
            target.kill(1, 2, 3)
            target.start(1, 2, 3)
        target.mirror("promote", "--topics", "*")
        target.settle()
        target.mirror("verify")
        for topic in LOADED:
            target.check_equal(topic, topic == "compacted")


def groups(source):
    source.create("orders", ONE * 2)
    readers = {"classic": [], "consumer": []}

    def consume_at(fleet):
        with contextlib.ExitStack() as members:
            for protocol, seen in readers.items():
                members.enter_context(member(fleet, protocol, "orders", seen))
            check_read_once(fleet, "orders", readers)

    with Target(source) as target:
        target.mirror("create", "--topics", "orders")
        for fleet in (source, target):
            for partition in (0, 1):
                write(source, "orders", partition)
            target.mirror("sync")
            consume_at(fleet)
        target.until("the count of groups", lambda: " copied)" in target.mirror("status"))
        target.mirror("promote", "--topics", "orders")
        write(target, "orders")
        consume_at(target)
        assert " copied)" not in (said := target.mirror("status")), said


def read_only(source):
    def await_refusal(what, code, ask):
        def is_refused():
            error = ask()
            assert error, f"a copy takes {what}"
            return error.code() == code

        target.until(f"the refusal of {what}", is_refused)

    def produce():
        errors, producer = [], target.producer({"enable.idempotence": False})
        producer.produce("copied", b"local", partition=0, on_delivery=lambda error, _: errors.append(error))
        target.until("an answer", lambda: producer.flush(1) == 0)
        return errors[0]

    def error_of(answers):
        (failure,) = (answer.exception() for answer in answers.values())
        return failure and failure.args[0]

    for topic in ("copied", "taken"):
        source.create(topic, ONE)
        write(source, topic)
    with Target(source) as target:
        target.create("taken", ONE)
        target.mirror("create", "--topics", "copied,taken")
        target.await_state("skipped", "taken")
        target.mirror("sync", "--topics", "copied")
        trim, grow = [TopicPartition("copied", 0, 5)], [NewPartitions("copied", 2)]
        await_refusal("a record", KafkaError.TOPIC_EXCEPTION, produce)
        await_refusal("DeleteRecords", KafkaError.TOPIC_EXCEPTION, lambda: error_of(target.admin.delete_records(trim)))
        await_refusal("a partition", KafkaError.INVALID_REQUEST, lambda: error_of(target.admin.create_partitions(grow)))
        target.refuses("mirror", "topic", "alter", "copied", "--set", "retention.ms=1")
        target.refuses("promote", "mirror", "delete", "old")

        source.admin.create_partitions(grow)["copied"].result()
        source.alter("copied", "retention.ms", 123_456_789)
        source.delete_before("copied", 5)
        writer = source.transactional("open")
        writer.begin_transaction()
        source.write(writer, "copied", [(None, VALUE)], 1)
        target.refuses("open transaction", "mirror", "promote", "old", "--topics", "copied", "--timeout", 2)
        source.retried(writer.commit_transaction)
        target.mirror("promote", "--topics", "copied")
        target.check_equal("copied")
        assert "123456789" in target.command("topic", "describe", "copied", "--json"), "a setting is not followed"

        for fleet in (target, source):
            write(fleet, "copied")
        target.await_state("stranded", "copied")
        target.refuses("stranded", "mirror", "status", "old")
        assert target.metric(1, "mirror_topics", mirror="old", state="stranded") == 1
        target.mirror("delete")
        assert [target.offset("copied"), target.offset("taken")] == [20, 0]


def throttle(source):
    """At its throttle the backlog would take half an hour."""
    source.create("backlog", ONE)
    producer = source.producer({"batch.num.messages": 2})
    source.write(producer, "backlog", [(None, noise(1000))] * 2000, batch=2000)
    with Target(source) as target, (shown := target.home / "watch").open("w") as out:
        target.mirror("create", "--topics", "backlog", "--throttle", "1KiB")
        target.await_state("copying", "backlog")
        words = [target.binary, "mirror", "status", "old", "--watch", "--admin", f"127.0.0.1:{target.nodes[1].admin}"]
        watch = subprocess.Popen([*words, "--timeout", str(int(target.patience_s))], stdout=out, stderr=out)
        lag = lambda unit: target.metric(1, f"mirror_lag_{unit}", mirror="old", topic="backlog")
        try:
            target.until("the time left", lambda: re.search(r"% of 2,?000 records copied; [\d:]+ left", shown.read_text()))
            target.until("the lag in the metrics", lambda: 0 < lag("records") < 2000 and lag("seconds") > 0)
            assert watch.poll() is None, f"the watch ends before the backlog: {shown.read_text()}"
            target.mirror("create", "--topics", "backlog")
            assert watch.wait(target.patience_s) == 0, shown.read_text()
        finally:
            watch.kill()
        target.until("no lag in the metrics", lambda: lag("records") == lag("seconds") == 0)
        target.check_equal("backlog")


def add_listener(source, listener, *settings):
    """Gives the mirror a listener of its own, so that the test's clients are not troubled."""
    listeners = {"PLAINTEXT": {"addr": source.servers}, "MIRROR": listener}
    source.stop(1)
    source.nodes[1].command += [f"--set={setting}" for setting in (f"kafka.listeners={json.dumps(listeners)}", *settings)]
    source.start(1)
    source.until("the source to be ready", source.nodes[1].is_ready)


def check_trouble(target, cause):
    """The status names the cause, and local producers go on."""
    write(target.source, "copied")
    target.await_status(f"the cause `{cause}`", lambda error, topics: re.search(cause, f"{error} {topics['copied']['reason']}"))
    write(target, "local")


def check_recovery(target):
    target.mirror("sync")
    target.await_status("the trouble to end", lambda error, topics: not error and not topics["copied"]["reason"])


def login(source):
    (address,), home = free_addresses(1), source.home
    make_certificates(home)
    listener = {"addr": address, "protocol": "SASL_SSL", "cert_file": f"{home}/node.pem", "key_file": f"{home}/node.pem"}
    source.create("copied", ONE)
    add_listener(source, listener, "security.acl.enabled=true", "security.superusers=ANONYMOUS")
    rights = {"Read|may not read": ("read", "--topic", "copied"), "DescribeConfigs": ("describe-configs", "--topic", "copied")}
    rights["Describe on"] = ("describe", "--group", "*")
    acl = lambda verb, right: source.command("acl", verb, "--principal", "reader", "--operation", *right)

    def set_password(password):
        (home / "password").write_text(password)
        source.command("user", "create", "reader", "--replace", "--new-password-file", home / "password")

    set_password("first-secret-word")
    for right in rights.values():
        acl("create", right)
    with Target(source) as target:
        target.create("local", ONE)
        target.reach(bootstrap=address, tls_ca="../ca.crt", user="reader", password_file="password")
        (password := target.home / "password").write_text("wrong-secret-word\n")
        target.refuses("password", "mirror", "create", "old", "--topics", "copied")
        target.refuses("there is no mirror", "mirror", "status", "old")
        password.write_text("first-secret-word\n")
        target.mirror("create", "--topics", "copied")
        check_recovery(target)
        for cause, right in rights.items():
            acl("delete", (*right, "--execute"))
            check_trouble(target, cause)
            acl("create", right)
            check_recovery(target)
        set_password("second-secret-word")
        # Open connections keep their login.
        source.stop(1)
        source.start(1)
        check_trouble(target, "password")
        target.until("the problem in the metrics", lambda: target.metric(1, "mirror_has_problem", mirror="old"))
        said = target.run("mirror", "status", "old")[2]
        password.write_text("second-secret-word\n")
        check_recovery(target)
        target.check_equal("copied")
        assert "secret-word" not in said + (target.home / "node-1.log").read_text(), "a password is shown"


class Proxy:
    """Passes requests on to `upstream`, and sends back what `spoil` makes of each answer."""

    def __init__(self, upstream):
        self.upstream, self.spoil = tuple(upstream.split(":")), bytes
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            threading.Thread(target=self.serve, args=self.listener.accept()[:1], daemon=True).start()

    def serve(self, client):
        def frame(link):
            size = read(link, 4)
            return size + read(link, *struct.unpack(">i", size))

        with contextlib.suppress(OSError, AssertionError), client, socket.create_connection(self.upstream) as server:
            while True:
                server.sendall(frame(client))
                answer = frame(server)
                client.sendall(self.spoil(answer))


SPOILS = {
    "batch of copied/0 that is damaged": lambda answer: answer.replace(VALUE, VALUE.upper()),
    "protocol: an answer of": lambda _: b"HTTP/1.1 400 Bad Request\r\n\r\n",
    "does not speak Kafka's protocol": lambda answer: answer[:8] + noise(len(answer) - 8),
    "did not answer in time": lambda answer: answer[:-1],
}


def garbage(source):
    (address,) = free_addresses(1)
    proxy = Proxy(address)
    add_listener(source, {"addr": address, "advertised": proxy.address, "protocol": "PLAINTEXT"})
    source.create("copied", ONE)
    with Target(source) as target:
        target.create("local", ONE)
        target.reach(bootstrap=proxy.address)
        target.mirror("create", "--topics", "copied")
        check_recovery(target)
        for cause, spoil in SPOILS.items():
            proxy.spoil = spoil
            check_trouble(target, cause)
            proxy.spoil = bytes
            check_recovery(target)
        target.check_equal("copied")


SINGLE = {"count": 1, "settings": PROMPT}
DEFAULT = [({}, named(kills)), (SINGLE, named(groups, read_only, throttle)), (SINGLE, named(login)), (SINGLE, named(garbage))]

if __name__ == "__main__":
    main(__doc__, DEFAULT, [], alone=())
