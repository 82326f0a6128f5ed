"""Tests DANA's claim that its look-ahead lets many workers keep the momentum and the learning rate of one."""

import math
from dataclasses import replace
from typing import ClassVar

from ..core.method import Local, Method
from ..experiment import Cell
from ..methods import (
    ASGD,
    DCASGD,
    NAGASGD,
    DanaZero,
    MultiASGD,
)
from ..simulator.cluster import Cluster
from ..tasks import Cifar10, Recipe
from .arms import NESTEROV, ONE, Arm, Outcomes
from .study import Scale
from .study_kinds import TUNED, Measure, Panels, PaperStudy, learnt_loss, seconds_to, unless_collapsed
from .tasks import Controlled, SmallMnist
from .verdicts import Claim, Criterion

DECAY = 1e-4
DANA = "DANA-Zero"
PLAIN = "ASGD without momentum"
METHODS: dict[str, Method] = {
    ONE: Local(replace(NESTEROV, weight_decay=DECAY)),
    PLAIN: ASGD(weight_decay=DECAY),
    "NAG-ASGD": NAGASGD(weight_decay=DECAY),
    "Multi-ASGD": MultiASGD(weight_decay=DECAY),
    "DC-ASGD": DCASGD(weight_decay=DECAY, momentum=0.9),
    DANA: DanaZero(weight_decay=DECAY),
}
RIVALS = {16: ("NAG-ASGD", "Multi-ASGD", "DC-ASGD"), 32: ("Multi-ASGD", "DC-ASGD"), 64: ("Multi-ASGD", "DC-ASGD")}
"""The earlier methods for each number of workers. NAG-ASGD fails with 16 already."""
SEARCHES = {32: 0.025, 64: 0.0125}
"""The learning rate at which the searches of all methods begin, for each number of workers that has them."""
STEPS: dict[Scale, int] = {"laptop": 1000, "paper": 2000}
"""Steps of each worker. On CIFAR-10, programs that seem to be by the authors' group give each of 32 workers 1,955."""
WARMUPS = {1: 1955, 16: 122, 32: 61, 64: 390}
"""Steps of each worker in five epochs: of CIFAR-10, and with 64 workers of ImageNet at a total batch of 16K."""
GAPS = (PLAIN, "NAG-ASGD", DANA)
"""Methods whose gaps are compared with 8 workers, which are few enough for all of them to train."""
NEAR = 1.5
"""Speed is the time to this multiple of one worker's final test loss."""
SETTING = (
    "batches of 128, and with 64 workers of 256, which are 16K in total. As in a public program of DANA, all methods have "
    "momentum 0.9 and weight decay 0.0001, and the learning rate 0.1 unless it is tuned. It rises from the rate / "
    "workers over 122, 61 and 390 steps of each of 16, 32 and 64 workers, and falls to a tenth after one half and "
    "three quarters of the run. Gaps are measured in shorter runs of 8 workers"
)


def inverse_accuracy(outcome: Cell) -> float:
    """1 / the test accuracy, so that lower is better; inf for a run that has collapsed."""
    return 1 / outcome.figures["accuracy"] if learnt_loss(outcome) < math.inf else math.inf


class Dana(PaperStudy):
    """Compares DANA-Zero with earlier asynchronous methods and with one worker, by gap, accuracy and time to a loss."""

    name = "dana"
    minutes = 40
    data = ("mnist",)
    paper = (
        "Hakimi, Barkai, Gabel, Schuster, 'Taming Momentum in a Distributed Asynchronous Environment', arXiv:1907.11612"
    )
    claim = "DANA closes the gap that momentum opens, and outperforms earlier methods with up to 64 workers"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"MNIST at 8 x 8 pixels, a perceptron 64-32-32-10 with batch normalisation, {SETTING}",
        "paper": f"CIFAR-10, ResNet-20, {SETTING}",
    }

    def design(self) -> list[Arm]:
        def task(batch: int) -> Recipe:
            return SmallMnist(batch) if self.scale == "laptop" else Controlled(Cifar10(batch=batch))

        def arm(label: str, n: int) -> Arm:
            steps = STEPS[self.scale] * (32 if n == 1 else 1)
            problem, warmup = task(256 if n == 64 else 128), WARMUPS[n] / steps
            return Arm(label, METHODS[label], problem, Cluster(n), n * steps, 0.1, warmup=warmup, evaluations=25)

        def tuned(label: str, n: int, lr: float) -> Arm:
            return replace(arm(label, n), label=label + TUNED, lr=lr, is_tuned=True)

        arms = [arm(ONE, 1), tuned(ONE, 1, 0.1)]
        for label in GAPS:
            arms.append(Arm(label, METHODS[label], task(128), Cluster(8), 4000, 0.1, warmup=0.25, measures_gap=True))
        for n, rivals in RIVALS.items():
            arms += [arm(label, n) for label in (*rivals, DANA)]
            arms += [tuned(label, n, SEARCHES[n]) for label in (*rivals, DANA) if n in SEARCHES]
        return arms

    def criteria(self, results: Outcomes) -> list[Claim]:
        def gaps(one: str, other: str, bound: float) -> Criterion:
            return self.ratio(results, one, other, 8, "mean gap", unless_collapsed("mean_gap"), bound)

        return [
            Claim("Momentum widens the gap", [gaps(PLAIN, "NAG-ASGD", 0.5)]),
            Claim("DANA closes it", [gaps(DANA, "NAG-ASGD", 0.5), gaps(DANA, PLAIN, 1.5)]),
            *(claim for n in RIVALS for claim in self._claims_for(results, n, "")),
            *(claim for n in SEARCHES for claim in self._claims_for(results, n, TUNED)),
        ]

    def _claims_for(self, results: Outcomes, n: int, ending: str) -> list[Claim]:
        """The claims for ``n`` workers, about the arms whose labels have this ``ending``."""
        case = f"{n} workers, {'tuned rates' if ending else 'rate 0.1'}: DANA"
        dana, one, rivals = DANA + ending, ONE + ending, [rival + ending for rival in RIVALS[n]]
        ours, alone = (self.arms[cell].values(results, inverse_accuracy) for cell in ((dana, n), (one, 1)))
        near = Criterion(f"test accuracy: {one} / {dana}", ours, alone, 1.01)
        return [
            Claim(f"{case} nearly reaches one worker's accuracy", [near]),
            Claim(f"{case} ends better than earlier methods", [self.ratio(results, dana, r, n) for r in rivals]),
            Claim(f"{case} converges faster", [self.ratio(results, dana, r, n, *self._speed(results)) for r in rivals]),
        ]

    def _speed(self, results: Outcomes) -> tuple[str, Measure]:
        goal = NEAR * self.found(results, ONE, 1).mean
        return f"time to a loss of {goal:.3f}", seconds_to(goal)

    def panels(self, results: Outcomes) -> list[Panels]:
        title, speed = self._speed(results)
        figures = {"test accuracy": unless_collapsed("accuracy"), "test loss": learnt_loss, title: speed}
        return [
            ([(label, 8) for label in GAPS], {"mean gap": unless_collapsed("mean_gap")}),
            ([cell for cell, arm in self.arms.items() if not arm.measures_gap], figures),
        ]
