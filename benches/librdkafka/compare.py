#!/usr/bin/env -S python3 -B
"""Compares Highwater's handles with librdkafka without linger, on three nodes whose leader is in another process.

    benches/librdkafka/compare.py [--bench PATH] [FLAGS OF `highwater-bench embedded`]

The node's handles, a `Remote` and librdkafka take turns on one topic, first at a fixed rate and then at the highest.
Prints the medians. It needs a C compiler and librdkafka with its header (Debian: librdkafka-dev); CC and CFLAGS find another.
"""

import argparse
import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
TARGET = HERE.parent.parent / "target"


def output_of(command: list[str]) -> str:
    """The command says why it fails."""
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    except OSError as why:
        sys.exit(f"cannot run {command[0]}: {why.strerror}")
    if done.returncode:
        sys.exit(f"status {done.returncode}: {shlex.join(command)}")
    return done.stdout


def median(rows: list[dict[str, Any]], name: str, figure: str) -> str:
    values = [row[figure] for row in rows if row["name"] == name and row[figure] is not None]
    return f"{statistics.median(values):,.0f}" if values else ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False)
    parser.add_argument("--bench", default=str(TARGET / "release/highwater-bench"))
    parser.add_argument("--rate", default="2k", help="records a second at which latency is measured")
    parser.add_argument("--in-flight", default="10000", help="records in flight at the highest rate")
    parser.add_argument("--rounds", default="3")
    parser.add_argument("--partitions", default="4", help="of which one is busy")
    options, more = parser.parse_known_args()
    with tempfile.TemporaryDirectory(prefix="rival-") as folder:
        rival, flags = str(Path(folder) / "rival"), shlex.split(os.environ.get("CFLAGS", ""))
        output_of([os.environ.get("CC", "cc"), "-O2", "-pthread", "-o", rival, str(HERE / "rival.c"), *flags, "-lrdkafka"])
        command = [options.bench, "embedded", "--nodes=3", "--leader=far", "--client=node,remote", "--reader=consumer", "--json"]
        command += [f"--rival={rival}", f"--rounds={options.rounds}", f"--partitions={options.partitions}", *more]
        paced = json.loads(output_of([*command, f"--rate={options.rate}"]))
        highest = json.loads(output_of([*command, f"--in-flight={options.in_flight}"]))
    print(f"| | p50 at {options.rate}/s, µs | p99, µs | highest rate, records/s |\n|---|---|---|---|")
    for name in sorted({row["name"]: None for row in paced}, key=lambda name: name.split()[-1]):
        print(f"| {name} | {median(paced, name, 'p50_us')} | {median(paced, name, 'p99_us')} | {median(highest, name, 'per_second')} |")


if __name__ == "__main__":
    main()
