"""The results of comparing methods on a user's script: its cells, its table, and the file that holds them."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from .._base import formats
from .._base.files import replace_text
from .._base.json import dumps
from .comparison import explaining_damage
from .scores import Curve, Score

FILE = "comparison.json"
ALONE = "alone"
"""The label of the script as it runs on one machine."""
NO_FASTER = "no faster than one machine"
UPPER_BOUND = (
    "The speed-up is only an upper bound. It takes the step at which the script alone{} first did as well, but there its "
    "learning rate had not decayed yet, so a shorter run would get there sooner."
)
AS_IT_IS = (
    "All methods have the settings of the script. Most do better if these are adapted, as they are without --no-adapt."
)
ONE_SCORE = (
    "The script has a score only at its end, so the step at which it first did as well alone is not known. To see that, "
    "let it evaluate during the training too."
)


class ScriptKey(NamedTuple):
    """The place of a cell in the comparison of a script."""

    label: str
    workers: int
    gain: float
    seed: int

    def __str__(self) -> str:
        parts = [self.label, *([f"{self.workers} worker{'s' * (self.workers > 1)}"] if self.label != ALONE else [])]
        return ", ".join(parts + [f"gain {self.gain:g}"] * (self.gain != 1) + [f"seed {self.seed}"] * (self.seed != 0))


@dataclass(frozen=True)
class ScriptCell:
    """The result of one run of a script."""

    key: ScriptKey
    folder: str  # within that of the comparison; it has the run's trace, its output and its files
    curve: Curve
    seconds: float  # simulated
    lone_step: float  # seconds of a step on the fastest machine of its cluster
    failure: str = ""
    message: str = ""
    warnings: Sequence[str] = ()

    @property
    def score(self) -> float:
        """nan for a run that has failed."""
        return self.curve[-1][1] if self.curve and not self.failure else math.nan


class ScriptRow(NamedTuple):
    """The cells of one method with one number of workers and one gain, over all seeds."""

    label: str
    workers: int
    gain: float
    cells: list[ScriptCell]

    @property
    def score(self) -> float:
        """The mean; nan if a run has failed."""
        return math.fsum(cell.score for cell in self.cells if math.isfinite(cell.score)) / self._whole

    @property
    def seconds(self) -> float:
        return math.fsum(cell.seconds for cell in self.cells if math.isfinite(cell.score)) / self._whole

    @property
    def _whole(self) -> float:
        return len(self.cells) if all(math.isfinite(cell.score) for cell in self.cells) else math.nan

    @property
    def curve(self) -> Curve:
        """The mean of the cells' curves, as far as they have scores at the same steps."""
        first, *others = (dict(cell.curve) for cell in self.cells)
        steps = [step for step in first if all(step in other for other in others)]
        return [(step, statistics.fmean(curve[step] for curve in (first, *others))) for step in steps]

    def __str__(self) -> str:
        return str(ScriptKey(self.label, self.workers, self.gain, 0))


class Payoff(NamedTuple):
    """How a row compares with the script alone."""

    step: int | None  # at which that first did as well; None if it never did, or if that is not known
    bound: float  # of the speed-up; nan: unknown
    verdict: str


@dataclass
class ScriptComparison:
    """The comparison of methods on a script. ``header`` has its settings, and ``score`` is None until a cell has run."""

    header: dict[str, Any]
    score: Score | None = None
    cells: list[ScriptCell] = field(default_factory=list)

    @property
    def keys(self) -> list[ScriptKey]:
        """All cells that it is to have, in order. The first is the script alone, as it is."""
        header = self.header
        rows = [(ALONE, 1, gain) for gain in dict.fromkeys([1.0, *header["gains"]])]
        rows += [(label, n, gain) for label in header["methods"] for n in header["workers"] for gain in header["gains"]]
        return [ScriptKey(*row, seed) for row in rows for seed in header["seeds"]]

    def rows(self) -> list[ScriptRow]:
        done, rows = {cell.key: cell for cell in self.cells}, dict[tuple[str, int, float], list[ScriptCell]]()
        for key in filter(done.__contains__, self.keys):
            rows.setdefault(key[:3], []).append(done[key])
        return [ScriptRow(*place, cells) for place, cells in rows.items()]

    def best(self, rows: Sequence[ScriptRow]) -> ScriptRow | None:
        """The one of ``rows`` with the best score; None if all have failed."""
        choose = max if self.score is not None and self.score.is_higher_better else min
        return choose((row for row in rows if math.isfinite(row.score)), key=lambda row: row.score, default=None)

    def at_best_gains(self) -> list[ScriptRow]:
        """For each method and number of workers, the row with the best gain, or its first one if all have failed."""
        groups: dict[tuple[str, int], list[ScriptRow]] = {}
        for row in self.rows():
            groups.setdefault((row.label, row.workers), []).append(row)
        return [self.best(rows) or rows[0] for rows in groups.values()]

    @property
    def alone(self) -> ScriptRow | None:
        """The script alone at its best gain, with which all other rows are compared."""
        return self.best([row for row in self.rows() if row.label == ALONE])

    def payoff(self, row: ScriptRow) -> Payoff:
        alone, score = self.alone, self.score
        if failed := [cell.failure or "No score" for cell in row.cells if not math.isfinite(cell.score)]:
            count = f" in {len(failed)} of {len(row.cells)} runs" if len(row.cells) > 1 else ""
            return Payoff(None, math.nan, f"{failed[0].lower()}{count}")
        if alone is None or score is None or row.label == ALONE:
            return Payoff(None, math.nan, "")
        curve = alone.curve
        step = next((step for step, value in curve if score.is_as_good(value, row.score)), None)
        if step is None and not score.is_as_good(alone.score, row.score):
            is_sooner = row.seconds < alone.seconds
            return Payoff(None, math.nan, "better than alone" if is_sooner else f"better, but {NO_FASTER}")
        if step is None or len(curve) < 2:
            return Payoff(None, math.nan, "" if row.seconds < alone.seconds else NO_FASTER)
        bound = step * statistics.fmean(cell.lone_step for cell in row.cells) / row.seconds
        return Payoff(step, bound, NO_FASTER if round(bound, 1) <= 1 else "")

    def table(self) -> list[list[str]]:
        """The rows as text, the titles first. A spread over the seeds follows a plus-minus sign."""
        title = "score" if self.score is None else self.score.title
        lines = [["method", "workers", "gain", title, "simulated seconds", "alone as good at step", "speed-up", ""]]
        for row in self.rows():
            step, bound, verdict = self.payoff(row)
            figures = ["-", "-"] if math.isnan(row.score) else [_score_text(row), f"{row.seconds:,.4g}"]
            figures[1] = f"{row.seconds:,.0f}" if row.seconds >= 100 else figures[1]
            known = ["", ""] if step is None else [f"{step:,}", f"at most {bound:.1f}"]
            lines.append([row.label, str(row.workers), f"{row.gain:g}", *figures, *known, verdict])
        has_gains = any(row.gain != 1 for row in self.rows())
        shown = [k for k, column in enumerate(zip(*lines, strict=True)) if any(column[1:]) and (k != 2 or has_gains)]
        return [[line[k] for k in shown] for line in lines]

    def notes(self) -> list[str]:
        """What a reader of the `table` must know."""
        if self.score is None or (alone := self.alone) is None:
            return []
        tuned = f", at its best gain of {alone.gain:g}," if len({1.0, *self.header["gains"]}) > 1 else ""
        notes = [str(self.score), *([ONE_SCORE] if len(alone.curve) < 2 else [])]
        notes += [UPPER_BOUND.format(tuned)] if any(self.payoff(row).step for row in self.rows()) else []
        return notes + ([] if tuned or self.header.get("adapts") is not False else [AS_IT_IS])

    def explanations(self) -> list[str]:
        """What has happened in the first failed run of each row, and each warning of any run, once."""
        failed = [next((cell for cell in row.cells if cell.message), None) for row in self.rows()]
        said = {cell.message: cell for cell in reversed(failed) if cell is not None}
        texts = [f"{cell.key}: {message}" for message, cell in reversed(said.items())]
        return texts + list(dict.fromkeys(text for cell in self.cells for text in cell.warnings))

    def write(self, folder: Path) -> None:
        """Write the `FILE`. An interruption leaves the previous one."""
        cells = [asdict(cell) | {"key": cell.key._asdict()} for cell in self.cells]
        score = None if self.score is None else asdict(self.score)
        content = {"format": formats.SCRIPT_COMPARISON, **self.header, "score": score, "cells": cells}
        replace_text(folder / FILE, dumps(content))

    @classmethod
    def read(cls, folder: Path) -> ScriptComparison | None:
        """The comparison in ``folder``; None if it has none of a script. Raises ``ValueError`` if it is damaged."""
        path = folder / FILE
        with explaining_damage(path):
            header: Any = json.loads(path.read_text("utf-8")) if path.is_file() else {"format": ""}
            is_earlier = (found := header.pop("format")) in formats.EARLIER_SCRIPT_COMPARISONS
            if not (is_earlier or formats.check(found, formats.SCRIPT_COMPARISON, str(path))):
                return None
            score, cells = header.pop("score"), [_cell(**entry) for entry in header.pop("cells")]
            comparison = cls(header, score and Score(**score), cells)
            comparison.rows()
        return comparison


def _cell(key: dict[str, Any], curve: list[list[Any]], seconds: float | None, **rest: Any) -> ScriptCell:
    """A cell from its entries in a file, which has null for a number that is not finite."""
    points = [(step, math.nan if value is None else value) for step, value in curve]
    return ScriptCell(ScriptKey(**key), curve=points, seconds=math.nan if seconds is None else seconds, **rest)


def _score_text(row: ScriptRow) -> str:
    spread = f" ± {statistics.stdev(cell.score for cell in row.cells):.2g}" if len(row.cells) > 1 else ""
    return f"{row.score:#.4g}".rstrip(".") + spread
