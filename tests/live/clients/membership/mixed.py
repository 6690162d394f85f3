#!/usr/bin/env python3
"""Nodes of two versions keep one metadata log: tests/live/clients/membership/mixed.py BINARY --from OLD_BINARY

A leader of each version is killed, takes over again, changes the voters, and sends a snapshot to a node of the other
version. At last all nodes run the old binary.
"""

import argparse
import contextlib
import itertools
import os
import pathlib
import shutil
import subprocess
import tempfile

from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
)
from harness.nodes import Nodes, wait_for

TOPIC = "mixed"
# A log is purged in steps of 256 entries, and keeps 50 of those in a snapshot.
SETTINGS, PURGED_AT = ["cluster.raft.snapshot_threshold=100"], 320
RETENTIONS = itertools.count(7_000_000_001)


def run(node, *words):
    """Returns the output of a command of the node's own version, or None if it fails."""
    address = ["--admin", f"127.0.0.1:{node.admin}"] if words[0] == "cluster" else ["-b", f"127.0.0.1:{node.client}"]
    done = subprocess.run([node.command[0], *words, *address], capture_output=True, text=True, check=False)
    return done.stdout + done.stderr + "\n" if done.returncode == 0 else None


def metric(node, name):
    with contextlib.suppress(OSError):
        return sum(node.metric(f"raft_{name}"))
    return 0


def replicate(nodes):
    """Makes a change through each node, and waits until all show it."""
    for writer in nodes:
        value = str(next(RETENTIONS))
        wait_for("a change", lambda writer=writer, value=value: run(writer, "topic", "alter", TOPIC, "--set", f"retention.ms={value}"))
    for node in nodes:
        wait_for("the change at each node", lambda node=node: value in (run(node, "topic", "describe", TOPIC, "--json") or ""))


def outgrow_logs(nodes):
    admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{nodes[1].client}"})

    def have_snapshots(index):
        for _ in range(50):
            entry = ConfigEntry("retention.ms", str(next(RETENTIONS)), incremental_operation=AlterConfigOpType.SET)
            (done,) = admin.incremental_alter_configs([ConfigResource("topic", TOPIC, incremental_configs=[entry])]).values()
            with contextlib.suppress(KafkaException):
                done.result()
        return all(metric(node, "snapshot_index") >= index for node in nodes.values())

    for index in range(0, PURGED_AT + 1, 80):
        wait_for(f"snapshots at entry {index}", lambda index=index: have_snapshots(index))


def lead(nodes, number):
    def leads():
        return metric(nodes[number], "is_leader") or run(nodes[number], "cluster", "transfer-leader", "--to", str(number))

    wait_for(f"node {number} to lead", leads)


def lose_leader(nodes, number):
    lead(nodes, number)
    nodes[number].kill()
    replicate([node for other, node in nodes.items() if other != number])
    nodes[number].start()
    nodes.wait_until_ready()


def replace_third(nodes, leader, binary):
    """Node 3 loses its disk and its vote, and gets both back through a snapshot from `leader`."""
    third = nodes[3]
    # On a starved machine, another node may be elected meanwhile.
    for _ in range(20):
        # The cluster gives up a node's records only if other replicas are in sync.
        wait_for("all replicas in sync", lambda: run(nodes[leader], "cluster", "wait"))
        lead(nodes, leader)
        sent = metric(nodes[leader], "snapshots_sent_total")
        third.kill()
        shutil.rmtree(nodes.home / "node-3")
        wait_for("the replacement", lambda: run(nodes[leader], "cluster", "replace", "3"))
        wait_for("the vote to go", lambda: metric(nodes[leader], "voters") < 3)
        third.command[0] = binary
        third.start()
        wait_for("a snapshot", lambda: metric(third, "snapshots_installed_total"))
        wait_for("three voters", lambda: all(metric(node, "voters") == 3 for node in nodes.values()))
        replicate(nodes.values())
        if metric(nodes[leader], "snapshots_sent_total") > sent:
            return
    raise SystemExit(f"FAILED  node {leader} has sent no snapshot")


def check(nodes, old, new):
    for number, binary in enumerate((old, new, old), 1):
        nodes.launch(number, binary, SETTINGS)
    nodes.wait_until_ready()
    create = ("topic", "create", TOPIC, "--replication-factor", "3")
    wait_for("the topic", lambda: run(nodes[1], *create) or run(nodes[1], "topic", "describe", TOPIC))
    outgrow_logs(nodes)
    for leader, version, other in (1, "an old", new), (2, "a new", old):
        lose_leader(nodes, leader)
        print(f"ok      an old and a new voter replace {version} leader", flush=True)
        replace_third(nodes, leader, other)
        print(f"ok      {version} leader changes the voters and sends a snapshot to the other version", flush=True)
    nodes[2].stop()
    nodes[2].command[0] = old
    nodes[2].start()
    nodes.wait_until_ready()
    lead(nodes, 2)
    replicate(nodes.values())
    print("ok      the old version leads with the log and the snapshot that the new one wrote")


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("binary", type=os.path.abspath)
    arguments.add_argument("--from", dest="old", type=os.path.abspath, required=True)
    given = arguments.parse_args()
    # Beside the binary: a temporary folder in memory may not take direct I/O.
    with tempfile.TemporaryDirectory(dir=os.path.dirname(given.binary)) as home, Nodes(pathlib.Path(home), 3) as nodes:
        try:
            check(nodes, given.old, given.binary)
        except (AssertionError, SystemExit):
            for log in sorted(nodes.home.glob("*.log")):
                print(log.name, *log.read_text(errors="replace").splitlines()[-15:], sep="\n  ")
            raise


if __name__ == "__main__":
    main()
