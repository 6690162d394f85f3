#!/usr/bin/env python3
"""Replicas change cores under the clients of `mayhem.py`: tests/live/clients/faults/handoffs.py BINARY [--count N]

No node may answer with an error that a handoff could cause, no election may take place, and in the end every replica must have
each record once. It prints how long the handoffs held requests.
"""

import argparse
import collections
import os
import pathlib
import random
import re
import shutil
import sys
import tempfile
import traceback

from faults.mayhem import Mayhem, found
from faults.mayhem_faults import hand_off
from harness.nodes import DIRECT

# Clients meet these without any handoff.
USUAL = ("ConcurrentTransactions", "UnstableOffsetCommit", "MemberIdRequired", "RebalanceInProgress")


def samples(fleet, name, label):
    """The sums over all nodes and shards, by the value of `label`."""
    sums = collections.Counter()
    for node in fleet.nodes.values():
        text = DIRECT.open(f"http://{node.host}:{node.admin}/metrics").read().decode()
        for value, count in re.findall(rf'^highwater_{name}{{.*{label}="(.*?)".*}} (\d+)$', text, re.MULTILINE):
            sums[value] += int(count)
    return sums


def run(fleet, mayhem, count):
    mayhem.begin()
    # The service's topic can be older than a node's registration. That node gets its lead later, by an election.
    fleet.until("the preferred leaders", lambda: all(each["leader"] == each["replicas"][0] for each in fleet.partitions(at=1).values()))
    mayhem.await_progress()
    elections = lambda: fleet.metric(1, "leader_elections_total")
    pauses = lambda: samples(fleet, "handoff_pause_seconds_bucket", "le")
    before = samples(fleet, "request_errors_total", "error"), elections()
    while pauses()["+Inf"] < count:
        failures = hand_off(fleet, mayhem.random, 20)
        assert not failures, failures
        mayhem.await_progress()
        errors = samples(fleet, "request_errors_total", "error") - before[0]
        assert elections() == before[1], "there was an election"
        assert not errors.keys() - set(USUAL), f"clients got errors: {errors}"
    buckets = pauses()
    bound = lambda share: next(le for le, below in buckets.items() if below >= share * buckets["+Inf"])
    mayhem.check()
    print(f"ok      {buckets['+Inf']} handoffs, pauses: p50 up to {bound(0.5)} s, p99 up to {bound(0.99)} s; {mayhem.figures()}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--count", type=int, default=1000)
    options = parser.parse_args()
    home = pathlib.Path(tempfile.mkdtemp(prefix="handoffs-", dir=os.path.dirname(options.binary)))
    fleet, status = found(options.binary, home, 3), 0
    mayhem = Mayhem(fleet, random.randrange(1 << 32))
    try:
        run(fleet, mayhem, options.count)
    except (Exception, KeyboardInterrupt):  # noqa: BLE001 - the nodes must end in any case
        status = 1
        for n in fleet.nodes:
            print(f"node {n}", *fleet.last_lines(n, 15), sep="\n  ", file=sys.stderr)
        traceback.print_exc()
    mayhem.close()
    if status:
        print(f"the nodes' logs and data stay in {home}")
    else:
        shutil.rmtree(home)
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    main()
