#!/usr/bin/env -S python3 -B
"""Measures one node beside a bare writer, on an emulated volume with caps and slow flushes. Needs root, FUSE and loop devices.

Bulk is 64 batches of 512 KiB in flight to 16 partitions. The quiet client sends 100 records of 200 B a second. Both wait for flushes.
The bare writer is `dd` with direct I/O and one flush at its end. A node keeps running while the time of a flush changes.
"""

import argparse
import contextlib
import itertools
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from capped_volume import BURST_S, Volume, mounted
from nodes import Server, free_addresses, wait_for

TARGET = Path(__file__).resolve().parent.parent / "target"
RECORD_BYTES = 64 << 10
BULK = ["--topic=bulk", "--partitions=16", "--connections=16", "--in-flight=4", f"--record-size={RECORD_BYTES}", "--batch=8"]
QUIET = ["--topic=quiet", "--rate=100", "--in-flight=64", "--record-size=200"]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("programs", type=Path, nargs="+", help="the highwater binaries to measure")
    add("--bench", type=Path, default=TARGET / "release/highwater-bench")
    add("--dir", type=Path, default=TARGET, help="a folder with room for what one node writes: 15 GB, or 7 GB with --quick")
    add("--megabytes", type=int, default=125, help="the cap on MB a second (default: 125)")
    add("--writes", type=int, default=3000, help="the cap on writes a second (default: 3000)")
    add("--shards", type=int, nargs="+", default=[1, 16])
    add("--flush-ms", type=float, nargs="+", default=[0, 2, 10])
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the nodes")
    add("--quick", action="store_true", help="measure each row for 3 s instead of 10 s")
    return parser.parse_args()


def bare_rate(options: argparse.Namespace, flush_ms: float) -> float:
    with mounted(options.dir) as volume:
        limit(volume, options, flush_ms)
        command = ["dd", "if=/dev/zero", f"of={volume.folder}/bare", "bs=1M", "oflag=direct", "conv=fdatasync", "status=none"]
        # The volume begins with a full bucket.
        began = time.monotonic() - BURST_S
        subprocess.run([*command, f"count={options.megabytes}"], check=True)
        return float(options.megabytes << 20) / (time.monotonic() - began)


def limit(volume: Volume, options: argparse.Namespace, flush_ms: float) -> None:
    volume.written.per_second, volume.writes.per_second, volume.flush_s = options.megabytes * 1e6, options.writes, flush_ms / 1000


@contextlib.contextmanager
def producer(options: argparse.Namespace, address: str, flags: list[str]) -> Iterator[dict[str, Any]]:
    """Runs a load. Its summary is filled in at the end of the `with` block."""
    command = [options.bench, "produce", "-b", address, "--topic-config=highwater.durability=fsync", "--drain=30s", "--no-files", "--json"]
    summary: dict[str, Any] = {}
    with subprocess.Popen([*command, *flags], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        yield summary
        output, errors = process.communicate()
    if process.returncode:
        raise SystemExit(f"the load generator failed: {errors}")
    summary.update(json.loads(output))


@contextlib.contextmanager
def warm_node(options: argparse.Namespace, program: Path, shards: int, volume: Volume) -> Iterator[str]:
    """Yields the address of a node that is past its first journal files, which it fills with zeros and copies."""
    address, admin = free_addresses(2)
    flags = [f"--data-dir={volume.folder}/data", f"--listen={address}", f"--admin={admin}"]
    settings = [f"cores.shard_count={shards}", "cores.pin=false", "cores.spin_us=0", "cores.balance=false"]
    with tempfile.NamedTemporaryFile() as log:
        node = Server(program.resolve(), flags, settings + options.set, log)
        try:
            wait_for("the node to start", lambda: node.process.poll() or "ready;" in Path(log.name).read_text())
            file_bytes = next(volume.folder.glob("data/journal-*/*.journal")).stat().st_size
            with producer(options, address, [*BULK, "--warmup=0s", f"--records={shards * file_bytes * 3 // 2 // RECORD_BYTES}"]):
                pass
            wait_for("the copies to end", lambda: time.monotonic() > volume.written.empty_at + 0.3)
            yield address
        finally:
            if node.process.poll():
                print(Path(log.name).read_text(), file=sys.stderr)
            node.kill()


def row(options: argparse.Namespace, address: str, volume: Volume, has_quiet: bool, bare: float) -> str:
    # Beside the quiet client, the node first has to learn its window.
    warmup_s, seconds = (3 if has_quiet else 1, 3) if options.quick else (6, 10)
    times = [f"--warmup={warmup_s}s", f"--duration={seconds}s"]
    with contextlib.ExitStack() as stack:
        quiet = stack.enter_context(producer(options, address, QUIET + times)) if has_quiet else None
        bulk = stack.enter_context(producer(options, address, BULK + times))
        time.sleep(warmup_s)
        written, writes = volume.written.taken, volume.writes.taken
        time.sleep(seconds)
        written, writes = volume.written.taken - written, volume.writes.taken - writes
    rate = bulk["throughput"]["bytes_per_s"]
    latency = " / ".join(f"{quiet['latency'][key] / 1000:.0f}" for key in ("p50_us", "p99_us")) if quiet else "none"
    return f"{latency} | {rate / 1e6:.0f} | {rate / bare:.2f} | {written / seconds / 1e6:.0f} | {writes / seconds:.0f}"


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    bare = {flush_ms: bare_rate(options, flush_ms) for flush_ms in options.flush_ms}
    print("The bare writer:", ", ".join(f"{rate / 1e6:.0f} MB/s with flushes of {flush_ms:g} ms" for flush_ms, rate in bare.items()))
    for program in options.programs:
        print(f"\n{program}\n\n| shards | flush, ms | quiet client's p50 / p99, ms | bulk, MB/s | of the bare writer | volume, MB/s | writes a second |")
        print("|---" * 7 + "|")
        for shards in options.shards:
            with mounted(options.dir) as volume, warm_node(options, program, shards, volume) as address:
                for has_quiet, flush_ms in itertools.product((False, True), options.flush_ms):
                    limit(volume, options, flush_ms)
                    print(f"| {shards} | {flush_ms:g} | {row(options, address, volume, has_quiet, bare[flush_ms])} |", flush=True)


if __name__ == "__main__":
    main()
