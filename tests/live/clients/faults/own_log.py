#!/usr/bin/env python3
"""Three processes of the example `own_log` lose and repeat nothing under kills, pauses, failing logs and lost disks."""

import argparse
import itertools
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

NODES, PARTITIONS = (1, 2, 3), range(8)
# An address of its own keeps other tests from taking the ports of a node that is down.
HOST = f"127.{os.getpid() >> 8 & 255}.{os.getpid() & 255}.117"


class Cluster:
    def __init__(self, binary, folder, options):
        self.binary, self.folder, self.options, self.processes = binary, folder, options, {}

    def start(self, node):
        seeds = ",".join(f"{HOST}:71{seed}0" for seed in NODES)
        command = [self.binary, str(node), self.folder / str(node), f"{HOST}:700{node}", f"{HOST}:71{node}0", seeds, *self.options]
        with (self.folder / f"{node}.txt").open("a") as log:
            self.processes[node] = subprocess.Popen(command, env={"SECRET": "16 bytes or more of secret", "NO_COLOR": "1"}, stderr=log)

    def kill(self, node):
        process = self.processes.pop(node)
        assert process.poll() is None, f"node {node} has ended by itself"
        process.kill()
        process.wait()


def ask(node, line, seconds=3):
    """Returns the first word of the answer, and the rest."""
    with socket.socket() as connection:
        connection.settimeout(seconds)
        if connection.connect_ex((HOST, 7000 + node)):
            return "error", "no connection"
        try:
            connection.sendall(f"{line}\n".encode())
            answer = connection.makefile().readline()
        except OSError:
            answer = ""
    return answer.strip().split(" ", 1) if answer.endswith("\n") else ("unknown", "no answer")


def wait_for(what, holds):
    deadline = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.1)


def is_in_sync(node, partition):
    return re.search(r"isr: \[[^],]+,[^],]+,[^],]+\]", ask(node, f"status {partition}")[1])


def all_in_sync():
    return all(is_in_sync(node, partition) for node in NODES for partition in PARTITIONS)


def produce(partition, acknowledged, stop):
    """Sends an entry again only if the answer says that it was not written."""
    node = 1
    for number in itertools.count():
        word = "error"
        while word not in ("ok", "unknown"):
            if stop.wait(0.02):
                return
            word, rest = ask(node, f"append {partition} {number}")
            if word == "ok":
                acknowledged.append((int(rest), str(number)))
            else:
                node = int(rest) if word == "leader" else node % 3 + 1


def inflict(cluster, fault, node, seconds):
    if fault == "pause":
        cluster.processes[node].send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        cluster.processes[node].send_signal(signal.SIGCONT)
    elif fault == "failing logs":
        logs = list((cluster.folder / str(node)).glob("*.log"))
        for log in logs:
            os.link(log, log.with_suffix(".kept"))
            log.with_suffix(".link").symlink_to("missing/file")
            log.with_suffix(".link").replace(log)
        time.sleep(seconds)
        for log in logs:
            log.with_suffix(".kept").replace(log)
    else:
        victims = NODES if fault == "kill all" else [node]
        if fault == "lost disk":
            wait_for("all replicas are in sync", all_in_sync)
        for victim in victims:
            cluster.kill(victim)
        if fault == "lost disk":
            shutil.rmtree(cluster.folder / str(node))
        for victim in victims:
            time.sleep(seconds / len(victims))
            cluster.start(victim)
        if fault == "lost disk":
            wait_for("the new disk has all entries", all_in_sync)


def read(node, partition, end):
    entries = []
    while len(entries) < end:
        word, rest = ask(node, f"read {partition} {len(entries)}", 60)
        assert word == "ok", rest
        entries += json.loads(rest)
    return entries[:end]


def run(cluster, seconds, rng):
    for node in NODES:
        cluster.start(node)
    wait_for("the cluster has formed", all_in_sync)
    acknowledged, stop, faults = [[] for _ in PARTITIONS], threading.Event(), Counter()
    producers = [threading.Thread(target=produce, args=(it, acknowledged[it], stop), daemon=True) for it in PARTITIONS]
    for producer in producers:
        producer.start()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for fault in rng.sample(["kill", "kill", "kill all", "pause", "failing logs", "lost disk"], 6):
            inflict(cluster, fault, rng.choice(NODES), rng.uniform(0, 5))
            faults[fault] += 1
            time.sleep(rng.uniform(0, 3))
    before = [len(it) for it in acknowledged]
    wait_for("each partition commits again", lambda: all(len(acknowledged[it]) > before[it] for it in PARTITIONS))
    stop.set()
    for producer in producers:
        producer.join()
    wait_for("all replicas are in sync", all_in_sync)
    for partition, promised in enumerate(acknowledged):
        first, *others = (read(node, partition, max(promised)[0] + 1) for node in NODES)
        assert others == [first, first], f"the replicas of partition {partition} differ"
        assert len(set(first)) == len(first), f"partition {partition} repeats an entry"
        assert all(first[offset] == text for offset, text in promised), f"partition {partition} has lost an entry"
    print(f"{sum(map(len, acknowledged))} acknowledged entries are on all replicas once, after {dict(faults)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=int, default=300)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--quic", action="store_true")
    args = parser.parse_args()
    cluster = Cluster(args.binary, Path(tempfile.mkdtemp(prefix="own-log-")), ["quic"] * args.quic)
    print(f"the data and the nodes' logs are in {cluster.folder} until the test has passed", flush=True)
    try:
        run(cluster, args.seconds, random.Random(args.seed))
    finally:
        for process in cluster.processes.values():
            process.kill()
            process.wait()
    shutil.rmtree(cluster.folder)


if __name__ == "__main__":
    main()
