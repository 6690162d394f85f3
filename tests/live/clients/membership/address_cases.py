#!/usr/bin/env python3
"""Copied disks, new addresses and empty folders: tests/live/clients/membership/address_cases.py BINARY [CASE...]

Each case has a cluster of its own. Those about addresses also run over QUIC, as `quic/CASE`.
"""

import contextlib
import copy
import os
import pathlib
import shutil
import signal
import tempfile

from harness.case_runner import main
from harness.fleet import SMALL
from harness.nodes import free_addresses, free_ports
from membership.membership_cases import (
    RECORDS,
    begin_anew,
    get,
    grow_from_one_seed,
    has_logged,
    lose_disk,
    setting,
)


def fill(fleet):
    fleet.create("t")
    fleet.write(fleet.producer(), "t", RECORDS)


def assert_serves(fleet, writes):
    """Writes the records once more, which makes so many times."""
    fleet.settle()
    fleet.write(fleet.producer(), "t", RECORDS)
    assert len(fleet.read("t")) == writes * len(RECORDS)


def addresses(fleet):
    return [setting(fleet, n, "cluster.cluster_addr") for n in fleet.nodes]


def place(node, at, seeds):
    node.command = [*node.command, "--set", f"cluster.cluster_addr={at}", "--set", f"cluster.seeds=[{','.join(seeds)}]"]


def await_status(fleet, n, words):
    fleet.until(f"the status of node {n} to say `{words}`", lambda: words in fleet.run("cluster", "status", at=n)[2])


def copy_disks(fleet, *numbers, flags=()):
    fleet.stop(*numbers)
    for n in numbers:
        fleet.command("backup", "node", fleet.home / f"backup-{n}", "--data-dir", fleet.data(n))
        fleet.command("restore", "node", fleet.home / f"backup-{n}", "--data-dir", fleet.data(f"{n}-copy"), *flags)
    fleet.start(*numbers)


@contextlib.contextmanager
def running_copy(fleet, n, at, seeds):
    node = copy.copy(fleet.nodes[n])
    place(node, at, seeds)
    node.client, node.admin = free_ports(2)
    own = {"--data-dir": fleet.data(f"{n}-copy"), "--listen": f"{node.host}:{node.client}", "--admin": f"{node.host}:{node.admin}"}
    for flag, value in own.items():
        node.command[node.command.index(flag) + 1] = value
    with (fleet.home / f"node-{n}-copy.log").open("wb") as node.log:
        node.start()
        try:
            yield node
        finally:
            node.kill()


def copies_stay_out(fleet, numbers, has_own_seeds):
    fill(fleet)
    copy_disks(fleet, *numbers)
    assert_serves(fleet, 2)
    places = free_addresses(3)
    with contextlib.ExitStack() as stack:
        seeds = places if has_own_seeds else addresses(fleet)
        copies = {n: stack.enter_context(running_copy(fleet, n, places[n - 1], seeds)) for n in numbers}
        is_displaced = lambda: any(has_logged(fleet, n, "is now at") for n in fleet.nodes)
        for n, node in copies.items():
            knows = lambda n=n: has_logged(fleet, f"{n}-copy", f"another process runs as node {n} at {addresses(fleet)[n - 1]}")
            fleet.until(f"the copy of node {n} to say why it stays out", lambda knows=knows: is_displaced() or knows())
            assert not is_displaced(), "a copy has displaced a member"
            assert not node.is_ready()
            for member in fleet.nodes:
                await_status(fleet, member, f"a copy of node {n} runs at {places[n - 1]}")
        assert_serves(fleet, 3)
        assert not any(at in fleet.command("members") for at in places), "a copy gossips"
    assert_serves(fleet, 4)
    assert not is_displaced()


def move(fleet, places, seeds, stopped):
    fill(fleet)
    fleet.stop(*stopped)
    for n in stopped:
        place(fleet.nodes[n], places[n - 1], seeds)
    fleet.start(*stopped)
    assert_serves(fleet, 2)
    rows = lambda: [line.split() for line in fleet.attempt("cluster", "status").splitlines()]
    fleet.until("the new addresses", lambda: [row[2] for row in rows() if row[0].isdigit()] == places)
    fleet.until("gossip at the new addresses", lambda: all(at in fleet.attempt("members") for at in places))


def seeds_move(fleet, count):
    places = addresses(fleet)[: 3 - count] + free_addresses(count)
    move(fleet, places, places, (1, 2, 3))


def one_moves(fleet, stopped):
    old = addresses(fleet)
    move(fleet, old[:2] + free_addresses(1), old, stopped)


def all_rotate(fleet):
    old = addresses(fleet)
    move(fleet, old[1:] + old[:1], old, (1, 2, 3))


def two_swap(fleet):
    old = addresses(fleet)
    move(fleet, [*old[:3], old[4], old[3]], old[:3], (4, 5))


def unmounted_disk(fleet):
    """A link to a folder in memory stands for a mount, which would need root."""
    node, folder = fleet.nodes[1], fleet.data(1) / "partitions"
    files = lambda: {path: path.stat().st_mtime_ns for path in fleet.data(1).rglob("*")}
    fill(fleet)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        disk = pathlib.Path(memory) / "disk"
        fleet.stop(1)
        shutil.move(folder, disk)
        folder.symlink_to(disk)
        fleet.start(1)
        assert_serves(fleet, 2)
        fleet.stop(1)
        folder.unlink()
        folder.mkdir()
        before = files()
        node.start()
        fleet.until("node 1 to decide", lambda: node.process.poll() or node.is_ready())
        assert node.process.poll(), "the node has started without its disk"
        assert has_logged(fleet, 1, f"create the empty file {folder}/mounted")
        assert files() == before
        # The disk is lost, and a new one is mounted.
        shutil.rmtree(disk)
        disk.mkdir()
        folder.rmdir()
        folder.symlink_to(disk)
        (folder / "mounted").touch()
        fleet.start(1)
        assert_serves(fleet, 3)
        # All is copied to one disk.
        fleet.stop(1)
        folder.unlink()
        shutil.move(disk, folder)
    fleet.start(1)
    fleet.settle()
    assert len(fleet.as_leader(1, ["t"], lambda: fleet.read("t"))) == 3 * len(RECORDS)


def disks_everywhere(fleet):
    """New shards and `cluster replace` remove folders, which must leave the disks in place."""
    fill(fleet)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        fleet.stop(1)
        folders = [fleet.data(1) / name for name in ("raft", "journal-0", "journal-2")]
        for folder in folders:
            folder.symlink_to(shutil.move(folder, memory))
        for writes, shards in enumerate((2, 2, 3), 2):
            fleet.nodes[1].command += ["--set", f"cores.shard_count={shards}"]
            fleet.start(1)
            assert_serves(fleet, writes)
            fleet.stop(1)
        (fleet.data(1) / "raft/log.redb").write_bytes(b"damaged")
        fleet.command("cluster", "replace", 1)
        fleet.start(1)
        assert_serves(fleet, 5)
        assert all(folder.is_symlink() and (folder / "mounted").exists() for folder in folders)
        assert len(fleet.as_leader(1, ["t"], lambda: fleet.read("t"))) == 5 * len(RECORDS)
        fleet.stop(1)


def drill_with_seeds_of_production(fleet):
    fill(fleet)
    copy_disks(fleet, 2, flags=["--drill"])
    with running_copy(fleet, 2, *free_addresses(1), addresses(fleet)):
        await_status(fleet, 1, "Change only the drill")
        assert_serves(fleet, 2)


def drill_takes_no_empty_node(fleet):
    copy_disks(fleet, 1, 2, flags=["--drill"])
    for n in fleet.nodes:
        lose_disk(fleet, n)
    for n in (1, 2):
        fleet.data(f"{n}-copy").rename(fleet.data(n))
    fleet.start(1, 2)
    fleet.command("cluster", "replace", 3)
    fleet.start(3)
    await_status(fleet, 3, "that cluster is a drill")
    assert not fleet.nodes[3].is_ready()


def write_once(fleet, n):
    """Returns the name of the error with which node `n` answers a record, if any."""
    own = {"bootstrap.servers": f"127.0.0.1:{fleet.nodes[n].client}", "enable.idempotence": False, "retries": 0}
    producer, errors = fleet.producer(own), []
    producer.produce("new", b"record", on_delivery=lambda error, _: errors.append(error))
    fleet.until("an answer", lambda: producer.flush(1) == 0)
    return errors[0] and errors[0].name()


def founded_by_mistake(fleet):
    grow_from_one_seed(fleet)
    fleet.topics.clear()
    fleet.pause(2, 3)
    lose_disk(fleet, 1)
    fleet.start(1)
    fleet.command("topic", "create", "new", "--partitions", 1, at=1)
    fleet.until("the second cluster to take a record", lambda: not write_once(fleet, 1))
    fleet.resume(2, 3)
    fleet.until("it to refuse records", lambda: write_once(fleet, 1) == "NOT_ENOUGH_REPLICAS")
    await_status(fleet, 2, "`cluster.seeds` names a single node")
    assert fleet.nodes[2].is_ready() and not get(fleet, 2)["refusal"]
    kept = fleet.command("topic", "consume", "new", at=1)
    assert "record" in kept
    fleet.pause(2, 3)
    fleet.kill(1)
    fleet.start(1)
    await_status(fleet, 1, "founded by mistake")
    fleet.until("it to refuse records after a restart", lambda: write_once(fleet, 1) == "NOT_ENOUGH_REPLICAS")
    assert fleet.nodes[1].get("/healthz") and not fleet.nodes[1].is_ready()
    assert fleet.command("topic", "consume", "new", at=1) == kept
    fleet.resume(2, 3)
    fleet.command("cluster", "keep", at=1)
    fleet.until("it to take records again", lambda: fleet.nodes[1].is_ready() and not write_once(fleet, 1))


def each_ran_alone(fleet):
    commands = {n: list(node.command) for n, node in fleet.nodes.items()}
    begin_anew(fleet, lambda _: {"cluster.mode": "standalone", "cluster.seeds": "[]"})
    fleet.stop(*fleet.nodes)
    for n, node in fleet.nodes.items():
        node.command = commands[n]
    fleet.start(*fleet.nodes)
    for n, node in fleet.nodes.items():
        await_status(fleet, n, "To make one cluster of them")
        fleet.until(f"node {n} to serve", node.is_ready)
    fleet.stop(2, 3)
    for n in (2, 3):
        shutil.rmtree(fleet.data(n))
    fleet.start(2, 3)
    fleet.settle()
    assert len({get(fleet, n)["cluster_id"] for n in fleet.nodes}) == 1


def early_hangup(fleet):
    """The node's file is a pipe, so the start stands still while the signal comes."""
    node, file = fleet.nodes[1], fleet.home / "node.yaml"
    fleet.stop(1)
    os.mkfifo(file)
    node.command += ["--config", file]
    fleet.start(1)
    pipe = fleet.until("the node to open its file", lambda: os.open(file, os.O_WRONLY | os.O_NONBLOCK))
    file.unlink()
    file.touch()
    node.process.send_signal(signal.SIGHUP)
    os.close(pipe)
    fleet.settle()


DEFAULT = [
    ({}, {"copy/all": lambda fleet: copies_stay_out(fleet, (1, 2, 3), has_own_seeds=True)}),
    ({}, {"copy/one": lambda fleet: copies_stay_out(fleet, (2,), has_own_seeds=False)}),
    ({}, {"drill/seeds": drill_with_seeds_of_production}),
    ({}, {"drill/empty_node": drill_takes_no_empty_node}),
    ({}, {"move/all": lambda fleet: seeds_move(fleet, 3)}),
    ({}, {"move/one_in_a_stop": lambda fleet: seeds_move(fleet, 1)}),
    # No seed names the new address, so the others first wait for that voter in vain.
    ({"settings": SMALL | {"cluster.replication.election_wait_ms": 2000}}, {"move/no_seed": lambda fleet: one_moves(fleet, (1, 2, 3))}),
    ({}, {"move/one": lambda fleet: one_moves(fleet, (3,))}),
    ({}, {"move/rotate": all_rotate}),
    ({"count": 5}, {"move/swap": two_swap}),
    ({}, {"disks/unmounted": unmounted_disk}),
    ({}, {"disks/everywhere": disks_everywhere}),
    ({}, {"clusters/mistake": founded_by_mistake}),
    ({}, {"clusters/each_ran_alone": each_ran_alone}),
    ({"count": 1}, {"hangup": early_hangup}),
]
DEFAULT += [
    (arguments | {"settings": arguments.get("settings", SMALL) | {"cluster.transport": "quic"}}, {f"quic/{name}": case})
    for arguments, cases in DEFAULT
    for name, case in cases.items()
    if name.startswith(("copy/", "drill/", "move/", "clusters/"))
]

if __name__ == "__main__":
    main(__doc__, DEFAULT, [], alone=())
