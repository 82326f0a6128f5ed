"""The key and the result of a *cell*, which is one run of a comparison on a task or on a script."""

import hashlib
import re
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from ..trace import Trace
from .summaries import WATCHDOG

ALONE = "alone"
"""The label of a script as it runs on one machine."""

Curve = list[tuple[int, float]]
"""Scores, each with the steps that the script had taken."""


class Key(NamedTuple):
    """Identifies a cell of a comparison, by the label of its method, its number of workers and its seed."""

    label: str
    workers: int
    seed: int
    gain: float = 1.0
    """The factor for a script's learning rate."""

    def __str__(self) -> str:
        workers = [] if self.label == ALONE else [f"{self.workers} worker{'s' if self.workers > 1 else ''}"]
        gain = [] if self.gain == 1 else [f"gain {self.gain:g}"]
        return ", ".join([self.label, *workers, *gain, f"seed {self.seed}"])


@dataclass(frozen=True)
class Cell:
    """The result of one run of a grid: one method, with one number of workers and one seed."""

    key: Key
    figures: dict[str, float]
    """For a task: `Run.summary`, or nothing if it failed. For a script: its ``score`` and simulated ``seconds``."""
    failure: str
    """The name of the `Failure` that ended it; empty if none did."""
    message: str
    """The message of the failure."""
    trace: Trace
    """All events; of a failed run, those until the failure."""
    curve: Curve = field(default_factory=list)
    """The scores of a script during its run."""
    warnings: list[str] = field(default_factory=list)
    """What offbeat has warned of in the run of a script."""
    file: str = field(default="", compare=False)
    """The path of its trace in the comparison's folder, if it was read from there, or a script has written it there."""

    @property
    def shown_failure(self) -> str:
        """The name of the failure for tables and messages. A run that is stored with `WATCHDOG` is called diverged."""
        return "Diverged" if self.failure == WATCHDOG else self.failure


def digest(text: str) -> str:
    """A hash of eight characters, to distinguish labels that are equal after they have been shortened."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:8]


def stems_of(labels: Collection[str]) -> dict[str, str]:
    """Map each label to a text that is safe in a file name, and is unique even on a file system that ignores case."""
    plain = {label: re.sub(r"[^\w.=-]+", "_", label).strip("_")[:100] for label in labels}
    uses = Counter(stem.casefold() for stem in plain.values())
    return {
        label: stem if uses[stem.casefold()] == 1 and len(stem.encode()) <= 200 else f"{stem[:40]}+{digest(label)}"
        for label, stem in plain.items()
    }
