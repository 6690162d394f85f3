#!/usr/bin/env python3
"""Runs nodes whose files differ, and checks that none imposes its own on the rest or gets what it cannot serve:
tests/live/clients/membership/defaults_cases.py BINARY [CASE...]

  files/*     a default changes only when all members agree, and the status names those that differ until then
  internal    the internal topics get three replicas while a node is down
  bucket/*    a node without the bucket gets no tiered partition, and is named if it has one
  level_max   `cluster.feature_level_max` holds the level back, and cannot lower it

A CASE is a name, its first parts or a pattern. Without one, all run.
"""

import contextlib
import json
import time

from confluent_kafka import TopicPartition
from confluent_kafka.admin import ConfigResource
from harness.case_runner import main
from harness.fleet import SMALL, Unready
from harness.nodes import DIRECT, Node, free_ports

RETENTION, DURABILITY = "cluster.topic_defaults.retention_ms", "cluster.topic_defaults.durability"
BUCKET, LEVEL_MAX = "storage.remote.url", "cluster.feature_level_max"
TIERED = ("--config", "remote.storage.enable=true")
BALANCED = SMALL | {"cluster.balance": "on", "cluster.balancer.interval_ms": 250, "cluster.balancer.disk_percent_max": 100}
BALANCED |= {"cluster.balancer.moves_max": 8, "cluster.topic_defaults.min_insync_replicas": 1}
MONTH_MS = 30 * 86_400_000


def settings_of(node, changes):
    """The node's settings after `changes`, in which None takes a key out."""
    own = dict(word.split("=", 1) for word in node.command[node.command.index("--set") + 1 :: 2])
    return [f"{key}={value}" for key, value in (own | changes).items() if value is not None]


def edit(node, changes):
    words = [word for setting in settings_of(node, changes) for word in ("--set", setting)]
    node.command[node.command.index("--set") :] = words


def restart(fleet, numbers, changes):
    for n in numbers:
        fleet.stop(n)
        edit(fleet.nodes[n], changes)
        fleet.start(n)
        fleet.until(f"node {n} to serve", lambda n=n: fleet.nodes[n].is_ready() and n not in fleet.fenced())


def join(fleet, changes):
    """Starts node 4 with the settings of node 1, but for `changes`."""
    own = {"cluster.node_id": 4, "cluster.cluster_addr": f"127.0.0.1:{free_ports(1)[0]}", "cluster.rack": "rack-4"}
    fleet.nodes[4] = Node(fleet.binary, fleet.home, 4, settings=settings_of(fleet.nodes[1], own | changes))
    fleet.settle()


def status(fleet):
    return json.loads(fleet.command("cluster", "status", "--json"))


def await_mismatches(fleet, *wanted):
    """Waits until the status has exactly these, each as its kind, key and nodes."""

    def are_shown():
        found = [(each["kind"], each["key"], each["nodes"]) for each in status(fleet).get("mismatches", [])]
        if found != list(wanted):
            raise Unready(f"it has {found}")
        return True

    fleet.until(f"the status to show {list(wanted)}", are_shown)


def page_problems(fleet):
    overview = json.load(DIRECT.open(f"http://127.0.0.1:{fleet.nodes[1].admin}/api/overview", timeout=fleet.patience_s))
    return [(each["severity"], each["title"]) for each in overview["problems"]]


def await_log(fleet, n, text):
    fleet.until(f"node {n} to log {text}", lambda: text in (fleet.home / f"node-{n}.log").read_text(errors="replace"))


def durability(fleet, topic):
    resource = ConfigResource("topic", topic)
    ask = lambda: fleet.admin.describe_configs([resource], request_timeout=5)[resource].result()
    return fleet.until(f"the settings of {topic}", ask)["highwater.durability"].value


def held(fleet, n, topic):
    return [name for name, each in fleet.partitions(topic).items() if n in each["replicas"]]


def joining_node_deletes_nothing(fleet):
    """The topic `witness` has the usual retention, and shows that the new node has looked for old records."""
    producer, then = fleet.producer(), int(time.time() * 1000) - MONTH_MS
    for topic in ("kept", "witness"):
        fleet.create(topic, [(1,)], {"segment.bytes": 1024})
        for timestamp in [then] * 10 + [then + MONTH_MS] * 2:
            producer.produce(topic, bytes(1024), partition=0, timestamp=timestamp)
            fleet.until("an acknowledgement", lambda: producer.flush(1) == 0)
    join(fleet, {RETENTION: None})
    fleet.command("partition", "move", "kept", "witness", "--to", 4)
    fleet.alter("witness", "retention.ms", MONTH_MS // 2)
    fleet.until("the witness to lose its old records", lambda: fleet.offset("witness", which="start") == 10)
    assert (left := len(fleet.read("kept"))) == 12, f"{left} of 12 records are left"
    await_mismatches(fleet, ("differs", RETENTION, [4]))
    for words in (("cluster", "status"), ("config", "diff")):
        assert "604800000 on node 4" in fleet.command(*words), f"`{' '.join(words)}` does not name the node"
    fleet.until("the page to name it", lambda: ("warning", f"The nodes differ in {RETENTION}") in page_problems(fleet))
    assert fleet.until("the metric", lambda: fleet.metric(1, "setting_differs", node=4, key=RETENTION)) == 1
    await_log(fleet, 1, "604800000 on node 4")


def controller_imposes_nothing(fleet):
    fleet.command("topic", "create", "flushed", "-r", 3)
    own = {"cluster.topic_defaults.partitions": 7, "cluster.topic_defaults.replication_factor": 2}
    restart(fleet, [3], own | {DURABILITY: "replicated", "cluster.balance": "on"})
    if status(fleet)["leader"] != 3:
        fleet.command("cluster", "transfer-leader", "--to", 3)
    # A new controller proposes its own commands before those of a request.
    fleet.command("topic", "create", "later", at=3)
    assert (found := durability(fleet, "flushed")) == "fsync", f"the topic has become {found}"
    replicas = [len(each["replicas"]) for each in fleet.partitions("later").values()]
    assert replicas == [1] * 4, f"the new topic has the replicas {replicas}"
    fleet.until("the balancer to advise", lambda: "only advises" in fleet.attempt("cluster", "balance"))
    fleet.command("config", "set", "cluster.balance=off")
    fleet.until("the balancer to be off", lambda: "balancing is off" in fleet.attempt("cluster", "balance"))


def all_files_change(fleet):
    fleet.command("topic", "create", "followed", "-r", 3)
    fleet.until("the default of the files", lambda: durability(fleet, "followed") == "replicated")
    restart(fleet, [1, 2], {DURABILITY: "fsync"})
    fleet.stop(3)
    fleet.until("node 3 to be fenced", lambda: 3 in fleet.fenced())
    assert durability(fleet, "followed") == "replicated", "a node that is down has not counted"
    named = [(each["key"], each["nodes"]) for each in status(fleet).get("mismatches", [])]
    edit(fleet.nodes[3], {DURABILITY: "fsync"})
    fleet.start(3)
    fleet.until("the topic to follow the files", lambda: durability(fleet, "followed") == "fsync")
    assert named == [(DURABILITY, [1, 2])], f"before that, the status had {named}"
    await_mismatches(fleet)
    await_log(fleet, 2, "it changes from replicated to fsync")


def internal_topics(fleet):
    fleet.create("read", [(1, 2)])
    fleet.stop(3)
    fleet.until("node 3 to be fenced", lambda: 3 in fleet.fenced())
    with contextlib.closing(fleet.consumer("group")) as consumer:
        fleet.until("a commit", lambda: consumer.commit(offsets=[TopicPartition("read", 0, 0)], asynchronous=False))
    fleet.transactional("writer")
    for topic in ("__consumer_offsets", "__transaction_state"):
        counts = {len(each["replicas"]) for each in fleet.partitions(topic).values()}
        assert counts == {3}, f"the partitions of {topic} have {counts} replicas"
    fleet.start(3)
    fleet.settle()


def give_bucket(fleet):
    (folder := fleet.home / "bucket").mkdir()
    restart(fleet, list(fleet.nodes), {BUCKET: f"file://{folder}"})


def await_refusal_of_node_4(fleet, words):
    """The command must never succeed. While node 4 is fenced or the metadata has no leader, it gives another reason."""
    command = " ".join(map(str, words))

    def names_the_bucket():
        failed, _, said = fleet.run(*words)
        assert failed, f"`{command}` has succeeded: {said}"
        if "node 4" not in said or "has no bucket" not in said:
            raise Unready(said)
        return True

    fleet.until(f"`{command}` to say that node 4 has no bucket", names_the_bucket)


def node_without_bucket_gets_nothing_tiered(fleet):
    give_bucket(fleet)
    for topic, config in (("tiered", TIERED), ("plain", ())):
        fleet.command("topic", "create", topic, "--partitions", 12, "-r", 2, *config)
    join(fleet, {BUCKET: None})
    fleet.until("node 4 to get replicas", lambda: held(fleet, 4, "plain"))
    fleet.until("the balancer to rest", lambda: "0 moving, 0 planned" in fleet.attempt("cluster", "balance"))
    assert not held(fleet, 4, "tiered"), "the balancer has moved tiered partitions to node 4"
    fleet.command("topic", "create", "later", "--partitions", 8, "-r", 2, *TIERED, at=4)
    fleet.command("cluster", "rebalance", "--execute")
    fleet.command("cluster", "drain", 3, "--replicas")
    assert not held(fleet, 4, "tiered") + held(fleet, 4, "later"), "a command has given tiered partitions to node 4"
    for words in (
        ("topic", "create", "wide", "-r", 3, *TIERED),
        ("topic", "alter", "plain", "--set", "remote.storage.enable=true"),
        ("partition", "move", "tiered:0", "--to", "1,4"),
    ):
        await_refusal_of_node_4(fleet, words)
    await_mismatches(fleet)


def node_that_loses_its_bucket_is_named(fleet):
    give_bucket(fleet)
    fleet.create("shared", [(3, 1, 2)], {"remote.storage.enable": "true"})
    fleet.create("alone", [(3,)], {"remote.storage.enable": "true"})
    restart(fleet, [3], {BUCKET: None})
    fleet.until("node 3 to lead what only it holds", lambda: fleet.leads(3, "alone"))
    fleet.until("node 3 to be in sync", lambda: 3 in fleet.partitions("shared")["shared:0"]["in_sync"])
    # While it is fenced for a moment, it only holds them.
    title = "Node 3 leads partitions that it cannot serve"
    fleet.until("the status to name it", lambda: title in fleet.attempt("cluster", "status"))
    assert fleet.run("cluster", "wait", "--timeout", 1)[0], "`cluster wait` has succeeded"
    fleet.until("the page to name it", lambda: ("critical", title) in page_problems(fleet))
    assert fleet.metric(1, "node_cannot_serve", node=3) == 1
    fleet.run("partition", "elect", "shared", "--timeout", 1)
    assert fleet.partitions("shared")["shared:0"]["leader"] != 3, "node 3 leads though another replica can"
    restart(fleet, [3], {BUCKET: f"file://{fleet.home / 'bucket'}"})
    await_mismatches(fleet)


def level_max(fleet):
    restart(fleet, [1, 2], {LEVEL_MAX: None})
    await_mismatches(fleet, ("undeclared", None, [3]))
    assert status(fleet)["feature_level"] <= 12
    restart(fleet, [3], {LEVEL_MAX: None})
    fleet.until("level 13", lambda: status(fleet)["feature_level"] >= 13)
    fleet.stop(3)
    edit(fleet.nodes[3], {LEVEL_MAX: 12})
    fleet.nodes[3].start()
    assert fleet.nodes[3].process.wait(fleet.patience_s), "node 3 has not refused to start"
    assert LEVEL_MAX in "".join(fleet.last_lines(3, 3)), fleet.last_lines(3, 3)
    edit(fleet.nodes[3], {LEVEL_MAX: None})
    fleet.start(3)
    fleet.settle()


DEFAULT = [
    ({"settings": SMALL | {RETENTION: "none"}}, {"files/joining_node": joining_node_deletes_nothing}),
    ({}, {"files/controller": controller_imposes_nothing}),
    ({"settings": SMALL | {DURABILITY: "replicated"}}, {"files/all_change": all_files_change}),
    ({}, {"internal": internal_topics}),
    ({"settings": BALANCED}, {"bucket/joining_node": node_without_bucket_gets_nothing_tiered}),
    ({}, {"bucket/restarted_node": node_that_loses_its_bucket_is_named}),
    ({"settings": SMALL | {LEVEL_MAX: 12}}, {"level_max": level_max}),
]

if __name__ == "__main__":
    main(__doc__, DEFAULT, [], alone=())
