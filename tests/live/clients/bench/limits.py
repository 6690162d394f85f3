#!/usr/bin/env python3
"""Gives three nodes one weakness at a time, which `highwater-bench cluster` must name. Without root, it says so and passes:
tests/live/clients/bench/limits.py BINARY [CASE...] [--bench PROGRAM] [--seconds 30] [--out FOLDER]
"""

import argparse
import contextlib
import importlib
import json
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

from harness.far_network import FarNetwork
from harness.network import Network
from harness.nodes import Node, Nodes, wait_for

sys.path.append(str(pathlib.Path(__file__).resolve().parents[4] / "benches"))
capped_volume = importlib.import_module("capped_volume")

WEAK, CLIENT, ROOM_BYTES = 3, 4, 1 << 30


class Trial:
    def __init__(self, name, options, network, stack):
        self.options, self.network, self.stack = options, network, stack
        self.home = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.binary.parent)))
        self.out = (options.out or self.home) / name

    def start(self, weak_home=None):
        self.nodes = nodes = self.stack.enter_context(Nodes(self.home, 3, network=self.network))
        for n in (1, 2, 3):
            home = weak_home if weak_home and n == WEAK else self.home
            nodes[n] = Node(self.options.binary, home, n, nodes.peers, ["cores.shard_count=1"], nodes.host(n), self.network.launcher(n))
        nodes.wait_until_ready()
        self.target = ["-b", f"{nodes[1].host}:{nodes[1].client}"]
        self.produce("--topic=kept", "--partitions=6", "--replication=3")

    def produce(self, *flags):
        words = [self.options.bench, "produce", *self.target, "--records=60", "--warmup=0s", "--json", "--no-files", *flags]
        return json.loads(subprocess.run(words, capture_output=True, check=True).stdout)

    def launch(self, launcher=(), seconds=None, rounds=1):
        admins = ",".join(f"{node.host}:{node.admin}" for node in self.nodes.values())
        words = [*launcher, self.options.bench, "cluster", *self.target, f"--admin={admins}", f"--duration={seconds or self.options.seconds}"]
        words += [f"--rounds={rounds}", f"--disk-bytes={ROOM_BYTES}", "--disk-percent=100", f"--out={self.out}"]
        bench = self.stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
        self.stack.callback(bench.kill)
        return bench

    def finish(self, bench, status=0, topics=1):
        self.printed = bench.stdout.read()
        print(self.printed)
        assert bench.wait() == status
        self.wait_for_topics(topics)
        return json.loads((self.out / "summary.json").read_text())

    def wait_for_topics(self, count):
        wait_for("only the command's own topic to go", lambda: json.loads(self.nodes[1].get("/cluster"))["topics"] == count)

    def expect(self, bench, kind, node):
        summary = self.finish(bench)
        assert (summary["limit"]["kind"], summary["limit"]["node"]) == (kind, node), summary["load"]
        assert summary["limit"]["name"] in (self.out / "report.html").read_text()

    def starve(self, process):
        """Lets a process run for 5 ms in every 100, as a container's quota would."""
        over = threading.Event()

        def throttle():
            while not over.wait(0.005):
                process.send_signal(signal.SIGSTOP)
                time.sleep(0.095)
                process.send_signal(signal.SIGCONT)

        self.stack.callback(over.set)
        threading.Thread(target=throttle).start()


def narrow_link(trial):
    """The node's host has 20 Mbit/s each way, for clients and for other nodes together."""
    trial.start()
    for launcher, device in (([], f"node{WEAK}"), (trial.network.launcher(WEAK), "eth0")):
        subprocess.run([*launcher, *f"tc qdisc add dev {device} root tbf rate 20mbit burst 32k latency 50ms".split()], check=True)
        trial.stack.callback(subprocess.run, [*launcher, "tc", "qdisc", "del", "dev", device, "root"])
    trial.expect(trial.launch(), "link", WEAK)


def capped_disk(trial):
    volume = trial.stack.enter_context(capped_volume.mounted(trial.home))
    trial.start(volume.folder)
    # An open file would keep the volume mounted.
    trial.nodes[WEAK].log.close()
    volume.written.per_second = 15e6
    trial.expect(trial.launch(), "disk", WEAK)


def starved_node(trial):
    trial.start()
    trial.starve(trial.nodes[WEAK].process)
    trial.expect(trial.launch(), "starved-node", WEAK)


def starved_client(trial):
    trial.start()
    bench = trial.launch()
    trial.starve(bench)
    trial.expect(bench, "generator", None)
    assert "top rate    at least" in trial.printed


def stopped_node(trial):
    trial.start()
    trial.nodes[WEAK].stop()
    summary = trial.finish(trial.launch())
    assert f"without node {WEAK}" in trial.printed.splitlines()[0]
    assert f"without node {WEAK}" in summary["warnings"][0]["text"]


def after(step, bench):
    assert any(step in line for line in bench.stdout)
    return bench


def killed_node(trial):
    """The node dies between two steps, so the next one finds a dead leader."""
    trial.start()
    bench = after("top rate", trial.launch())
    trial.nodes[WEAK].kill()
    summary = trial.finish(bench)
    assert summary["ladder"] and f"without node {WEAK}" in summary["warnings"][0]["text"]


def silent_leader(trial):
    """The node stops amid a step, with its sockets open. Its producers and consumers must follow the new leaders."""
    trial.start()
    bench = after("top rate", trial.launch())
    before = trial.nodes[WEAK].metric("appended_bytes_total")
    wait_for("the next step's load", lambda: trial.nodes[WEAK].metric("appended_bytes_total") != before)
    trial.nodes[WEAK].process.send_signal(signal.SIGSTOP)
    trial.stack.callback(trial.nodes[WEAK].kill)
    summary = trial.finish(bench)
    assert summary["ladder"] and summary["totals"]["missing_records"] == 0


def narrow_client_link(trial):
    trial.start()
    launcher = trial.network.launcher(CLIENT)
    narrow = "tc qdisc replace dev eth0 root tbf rate 20mbit burst 32k latency 50ms"
    subprocess.run([*launcher, *narrow.split()], check=True)
    trial.expect(trial.launch(launcher), "client-link", None)


def silent_broker(trial):
    """The first bootstrap address accepts connections, and never answers. A call's timeout is 30 s."""
    trial.start()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        trial.target[1] = f"127.0.0.1:{silent.getsockname()[1]},{trial.target[1]}"
        began = time.monotonic()
        trial.produce("--topic=kept")
        assert time.monotonic() - began < 30


def admin_with_login(trial):
    home = trial.home
    names = "-subj /CN=node -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run(f"openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert {names}".split(), cwd=home, check=True)
    (home / "user").write_text("ann:right")
    (home / "password").write_text("right")
    (home / "node.yaml").write_text("""
admin: {addr: "0.0.0.0:9094"}
cores: {shard_count: 1, pin: false}
kafka: {listeners: {IN: {addr: "127.0.0.1:9092", protocol: SASL_SSL}}}
security: {first_user_file: user, superusers: ["User:ann"], tls: {cert_file: cert, key_file: key}}
""")
    trial.stack.callback(trial.stack.enter_context(subprocess.Popen([trial.options.binary, "serve", "--config=node.yaml"], cwd=home)).kill)

    def bench(words):
        access = ["--tls-ca=cert", "--user=ann", "--password-file=password"]
        return subprocess.run([trial.options.bench.absolute(), *words.split(), *access], cwd=home, stdout=subprocess.PIPE, check=False)

    wait_for("a login", lambda: bench("connect -c 1").returncode == 0)
    assert json.loads(bench("cluster --duration=1s --rounds=1 --disk-percent=100 --json").stdout)["nodes"][0]["shards"] == 1


def far_client(trial):
    """A step opens its connections at once. Other requests make at most one handshake with each node meanwhile."""
    trial.start()
    trial.network.shape(CLIENT, round_trip_ms=100)
    sockets = pathlib.Path(f"/proc/{after('Loading', trial.launch(trial.network.launcher(CLIENT))).pid}/net/tcp")
    wait_for("six sockets in SYN_SENT", lambda: sockets.read_text().count(" 02 ") >= 6, rest_s_max=0.02)


def out_of_time(trial):
    trial.start()
    assert {rate["rounds"] for rate in trial.finish(trial.launch(seconds=0.1, rounds=2))["ladder"]} == {1}


def interrupted(trial):
    trial.start()
    bench = after("top rate", trial.launch())
    bench.send_signal(signal.SIGINT)
    assert trial.finish(bench, status=1)["failure"] == "interrupted"
    assert "some may not have been read" in trial.printed


def interrupted_twice(trial):
    """The topic stays, and the next run tells of it. Two signals of one kind could merge."""
    trial.start()
    bench = after("warm-up", trial.launch())
    for number in (signal.SIGSTOP, signal.SIGINT, signal.SIGTERM, signal.SIGCONT):
        bench.send_signal(number)
    assert "may be left" in bench.stdout.read()
    assert "other-run" in [warning["kind"] for warning in trial.finish(trial.launch(seconds=1), topics=2)["warnings"]]


def lost_terminal(trial):
    trial.start()
    for lose in (lambda bench: bench.send_signal(signal.SIGHUP), lambda bench: bench.stdout.close()):
        bench = after("warm-up", trial.launch(["env", "--default-signal=HUP"]))
        lose(bench)
        assert bench.wait() in (1, 2)
        trial.wait_for_topics(1)
    bench = after("warm-up", trial.launch(["nohup"], seconds=1))
    bench.send_signal(signal.SIGHUP)
    trial.finish(bench)


def idle_partitions(trial):
    """One connection reaches only one of the three leaders."""
    trial.start()
    summary = trial.produce("--topic=kept", "--partitions=6")
    assert summary["config"]["partitions"] == 2, summary["config"]
    assert "partitions-idle" in [warning["kind"] for warning in summary["warnings"]]


def missing_replica(trial):
    trial.start()
    trial.nodes[WEAK].stop()
    summary = trial.produce("--topic=kept", "--connections=6")
    assert summary["warnings"][0]["kind"] == "degraded", summary["warnings"]
    assert (summary["topic"]["replicas"], summary["topic"]["in_sync_min"], summary["troubles"]["degraded_nodes"]) == (3, 2, 1)


WEAKNESSES = (narrow_link, narrow_client_link, capped_disk, starved_node, starved_client, far_client)
OUTAGES = (stopped_node, killed_node, silent_leader, silent_broker)
ENDS = (out_of_time, interrupted, interrupted_twice, lost_terminal)
CASES = {case.__name__: case for case in (*WEAKNESSES, *OUTAGES, *ENDS, admin_with_login, idle_partitions, missing_replica)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=pathlib.Path)
    parser.add_argument("cases", nargs="*", help=", ".join(CASES))
    parser.add_argument("--bench", type=pathlib.Path, help="by default beside the binary")
    parser.add_argument("--seconds", type=float, default=30, help="how long the command runs in each case")
    parser.add_argument("--out", type=pathlib.Path, help="keeps the reports here")
    options = parser.parse_args()
    options.binary = options.binary.absolute()
    options.bench = options.bench or options.binary.with_name("highwater-bench")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        Network(0)
    except (SystemExit, OSError) as why:
        print(f"left out: weak hosts need network namespaces, and root to make them ({why})")
        return
    for name in options.cases or CASES:
        network = FarNetwork(CLIENT) if CASES[name] in (far_client, narrow_client_link) else Network(3)
        with contextlib.closing(network), contextlib.ExitStack() as stack:
            CASES[name](Trial(name, options, network, stack))
        print(f"ok      {name}", flush=True)


if __name__ == "__main__":
    main()
