"""Launches nodes on this host, for tests and benchmarks. It needs only Python's own library."""

import pathlib
import random
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import IO, Self, TypeVar

# Far beyond what a slow machine needs.
PATIENCE_S = 120
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
PORTS = iter(random.sample(range(15_000, 31_000), 16_000))

Found = TypeVar("Found")
Program = str | pathlib.Path


def wait_for(what: str, look: Callable[[], Found]) -> Found:
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        if found := look():
            return found
        time.sleep(0.01)
    raise SystemExit(f"FAILED  waited in vain for {what}")


def free_ports(count: int) -> list[int]:
    """Ports that nobody listens on, each given out once. They are below the range from which the kernel takes ports for
    outgoing connections, so that none of these can take one while its node is away."""
    ports: list[int] = []
    while len(ports) < count:
        port = next(PORTS)
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
    return ports


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def membership(number: int, peers: Sequence[str]) -> list[str]:
    """The settings of one of the nodes that listen for each other on `peers`. Without peers, a node stands alone."""
    if not peers:
        return []
    return [
        "cluster.mode=cluster",
        f"cluster.node_id={number}",
        f"cluster.cluster_addr={peers[number - 1]}",
        f"cluster.seeds=[{','.join(peers)}]",
        "security.cluster_secret=a secret of the live tests",
    ]


class Server:
    """A running `highwater serve`, or a program that takes the same arguments. `launcher` is the command that runs it."""

    def __init__(
        self,
        program: Program,
        flags: Iterable[str],
        settings: Iterable[str],
        log: IO[bytes] | None = None,
        launcher: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.log, self.launcher, self.environment = log, launcher, environment
        self.command = [program, "serve", *flags]
        for setting in settings:
            self.command += ["--set", setting]
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen([*self.launcher, *self.command], stdout=self.log, stderr=self.log, env=self.environment)

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        if status := self.process.wait(PATIENCE_S):
            raise SystemExit(f"FAILED  a node that was told to stop ended with status {status}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Node(Server):
    """A node of a test: it has the profile `dev`, free ports, and its data and its log in `home`."""

    def __init__(
        self,
        binary: Program,
        home: pathlib.Path,
        number: int = 1,
        peers: Sequence[str] = (),
        settings: Iterable[str] = (),
        host: str = "127.0.0.1",
        launcher: Sequence[str] = (),
        admin_host: str | None = None,
    ) -> None:
        self.host = host
        self.client, self.admin = free_ports(2)
        flags = ["--profile", "dev", "--data-dir", str(home / f"node-{number}")]
        flags += ["--listen", f"{host}:{self.client}", "--admin", f"{admin_host or host}:{self.admin}"]
        log = (home / f"node-{number}.log").open("wb")
        super().__init__(binary, flags, [*membership(number, peers), *settings], log, launcher)

    def is_ready(self) -> bool:
        try:
            return bool(DIRECT.open(f"http://{self.host}:{self.admin}/readyz", timeout=5).status == 200)
        except OSError:
            return False

    def get(self, path: str, timeout_s: float = PATIENCE_S) -> str:
        return str(DIRECT.open(f"http://{self.host}:{self.admin}{path}", timeout=timeout_s).read().decode())

    def metric(self, name: str) -> list[float]:
        """Returns the values of a metric, one for each set of labels."""
        return [float(line.split()[-1]) for line in self.get("/metrics").splitlines() if line.startswith(f"highwater_{name}")]


class Nodes(dict[int, Node]):
    """The nodes of a test's cluster by their numbers, at most `count`. Leaving a `with` block kills them."""

    def __init__(self, home: pathlib.Path, count: int) -> None:
        super().__init__()
        self.home, self.peers = home, free_addresses(count) if count > 1 else []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def launch(self, number: int, binary: Program, settings: Iterable[str]) -> Node:
        self[number] = Node(binary, self.home, number, self.peers, settings)
        return self[number]

    def wait_until_ready(self) -> None:
        for node in self.values():
            wait_for("the nodes to be ready", node.is_ready)

    def kill(self) -> None:
        for node in self.values():
            node.kill()
