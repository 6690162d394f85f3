"""Launches nodes on this host, for tests and benchmarks. It needs only Python's own library."""

import pathlib
import random
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import IO, Protocol, Self, TypeVar

# Far beyond what a slow machine needs.
PATIENCE_S = 180
# With the product's own timeouts, nodes that share few cores take each other for dead.
TIMEOUTS = tuple((pathlib.Path(__file__).resolve().parents[2] / "harness/timeouts.txt").read_text().split())
# For tests of failure detection and of defaults, which run one cluster at a time.
DEFAULT_TIMEOUTS = ()
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
PORTS = iter(random.sample(range(15_000, 31_000), 16_000))

Found = TypeVar("Found")
Program = str | pathlib.Path


class Network(Protocol):
    """Gives each node an address of its own, and the command that runs a program there."""

    def host(self, number: int, /) -> str: ...
    def launcher(self, number: int, /) -> Sequence[str]: ...


def wait_for(
    what: str,
    look: Callable[[], Found],
    patience_s: float = PATIENCE_S,
    rest_s_max: float = 0.01,
    transient: tuple[type[Exception], ...] = (),
) -> Found:
    """Calls `look` until it gives something true, and returns that. A `transient` exception counts as not yet.

    The rests between two looks grow to `rest_s_max`, which spares the nodes if a look is costly."""
    end, why, rest_s = time.monotonic() + patience_s, "", 0.01
    while time.monotonic() < end:
        try:
            if found := look():
                return found
        except transient as failure:
            why = f": {failure}"
        rest_s = min(rest_s * 1.5, rest_s_max)
        time.sleep(rest_s)
    raise AssertionError(f"waited in vain for {what}{why}")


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
        timeouts: Sequence[str] = TIMEOUTS,
    ) -> None:
        self.host = host
        self.client, self.admin = free_ports(2)
        flags = ["--profile", "dev", "--data-dir", str(home / f"node-{number}")]
        flags += ["--listen", f"{host}:{self.client}", "--admin", f"{admin_host or host}:{self.admin}"]
        log = (home / f"node-{number}.log").open("wb")
        super().__init__(binary, flags, [*membership(number, peers), *(timeouts if peers else ()), *settings], log, launcher)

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

    def __init__(self, home: pathlib.Path, count: int, timeouts: Sequence[str] = TIMEOUTS, network: Network | None = None) -> None:
        super().__init__()
        self.home, self.count, self.timeouts, self.network = home, count, timeouts, network
        self.peers = [f"{self.host(n)}:{port}" for n, port in enumerate(free_ports(count), 1)] if count > 1 else []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def host(self, number: int) -> str:
        return self.network.host(number) if self.network else "127.0.0.1"

    def launch(self, number: int, binary: Program, settings: Iterable[str], launcher: Sequence[str] = ()) -> Node:
        # In a namespace of its own, a node's admin port is to be reached from the test and on that loopback.
        launcher, admin_host = (self.network.launcher(number), "0.0.0.0") if self.network else (launcher, None)
        self[number] = Node(binary, self.home, number, self.peers, settings, self.host(number), launcher, admin_host, self.timeouts)
        return self[number]

    def start(self, binary: Program, settings: Sequence[str] = (), launcher: Sequence[str] = ()) -> list[Node]:
        """Launches all nodes alike, and waits until they are ready."""
        nodes = [self.launch(number, binary, settings, launcher) for number in range(1, self.count + 1)]
        self.wait_until_ready()
        return nodes

    def wait_until_ready(self) -> None:
        for node in self.values():
            wait_for("the nodes to be ready", node.is_ready)

    def kill(self) -> None:
        for node in self.values():
            node.kill()
