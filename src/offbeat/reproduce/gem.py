"""Two studies of GEM (Gradient Energy Matching).

`Gem` tests whether it stays stable with 100 workers, and generalises better than the momentum SGD that it matches.
`GemFigures` repeats the paper's own experiments, and shows the published numbers beside ours.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import TYPE_CHECKING, ClassVar

from ..core.descent import SGD
from ..core.method import Local, Method
from ..experiment import Cell, Grid, Key
from ..methods import (
    GEM,
    Downpour,
    StalenessAware,
)
from ..simulator.cluster import Cluster
from ..simulator.speed import Gamma
from ..tasks import Mnist
from .arms import ONE, Arm, Outcomes
from .study import Finding, Published, Scale, Study, as_they_are, by_workers, means, over_seeds, ratio, runs
from .study_kinds import TUNED, Measure, Panels, PaperStudy, learnt_loss, unless_collapsed
from .tasks import Controlled, SmallMnist
from .verdicts import Claim, Criterion

EPOCH = 60_000 // 64
"""Steps of each worker."""
LAG = "dividing by the lag"
METHODS: dict[str, Method] = {
    ONE: Local(SGD(momentum=0.9)),
    "GEM": GEM(),
    "Downpour": Downpour(),
    LAG: StalenessAware(momentum=0.0),
}
SEARCHES = {(ONE, 1): 0.0125, ("GEM", 30): 0.025, (LAG, 30): 0.8}
"""The arms that are also tuned, and the learning rate at which each search begins."""
SETTING = (
    "and as in the paper: batches of 64, one epoch for each worker, and a constant learning rate, which is 0.05 unless "
    "it is tuned. One worker runs GEM's target, SGD with momentum 0.9, for 30 epochs"
)


class Gem(PaperStudy):
    """Compares GEM with Downpour, with dividing by the lag, and with one worker that runs momentum SGD."""

    name = "gem"
    minutes = 14
    data = ("mnist",)
    paper = (
        "Hermans, Louppe, 'Gradient Energy Matching for Distributed Asynchronous Gradient Descent', arXiv:1805.08469"
    )
    claim = "GEM is stable with 100 workers, where others collapse, and generalises better than its target"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"MNIST at 8 x 8 pixels, a perceptron 64-32-32-10, {SETTING}",
        "paper": f"MNIST, the paper's convolutional network, {SETTING}",
    }
    columns: ClassVar[dict[str, Measure]] = {"training loss": unless_collapsed("train_loss")}

    def design(self) -> list[Arm]:
        task = SmallMnist(64, batch_norm=False) if self.scale == "laptop" else Controlled(Mnist())

        def arm(label: str, workers: int, epochs: int) -> Arm:
            return Arm(label, METHODS[label], task, Cluster(workers), epochs * EPOCH, 0.05, warmup=0.0, decays=())

        return [
            arm(ONE, 1, 30),
            *(arm(label, 30, 30) for label in ("GEM", LAG)),
            *(
                replace(arm(label, n, 30), label=label + TUNED, lr=lr, is_tuned=True)
                for (label, n), lr in SEARCHES.items()
            ),
            *(arm(label, 100, 100) for label in ("GEM", "Downpour")),
        ]

    def criteria(self, results: Outcomes) -> list[Claim]:
        def losses(label: str, workers: int) -> list[float]:
            return self.arms[label, workers].values(results, learnt_loss)

        stable = Criterion("test loss of GEM: 100 workers / 30", losses("GEM", 100), losses("GEM", 30), 1.25)
        claims = [
            Claim("GEM is stable with 100 workers", [stable]),
            Claim("Plain asynchronous SGD collapses there", [self.ratio(results, "GEM", "Downpour", 100, bound=0.2)]),
        ]
        for ending, rates in (("", "an equal rate"), (TUNED, "tuned rates")):
            gem, one = "GEM" + ending, ONE + ending
            target = Criterion(
                f"test loss after 30 epochs: {gem} (30 workers) / {one}", losses(gem, 30), losses(one, 1)
            )
            claims += [
                Claim(f"GEM beats dividing by the lag at {rates}", [self.ratio(results, gem, LAG + ending, 30)]),
                Claim(f"GEM generalises better than its target at {rates}", [target]),
            ]
        return claims

    def panels(self, results: Outcomes) -> list[Panels]:
        return [(list(self.arms), {"test loss": learnt_loss})]


if TYPE_CHECKING:
    from matplotlib.figure import Figure

PAPER_SETTING = "as in the paper: MNIST, its convolutional network, batches of 64, one epoch for each worker, rate 0.05"
LAST = 6
"""How many of the 100 points of a loss curve are steps from 885 on. The paper's curves end with these steps."""
FIGURE_1 = {
    "GEM": {5: 0.0737, 10: 0.0538, 20: 0.0408, 30: 0.0352},
    "Downpour": {5: 0.0844, 10: 0.1310, 20: 1.3184, 30: 2.3019},
    "adaptive staleness": {5: 0.3262, 10: 0.3570, 20: 0.3868, 30: 0.4044},
}
FIGURES: dict[str, dict[str, dict[int, float]]] = {
    "1d": FIGURE_1,
    "6": {"GEM, rate 0.1": {5: 0.071, 10: 0.058, 20: 0.037}, "Downpour, rate 0.1": {5: 0.857, 20: 2.30}},
    "8": {"GEM, kappa 2": {5: 0.0465}, "GEM, kappa 3": {5: 0.0565}, "GEM, kappa 4": {5: 2.30}},
}
"""The last training loss. Figure 8 does not say its number of workers; with kappa 1 it has the loss of 5."""
SHARED, TOTAL, GOAL = "GEM, 256 images in flight", 256, 0.2
SECONDS = {1: 38.0, 2: 13.5, 4: 7.0, 8: 5.5, 16: 4.5}
"""Seconds to a training loss of 0.2 when n workers share 256 images, digitised from figure 4."""


def until(outcome: Cell) -> float:
    """Seconds until the training loss first reaches `GOAL`, to a hundredth of the run; inf: never."""
    if outcome.failure:
        return math.inf
    return next(
        (t for t, loss in zip(means(outcome, "seconds"), means(outcome, "loss"), strict=True) if loss <= GOAL), math.inf
    )


class GemFigures(Study):
    """Repeats the paper's experiments on MNIST, and compares the results with numbers read from its figures."""

    name = "gem-figures"
    minutes = 30
    data = ("mnist",)
    paper = (
        "Hermans, Louppe, 'Gradient Energy Matching for Distributed Asynchronous Gradient Descent', arXiv:1805.08469"
    )
    claim = "with GEM, more workers reach a lower loss, and 100 train stably; plain asynchronous SGD fails with 20"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"{PAPER_SETTING}; without the runs with 10 and 30 workers, and at twice the rate only with 5",
        "paper": PAPER_SETTING,
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        gem: dict[str, Method] = {"GEM": GEM(lr=0.05)}
        others = {"Downpour": Downpour(lr=0.05), "adaptive staleness": StalenessAware(lr=0.05, momentum=0.0)}
        fast = {"GEM, rate 0.1": GEM(lr=0.1), "Downpour, rate 0.1": Downpour(lr=0.1)}
        kappas: dict[str, Method] = {f"GEM, kappa {k}": GEM(lr=0.05, kappa=float(k)) for k in (2, 3, 4)}
        sets = {5: gem | others | fast | kappas, 20: gem | others, 100: gem}
        if scale == "paper":
            sets |= {10: gem | others | fast, 20: gem | others | fast, 30: gem | others}
        shared = [
            as_they_are(
                {SHARED: GEM(lr=0.05)},
                Mnist(batch=TOTAL // n),
                n,
                seeds,
                2 * 60_000 * n // TOTAL,
                speed=Gamma(1 / n),  # an image takes the same time on each worker
            )
            for n in (1, 2, 4, 8, 16)
        ]
        return [*(as_they_are(methods, Mnist(), n, seeds, n * EPOCH) for n, methods in sorted(sets.items())), *shared]

    def rows(self, results: dict[Key, Cell]) -> list[Finding]:
        published = {
            (label, n): Published(loss, f"figure {figure}, digitised")
            for figure, labels in FIGURES.items()
            for label, at in labels.items()
            for n, loss in at.items()
        }
        ends = {
            key: replace(
                outcome, figures={"last loss": math.nan if outcome.failure else fmean(means(outcome, "loss")[-LAST:])}
            )
            for key, outcome in results.items()
            if key.label != SHARED
        }
        many = {key: outcome for key, outcome in results.items() if key.workers == 100}
        accuracy = {("GEM", 100): Published(0.9938, "in the text")}
        times = {n: [until(outcome) for outcome in runs(results, SHARED, n)] for n in SECONDS}
        shared = [
            ratio(
                f"{SHARED}: time to a training loss of {GOAL}, of one worker's",
                n,
                times[n],
                times[1],
                Published(seconds / SECONDS[1], "figure 4, digitised"),
            )
            for n, seconds in SECONDS.items()
        ]
        return [*over_seeds(ends, "last loss", published), *over_seeds(many, "accuracy", accuracy), *shared]

    def draw(self, results: dict[Key, Cell]) -> Figure:
        from ..report import canvas, styles

        figure = canvas(11, 4.8)
        curves, ends = figure.subplots(1, 2, width_ratios=(1, 1.1))
        rows = [row for row in self.rows(results) if row.figure == "last loss" and row.label in FIGURE_1]
        looks = styles(FIGURE_1)
        counts = sorted({row.workers for row in rows})
        for key, outcome in results.items():
            if key.seed == 0 and key.label in FIGURE_1:
                loss = means(outcome, "loss")
                steps = [(k + 0.5) * EPOCH / len(loss) for k in range(len(loss))]
                strong = 0.35 + 0.65 * counts.index(key.workers) / (len(counts) - 1)
                curves.plot(steps, loss, color=looks[key.label].color, alpha=strong, lw=1.4)
        curves.set(yscale="log", xlabel="gradients of each worker (stronger: more workers)", ylabel="training loss")
        for label, at in FIGURE_1.items():
            ends.plot(*zip(*at.items(), strict=True), color=looks[label].color, ls=":", marker="x", alpha=0.7)
        by_workers(ends, rows, 2.3, yscale="log", ylabel="training loss at the end (dotted: published)")
        return figure
