"""Tests SparseLoCo's claim that it reaches DiLoCo's loss with far fewer bytes, counted in both directions.

We know SparseLoCo from its authors' code, and HeLoCo from its abstract and code. Only DiLoCo's outer step is tuned.
Messages take no time, and all workers have the same kind of data.
"""

import math
from collections.abc import Sequence
from itertools import product
from typing import TYPE_CHECKING, ClassVar

from ..core.descent import AdamW
from ..core.method import Local, Method
from ..core.problem import Problem
from ..core.schedule import Cosine, Warmup
from ..experiment import Cell, Grid, Key
from ..methods import AsyncLocalSGD, DiLoCo, HeLoCo, LookAhead, SparseBins, SparseLoCo
from ..simulator.cluster import Crashes, Straggler
from ..tasks import TinyShakespeare, WikiText103
from .study import Finding, Scale, Study, as_they_are, each, finding, over_seeds, ratio

if TYPE_CHECKING:
    from matplotlib.figure import Figure

TASKS: dict[Scale, Problem] = {
    "laptop": TinyShakespeare(dim=64, layers=2, context=64, batch=16),
    "paper": WikiText103(),
}
WORKERS = 4, 8
PERIOD = 15
KEPT = 128, 64, 32, 16
"""Numbers that SparseLoCo sends of each 4,096."""
DENSE, BY_THE_CLOCK = "DiLoCo", "SparseLoCo by the clock"
SLOW, CRASHES = ", one slow", ", crashes"
BYTES = "wire_megabytes"


def inner(scale: Scale, steps: int) -> AdamW:
    """The inner rule of a learner that takes ``steps`` steps."""
    lr = 0.004 if scale == "laptop" else 0.001
    return AdamW(lr * Warmup(max(1, steps // 20)) * Cosine(steps, floor=0.1))


def sparse(keep: int) -> str:
    return f"SparseLoCo, {keep} of 4,096"


def dense(rule: AdamW) -> DiLoCo:
    """DiLoCo with the best of five outer steps at laptop scale, with 4 learners and seed 0."""
    return DiLoCo(Local(rule), period=PERIOD, outer_lr=0.7, outer_momentum=0.6)


class Sparse(Study):
    """Compares SparseLoCo at four levels of sparsity with DiLoCo, and both with a slow worker and with crashes."""

    name = "sparse"
    minutes = 25
    data = ("tinyshakespeare",)
    paper = "Sarfi et al., 'Communication Efficient LLM Pre-training with SparseLoCo', arXiv:2508.15706"
    claim = "learners that exchange only the largest numbers of their moves, in two bits, reach the loss of DiLoCo"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": "Tiny Shakespeare, a transformer of two blocks and 0.1 million parameters, AdamW with learning rate "
        "0.004, 3,000 gradients in all, an exchange every 15 steps; 4 and 8 equal learners, and 4 of which one is four "
        "times slower, or each crashes once in 200 gradients on average",
        "paper": "the same with WikiText-103, learning rate 0.001 and 40,000 gradients",
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        gradients, grids = 3000 if scale == "laptop" else 40_000, []
        for n in WORKERS:
            rule = inner(scale, gradients // n)
            lineup: dict[str, Method] = {DENSE: dense(rule)}
            lineup |= {sparse(k): SparseLoCo(rule, period=PERIOD, code=SparseBins(k)) for k in KEPT}
            grids.append(as_they_are(lineup, TASKS[scale], n, seeds, gradients))

        n = WORKERS[0]
        rule = inner(scale, gradients // n)
        shared = inner(scale, gradients)  # its schedule counts the gradients of all learners
        for suffix, fault in (SLOW, Straggler(0, 4.0)), (CRASHES, Crashes(1 / 200, 20.0)):
            lineup = {DENSE: dense(rule), BY_THE_CLOCK: SparseLoCo(rule, period=PERIOD, seconds=PERIOD)}
            if suffix == SLOW:
                lineup |= {
                    kind.__name__: kind(rule=shared, period=PERIOD) for kind in (AsyncLocalSGD, LookAhead, HeLoCo)
                }
            labelled = {label + suffix: method for label, method in lineup.items()}
            grids.append(as_they_are(labelled, TASKS[scale], n, seeds, gradients, faults=(fault,)))
        return grids

    def rows(self, results: dict[Key, Cell]) -> list[Finding]:
        rows = over_seeds(results, "loss")
        for label, n in product(map(sparse, KEPT), WORKERS):
            pairs = zip(each(results, label, n, "loss"), each(results, DENSE, n, "loss"), strict=True)
            saved = each(results, DENSE, n, BYTES), each(results, label, n, BYTES)
            rows.append(finding(f"{label}: loss above DiLoCo's", n, "loss", (ours - theirs for ours, theirs in pairs)))
            rows.append(ratio(f"{label}: times fewer bytes than DiLoCo", n, *saved))
        for label in (method + suffix for suffix in (SLOW, CRASHES) for method in (DENSE, BY_THE_CLOCK)):
            for of in "seconds", BYTES:
                rows.append(
                    finding(f"{label}: {of.replace('_', ' ')}", WORKERS[0], of, each(results, label, WORKERS[0], of))
                )
        return rows

    def draw(self, results: dict[Key, Cell]) -> Figure:
        from ..report import canvas, styles

        curves = {"SparseLoCo": list(map(sparse, KEPT)), DENSE: [DENSE]}
        figure, looks = canvas(11, 4.4), styles(curves)
        panels = figure.subplots(1, len(WORKERS), sharey=True)
        for axes, n in zip(panels, WORKERS, strict=True):
            for name, labels in curves.items():
                means = [[finding(at, n, of, each(results, at, n, of)).mean for of in (BYTES, "loss")] for at in labels]
                if points := [point for point in means if all(map(math.isfinite, point))]:
                    look = looks[name]
                    axes.plot(*zip(*points, strict=True), color=look.color, marker=look.marker, lw=1.8, label=name)
            axes.grid(axis="y")
            axes.set(xscale="log", xlabel="megabytes in both directions", title=f"{n} equal learners")
        panels[0].set_ylabel("final test loss")
        if panels[0].lines:
            figure.legend(handles=panels[0].lines, loc="outside right center", frameon=False)
        return figure
