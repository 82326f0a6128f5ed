"""Gap-Aware: whether it is better to divide gradients by their gap than by their lag."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar

from ..core.descent import Adam
from ..core.method import Local, Method
from ..core.server_optimizer import ServerOptimizer
from ..methods import (
    GapAware,
    StalenessAware,
)
from ..simulator.cluster import Cluster
from ..tasks import Cifar10
from .arms import NESTEROV, Arm, Outcomes
from .paper_study import ONE, PaperStudy
from .study import Scale
from .tasks import Controlled, Letters
from .verdicts import Claim

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WORKERS = 32
EQUAL = ", equal rate"
METHODS: dict[str, tuple[Method, float]] = {
    "gap": (GapAware(), 0.2),
    "lag": (StalenessAware(), 0.8),
    "gap without momentum": (GapAware(momentum=0.0), 1.6),
    # The second moment is that of uncorrected gradients. In `AsyncAdam`, it would cancel a steady penalty.
    "gap with Adam": (ServerOptimizer(GapAware(), Adam()), 0.04),
    "lag with Adam": (ServerOptimizer(StalenessAware(), Adam()), 0.16),
}
"""Each method, and the learning rate at which its search begins."""
SETTING = (
    f"{WORKERS} workers, momentum 0.9. The learning rate rises over a 32nd of the run, and falls to a tenth after one "
    "half and three quarters. The equal rate is 0.1, as in the programs of the authors' group"
)


class GapAwareStudy(PaperStudy):
    name = "gap-aware"
    paper = "Barkai, Hakimi, Schuster, 'Gap-Aware Mitigation of Gradient Staleness', arXiv:1909.10802"
    claim = "it is better to divide gradients by their gap than by their lag; with the gap, momentum helps"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"the next letter of Tiny Shakespeare, a perceptron of 3,721 parameters, batches of 32, {SETTING}",
        "paper": f"CIFAR-10, ResNet-20, batches of 128, 160 epochs, {SETTING}",
    }

    def design(self) -> list[Arm]:
        task, gradients = (Letters(), 16_000) if self.scale == "laptop" else (Controlled(Cifar10()), 62_560)
        tuned = [
            Arm(label, method, task, Cluster(WORKERS), gradients, lr, is_tuned=True)
            for label, (method, lr) in METHODS.items()
        ]
        equal = [replace(arm.at(0.1), label=arm.label + EQUAL) for arm in tuned if "Adam" not in arm.label]
        return [Arm(ONE, Local(NESTEROV), task, Cluster(1), gradients, 0.025, is_tuned=True), *equal, *tuned]

    def criteria(self, results: Outcomes) -> list[Claim]:
        pairs = {
            "With SGD, the gap beats the lag at an equal rate": ("gap" + EQUAL, "lag" + EQUAL),
            "With SGD, the gap beats the lag at tuned rates": ("gap", "lag"),
            "With Adam, the gap beats the lag at tuned rates": ("gap with Adam", "lag with Adam"),
            "Momentum helps at an equal rate": ("gap" + EQUAL, "gap without momentum" + EQUAL),
            "Momentum helps at tuned rates": ("gap", "gap without momentum"),
        }
        return [Claim(text, [self.ratio(results, *pair, WORKERS)]) for text, pair in pairs.items()]

    def draw(self, results: Outcomes) -> Figure:
        from ..report import canvas

        figure = canvas(9, 4.2)
        self.draw_seeds(figure.subplots(), results, list(self.arms))
        return figure
