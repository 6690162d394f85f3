#!/usr/bin/env -S python3 -B
"""Measures Highwater beside Apache Kafka or beside another build of Highwater, in alternating runs on this machine.

    benches/beside.py kafka --omb CHECKOUT  the figures of docs/benchmarks.md; needs Maven and Java 17
    benches/beside.py alone                 the same sections without Kafka
    benches/beside.py aeron                 a replicated service beside Aeron Cluster; needs Maven and Java 17
    benches/beside.py nats                  three replicas beside NATS JetStream; needs Go
    benches/beside.py queues                a share group beside Kafka; needs Maven, Java 17 and Go
    benches/beside.py mqtt                  the broker of examples/mqtt beside Mosquitto, which must be installed
    benches/beside.py mirror                a mirror beside MirrorMaker 2; needs Maven and Java 17
    benches/beside.py epoll                 both back ends beside Kafka; needs Maven and Java 17
    benches/beside.py path/to/highwater     many short loads beside another build
    benches/beside.py plain                 TLS for clients (one node) and between nodes (three) beside none; needs openssl

Prints one Markdown row of medians for each load. All brokers listen on loopback, and their data is deleted at the end.
The status is 1 if a run failed, a load was left out, or --write refused figures.
"""

import argparse
import contextlib
import itertools
import math
import re
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from comparison import aeron, backends, mirror, mqtt, nats, queues, table
from comparison.brokers import Brokers, Highwater, fetch_kafka
from comparison.loads import BESIDE_HIGHWATER, BESIDE_PLAIN, Load
from comparison.page import omb, run, text
from comparison.page.results import (
    BASELINE,
    KAFKA,
    OURS,
    PUBLISHED_SECONDS_MIN,
    Results,
)
from comparison.page.sections import ON_THREE_NODES
from comparison.rounds import connection_costs, forgiven, measure
from comparison.setting import Setting, seconds_in
from comparison.table import Row

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / "target"
BUILT = TARGET / ("dist" if (TARGET / "dist").exists() else "release")
# What one round of a load takes, the start of a group's brokers, and the cleaning up at the end.
ROUND_SECONDS, START_SECONDS, END_SECONDS = 7, 25, 15
# These comparisons consist of the sections of docs/benchmarks.md.
WITH_SECTIONS = ("kafka", "alone")


def duration(word: str) -> str:
    if not seconds_in(word):
        raise ValueError(word)
    return word


def rate(word: str) -> int:
    if int(word) < 1000:
        raise argparse.ArgumentTypeError("a rate is at least 1000 records a second")
    return int(word)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("other", help="`kafka`, `aeron`, `nats`, `queues`, `mqtt`, `mirror`, `epoll`, `alone`, `plain`, or the path of another highwater binary")
    add("--node", type=Path, default=BUILT / "highwater")
    add("--bench", type=Path, default=BUILT / "highwater-bench")
    add("--ledger", type=Path, default=BUILT / "examples/ledger", help="the service for `aeron` and the section `calls`")
    add("--mqtt", type=Path, default=BUILT / "highwater-mqtt")
    add("--nats", type=Path, help=f"a nats-server (default: Go builds {nats.VERSION})")
    add("--dir", type=Path, default=TARGET, help="a folder on the disk to measure")
    add("--runs", type=int, help="rounds (default: 3); with 0, `kafka` only shows or writes what is saved")
    add("--duration", type=duration, help="of a run, such as 500ms or 1m (default: 30s for `kafka` and `alone`, else 3s)")
    add("--minutes", type=float, help="a limit for the whole; it costs the last loads rounds")
    add("--only", default="", help=f"a pattern for the loads, such as '1 fsync quiet', or for the sections: {', '.join(run.SECTIONS)}")
    add("--quick", action="store_true", help="one round of 3s with short warm-ups; --write then writes into target/smoke")
    add("--smoke", action="store_true", help="like --quick, but at a tiny size")
    add = parser.add_argument_group("for `kafka` and `alone`").add_argument
    add("--omb", type=Path, help="a checkout of github.com/openmessaging/benchmark; without it, its sections are left out")
    add("--rates", type=rate, nargs="+", help="the steps of `omb-ladder`, in records a second")
    add("--bulk-rate", type=rate, default=100_000, help="records a second in `bulk` and `soak`; the disk must hold it (default: 100000)")
    add("--replica-loads", nargs="+", default=(), choices=ON_THREE_NODES, help="measure only these loads of `replicas`")
    add("--soak", type=duration, help="the length of `soak` (default: 10m)")
    add("--kafka-soak", type=duration, help="the same for Kafka (default: as --soak)")
    add("--baseline", type=Path, help="a second highwater binary to measure")
    add("--baseline-ledger", type=Path, help="its ledger (default: examples/ledger beside it)")
    add("--brokers", nargs="+", choices=run.ALL, help="measure only these")
    add("--results", type=Path, help="where runs are saved (default: target/figures.json, and figures-trial.json for runs under 30s)")
    add("--add", action="store_true", help="add rounds to the saved ones instead of replacing those of the chosen sections")
    add("--write", action="store_true", help="write all saved figures into docs/benchmarks.md, if each has three rounds of 30s; else into target/smoke")
    add("--commit", help="the commit that the binaries were built from (default: HEAD)")
    options = parser.parse_args()
    has_sections = options.other in WITH_SECTIONS
    options.quick |= options.smoke
    options.runs = (1 if options.quick else 3) if options.runs is None else options.runs
    options.duration = options.duration or ("200ms" if options.smoke else "30s" if has_sections and not options.quick else "3s")
    if options.runs < (0 if has_sections else 1):
        parser.error("--runs is too small")
    if options.write and options.other != "kafka" and not (options.quick and has_sections):
        parser.error("--write is for `kafka`")
    if not options.runs:
        return options
    if BASELINE in (options.brokers or ()) and not options.baseline:
        parser.error("--brokers baseline needs --baseline")
    if options.omb and not (options.omb / "driver-kafka").is_dir():
        parser.error(f"{options.omb} is no checkout of the OpenMessaging Benchmark")
    if options.other == "mqtt":
        if not options.mqtt.is_file():
            parser.error(f"{options.mqtt} is missing: cargo build --profile dist -p highwater-mqtt")
        return options
    others = [] if options.other in ("kafka", "aeron", "nats", "queues", "mirror", "epoll", "alone", "plain") else [Path(options.other)]
    others += filter(None, [options.baseline, options.nats])
    clients = {"aeron": [options.ledger], "queues": []}.get(options.other, [options.bench])
    for program in (options.node, *clients, *others):
        if not program.is_file():
            parser.error(f"{program} is missing: benches/comparisons.md has the commands that build it")
    return options


def contenders(setting: Setting, other: str, nodes: int) -> list[Brokers]:
    if other == "plain":
        plain = Highwater(setting, nodes, setting.node, ["security.peer_encryption=off"])
        return [Highwater(setting, nodes, setting.node, has_tls=nodes == 1), plain]
    return [Highwater(setting, nodes, program) for program in (setting.node, Path(other).resolve())]


def compare(setting: Setting, other: str, loads: Sequence[Load]) -> Iterator[Row]:
    """Measures and prints one load after the other."""
    later = list(loads)
    for nodes, group in itertools.groupby(loads, lambda load: load.nodes):
        both = contenders(setting, other, nodes)
        with contextlib.ExitStack() as stack:
            for brokers in both:
                stack.callback(brokers.stop)
                with forgiven(f"starting {type(brokers).__name__}"):
                    brokers.start()
                    brokers.warm_up()
            if other == "plain" and nodes == 1:
                print("\nA connection with TLS: {}. Without: {}.".format(*map(connection_costs, both)))
            section = ""
            for load in group:
                if load.section != section:
                    section = load.section
                    print(f"\n{table.head(section, other)}")
                later.remove(load)
                if setting.seconds_left() <= 0:
                    return
                reserved = ROUND_SECONDS * len(later) + START_SECONDS * len({each.nodes for each in later} - {nodes})
                row = Row(load, *measure(setting, load, both, reserved))
                print(row.markdown(), flush=True)
                yield row


def plan_of(options: argparse.Namespace, sections: Sequence[str]) -> run.Plan:
    baseline = (options.baseline or options.node).resolve()
    present = {OURS: True, KAFKA: options.other == "kafka", BASELINE: options.baseline}
    soak = options.soak or (options.duration if options.quick else "10m")
    return run.Plan(
        sections=sections,
        brokers=[name for name in options.brokers or run.ALL if present[name]],
        nodes={OURS: options.node.resolve(), BASELINE: baseline},
        ledgers={OURS: options.ledger.resolve(), BASELINE: (options.baseline_ledger or baseline.parent / "examples/ledger").resolve()},
        soak_seconds=dict.fromkeys(run.ALL, seconds_in(soak)) | {KAFKA: seconds_in(options.kafka_soak or soak)},
        rates=sorted(options.rates or (omb.LADDER[1:3] if options.smoke else omb.LADDER)),
        bulk_rate=options.bulk_rate,
        checkout=options.omb if any(name.startswith("omb") for name in sections) else None,
        target=TARGET,
        is_adding=options.add,
        replica_loads=options.replica_loads,
    )


def restore(setting: Setting, options: argparse.Namespace, file: Path) -> Results:
    """Returns the saved results if this run can continue them. Others are set aside."""
    origin = run.origin_of(setting, ROOT, options.commit, options.bulk_rate) if setting.rounds else None
    with contextlib.suppress(FileNotFoundError, KeyError, TypeError, ValueError):
        saved = Results.read(file)
        if origin in (None, saved.origin):
            return saved
    if not origin or (options.add and file.exists()):
        raise SystemExit(f"{file} has no runs of this binary, on this machine and with these options")
    if file.exists():
        aside = file.rename(file.with_suffix(f".{int(time.time())}.json"))
        print(f"The saved runs had another binary, machine or options, and are now in {aside}", file=sys.stderr)
    return Results(origin)


def publish(setting: Setting, options: argparse.Namespace) -> bool:
    """Measures the sections and prints or writes the page, even after an interruption. Returns whether all went as asked."""
    chosen = [name for name in run.SECTIONS if re.search(options.only, name)]
    plan = plan_of(options, [name for name in chosen if options.omb or not name.startswith("omb")])
    if not plan.sections:
        raise SystemExit(f"--only matches none of {', '.join(run.SECTIONS)}; the first three need --omb")
    if setting.rounds and plan.sections != chosen:
        print("Without --omb, the OpenMessaging Benchmark is left out", file=sys.stderr)
    soaks = plan.soak_seconds.values() if "soak" in plan.sections else ()
    is_short = setting.is_trial or min([setting.seconds, *soaks]) < PUBLISHED_SECONDS_MIN
    file = options.results or TARGET / ("figures-trial.json" if is_short else "figures.json")
    results = restore(setting, options, file)
    if options.write:
        text.around(ROOT / text.PAGE)
    try:
        is_complete = not setting.rounds or run.compare(setting, plan, results, file)
    finally:
        is_refused = bool(options.write and results.runs) and not text.publish(ROOT, TARGET / "smoke", results)
        print(text.report(results))
    return is_complete and (setting.is_trial or not is_refused)


def main() -> int:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    sets = {"plain": BESIDE_PLAIN, "epoll": backends.LOADS}
    loads = [load for load in sets.get(options.other, BESIDE_HIGHWATER) if re.search(options.only, load.key)]
    TARGET.mkdir(exist_ok=True)
    if options.other == "aeron":
        aeron.compare(options.node.resolve(), options.ledger.resolve(), options.dir.resolve(), options.runs)
        return 0
    if options.runs and options.other in ("kafka", "queues", "mirror", "epoll"):
        try:
            fetch_kafka(TARGET)
        except (OSError, subprocess.CalledProcessError) as error:
            raise SystemExit(f"Maven could not fetch Kafka; are Maven and Java 17 installed? {error}") from None
    began = time.monotonic()
    minutes = options.minutes or math.inf
    with tempfile.TemporaryDirectory(prefix="beside-", dir=options.dir) as folder:
        setting = Setting(
            node=options.node.resolve(),
            bench=options.bench.resolve(),
            folder=Path(folder).resolve(),
            rounds=options.runs,
            duration=options.duration,
            is_smoke=options.smoke,
            is_trial=options.quick,
            deadline=began + minutes * 60 - END_SECONDS,
        )
        if options.other == "nats":
            nats.compare(setting, options.nats and options.nats.resolve(), TARGET, options.only)
            return 0
        if options.other == "queues":
            queues.compare(setting, TARGET)
            return 0
        if options.other == "mqtt":
            mqtt.compare(setting, options.mqtt.resolve(), TARGET, options.only)
            return 0
        if options.other == "mirror":
            mirror.compare(setting, TARGET)
            return 0
        if options.other == "epoll":
            return int(not backends.compare(setting, backends.contenders(setting, fetch_kafka(TARGET)), loads))
        if options.other in WITH_SECTIONS:
            return int(not publish(setting, options))
        rows = list(compare(setting, options.other, loads))
    print("", *table.shortfalls(rows, options.other, setting.rounds), sep="\n")
    print(f"{len(rows)} of {len(loads)} loads in {time.monotonic() - began:.0f} s")
    return int(len(rows) < len(loads) or any(row.ours.failures or row.theirs.failures for row in rows))


if __name__ == "__main__":
    sys.exit(main())
