#!/usr/bin/env python3
"""What tiered storage costs, with MinIO on this host: tests/live/clients/tiering/bucket_speed.py BINARY MINIO [produce|read|move|quiet]...

BINARY is a release build with highwater-bench beside it. It writes some 8 GB there. Nothing fails for being slow.
"""

import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness.fleet import Fleet
from harness.nodes import DIRECT
from tiering.s3 import BUCKET, KEY, S3, SECRET

TIERED = {"remote.storage.enable": "true", "retention.ms": -1}
ROUNDS = 5


def bench(fleet, *words):
    command = [fleet.binary + "-bench", *map(str, words), "-b", fleet.servers, "--json", "--no-files"]
    return json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)


def fill(fleet, topic, megabytes, local_bytes):
    fleet.create(topic, [[1]], TIERED | {"local.retention.bytes": local_bytes})
    bench(fleet, "produce", "-t", topic, "-s", 10_000, "-B", 50, "-w", 4, "-n", megabytes * 100, "--warmup", "0s", "--rate", 10_000)
    fleet.until("the uploads", lambda: time.sleep(1) or not fleet.metric(1, "bucket_backlog_bytes"))


def produce(fleet, _):
    for durability in ("replicated", "fsync"):
        times = {"plain": [], "tiered": []}
        for name, config in (("plain", {}), ("tiered", TIERED)):
            fleet.create(f"{name}-{durability}", [[1]], config | {"highwater.durability": durability})
        for name in list(times) * ROUNDS:
            run = bench(fleet, "produce", "-t", f"{name}-{durability}", "--rate", "20k", "-B", 10, "-w", 16, "-d", "6s")
            times[name].append(round(run["latency"]["p99_us"]))
            fleet.until("the uploads", lambda: not fleet.metric(1, "bucket_backlog_bytes"))
        plain, tiered = (statistics.median(each) for each in times.values())
        print(f"produce, {durability}: p99 {tiered:.0f} us with uploads, {plain:.0f} without: {tiered / plain:.2f} times; {times}")


def read(fleet, s3):
    before = set(s3.objects())
    fill(fleet, "read", 1000, 0)
    urls = [word for name in s3.objects() if name not in before for word in (f"{s3.endpoint}/{BUCKET}/{name}", "-o", "/dev/null")]
    sign = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY}:{SECRET}", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    plain, remote = [], []
    for _ in range(ROUNDS):
        began = time.monotonic()
        subprocess.run(["curl", "--silent", "--fail", "--fail-early", "--noproxy", "*", *sign, *urls], check=True)
        plain.append(round(1000 / (time.monotonic() - began)))
        remote.append(round(bench(fleet, "consume", "-t", "read", "-n", 100_000, "--warmup", "0s")["throughput"]["records_per_s"] / 100))
    print(f"read: {remote} MB/s through a node, {plain} with curl: {statistics.median(remote) / statistics.median(plain):.0%}")


def move(fleet, _):
    seconds = {200: [], 5000: []}
    for megabytes in seconds:
        fill(fleet, f"move-{megabytes}", megabytes, 200_000_000)
    for to in (2, 3, 1):
        for megabytes, times in seconds.items():
            began = time.monotonic()
            fleet.command("partition", "move", f"move-{megabytes}:0", "--to", to)
            times.append(round(time.monotonic() - began, 1))
    print(f"move: seconds by megabytes {seconds}: {statistics.median(seconds[5000]) / statistics.median(seconds[200]):.2f} times")


def quiet(fleet, s3):
    def requests():
        text = DIRECT.open(f"{s3.endpoint}/minio/v2/metrics/cluster", timeout=60).read().decode()
        return sum(float(count) for count in re.findall(r"^minio_s3_requests_total\S* (\S+)$", text, re.MULTILINE))

    fleet.create("quiet", [[1 + partition % 3] for partition in range(10_000)], TIERED)
    producer, began, before = fleet.producer(), time.monotonic(), requests()
    for _ in range(6):
        for partition in range(10_000):
            producer.produce("quiet", b"x" * 100, partition=partition)
        producer.flush()
        time.sleep(30)
    rate, lag = (requests() - before) / (time.monotonic() - began), max(fleet.metric(n, "bucket_lag_seconds") for n in fleet.nodes)
    print(f"quiet: {rate:.1f} requests a second; the oldest record that is not uploaded has waited {lag} s")


def main():
    binary, minio, *names = sys.argv[1:]
    parts = {part.__name__: part for part in (produce, read, move, quiet)}
    for name in names or parts:
        home = Path(tempfile.mkdtemp(prefix="bucket-", dir=os.path.dirname(os.path.abspath(binary))))
        # For producers the server stands in for one on another host: it takes neither their disk nor their processor.
        is_apart = name == "produce"
        away = Path(tempfile.mkdtemp(dir="/dev/shm" if is_apart else home))
        s3 = S3(minio, away)
        for thread in os.listdir(f"/proc/{s3.process.pid}/task") if is_apart else ():
            os.sched_setscheduler(int(thread), os.SCHED_IDLE, os.sched_param(0))
        settings = s3.settings | {"memory_bytes": "4GiB"} | ({} if name == "quiet" else {"storage.remote.interval_ms": 2000})
        fleet = Fleet(os.path.abspath(binary), home / "cluster", 1 if name in ("produce", "read") else 3, settings)
        try:
            fleet.settle()
            parts[name](fleet, s3)
        finally:
            fleet.close()
            s3.kill()
            shutil.rmtree(away)
            shutil.rmtree(home)


if __name__ == "__main__":
    main()
