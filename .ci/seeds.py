#!/usr/bin/env -S python3 -B
"""The release's step `search`. It runs new seeds of the simulator, and counts them in .ci/seeds.tsv.

  .ci/seeds.py run                                 runs the seeds that are missing, as .ci/release does
  .ci/seeds.py run damage quorum                   does that for these scenarios only
  .ci/seeds.py status                              prints the counts, the open seeds and the totals, and builds nothing
  .ci/seeds.py stall COMMIT damage:7 tiny:9        COMMIT mends these seeds, in which no record was lost or wrong
  .ci/seeds.py loss COMMIT damage:7 --anew quorum  COMMIT mends a loss or a wrong record: the counts of both begin anew

`run` and `status` exit with 0 if each scenario has had its seeds since the candidate, and no failed seed is open.
"""

import argparse
import dataclasses
import fcntl
import functools
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

from record import (
    INTERRUPTS,
    LEDGER,
    ROOT,
    TARGET,
    Record,
    cell,
    differences,
    git,
    is_ancestor,
    version,
    write,
)

SEEDS_WANTED = {"damage": 100_000, "quorum": 20_000, "forgetting": 20_000, "aimed": 20_000, "mirror": 20_000, "space": 20_000}
SECONDS_WANTED = 600
NODES = ("log", "own_log", "raft", "regions", "sim", "kafka")
SCENARIOS = (
    *SEEDS_WANTED, "tiny", "users", "handles", "mixed", "plain", "groups", "transactions", "wide", "balancing", "metadata", "producers", "far", *NODES,
)
RANGE_SECONDS = 30
HANG_SECONDS = 900
# The smallest scenario has 2^32 seeds, and a range must end within it.
FIRST_SEED_MAX = 2**32 - 2**24
# A common bug must not fill the ledger.
OPEN_FAILURES_MAX = 10
FAILED_SEED = re.compile(r"FAILED seed (\d+): (.*)")
PANICKED_SEED = re.compile(r"a seed panicked; .* --seed (\d+) ")
RANGE_TOTAL = re.compile(r"(\d+) seeds in ([\d.]+) s, ([\d.]+) simulated hours")


@dataclasses.dataclass
class Count:
    """What one scenario has run at one commit."""

    scenario: str
    commit: str
    seeds: int = 0
    seconds: float = 0
    hours: float = 0
    # The mend of a loss that `commit` lacks.
    voided_by: str = "-"


@dataclasses.dataclass
class Failure:
    scenario: str
    seed: int
    commit: str
    reason: str
    kind: str = "open"
    mend: str = "-"

    @property
    def name(self) -> str:
        return f"{self.scenario}:{self.seed}"

    def show(self) -> None:
        command = f"cargo run --profile search -p highwater-sim -- {' '.join(seed_options(self.scenario, self.seed))}"
        print(f"FAILED {self.name} at {self.commit[:8]}: {self.reason}\n  run it again: {command}", flush=True)


def seed_options(scenario: str, seed: int) -> list[str]:
    return ["--node" if scenario in NODES else "--scenario", scenario, "--seed", str(seed)]


def total(counts: list[Count]) -> Count:
    return Count("-", "-", sum(it.seeds for it in counts), sum(it.seconds for it in counts), sum(it.hours for it in counts))


class Ledger:
    """All seeds that were drawn for this version, and each that has failed."""

    def __init__(self, record: Record) -> None:
        self.covers = functools.cache(record.covers)
        self.is_in_history = functools.cache(lambda commit: is_ancestor(commit, "HEAD"))
        self.version = version("HEAD")[0]
        self.counts: list[Count] = []
        self.failures: list[Failure] = []
        written_for = self.version
        for number, line in enumerate((ROOT / LEDGER).read_text().splitlines(), 1):
            try:
                match line.split("\t"):
                    case ["for", written_for]:
                        pass
                    case ["count", scenario, commit, seeds, seconds, hours, voided_by]:
                        self.counts.append(Count(scenario, commit, int(seeds), float(seconds), float(hours), voided_by))
                    case ["failure", scenario, seed, commit, reason, kind, mend]:
                        self.failures.append(Failure(scenario, int(seed), commit, reason, kind, mend))
                    case _ if not line.startswith("#"):
                        raise ValueError
            except ValueError:
                sys.exit(f"line {number} of {LEDGER} is damaged: restore the file from git")
        if written_for != self.version:
            self.counts, self.failures = [], self.open_failures()

    def save(self) -> None:
        rows = [("count", *dataclasses.astuple(it)) for it in self.counts] + [("failure", *dataclasses.astuple(it)) for it in self.failures]
        write(LEDGER, [
            "# Only .ci/seeds.py writes this file.",
            "# A count has scenario, commit, seeds, seconds, simulated hours, and the mend of a loss that voids it.",
            "# A failure has scenario, seed, commit, reason, kind and mend.",
            f"for\t{self.version}",
            *("\t".join(map(str, row)) for row in rows),
        ])

    def count_at(self, scenario: str, commit: str) -> Count:
        for count in self.counts:
            if (count.scenario, count.commit) == (scenario, commit):
                return count
        self.counts.append(Count(scenario, commit))
        return self.counts[-1]

    def counted(self, *scenarios: str) -> Count:
        return total([it for it in self.counts if it.scenario in scenarios and it.voided_by == "-" and self.covers(it.commit)])

    def progress(self, scenario: str) -> float:
        """Is at least 1 once the scenario has had enough."""
        counted = self.counted(scenario)
        return counted.seeds / SEEDS_WANTED[scenario] if scenario in SEEDS_WANTED else counted.seconds / SECONDS_WANTED

    def unfinished(self) -> list[str]:
        return [scenario for scenario in SCENARIOS if self.progress(scenario) < 1]

    def open_failures(self) -> list[Failure]:
        return [failure for failure in self.failures if not self.is_in_history(failure.mend)]

    def next_scenario(self, chosen: list[str]) -> str | None:
        """Chooses the one that is furthest behind, so that a loss in any of them shows early."""
        failing = [failure.scenario for failure in self.open_failures()]
        due = [it for it in self.unfinished() if it in (chosen or SCENARIOS) and failing.count(it) < OPEN_FAILURES_MAX]
        return min(due, key=self.progress, default=None)

    def passes(self) -> bool:
        return not self.unfinished() and not self.open_failures()

    def summary(self) -> str:
        return f"{len(self.unfinished())} of {len(SCENARIOS)} scenarios lack seeds, and {len(self.open_failures())} failed seeds are open"


def show_status(ledger: Ledger) -> bool:
    print(f"{'scenario':14}{'done':>6}{'seeds':>11}{'seconds':>10}{'simulated hours':>17}")
    for scenario in SCENARIOS:
        count = ledger.counted(scenario)
        print(f"{scenario:14}{min(int(ledger.progress(scenario) * 100), 100):5}%{count.seeds:11}{count.seconds:10.0f}{count.hours:17.1f}")
    counted, drawn = ledger.counted(*SCENARIOS), total(ledger.counts)
    kinds = [failure.kind for failure in ledger.failures]
    print(f"counted for the candidate: {counted.seeds} seeds, {counted.hours:.1f} simulated hours")
    print(f"drawn for this version: {drawn.seeds} seeds, {drawn.hours:.1f} simulated hours")
    print(f"failed: {len(kinds)} seeds, of which {kinds.count('loss')} are mended as losses and {kinds.count('stall')} as stalls")
    for failure in ledger.open_failures():
        failure.show()
    print(ledger.summary())
    return ledger.passes()


def require_checkout(commit: str) -> None:
    if files := differences(commit):
        sys.exit(f"seeds belong to a commit, so commit or remove these first: {' '.join(files)}")


def build(commit: str) -> Path:
    """Returns a copy of the simulator, so that no later build changes what `commit` is credited with."""
    require_checkout(commit)
    libraries = subprocess.check_output(["rustc", "--print", "target-libdir"], cwd=ROOT, text=True).strip()
    if shutil.which(os.environ.get("PROFDATA") or Path(libraries).parent / "bin/llvm-profdata"):
        profile, command = "soak", [".ci/soak-build"]
    else:
        print("there is no llvm-profdata for .ci/soak-build, so the search takes a slower simulator", flush=True)
        profile, command = "search", ["cargo", "build", "--locked", "--profile", "search", "-p", "highwater-sim"]
    if subprocess.run(command, cwd=ROOT, check=False).returncode != 0:
        sys.exit("the simulator could not be built")
    require_checkout(commit)
    copy = TARGET / "highwater-sim-counted"
    copy.unlink(missing_ok=True)
    shutil.copy(TARGET / profile / "highwater-sim", copy)
    return copy


class Search:
    """Runs ranges of seeds. An interrupt ends only the simulator, so that all that it has printed is still read."""

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.commit = git("rev-parse", "HEAD")
        self.simulator = build(self.commit)
        self.process: subprocess.Popen[str] | None = None
        self.is_interrupted = False
        for number in INTERRUPTS:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self.on_interrupt)

    def on_interrupt(self, *_: object) -> None:
        self.is_interrupted = True
        if self.process:
            self.process.terminate()

    def on_failure(self, count: Count, seed: int, reason: str) -> None:
        failure = Failure(count.scenario, seed, self.commit, cell(reason))
        self.ledger.failures.append(failure)
        count.seeds += 1
        self.ledger.save()
        failure.show()

    def run_range(self, scenario: str) -> None:
        count, first = self.ledger.count_at(scenario, self.commit), random.randrange(FIRST_SEED_MAX)
        seeds_before, summed, has_panicked = count.seeds, None, False
        command = [str(self.simulator), *seed_options(scenario, first), "--seconds", str(RANGE_SECONDS), "--keep-going"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace") as self.process:
            watchdog = threading.Timer(HANG_SECONDS, self.process.kill)
            watchdog.start()
            try:
                for line in self.process.stdout or ():
                    if found := FAILED_SEED.search(line):
                        self.on_failure(count, int(found[1]), found[2])
                    elif found := PANICKED_SEED.search(line):
                        has_panicked = True
                        self.on_failure(count, int(found[1]), "a panic")
                    summed = summed or RANGE_TOTAL.match(line)
                status = self.process.wait()
            finally:
                watchdog.cancel()
                self.process.kill()
        # A signal to the whole group can reach the simulator first.
        self.is_interrupted |= -status in INTERRUPTS
        is_explained = (status == 0 or count.seeds > seeds_before) if summed else has_panicked
        if not is_explained and -status not in INTERRUPTS:
            self.on_failure(count, first, f"the simulator hung or ended with status {status}, at this seed or a later one: add --seconds {RANGE_SECONDS}")
        if summed:
            count.seeds = seeds_before + int(summed[1])
            count.seconds = round(count.seconds + float(summed[2]), 1)
            count.hours = round(count.hours + float(summed[3]), 3)
            self.ledger.save()
            print(f"{scenario} from seed {first}: {summed[0]}", flush=True)


def require_scenarios(names: list[str]) -> None:
    if unknown := set(names) - set(SCENARIOS):
        sys.exit(f"no scenario is called {' or '.join(sorted(unknown))}; `.ci/seeds.py status` lists them")


def run(ledger: Ledger, chosen: list[str]) -> bool:
    require_scenarios(chosen)
    if ledger.next_scenario(chosen):
        search = Search(ledger)
        while not search.is_interrupted and (scenario := ledger.next_scenario(chosen)):
            search.run_range(scenario)
    return show_status(ledger)


def record_mend(ledger: Ledger, kind: str, commit: str, names: list[str], anew: list[str]) -> None:
    if not is_ancestor(commit, "HEAD"):
        sys.exit(f"the mend must be HEAD or an earlier commit, and {commit} is not")
    mend = git("rev-parse", f"{commit}^{{commit}}")
    require_scenarios(anew)
    if unknown := set(names) - {failure.name for failure in ledger.failures}:
        sys.exit(f"no failed seed is called {' or '.join(sorted(unknown))}; `.ci/seeds.py status` lists the open ones")
    mended = [failure for failure in ledger.failures if failure.name in names]
    for failure in mended:
        if is_ancestor(mend, failure.commit):
            sys.exit(f"{failure.name} has failed at {failure.commit[:8]}, which already had {commit}: name the commit that mends it")
        failure.kind, failure.mend = kind, mend
    if kind == "loss":
        concerned = {*anew, *(failure.scenario for failure in mended)}
        for count in ledger.counts:
            if count.scenario in concerned and count.voided_by == "-" and not is_ancestor(mend, count.commit):
                count.voided_by = mend
    ledger.save()
    print(ledger.summary())


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    jobs = parser.add_subparsers(dest="job", required=True)
    jobs.add_parser("run").add_argument("scenarios", nargs="*")
    jobs.add_parser("status")
    stall, loss = jobs.add_parser("stall"), jobs.add_parser("loss")
    for job, seeds in (stall, "+"), (loss, "*"):
        job.add_argument("commit")
        job.add_argument("seeds", nargs=seeds, metavar="SCENARIO:SEED")
    loss.add_argument("--anew", required=True, metavar="SCENARIO,...", help="the scenarios that the mend concerns; those of the seeds always do")
    options = parser.parse_args()
    record = Record()
    record.require_candidate()
    if options.job == "status":
        return show_status(Ledger(record))
    # Each job writes the whole ledger, so one could drop another's failure.
    try:
        fcntl.flock(os.open(__file__, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit("a search runs in this checkout: wait for it, or interrupt it")
    if options.job == "run":
        return run(Ledger(record), options.scenarios)
    record_mend(Ledger(record), options.job, options.commit, options.seeds, options.anew.split(",") if options.job == "loss" else [])
    return True


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
