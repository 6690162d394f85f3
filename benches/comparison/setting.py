"""What all runs of one comparison share: the programs, the folder and the time that is left."""

import math
import os
import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

# A node refuses variables that it does not know, and the caller's settings are not what is measured.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("HIGHWATER_")}


class RunError(Exception):
    """A program failed or took too long."""


def seconds_in(duration: str) -> float:
    found = re.fullmatch(r"(\d+(?:\.\d+)?)(ms|s|m)", duration)
    if not found:
        raise ValueError(f"{duration} is no duration such as 500ms, 3s or 1m")
    return float(found[1]) * {"ms": 1e-3, "s": 1, "m": 60}[found[2]]


@dataclass(frozen=True)
class Setting:
    node: Path
    bench: Path
    folder: Path
    rounds: int
    duration: str
    is_smoke: bool
    is_trial: bool  # Warm-ups are cut short, so the figures are not for publishing.
    deadline: float  # By `time.monotonic`.

    @property
    def seconds(self) -> float:
        return seconds_in(self.duration)

    def seconds_left(self) -> float:
        return self.deadline - time.monotonic()

    def patience(self, seconds: float) -> float:
        """Returns how long to wait for a step. Without a deadline, the limit only ends what hangs."""
        return seconds * 10 if self.deadline == math.inf else min(seconds, self.seconds_left())

    def scaled(self, count: int) -> int:
        return count // 100 if self.is_smoke else count

    def run(self, *command: object, seconds: float = 40, text: str | None = None, statuses: tuple[int, ...] = (0,)) -> str:
        """Returns what a command prints. `text` is its input, and `statuses` count as success."""
        words, timeout = [str(word) for word in command], self.patience(seconds)
        if timeout <= 0:
            raise RunError("no time was left")
        # Without this folder, `highwater topic` would read the caller's default context.
        environment = ENVIRONMENT | {"XDG_CONFIG_HOME": str(self.folder)}
        try:
            done = subprocess.run(
                words, input=text, capture_output=True, text=True, timeout=timeout, env=environment, check=False
            )
        except subprocess.TimeoutExpired:
            raise RunError(f"no result within {timeout:.0f} s: {' '.join(words)}") from None
        if done.returncode not in statuses:
            raise RunError(f"status {done.returncode}: {' '.join(words)}\n{(done.stderr or done.stdout)[-1500:]}")
        return done.stdout
