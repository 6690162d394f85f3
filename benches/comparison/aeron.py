"""The same ledger as a service of Highwater and on Aeron Cluster: three nodes and one client, on loopback."""

import contextlib
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from nodes import Server, membership

from .brokers import free_address
from .setting import ENVIRONMENT, RunError

PEER = Path(__file__).resolve().parent.parent / "aeron/run"
SIZE = 288
BALLAST_MIB = 1024
# Aeron's default is 10 s. With less than this, its leaders do not last on a host with few cores.
SILENCE_MS = 1000
Figures = dict[str, float]


@dataclass
class Cluster:
    node: Path
    ledger: Path
    servers: str
    nodes: list[Server]

    def command(self, *words: str) -> str:
        """Repeats a command of `highwater` until it succeeds."""
        for _ in range(600):
            done = subprocess.run([self.node, *words, "-b", self.servers], capture_output=True, text=True, env=ENVIRONMENT, check=False)
            if done.returncode == 0:
                return done.stdout
            time.sleep(0.1)
        raise RunError(done.stderr)

    def create_plain_topic(self, durability: str) -> None:
        """Creates the topic `plain` with the replicas and settings of the service."""
        settings = [f"highwater.durability={durability}", "highwater.commit=quorum", "min.insync.replicas=2"]
        self.command("topic", "create", "plain", "--replication-factor=3", *(f"--config={setting}" for setting in settings))

    def load(self, *flags: str, meanwhile: Callable[[], object] | None = None) -> Figures:
        with subprocess.Popen([self.ledger, "load", self.servers, f"--size={SIZE}", *flags], stdout=subprocess.PIPE) as client:
            if meanwhile:
                time.sleep(1.5)
                meanwhile()
            said, _ = client.communicate()
        if client.returncode:
            raise RunError("the ledger's client has failed")
        return dict(json.loads(said))

    def failover_ms(self) -> float:
        """Returns the longest wait of a call around the kill of the leader."""
        replicas = json.loads(self.command("service", "describe", "ledger", "--json"))[0]["replicas"]
        leader = next(replica["node"] for replica in replicas if replica["leads"])
        return self.load("--seconds=2", meanwhile=self.nodes[leader - 1].process.kill)["max_us"] / 1000


@contextlib.contextmanager
def cluster(node: Path, ledger: Path, folder: Path, durability: str) -> Iterator[Cluster]:
    clients, peers = ([free_address() for _ in range(3)] for _ in range(2))
    with tempfile.TemporaryDirectory(dir=folder) as home, contextlib.ExitStack() as stack:
        started = Cluster(node, ledger, ",".join(clients), [])
        environment = ENVIRONMENT | {"LEDGER_DURABILITY": durability}
        # Aeron does not encrypt either.
        keys = ["security.peer_encryption=off", "cores.spin_us=0", "cores.shard_count=1", "cores.pin=false", "log.level=error"]
        for number, client in enumerate(clients, 1):
            flags = [f"--data-dir={home}/{number}", f"--listen={client}", "--admin=none"]
            started.nodes.append(Server(ledger, flags, [*membership(number, peers), *keys], environment=environment))
            stack.callback(started.nodes[-1].kill)
        started.command("service", "describe", "ledger")
        yield started


def aeron(folder: Path, *settings: str) -> Figures:
    words = [str(PEER), f"SIZE={SIZE}", f"UNDER={folder}", "WARMUP_S=8", "RUN_S=3", *settings]
    return dict(json.loads(subprocess.run(words, stdout=subprocess.PIPE, check=True, env=os.environ).stdout))


def compare(node: Path, ledger: Path, folder: Path, rounds: int) -> None:
    """Prints Markdown rows of medians. Aeron gets the better of its two ways to idle in each row."""

    def median(runs: list[Figures], key: str) -> float:
        return statistics.median(run[key] for run in runs)

    print("| load | Highwater | a plain produce | Aeron Cluster | ratio |\n|---|---|---|---|---|")
    for name, durability, sync in (("in memory", "replicated", 0), ("flushed", "fsync", 1)):
        for window in (1, 64):
            with cluster(node, ledger, folder, durability) as ours:
                ours.create_plain_topic(durability)
                pairs = [[ours.load(f"--window={window}", "--seconds=2", *more) for more in ([], ["--topic=plain"])] for _ in range(rounds)]
            key, pattern, best = ("p50_us", "p50 {:,.0f} µs", min) if window == 1 else ("per_second", "{:,.0f}/s", max)
            calls, plain = (median([pair[at] for pair in pairs], key) for at in (0, 1))
            theirs = best(aeron(folder, f"SYNC={sync}", f"WINDOW={window}", f"IDLE={idle}")[key] for idle in ("yield", "backoff"))
            cells = " | ".join(pattern.format(figure) for figure in (calls, plain, theirs))
            print(f"| {name}, {window} in flight | {cells} | **{theirs / calls if window == 1 else calls / theirs:.1f}** |", flush=True)
    with cluster(node, ledger, folder, "fsync") as ours:
        own = ours.failover_ms()
    theirs = aeron(folder, "SYNC=1", "IDLE=backoff", "KILL=1", f"SILENCE_MS={SILENCE_MS}", "WARMUP_S=2")["next_answer_ms"]
    print(f"| flushed, the leader is killed | {own:,.0f} ms | | {theirs:,.0f} ms | **{theirs / own:.1f}** |", flush=True)
    large_state(node, ledger, folder)


def large_state(node: Path, ledger: Path, folder: Path) -> None:
    """Highwater alone, in memory, with one call about every millisecond."""
    quiet = ("--rest-us=1000", "--seconds=6")
    with cluster(node, ledger, folder, "replicated") as ours:
        subprocess.run([ledger, "ballast", ours.servers, str(BALLAST_MIB)], check=True)
        before = ours.load(*quiet)["p99_us"]
        during = ours.load(*quiet, meanwhile=lambda: ours.command("service", "snapshot", "ledger", "--timeout=600"))["p99_us"]
        print(f"\nWith {BALLAST_MIB} MiB of state: p99 {before:,.0f} µs, and {during:,.0f} µs during a snapshot.", end=" ", flush=True)
        print(f"After the kill of the leader, calls go on within {ours.failover_ms():,.0f} ms.")
