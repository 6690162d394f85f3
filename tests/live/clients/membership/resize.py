#!/usr/bin/env python3
"""Clusters change their size under load: tests/live/clients/membership/resize.py BINARY [unattended | manual]

`unattended` only starts and kills processes: three nodes become five, one dies for good, and the partitions have to be whole
and even again. `manual` goes through 1, 3, 5, 3, 1 and 3 nodes with the commands of the manual. In both, a group has to
read every record that a quiet producer got acknowledged. That producer's latencies are printed.
"""

import argparse
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from typing import Any

from confluent_kafka import Consumer, Producer
from harness.fleet import STEADY
from harness.nodes import Nodes, wait_for
from membership.rolling import PARTITIONS, TOPIC, Load, told

SETTINGS = STEADY | {
    "cluster.balance": "auto",
    "cluster.balancer.interval_ms": 2000,
    "cluster.balancer.dead_after_ms": 15_000,
    "cluster.balancer.bytes_per_second": "8MiB",
    "cluster.balancer.disk_percent_max": 100,
    "cluster.topic_defaults.min_insync_replicas": 2,
}
# Partition N of the topic `bulk` gets BULK[N] records in each round.
BULK = [1 + partition * 7 % 10 for partition in range(36)]
# Only ends what hangs.
PATIENCE_S = 600


class Cluster:
    """Up to five nodes, of which the first `seeds` found the cluster, and their clients."""

    def __init__(self, binary: str, home: pathlib.Path, seeds: int) -> None:
        self.binary, self.home, self.nodes = binary, home, Nodes(home, 5)
        settings = SETTINGS | {"cluster.seeds": f"[{','.join(self.nodes.peers[:seeds])}]"}
        self.settings = [f"{key}={value}" for key, value in settings.items()]
        self.read: set[int] = set()

    def start(self, *numbers: int) -> None:
        for n in numbers:
            if n in self.nodes:
                self.nodes[n].start()
            else:
                self.nodes.launch(n, self.binary, self.settings)
        until("the nodes to be ready", lambda: all(self.nodes[n].is_ready() for n in numbers))
        self.servers = f"127.0.0.1:{self.nodes[1].client}"

    def run(self, line: str) -> str:
        places = {"HIGHWATER_ADMIN": f"127.0.0.1:{self.nodes[1].admin}", "HIGHWATER_BOOTSTRAP": self.servers}
        words = [self.binary, *line.split(), "--timeout", "120"]
        return subprocess.check_output(words, env=os.environ | places, text=True, timeout=PATIENCE_S)

    def get(self, path: str) -> Any:
        return json.loads(self.nodes[1].get(path, PATIENCE_S))

    def remove(self, *numbers: int, flags: str = "") -> None:
        for n in numbers:
            self.run("cluster wait")
            self.run(f"cluster remove {n} {flags}")
            self.nodes[n].process.wait(PATIENCE_S)
            shutil.rmtree(self.home / f"node-{n}")

    def await_rest(self, *numbers: int) -> None:
        """Waits until exactly these nodes have replicas, all are in sync, and nothing has been planned for a few looks."""
        looks: list[bool] = []

        def is_at_rest() -> bool:
            layout, state = self.get("/cluster/moving"), self.get("/cluster/balance")
            holders = {int(n) for n, node in layout["nodes"].items() if node["replicas"]}
            is_busy = not state or state["planned"] or state["notes"] or layout["partitions"] or layout["under_replicated"]
            looks.append(holders == set(numbers) and not is_busy)
            return looks[-4:] == [True] * 4

        until(f"nodes {numbers} to come to rest", is_at_rest)
        print(f"ok      at rest on nodes {numbers}")

    def check_even(self) -> None:
        """Sizes and traffic of the topic `bulk` both follow BULK."""
        sums: dict[int, int] = {}
        for each in self.get("/cluster/layout")["partitions"]:
            assert len(each["replicas"]) == 3, each
            for n in each["replicas"] if each["topic"] == "bulk" else ():
                sums[n] = sums.get(n, 0) + BULK[each["partition"]]
        shares = {n: round(held * len(sums) / sum(sums.values()), 2) for n, held in sorted(sums.items())}
        assert all(0.9 <= share <= 1.1 for share in shares.values()), shares
        print(f"ok      bytes and traffic as parts of the mean: {shares}")

    def begin_clients(self, replicas: int) -> Load:
        def consume() -> None:
            member = Consumer({"bootstrap.servers": self.servers, "group.id": "g", "auto.offset.reset": "earliest", "log_level": 0})
            member.subscribe([TOPIC])
            while True:
                self.read.update([int(each.value()) for each in member.consume(1000, 0.5) if not each.error()])

        self.run(f"topic create {TOPIC} -p {PARTITIONS} -r {replicas}")
        threading.Thread(target=consume, daemon=True).start()
        load = Load(self.servers, 50)
        until("the group to read", lambda: self.read)
        return load

    def begin_bulk(self) -> None:
        def write(size: int, pause_s: float) -> None:
            for partition, records in enumerate(BULK):
                producer.produce("bulk", bytes(size * records), partition=partition)
                producer.poll(0)
                time.sleep(pause_s)

        def go_on() -> None:
            while True:
                write(4000, 0.05)

        self.run(f"topic create bulk -p {len(BULK)} -r 3")
        producer = Producer({"bootstrap.servers": self.servers, "enable.idempotence": True, "log_level": 0})
        for _ in range(10):
            write(40_000, 0)
            assert producer.flush(PATIENCE_S) == 0
        threading.Thread(target=go_on, daemon=True).start()


def until(what: str, look: Any) -> None:
    wait_for(what, look, PATIENCE_S, rest_s_max=1)


def unattended(cluster: Cluster) -> Load:
    cluster.start(1, 2, 3)
    cluster.begin_bulk()
    load = cluster.begin_clients(3)
    cluster.await_rest(1, 2, 3)
    load.take()
    until("latencies to compare with", lambda: len(load.took) > 1000)
    before = told("before", load.take())
    cluster.start(4, 5)
    cluster.await_rest(1, 2, 3, 4, 5)
    joining = told("while two nodes join", load.take())
    cluster.check_even()
    cluster.nodes[2].process.kill()
    cluster.await_rest(1, 3, 4, 5)
    dying = told("while one dies and is replaced", load.take())
    cluster.check_even()
    print(f"p99: {joining / before:.1f} and {dying / before:.1f} times that before")
    return load


def manual(cluster: Cluster) -> Load:
    def grow_to_three() -> None:
        cluster.start(2, 3)
        cluster.run("cluster wait")
        cluster.run(f"partition move {TOPIC} --replicas 3")
        cluster.await_rest(1, 2, 3)
        assert {len(each["replicas"]) for each in cluster.get("/cluster/layout")["partitions"]} == {3}

    cluster.start(1)
    load = cluster.begin_clients(1)
    grow_to_three()
    cluster.start(4, 5)
    cluster.await_rest(1, 2, 3, 4, 5)
    cluster.remove(5, 4)
    cluster.await_rest(1, 2, 3)
    cluster.remove(3, 2, flags="--fewer-replicas")
    cluster.await_rest(1)
    grow_to_three()
    told("throughout", load.take())
    return load


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("story", nargs="?", choices=("unattended", "manual"), default="unattended")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for all nodes")
    options = parser.parse_args()
    SETTINGS.update(setting.split("=", 1) for setting in options.set)
    story, seeds = (manual, 1) if options.story == "manual" else (unattended, 3)
    home = pathlib.Path(tempfile.mkdtemp(prefix="resize-", dir=os.path.dirname(options.binary)))
    cluster, status = Cluster(options.binary, home, seeds), 0
    try:
        load = story(cluster)
        load.stop()
        assert not load.errors, load.errors[:3]
        until("the group to read all records", lambda: load.acked <= cluster.read)
        stored = set(map(int, cluster.run(f"topic consume {TOPIC}").split()))
        assert load.acked <= stored, sorted(load.acked - stored)[:10]
        print(f"ok      all {len(load.acked)} acknowledged records were read by the group, and are stored")
    except (Exception, KeyboardInterrupt, SystemExit):  # noqa: BLE001 - the nodes must end in any case
        status = 1
        for log in sorted(home.glob("*.log")):
            print(log.name, *log.read_text(errors="replace").splitlines()[-15:], sep="\n  ", file=sys.stderr)
        traceback.print_exc()
    cluster.nodes.kill()
    shutil.rmtree(home)
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    main()
