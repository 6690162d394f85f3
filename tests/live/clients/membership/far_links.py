#!/usr/bin/env python3
"""Runs three nodes with the default timeouts on far, narrow and broken links. Without root, it says so and passes:
tests/live/clients/membership/far_links.py BINARY [CASE...] [--seconds 600]
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import tempfile
import threading
import time

from harness.far_network import FarNetwork
from harness.fleet import Fleet
from harness.nodes import DEFAULT_TIMEOUTS

REPLICAS = (1, 2, 3), (2, 3, 1), (3, 1, 2)
REGIONS = {"round_trip_ms": 200, "lost_percent": 1}


def status(fleet):
    return json.loads(fleet.command("cluster", "status", "--json"))


def logged(fleet, words):
    return sum((fleet.home / f"node-{n}.log").read_text().count(words) for n in fleet.nodes)


@contextlib.contextmanager
def calm(fleet):
    look = lambda: {"term": status(fleet)["term"], "fencings": logged(fleet, "fencing node")}
    before = look()
    yield
    assert (after := look()) == before, f"{before} became {after}"


def regions(fleet, seconds):
    """The cluster has formed on these links. At the end, the controller's host dies."""
    producer, values, end = fleet.producer(), [], time.monotonic() + seconds
    with calm(fleet):
        while time.monotonic() < end:
            values.append(b"%d" % len(values))
            for partition in range(3):
                producer.produce("t", values[-1], partition=partition)
            producer.poll(0)
            time.sleep(0.1)
        fleet.until("all acknowledgements", lambda: producer.flush(1) == 0)
    links = status(fleet)["links"]
    assert len(links["round_trips"]) == 6 and all(link["us"] >= 200_000 for link in links["round_trips"]), links
    assert min(fleet.nodes[1].metric("peer_round_trip_seconds")) >= 0.2
    victim, began = status(fleet)["leader"], time.monotonic()
    fleet.network.shape(victim, lost_percent=100)
    fleet.kill(victim)
    fleet.write(producer, "t", [(None, b"last")], victim - 1)
    took = time.monotonic() - began
    for partition in range(3):
        assert [record.value for record in fleet.read("t", partition) if record.value != b"last"] == values
    return f"{3 * len(values)} records, and a failover in {took:.1f} s"


def regions_quic(fleet, seconds):
    assert sum(fleet.metric(n, "peer_connections_quic") for n in fleet.nodes) > 0
    return regions(fleet, seconds)


def one_far_node(fleet, _seconds):
    """Records never pause. The far node stays in sync for twice the longest lag, and returns after a restart."""
    fleet.network.shape(3, round_trip_ms=100)
    # With idempotence, the producer would wait for the far node after five requests.
    producer, name = fleet.producer({"linger.ms": 0, "enable.idempotence": False}), "t:0"
    isr = lambda: fleet.partitions(name)[name]["in_sync"]
    stop = threading.Event()

    def produce():
        while not stop.wait(0.002):
            producer.produce("t", b"steady", partition=0)
            producer.poll(0)

    writer = threading.Thread(target=produce)
    writer.start()
    try:
        stop.wait(20)
        assert not logged(fleet, "lagged"), "a follower that keeps up has left the ISR"
        fleet.kill(3)
        fleet.until("the far node to leave the ISR", lambda: 3 not in isr())
        fleet.start(3)
        fleet.until("the far node to return", lambda: 3 in isr())
    finally:
        stop.set()
        writer.join()


def narrow(fleet, _seconds):
    """A catch-up fills the links of the controller, and then those of another node."""
    leader = status(fleet)["leader"]
    for target in (leader, leader % 3 + 1):
        source, topic = (target + 1) % 3 + 1, f"to-{target}"
        fleet.create(topic, [(source,)])
        fleet.write(fleet.producer(), topic, [(None, os.urandom(500_000))] * 70)
        with calm(fleet):
            fleet.network.shape(target, round_trip_ms=20, mbit=20, queue_ms=1000)
            fleet.reassign(topic, 0, [source, target])
            fleet.until("the copy", lambda name=f"{topic}:0": len(fleet.partitions(name)[name]["in_sync"]) == 2)
        fleet.network.shape()


def too_far(fleet, _seconds):
    """The nodes restart with the timeout that their own warning advises. The test chooses none."""
    fleet.network.shape(round_trip_ms=700)
    advice = r"raise `([\w.]+)` to (\d+)"
    key, value = fleet.until("a warning", lambda: re.search(advice, fleet.command("cluster", "status"))).groups()
    assert logged(fleet, key)
    fleet.kill(*fleet.nodes)
    for node in fleet.nodes.values():
        node.command += ["--set", f"{key}={value}"]
    fleet.start(*fleet.nodes)
    fleet.create("later")
    fleet.write(fleet.producer(), "later", [(None, b"far")])
    assert not status(fleet)["links"]["warnings"]


def large_packets_vanish(fleet, _seconds):
    bad = status(fleet)["leader"] % 3 + 1
    name, producer = f"t:{bad - 1}", fleet.producer()
    isr = lambda: fleet.partitions(name)[name]["in_sync"]
    fleet.write(producer, "t", [(None, b"small")], bad - 1)
    fleet.network.shape(bad, mtu=1450)
    producer.produce("t", os.urandom(20_000), partition=bad - 1)
    fleet.until("the followers to leave the ISR", lambda: logged(fleet, "lagged"))
    entries = logged(fleet, "caught up")

    def is_long_silent():
        assert logged(fleet, "caught up") == entries, "a follower that gets nothing has entered the ISR"
        found = re.search(rf"replication from node {bad} .* nothing for (\d+) s", fleet.command("cluster", "status"))
        return found and int(found[1]) > 22

    fleet.until("the status to name the streams", is_long_silent)
    assert isr() == [bad]
    assert "carries nothing" in fleet.command("top")
    fleet.network.shape()
    fleet.until("the followers to return", lambda: len(isr()) == 3 and producer.flush(1) == 0)
    fleet.until("the warning to end", lambda: not status(fleet)["links"]["warnings"])


def keepalive(fleet, _seconds):
    def probes_soon(launcher, which):
        sockets = subprocess.check_output([*launcher, "ss", "-Hnto", "state", "established", *which], text=True).splitlines()
        return sockets and all(re.search(r"keepalive,[\d.]+(sec|ms)", line) for line in sockets)

    node = fleet.nodes[1]
    for port in (node.client, node.admin):
        with socket.create_connection((node.host, port)):
            fleet.until(f"keepalive on port {port}", lambda port=port: probes_soon(node.launcher, ["sport", str(port)]))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = str(silent.getsockname()[1])
        with subprocess.Popen([fleet.binary, "topic", "list", "-b", f"127.0.0.1:{port}", "--timeout", "300"]) as client:
            try:
                fleet.until("keepalive in a client", lambda: probes_soon([], ["dport", port]))
            finally:
                client.kill()


def empty_seed(fleet, _seconds):
    """A sole seed that has lost its disk listens for long enough that a far member's call reaches it."""
    fleet.network.shape(round_trip_ms=300)
    fleet.nodes[1].command += ["--set", f"cluster.seeds=[{fleet.nodes.peers[0]}]"]
    for _ in range(3):
        fleet.kill(1)
        shutil.rmtree(fleet.data(1))
        fleet.until("the seed to be fenced", lambda: 1 in fleet.fenced())
        look = lambda: [logged(fleet, "founding cluster"), logged(fleet, "cluster replace 1")]
        before = look()
        fleet.start(1)
        fleet.down.add(1)
        fleet.until("the seed to decide", lambda before=before, look=look: look() != before)
        assert look()[0] == before[0], "it has founded a second cluster"


CASES = {
    case.__name__: case
    for case in (regions, regions_quic, one_far_node, narrow, too_far, large_packets_vanish, keepalive, empty_seed)
}


def run(name, binary, network, seconds):
    network.shape(**(REGIONS if name.startswith("regions") else {}))
    settings = {"cluster.transport": "quic" if name.endswith("quic") else "tcp", "storage.journal_file_bytes": "8MiB"}
    # It fills the queues, which BBR would avoid.
    settings["cluster.tcp.congestion"] = "cubic"
    with (
        tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home,
        contextlib.closing(Fleet(binary, pathlib.Path(home, name), 3, settings, network, timeouts=DEFAULT_TIMEOUTS)) as fleet,
    ):
        try:
            fleet.settle()
            fleet.create("t", REPLICAS)
            print(f"ok      {name} {CASES[name](fleet, seconds) or ''}", flush=True)
        except AssertionError:
            print(*("\n  ".join([f"node {n}", *fleet.last_lines(n, 15)]) for n in fleet.nodes), sep="\n")
            raise


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("cases", nargs="*", help=", ".join(CASES))
    parser.add_argument("--seconds", type=float, default=60, help="how long the regions are written to")
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    options = parser.parse_args()
    Fleet.patience_s = options.patience
    try:
        network = FarNetwork(3)
    except (SystemExit, OSError) as why:
        print(f"left out: far links need network namespaces, a TUN device, and root to make them ({why})")
        return
    with contextlib.closing(network):
        for name in options.cases or CASES:
            run(name, options.binary, network, options.seconds)


if __name__ == "__main__":
    main()
