"""The record of a release, and how its results relate to the checkout."""

import dataclasses
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RECORD = ".ci/release.tsv"
LEDGER = ".ci/seeds.tsv"
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
PASSED, FAILED, LEFT_OUT, CANNOT_RUN, NOT_RUN = "passed", "failed", "left out", "cannot run", "not run"
INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=ROOT, text=True).strip()


def is_ancestor(older: str, newer: str) -> bool:
    """A commit is its own ancestor, and an unknown one is nobody's."""
    command = ["git", "merge-base", "--is-ancestor", older, newer]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def version(commit: str) -> list[str]:
    return re.findall(r"(?m)^version = .*", git("show", f"{commit}:Cargo.toml"))


def differences(commit: str) -> list[str]:
    """The files in which the checkout differs from `commit`, apart from the two records."""
    files = git("diff", "--name-only", commit).splitlines() + git("ls-files", "--others", "--exclude-standard").splitlines()
    return [file for file in files if file not in (RECORD, LEDGER)]


def cell(line: str) -> str:
    """A line of output as the record can hold it: short, without control characters, and without the checkout's path."""
    return re.sub(r"[\s\x00-\x1f]+", " ", line.replace(f"{ROOT}/", "")).strip()[:300]


def write(record: str, lines: list[str]) -> None:
    partial = ROOT / f"{record}.partial"
    try:
        partial.write_text("\n".join(lines) + "\n")
    except OSError as error:
        partial.unlink(missing_ok=True)
        sys.exit(f"cannot write {record}, which keeps its earlier results: {error.strerror}")
    partial.replace(ROOT / record)


@dataclasses.dataclass
class Outcome:
    result: str = NOT_RUN
    commit: str = "-"
    seconds: int = 0
    reason: str = "-"


class Record:
    """The candidate, and the latest outcome of each step that the plan gives to a release."""

    def __init__(self) -> None:
        self.candidate = "-"
        self.steps = {step: Outcome() for step in re.findall(r"(?m)^release (\S+)", (ROOT / ".ci/plan").read_text())}
        for number, line in enumerate((ROOT / RECORD).read_text().splitlines(), 1):
            match line.split("\t"):
                case ["candidate", commit]:
                    self.candidate = commit
                case [step, result, commit, seconds, reason] if seconds.isdecimal():
                    if step in self.steps:
                        self.steps[step] = Outcome(result, commit, int(seconds), reason)
                case _ if not line.startswith("#"):
                    sys.exit(f"line {number} of {RECORD} is damaged: restore the file from git")

    def save(self) -> None:
        lines = ["# Only .ci/release writes this file. The columns are step, result, commit, seconds and reason."]
        lines += [f"candidate\t{self.candidate}"]
        lines += ["\t".join(map(str, (step, *dataclasses.astuple(outcome)))) for step, outcome in self.steps.items()]
        write(RECORD, lines)

    def require_candidate(self) -> None:
        # The last release's candidate is an ancestor too, and its passes must not count for the next.
        if not is_ancestor(self.candidate, "HEAD") or version(self.candidate) != version("HEAD"):
            sys.exit("this version has no candidate, so every step is missing: name one with `.ci/release --candidate COMMIT`")

    def covers(self, commit: str) -> bool:
        return is_ancestor(self.candidate, commit) and is_ancestor(commit, "HEAD")

    def has(self, step: str, *results: str) -> bool:
        """Whether the step had one of these results between the candidate and HEAD."""
        outcome = self.steps[step]
        return outcome.result in results and self.covers(outcome.commit)
