"""Scores the runs of a script, so that a comparison can rank them.

A `Score` comes from the script's evaluations, from its training loss, or from a number that it prints. `ScoreReader`
finds that number by the pattern of ``--score``, and reads either all of it or nothing.
"""

import math
import re
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch

from .cells import Curve
from .printed import ScoreReader, Unreadable, value_of, without_colours
from .script_run import OUTPUT, ScriptResult, is_own_line

POINTS = 1000
"""The most points in the curve of a training loss."""
NO_LOSS = (
    "the script reports neither an evaluation nor a loss, so its runs cannot be compared. Name a number that it prints, as "
    'in --score "accuracy (\\S+)". A script with a replica can also pass the loss to its step'
)


class NoScore(ValueError):
    """A run has no score. The message says why, and what to change."""


@dataclass(frozen=True)
class Score:
    """The metric that ranks the runs of a script, and how to read it. It judges the model that the script keeps."""

    source: Literal["evaluation", "output", "loss"]
    name: str  # of the evaluation's metric, or the pattern of the lines
    is_higher_better: bool = False
    keeps_best: bool | None = False  # whether the program keeps its best model; None: the last counts in any case

    @classmethod
    def of(cls, alone: ScriptResult, pattern: str | None, is_higher_better: bool) -> Score:
        """Choose the score from the result of the script ``alone``, or from the user's ``--score`` pattern."""
        if pattern is not None:
            return cls("output", pattern, is_higher_better)
        if (status := alone.status).score:
            return cls("evaluation", status.score, status.is_higher_better, status.kept is not None)
        return cls("loss", "training loss")

    @property
    def title(self) -> str:
        """The name for a column or an axis. That of a pattern is its last words before the number."""
        if self.source != "output":
            return self.name
        text = re.sub(r"\\s[*+]?|\\([^\w(])", lambda match: match[1] or " ", self.name).partition("(")[0]
        text = re.sub(r"\\\w|\[[^]]*]|\{[\d,]*}|\.?[*+?]|\|", "\n", text)
        names = re.findall(r"[^\W\d_][\w@/ -]*", text)
        return names[-1].strip(" -/") if names and len(names[-1]) <= 30 else "score"

    def __str__(self) -> str:
        what = {
            "evaluation": f"{self.name} of the "
            + ("best checkpoint, which the program keeps" if self.keeps_best else "program's last evaluation"),
            "output": f"the best number in the lines of output that match {self.name}"
            if self.keeps_best
            else f"the number in the last line of output that matches {self.name}",
            "loss": "the training loss over the last tenth of the steps, since the script has no evaluation that offbeat "
            "knows of (see --score)",
        }
        return f"The score is {what[self.source]}. {'Higher' if self.is_higher_better else 'Lower'} is better."

    def is_as_good(self, value: float, other: float) -> bool:
        return value >= other if self.is_higher_better else value <= other

    def best(self, values: Iterable[float]) -> float:
        """The best of the finite ``values``; nan if there is none."""
        return (max if self.is_higher_better else min)(filter(math.isfinite, values), default=math.nan)

    def read(self, result: ScriptResult, folder: Path) -> tuple[Curve, float]:
        """Return the curve of scores of the run in ``folder``, and its final score. Raises `NoScore`."""
        status = result.status
        if self.source == "evaluation":
            kept = status.kept if status.score == self.name and self.keeps_best is not None else None
            evaluations = result.trace.evaluations[: None if kept is None else status.kept_among]
            if curve := [(e.gradients, e.figures[self.name]) for e in evaluations if self.name in e.figures]:
                return curve, curve[-1][1] if kept is None else kept
            raise NoScore(f"it has not evaluated {self.name}")
        if curve := self._printed(result, folder / OUTPUT) if self.source == "output" else _losses(result):
            return curve, curve[-1][1]
        raise NoScore(NO_LOSS)

    def _printed(self, result: ScriptResult, file: Path) -> Curve:
        reader, marks, curve = ScoreReader(self.name), result.status.output, Curve()
        sizes, lacking = [size for size, _ in marks], f"no line of {file} matches"
        for found in re.finditer(rb"[^\r\n]+", content := file.read_bytes()):
            line = without_colours(found[0].decode("utf-8", "replace"))
            try:
                if is_own_line(line) or (text := reader.find(line)) is None:
                    continue
                value = value_of(text)
            except Unreadable as error:
                number = content.count(b"\n", 0, found.start()) + 1
                raise NoScore(f"the score is unreadable: in line {number} of {file}, {error}") from None
            if value is None:
                lacking = f"the last line that matches in {file} has {text or 'no number'} in its place"
            else:
                mark, lacking = bisect_left(sizes, found.end()), ""
                curve.append((marks[mark][1] if mark < len(marks) else result.status.steps, value))
        if lacking:
            raise NoScore(
                f"the score is missing: --score is {self.name}, and {lacking}. Give a pattern that "
                "matches only the lines with the score"
            )
        return curve


def _losses(result: ScriptResult) -> Curve:
    """The mean training loss over a tenth of the run, at each step. Steps that were skipped have none."""
    loss = result.trace.column("loss").double()
    is_known = loss.isfinite()
    sums, counts = (torch.cat([t.new_zeros(1), t.cumsum(0)]) for t in (loss.where(is_known, 0.0), is_known.double()))
    ends = torch.arange(len(loss), 0, -math.ceil(max(1, len(loss)) / POINTS)).flip(0)
    starts = (ends - max(1, len(loss) // 10)).clamp(min=0)
    means = (sums[ends] - sums[starts]) / (counts[ends] - counts[starts])
    return [(step, mean) for step, mean in zip(ends.tolist(), means.tolist(), strict=True) if math.isfinite(mean)]
