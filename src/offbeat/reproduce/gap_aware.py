"""Tests Gap-Aware's claim that it is better to divide stale gradients by their gap than by their lag."""

from typing import ClassVar

from ..core.descent import Adam
from ..core.method import Local, Method
from ..core.server_optimizer import ServerOptimizer
from ..methods import (
    DanaGA,
    GapAware,
    GapAwareAdam,
    StalenessAware,
)
from ..simulator.cluster import Cluster
from ..tasks import Cifar10
from .arms import NESTEROV, ONE, Arm, Outcomes
from .study import Scale
from .study_kinds import EQUAL, Panels, PaperStudy, learnt_loss
from .tasks import Controlled, Letters
from .verdicts import Claim

METHODS: dict[str, tuple[Method, float]] = {
    "gap": (GapAware(), 0.2),
    "lag": (StalenessAware(), 0.4),
    "DANA-GA": (DanaGA(), 0.1),
    "gap without momentum": (GapAware(momentum=0.0), 0.8),
    # The second moment is that of uncorrected gradients. In `AsyncAdam`, it would cancel a steady penalty.
    "gap with Adam": (ServerOptimizer(GapAware(), Adam()), 0.08),
    "lag with Adam": (ServerOptimizer(StalenessAware(), Adam()), 0.16),
    "gap-aware-adam": (GapAwareAdam(), 0.005),
}
"""Each method, and the learning rate at which its search begins."""
TUNED_ARMS = {32: tuple(METHODS), 64: ("gap", "lag", "DANA-GA")}
EQUAL_ARMS = {32: ("gap", "lag", "gap without momentum"), 64: ("gap", "lag")}
"""The methods that run at tuned rates and at an equal rate, for each number of workers."""
SETTING = (
    "32 or 64 workers that compute as many gradients in total, momentum 0.9. The learning rate rises over a 32nd of the "
    "run, and falls to a tenth after one half and three quarters. It is tuned, or equal: 0.1, as in the public programs "
    "that we have read"
)


class GapAwareStudy(PaperStudy):
    """Compares the two penalties with 32 and 64 workers, at equal and at tuned learning rates."""

    name = "gap-aware"
    minutes = 11
    data = ("tinyshakespeare",)
    paper = "Barkai, Hakimi, Schuster, 'Gap-Aware Mitigation of Gradient Staleness', arXiv:1909.10802"
    claim = "it is better to divide gradients by their gap than by their lag; with the gap, momentum helps"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"the next letter of Tiny Shakespeare, a perceptron of 3,721 parameters, batches of 32, {SETTING}",
        "paper": f"CIFAR-10, ResNet-20, batches of 128, 160 epochs, {SETTING}",
    }

    def design(self) -> list[Arm]:
        task, gradients = (Letters(), 9600) if self.scale == "laptop" else (Controlled(Cifar10()), 62_560)
        arms = [Arm(ONE, Local(NESTEROV), task, Cluster(1), gradients, 0.05, is_tuned=True)]
        for n, labels in TUNED_ARMS.items():
            arms += [Arm(label + EQUAL, METHODS[label][0], task, Cluster(n), gradients, 0.1) for label in EQUAL_ARMS[n]]
            for label in labels:
                method, lr = METHODS[label]
                arms.append(Arm(label, method, task, Cluster(n), gradients, lr, is_tuned=True))
        return arms

    def criteria(self, results: Outcomes) -> list[Claim]:
        pairs = {
            "with SGD, the gap beats the lag at an equal rate": ("gap" + EQUAL, "lag" + EQUAL),
            "with SGD, the gap beats the lag at tuned rates": ("gap", "lag"),
            "DANA-GA beats the lag at tuned rates": ("DANA-GA", "lag"),
            "DANA-GA beats the gap alone at tuned rates": ("DANA-GA", "gap"),
            "with Adam, the gap beats the lag at tuned rates": ("gap with Adam", "lag with Adam"),
            "gap-aware-adam beats the lag at tuned rates": ("gap-aware-adam", "lag with Adam"),
            "momentum helps at an equal rate": ("gap" + EQUAL, "gap without momentum" + EQUAL),
            "momentum helps at tuned rates": ("gap", "gap without momentum"),
        }
        return [
            Claim(f"{n} workers: {text}", [self.ratio(results, *pair, n)])
            for n in TUNED_ARMS
            for text, pair in pairs.items()
            if all((label, n) in self.arms for label in pair)
        ]

    def panels(self, results: Outcomes) -> list[Panels]:
        return [(list(self.arms), {"test loss": learnt_loss})]
