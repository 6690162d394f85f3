"""Writes the figures into README.md, docs/benchmarks.md and docs/benchmarks.svg, and keeps the runs behind them."""

import hashlib
import json
import os
import platform
import re
import statistics
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from . import plot, table
from .brokers import KAFKA_VERSION
from .loads import BESIDE_KAFKA, HISTORY, SECTIONS
from .rounds import Runs
from .setting import Setting
from .table import Row

BEGIN, END = "<!-- figures -->", "<!-- /figures -->"
README, PAGE, PLOT = "README.md", "docs/benchmarks.md", "docs/benchmarks.svg"
KAFKA = f"Kafka {KAFKA_VERSION.removesuffix('.0')}"
# What the figures in memory cost. Kafka has handed a record to the kernel when it answers, and Highwater has not.
LOSS = ("in memory (`replicated`) with one replica: what `kill -9` loses", "the last 50 ms, more if the disk is behind", "nothing")


@dataclass(frozen=True)
class Origin:
    """What was measured, where and how."""

    commit: str
    binary: str  # The hash of `highwater`.
    processor: str
    machine: str
    rounds: int
    duration: str


def output(*command: object) -> str:
    """Returns what a command prints, or nothing if the command is missing or fails."""
    try:
        done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return done.stdout.strip()


def origin_of(setting: Setting, root: Path, commit: str | None) -> Origin:
    if not commit:
        commit = output("git", "-C", root, "rev-parse", "--short=7", "HEAD") or "unknown"
        if output("git", "-C", root, "status", "--porcelain", "--", "*.rs", "*Cargo.toml", "Cargo.lock"):
            commit += " with uncommitted changes"
    cpu = Path("/proc/cpuinfo").read_text()
    model = re.search(r"model name\s*: (.*)", cpu)
    cores = f"{len(os.sched_getaffinity(0))} {'virtual ' if ' hypervisor' in cpu else ''}cores"
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    system = output("findmnt", "--noheadings", "--first-only", "--nofsroot", "-oFSTYPE,SOURCE", "--target", setting.folder)
    java = " ".join(output("java", "--version").split()[:2])
    facts = [f"{memory:.0f} GiB of memory", " on ".join(system.split()), f"Linux {platform.release().split('-')[0]}", java]
    return Origin(
        commit=commit,
        binary=hashlib.sha256(setting.node.read_bytes()).hexdigest(),
        processor=f"{cores} ({model[1] if model else platform.machine()})",
        machine=", ".join(filter(None, facts)),
        rounds=setting.rounds,
        duration=setting.duration,
    )


def save(file: Path, origin: Origin, rows: Sequence[Row]) -> None:
    runs = {row.load.key: [asdict(row.ours), asdict(row.theirs)] for row in rows}
    file.write_text(json.dumps({"origin": asdict(origin), "runs": runs}, indent=1))


def restore(file: Path, origin: Origin) -> tuple[Origin, list[Row]]:
    """Returns the saved rows and their origin, which may differ from `origin` only in the commit's name."""
    saved = json.loads(file.read_text()) if file.exists() else {"origin": {}}
    if saved["origin"] | {"commit": origin.commit} != asdict(origin):
        raise SystemExit(f"{file} has no runs of this binary with these options: run once without --only")
    runs = saved["runs"]
    rows = [Row(load, *(Runs(**each) for each in runs[load.key])) for load in BESIDE_KAFKA if load.key in runs]
    return Origin(**saved["origin"]), rows


def around(path: Path) -> tuple[str, str]:
    """Returns the text of a page before and after its figures."""
    before, _, rest = path.read_text().partition(BEGIN)
    _, end, after = rest.partition(END)
    if not end:
        raise SystemExit(f"{path} needs the lines {BEGIN} and {END}")
    return before + BEGIN, END + after


def shown(origin: Origin, rows: Sequence[Row]) -> list[Row]:
    """Returns the rows as they are published: with Kafka only where it is compared, and naming a lack of runs."""
    return [replace(row, theirs=row.theirs if row.load.is_compared else Runs(), rounds=origin.rounds) for row in rows]


def sampling(origin: Origin) -> str:
    if origin.rounds == 1:
        return "Each figure is from one run."
    return f"A figure is the median of {origin.rounds} runs unless it names fewer."


def page(origin: Origin, rows: Sequence[Row], other: str) -> str:
    duration = re.sub(r"(?<=\d)(?=[a-z])", " ", origin.duration)
    parts = [
        f"Commit {origin.commit} beside {KAFKA}, on {origin.processor}, {origin.machine}.",
        f"{sampling(origin)} A run lasts {duration} or has a fixed size. The two brokers take turns.",
        "Kafka's cell is empty where its figure [would mislead](#loads-that-are-not-compared).",
    ]
    for section in SECTIONS:
        group = [row for row in shown(origin, rows) if row.load.section == section]
        parts.append("\n".join([table.head(section, KAFKA), *(row.markdown() for row in group)]))
        if shares := [share for row in group if (share := row.theirs.median("compiling")) is not None]:
            parts.append(f"In the median load, Kafka's JIT compiler still took {statistics.median(shares):.0%} of its CPU time.")
    troubled = [row for row in rows if row.ours.failures or row.theirs.failures or not row.ours.samples]
    return "\n\n".join(filter(None, [*parts, "\n".join(table.shortfalls(troubled, other, origin.rounds))]))


def headline(row: Row) -> str:
    name = row.load.headline
    if row.load.section == HISTORY and (ratio := row.ratio()):
        name += f": {'about half' if 0.45 <= ratio <= 0.55 else f'{ratio:.0%}'} of Kafka's rate"
    return table.line(name, *(row.figure(runs) + row.fewer(runs) for runs in (row.ours, row.theirs)))


def headlines(origin: Origin, rows: Sequence[Row]) -> str:
    ordered = [row for section in SECTIONS for row in shown(origin, rows) if row.load.headline and row.load.section == section]
    return "\n".join([
        f"Commit {origin.commit} on {origin.processor}, which the client and all nodes share. {sampling(origin)}",
        f"Records have 1 KiB and `acks=all`. [Benchmarks]({PAGE}) has the method, the command and all other figures.",
        "",
        table.line("", "Highwater", KAFKA),
        "|---|---|---|",
        *map(headline, ordered),
        table.line(*LOSS),
        "",
        f"![The ratio of Highwater to {KAFKA} for each load that is compared]({PLOT})",
    ])


def write(root: Path, origin: Origin, measured: Sequence[Row], other: str) -> None:
    """Writes every load of the table, with the last of its rows in `measured`. `other` is empty if Kafka did not run."""
    known = {row.load: row for row in measured}
    rows = [known.get(load, Row(load, Runs(), Runs())) for load in BESIDE_KAFKA]
    for name, text in ((PAGE, page(origin, rows, other)), (README, headlines(origin, rows))):
        before, after = around(root / name)
        (root / name).write_text(f"{before}\n\n{text}\n\n{after}")
    caption = f"Commit {origin.commit}, {origin.processor}, records of 1 KiB, acks=all."
    (root / PLOT).write_text(plot.draw(shown(origin, rows), KAFKA, caption))
