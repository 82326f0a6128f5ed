"""How a comparison judges the runs of a script: by its evaluations, by lines of its output, or by its training loss."""

import math
import re
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch

from .cells import Curve
from .script_run import OUTPUT, ScriptResult, is_own_line

NUMBER = re.compile(r"(?<![\w.])[-+]?(?:(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?|nan\b|inf\b)", re.IGNORECASE)
COLOUR = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
POINTS = 1000
"""The most points in the curve of a training loss."""
NO_LOSS = (
    "the script reports neither an evaluation nor a loss, so its runs cannot be compared. Pass the loss to its step, as "
    'in replica.step(loss), or name a number that it prints, as in --score "accuracy (\\S+)"'
)


@dataclass(frozen=True)
class Score:
    """The figure by which the runs of a script are compared."""

    source: Literal["evaluation", "output", "loss"]
    name: str  # of the evaluation's metric, or the pattern of the lines
    is_higher_better: bool = False

    @classmethod
    def of(cls, alone: ScriptResult, pattern: str | None, is_higher_better: bool) -> Score:
        """The score for a script that has this result ``alone``, with the user's flags."""
        if pattern is not None:
            return cls("output", pattern, is_higher_better)
        if alone.status.score:
            return cls("evaluation", alone.status.score, alone.status.is_higher_better)
        return cls("loss", "training loss")

    @property
    def title(self) -> str:
        return "score" if self.source == "output" else self.name

    def __str__(self) -> str:
        what = {
            "evaluation": f"{self.name} of the program's last evaluation",
            "output": f"the number in the last line of output that matches {self.name}",
            "loss": "the training loss over the last tenth of the steps, since the script has no evaluation that offbeat "
            "knows of (see --score)",
        }
        return f"The score is {what[self.source]}. {'Higher' if self.is_higher_better else 'Lower'} is better."

    def is_as_good(self, value: float, other: float) -> bool:
        return value >= other if self.is_higher_better else value <= other

    def curve(self, result: ScriptResult, folder: Path) -> Curve:
        """The scores of the run in ``folder``; none if it has none."""
        if self.source == "evaluation":
            return [(e.gradients, e.figures[self.name]) for e in result.trace.evaluations if self.name in e.figures]
        return list(self._printed(result, folder)) if self.source == "output" else _losses(result)

    def lack(self, folder: Path) -> str:
        """The message for a run in ``folder`` that has no `curve`."""
        if self.source == "output":
            return f"--score {self.name}: no line of {folder / OUTPUT} has that, with a number in it or after it"
        return NO_LOSS if self.source == "loss" else f"it has not evaluated {self.name}"

    def _printed(self, result: ScriptResult, folder: Path) -> Iterator[tuple[int, float]]:
        pattern, marks = re.compile(self.name), result.status.output
        sizes = [size for size, _ in marks]
        for found in re.finditer(rb"[^\r\n]+", (folder / OUTPUT).read_bytes()):
            line = COLOUR.sub("", found[0].decode("utf-8", "replace"))
            if not is_own_line(line) and (value := number_in(line, pattern)) is not None:
                mark = bisect_left(sizes, found.end())
                yield marks[mark][1] if mark < len(marks) else result.status.steps, value


def number_in(line: str, pattern: re.Pattern[str]) -> float | None:
    """The number that ``pattern`` finds in a ``line``: in its first group, or else at the end of its match, or after it."""
    if (match := pattern.search(line)) is None:
        return None
    if pattern.groups:
        number = NUMBER.search(match[1] or "")
    else:
        number = next((each for each in NUMBER.finditer(line) if each.end() >= match.end()), None)
    return None if number is None else float(number[0])


def _losses(result: ScriptResult) -> Curve:
    """The mean training loss over a tenth of the run, at each step. Steps that were skipped have none."""
    loss = result.trace.column("loss").double()
    is_known = loss.isfinite()
    sums, counts = (torch.cat([t.new_zeros(1), t.cumsum(0)]) for t in (loss.where(is_known, 0.0), is_known.double()))
    ends = torch.arange(len(loss), 0, -math.ceil(max(1, len(loss)) / POINTS)).flip(0)
    starts = (ends - max(1, len(loss) // 10)).clamp(min=0)
    means = (sums[ends] - sums[starts]) / (counts[ends] - counts[starts])
    return [(step, mean) for step, mean in zip(ends.tolist(), means.tolist(), strict=True) if math.isfinite(mean)]
