"""The automatic choice beside all-reduce and a tuned grid, when only the recipe of one worker is given."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from ..auto.choice import Automatic
from ..core.descent import SGD, AdamW, Rule
from ..core.method import Local, Method
from ..core.problem import Problem
from ..core.server_optimizer import ServerOptimizer
from ..experiment import Grid, Key
from ..methods import AllReduce, DanaGA, DiLoCo, LocalSGD
from ..simulator.faults import Crashes, Fault, Straggler
from ..simulator.network import Network
from ..tasks import Cifar10, MnistMLP, TinyShakespeare
from .study import Finding, Outcome, Scale, Study, as_they_are, finding, ratio, runs

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class Recipe(NamedTuple):
    """What a user has for one worker, and the numbers of workers that are tried."""

    task: Problem
    parameters: int
    rule: Rule
    workers: tuple[int, ...]


MOMENTUM = SGD(0.05, momentum=0.9, weight_decay=1e-4)
PLAYS = TinyShakespeare(dim=32, layers=1, context=16, batch=8, eval_windows=400)
RECIPES = {
    "MNIST": Recipe(MnistMLP(batch=32), 59_594, MOMENTUM, (4, 16, 64, 100)),
    "Shakespeare": Recipe(PLAYS, 15_360, AdamW(0.003, weight_decay=0.1), (4, 16, 64)),
    "CIFAR-10": Recipe(Cifar10("convnet", batch=16, eval_images=500), 25_114, MOMENTUM, (4, 16)),
}
CLUSTERS = ("even", "uneven", "spot", "slow links")
AUTO, LOCKSTEP = "automatic", "all-reduce"
STEPS = 100
"""Gradients of a run for each worker, with at least those of 12 workers."""
GOAL_AT = 0.5
"""The goal is the lowest loss of all-reduce on even machines in this share of its run."""


def candidates(rule: Rule, cluster: str) -> dict[str, Method]:
    """The automatic choice, all-reduce, and three methods that one would try by hand on this cluster."""
    grid: dict[str, Method]
    if cluster == "slow links":
        grid = {f"rounds of {seconds} s": LocalSGD(Local(rule), seconds=seconds) for seconds in (15, 60)}
        grid["DiLoCo, 15 s"] = DiLoCo(Local(rule), seconds=15, outer_lr=0.7, outer_momentum=0.8)
    else:
        grid = {f"DANA-GA, gain {gain:g}": ServerOptimizer(DanaGA(), rule, gain=gain) for gain in (1.0, 0.25)}
        grid["rounds of 8 s"] = LocalSGD(Local(rule), seconds=8)
    return {AUTO: Automatic(rule), LOCKSTEP: AllReduce(rule), **grid}


def faults_of(cluster: str, workers: int) -> tuple[Fault, ...]:
    if cluster == "uneven":
        return tuple(Straggler(worker, 4.0) for worker in range(0, workers, 4))
    return (Crashes(1 / 200, 20.0),) if cluster == "spot" else ()


def cells() -> Iterator[tuple[str, str, int]]:
    """Each task, cluster and number of workers."""
    for (name, recipe), cluster in product(RECIPES.items(), CLUSTERS):
        yield from ((name, cluster, n) for n in recipe.workers)


class AutoStudy(Study):
    name = "auto"
    paper = "our own: a recipe for one worker should keep working with many, on any cluster"
    claim = (
        "the automatic choice never fails, reaches a loss at most 1.25 times later than the best of a tuned grid, at "
        "most 1.1 times later than all-reduce on even machines, and 2.5 times sooner on uneven ones and slow links"
    )
    setting: ClassVar[dict[Scale, str]] = dict.fromkeys(
        ("laptop", "paper"),
        "MNIST (a perceptron with batch norm) and CIFAR-10 (three convolutions) with momentum SGD, Tiny Shakespeare "
        f"with AdamW; {STEPS} gradients for each worker and at least {12 * STEPS:,}, ten times as many at the scale of "
        "a paper. A gradient takes 1 s and the model 2 ms on a link. Uneven: each fourth worker is four times slower. "
        "Spot: one gradient of 200 ends in a crash of 20 s. Slow links: the model takes 5 s. The goal is the test loss "
        "of all-reduce on even machines after half of its run",
    )

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        grids = []
        for name, cluster, n in cells():
            task, parameters, rule, _ = RECIPES[name]
            network = Network(bandwidth=4 * parameters / (5.0 if cluster == "slow links" else 0.002))
            methods = {f"{name}, {cluster}: {label}": method for label, method in candidates(rule, cluster).items()}
            gradients = STEPS * max(12, n) * (1 if scale == "laptop" else 10)
            settings = {"evaluations": 25, "network": network, "faults": faults_of(cluster, n)}
            grids.append(as_they_are(methods, task, n, seeds, gradients, **settings))
        return grids

    def rows(self, results: dict[Key, Outcome]) -> list[Finding]:
        later, sooner, failed = [], [], Counter[int]()
        for name, cluster, n in cells():
            times = seconds_to_goal(results, name, cluster, n)
            best = [min(seed) for seed in zip(*(t for label, t in times.items() if label != AUTO), strict=True)]
            later.append(ratio(f"{name}, {cluster}: times later than the best", n, times[AUTO], best))
            sooner.append(ratio(f"{name}, {cluster}: times sooner than all-reduce", n, times[LOCKSTEP], times[AUTO]))
            outcomes = runs(results, f"{name}, {cluster}: {AUTO}", n)
            failed[n] += sum(bool(one.failure) or "failed" in one.figures for one in outcomes)
        return [*later, *sooner, *(finding("automatic runs that fail", n, "count", [k]) for n, k in failed.items())]

    def draw(self, results: dict[Key, Outcome]) -> Figure:
        from ..report import COLOURS, FAINT, PAPER, canvas

        figure = canvas(10, 3.6)
        looks: dict[str, dict[str, Any]] = {
            AUTO: {"color": COLOURS[1], "ms": 7, "zorder": 3},
            LOCKSTEP: {"color": COLOURS[0], "mfc": PAPER, "ms": 7},
        }
        for axes, cluster in zip(figure.subplots(1, len(CLUSTERS), sharex=True, sharey=True), CLUSTERS, strict=True):
            mine = [(name, n) for name, where, n in cells() if where == cluster]
            for y, (name, n) in enumerate(mine):
                times = {label: seeds[0] for label, seeds in seconds_to_goal(results, name, cluster, n).items()}
                for label, seconds in times.items():
                    axes.plot(seconds / min(times.values()), y, "o", **looks.get(label, {"color": FAINT, "ms": 4}))
            axes.set_yticks(range(len(mine)), [f"{name}, {n}" for name, n in mine])
            axes.set(title=cluster, xscale="log", ylim=(len(mine) - 0.5, -0.5))
            axes.set_xticks([1, 2, 4, 8], ["1", "2", "4", "8"])
            axes.minorticks_off()
            axes.grid(axis="x")
        figure.supxlabel("time to the goal over the best time (full: automatic; hollow: all-reduce; small: the grid)")
        return figure


def seconds_to_goal(results: dict[Key, Outcome], name: str, cluster: str, n: int) -> dict[str, list[float]]:
    """Virtual seconds of each candidate until its test loss is at the goal, for each seed; inf: never."""
    goals = [
        min((point["loss"] for point in one.evaluations[: round(GOAL_AT * len(one.evaluations))]), default=-math.inf)
        for one in runs(results, f"{name}, even: {LOCKSTEP}", n)
    ]
    return {
        label: [
            one.seconds_to("loss", goal)
            for one, goal in zip(runs(results, f"{name}, {cluster}: {label}", n), goals, strict=True)
        ]
        for label in candidates(RECIPES[name].rule, cluster)
    }
