"""Turns the runs of each load into Markdown."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from .loads import Load
from .rounds import Runs

# What stands before a figure in the second line of a cell, if not its name.
LABELS = {"rate": "", "cpu": "CPU ", "turn": "turns ≤ ", "beside_bytes": "neighbour ", "beside_rate": "neighbour "}


def number(value: float, digits: int = 3) -> str:
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def text_of(figure: str, value: float | None) -> str:
    if value is None:
        return ""
    if value == math.inf:
        return "∞"
    if figure in ("rate", "beside_rate"):
        return f"{number(value)}/s"
    if figure == "beside_bytes":
        return f"{number(value / 1e6)} MB/s"
    scale, unit = (1, "s") if value >= 0.9995 else (1e3, "ms") if value >= 0.9995e-3 else (1e6, "µs")
    return f"{number(value * scale, 2 if figure == 'cpu' else 3)} {unit}"


def line(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


@dataclass(frozen=True)
class Row:
    load: Load
    ours: Runs
    theirs: Runs

    def label(self) -> str:
        return f"`{self.load.durability}`, {self.load.name}" if self.load.durability else self.load.name

    def figure(self, runs: Runs) -> str:
        """Returns the figure by which the load is compared."""
        return text_of(self.load.by, runs.median(self.load.by)) or ("failed" if runs.failures else "")

    def lead(self, ours: float, theirs: float) -> float:
        return ours / theirs if self.load.by == "rate" else theirs / ours

    def ratio(self) -> float | None:
        """Returns how many times better Highwater's median is."""
        ours, theirs = self.ours.median(self.load.by), self.theirs.median(self.load.by)
        return self.lead(ours, theirs) if ours and theirs else None

    def ratio_text(self) -> str:
        ratio, by = self.ratio(), self.load.by
        if ratio is None:
            return ""
        pairs = zip(self.ours.samples, self.theirs.samples, strict=False)
        leads = [self.lead(ours[by], theirs[by]) for ours, theirs in pairs if ours[by] and theirs[by]]
        spread = f" ({number(min(leads), 2)} to {number(max(leads), 2)})" if len(leads) > 1 else ""
        return f"**{number(ratio, 2)}**{spread}"

    def cells(self, runs: Runs) -> list[str]:
        first = f"**{self.figure(runs)}**" if runs.samples else self.figure(runs)
        others = [name for name in ("rate", "p50", "p99") if name != self.load.by]
        if self.load.neighbour:
            others = ["p50", "p99.9", "beside_bytes", "beside_rate"]
        details = [
            LABELS.get(name, f"{name} ") + text
            for name in [*others, "cpu", "turn"]
            if (text := text_of(name, runs.median(name)))
        ]
        prefix = f"{self.load.by} " if runs.samples and self.load.by.startswith("p") else ""
        return [prefix + first, ", ".join(details)]

    def markdown(self) -> str:
        cells = ("<br>".join(filter(None, self.cells(runs))) for runs in (self.ours, self.theirs))
        return line(self.label(), *cells, self.ratio_text())


def head(section: str, other: str) -> str:
    names = ["load", "Highwater", other, "ratio"]
    return f"### {section}\n\n{line(*names)}\n{'|---' * len(names)}|"


def shortfalls(rows: Sequence[Row], other: str, rounds: int) -> list[str]:
    """Returns a line for each contender of a load that has fewer results than rounds."""
    return [
        f"- {row.load.section}, {row.label()}: {name} finished {len(runs.samples)} of {rounds} runs"
        + (f"; {runs.failures} failed." if runs.failures else " in the time allowed.")
        for row in rows
        for name, runs in [("Highwater", row.ours), (other, row.theirs)]
        if len(runs.samples) < rounds
    ]
