"""The comparison of methods on a user's script: how each row compares with the script alone."""

import math
import statistics
from collections.abc import Mapping
from typing import Any, NamedTuple

from .cells import ALONE, Cell, Curve, Key
from .comparison import NEEDED, Comparison, ComparisonRow, as_written_now
from .scores import Score
from .script_run import CRASHED, REFUSED

UNFINISHED = CRASHED, REFUSED
"""The failures of cells that are tried again when a comparison goes on. Any other one is a result."""
UNSHOWN = {"digest": "of another version of the script", "arguments": "with other arguments for the script"}
"""The settings that are only digests, and what a difference in each means."""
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


def score_of(row: ComparisonRow) -> float:
    """The mean score of a row; nan if one of its runs has failed, or has no finite score."""
    score = row.mean.get("score", math.nan)
    return score if math.isfinite(score) and not row.failed else math.nan


def curve_of(row: ComparisonRow) -> Curve:
    """The mean of the curves of a row, as far as they have scores at the same steps."""
    first, *others = (dict(cell.curve) for cell in row.cells)
    steps = [step for step in first if all(step in other for other in others)]
    return [(step, statistics.fmean(curve[step] for curve in (first, *others))) for step in steps]


class Payoff(NamedTuple):
    """How a row compares with the script alone."""

    step: int | None  # at which that first did as well; None if it never did, or if that is not known
    bound: float  # of the speed-up; nan: unknown
    verdict: str


class ScriptComparison(Comparison):
    """The comparison of methods on a script. It also has rows of the script alone, and one for each gain."""

    _KIND = "script"
    _NEEDED = (*NEEDED, "script", "name", "gains", "score")
    _SHARED = (
        "script",
        "is_trainer",
        "pattern",
        "is_higher_better",
        "adapts",
        "gradients",
        "speed",
        "network",
        "faults",
    )

    @property
    def score(self) -> Score | None:
        """The figure by which the runs are compared. It is None until the script has run alone."""
        return Score(**self.header["score"]) if self.header["score"] else None

    @property
    def main_figure(self) -> str:
        return "score"

    @property
    def _is_higher_better(self) -> bool:
        return self.score is not None and self.score.is_higher_better

    @property
    def keys(self) -> list[Key]:
        """All cells that it is to have, in order. The first is the script alone, as it is."""
        header = self.header
        rows = [(ALONE, 1, gain) for gain in dict.fromkeys([1.0, *header["gains"]])]
        rows += [(label, n, gain) for label in header["methods"] for n in header["workers"] for gain in header["gains"]]
        return [Key(label, workers, seed, gain) for label, workers, gain in rows for seed in header["seeds"]]

    @property
    def missing(self) -> list[Key]:
        done = {cell.key for cell in self.cells if cell.failure not in UNFINISHED}
        return [key for key in self.keys if key not in done]

    def _figures_of(self, cell: Cell, done: Mapping[Key, Cell]) -> dict[str, float]:
        return cell.figures

    def _difference(self, stored: Mapping[str, Any]) -> str:
        """Methods, workers, gains and seeds may differ, so that they can be added to a comparison."""
        found = [super()._difference(stored)]
        found += [
            f"a comparison {meaning}" for name, meaning in UNSHOWN.items() if stored.get(name) != self.header[name]
        ]
        for label, text in self.header["methods"].items():
            if (theirs := stored.get("methods", {}).get(label, text)) != text and as_written_now(theirs) != text:
                found.append(f"a comparison in which {label} has other settings")
        return next(filter(None, found), "")

    def at_best_gains(self) -> list[ComparisonRow]:
        """For each method and number of workers, the row with the best gain, or its first one if all have failed."""
        groups: dict[tuple[str, int], list[ComparisonRow]] = {}
        for row in self.rows():
            groups.setdefault((row.label, row.workers), []).append(row)
        return [self.best(rows) or rows[0] for rows in groups.values()]

    @property
    def alone(self) -> ComparisonRow | None:
        """The script alone at its best gain, with which all other rows are compared."""
        return self.best([row for row in self.rows() if row.label == ALONE])

    def payoff(self, row: ComparisonRow) -> Payoff:
        alone, score = self.alone, self.score
        scores = [math.nan if cell.failure else cell.figures.get("score", math.nan) for cell in row.cells]
        if failed := [
            cell.failure or "No score"
            for cell, value in zip(row.cells, scores, strict=True)
            if not math.isfinite(value)
        ]:
            count = f" in {len(failed)} of {len(row.cells)} runs" if len(row.cells) > 1 else ""
            return Payoff(None, math.nan, f"{failed[0].lower()}{count}")
        if alone is None or score is None or row.label == ALONE:
            return Payoff(None, math.nan, "")
        curve, is_sooner = curve_of(alone), row.mean["seconds"] < alone.mean["seconds"]
        step = next((step for step, value in curve if score.is_as_good(value, score_of(row))), None)
        if step is None and not score.is_as_good(score_of(alone), score_of(row)):
            return Payoff(None, math.nan, "better than alone" if is_sooner else f"better, but {NO_FASTER}")
        if step is None or len(curve) < 2:
            return Payoff(None, math.nan, "" if is_sooner else NO_FASTER)
        bound = step * row.mean["lone_step"] / row.mean["seconds"]
        return Payoff(step, bound, NO_FASTER if round(bound, 1) <= 1 else "")

    def table(self) -> list[list[str]]:
        """The rows as text, the titles first. A spread over the seeds follows a plus-minus sign."""
        title = "score" if self.score is None else self.score.title
        lines = [["method", "workers", "gain", title, "simulated seconds", "alone as good at step", "speed-up", ""]]
        for row in self.rows():
            step, bound, verdict = self.payoff(row)
            figures = ["-", "-"] if math.isnan(score_of(row)) else _figure_texts(row)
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
        notes = [str(self.score), *([ONE_SCORE] if len(curve_of(alone)) < 2 else [])]
        notes += [UPPER_BOUND.format(tuned)] if any(self.payoff(row).step for row in self.rows()) else []
        return notes + ([] if tuned or self.header.get("adapts") is not False else [AS_IT_IS])

    def explanations(self) -> list[str]:
        """What has happened in the first failed run of each row, and each warning of any run, once."""
        failed = [next((cell for cell in row.cells if cell.message), None) for row in self.rows()]
        said = {cell.message: cell for cell in reversed(failed) if cell is not None}
        texts = [f"{cell.key}: {message}" for message, cell in reversed(said.items())]
        return texts + list(dict.fromkeys(text for cell in self.cells for text in cell.warnings))


def _figure_texts(row: ComparisonRow) -> list[str]:
    """The score of a row, with its spread, and its simulated seconds."""
    spread, seconds = f" ± {row.spread['score']:.2g}" if "score" in row.spread else "", row.mean["seconds"]
    return [f"{score_of(row):#.4g}".rstrip(".") + spread, f"{seconds:,.0f}" if seconds >= 100 else f"{seconds:,.4g}"]
