"""SlowMo: whether a step of slow momentum after each average improves its base method."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from ..core.descent import SGD, Adam
from ..core.method import Local, Method
from ..methods import (
    BMUF,
    SGP,
    LocalSGD,
    SlowMo,
)
from ..simulator.cluster import Cluster
from ..simulator.network import Network
from ..tasks import Cifar10
from .arms import NESTEROV, Arm, Outcomes
from .paper_study import ONE, Measure, PaperStudy, learnt_loss, unless_collapsed
from .study import Scale
from .tasks import Controlled, Letters
from .verdicts import Claim, Criterion

if TYPE_CHECKING:
    from matplotlib.figure import Figure

BETA = 0.6
"""FairScale's advice for 16 nodes. It is not tuned, so that SlowMo gets no more trials than its base."""
SLOW = " + SlowMo"
BASES: dict[str, tuple[Local | SGP, int, float]] = {
    "local SGD": (Local(NESTEROV), 12, 0.4),
    "gossip SGD": (SGP(NESTEROV), 48, 0.4),
    "local Adam": (Local(Adam()), 12, 0.08),
    "gossip Adam": (SGP(Adam()), 48, 0.08),
}
"""Each inner method, the paper's period for it, and the learning rate at which its searches begin."""
SPECIAL: dict[str, Method] = {
    "BMUF": BMUF(Local(SGD()), block_momentum=BETA),
    "SlowMo on plain SGD": SlowMo(Local(SGD()), beta=BETA, buffering="reset"),
}
"""Two methods that should be equal at a constant learning rate."""
MESSAGE = 0.3
"""The time to send the model, in steps. In the paper's table 2, all-reduce takes about 1.5 times as long as local SGD."""
SETTING = (
    f"beta {BETA}. As in the paper, gossip is stochastic gradient push, the period is 12 for local steps and 48 for "
    "gossip, and SlowMo resets Nesterov's momentum but keeps Adam's moments. The learning rate rises over a 40th of "
    f"the run, and falls to a tenth after 1/2, 3/4 and 7/8. A step takes a second, and sending the model {MESSAGE}"
)


class SlowMoStudy(PaperStudy):
    name = "slowmo"
    paper = (
        "Wang, Tantia, Ballas, Rabbat, 'SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum', "
        "arXiv:1910.00643"
    )
    claim = "SlowMo improves the training loss and the held-out result of each base method, in about the same time"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"the next letter of Tiny Shakespeare, a perceptron of 3,721 parameters, batches of 32, {SETTING}",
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
        task, parameters = (Letters(), 3721) if is_small else (Controlled(Cifar10("resnet18")), 11_173_962)
        gradients = self.workers * (1000 if is_small else 2440)
        cluster = Cluster(self.workers, network=Network(bandwidth=4 * parameters / MESSAGE))

        def tuned(label: str, method: Method, lr: float) -> Arm:
            return Arm(
                label, method, task, cluster, gradients, lr, is_tuned=True, warmup=1 / 40, decays=(0.5, 0.75, 0.875)
            )

        arms = [Arm(ONE, Local(NESTEROV), task, Cluster(1), gradients, 0.025, is_tuned=True)]
        for label, (inner, period, lr) in BASES.items():
            base = LocalSGD(inner, period=period) if isinstance(inner, Local) else inner
            slow = SlowMo(inner, period=period, beta=BETA, buffering="maintain" if inner.rule.adaptive else "reset")
            arms += [tuned(label, base, lr), tuned(label + SLOW, slow, lr)]
        return arms + [
            Arm(label, m, task, Cluster(4), 2400, 0.2, warmup=0.0, decays=()) for label, m in SPECIAL.items()
        ]

    def criteria(self, results: Outcomes) -> list[Claim]:
        def gain(base: str, title: str, bound: float = 1.0) -> Criterion:
            measure = self.columns.get(title, learnt_loss)
            return self.ratio(results, base + SLOW, base, self.workers, title, measure, bound)

        bmuf, slow = SPECIAL
        same = [self.ratio(results, *pair, 4, bound=1.002) for pair in ((bmuf, slow), (slow, bmuf))]
        return [
            *(Claim(f"SlowMo improves {b}", [gain(b, "training loss"), gain(b, "test loss")]) for b in BASES),
            Claim("It takes about the same time", [gain(base, "seconds", 1.05) for base in BASES if "SGD" in base]),
            Claim("BMUF is a special case", same),
        ]

    def draw(self, results: Outcomes) -> Figure:
        from ..report import canvas

        figure = canvas(9, 4.2)
        self.draw_seeds(figure.subplots(), results, [cell for cell in self.arms if cell[0] not in SPECIAL])
        return figure
