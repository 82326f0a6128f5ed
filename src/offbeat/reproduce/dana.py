"""DANA: which methods still train well with momentum when there are many workers."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import product
from statistics import fmean
from typing import TYPE_CHECKING, Any, ClassVar

from ..core.descent import SGD
from ..core.method import Method
from ..core.problem import Problem
from ..core.rates import with_rate
from ..core.schedule import MultiStep, Warmup
from ..experiment import Grid, Key
from ..methods import ASGD, DCASGD, LWP, NAGASGD, AllReduce, DanaDC, DanaGA, DanaSlim, DanaZero, MultiASGD
from ..simulator.speed import Gamma
from ..tasks import Cifar10, MnistMLP
from .study import (
    Finding,
    Outcome,
    Scale,
    Study,
    as_they_are,
    by_workers,
    each,
    enough,
    over_seeds,
    percent,
    ratio,
    runs,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DECAY = 1e-4
WARMUP = 5 / 160
"""The share of a run in which the learning rate rises: 5 of 160 epochs."""
METHODS: dict[str, Method] = {
    "NAG-ASGD": NAGASGD(weight_decay=DECAY),
    "Multi-ASGD": MultiASGD(weight_decay=DECAY),
    "LWP": LWP(weight_decay=DECAY),
    "DC-ASGD": DCASGD(weight_decay=DECAY, momentum=0.9),
    "DANA-Zero": DanaZero(weight_decay=DECAY),
    "DANA-Slim": DanaSlim(weight_decay=DECAY),
    "DANA-DC": DanaDC(weight_decay=DECAY),
    "DANA-GA": DanaGA(weight_decay=DECAY),
    "SSGD": AllReduce(SGD(momentum=0.9, nesterov=True, weight_decay=DECAY)),
}
ALONE = METHODS["NAG-ASGD"]
"""With one worker this is SGD with Nesterov momentum."""
ONE, PLAIN = "one worker", "ASGD, no momentum"
UNEVEN, LONGER = ", uneven machines", ", four times as long"
DECISIVE = (1, 16, 32)
"""Numbers of workers that have several seeds at laptop scale."""
GAPS = (PLAIN, "NAG-ASGD", "Multi-ASGD", "DANA-Zero")
"""Methods whose gaps are compared."""


def at_rate(method: Method, lr: float, gradients: int, workers: int, warmup: float = WARMUP) -> Method:
    """``method`` with the learning rate of the authors' programs: it rises from ``lr / workers`` to ``lr`` in the first
    share ``warmup`` of the run, is a tenth of ``lr`` from one half on, and a hundredth from three quarters on."""
    steps = method.horizon(gradients, workers)
    rise = Warmup(max(1, round(warmup * steps)), start=1 / workers)
    return with_rate(method, lr * (rise * MultiStep((steps // 2, 3 * steps // 4))))


def timed(
    methods: dict[str, Method],
    task: Problem,
    workers: int,
    seeds: Sequence[int],
    gradients: int,
    lr: float = 0.1,
    **settings: Any,
) -> Grid:
    """A grid of ``methods``, by label, each with `at_rate`. ``settings`` are other fields of the grid."""
    rated = {label: at_rate(method, lr, gradients, workers) for label, method in methods.items()}
    return as_they_are(rated, task, workers, seeds, gradients, **settings)


def accuracies(results: dict[Key, Outcome]) -> list[Finding]:
    """The rows of all methods, with labels that name their figure."""
    return [row._replace(label=f"{row.label}: test accuracy") for row in over_seeds(results, "accuracy")]


def draw_accuracy(axes: Any, rows: Sequence[Finding], labels: Collection[str]) -> None:
    """Draw the accuracy of some methods over the number of workers, and that of one worker."""
    from ..report import FAINT

    rows = percent(rows)
    by_workers(axes, [row for row in rows if row.label in labels], 10.0, ylabel="final test accuracy, %", ylim=(0, 103))
    one = next(row.mean for row in rows if row.label == ONE)
    axes.axhline(one, color=FAINT, lw=1, ls=(0, (4, 3)))
    axes.annotate(ONE, (0.01, one), xycoords=("axes fraction", "data"), xytext=(0, 4), textcoords="offset points")


class Dana(Study):
    name = "dana"
    paper = (
        "Hakimi, Barkai, Gabel, Schuster, 'Taming Momentum in a Distributed Asynchronous Environment', arXiv:1907.11612"
    )
    claim = (
        "asynchronous training with momentum gets worse as workers are added; DANA outperforms earlier methods, with "
        "up to 64 workers"
    )
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": "MNIST, a perceptron with batch normalisation, batches of 128, 16,000 gradients in all, learning "
        "rate 0.1, Nesterov momentum 0.9; further seeds are run only with 1, 16 and 32 workers",
        "paper": "CIFAR-10, ResNet-20, batches of 128, 160 epochs, learning rate 0.1, Nesterov momentum 0.9",
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        task, gradients = (MnistMLP(), 16_000) if scale == "laptop" else (Cifar10(), 62_560)
        many = (4, 8, 16, 24, 32, 64) if scale == "laptop" else (4, 8, 12, 16, 20, 24, 28, 32, 64)

        def grid(methods: dict[str, Method], workers: int, lr: float = 0.1, long: int = 1, **settings: Any) -> Grid:
            several = enough(scale, seeds, workers in DECISIVE)
            return timed(methods, task, workers, several, long * gradients, lr, **settings)

        def chosen(suffix: str, *names: str) -> dict[str, Method]:
            return {name + suffix: METHODS[name] for name in names}

        uneven = chosen(UNEVEN, "NAG-ASGD", "DANA-Zero", "SSGD")
        more: list[Grid] = []
        if scale == "laptop":
            slowly = at_rate(METHODS["DANA-Zero"], 0.1, gradients, 64, warmup=0.5)
            more = [
                *(grid(chosen(LONGER, "DANA-Zero"), workers, long=4) for workers in (32, 64)),
                as_they_are({"DANA-Zero, warm-up over half of the run": slowly}, task, 64, seeds[:1], gradients),
            ]
        return [
            grid({ONE: ALONE}, 1),
            *(grid(METHODS, workers) for workers in many),
            grid({PLAIN: ASGD(weight_decay=DECAY)}, 16),
            *(grid(uneven, workers, speed=Gamma(machine_cv=0.6)) for workers in (16, 32)),
            *(grid(chosen(f", rate {lr}", "DANA-Zero"), n, lr) for n, lr in ((32, 0.05), (64, 0.05), (64, 0.025))),
            *more,
        ]

    def rows(self, results: dict[Key, Outcome]) -> list[Finding]:
        gaps = {key: o for key, o in results.items() if key.workers == 16 and key.label in GAPS}
        sooner = [
            ratio(
                f"DANA-Zero{suffix}: throughput relative to SSGD",
                workers,
                each(results, f"SSGD{suffix}", workers, "seconds"),
                each(results, f"DANA-Zero{suffix}", workers, "seconds"),
            )
            for workers, suffix in product((16, 32), ("", UNEVEN))
        ]
        mean_gaps = [row._replace(label=f"{row.label}: mean gap") for row in over_seeds(gaps, "mean_gap")]
        return [*accuracies(results), *mean_gaps, *sooner]

    def draw(self, results: dict[Key, Outcome]) -> Figure:
        from ..report import canvas, label_ends, styles

        figure = canvas(13, 4.8)
        final, gaps = figure.subplots(1, 2, width_ratios=(1.4, 1))
        draw_accuracy(final, over_seeds(results, "accuracy"), METHODS)
        looks = styles([*METHODS, PLAIN])
        ends: dict[str, tuple[float, float]] = {}
        for label in GAPS:
            curves = [outcome.curves["gap"] for outcome in runs(results, label, 16) if not outcome.failure]
            mean = [fmean(values) for values in zip(*curves, strict=True)] or [math.nan]
            gaps.plot(range(len(mean)), mean, color=looks[label].color, lw=1.6)
            if math.isfinite(mean[-1]):
                ends[label] = len(mean) - 1, mean[-1]
        gaps.set(yscale="log" if ends else "linear", xlabel="part of the run, %", ylabel="gap with 16 workers")
        label_ends(gaps, ends, looks)
        return figure


class DanaOnCifar(Study):
    name = "dana-cifar"
    paper = Dana.paper
    claim = "on CIFAR-10, DANA still trains with a number of workers at which a single momentum at the server fails"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": "CIFAR-10, a convolutional network of 25,114 parameters, batches of 128, 8,000 gradients in all, "
        "learning rate 0.1, Nesterov momentum 0.9",
        "paper": Dana.setting["paper"],
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        task, gradients = (Cifar10("convnet"), 8_000) if scale == "laptop" else (Cifar10(), 62_560)
        methods = {name: METHODS[name] for name in ("NAG-ASGD", "DANA-Zero", "DANA-DC")}
        slower = {"DANA-Zero, rate 0.025": METHODS["DANA-Zero"]}
        return [
            timed({ONE: ALONE}, task, 1, seeds, gradients),
            *(timed(methods, task, workers, seeds, gradients) for workers in (8, 16, 32)),
            *(timed(slower, task, workers, seeds, gradients, 0.025) for workers in (16, 32)),
        ]

    def rows(self, results: dict[Key, Outcome]) -> list[Finding]:
        return accuracies(results)

    def draw(self, results: dict[Key, Outcome]) -> Figure:
        from ..report import canvas

        figure, rows = canvas(9, 4.4), over_seeds(results, "accuracy")
        draw_accuracy(figure.subplots(), rows, {row.label for row in rows} - {ONE})
        return figure
