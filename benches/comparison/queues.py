"""A share group on one node of Highwater and of Kafka, with the same client, in alternating runs."""

import contextlib
import json
import select
import statistics
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .brokers import Brokers, Highwater, Kafka, fetch_kafka
from .setting import RunError, Setting
from .table import line, number, text_of

SOURCE = Path(__file__).resolve().parent.parent / "queues"
# With the default limits, 2,000 locks and 500 records a fetch, Kafka keeps four workers of a partition busy.
WORKERS, PARTITIONS = 16, 4
BACKLOG, RATE = 1_000_000, 1000
Figures = dict[str, float]


@dataclass
class Contender:
    brokers: Brokers
    client: subprocess.Popen[str]

    def ask(self, command: str, count: int = 0) -> Figures:
        assert self.client.stdin and self.client.stdout
        print(command, count, RATE, file=self.client.stdin, flush=True)
        is_ready = select.select([self.client.stdout], [], [], self.brokers.setting.patience(20))[0]
        if not is_ready or not (answer := self.client.stdout.readline()):
            raise RunError(f"the client of {type(self.brokers).__name__} has no result for `{command}`")
        return dict(json.loads(answer))

    def first(self) -> Figures:
        return self.ask("first")

    def backlog(self) -> Figures:
        count = self.brokers.setting.scaled(BACKLOG)
        self.ask("fill", count)
        self.brokers.settle()
        before = self.brokers.cpu_seconds() - self.brokers.compiler_seconds()
        seconds = self.ask("drain")["drain"]
        return {"rate": count / seconds, "cpu": (self.brokers.cpu_seconds() - self.brokers.compiler_seconds() - before) / count}

    def trickle(self) -> Figures:
        return self.ask("trickle", int(RATE * self.brokers.setting.seconds))


def measure(
    setting: Setting,
    both: Sequence[Contender],
    load: Callable[[Contender], Figures],
    practices: int,
    *,
    is_compared: bool = True,
    **labels: str,
) -> None:
    """Prints a row of medians for each figure that has a label. The first runs let the JVM compile, and are thrown away."""

    def run(contender: Contender) -> Figures:
        contender.brokers.settle()
        return load(contender)

    for contender in both:
        for _ in range(practices if contender.brokers.needs_practice else 1):
            run(contender)
    rounds = [[run(contender) for contender in both] for _ in range(setting.rounds)]
    for figure, label in labels.items():
        ours, theirs = (statistics.median(pair[side][figure] for pair in rounds) for side in (0, 1))
        more, less = (ours, theirs) if figure == "rate" else (theirs, ours)
        kafka = [text_of(figure, theirs), f"**{number(more / less, 2)}**" if less else ""] if is_compared else ["", ""]
        print(line(label, text_of(figure, ours), *kafka), flush=True)


def compare(setting: Setting, target: Path) -> None:
    """Prints Markdown rows whose last cell is Highwater's advantage. Neither broker flushes."""
    program = target / "queues-client"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", program, "."], cwd=SOURCE, check=True)
    with contextlib.ExitStack() as stack:
        both = []
        for brokers in (Highwater(setting, 1, setting.node), Kafka(setting, 1, fetch_kafka(target))):
            stack.callback(brokers.stop)
            brokers.start(probe=[str(setting.node), "topic", "list", *brokers.target()])
            words = [str(program), brokers.clients[0], str(WORKERS), str(PARTITIONS), *brokers.durability("replicated")]
            client = stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
            stack.callback(client.kill)
            both.append(Contender(brokers, client))
        print("| load | Highwater | Kafka | ratio |\n|---|---|---|---|")
        # Kafka assigns partitions with a later heartbeat, so its figure would be the heartbeat interval.
        measure(setting, both, Contender.first, 1, is_compared=False, first="from subscribing to the first record")
        for contender in both:
            contender.ask("join")
        backlog = f"{WORKERS} workers, a backlog in {PARTITIONS} partitions"
        measure(setting, both, Contender.backlog, 3, rate=backlog, cpu="the broker's CPU time for each of those records")
        trickle = f"from produce to delivery at {RATE:,} records/s"
        measure(setting, both, Contender.trickle, 5, p50=f"{trickle}, p50", p99=f"{trickle}, p99")
