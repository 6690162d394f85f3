#!/usr/bin/env python3
"""Checks that the simulator, or a power cut, finds each planted bug.

Each patch plants one bug behind the switch `planted!("NAME")`, which switch.rs defines. This script applies the patches to a
copy of the last commit and builds the simulator once. It then runs each bug alone, with its name in the variable PLANTED.

seeds.txt keeps the seed that finds each bug. That seed must fail with the bug, and pass without it. Seeds drift when the code
changes, so a stale one starts a search from seed 0, and only a search that finds nothing fails. --renew keeps the new seeds.

The first line of a patch begins with what is expected of the bug, in one or more of these sentences:

  world: WORLD.              the world finds it. A patch without any such sentence is for the log.
  world with PATCH: WORLD.   the world finds it when the bug of the other patch is on too
  survived: WORLD.           the world finds nothing, because another safeguard holds

The world `rules` is for bugs that random runs seldom reach: the directed tests of a cluster of shards have to find them, and the
name of a test stands for the seed. The world `power` is for bugs in the real driver: a node must lose what it has acknowledged
in a case of tests/live/clients/faults/power_cuts.py, whose name stands for the seed. That world needs root. The world
`small` is the complete search, and the name of a small world stands for the seed.

Each patch must apply alone, and also after the patches that precede it in the alphabet.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SEEDS = HERE / "seeds.txt"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
PATCHES = {patch.stem: patch for patch in sorted(HERE.glob("*.patch"))}
RULES, POWER, SMALL = "rules", "power", "small"
# The simulator's arguments for each world, and the number of seeds after which a search gives up.
WORLDS = {
    "log": ("--node log", 1000),
    "ownlog": ("--node own_log", 5000),
    "raft": ("--node raft", 2000),
    "regions": ("--node regions", 500),
    "cluster": ("--scenario plain", 10_000),
    "aimed": ("--scenario aimed", 1000),
    "survivors": ("--scenario aimed --allow-loss", 1000),
    "space": ("--scenario space", 200),
    "balancing": ("--scenario balancing", 200),
    "groups": ("--scenario groups", 4000),
    **{name: (f"--scenario {name}", 2000) for name in ("damage", "quorum", "users", "metadata", "producers")},
    **{name: (f"--scenario {name}", 500) for name in ("transactions", "forgetting", "handles", "mirror")},
    **{name: (f"--scenario mixed --with {name}", 2000) for name in ("services", "queues", "bucket")},
}


class Case(NamedTuple):
    # Names of patches, separated by commas.
    bugs: str
    world: str


class Failure(NamedTuple):
    seed: str
    why: str


def cases(verdict):
    for name, patch in PATCHES.items():
        stated = re.findall(r"(?:^|(?<=\. ))(world|survived)(?: with (\w+))?: ([a-z]+)\.", patch.read_text().partition("\n")[0])
        for said, other, world in stated or [("world", "", "log")]:
            if world not in (RULES, POWER, SMALL, *WORLDS):
                sys.exit(f"{patch.name} names the world {world}; there are: {', '.join([RULES, POWER, SMALL, *WORLDS])}")
            if said == verdict:
                yield Case(f"{name},{other}" if other else name, world)


def git(*words, index=None, folder=ROOT):
    variables = os.environ | ({"GIT_INDEX_FILE": str(index)} if index else {})
    return subprocess.run(["git", "-C", folder, *words], env=variables, check=False).returncode == 0


def patched_index(folder):
    """Returns an index of git that holds the last commit with all patches."""
    alone, together = folder / "alone", folder / "together"
    assert git("read-tree", "HEAD", index=alone) and git("read-tree", "HEAD", index=together)
    # `git apply` passes over the sentences that each patch begins with.
    apply = "apply", "--cached", "-C1", "--recount", "--quiet"
    stale = [
        name
        for name, patch in PATCHES.items()
        if not (git(*apply, "--check", patch, index=alone) and git(*apply, patch, index=together))
    ]
    if stale:
        sys.exit(f"FAILED  these patches do not apply to the last commit: {', '.join(stale)}")
    return together


def lay_source(index, fresh, source):
    """Writes only the files that differ, so that cargo rebuilds only what has changed since the last run."""
    assert git("checkout-index", "--all", f"--prefix={fresh}/", index=index)
    with (fresh / "shards/src/lib.rs").open("a") as library:
        library.write((HERE / "switch.rs").read_text())
    for file in source.rglob("*"):
        if file.is_file() and not (fresh / file.relative_to(source)).exists():
            file.unlink()
    for file in fresh.rglob("*"):
        copy = source / file.relative_to(fresh)
        if file.is_file() and not (copy.exists() and copy.read_bytes() == file.read_bytes()):
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)


class Build:
    """The programs with all bugs planted."""

    def __init__(self, worlds):
        built = TARGET / "planted"
        self.source, self.simulator = built / "source", built / "search/highwater-sim"
        self.node, self.clients = built / "debug/highwater", TARGET / "live-clients/venv"
        with tempfile.TemporaryDirectory() as work:
            lay_source(patched_index(Path(work)), Path(work) / "source", self.source)
        self.variables = os.environ | {"CARGO_TARGET_DIR": str(built), "PLANTED": ""}
        if worlds & {SMALL, *WORLDS}:
            self.cargo("build", "--package=highwater-sim")
        if POWER in worlds:
            self.cargo("build", "--package=highwater", "--bin=highwater", profile="dev")
            subprocess.run([ROOT / "tests/live/clients/venv.sh", self.clients], check=True)
        if RULES in worlds:
            quickly = [f"--config=profile.search.package.highwater-shards.{it}" for it in ("opt-level=0", "debug-assertions=true")]
            messages = self.cargo("test", "--no-run", "--package=highwater-shards", "--lib", *quickly)
            self.rules = re.findall(r'"executable":"([^"]+)"', messages)[-1]

    def cargo(self, *words, profile="search"):
        command = ["cargo", *words, "--locked", f"--profile={profile}", "--message-format=json-render-diagnostics"]
        done = subprocess.run(command, cwd=self.source, env=self.variables, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            sys.exit("FAILED  the source does not build with the planted bugs: the compiler's errors show where")
        return done.stdout

    def run(self, case, seed=None):
        """Runs one seed, or searches all. Returns the first failure, if there is one."""
        if case.world == RULES:
            command = [self.rules, *(["--exact", seed] if seed else ["shard::tests::"])]
            named = r"(?m)^test (\S+) \.\.\. FAILED"
        elif case.world == POWER:
            script = ROOT / "tests/live/clients/faults/power_cuts.py"
            command = [self.clients / "bin/python", script, self.node, seed or "ext4/uring/1"]
            # Any other failure is not the effect of a missing flush.
            named = r"(?m)^FAILED  (\S+): lost "
        elif case.world == SMALL:
            command = [self.simulator, "small", "--jobs", "1", *(["--worlds", seed] if seed else [])]
            named = r"run it again: .* --worlds (\S+)"
        else:
            words, count = WORLDS[case.world]
            command = [self.simulator, *words.split(), "--jobs", "1", *(["--seed", seed] if seed else ["--count", str(count)])]
            named = r"run it again: .* --seed (\d+)"
        variables = self.variables | {"PLANTED": case.bugs}
        done = subprocess.run(command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
        if done.returncode == 0:
            return None
        found = re.search(named, done.stdout)
        if not found:
            raise ChildProcessError(f"the program ended with status {done.returncode}: {done.stdout[-300:]}")
        why = re.search(r"(?m)^FAILED (?:seed \d+|\d+ scripts like this| \S+): (.*)|(panicked at .*)", done.stdout)
        return Failure(found[1], (why[1] or why[2])[:140] if why else "")


def find(build, case, kept):
    """Returns the seed that finds the bug, or None, and a line that says so."""
    began = time.monotonic()
    failure = (kept and build.run(case, kept)) or build.run(case)
    if not failure:
        return None, f"FAILED  {case.bugs}: the world {case.world} does not find it"
    if anyway := build.run(case._replace(bugs=""), failure.seed):
        return None, f"FAILED  {case.bugs}: seed {anyway.seed} of {case.world} fails without it too: {anyway.why}"
    verdict = "found" if failure.seed == kept else "stale" if kept else "new"
    return failure.seed, f"{verdict:8}{case.bugs} by {case.world} {failure.seed} in {time.monotonic() - began:.0f} s: {failure.why}"


def survive(build, case, _):
    if failure := build.run(case):
        return None, f"FAILED  {case.bugs} is not survived in seed {failure.seed} of {case.world}: {failure.why}"
    return "all", f"held    {case.bugs} in the world {case.world}"


def read_seeds():
    seeds = {}
    for number, line in enumerate(SEEDS.read_text().splitlines(), 1):
        if kept := re.fullmatch(rf"(\S+) ({RULES}|{POWER}|{SMALL}) (\S+)|(\S+) (\w+) (\d+)", line.strip()):
            bugs, world, seed = filter(None, kept.groups())
            seeds[Case(bugs, world)] = seed
        elif line.strip():
            sys.exit(f"FAILED  line {number} of {SEEDS} is not `BUG WORLD SEED`: delete it, and run this with --renew")
    return seeds


def keep(case, seed):
    seeds, known = read_seeds() | {case: seed}, set(cases("world"))
    SEEDS.write_text("".join(f"{each.bugs} {each.world} {seeds[each]}\n" for each in sorted(known & set(seeds))))


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a world, or a patch without .patch (default: all)")
    parser.add_argument("--apply", action="store_true", help="only check that all patches apply, and that each has a seed")
    parser.add_argument("--renew", action="store_true", help="write the seeds that were found into seeds.txt")
    parser.add_argument("--survived", action="store_true", help="check the bugs that must be survived instead, on all seeds")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="bugs at a time (default: all cores)")
    options = parser.parse_args()
    if unknown := set(options.names) - {RULES, POWER, SMALL, *WORLDS, *PATCHES}:
        parser.error(f"no world or patch is called {', '.join(sorted(unknown))}")
    if options.jobs < 1:
        parser.error("--jobs takes 1 or more")
    if options.renew and options.survived:
        parser.error("a bug that is survived has no seed to renew")
    return options


def main():
    options, kept = parse_options(), read_seeds()
    if options.apply:
        with tempfile.TemporaryDirectory() as work:
            patched_index(Path(work))
        if seedless := [case.bugs for case in cases("world") if case not in kept]:
            sys.exit(f"FAILED  no seed is kept for {', '.join(seedless)}: run tests/planted/run.py --renew")
        return
    verdict, check = ("survived", survive) if options.survived else ("world", find)
    chosen = [case for case in cases(verdict) if not options.names or {case.world, case.bugs.split(",")[0]} & set(options.names)]
    if not chosen:
        sys.exit("FAILED  no such bug is planted")
    build = Build({case.world for case in chosen})

    def attempt(case):
        try:
            return case, *check(build, case, kept.get(case))
        except ChildProcessError as why:
            return case, None, f"FAILED  {case.bugs}: {why}"

    failed = stale = 0
    pool = ThreadPoolExecutor(options.jobs)
    try:
        for done in as_completed([pool.submit(attempt, case) for case in chosen]):
            case, seed, line = done.result()
            print(line, flush=True)
            failed += seed is None
            if seed and options.renew:
                keep(case, seed)
            elif seed and not options.survived:
                stale += seed != kept.get(case)
    finally:
        # Ctrl-C ends the runs that are under way, and no other may begin.
        pool.shutdown(cancel_futures=True)
    if stale:
        print(f"stale seeds: {stale}. Searching costs time, so keep the new ones with `.ci/run renew`")
    print(f"{len(chosen) - failed} passed, {failed} failed")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
