#!/usr/bin/env python3
"""A ledger on three nodes under faults: tests/live/clients/faults/services.py BINARY LEDGER [--seconds N]

LEDGER is `benches/ledger`, whose clients check in the end that their history is linearizable, that each call, timer, message
and emitted record had one effect, and that no money was lost. Each kind of fault comes at least once.
"""

import argparse
import collections
import contextlib
import itertools
import os
import pathlib
import random
import select
import shutil
import subprocess
import sys
import tempfile
import time
import traceback

from faults.mayhem_faults import Faults
from harness.fleet import SMALL, Fleet
from harness.network import Network


class ServiceFaults(Faults):
    def kinds(self):
        kinds = [self.kill, self.kill_all, self.stop, self.pause, self.handoffs, self.replaced_disk, self.stray_transaction]
        return kinds + ([self.cut_off, self.cut_link] if self.fleet.network else [])

    def take_copy(self, n):
        """No disk is damaged here."""

    def stray_transaction(self, _: int) -> None:
        """The service refuses the record, but the abort leaves a marker in its log."""
        producer = self.fleet.transactional("stray")
        producer.begin_transaction()
        producer.produce("ledger", b"no command", partition=0)
        self.fleet.until("the refusal", lambda: producer.flush(1) == 0)
        self.fleet.retried(producer.abort_transaction)

    def replaced_disk(self, n):
        """The logs are trimmed first, so that the node needs snapshots."""
        self.fleet.command("service", "snapshot", "ledger", "--timeout", 10)
        self.fleet.until("the trimming", lambda: self.fleet.offset("ledger", which="start") > 0)
        self.fleet.kill(n)
        shutil.rmtree(self.fleet.data(n))
        self.fleet.command("cluster", "replace", n)
        self.fleet.start(n)


class LedgerClients:
    """The process that calls the service. The fleet's nodes must run `ledger`."""

    def __init__(self, fleet: Fleet, ledger: str) -> None:
        self.fleet, self.ledger = fleet, ledger
        self.process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        self.fleet.command("topic", "create", "journal", "--partitions", 3, "-r", 3)
        self.fleet.command("service", "describe", "ledger")
        command = [self.ledger, "torture", self.fleet.servers]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def await_progress(self) -> None:
        print(file=self.process.stdin, flush=True)
        self.fleet.until("the service's clients to get on", lambda: select.select([self.process.stdout], [], [], 1)[0])
        assert self.process.stdout.readline() == "answered\n", "a client of the service has failed"
        # This fails while a replica is stopped, or has found that it differs from the others.
        self.fleet.command("service", "list")

    def check(self) -> str:
        verdict, _ = self.process.communicate()
        assert self.process.returncode == 0, "the checks of the service's clients have failed"
        for n in self.fleet.nodes:
            log = "\n".join(self.fleet.last_lines(n, 1 << 30))
            assert "not deterministic" not in log and "has stopped at" not in log, f"node {n} has reported the service"
        return verdict.strip()

    def close(self) -> None:
        if self.process:
            self.process.kill()


def run(fleet, ledger, chance, seconds):
    fleet.settle()
    faults, counts, end = ServiceFaults(fleet, chance), collections.Counter(), time.monotonic() + seconds
    kinds = faults.kinds()
    with contextlib.closing(LedgerClients(fleet, ledger)) as clients:
        clients.start()
        for number in itertools.count():
            clients.await_progress()
            if number >= len(kinds) and time.monotonic() > end:
                break
            fault = kinds[number] if number < len(kinds) else chance.choice(kinds)
            if chance.random() < 0.3:
                fleet.run("service", "snapshot", f"ledger:{chance.randrange(4)}", "--timeout", 1)
            fault(chance.choice(sorted(fleet.nodes)))
            counts[fault.__name__] += 1
            fleet.settle()
        return f"{clients.check()}; {dict(counts)}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("ledger", type=os.path.abspath)
    parser.add_argument("--seconds", type=float, default=0, help="how long new faults begin")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep the data and logs if it fails")
    options = parser.parse_args()
    try:
        network = Network(3)
    except (SystemExit, OSError) as why:
        network = None
        print(f"left out: cutting links needs network namespaces, and root to make them ({why})")
    home = pathlib.Path(tempfile.mkdtemp(prefix="services-", dir=os.path.dirname(options.binary)))
    os.environ["LEDGER_PARTITIONS"] = "4"
    fleet, status = Fleet(options.binary, home / "cluster", 3, SMALL, network, program=options.ledger), 0
    try:
        print(f"ok      services, seed {options.seed}: {run(fleet, options.ledger, random.Random(options.seed), options.seconds)}")
    except (Exception, KeyboardInterrupt):  # noqa: BLE001 - the nodes must end in any case
        status = 1
        for n in fleet.nodes:
            print(f"node {n}", *fleet.last_lines(n, 15), sep="\n  ", file=sys.stderr)
        traceback.print_exc()
        print(f"FAILED  services, seed {options.seed}")
    fleet.close()
    if network:
        network.close()
    if not (status and options.keep):
        shutil.rmtree(home)
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    main()
