"""Runs cases that are chosen by name, each on a `Fleet`.

A *line* is the arguments of a fleet and the cases that share it, until one of them fails.
"""

import argparse
import concurrent.futures
import contextlib
import fnmatch
import itertools
import os
import pathlib
import shutil
import signal
import sys
import tempfile
import time
import traceback

from harness.fleet import Fleet

FLEETS, NUMBERS = [], itertools.count()


def named(*cases):
    return {case.__name__: case for case in cases}


def run(options, prepare, binary, arguments, cases):
    """Returns how many cases failed."""
    fleet, failed = None, 0
    for name, case in cases.items():
        began = time.monotonic()
        try:
            if not fleet:
                fleet = Fleet(binary, options.home / str(next(NUMBERS)), **arguments)
                FLEETS.append(fleet)
                fleet.settle()
                prepare(fleet)
                fleet.topics.clear()
            for n in fleet.nodes:
                fleet.note(n, name)
            figures = case(fleet)
            fleet.delete(*fleet.topics)
            print(f"ok      {name} ({time.monotonic() - began:.1f} s) {figures or ''}", flush=True)
        except Exception as why:  # noqa: BLE001 - one failed case must not hide the others
            failed += 1
            report = [traceback.format_exc()]
            if fleet:
                fleet.close()
                report += ["\n  ".join([f"node {n}", *fleet.last_lines(n, 15)]) for n in fleet.nodes]
            print(*report, sep="\n", file=sys.stderr)
            print(f"FAILED  {name}: {why}{f' (kept {fleet.home})' if fleet and options.keep else ''}", flush=True)
            if fleet and not options.keep:
                shutil.rmtree(fleet.home)
            fleet = None
    if fleet:
        fleet.close()
        shutil.rmtree(fleet.home)
    return failed


def choose(patterns, default, by_name):
    if not patterns:
        return default
    matches = lambda name, pattern: fnmatch.fnmatch(name, pattern) or fnmatch.fnmatch(name, f"{pattern}/*")
    names = [name for _, cases in default + by_name for name in cases]
    for pattern in patterns:
        if not any(matches(name, pattern) for name in names):
            raise SystemExit(f"no case is called {pattern}; there are: {' '.join(names)}")
    return [
        (arguments, {name: case for name, case in cases.items() if any(matches(name, pattern) for pattern in patterns)})
        for arguments, cases in default + by_name
    ]


def main(description, default, by_name, alone, prepare=lambda _fleet: None):
    """`prepare` is called with each new fleet. If a chosen case begins with `alone`, one line runs at a time."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("cases", nargs="*")
    parser.add_argument("--before", type=os.path.abspath, help="another binary, on which the cases run first")
    parser.add_argument("--clusters", type=int, default=3, help="how many run side by side")
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    parser.add_argument("--folder", help="where the data goes; by default beside the binary")
    parser.add_argument("--keep", action="store_true", help="keep the data and logs of failed cases")
    options = parser.parse_args()
    lines, Fleet.patience_s = choose(options.cases, default, by_name), options.patience
    # Beside the binary: a temporary folder in memory may not take direct I/O.
    options.home = pathlib.Path(tempfile.mkdtemp(prefix="cases-", dir=options.folder or os.path.dirname(options.binary)))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_alone = any(name.startswith(alone) for _, cases in lines for name in cases)
    pool, failed = concurrent.futures.ThreadPoolExecutor(1 if is_alone else options.clusters), 1
    try:
        failures = []
        for binary in filter(None, [options.before, options.binary]):
            if options.before:
                print(binary, flush=True)
            failures += pool.map(lambda line, binary=binary: run(options, prepare, binary, *line), lines)
        failed = sum(failures)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        for node in [node for fleet in FLEETS for node in fleet.nodes.values()]:
            node.process.kill()
        if not (failed and options.keep):
            shutil.rmtree(options.home, ignore_errors=True)
        with contextlib.suppress(OSError):
            options.home.rmdir()
        sys.stdout.flush()
        # Client threads that are still busy after a failure must not keep the process.
        os._exit(1 if failed else 0)
