"""The base class for testing a paper's claims fairly: with controls, equal tuning, and computed verdicts."""

from __future__ import annotations  # `inspect.signature` would fail on names that only type checkers import

import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import permutations
from typing import TYPE_CHECKING, Any, ClassVar

from ..experiment import Cell, Grid
from ..tasks import TimeOnly
from .arms import ONE, Arm, Outcomes, lasting_seconds, trials_of
from .study import Finding, Study, finding
from .verdicts import HOLDS, SEEDS, Claim, Criterion

if TYPE_CHECKING:
    from matplotlib.figure import Figure

TUNED, EQUAL = ", tuned", ", equal rate"
"""Endings of labels, for a method that has one arm with a search and one without."""
TRIVIAL = "trivial predictor"
APART = 0.99
"""A loss is clearly lower than another if their ratio is below this."""

Measure = Callable[[Cell], float]
Panels = tuple[Sequence[tuple[str, int]], dict[str, Measure]]
"""A row of a picture: arms by their label and workers, and for each of its panels a figure, by title."""


def learnt_loss(outcome: Cell) -> float:
    """The final test loss; inf if the run has collapsed, which means that it does not beat the trivial predictor."""
    figures = outcome.figures
    return figures["loss"] if figures and figures["loss"] < APART * figures["trivial_loss"] else math.inf


def unless_collapsed(figure: str) -> Measure:
    """Measures ``figure``; inf for a run that has collapsed."""
    return lambda outcome: outcome.figures[figure] if learnt_loss(outcome) < math.inf else math.inf


def seconds_to(goal: float) -> Measure:
    """Measures the time to this test loss; inf for a run that misses it, or does not end near it."""
    return lambda outcome: lasting_seconds(outcome, "loss", goal) if learnt_loss(outcome) < math.inf else math.inf


class PaperStudy(Study):
    """A study that compares arms over several seeds, and computes a verdict for each claim of a paper.

    It needs two controls: an arm with one worker and the label `ONE`, and a task that reports the loss of a trivial
    predictor. If the controls or the searches leave a doubt, all claims are undecided.
    """

    seeds = SEEDS
    first_seed = 100  # lower seeds have served to design the studies, so they cannot judge them
    columns: ClassVar[dict[str, Measure]] = {}
    """Further figures for the table, by title."""

    @abstractmethod
    def design(self) -> list[Arm]:
        """The arms at this scale."""

    @abstractmethod
    def criteria(self, results: Outcomes) -> list[Claim]:
        """The paper's claims, each with the criteria that decide it."""

    @abstractmethod
    def panels(self, results: Outcomes) -> list[Panels]:
        """The rows of the picture, which show the figures that the criteria compare."""

    @cached_property
    def arms(self) -> dict[tuple[str, int], Arm]:
        """The arms by their label and number of workers."""
        return {(arm.label, arm.workers): arm for arm in self.design()}

    def further(self, results: Outcomes, seeds: Sequence[int]) -> list[Grid]:
        return [grid for arm in self.arms.values() for grid in arm.missing(results, seeds)]

    def ratio(
        self,
        results: Outcomes,
        one: str,
        other: str,
        workers: int,
        title: str = "test loss",
        measure: Measure = learnt_loss,
        bound: float = 1.0,
    ) -> Criterion:
        """The criterion that a figure of the arm ``one`` is below ``bound`` times that of ``other``."""
        mine, theirs = (self.arms[label, workers].values(results, measure) for label in (one, other))
        return Criterion(f"{title}, {workers} workers: {one} / {other}", mine, theirs, bound)

    def claims(self, results: Outcomes) -> list[Claim]:
        doubt = self._doubt(results)
        return [claim._replace(doubt=doubt or claim.doubt) for claim in self.criteria(results)]

    def trials(self, results: Outcomes) -> list[dict[str, Any]]:
        return trials_of(self.arms.values(), results)

    def _doubt(self, results: Outcomes) -> str:
        """Why these runs can decide no claim; empty if they can."""
        alone = self.arms[ONE, 1].values(results, learnt_loss)
        if len(alone) < SEEDS:
            return f"fewer than {SEEDS} seeds"
        if math.inf in alone:
            return "one worker does not beat the trivial predictor"
        if any(arm.is_at_edge(results) for arm in self.arms.values()):
            return "a search has not found its best learning rate"
        is_telling = any(
            self.ratio(results, one.label, other.label, one.workers, bound=APART).verdict == HOLDS
            for one, other in permutations(self._learners, 2)
            if (one.cluster, one.gradients) == (other.cluster, other.gradients)
        )
        return "" if is_telling else "the task does not tell the methods apart"

    @property
    def _learners(self) -> list[Arm]:
        """The arms that train the study's task. Others only measure times."""
        return [arm for arm in self.arms.values() if not isinstance(arm.task, TimeOnly)]

    def found(self, results: Outcomes, label: str, workers: int, measure: str | Measure = "loss") -> Finding:
        """A figure of an arm over its seeds."""
        name = measure if isinstance(measure, str) else ""
        return finding(label, workers, name, self.arms[label, workers].values(results, measure))

    def trivial(self, results: Outcomes, figure: str) -> Finding:
        """The loss or the accuracy of the trivial predictor, which does not depend on the seed."""
        return finding(TRIVIAL, 0, figure, self.found(results, ONE, 1, f"trivial_{figure}").values[:1])

    def rows(self, results: Outcomes) -> list[Finding]:
        return [self.found(results, arm.label, arm.workers) for arm in self._learners]

    def table(self, results: Outcomes) -> list[list[str]]:
        titles = ["method", "workers", "steps each", "rate", "test loss", "test accuracy", "collapsed", *self.columns]
        trivial = [self.trivial(results, figure).text() for figure in ("loss", "accuracy")]
        lines = [titles, [TRIVIAL, "", "", "", *trivial, "", *("" for _ in self.columns)]]
        for arm in self._learners:
            losses = arm.values(results, learnt_loss)
            collapsed = f"{losses.count(math.inf)} of {len(losses)}" if math.inf in losses else ""
            tests = [self.found(results, arm.label, arm.workers, f).text("diverged") for f in ("loss", "accuracy")]
            more = [self.found(results, arm.label, arm.workers, m).text("missed") for m in self.columns.values()]
            steps = f"{arm.gradients // arm.workers:,}"
            lines.append([arm.label, str(arm.workers), steps, arm.choice(results), *tests, collapsed, *more])
        return lines

    def draw(self, results: Outcomes) -> Figure:
        from .plots import draw_seeds

        return draw_seeds(
            [
                {
                    title: {cell: self.arms[cell].values(results, measure) for cell in cells}
                    for title, measure in measures.items()
                }
                for cells, measures in self.panels(results)
            ]
        )
