"""DANA: whether looking ahead lets many workers keep the momentum and the learning rate of one."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar

from ..core.method import Local, Method
from ..core.problem import Problem
from ..methods import (
    ASGD,
    DCASGD,
    NAGASGD,
    DanaZero,
    MultiASGD,
)
from ..simulator.cluster import Cluster
from ..tasks import Cifar10
from .arms import NESTEROV, Arm, Outcomes
from .paper_study import ONE, PaperStudy, learnt_loss, seconds_to, unless_collapsed
from .study import Outcome, Scale
from .tasks import Controlled, SmallMnist
from .verdicts import Claim, Criterion

if TYPE_CHECKING:
    from matplotlib.figure import Figure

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
RIVALS = {16: ("NAG-ASGD", "Multi-ASGD", "DC-ASGD"), 32: ("DC-ASGD",), 64: ()}
"""The earlier methods for each number of workers. Only the most robust one goes on to 32."""
STEPS = 2000
"""Steps of each worker. On CIFAR-10, the authors' programs give each of 32 workers 1,955."""
WARMUPS = {1: 1955, 16: 122, 32: 61, 64: 390}
"""Steps of each worker in five epochs: of CIFAR-10, and with 64 workers of ImageNet at a total batch of 16K."""
GAPS = (PLAIN, "NAG-ASGD", DANA)
"""Methods whose gaps are compared with 8 workers, which are few enough for all of them to train."""
NEAR = 1.5
"""Speed is the time to this multiple of one worker's final test loss."""
SETTING = (
    f"batches of 128, {STEPS:,} steps of each worker. As in the authors' programs, no method is tuned: all have the "
    "learning rate 0.1, momentum 0.9 and weight decay 0.0001, and the rate falls to a tenth after one half and three "
    "quarters of the run. It rises from 0.1 / workers over 122, 61 and 390 steps of each of 16, 32 and 64 workers. "
    "Gaps are measured in shorter runs of 8 workers"
)


def inverse_accuracy(outcome: Outcome) -> float:
    """1 / the test accuracy, so that lower is better; inf for a run that has collapsed."""
    return 1 / outcome.figures["accuracy"] if learnt_loss(outcome) < math.inf else math.inf


class Dana(PaperStudy):
    name = "dana"
    paper = (
        "Hakimi, Barkai, Gabel, Schuster, 'Taming Momentum in a Distributed Asynchronous Environment', arXiv:1907.11612"
    )
    claim = "DANA closes the gap that momentum opens, and outperforms earlier methods with up to 64 workers"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"MNIST at 8 x 8 pixels, a perceptron 64-32-32-10 with batch normalisation, {SETTING}",
        "paper": f"CIFAR-10, ResNet-20, {SETTING}",
    }
    small_task: ClassVar[Problem] = SmallMnist()

    def design(self) -> list[Arm]:
        task = self.small_task if self.scale == "laptop" else Controlled(Cifar10())

        def arm(label: str, n: int, steps: int = STEPS) -> Arm:
            return Arm(
                label, METHODS[label], task, Cluster(n), n * steps, 0.1, warmup=WARMUPS[n] / steps, evaluations=25
            )

        return [
            arm(ONE, 1, 16 * STEPS),
            *(
                Arm(label, METHODS[label], task, Cluster(8), 4000, 0.1, warmup=0.25, measures_gap=True)
                for label in GAPS
            ),
            *(arm(label, n) for n, rivals in RIVALS.items() for label in (*rivals, DANA)),
        ]

    def criteria(self, results: Outcomes) -> list[Claim]:
        def gaps(one: str, other: str, bound: float) -> Criterion:
            return self.ratio(results, one, other, 8, "mean gap", unless_collapsed("mean_gap"), bound)

        claims = [
            Claim("Momentum widens the gap", [gaps(PLAIN, "NAG-ASGD", 0.5)]),
            Claim("DANA closes it", [gaps(DANA, "NAG-ASGD", 0.5), gaps(DANA, PLAIN, 1.5)]),
        ]
        alone = self.arms[ONE, 1].values(results, inverse_accuracy)
        for n in RIVALS:
            ours = self.arms[DANA, n].values(results, inverse_accuracy)
            near = Criterion(f"test accuracy: {ONE} / {DANA}", ours, alone, 1.01)
            claims.append(Claim(f"{n} workers reach nearly one worker's accuracy", [near]))
        goal = NEAR * self.found(results, ONE, 1).mean
        for n in (16, 32):
            better = [self.ratio(results, DANA, rival, n) for rival in RIVALS[n]]
            title = f"time to a loss of {goal:.3f}"
            faster = [self.ratio(results, DANA, rival, n, title, seconds_to(goal)) for rival in RIVALS[n]]
            claims.append(Claim(f"With {n} workers, DANA ends better than earlier methods", better))
            claims.append(Claim(f"With {n} workers, it converges faster", faster))
        return claims

    def draw(self, results: Outcomes) -> Figure:
        from ..report import canvas

        figure = canvas(9, 4.2)
        axes = figure.subplots()
        self.draw_seeds(axes, results, [cell for cell, arm in self.arms.items() if not arm.measures_gap], "accuracy")
        return figure


class DanaOnCifar(Dana):
    name = "dana-cifar"
    claim = f"on CIFAR-10, {Dana.claim}"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"CIFAR-10, a convolutional network of 25,114 parameters, {SETTING}",
        "paper": Dana.setting["paper"],
    }
    small_task = Controlled(Cifar10("convnet"))
