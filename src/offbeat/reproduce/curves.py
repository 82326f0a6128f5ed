"""The base class of studies that show learning curves for each paper, and give no verdicts."""

from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from ..experiment import Cell, Grid
from .arms import Arm, Outcomes, trials_of
from .study import PAPERS, Finding, Study, finding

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
