"""Turns the results into the tables of docs/benchmarks.md."""

import sys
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
from .sections import IDLE_RATE

BEGIN, END = "<!-- figures -->", "<!-- /figures -->"
PAGE, PLOT = "docs/benchmarks.md", "docs/benchmarks.svg"
NAMES = {OURS: "Highwater", KAFKA: f"Kafka {KAFKA_VERSION.removesuffix('.0')}", BASELINE: "the baseline", MACHINE: "the bare machine"}
LEGEND = """\
The ratio says how many times better Highwater is, so below 1 it loses. A *floor* is the least that such work takes in a bare program. *Flushed* is Highwater's default, `fsync`.
The other producers have their records acknowledged from memory, which [promises less than Kafka's default](durability.md#what-an-acknowledgement-means)."""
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
    floor: tuple[str, str] = ("", "")  # The section and the load that measure the same without a broker.

    def samples(self, results: Results, broker: str) -> list[Sample]:
        return results.samples(self.section, self.load, broker)

    def ratios(self, results: Results, other: str) -> list[float | None]:
        return [ratio(self.samples(results, OURS), self.samples(results, other), figure) for figure in self.figures]


def omb_rows(results: Results) -> list[Row]:
    both = ("p99", "e2e p99")
    return [
        *(Row(f"{rate:,}/s", "omb-ladder", str(rate), both) for rate in results.ladder()),
        Row("the highest step held", "omb-ladder", "highest", ("rate",)),
        Row("without a limit", "omb-ladder", "unlimited", RATES),
        Row("20,000/s, flushed", "omb-flushed", "", both),
        Row("20,000/s, keyed into 100 partitions", "omb-keyed", "", both),
    ]


def replica_rows() -> list[Row]:
    both = ("p50", "p99")
    return [
        Row("one in flight", "replicas-one-in-flight", "replicated", both, ("floors", "replicated")),
        Row("one in flight, flushed", "replicas-one-in-flight", "fsync", both, ("floors", "fsync")),
        Row(f"{IDLE_RATE:,}/s in batches of 100 KB", "replicas", "held", both),
        Row("bulk into one partition, flushed", "replicas", "flushed", ("rate", "p99")),
        Row("bulk into one partition", "replicas", "one", ("rate", "p99")),
        Row("bulk into 48 partitions", "replicas", "many", ("rate", "p99")),
        Row("the leader of 1,000 partitions is killed", "failover", "", ("longest",)),
    ]


def bench_rows(results: Results) -> list[Row]:
    tails = ("p99", "p99.9")
    return [
        Row("one in flight", "one-in-flight", "replicated", ("p50", "p99"), ("floors", "tcp")),
        Row("one in flight, flushed", "one-in-flight", "fsync", ("p50", "p99"), ("floors", "flushed")),
        Row(f"bulk at {results.origin.bulk_rate:,}/s", "bulk", "held", ("p99",)),
        Row("bulk without a limit, 8 connections", "bulk", "unlimited", ("rate",), ("floors", "bulk")),
        Row("bulk without a limit, 1 connection", "bulk", "neighbour", ("rate",), ("floors", "bulk")),
        Row("a quiet client beside bulk without a limit", "bulk", "quiet", tails),
        Row("a quiet client beside bulk, compaction and deletions", "soak", "replicated", tails),
        Row("a quiet client beside bulk, compaction and deletions, flushed", "soak", "fsync", tails, ("soak-floor", "")),
        Row("history in batches of 1 MB, from the disk", "history-large", "cold", ("rate",)),
        Row("history in batches of 1 MB, again", "history-large", "again", ("rate",)),
        Row("history in batches of 16 KB, from the disk", "history-small", "cold", ("rate",)),
        Row("history in batches of 16 KB, again", "history-small", "again", ("rate",)),
    ]


EMBEDDED_ROWS = [
    Row("one in flight, flushed", "embedded", "fsync", ("p50", "p99")),
    Row("one thread, records of 100 B, flushed", "embedded", "rate fsync", ("rate",)),
    Row("one in flight", "embedded", "", ("p50", "p99")),
    Row("one thread, records of 100 B", "embedded", "rate", ("rate",)),
]
# Each with the load of its section that it is compared with.
OWN_ROWS = [
    *((replace(row, label=f"embedded: {row.label}"), "none") for row in EMBEDDED_ROWS),
    (Row("polled: until the delivery report, against the floor", "polled", "delivered", ("p50", "p99")), "floor"),
    (Row("polled: until a reader has the record, against the floor", "polled", "read", ("p50", "p99")), "floor"),
    (Row("a new cluster's first 4 s, flushed, against later", "new-cluster", "first", ("p99",)), "later"),
    (Row("one call of a service in flight, against a record", "calls", "1 calls", ("p50",)), "1 records"),
    (Row("64 calls in flight, against 64 records", "calls", "64 calls", ("rate",)), "64 records"),
]
COST_FIGURES = ("rate", "p99", "cost", "amplification")
COST_ROWS = [
    Row("one replica, batches of 1 MB", "replicas", "single", COST_FIGURES, ("floors", "single")),
    Row("three, without TLS", "replicas-plain", "one", COST_FIGURES, ("floors", "plain")),
    Row("three", "replicas", "one", COST_FIGURES, ("floors", "encrypted")),
    Row("three, 16 partitions, batches of 100 KB", "replicas", "sixteen", COST_FIGURES),
    Row("three, 48 partitions, without TLS", "replicas-plain", "many", COST_FIGURES),
    Row("three, 48 partitions", "replicas", "many", COST_FIGURES),
]


def amount(figure: str, value: float | None) -> str:
    if value is None:
        return ""
    if figure in ("written", "read", "deleted", "compacted"):
        return f"{number(round(value / 1e6))} MB"
    if figure in ("cores", "compiler", "client compiler"):
        return f"{value * 100:.0f} %"
    if figure in ("cost", "amplification"):
        return number(value)
    if figure.startswith(("stalls", "faults")):
        return f"{value:,.0f}"
    return text_of("rate" if figure in RATES else figure, value)


def progress(sample: Sample) -> str:
    wanted = (*RATES, "p99", "p99.9", *DETAILS, "cost", "amplification", "compacted", "faults", "turn", "longest turn")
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
            spread = f"({amount(figure, min(found))} to {amount(figure, max(found))})" if min(found) < max(found) else ""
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
                sides(len(samples) for samples in both if samples),
            ])
    head = ["load", NAMES[OURS], NAMES[other], "ratio", "floor", "rounds"]
    return table(head, lines)


def costs(results: Results) -> str:
    """Leaves out the rates and latencies that the table of three replicas has."""
    lines = []
    compared_loads = {(row.section, row.load) for row in replica_rows()}
    for broker, suffix in ((OURS, ""), (BASELINE, " (the baseline)"), (KAFKA, f" ({NAMES[KAFKA]}, without TLS)")):
        single = median(COST_ROWS[0].samples(results, broker), "cost")
        for row in COST_ROWS:
            if own := row.samples(results, broker):
                cost, floor = median(own, "cost"), median(results.samples(*row.floor, MACHINE), "cost")
                # Kafka's writes may still wait in the page cache when a run ends.
                figures = [median(own, name) if (broker, name) != (KAFKA, "amplification") else None for name in row.figures]
                rate, p99, seconds, amplification = map(amount, row.figures, figures)
                if (row.section, row.load) in compared_loads:
                    rate = p99 = ""
                times = f"**{number(cost / single, 2)}**" if cost and single else ""
                lines.append([row.label + suffix, rate, p99, seconds, times, amount("cost", floor if broker == OURS else None), amplification])
    return table(["replicas", "records", "p99", "processor seconds a GB", "times one replica", "the floor's seconds", "bytes on the device for one"], lines)


def alone(results: Results) -> str:
    lines = []
    for row, against in OWN_ROWS:
        for broker, suffix in ((OURS, ""), (BASELINE, " (the baseline)")):
            if own := row.samples(results, broker):
                other = results.samples(row.section, against, broker)
                cost = ratio(other, own, row.figures[0])
                cells = [cell(own, row.figures), cell(other, row.figures), f"**{number(cost)}** times" if cost else ""]
                lines.append([row.label + suffix, *cells, str(len(own))])
    return table(["load", "figure", "against", "costs", "rounds"], lines)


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
    return table(["load", "broker", *DETAILS.values()], lines)


def sampling(results: Results) -> str:
    trial = " **This is a trial without full warm-ups.**" if results.origin.is_trial else ""
    return f"Records have 1 KiB and `acks=all`, and a load lasts {results.origin.seconds:g} s. Figures are medians of the rounds.{trial}"


def failures(results: Results) -> str:
    return "\n".join(f"- A round of `{run.section}` failed on {NAMES[run.broker]}." for run in results.runs if run.load == FAILED)


def picture(results: Results, path: str) -> str:
    return f"![p99 against the offered rate in the OpenMessaging Benchmark]({path})" if results.ladder() else ""


def paragraphs(*parts: str) -> str:
    return "\n\n".join(filter(None, parts))


def chapters(bodies: dict[str, str]) -> str:
    return paragraphs(*(f"## {title}\n\n{body}" for title, body in bodies.items() if body))


def page(results: Results) -> str:
    origin = results.origin
    others = [name for name in (KAFKA, BASELINE) if any(run.broker == name for run in results.runs)] or [KAFKA]

    def tables(rows: Sequence[Row]) -> str:
        return paragraphs(*(compared(results, rows, name) for name in others))

    bodies = {
        "Highwater alone": alone(results),
        "Three replicas": tables(replica_rows()),
        "What a replica costs": costs(results),
        "One node: the OpenMessaging Benchmark": paragraphs(picture(results, Path(PLOT).name), tables(omb_rows(results))),
        "One node: other loads": tables(bench_rows(results)),
    }
    intro = f"Commit {origin.commit} on {origin.processor}, {origin.machine}.\n{sampling(results)}"
    return paragraphs(intro, LEGEND, chapters(bodies), failures(results))


def report(results: Results) -> str:
    """Returns the page with what only those who measure need."""
    bodies = {
        "Inside the brokers during the soak": soaked(results),
        "The conditions of each load (100 % is one core)": details(results),
        "Where the time goes": Path(__file__).with_name("profiles.md").read_text().strip(),
    }
    return paragraphs(page(results), chapters(bodies))


def around(path: Path) -> tuple[str, str]:
    """Returns the text of a page before and after its figures."""
    before, _, rest = path.read_text().partition(BEGIN)
    _, end, after = rest.partition(END)
    if not end:
        raise SystemExit(f"{path} needs the lines {BEGIN} and {END}")
    return before + BEGIN, END + after


def publish(root: Path, trial_root: Path, results: Results) -> bool:
    """Writes the figures into the pages below `root` and returns true, or into copies below `trial_root` if they are too few."""
    if objections := results.objections():
        print(f"These figures may not be published, so the pages go to {trial_root}:", *objections, sep="\n- ", file=sys.stderr)
    out = trial_root if objections else root
    (out / PAGE).parent.mkdir(parents=True, exist_ok=True)
    results = Results(results.origin, [run for run in results.runs if run.broker != BASELINE])
    before, after = around(root / PAGE)
    (out / PAGE).write_text(f"{before}\n\n{page(results)}\n\n{after}")
    if results.ladder():
        (out / PLOT).write_text(plot.draw(results, NAMES))
    return not objections
