"""Jin et al.: which method reaches a loss first, by number of workers, cost of messages and spread of speeds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import product
from statistics import fmean
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from ..core.descent import SGD
from ..core.method import Method
from ..experiment import Grid, Key
from ..methods import ASGD, EASGD, AllReduce, PullGossip
from ..simulator.network import Network
from ..simulator.speed import Gamma
from ..tasks import Digits
from .study import Finding, Outcome, Scale, Study, ratio, runs

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WORKERS = (4, 8, 16, 32, 64)
COSTS = (0.02, 0.06, 0.2, 0.6, 2.0)
SPREADS = {"even machines": 0.0, "uneven machines": 0.6}
GRADIENT = 0.25
"""Mean seconds of a gradient."""
PAPER_COSTS = COSTS[:3]
"""Our estimate for the paper's even machines: ResNet-18 has 46.8 MB, which take 7 to 37 ms at 56 to 10 Gbit/s, and we
assume 0.2 to 0.35 s for a gradient of 32 images on a K20X or K80."""
SIZE = 4 * 9610
"""Bytes of the model."""
GOAL = 0.12
"""The test loss to reach; it starts near 2.3."""
SYNCHRONOUS = "all-reduce"
METHODS: dict[str, dict[float, Method]] = {
    SYNCHRONOUS: {lr: AllReduce(SGD(lr)) for lr in (0.2, 0.4, 0.8)},
    "server": {lr: ASGD(lr) for lr in (0.0125, 0.025, 0.05, 0.1, 0.2)},
    "elastic": {lr: EASGD(lr) for lr in (0.1, 0.2, 0.4)},
    "gossip": {lr: PullGossip(SGD(lr)) for lr in (0.2, 0.4, 0.8)},
}
"""Each method at its candidate rates, which are a factor of 2 apart."""


class ClusterKind(NamedTuple):
    """A kind of cluster in the picture."""

    spread: str
    cost: float

    def label(self, method: str, lr: float) -> str:
        return f"{method}, rate {lr:g}, {self.spread}, messages {self.cost:g}"


class Scaling(Study):
    name = "scaling"
    paper = "Jin, Yuan, Iandola, Keutzer, 'How to scale distributed deep learning?', arXiv:1611.04581"
    claim = (
        "on up to about 32 nodes, asynchronous SGD with elastic averaging or gossip converges faster; on more, up to "
        "about 100, synchronous SGD does"
    )
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": "scikit-learn's digits, a 64-128-10 network, batches of 2, 6,000 gradients in all; the figure is the "
        f"time of all-reduce to a test loss of {GOAL}, over that of the best asynchronous method, each at its best "
        "learning rate; above 1, the asynchronous method is faster",
        "paper": "as at laptop scale",
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        return [
            Grid(
                tuple((kind.label(name, lr), m) for name, rates in METHODS.items() for lr, m in rates.items()),
                Digits(batch=2),
                WORKERS,
                tuple(seeds),
                6000,
                lr=None,
                momentum=None,
                warmup=0.0,
                evaluations=100,
                speed=Gamma(GRADIENT, 0.1, SPREADS[kind.spread]),
                network=Network(30e-6, SIZE / (kind.cost * GRADIENT)),
            )
            for kind in map(ClusterKind._make, product(SPREADS, COSTS))
        ]

    def first(self, results: dict[Key, Outcome], kind: ClusterKind, workers: int) -> Finding:
        """The fastest asynchronous method, and how many times as long all-reduce takes. A run that never reaches the
        loss has no ratio."""

        def times(method: str, lr: float) -> list[float]:
            outcomes = runs(results, kind.label(method, lr), workers)
            return [o.seconds_to("loss", GOAL) for o in outcomes]

        best = {name: min((times(name, lr) for lr in rates), key=fmean) for name, rates in METHODS.items()}
        together = best.pop(SYNCHRONOUS)
        method = min(best, key=lambda name: fmean(best[name]))
        return ratio(method, workers, together, best[method])

    def rows(self, results: dict[Key, Outcome]) -> list[Finding]:
        return [
            first._replace(label=f"{first.label}; {kind.spread}, messages {kind.cost:g}")
            for kind in map(ClusterKind._make, product(SPREADS, COSTS))
            for first in [self.first(results, kind, n) for n in WORKERS]
        ]

    def table(self, results: dict[Key, Outcome]) -> list[list[str]]:
        lines = [["cluster", *(f"{n} workers" for n in WORKERS)]]
        for kind in map(ClusterKind._make, product(SPREADS, COSTS)):
            firsts = [self.first(results, kind, n) for n in WORKERS]
            cells = [f"{first.label} {first.texts()[2]}" for first in firsts]
            lines.append([f"{kind.spread}, a message takes {kind.cost:g} steps", *cells])
        return lines

    def draw(self, results: dict[Key, Outcome]) -> Figure:
        from matplotlib.colors import LinearSegmentedColormap, TwoSlopeNorm
        from matplotlib.patches import Rectangle

        from ..report import COLOURS, PAPER, canvas

        figure = canvas(11.5, 4.6)
        late, soon = COLOURS[1], COLOURS[0]
        colours = LinearSegmentedColormap.from_list("ahead", [late, PAPER, soon])
        for axes, spread in zip(figure.subplots(1, len(SPREADS), sharey=True), SPREADS, strict=True):
            first = [[self.first(results, ClusterKind(spread, cost), n) for cost in COSTS] for n in WORKERS]
            ahead = [[math.log2(f.mean) if f.values else 0.0 for f in row] for row in first]
            axes.imshow(ahead, cmap=colours, norm=TwoSlopeNorm(0, -2, 2), origin="lower", aspect="auto")
            for i, row in enumerate(first):
                for j, f in enumerate(row):
                    text = f"{f.label}\n{f.mean:.2g}" if f.values else "none"
                    axes.text(j, i, text, ha="center", va="center", fontsize=9)
            axes.set(title=spread, xlabel="time of a message / time of a gradient")
            axes.set_xticks(range(len(COSTS)), [f"{cost:g}" for cost in COSTS])
            axes.set_yticks(range(len(WORKERS)), map(str, WORKERS))
        even = figure.axes[0]
        even.add_patch(
            Rectangle((-0.46, 0.54), len(PAPER_COSTS) - 0.08, len(WORKERS) - 1.08, fill=False, ls="--", lw=1.4)
        )
        even.set(ylabel="workers", title="even machines (dashed: the paper's cluster, by our estimate)")
        figure.suptitle(
            "The best asynchronous method, and how much sooner than all-reduce it is there (below 1: later)",
            fontsize=11,
        )
        return figure
