"""The saved runs, and the rules for what may be compared."""

import json
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ..rounds import Sample

OURS, KAFKA, BASELINE, MACHINE = "highwater", "kafka", "baseline", "machine"
# The load of a run that stands for a failure of its section.
FAILED = "failed"
# In a shorter run, a few stalls decide the p99. Fewer rounds have no median that one bad round cannot move.
PUBLISHED_SECONDS_MIN, PUBLISHED_ROUNDS_MIN = 30, 3
HELD_SHARE = 0.98
BEHIND_SECONDS_MAX = 1
# A JIT compiler has settled when it takes less than this part of a core.
COMPILER_CORES_MAX = 0.05
# More is better for these figures, and less for all others.
RATES = ("rate", "consumed")


def is_held(sample: Sample) -> bool:
    """Whether no request failed, and the producer, the consumer and the neighbour kept up with what was offered."""
    if sample.get("errors") or sample.get("neighbour behind"):
        return False
    if not (offered := sample.get("offered")):
        return True
    reached = min(sample[figure] for figure in RATES if figure in sample)
    return reached >= HELD_SHARE * offered and sample.get("behind", 0) <= BEHIND_SECONDS_MAX * offered


def values(samples: Sequence[Sample], figure: str) -> list[float]:
    return [sample[figure] for sample in samples if figure in sample]


def median(samples: Sequence[Sample], figure: str) -> float | None:
    return statistics.median(found) if (found := values(samples, figure)) else None


def ratio(ours: Sequence[Sample], theirs: Sequence[Sample], figure: str) -> float | None:
    """Returns how many times better our median is, unless a round missed its rate or only found a lower bound."""
    if any(not is_held(sample) or sample.get("at least") for sample in (*ours, *theirs)):
        return None
    own, other = median(ours, figure), median(theirs, figure)
    if not (own and other):
        return None
    return own / other if figure in RATES else other / own


@dataclass(frozen=True)
class Origin:
    """What was measured, where and how. Only runs of equal origins are put together."""

    commit: str = field(compare=False)
    binary: str  # The hash of `highwater`.
    processor: str
    machine: str
    seconds: float
    bulk_rate: int
    is_trial: bool  # Warm-ups were cut short.


@dataclass(frozen=True)
class Run:
    section: str
    load: str
    broker: str
    sample: Sample


@dataclass
class Results:
    origin: Origin
    runs: list[Run] = field(default_factory=list)

    @staticmethod
    def read(file: Path) -> "Results":
        saved = json.loads(file.read_text())
        return Results(Origin(**saved["origin"]), [Run(**run) for run in saved["runs"]])

    def save(self, file: Path) -> None:
        partial = file.with_suffix(".partial")
        partial.write_text(json.dumps(asdict(self), indent=1))
        partial.replace(file)

    def samples(self, section: str, load: str, broker: str) -> list[Sample]:
        return [run.sample for run in self.runs if (run.section, run.load, run.broker) == (section, load, broker)]

    def forget(self, section: str, broker: str) -> None:
        self.runs = [run for run in self.runs if (run.section, run.broker) != (section, broker)]

    def rounds(self, section: str, broker: str) -> int:
        """Returns how many rounds have measured all loads of a section. A ladder may end at another step in each round."""
        loads = Counter(run.load for run in self.runs if (run.section, run.broker) == (section, broker))
        return min((count for load, count in loads.items() if load != FAILED and not load.isdigit()), default=0)

    def objections(self) -> list[str]:
        """Returns why these results may not be published, if there is a reason."""
        soaks = [run.sample["seconds"] for run in self.runs if run.section == "soak" and "seconds" in run.sample]
        found = ["warm-ups were cut short"] if self.origin.is_trial else []
        if (seconds := round(min([self.origin.seconds, *soaks]), 1)) < PUBLISHED_SECONDS_MIN:
            found.append(f"runs last {seconds:g} s and need {PUBLISHED_SECONDS_MIN} s")
        for section, broker in dict.fromkeys((run.section, run.broker) for run in self.runs if run.broker != BASELINE and run.load != FAILED):
            if (rounds := self.rounds(section, broker)) < PUBLISHED_ROUNDS_MIN:
                found.append(f"`{section}` has {rounds} of {PUBLISHED_ROUNDS_MIN} rounds on {broker}; --add measures more")
        return found

    def ladder(self) -> list[int]:
        """Returns the rates of the OpenMessaging Benchmark that any broker was offered."""
        return sorted({int(run.load) for run in self.runs if run.section == "omb-ladder" and run.load.isdigit()})
