"""One partition of Highwater beside one stream of NATS JetStream, each with three replicas, in alternating runs."""

import contextlib
import json
import os
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from nodes import wait_for

from .brokers import Highwater, free_address
from .loads import Load
from .rounds import Runs, Sample, sample_of
from .setting import Setting
from .table import Row, head

VERSION = "v2.15.3"
SOURCE = Path(__file__).resolve().parent.parent / "nats"
RETAINED_BYTES = 1 << 30
STREAM = {"name": "load", "num_replicas": 3, "storage": "file", "max_bytes": RETAINED_BYTES}
# Both clients take these flags.
LOADS = [
    load
    for durability in ("fsync", "replicated")
    for load in (
        Load(3, durability, "1 in flight", "--in-flight=1", "p50"),
        Load(3, durability, "64 in flight", "--in-flight=64"),
        Load(3, durability, "16 batches of 100", "--in-flight=16 --batch=100"),
    )
]
NOTE = """
Records have 1 KiB, and neither side encrypts. NATS commits by a majority, and Highwater waits for all three replicas.
In the rows `fsync`, NATS has `sync_interval: always`. With batches, it gets the better of its fast and its atomic batch publishing."""


def ask(server: str, verb: str, body: str = "") -> Any:
    host, port = server.split(":")
    with socket.create_connection((host, int(port)), timeout=2) as link, link.makefile("rb") as lines:
        link.sendall(f'CONNECT {{"verbose":false}}\r\nSUB a 1\r\nPUB $JS.API.STREAM.{verb}.load a {len(body)}\r\n{body}\r\n'.encode())
        return next((json.loads(next(lines)) for line in lines if line.startswith(b"MSG")), {})


def leader_with(server: str, records: int) -> int:
    """Waits until all three replicas have exactly so many records."""

    def look() -> int:
        info = ask(server, "INFO")
        is_settled = info["state"]["last_seq"] == records and sum(each["current"] for each in info["cluster"]["replicas"]) == 2
        return int(info["cluster"]["leader"].removeprefix("n")) if is_settled else 0

    return wait_for(f"NATS to have {records} records", look, rest_s_max=0.2, transient=(OSError, KeyError))


@contextlib.contextmanager
def cluster(setting: Setting, program: Path, is_flushed: bool) -> Iterator[list[str]]:
    clients, peers = ([free_address() for _ in range(3)] for _ in range(2))
    with tempfile.TemporaryDirectory(dir=setting.folder) as home, contextlib.ExitStack() as stack:
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True), 1):
            file = Path(home, f"{number}.conf")
            file.write_text(json.dumps({
                "server_name": f"n{number}",
                "listen": client,
                "log_file": f"{home}/{number}.log",
                "jetstream": {"store_dir": f"{home}/{number}"} | ({"sync_interval": "always"} if is_flushed else {}),
                "cluster": {"name": "beside", "listen": peer, "routes": [f"nats://{each}" for each in peers]},
            }, indent=1))
            stack.callback(stack.enter_context(subprocess.Popen([program, "-c", file])).kill)
        yield clients
    os.sync()


def on_nats(setting: Setting, server: Path, client: Path, load: Load, batching: str) -> Sample:
    with cluster(setting, server, load.durability == "fsync") as nodes:
        stream = json.dumps(STREAM | ({f"allow_{batching}": True} if batching else {}))
        wait_for("NATS to create the stream", lambda: ask(nodes[0], "CREATE", stream)["config"], rest_s_max=0.2, transient=(OSError, KeyError))
        flags = [f"--server={nodes[leader_with(nodes[0], 0) - 1]}", "--subject=load", f"--atomic={batching == 'atomic'}"]
        summary = json.loads(setting.run(client, *flags, *load.command.split(), *lengths(setting), seconds=setting.seconds + 40))
        leader_with(nodes[0], summary["log_growth"]["acked"])
    return sample_of(summary["throughput"]["records_per_s"], summary["latency"])


def on_highwater(setting: Setting, load: Load) -> Sample:
    brokers = Highwater(setting, 3, setting.node, ["security.peer_encryption=off"])
    try:
        brokers.start()
        kept = f"--topic-config=retention.bytes={RETAINED_BYTES} --topic-config=segment.bytes={RETAINED_BYTES // 8}"
        command = brokers.bench(f"produce {load.command} {kept}", "load", load.durability)
        summary = json.loads(setting.run(*command, *lengths(setting), seconds=setting.seconds + 40))
    finally:
        brokers.stop()
    return sample_of(summary["throughput"]["records_per_s"], summary["latency"])


def lengths(setting: Setting) -> list[str]:
    return [f"--duration={setting.duration}", f"--warmup={min(setting.seconds, 3)}s"]


def compare(setting: Setting, server: Path | None, target: Path, only: str) -> None:
    """Prints a Markdown row for each load. Each run has new nodes, and no other nodes run meanwhile."""
    folder = target / f"nats-{VERSION}"
    environment, client = os.environ | {"GOBIN": str(folder), "CGO_ENABLED": "0"}, folder / "client"
    if not server:
        subprocess.run(["go", "install", f"github.com/nats-io/nats-server/v2@{VERSION}"], env=environment, check=True)
        server = folder / "nats-server"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", client, "."], cwd=SOURCE, env=environment, check=True)
    print(head("Three replicas", setting.run(server, "--version").strip()))
    for load in (load for load in LOADS if re.search(only, load.key)):
        ours, theirs = Runs(), {batching: Runs() for batching in (("batched", "atomic") if "--batch" in load.command else ("",))}
        for _ in range(setting.rounds):
            ours.samples.append(on_highwater(setting, load))
            for batching, runs in theirs.items():
                runs.samples.append(on_nats(setting, server, client, load, batching))
        print(Row(load, ours, max(theirs.values(), key=lambda runs: runs.median("rate") or 0)).markdown(), flush=True)
    print(NOTE)
