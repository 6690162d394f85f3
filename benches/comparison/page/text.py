"""Turns the results into the tables of docs/benchmarks.md and README.md."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ..brokers import KAFKA_VERSION
from ..rounds import Sample
from ..table import line, number, text_of
from . import plot
from .results import (
    BASELINE,
    COMPILER_CORES_MAX,
    FAILED,
    KAFKA,
    MACHINE,
    OURS,
    RATES,
    Results,
    is_held,
    median,
    ratio,
    values,
)

BEGIN, END = "<!-- figures -->", "<!-- /figures -->"
README, PAGE, PLOT = "README.md", "docs/benchmarks.md", "docs/benchmarks.svg"
NAMES = {OURS: "Highwater", KAFKA: f"Kafka {KAFKA_VERSION.removesuffix('.0')}", BASELINE: "the baseline", MACHINE: "the bare machine"}
# What an acknowledged record survives on Highwater, and on Kafka.
MEMORY, FLUSHED, COPIED = ("a clean stop", "`kill -9`"), ("a power cut",) * 2, ("a node's loss",) * 2
LEGEND = (
    "The ratio says how many times better Highwater is, so below 1 it loses. *Survives* is what an acknowledged record outlives, on "
    "Highwater / on Kafka. From memory and with one replica, `kill -9` costs Highwater the last 50 ms, and more if the disk is behind."
)
# The figures that show the conditions of a run, and their headings.
DETAILS = {
    "seconds": "length", "p50": "p50", "longest": "longest", "e2e p99": "e2e p99", "stalls": "stalls over 10 ms", "lag": "send lag, p99",
    "written": "device wrote", "read": "device read", "deleted": "retention deleted", "cores": "broker's CPU",
    "compiler": "its JIT", "client compiler": "client's JIT",
}


@dataclass(frozen=True)
class Row:
    label: str
    section: str
    load: str
    figures: tuple[str, ...]
    survives: tuple[str, ...] = MEMORY
    floor: tuple[str, str] = ("", "")  # The section and the load that measure the same without a broker.
    is_headline: bool = False  # README shows these rows, and every row that Highwater loses.

    def samples(self, results: Results, broker: str) -> list[Sample]:
        return results.samples(self.section, self.load, broker)

    def ratios(self, results: Results, other: str) -> list[float | None]:
        return [ratio(self.samples(results, OURS), self.samples(results, other), figure) for figure in self.figures]

    def is_lost(self, results: Results) -> bool:
        holds = {name: bool(found := self.samples(results, name)) and all(map(is_held, found)) for name in (OURS, KAFKA)}
        return holds[KAFKA] and not holds[OURS] or any(lead and lead < 1 for lead in self.ratios(results, KAFKA))


def omb_rows(results: Results) -> list[Row]:
    both = ("p99", "e2e p99")
    return [
        *(Row(f"{rate:,}/s", "omb-ladder", str(rate), both, is_headline=rate == 20_000) for rate in results.ladder()),
        Row("the highest step held", "omb-ladder", "highest", ("rate",), is_headline=True),
        Row("without a limit", "omb-ladder", "unlimited", RATES),
        Row("20,000/s, flushed", "omb-flushed", "", both, FLUSHED, is_headline=True),
        Row("20,000/s, keyed into 100 partitions", "omb-keyed", "", both),
    ]


def bench_rows(results: Results) -> list[Row]:
    tails = ("p99", "p99.9")
    return [
        Row("one in flight", "one-in-flight", "replicated", ("p50", "p99"), floor=("floors", "tcp")),
        Row("one in flight, flushed", "one-in-flight", "fsync", ("p50", "p99"), FLUSHED, ("floors", "disk"), is_headline=True),
        Row(f"bulk at {results.origin.bulk_rate:,}/s", "bulk", "held", ("p99",)),
        Row("bulk without a limit, 8 connections", "bulk", "unlimited", ("rate",), floor=("floors", "bulk")),
        Row("bulk without a limit, 1 connection", "bulk", "neighbour", ("rate",), floor=("floors", "bulk")),
        Row("a quiet client beside bulk without a limit", "bulk", "quiet", tails),
        Row("a quiet client beside bulk, compaction and deletions", "soak", "replicated", tails, is_headline=True),
        Row("a quiet client beside bulk, compaction and deletions, flushed", "soak", "fsync", tails, FLUSHED, ("soak-floor", "")),
        Row("history in batches of 1 MB, from the disk", "history-large", "cold", ("rate",), ()),
        Row("history in batches of 1 MB, again", "history-large", "again", ("rate",), ()),
        Row("history in batches of 16 KB, from the disk", "history-small", "cold", ("rate",), (), is_headline=True),
        Row("history in batches of 16 KB, again", "history-small", "again", ("rate",), ()),
        Row("the leader of 1,000 partitions is killed, with default timeouts", "failover", "", ("longest",), COPIED, is_headline=True),
    ]


# Each with the load of its section that it is compared with.
OWN_ROWS = [
    (Row("a new cluster's first 4 s, against later", "new-cluster", "first", ("p99",), FLUSHED), "later"),
    (Row("one call of a service in flight, against a record", "calls", "1 calls", ("p50",), COPIED), "1 records"),
    (Row("64 calls in flight, against 64 records", "calls", "64 calls", ("rate",), COPIED), "64 records"),
    (Row("one in flight from a thread of the node's process", "embedded", "", ("p50",)), "none"),
]


def amount(figure: str, value: float | None) -> str:
    if value is None:
        return ""
    if figure in ("written", "read", "deleted", "compacted"):
        return f"{number(round(value / 1e6))} MB"
    if figure in ("cores", "compiler", "client compiler"):
        return f"{value * 100:.0f} %"
    if figure.startswith(("stalls", "faults")):
        return f"{value:,.0f}"
    return text_of("rate" if figure in RATES else figure, value)


def progress(sample: Sample) -> str:
    wanted = (*RATES, "p99", "p99.9", *DETAILS, "compacted", "faults", "turn", "longest turn")
    figures = [f"{name} {amount(name, value)}" for name, value in sample.items() if name in wanted or name.startswith("stalls")]
    return ", ".join(figures if is_held(sample) else ["RATE NOT HELD", *figures])


def cell(samples: Sequence[Sample], figures: Sequence[str]) -> str:
    """Returns each figure's median and range. The latency of a rate that was not held only tells the run's length."""
    if missed := [sample for sample in samples if not is_held(sample)]:
        if any(values(missed, "errors")):
            why = "requests failed"
        elif any(values(missed, "neighbour behind")):
            why = "the bulk fell behind"
        else:
            why = ", ".join(f"{amount(name, median(missed, name))} {verb}" for name, verb in zip(RATES, ("in", "out"), strict=True) if name in missed[0])
        return f"**rate not held**{f' in {len(missed)} of {len(samples)} rounds' if len(samples) > 1 else ''}: {why}"
    lines = []
    for figure in figures:
        if found := values(samples, figure):
            name = "at least" if any(values(samples, "at least")) else "" if figure == "rate" else figure
            spread = f"({amount(figure, min(found))} to {amount(figure, max(found))})" if len(found) > 1 else ""
            lines.append(f"{name} {amount(figure, median(samples, figure))} {spread}".strip())
    if (compiler := max(values(samples, "compiler"), default=0)) >= COMPILER_CORES_MAX:
        lines.append(f"*JIT not settled: {amount('compiler', compiler)} of a core*")
    if any(values(samples, "client limited")):
        lines.append("*limited by the client*")
    return "<br>".join(lines)


def sides(both: Iterable[object]) -> str:
    return " / ".join(dict.fromkeys(map(str, both)))


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Leaves out the columns that are empty."""
    used = [at for at in range(len(head)) if any(row[at] for row in rows)]
    return "\n".join(line(*(row[at] for at in used)) for row in (head, ["---"] * len(head), *rows)) if rows else ""


def compared(results: Results, rows: Sequence[Row], other: str) -> str:
    lines = []
    for row in rows:
        both = [row.samples(results, broker) for broker in (OURS, other)]
        if any(both):
            leads = row.ratios(results, other)
            lines.append([
                row.label,
                *(cell(samples, row.figures) for samples in both),
                "<br>".join(f"**{number(lead)}**" if lead else "" for lead in leads) if any(leads) else "",
                cell(results.samples(*row.floor, MACHINE), row.figures),
                sides(row.survives if other == KAFKA else row.survives[:1]),
                sides(map(len, both)),
            ])
    return table(["load", NAMES[OURS], NAMES[other], "ratio", "floor", "survives", "rounds"], lines)


def alone(results: Results) -> str:
    lines = []
    for row, against in OWN_ROWS:
        for broker, suffix in ((OURS, ""), (BASELINE, " (the baseline)")):
            if own := row.samples(results, broker):
                other = results.samples(row.section, against, broker)
                cost = ratio(other, own, row.figures[0])
                cells = [cell(own, row.figures), cell(other, row.figures), f"**{number(cost)}** times" if cost else ""]
                lines.append([row.label + suffix, *cells, row.survives[0], str(len(own))])
    return table(["load", "figure", "against", "costs", "survives", "rounds"], lines)


def soaked(results: Results) -> str:
    causes = sorted({name for run in results.runs for name in run.sample if name.startswith("stalls ")})
    columns = {"seconds": "length", "deleted": "retention deleted", "compacted": "compaction read and wrote"}
    columns |= {name: f"turns from 2 ms: `{name.split()[1]}`" for name in causes}
    columns |= {"turn": "99.9 % of turns within", "longest turn": "all within", "faults": "page faults"}
    runs = [run for run in results.runs if (run.section, run.load) == ("soak", "bulk")]
    return table(["each round", *columns.values()], [[NAMES[run.broker], *(amount(name, run.sample.get(name)) for name in columns)] for run in runs])


def details(results: Results) -> str:
    keys = dict.fromkeys((run.section, run.load, run.broker) for run in results.runs if "seconds" in run.sample)
    lines = [
        [f"{section} {load}".strip(), NAMES[broker], *(amount(name, median(results.samples(section, load, broker), name)) for name in DETAILS)]
        for section, load, broker in keys
    ]
    summary = "<summary>The conditions of each load: stalls, send lag, the device, retention, CPU (100 % is one core)</summary>"
    return f"<details>{summary}\n\n{table(['load', 'broker', *DETAILS.values()], lines)}\n\n</details>" if lines else ""


def sampling(results: Results) -> str:
    trial = " **This is a trial without full warm-ups.**" if results.origin.is_trial else ""
    return f"Records have 1 KiB and `acks=all`, and a run lasts {results.origin.seconds:g} s. Several rounds give a median and a range.{trial}"


def failures(results: Results) -> str:
    return "\n".join(f"- A round of `{run.section}` failed on {NAMES[run.broker]}." for run in results.runs if run.load == FAILED)


def picture(results: Results, path: str) -> str:
    return f"![p99 against the offered rate in the OpenMessaging Benchmark]({path})" if results.ladder() else ""


def paragraphs(*parts: str) -> str:
    return "\n\n".join(filter(None, parts))


def page(results: Results) -> str:
    origin = results.origin
    others = [name for name in (KAFKA, BASELINE) if any(run.broker == name for run in results.runs)] or [KAFKA]
    parts = {
        "The OpenMessaging Benchmark": paragraphs(picture(results, Path(PLOT).name), *(compared(results, omb_rows(results), name) for name in others)),
        "One in flight, neighbours, history, failover": paragraphs(*(compared(results, bench_rows(results), name) for name in others)),
        "Inside the brokers during the soak": soaked(results),
        "Highwater alone": alone(results),
    }
    return paragraphs(
        f"Commit {origin.commit} on {origin.processor}, {origin.machine}.\n{sampling(results)}",
        LEGEND,
        *(f"## {title}\n\n{body}" for title, body in parts.items() if body),
        failures(results),
        details(results),
    )


def headlines(results: Results) -> str:
    rows = [replace(row, label=f"OpenMessaging, {row.label}") for row in omb_rows(results)] + bench_rows(results)
    shown = [replace(row, floor=("", "")) for row in rows if row.is_headline or row.is_lost(results)]
    return paragraphs(
        f"Commit {results.origin.commit} on {results.origin.processor}, which the clients and all nodes share.\n{sampling(results)}",
        picture(results, PLOT),
        compared(results, shown, KAFKA),
        failures(results),
        LEGEND,
    )


def around(path: Path) -> tuple[str, str]:
    """Returns the text of a page before and after its figures."""
    before, _, rest = path.read_text().partition(BEGIN)
    _, end, after = rest.partition(END)
    if not end:
        raise SystemExit(f"{path} needs the lines {BEGIN} and {END}")
    return before + BEGIN, END + after


def write(root: Path, results: Results) -> None:
    results = Results(results.origin, [run for run in results.runs if run.broker != BASELINE])
    for name, figures in ((PAGE, page(results)), (README, headlines(results))):
        before, after = around(root / name)
        (root / name).write_text(f"{before}\n\n{figures}\n\n{after}")
    if results.ladder():
        (root / PLOT).write_text(plot.draw(results, NAMES))
