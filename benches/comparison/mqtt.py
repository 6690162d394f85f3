"""The MQTT broker of examples/mqtt beside Mosquitto, in alternating runs. A broker has one core, and its clients another."""

import contextlib
import getpass
import json
import os
import re
import shutil
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from .brokers import cpu_seconds, free_address
from .setting import ENVIRONMENT, RunError, Setting
from .table import line, number, text_of

MANIFEST = Path(__file__).resolve().parent.parent / "mqtt/Cargo.toml"
MOSQUITTO = shutil.which("mosquitto") or "/usr/sbin/mosquitto"
LABELS = {"rate": "deliveries", "cpu": "the broker's CPU time for each", "p50": "p50", "p99": "p99", "flushes": "flushes for each"}
HEAD = ("load", "", "Highwater, `replicated`", "Highwater, `fsync`", "Mosquitto", "with `set_tcp_nodelay`", "ratio")
DURABILITY = """
The ratio compares like with like: Highwater with `replicated` and the better Mosquitto both acknowledge from memory.
Highwater then flushes within 50 ms, and Mosquitto saves every 30 minutes. With `fsync`, a message is on disk before its PUBACK."""
# It gets a folder, the port for MQTT, and an address for metrics.
Launch = Callable[[Path, str, str], list[str]]
Figures = dict[str, float]


@dataclass(frozen=True)
class Load:
    """The arguments of `mqtt-load`, and the figures to show. `is_stock` takes Mosquitto's own clients instead."""

    kind: str
    subscribers: int
    figures: tuple[str, ...]
    rate: int = 0
    window: int = 100
    topics: int = 1
    retain: bool = False
    is_stock: bool = False

    @property
    def name(self) -> str:
        return f"1 to {self.subscribers:,}, {self.kind}"


PLAIN = Load("5,000 topics, plain", 1, ("rate", "cpu", "flushes"), topics=5000)
RETAINED = replace(PLAIN, kind="5,000 topics, retained", retain=True)
LOADS = (
    Load("100 under way", 1000, ("rate", "cpu", "p99")),
    Load("20 messages/s", 1000, ("p50", "p99"), rate=20),
    Load("Mosquitto's clients", 1000, ("rate",), is_stock=True),
    Load("one at a time", 1, ("rate", "p50", "p99", "flushes"), window=1),
    Load("100 under way", 1, ("rate", "cpu", "p99", "flushes")),
    Load("500 messages/s", 1, ("p50", "p99"), rate=500),
    Load("Mosquitto's clients", 1, ("rate",), is_stock=True),
    PLAIN,
    RETAINED,
)


def highwater(program: Path, durability: str) -> Launch:
    def launch(home: Path, port: str, admin: str) -> list[str]:
        words = ["env", f"MQTT_LISTEN=127.0.0.1:{port}", f"MQTT_DURABILITY={durability}", str(program)]
        return [*words, "--data-dir", str(home / "data"), "--listen", free_address(), "--admin", admin]

    return launch


def mosquitto(*, has_nagle: bool) -> Launch:
    """It may have as many messages in flight as Highwater, instead of 20."""

    def launch(home: Path, port: str, _admin: str) -> list[str]:
        settings = [f"listener {port} 127.0.0.1", "allow_anonymous true", f"user {getpass.getuser()}", "connection_messages false"]
        settings += ["persistence true", f"persistence_location {home}/", "max_inflight_messages 256"]
        settings += ["max_queued_messages 0", f"set_tcp_nodelay {str(not has_nagle).lower()}", ""]
        (home / "mosquitto.conf").write_text("\n".join(settings))
        return [MOSQUITTO, "-c", str(home / "mosquitto.conf")]

    return launch


def stock_load(setting: Setting, home: Path, core: int, port: str, subscribers: int) -> Figures:
    """Sends lines through `mosquitto_pub` to one `mosquitto_sub` for each subscriber, which prints a dot for each."""
    messages, dots = max(setting.scaled(20_000 if subscribers == 1 else 500), 1), home / "dots"

    def command(program: str, *words: str) -> list[str]:
        return ["taskset", "-c", str(core), program, "-h", "127.0.0.1", "-p", port, "-q", "1", "-t", "stock", *words]

    def await_dots(count: int) -> float:
        deadline = time.monotonic() + setting.patience(120)
        while dots.stat().st_size < count:
            if time.monotonic() > deadline:
                raise RunError(f"mosquitto_sub has got {dots.stat().st_size} of {count} messages")
            time.sleep(0.005)
        return time.monotonic()

    # The retained message shows when all have subscribed.
    subprocess.run(command("mosquitto_pub", "-r", "-m", "ready"), check=True)
    with dots.open("ab") as out, contextlib.ExitStack() as stack:
        for each in range(subscribers):
            words = command("mosquitto_sub", "-c", "-i", f"stock-{each}", "-N", "-F", ".")
            stack.callback(stack.enter_context(subprocess.Popen(words, stdout=out)).kill)
        began = await_dots(subscribers)
        subprocess.run(command("mosquitto_pub", "-l", "-M", "100"), input=(b"x" * 100 + b"\n") * messages, check=True)
        return {"rate": subscribers * messages / (await_dots(subscribers * (messages + 1)) - began)}


def costs(pid: int, admin: str | None) -> Figures:
    """Returns what a broker has spent so far."""
    spent = {"cpu": cpu_seconds(Path(f"/proc/{pid}"))}
    if admin:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{admin}/metrics", timeout=60) as answer:
            lines = answer.read().decode().splitlines()
        spent["flushes"] = sum(float(each.split()[-1]) for each in lines if each.startswith("highwater_journal_syncs_total"))
    return spent


def run(setting: Setting, launch: Launch, client: Path, load: Load) -> Figures:
    """Starts a broker without data, and loads it."""
    cores, port, admin = sorted(os.sched_getaffinity(0)), free_address().split(":")[1], free_address()
    subscribers = max(setting.scaled(load.subscribers), 1)
    with tempfile.TemporaryDirectory(dir=setting.folder) as folder, (Path(folder) / "log").open("w") as log:
        command = ["taskset", "-c", str(cores[-1]), *launch(Path(folder), port, admin)]
        broker = subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT)
        try:
            deadline = time.monotonic() + setting.patience(20)
            while not setting.run(client, port, 0, 0, 0, 1, 1, "false", statuses=(0, 1)):
                if broker.poll() is not None or time.monotonic() > deadline:
                    raise RunError(f"a broker does not start:\n{Path(log.name).read_text()[-1500:]}")
                time.sleep(0.05)
            if load.is_stock:
                return stock_load(setting, Path(folder), cores[0], port, subscribers)
            metrics = admin if admin in command else None
            before = costs(broker.pid, metrics)
            words = (port, subscribers, setting.seconds, load.rate, load.window, load.topics, str(load.retain).lower())
            figures: Figures = json.loads(setting.run("taskset", "-c", cores[0], client, *words, seconds=setting.seconds + 30))
            return figures | {name: (spent - before[name]) / figures["count"] for name, spent in costs(broker.pid, metrics).items()}
        finally:
            broker.kill()
            broker.wait()


def row(load: Load, figure: str, sides: list[Figures]) -> str:
    if figure == "flushes":
        return line(load.name, LABELS[figure], *(number(side[figure]) if figure in side else "" for side in sides), "")
    ours, _, *theirs = values = [side[figure] for side in sides]
    more, less = (ours, max(theirs)) if figure == "rate" else (min(theirs), ours)
    cells = (text_of(figure, value) for value in values)
    return line(load.name, LABELS[figure], *cells, f"**{number(more / less, 2)}**" if less else "")


def compare(setting: Setting, program: Path, target: Path, only: str) -> None:
    """Prints Markdown rows of medians, whose last cell is the advantage of Highwater from memory over the better Mosquitto."""
    if not Path(MOSQUITTO).exists() or not shutil.which("mosquitto_sub"):
        raise SystemExit("Mosquitto is missing: install the packages `mosquitto` and `mosquitto-clients`")
    build = ["cargo", "build", "--quiet", "--locked", "--release", "--manifest-path", str(MANIFEST)]
    subprocess.run([*build, "--target-dir", str(target / "mqtt-load")], check=True)
    measure(setting, program, target / "mqtt-load/release/mqtt-load", only)


def measure(setting: Setting, program: Path, client: Path, only: str) -> None:
    brokers = (highwater(program, "replicated"), highwater(program, "fsync"), mosquitto(has_nagle=True), mosquitto(has_nagle=False))
    print(line(*HEAD), "|---" * len(HEAD) + "|", sep="\n")
    medians: dict[Load, list[Figures]] = {}
    for load in (each for each in LOADS if re.search(only, each.name)):
        rounds = [[run(setting, launch, client, load) for launch in brokers] for _ in range(setting.rounds)]
        medians[load] = [{name: statistics.median(each[name] for each in side) for name in side[0]} for side in zip(*rounds)]
        print(*(row(load, figure, medians[load]) for figure in load.figures), sep="\n", flush=True)
    if PLAIN in medians and RETAINED in medians:
        pairs = list(zip(medians[PLAIN], medians[RETAINED]))
        slower = (number(plain["rate"] / retained["rate"], 2) for plain, retained in pairs)
        dearer = (number(retained["cpu"] / plain["cpu"], 2) if plain["cpu"] else "" for plain, retained in pairs)
        print(line("retained over plain", "time", *slower, ""), line("retained over plain", "CPU time", *dearer, ""), sep="\n")
    print(DURABILITY)
