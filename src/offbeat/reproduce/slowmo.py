"""Tests SlowMo's claim that a step of slow momentum after each average improves its base method."""

from dataclasses import replace
from typing import Any, ClassVar

from ..core.descent import SGD, Adam
from ..core.method import Local, Method
from ..methods import (
    BMUF,
    SGP,
    AllReduce,
    LocalSGD,
    SlowMo,
)
from ..simulator.cluster import Cluster
from ..simulator.network import Network
from ..tasks import Cifar10
from .arms import NESTEROV, ONE, Arm, Outcomes, Variant
from .study import Scale
from .study_kinds import APART, Measure, Panels, PaperStudy, learnt_loss, unless_collapsed
from .tasks import Controlled, SmallMnist
from .verdicts import HOLDS, Claim, Criterion

BETAS = (0.2, 0.4, 0.6, 0.8)
"""The slow momenta among which SlowMo chooses. The paper's best ones are mostly 0.4 to 0.8."""
SLOW = " + SlowMo"
BASES: dict[str, tuple[Local | SGP, int, float]] = {
    "local SGD": (Local(NESTEROV), 12, 0.1),
    "gossip SGD": (SGP(NESTEROV), 48, 0.2),
    "local Adam": (Local(Adam()), 12, 0.02),
    "gossip Adam": (SGP(Adam()), 48, 0.04),
}
"""Each inner method, the paper's period for it, and the learning rate at which its searches begin."""
CONTROLS: dict[str, tuple[Method, float]] = {
    "all-reduce SGD": (AllReduce(NESTEROV), 0.4),
    "all-reduce Adam": (AllReduce(Adam()), 0.04),
}
"""What the bases would reach if they averaged every gradient, and the learning rate at which each search begins."""
SPECIAL: dict[str, Method] = {
    "BMUF": BMUF(Local(SGD()), block_momentum=0.6),
    "SlowMo on plain SGD": SlowMo(Local(SGD()), beta=0.6, buffering="reset"),
}
"""Two methods that should be equal at a constant learning rate."""
MESSAGE = 0.3
"""Time to send the model, in steps. In the paper's table 2, all-reduce takes about 1.5 times as long as local SGD."""
SETTING = (
    "a search for the learning rate at each beta of 0.2, 0.4, 0.6 and 0.8. A base has two searches, whose rates are a "
    "factor of 1.4 apart. As in the paper, gossip is stochastic gradient push, the period is 12 for local steps and 48 "
    "for gossip, and SlowMo resets Nesterov's momentum but keeps Adam's moments. The learning rate rises over a 40th of "
    f"the run, and falls to a tenth after 1/2, 3/4 and 7/8. A step takes a second, and sending the model {MESSAGE}"
)


class SlowMoStudy(PaperStudy):
    """Compares local and gossip versions of SGD and Adam with and without SlowMo. All-reduce is the control."""

    name = "slowmo"
    minutes = 12
    data = ("mnist",)
    paper = (
        "Wang, Tantia, Ballas, Rabbat, 'SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum', "
        "arXiv:1910.00643"
    )
    claim = "SlowMo improves the training loss and the held-out result of each base method, in about the same time"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"MNIST at 8 x 8 pixels, a perceptron 64-32-32-10 with batch normalisation, batches of 8, {SETTING}",
        "paper": f"CIFAR-10, ResNet-18, batches of 128, 200 epochs, {SETTING}",
    }
    columns: ClassVar[dict[str, Measure]] = {
        "training loss": unless_collapsed("train_loss"),
        "seconds": unless_collapsed("seconds"),
    }

    @property
    def workers(self) -> int:
        return 16 if self.scale == "laptop" else 32

    def design(self) -> list[Arm]:
        is_small = self.scale == "laptop"
        task, parameters = (SmallMnist(8), 3594) if is_small else (Controlled(Cifar10("resnet18")), 11_173_962)
        gradients = self.workers * (480 if is_small else 2440)
        cluster = Cluster(self.workers, network=Network(bandwidth=4 * parameters / MESSAGE))

        def tuned(label: str, method: Method, lr: float, *variants: Variant) -> Arm:
            schedule: dict[str, Any] = {"warmup": 1 / 40, "decays": (0.5, 0.75, 0.875)}
            return Arm(label, method, task, cluster, gradients, lr, is_tuned=True, variants=variants, **schedule)

        arms = [Arm(ONE, Local(NESTEROV), task, Cluster(1), gradients, 0.025, is_tuned=True)]
        arms += [tuned(label, *control) for label, control in CONTROLS.items()]
        for label, (inner, period, lr) in BASES.items():
            base = LocalSGD(inner, period=period) if isinstance(inner, Local) else inner
            slow = SlowMo(inner, period=period, buffering="maintain" if inner.rule.adaptive else "reset")
            betas = [Variant(f"beta {beta}", replace(slow, beta=beta), lr if beta < 0.5 else lr / 2) for beta in BETAS]
            arms.append(tuned(label, base, lr, Variant("search 1", base, lr), Variant("search 2", base, 1.4 * lr)))
            arms.append(tuned(label + SLOW, slow, lr, *betas))
        return arms + [
            Arm(label, m, task, Cluster(4), 2400, 0.05, warmup=0.0, decays=()) for label, m in SPECIAL.items()
        ]

    def criteria(self, results: Outcomes) -> list[Claim]:
        def gain(base: str, title: str, bound: float = 1.0) -> Criterion:
            measure = self.columns.get(title, learnt_loss)
            return self.ratio(results, base + SLOW, base, self.workers, title, measure, bound)

        claims = []
        for base in BASES:
            room = self.ratio(results, f"all-reduce {base.split()[-1]}", base, self.workers, bound=APART)
            doubt = "" if room.verdict == HOLDS else "the base is not clearly behind all-reduce"
            claims += [
                Claim(f"Control: {base} is behind all-reduce", [room]),
                Claim(f"SlowMo improves {base}", [gain(base, "training loss"), gain(base, "test loss")], doubt),
            ]
        bmuf, slow = SPECIAL
        same = [self.ratio(results, *pair, 4, bound=1.002) for pair in ((bmuf, slow), (slow, bmuf))]
        return [
            *claims,
            Claim("It takes about the same time", [gain(base, "seconds", 1.05) for base in BASES if "SGD" in base]),
            Claim("BMUF is a special case", same),
        ]

    def panels(self, results: Outcomes) -> list[Panels]:
        cells = [cell for cell in self.arms if cell[1] == self.workers]
        return [(cells, {"test loss": learnt_loss, **self.columns})]
