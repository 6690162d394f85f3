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
from collections.abc import Callable
from pathlib import Path

from .brokers import cpu_seconds, free_address
from .setting import ENVIRONMENT, RunError, Setting
from .table import line, number, text_of

MANIFEST = Path(__file__).resolve().parent.parent / "mqtt/Cargo.toml"
MOSQUITTO = shutil.which("mosquitto") or "/usr/sbin/mosquitto"
# Subscribers, and messages a second. With the rate 0, 100 messages are under way. `None` takes Mosquitto's own clients.
LOADS = ((1000, 0), (1000, 20), (1000, None), (1, 0), (1, 500), (1, None))
LABELS = {"rate": "deliveries", "cpu": "the broker's CPU time for each", "p50": "p50", "p99": "p99"}
DURABILITY = """
Highwater has flushed a message to disk before its PUBACK, and a second time before it delivers it.
Mosquitto has it in memory, and saves that every 30 minutes."""
Launch = Callable[[Path, str], list[str]]


def highwater(program: Path) -> Launch:
    def launch(home: Path, port: str) -> list[str]:
        words = ["env", f"MQTT_LISTEN=127.0.0.1:{port}", str(program), "--data-dir", str(home / "data")]
        return [*words, "--listen", free_address(), "--admin", "none"]

    return launch


def mosquitto(*, has_nagle: bool) -> Launch:
    """It may have as many messages in flight as Highwater, instead of 20."""

    def launch(home: Path, port: str) -> list[str]:
        settings = [f"listener {port} 127.0.0.1", "allow_anonymous true", f"user {getpass.getuser()}", "connection_messages false"]
        settings += ["persistence true", f"persistence_location {home}/", "max_inflight_messages 256"]
        settings += ["max_queued_messages 0", f"set_tcp_nodelay {str(not has_nagle).lower()}", ""]
        (home / "mosquitto.conf").write_text("\n".join(settings))
        return [MOSQUITTO, "-c", str(home / "mosquitto.conf")]

    return launch


def stock_load(setting: Setting, home: Path, core: int, port: str, subscribers: int) -> dict[str, float]:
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


def run(setting: Setting, launch: Launch, client: Path, subscribers: int, rate: int | None) -> dict[str, float]:
    """Starts a broker without data, and loads it."""
    cores, port = sorted(os.sched_getaffinity(0)), free_address().split(":")[1]
    with tempfile.TemporaryDirectory(dir=setting.folder) as folder, (Path(folder) / "log").open("w") as log:
        command = ["taskset", "-c", str(cores[-1]), *launch(Path(folder), port)]
        broker = subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT)
        try:
            deadline = time.monotonic() + setting.patience(20)
            while not setting.run(client, port, 0, 0, 0, statuses=(0, 1)):
                if broker.poll() is not None or time.monotonic() > deadline:
                    raise RunError(f"a broker does not start:\n{Path(log.name).read_text()[-1500:]}")
                time.sleep(0.05)
            if rate is None:
                return stock_load(setting, Path(folder), cores[0], port, subscribers)
            before = cpu_seconds(Path(f"/proc/{broker.pid}"))
            load = ("taskset", "-c", cores[0], client, port, subscribers, setting.seconds, rate)
            figures: dict[str, float] = json.loads(setting.run(*load, seconds=setting.seconds + 30))
            return figures | {"cpu": (cpu_seconds(Path(f"/proc/{broker.pid}")) - before) / figures["count"]}
        finally:
            broker.kill()
            broker.wait()


def compare(setting: Setting, program: Path, target: Path, only: str) -> None:
    """Prints Markdown rows of medians, whose last cell is Highwater's advantage over the better Mosquitto."""
    if not Path(MOSQUITTO).exists() or not shutil.which("mosquitto_sub"):
        raise SystemExit("Mosquitto is missing: install the packages `mosquitto` and `mosquitto-clients`")
    build = ["cargo", "build", "--quiet", "--locked", "--release", "--manifest-path", str(MANIFEST)]
    subprocess.run([*build, "--target-dir", str(target / "mqtt-load")], check=True)
    client = target / "mqtt-load/release/mqtt-load"
    brokers = (highwater(program), mosquitto(has_nagle=True), mosquitto(has_nagle=False))
    print("| load | | Highwater | Mosquitto | with `set_tcp_nodelay` | ratio |\n|---|---|---|---|---|---|")
    for subscribers, rate in LOADS:
        kinds = {None: ("Mosquitto's clients", ["rate"]), 0: ("100 under way", ["rate", "cpu", "p99"])}
        kind, figures = kinds.get(rate, (f"{rate} messages/s", ["p50", "p99"]))
        name = f"1 to {subscribers:,}, {kind}"
        if not re.search(only, name):
            continue
        count = max(setting.scaled(subscribers), 1)
        rounds = [[run(setting, launch, client, count, rate) for launch in brokers] for _ in range(setting.rounds)]
        for figure in figures:
            ours, *theirs = (statistics.median(each[figure] for each in side) for side in zip(*rounds))
            more, less = (ours, max(theirs)) if figure == "rate" else (min(theirs), ours)
            cells = (text_of(figure, value) for value in (ours, *theirs))
            print(line(name, LABELS[figure], *cells, f"**{number(more / less, 2)}**" if less else ""), flush=True)
    print(DURABILITY)
