#!/usr/bin/env python3
"""Seeds that lose their disks, zones that fail in turn, and forced removals:
tests/live/clients/membership/membership_cases.py BINARY [CASE...]

Each case has a cluster of its own.
"""

import json
import shutil
import time
import urllib.error
import urllib.request

from harness.case_runner import main
from harness.nodes import DIRECT

RECORDS = [(None, f"record {number}".encode()) for number in range(20)]


def get(fleet, n, path="/cluster"):
    return json.load(DIRECT.open(f"http://127.0.0.1:{fleet.nodes[n].admin}{path}", timeout=10))


def voters(fleet, n):
    return {member["id"] for member in get(fleet, n)["members"] if member["votes"]}


def has_logged(fleet, n, words):
    return any(words in line for line in fleet.last_lines(n, 10_000))


def setting(fleet, n, key):
    return next(word for word in reversed(fleet.nodes[n].command) if word.startswith(f"{key}=")).partition("=")[2]


def begin_anew(fleet, settings_of):
    """Starts all nodes again with empty disks, each with the settings that the function returns for it."""
    fleet.kill(*fleet.nodes)
    for n, node in fleet.nodes.items():
        shutil.rmtree(fleet.data(n))
        for key, value in settings_of(n).items():
            node.command += ["--set", f"{key}={value}"]
    fleet.start(*fleet.nodes)
    fleet.settle()


def grow_from_one_seed(fleet):
    """Returns the id of a cluster that has the records, and whose only seed is node 1."""
    seeds = f"[{setting(fleet, 1, 'cluster.cluster_addr')}]"
    begin_anew(fleet, lambda _: {"cluster.seeds": seeds})
    fleet.until("three voters", lambda: len(voters(fleet, 2)) == 3)
    fleet.create("t")
    fleet.write(fleet.producer(), "t", RECORDS)
    return get(fleet, 2)["cluster_id"]


def lose_disk(fleet, n):
    fleet.kill(n)
    shutil.rmtree(fleet.data(n))


def assert_rejoins(fleet, cluster):
    fleet.until("node 1 to be ready", fleet.nodes[1].is_ready)
    assert get(fleet, 1)["cluster_id"] == cluster, "node 1 has founded a second cluster"
    fleet.settle()
    assert len(fleet.as_leader(1, ["t"], lambda: fleet.read("t"))) == len(RECORDS)


def seed_replaced(fleet):
    cluster = grow_from_one_seed(fleet)
    lose_disk(fleet, 1)
    fleet.command("cluster", "replace", 1)
    fleet.start(1)
    assert_rejoins(fleet, cluster)


def seed_not_replaced_yet(fleet):
    cluster = grow_from_one_seed(fleet)
    lose_disk(fleet, 1)
    fleet.start(1)
    advises = lambda: "cluster replace 1" in (get(fleet, 1)["forming"] or "")
    fleet.until("node 1 to decide", lambda: fleet.nodes[1].is_ready() or advises())
    assert not fleet.nodes[1].is_ready(), "node 1 has founded a second cluster"
    fleet.command("cluster", "replace", 1, at=2)
    assert_rejoins(fleet, cluster)


def two_clusters(fleet):
    """The seed loses its disk while no member runs, so nothing keeps it from founding."""
    cluster = grow_from_one_seed(fleet)
    fleet.kill(2, 3)
    lose_disk(fleet, 1)
    fleet.start(1)
    fleet.until("node 1 to found a cluster", fleet.nodes[1].is_ready)
    second = get(fleet, 1)["cluster_id"]
    fleet.start(2, 3)
    for n, other in ((1, cluster), (2, second), (3, second)):
        names_it = lambda n=n, other=other: f"another cluster, {other}" in fleet.attempt("cluster", "status", at=n)
        fleet.until(f"the status of node {n} to name the other cluster", names_it)
        fleet.until(f"node {n} to log it", lambda n=n: has_logged(fleet, n, "two clusters"))
        problems = lambda n=n: [problem["title"] for problem in get(fleet, n, "/api/overview")["problems"]]
        fleet.until(f"the page of node {n} to show it", lambda problems=problems: "There are two clusters" in problems())
        status, _, said = fleet.run("cluster", "wait", "--timeout", 1, at=n)
        assert status and "two clusters" in said, f"`cluster wait` at node {n}: status {status}: {said}"
    lose_disk(fleet, 1)
    fleet.command("cluster", "replace", 1)
    fleet.start(1)
    assert_rejoins(fleet, cluster)


def zones_fail_in_turn(fleet):
    """Zone a has two nodes. Zone c is down until its voter counts as dead, and returns after zone a has failed."""
    # The voter that returns waits this long for the missing one.
    begin_anew(fleet, lambda n: {"cluster.rack": "abca"[n - 1], "cluster.replication.election_wait_ms": 2000})
    fleet.command("cluster", "transfer-leader", "--to", 2)
    assert voters(fleet, 2) == {1, 2, 3}
    fleet.kill(3)
    # A leader that has never heard node 3 reports no `silent_ms`, and counts the silence from when it took office.
    began = {}
    term_s = lambda: time.monotonic() - began.setdefault(get(fleet, 2)["term"], time.monotonic())
    fleet.until("node 3 to count as dead", lambda: term_s() > 32)
    assert 3 in voters(fleet, 2), f"zone a has the majority of the voters {voters(fleet, 2)}"
    fleet.kill(1, 4)
    fleet.start(3)
    fleet.until("zones b and c to fence zone a", lambda: fleet.fenced() == {1, 4})


def one_file_lowers_no_votes(fleet):
    """The file of the controller asks for a single voter."""
    fleet.create("t")
    fleet.stop(3)
    fleet.nodes[3].command += ["--set", "cluster.raft.voters=1"]
    fleet.start(3)
    fleet.settle()
    fleet.command("cluster", "transfer-leader", "--to", 3)
    # By the time that it has fenced a node, the controller has looked at the voters several times.
    fleet.pause(1)
    fleet.until("node 1 to be fenced", lambda: 1 in fleet.fenced())
    assert voters(fleet, 3) == {1, 2, 3}, f"the voters are {voters(fleet, 3)}"
    fleet.resume(1)


def forced_removal(fleet, n):
    """Returns the admin port's answer, without the checks of the command."""
    url, body = f"http://127.0.0.1:{fleet.nodes[1].admin}/cluster/remove", json.dumps({"node": n, "force": True})
    try:
        answer = DIRECT.open(urllib.request.Request(url, body.encode(), {"Content-Type": "application/json"}), timeout=30)
    except urllib.error.HTTPError as refusal:
        answer = refusal
    return answer.read().decode()


def force_spares_only_holder(fleet):
    """The only replica dies before its successor has copied it."""
    fleet.create("t", [(3,)])
    fleet.write(fleet.producer(), "t", RECORDS)
    fleet.stop(4)
    fleet.reassign("t", 0, [4])
    fleet.kill(3)
    fleet.start(4)
    fleet.until("only node 3 to be fenced", lambda: fleet.fenced() == {3})
    status, _, said = fleet.run("cluster", "remove", 3, "--force")
    assert status and "all records of partition t:0" in said, f"status {status}: {said}"
    fleet.until("the controller to refuse it too", lambda: "all records of partition t:0" in forced_removal(fleet, 3))
    fleet.start(3)
    fleet.until("the move to end", lambda: fleet.partitions("t")["t:0"]["replicas"] == [4])
    assert len(fleet.read("t")) == len(RECORDS)


DEFAULT = [
    ({}, {"seed/replaced": seed_replaced}),
    ({}, {"seed/not_replaced_yet": seed_not_replaced_yet}),
    ({}, {"seed/two_clusters": two_clusters}),
    ({"count": 4}, {"voters/zones": zones_fail_in_turn}),
    ({}, {"voters/one_file": one_file_lowers_no_votes}),
    ({"count": 4}, {"force": force_spares_only_holder}),
]

if __name__ == "__main__":
    main(__doc__, DEFAULT, [], alone=())
