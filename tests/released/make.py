#!/usr/bin/env python3
"""Notes what a release promises, for the tests beside this file: tests/released/make.py BINARY RELEASE

Runs the release's binary and writes into the folder RELEASE: its flags, configuration keys, metrics and Kafka versions,
and data directories that it wrote, packed. Needs Python's confluent_kafka.
"""

import os
import pathlib
import re
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import urllib.request

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "live" / "clients"))

from confluent_kafka import Consumer, Producer, TopicPartition  # noqa: E402
from confluent_kafka.admin import (  # noqa: E402
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourceType,
)
from harness.nodes import PATIENCE_S, Node, wait_for  # noqa: E402

# Stored in the directories of clusters, so the tests have to use them too.
PEERS = [f"127.77.0.{number}:9093" for number in (1, 2, 3)]
SETTINGS = ("cluster.topic_defaults.retention_ms=none", "storage.journal_file_bytes=8MiB", "cores.shard_count=2")
WITH_ACLS = ("security.acl.enabled=true", "security.superusers=ANONYMOUS", "storage.checkpoint_bytes=16MiB")


def flags(binary, command=()):
    """Each subcommand with each of its flags."""
    text = subprocess.run([binary, *command, "--help"], check=True, capture_output=True, text=True).stdout
    for flag in sorted(set(re.findall(r"--[a-z][a-z-]+", text))):
        yield " ".join([*command, flag])
    listed = re.search(r"^Commands:\n((?:  .*\n|\n)+)", text, re.MULTILINE)
    for name in re.findall(r"^  ([a-z-]+)", listed[1], re.MULTILINE) if listed else ():
        if name != "help":
            yield from flags(binary, (*command, name))


def kafka_versions(port):
    """Each API with its lowest and highest version, as ApiVersions 0 tells them."""
    with socket.create_connection(("127.0.0.1", port)) as conn:
        request = struct.pack(">hhih", 18, 0, 1, -1)
        conn.sendall(struct.pack(">i", len(request)) + request)
        answer = conn.makefile("rb")
        body = answer.read(struct.unpack(">i", answer.read(4))[0])
    count = struct.unpack(">i", body[6:10])[0]
    return [struct.unpack(">hhh", body[10 + 6 * n : 16 + 6 * n]) for n in range(count)]


def metrics(node):
    """The name and type of each metric that the node serves."""
    text = urllib.request.urlopen(f"http://127.0.0.1:{node.admin}/metrics").read().decode()
    return set(re.findall(r"^# TYPE (\S+ \S+)", text, re.MULTILINE))


def done(futures):
    for future in futures.values():
        future.result(PATIENCE_S)


def produce(bootstrap, topic, records):
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    errors = []
    for partition, key, value in records:
        on_delivery = lambda error, _: errors.append(error) if error else None
        producer.produce(topic, value, key, partition=partition, on_delivery=on_delivery)
    if producer.flush(PATIENCE_S) or errors:
        raise SystemExit(f"FAILED  {topic}: {errors[:3]}")


def fill(bootstrap, replicas, first):
    """What `folders.rs` looks for, in two halves with a restart between them."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    if first:
        keys = {"kept": {}, "started": {}, "compacted": {"cleanup.policy": "compact"}, "deleted": {}}
        topics = [NewTopic(name, 3 if name == "kept" else 1, replicas, config=of) for name, of in keys.items()]
        wait_for("the topics", lambda: all(f.exception() is None for f in admin.create_topics(topics).values()))
    numbers = range(0, 150) if first else range(150, 300)
    produce(bootstrap, "kept", [(n % 3, str(n), f"kept {n}") for n in numbers])
    produce(bootstrap, "started", [(0, None, f"started {n}") for n in numbers])
    produce(bootstrap, "compacted", [(0, f"key {n % 10}", f"compacted {n}") for n in numbers])
    if first:
        produce(bootstrap, "deleted", [(0, None, "deleted")])
        done(admin.delete_topics(["deleted"]))
        change = ConfigEntry("segment.ms", "123456789", incremental_operation=AlterConfigOpType.SET)
        done(admin.incremental_alter_configs([ConfigResource(ResourceType.TOPIC, "kept", incremental_configs=[change])]))
    else:
        done(admin.delete_records([TopicPartition("started", 0, 170)]))


def transact(bootstrap, name, end, offsets=None):
    """Writes one record in a transaction, and `end`s it with "commit" or "abort", or leaves it open."""
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": name, "transaction.timeout.ms": 5000})
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    producer.produce("transactions", name, partition=0)
    if offsets:
        group = Consumer({"bootstrap.servers": bootstrap, "group.id": "transactional"})
        producer.send_offsets_to_transaction(offsets, group.consumer_group_metadata(), PATIENCE_S)
    producer.flush(PATIENCE_S)
    if end:
        getattr(producer, f"{end}_transaction")(PATIENCE_S)


def fill_level_5(binary, bootstrap, replicas, first, data):
    """What `level_5.rs` looks for: groups, transactions, a user with an ACL, and adopted files."""
    at = lambda offset: [TopicPartition("kept", partition, offset) for partition in range(3)]
    if first:
        admin = AdminClient({"bootstrap.servers": bootstrap})
        done(admin.create_topics([NewTopic(name, 1, replicas) for name in ("transactions", "bulk")]))
        for words in ("user create ann --new-password-file /dev/stdin", "acl create --principal ann --operation read --topic kept"):
            subprocess.run([binary, *words.split(), "-b", bootstrap], input=b"a password", check=True)
        produce(bootstrap, "bulk", [(0, None, f"{n:03}" * 40_000) for n in range(300)])
        wait_for("adopted files", lambda: all(any(one.glob("partitions/*/*-j*.log")) for one in data))
    protocol = "classic" if first else "consumer"
    member = Consumer({"bootstrap.servers": bootstrap, "group.id": protocol, "group.protocol": protocol, "enable.auto.commit": False})
    member.subscribe(["kept"])
    wait_for("an assignment", lambda: member.poll(0.1) or len(member.assignment()) == 3)
    member.commit(offsets=at(10 if first else 20), asynchronous=False)
    member.close()
    half = 1 if first else 2
    transact(bootstrap, f"committed {half}", "commit", at(30 * half))
    transact(bootstrap, f"aborted {half}", "abort", at(99))
    if not first:
        transact(bootstrap, "open", None)
        produce(bootstrap, "transactions", [(0, None, "after the open one")])


def folder(binary, name, peers, is_killed, out):
    with tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home:
        home = pathlib.Path(home)
        numbers = range(1, max(len(peers), 1) + 1)
        has_level_5 = subprocess.run([binary, "acl", "--help"], capture_output=True).returncode == 0
        nodes = [Node(binary, home, number, peers, SETTINGS + WITH_ACLS * has_level_5) for number in numbers]
        try:
            for first in (True, False):
                for node in nodes:
                    wait_for("a node to be ready", node.is_ready)
                bootstrap = ",".join(f"127.0.0.1:{node.client}" for node in nodes)
                fill(bootstrap, len(nodes), first)
                if has_level_5:
                    fill_level_5(binary, bootstrap, len(nodes), first, [home / f"node-{number}" for number in numbers])
                if first:
                    for node in nodes:
                        node.stop()
                    for node in nodes:
                        node.start()
            if peers:
                more = set().union(*map(metrics, nodes)) - set((out / "metrics.txt").read_text().splitlines())
                (out / "cluster-metrics.txt").write_text("\n".join(sorted(more)) + "\n")
        finally:
            for node in nodes:
                node.process.kill() if is_killed else node.process.terminate()
            for node in nodes:
                node.process.wait(PATIENCE_S)
        with tarfile.open(out / f"{name}.tar.gz", "w:gz") as packed:
            for number in numbers:
                packed.add(home / f"node-{number}", f"node-{number}/data")


def main():
    binary, out = os.path.abspath(sys.argv[1]), HERE / sys.argv[2]
    out.mkdir(exist_ok=True)
    (out / "flags.txt").write_text("\n".join(flags(binary)) + "\n")
    config = subprocess.run([binary, "config", "show-default"], check=True, capture_output=True, text=True).stdout
    (out / "config.yaml").write_text(config)
    with tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home:
        node = Node(binary, pathlib.Path(home))
        try:
            wait_for("the node to be ready", node.is_ready)
            admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{node.client}"})
            done(admin.create_topics([NewTopic("one", 1)]))
            produce(f"127.0.0.1:{node.client}", "one", [(0, None, "record")])
            (out / "metrics.txt").write_text("\n".join(sorted(metrics(node))) + "\n")
            versions = "".join(f"{key} {low} {high}\n" for key, low, high in kafka_versions(node.client))
            (out / "kafka.txt").write_text(versions)
        finally:
            node.process.kill()
            node.process.wait()
    for name, peers in (("one", []), ("three", PEERS)):
        for end in ("stopped", "killed"):
            folder(binary, f"{name}-{end}", peers, end == "killed", out)


main()
