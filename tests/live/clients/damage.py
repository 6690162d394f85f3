#!/usr/bin/env python3
"""Damages the files of nodes, or lets a replica miss a part of its log, and checks that no client comes to harm:
tests/live/clients/damage.py BINARY [CASE...]

The clusters have three nodes of two or three shards, `fsync` and min.insync.replicas=2. Every replica leads in turn and is
read. A CASE is a name, its first parts or a pattern: `journal_cut`, `matrix/index`, 'matrix/*/older/*'. Without one, all
run but these:

  matrix  each kind of file is flipped, cut, removed and replaced by an older copy, on a running node and after a kill of all
  large   what the repair of one batch in a partition of 1 GB fetches and writes; needs 4 GB of disk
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

import absence_cases as absence
import damage_cases as files
import damage_matrix
from fleet import ADOPTING, SMALL, Fleet
from spoil import KINDS

SCRUBBED = {"storage.scrub_interval_ms": 2000}
# The defaults, in place of those of the profile `dev`.
LARGE = {"settings": {"storage.journal_file_bytes": "64MiB", "storage.tail_bytes": "256MiB", "storage.checkpoint_bytes": "512MiB"}}
FLEETS, NUMBERS = [], itertools.count()


def named(*cases):
    return {case.__name__: case for case in cases}


# The cases of a line share a cluster with these arguments, until one of them fails.
DEFAULT = [
    # In a new cluster no checkpoint is due, which would take the records into segments and the effect from the damage.
    *(({}, named(case)) for case in (files.journal_cut, files.journal_zeroed, files.journal_flipped, files.journal_gone)),
    ({}, named(absence.move_overtaken_by_delete_records, absence.move_overtaken_by_retention, absence.stale_replica_moved_back)),
    ({}, named(files.segment_flipped, files.segment_cut, files.segment_gone, files.internal_topics_flipped)),
    ({}, named(absence.producer_outlives_its_records, absence.tombstone_waits_for_absent_replica, absence.repeated_delete_records_waits)),
    ({}, named(files.journals_of_all_flipped, files.segments_of_all_flipped, files.only_replica_flipped)),
    ({}, named(files.first_segment_gone, files.first_compacted_segment_gone)),
    ({"settings": SMALL | SCRUBBED}, named(files.scrubber_finds_what_nobody_reads)),
    ({"count": 1}, named(files.standalone_flipped)),
]
BY_NAME = [
    *(({"settings": (ADOPTING if "adopted" in kind else SMALL) | SCRUBBED}, damage_matrix.cells(kind)) for kind in KINDS),
    (LARGE, {"large/adopted": damage_matrix.large}),
    (LARGE | {"launcher": ["env", "HIGHWATER_REFUSE=hard-links"]}, {"large/one-segment": damage_matrix.large}),
]


def run(options, arguments, cases):
    """Returns how many cases failed."""
    fleet, failed = None, 0
    for name, case in cases.items():
        began = time.monotonic()
        try:
            if not fleet:
                fleet = Fleet(options.binary, options.home / str(next(NUMBERS)), **arguments)
                FLEETS.append(fleet)
                fleet.settle()
                # Any consumer would create it with 50 partitions, each of which is elected anew at every restart.
                fleet.create("__consumer_offsets", [list(fleet.nodes)], {"cleanup.policy": "compact"})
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


def choose(patterns):
    if not patterns:
        return DEFAULT
    matches = lambda name, pattern: fnmatch.fnmatch(name, pattern) or fnmatch.fnmatch(name, f"{pattern}/*")
    names = [name for _, cases in DEFAULT + BY_NAME for name in cases]
    for pattern in patterns:
        if not any(matches(name, pattern) for name in names):
            raise SystemExit(f"no case is called {pattern}; there are: {' '.join(names)}")
    return [
        (arguments, {name: case for name, case in cases.items() if any(matches(name, pattern) for pattern in patterns)})
        for arguments, cases in DEFAULT + BY_NAME
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("cases", nargs="*")
    parser.add_argument("--clusters", type=int, default=4, help="how many run side by side")
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    parser.add_argument("--folder", help="where the data goes; by default beside the binary")
    parser.add_argument("--keep", action="store_true", help="keep the data and logs of failed cases")
    options = parser.parse_args()
    lines, Fleet.patience_s = choose(options.cases), options.patience
    # Beside the binary: a temporary folder in memory may not take direct I/O.
    options.home = pathlib.Path(tempfile.mkdtemp(prefix="damage-", dir=options.folder or os.path.dirname(options.binary)))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_large = any(name.startswith("large") for _, cases in lines for name in cases)
    pool, failed = concurrent.futures.ThreadPoolExecutor(1 if is_large else options.clusters), 1
    try:
        failed = sum(pool.map(lambda line: run(options, *line), lines))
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


if __name__ == "__main__":
    main()
