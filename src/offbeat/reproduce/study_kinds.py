"""The base classes of the two kinds of study of the papers.

A `PaperStudy` tests a paper's claims fairly: with controls, equal tuning, and computed verdicts. A `CurveStudy` shows
learning curves for each paper, and gives no verdicts.
"""

from __future__ import annotations  # `inspect.signature` would fail on names that only type checkers import

import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import permutations
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from ..experiment import Cell, Grid
from ..tasks import TimeOnly
from .arms import ONE, Arm, Outcomes, lasting_seconds, trials_of
from .study import PAPERS, Finding, Study, finding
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


if TYPE_CHECKING:
    from matplotlib.figure import Figure


class Panel(NamedTuple):
    """One plot of a `CurveStudy`, with a learning curve for each arm. The first arm is the paper's own method."""

    paper: str
    """A name in `PAPERS`."""
    arms: Sequence[Arm]
    figure: str = "accuracy"
    is_by_time: bool = False
    """Whether the curves are drawn over simulated time, and not over epochs."""

    @property
    def title(self) -> str:
        return f"{PAPERS[self.paper].title}, {self.arms[0].workers} workers"


class CurveStudy(Study):
    """A study that plots learning curves. Its record has the curves, so that they can be redrawn."""

    caption: ClassVar[str]
    """What the picture says about itself."""

    @abstractmethod
    def panels(self, results: Outcomes) -> list[Panel]:
        """The panels, with the settings that the ``results`` so far have chosen."""

    @abstractmethod
    def epochs(self, arm: Arm) -> float:
        """The passes over the training set that all workers of an arm make together."""

    def arms(self, results: Outcomes) -> list[Arm]:
        """The arms of all panels, each once."""
        return list({(arm.label, arm.workers): arm for panel in self.panels(results) for arm in panel.arms}.values())

    def search_of(self, arm: Arm) -> Arm:
        """The arm whose runs choose the settings of ``arm``."""
        return arm

    def further(self, results: Outcomes, seeds: Sequence[int]) -> list[Grid]:
        return [grid for arm in self.arms(results) for grid in arm.missing(results, seeds)]

    def rows(self, results: Outcomes) -> list[Finding]:
        return [found(arm, results, "accuracy") for arm in self.arms(results)]

    def trials(self, results: Outcomes) -> list[dict[str, Any]]:
        return trials_of(map(self.search_of, self.arms(results)), results)

    def table(self, results: Outcomes) -> list[list[str]]:
        lines: dict[tuple[str, str, str], list[str]] = {}
        for panel in self.panels(results):
            for arm in panel.arms:
                cell = PAPERS[panel.paper].title, arm.label, str(arm.workers)
                accuracy = found(arm, results, "accuracy").text("collapsed")
                losses = [found(arm, results, name)._replace(failed=0).text() for name in ("loss", "train_loss")]
                lines.pop(cell, None)  # a control stands once, after all panels of its paper
                lines[cell] = [*cell, self.search_of(arm).choice(results), accuracy, *losses]
        titles = ["paper", "method", "workers", "learning rate", "test accuracy", "test loss", "training loss"]
        return [titles, *lines.values()]

    def curves(self, results: Outcomes) -> list[dict[str, Any]]:
        return [
            {
                "paper": panel.paper,
                "title": panel.title,
                "x": "simulated seconds" if panel.is_by_time else "epochs",
                "y": panel.figure,
                "lines": [self._line(panel, arm, run) for arm in panel.arms for run in arm.outcomes(results)],
            }
            for panel in self.panels(results)
        ]

    def _line(self, panel: Panel, arm: Arm, run: Cell) -> dict[str, Any]:
        evaluations = run.trace.evaluations
        epochs = [self.epochs(arm) * (k + 1) / arm.evaluations for k in range(len(evaluations))]
        x = [each.seconds for each in evaluations] if panel.is_by_time else epochs
        return {
            "label": arm.label,
            "failure": run.failure,
            "x": [round(value, 2) for value in x],
            "y": [round(each.figures[panel.figure], 4) for each in evaluations],
        }

    def draw(self, results: Outcomes) -> Figure:
        from .plots import draw_curves

        return draw_curves(self.curves(results), self.caption)


def found(arm: Arm, results: Outcomes, figure: str) -> Finding:
    """The final value of a figure of ``arm``, over its seeds."""
    return finding(arm.label, arm.workers, figure, arm.values(results, figure))
