"""Tests the five papers on CIFAR-10, each with its own recipe as far as we know it.

At laptop scale, the network is smaller and the runs are shorter.

Jin et al. claim that the asynchronous methods lead only while the learning rate is high, so their arms also run a
*race*, in which they are compared at equal simulated times. It ends when the first of them lowers its learning rate or
ends its run. An arm's figure is its mean test loss over the second half of the race, because a single evaluation at a
high learning rate is noisy.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, ClassVar, NamedTuple, cast

from ..core.method import Local, Method
from ..core.problem import Problem
from ..experiment import Cell, Grid, Key
from ..methods import (
    EAMSGD,
    GEM,
    NAGASGD,
    AllReduce,
    DanaGA,
    DanaZero,
    Downpour,
    GapAware,
    LocalSGD,
    MultiASGD,
    PullGossip,
    PushGossip,
    SlowMo,
    StalenessAware,
)
from ..simulator.cluster import Cluster
from ..simulator.network import Network
from ..simulator.speed import Gamma
from ..tasks.cifar import TRAIN, Cifar10, Model
from ..trace import Evaluation
from .arms import NESTEROV, ONE, Arm, Outcomes, Variant
from .jin import MESSAGE, SYNCHRONOUS
from .study import PAPERS, Scale, seconds_until
from .study_kinds import CurveStudy, Panel, PaperStudy
from .tasks import HeldOut

MARGIN = 0.02
"""The share by which a loss must differ from that of all-reduce, to be ahead of it or behind it."""
GOAL = 0.7
"""A test accuracy that most arms reach early. The time to it is reported, and decides nothing."""


class Standing(NamedTuple):
    """An arm's result in the race at the high learning rate. A figure is inf if its run failed or missed the goal."""

    loss: float
    """The mean test loss over the second half of the race."""
    seconds: float
    """The time to `GOAL`."""


def at_high_rate(arm: Arm, run: Cell) -> list[Evaluation]:
    """The evaluations of ``run`` until the first fall of its learning rate; none if it has failed, even later."""
    return [] if run.failure else run.trace.evaluations[: int(arm.evaluations * min(arm.decays, default=1))]


def mean_loss(run: Sequence[Evaluation], begin: float, end: float) -> float:
    """The mean test loss between two times, with straight lines between the evaluations."""
    area = 0.0
    for before, after in pairwise(run):
        low, high = max(begin, before.seconds), min(end, after.seconds)
        if low < high:
            part = ((low + high) / 2 - before.seconds) / (after.seconds - before.seconds)
            area += (high - low) * (before.figures["loss"] + part * (after.figures["loss"] - before.figures["loss"]))
    return area / (end - begin)


def standings(runs: Mapping[str, Sequence[Evaluation]]) -> dict[str, Standing]:
    """The standing of each of ``runs``, as `at_high_rate` gives them, by its label."""
    end = min((run[-1].seconds for run in runs.values() if run), default=math.nan)
    return {
        label: Standing(mean_loss(run, end / 2, end) if run else math.inf, seconds_until(run, "accuracy", GOAL))
        for label, run in runs.items()
    }


def place(loss: float, synchronous: float) -> str:
    """Whether a ``loss`` is ahead of that of all-reduce, level with it, or behind it."""
    if loss < (1 - MARGIN) * synchronous:
        return "ahead"
    return "behind" if loss > (1 + MARGIN) * synchronous else "level"


def race_table(arms: Sequence[Arm], results: Outcomes) -> list[list[str]]:
    """The race of ``arms`` with their first seed, with the titles first. One of them is all-reduce."""
    found = standings({arm.label: at_high_rate(arm, arm.outcomes(results)[0]) for arm in arms})
    synchronous = next(each for label, each in found.items() if label.startswith(SYNCHRONOUS))
    lines = [["method", "workers", "mean test loss", "against all-reduce", f"seconds to {100 * GOAL:.0f} %"]]
    for label, each in found.items():
        loss = f"{each.loss:.3f}" if math.isfinite(each.loss) else "failed"
        seconds = f"{each.seconds:,.0f}" if math.isfinite(each.seconds) else "missed"
        against = "" if each is synchronous else place(each.loss, synchronous.loss)
        lines.append([label, str(arms[0].workers), loss, against, seconds])
    return lines


class PaperRecipe(NamedTuple):
    """The network, epochs, batch size and schedule with which a paper trains on images."""

    model: Model
    epochs: int
    batch: int
    warmup: int
    """Epochs in which the learning rate rises."""
    decays: tuple[float, ...]
    """See `Arm.decays`."""


DANA = PaperRecipe("resnet20", 160, 128, 5, (0.5, 0.75))
"""From programs that seem to come from the group that wrote DANA and Gap-Aware."""
GEMS = PaperRecipe("resnet20", 160, 64, 0, ())
"""From the paper's experiment on MNIST. It has none on CIFAR-10, so the network and the epochs are DANA's."""
SLOWMO = PaperRecipe("resnet18", 200, 128, 5, (0.5, 0.75, 0.875))
JIN = PaperRecipe("resnet18", 160, 32, 0, (0.5, 0.75))
"""From the paper's text, for ImageNet. Its rate falls twice, and we take DANA's epochs and times for that."""
TOTAL_BATCH = 256
"""The images of a step that the nodes of Jin et al. share, if there are at most 16."""

SMALL: Model = "resnet6"
EPOCHS = 60
"""The network and the epochs of all recipes at laptop scale."""
PARAMETERS: dict[Model, int] = {SMALL: 101_770, "resnet18": 11_173_962}
DECAY = 1e-4
RULE = replace(NESTEROV, weight_decay=DECAY)
BETAS = 0.4, 0.7
"""The slow momenta between which SlowMo chooses. The paper's best ones are mostly 0.4 to 0.8."""
CONTROL_SEEDS = 3
"""Runs of the single worker, whose spread shows the noise."""
PULL, PUSH, OFTEN, SELDOM = "pull gossip", "push gossip", "elastic averaging, period 1", "elastic averaging, period 10"
JINS: dict[str, Method] = {
    PULL: PullGossip(RULE, overlaps=False),
    PUSH: PushGossip(RULE, equal_weights=True),
    OFTEN: EAMSGD(beta=0.8, period=1, weight_decay=DECAY),
    SELDOM: EAMSGD(beta=0.8, period=10, weight_decay=DECAY),
    SYNCHRONOUS: AllReduce(RULE),
}
LINEUPS = {
    8: (PUSH, SELDOM, SYNCHRONOUS, PULL, OFTEN),
    16: (PUSH, SELDOM, SYNCHRONOUS),
    64: (PULL, SELDOM, SYNCHRONOUS),
}
"""The methods of Jin et al. for each number of workers. With the period 1, 64 workers would queue at the server."""
SHORT = {(PUSH, 8): 30, (SELDOM, 8): 30, (PUSH, 16): 20, (SELDOM, 16): 20, (SYNCHRONOUS, 16): 20}
"""The epochs of arms that only train at the high learning rate at laptop scale, where that paper claims a lead."""
COLLAPSED = 0.15
"""The accuracy below which a model has learnt nothing. Guessing gives 0.1."""


class CifarStudy(CurveStudy):
    """Draws learning curves on CIFAR-10 for the methods of each of the ``papers``, and for their rivals."""

    name = "cifar"
    minutes = 330
    data = ("cifar10",)
    paper = "DANA, Gap-Aware, GEM, SlowMo and Jin et al."
    claim = "the main claim of each of the five papers, on CIFAR-10 and with that paper's own recipe"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"CIFAR-10, a residual network of {PARAMETERS[SMALL]:,} parameters, {EPOCHS} epochs",
        "paper": "CIFAR-10, ResNet-20 for 160 epochs; ResNet-18 for Jin et al., and for SlowMo with 200 epochs",
    }
    caption = "CIFAR-10, with simulated workers. Each curve is one run."
    first_seed = PaperStudy.first_seed
    papers: ClassVar[tuple[str, ...]] = tuple(PAPERS)

    def panels(self, results: Outcomes) -> list[Panel]:
        one = self._arm(DANA, ONE, Local(RULE), 1)
        momenta = {"DANA": DanaZero, "Multi-ASGD": MultiASGD, "NAG-ASGD": NAGASGD}
        penalties = {"Gap-Aware": GapAware, "Staleness-Aware": StalenessAware, "DANA-GA": DanaGA}

        def with_server(methods: dict[str, Any], workers: int) -> list[Arm]:
            return [*(self._arm(DANA, label, cls(weight_decay=DECAY), workers) for label, cls in methods.items()), one]

        gem = [self._arm(GEMS, "GEM", GEM(), 32, 0.05), self._arm(GEMS, "Downpour", Downpour(), 32, 0.05)]
        panels = [
            *(Panel("dana", with_server(momenta, workers)) for workers in (16, 32)),
            Panel("gap-aware", with_server(penalties, 32)),
            Panel("gem", [*gem, one]),
            Panel("slowmo", [*(_as_chosen(arm, results) for arm in self._tuned()), one]),
            *(Panel("jin", self._on_network(workers), is_by_time=True) for workers in LINEUPS),
        ]
        return [panel for panel in panels if panel.paper in self.papers]

    def _arm(self, recipe: PaperRecipe, label: str, method: Method, workers: int, lr: float = 0.1) -> Arm:
        if self.scale == "laptop":
            recipe = recipe._replace(model=SMALL, epochs=EPOCHS)
        return Arm(
            label,
            method,
            Cifar10(recipe.model, recipe.batch),
            Cluster(workers),
            recipe.epochs * math.ceil(TRAIN / recipe.batch),
            lr,
            warmup=recipe.warmup / recipe.epochs,
            decays=recipe.decays,
            evaluations=20,
            floor=COLLAPSED,
        )

    def _tuned(self) -> list[Arm]:
        """The arms of SlowMo, whose paper tunes them, with the settings at which their searches begin."""
        if "slowmo" not in self.papers:
            return []
        workers = 16 if self.scale == "laptop" else 32
        slow = SlowMo(Local(RULE), period=12, buffering="reset")
        betas = tuple(Variant(f"beta {beta}", replace(slow, beta=beta), 0.8) for beta in BETAS)
        return [
            replace(self._arm(SLOWMO, "SlowMo", slow, workers), variants=betas),
            self._arm(SLOWMO, "local SGD", LocalSGD(Local(RULE), period=12), workers, 0.8),
            self._arm(SLOWMO, "all-reduce", AllReduce(RULE), workers, 1.6),
        ]

    def _on_network(self, workers: int) -> list[Arm]:
        """The arms of Jin et al., whose messages take time."""
        recipe = JIN._replace(batch=TOTAL_BATCH // workers) if workers <= 16 else JIN
        size = 4 * PARAMETERS[SMALL if self.scale == "laptop" else JIN.model]
        cluster = Cluster(workers, Gamma(recipe.batch / JIN.batch), network=Network(1e-4, size / MESSAGE))
        arms = []
        for label in LINEUPS[workers]:
            arm = replace(self._arm(recipe, label, JINS[label], workers), cluster=cluster)
            if self.scale == "laptop" and (epochs := SHORT.get((label, workers))):
                gradients = arm.gradients * epochs // EPOCHS
                arm = replace(arm, label=f"{label} ({epochs} epochs)", gradients=gradients, decays=(), evaluations=10)
            arms.append(arm)
        return arms

    def curves(self, results: Outcomes) -> list[dict[str, Any]]:
        """A panel of Jin et al. also has its `race_table`, as ``race``."""
        return [
            record | ({"race": race_table(panel.arms, results)} if panel.paper == "jin" else {})
            for panel, record in zip(self.panels(results), super().curves(results), strict=True)
        ]

    def remarks(self, results: Outcomes) -> list[str]:
        return [
            f"{panel['title']}, mean test loss at the high learning rate: "
            + "; ".join(f"{label} {loss}" + (place and f" ({place})") for label, _, loss, place, _ in panel["race"][1:])
            + "."
            for panel in self.curves(results)
            if "race" in panel
        ]

    def search_of(self, arm: Arm) -> Arm:
        searches = {(each.label, each.workers): _search(each) for each in self._tuned()}
        return searches.get((arm.label, arm.workers), arm)

    def further(self, results: Outcomes, seeds: Sequence[int]) -> list[Grid]:
        grids = []
        for arm in self.arms(results):
            search = self.search_of(arm)
            trials = search.missing(results, seeds[:1]) if search.is_tuned else []
            grids += trials or arm.missing(results, _seeds_of(arm, seeds))
        return grids

    def awaited(self, due: Collection[Key]) -> list[tuple[Problem, int]]:
        waiting = [arm for arm in self._tuned() if any(key.label.startswith(_search(arm).label) for key in due)]
        return [(arm.task, arm.gradients) for arm in waiting]

    def epochs(self, arm: Arm) -> float:
        return arm.gradients / math.ceil(TRAIN / cast(Cifar10, arm.task).batch)


class DanaOnCifar(CifarStudy):
    """The part of `CifarStudy` that concerns DANA."""

    name = "dana-cifar"
    minutes = 66
    paper = "DANA"
    claim = "DANA beats its rivals on CIFAR-10; these runs are a part of the study cifar"
    papers = ("dana",)


class JinOnCifar(CifarStudy):
    """The part of `CifarStudy` that concerns Jin et al."""

    name = "jin-cifar"
    minutes = 133
    paper = "Jin et al."
    claim = "gossip and elastic averaging lead with few nodes at a high rate; these runs are a part of the study cifar"
    papers = ("jin",)


def _seeds_of(arm: Arm, seeds: Sequence[int]) -> Sequence[int]:
    return range(seeds[0], seeds[0] + max(CONTROL_SEEDS, len(seeds))) if arm.label == ONE else seeds


def _search(arm: Arm) -> Arm:
    """The arm that tunes ``arm``, on the small convolutional network. It never sees the test set."""
    task = HeldOut(replace(cast(Cifar10, arm.task), model="convnet"))
    return replace(arm, label=f"{arm.label} on convnet", task=task, is_tuned=True, evaluations=1)


def _as_chosen(arm: Arm, results: Outcomes) -> Arm:
    """``arm`` with the best settings of its search so far."""
    search = _search(arm)
    return replace(arm, method=search.best(results).method, lr=search.chosen(results), variants=())
