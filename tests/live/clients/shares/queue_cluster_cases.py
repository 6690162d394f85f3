#!/usr/bin/env python3
"""Delayed jobs in a cluster that is not at its best: queue_cluster_cases.py BINARY [CASE...] [--from RELEASE]

With --from, the second node runs that older binary.
"""

import argparse
import contextlib
import json
import pathlib
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from typing import Any

from confluent_kafka import Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, NewTopic
from harness.common import Checks
from harness.fleet import create_topic
from harness.nodes import PATIENCE_S, Nodes, wait_for
from shares.queue_cases import DAY_S, TIMED, same, take


class Cluster:
    def __init__(self, binaries: list[str], home: pathlib.Path) -> None:
        self.binary, self.nodes = binaries[0], Nodes(home, 3)
        for number, binary in enumerate(binaries, 1):
            self.nodes.launch(number, binary, ["memory_bytes=256MiB", "cores.shard_count=1"])
        self.servers: dict[str, Any] = {"bootstrap.servers": f"127.0.0.1:{self.nodes[1].client}", "log_level": 0}

    def run(self, words: str) -> Any:
        first = self.nodes[1]
        address = ["--admin", f"127.0.0.1:{first.admin}"] if words.startswith("partition") else ["-b", f"127.0.0.1:{first.client}"]
        done = subprocess.run([self.binary, *words.split(), "--json", *address], text=True, capture_output=True, check=False)
        assert not done.returncode, (words, done.stderr)
        return json.loads(done.stdout)

    def queue(self, topic: str, groups: str, replicas: list[list[int]]) -> None:
        admin, config = AdminClient(self.servers), {"min.insync.replicas": "2", "highwater.durability": "replicated"}
        create_topic(admin, NewTopic(topic, len(replicas), replica_assignment=replicas, config=config))
        self.send(topic, [(b"first", 0)])
        for group in groups:
            self.run(f"group alter {group} --set share.auto.offset.reset=earliest --set {TIMED}")
            with self.worker(group, topic) as worker:
                take(worker, 1)

    def send(self, topic: str, jobs: Iterable[tuple[bytes, float]], partitions: int = 1) -> None:
        producer = Producer(self.servers | {"compression.type": "lz4", "queue.buffering.max.messages": 0})
        for at, (value, due) in enumerate(jobs):
            producer.produce(topic, value, partition=at % partitions, headers={"highwater-deliver-at": str(int(due * 1000))})
        same(producer.flush(PATIENCE_S), 0)

    def worker(self, group: str, topic: str) -> ShareConsumer:
        worker = ShareConsumer(self.servers | {"group.id": group, "share.acknowledgement.mode": "explicit"})
        worker.subscribe([topic])
        return worker

    def first_partitions(self) -> dict[str, Any]:
        """Returns the first partition of each topic."""
        admin = AdminClient(self.servers)
        return {name: topic.partitions[0] for name, topic in admin.list_topics(timeout=PATIENCE_S).topics.items()}

    def ledger(self) -> str:
        (name,) = (name for name in self.first_partitions() if name.startswith("__highwater_queues"))
        return name

    def get(self, path: str) -> str:
        return self.nodes[1].get(path)


def all_delayed_jobs_come_while_another_node_leads_the_ledger(cluster: Cluster) -> None:
    cluster.queue("jobs", "gh", [[1, 2, 3]])
    ledger = cluster.ledger()
    cluster.run(f"partition move {ledger}:0 --to 2,1,3")
    cluster.run(f"partition elect {ledger}")
    wait_for("the ledger's leader", lambda: cluster.first_partitions()[ledger].leader == 2)
    with contextlib.ExitStack() as stack:
        workers = [(stack.enter_context(cluster.worker(group, "jobs")), set[bytes]()) for group in "gh"]
        due = time.time() + 4
        cluster.send("jobs", ((b"%d" % n, due + n * 7919 % 2000 / 1000) for n in range(20_000)))
        while any(len(values) < 20_000 for _, values in workers):
            for worker, values in workers:
                values.update(take(worker, int(len(values) < 20_000)))


def a_ledgers_leader_follows_its_topics(cluster: Cluster) -> None:
    cluster.queue("jobs", "g", [[1, 2, 3]])
    ledger = cluster.ledger()
    cluster.nodes[1].stop()
    cluster.nodes[1].start()
    wait_for("the node", cluster.nodes[1].is_ready)
    wait_for("the ISRs", lambda: all(len(cluster.first_partitions()[name].isrs) == 3 for name in ("jobs", ledger)))
    cluster.run("partition elect jobs")

    def ledger_once_elected() -> Any:
        layout = {each["topic"]: each for each in json.loads(cluster.get("/cluster/layout"))["partitions"]}
        return layout["jobs"]["leader"] == 1 and 1 in layout[ledger]["in_sync"] and layout[ledger]

    # The ledger's leader drains on its own, and may end later. A wait alone would also accept the periodic election.
    state = wait_for("the topic's leader", ledger_once_elected)
    assert state["leader"] == 1 or state["is_draining"], state
    wait_for("the ledger's leader", lambda: cluster.first_partitions()[ledger].leader == 1)


def a_sick_topic_stops_no_other_and_says_why_it_stalls(cluster: Cluster) -> None:
    partitions, tomorrow = 8, time.time() + DAY_S
    cluster.queue("sick", "s", [[1, 2]] * partitions)
    cluster.queue("healthy", "h", [[1, 3]])
    cluster.send("sick", [(b"x" * 1000, tomorrow)] * (1000 * partitions) + [(b"now", 0)] * partitions, partitions)
    cluster.nodes[2].process.kill()
    wait_for("the ISR", lambda: cluster.first_partitions()["sick"].isrs == [1])
    with cluster.worker("s", "sick") as sick, cluster.worker("h", "healthy") as healthy:
        wait_for("the backlog", lambda: sick.poll(0.1) or "ledger fails" in str(cluster.run("group describe s")))
        cluster.send("healthy", [(b"tomorrow", tomorrow)] * 6000 + [(b"now", 0)] * 100)
        same(take(healthy, 100), [b"now"] * 100)
        stalled = 'highwater_queue_stalled_partitions{group="s",topic="sick",reason="ledger"}'
        wait_for("the metric", lambda: sick.poll(0.5) or stalled in cluster.get("/metrics"))

        def says_why(ask: Callable[[], str]) -> bool:
            # A queue stalls only until 6 s after its worker has last asked.
            assert not sick.poll(0.5)
            said = ask()
            return "it delivers nothing" in said and "its ledger fails" in said

        wait_for("the command to say why", lambda: says_why(lambda: str(cluster.run("group describe s"))))
        wait_for("the page to say why", lambda: says_why(lambda: cluster.get("/api/queues?name=s")))
        assert 'stalled_partitions{group="h"' not in cluster.get("/metrics")
        cluster.nodes[2].start()
        same(take(sick, partitions), [b"now"] * partitions)
        assert stalled not in cluster.get("/metrics")


CASES: tuple[Callable[[Cluster], None], ...] = (
    all_delayed_jobs_come_while_another_node_leads_the_ledger,
    a_ledgers_leader_follows_its_topics,
    a_sick_topic_stops_no_other_and_says_why_it_stalls,
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("cases", nargs="*", help="parts of their names")
    parser.add_argument("--from", dest="release")
    options, checks = parser.parse_args(), Checks("queues")
    # A ledger follows its topic only once all nodes are upgraded.
    cases = [case for case in CASES if not (options.release and case is a_ledgers_leader_follows_its_topics)]
    for case in (case for case in cases if any(part in case.__name__ for part in options.cases or [""])):
        with checks.check(case.__name__.replace("_", " ")), tempfile.TemporaryDirectory(prefix="highwater-queues-") as home:
            cluster = Cluster([options.binary, options.release or options.binary, options.binary], pathlib.Path(home))
            with cluster.nodes:
                cluster.nodes.wait_until_ready()
                case(cluster)
    checks.finish()


if __name__ == "__main__":
    main()
