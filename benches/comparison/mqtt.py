"""The MQTT broker of examples/mqtt beside Mosquitto, in alternating runs. A broker has one core, and its clients another."""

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
# Subscribers, and messages a second. Without a rate, 100 messages are under way.
LOADS = ((1000, 0), (1000, 20), (1, 0), (1, 500))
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
        settings += [f"set_tcp_nodelay {str(not has_nagle).lower()}", ""]
        (home / "mosquitto.conf").write_text("\n".join(settings))
        return [MOSQUITTO, "-c", str(home / "mosquitto.conf")]

    return launch


def run(setting: Setting, launch: Launch, client: Path, subscribers: int, rate: int) -> dict[str, float]:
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
            before = cpu_seconds(Path(f"/proc/{broker.pid}"))
            load = ("taskset", "-c", cores[0], client, port, subscribers, setting.seconds, rate)
            figures: dict[str, float] = json.loads(setting.run(*load, seconds=setting.seconds + 30))
            return figures | {"cpu": (cpu_seconds(Path(f"/proc/{broker.pid}")) - before) / figures["count"]}
        finally:
            broker.kill()
            broker.wait()


def compare(setting: Setting, program: Path, target: Path, only: str) -> None:
    """Prints Markdown rows of medians, whose last cell is Highwater's advantage over the better Mosquitto."""
    if not Path(MOSQUITTO).exists():
        raise SystemExit("Mosquitto is missing: install the package `mosquitto`")
    build = ["cargo", "build", "--quiet", "--locked", "--release", "--manifest-path", str(MANIFEST)]
    subprocess.run([*build, "--target-dir", str(target / "mqtt-load")], check=True)
    client = target / "mqtt-load/release/mqtt-load"
    brokers = (highwater(program), mosquitto(has_nagle=True), mosquitto(has_nagle=False))
    print("| load | | Highwater | Mosquitto | with `set_tcp_nodelay` | ratio |\n|---|---|---|---|---|---|")
    for subscribers, rate in LOADS:
        name = f"1 to {subscribers:,}, " + (f"{rate} messages/s" if rate else "100 under way")
        if not re.search(only, name):
            continue
        count = max(setting.scaled(subscribers), 1)
        rounds = [[run(setting, launch, client, count, rate) for launch in brokers] for _ in range(setting.rounds)]
        for figure in ("p50", "p99") if rate else ("rate", "cpu", "p99"):
            ours, *theirs = (statistics.median(each[figure] for each in side) for side in zip(*rounds))
            more, less = (ours, max(theirs)) if figure == "rate" else (min(theirs), ours)
            cells = (text_of(figure, value) for value in (ours, *theirs))
            print(line(name, LABELS[figure], *cells, f"**{number(more / less, 2)}**" if less else ""), flush=True)
    print(DURABILITY)
