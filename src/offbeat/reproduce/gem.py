"""GEM: whether it stays stable with 100 workers, and generalises better than the momentum SGD that it matches."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from ..core.descent import SGD
from ..core.method import Local, Method
from ..methods import (
    GEM,
    Downpour,
    StalenessAware,
)
from ..simulator.cluster import Cluster
from ..tasks import Mnist
from .arms import Arm, Outcomes
from .paper_study import ONE, Measure, PaperStudy, learnt_loss, unless_collapsed
from .study import Scale
from .tasks import Controlled, SmallMnist
from .verdicts import Claim, Criterion

if TYPE_CHECKING:
    from matplotlib.figure import Figure

EPOCH = 60_000 // 64
"""Steps of each worker."""
LAG = "dividing by the lag"
METHODS: dict[str, Method] = {
    ONE: Local(SGD(momentum=0.9)),
    "GEM": GEM(),
    "Downpour": Downpour(),
    LAG: StalenessAware(momentum=0.0),
}
SETTING = (
    "and as in the paper: batches of 64, one epoch for each worker, and the constant learning rate 0.05 for all "
    "methods. One worker runs GEM's target, SGD with momentum 0.9, for 30 epochs"
)


class Gem(PaperStudy):
    name = "gem"
    paper = (
        "Hermans, Louppe, 'Gradient Energy Matching for Distributed Asynchronous Gradient Descent', arXiv:1805.08469"
    )
    claim = "GEM is stable with 100 workers, where others collapse, and generalises better than its target"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"MNIST at 8 x 8 pixels, a perceptron 64-32-32-10, {SETTING}",
        "paper": f"MNIST, the paper's convolutional network, {SETTING}",
    }
    columns: ClassVar[dict[str, Measure]] = {"training loss": unless_collapsed("train_loss")}

    def design(self) -> list[Arm]:
        task = SmallMnist(64, batch_norm=False) if self.scale == "laptop" else Controlled(Mnist())

        def arm(label: str, workers: int, epochs: int) -> Arm:
            return Arm(label, METHODS[label], task, Cluster(workers), epochs * EPOCH, 0.05, warmup=0.0, decays=())

        return [
            arm(ONE, 1, 30),
            *(arm(label, 30, 30) for label in ("GEM", "Downpour", LAG)),
            *(arm(label, 100, 100) for label in ("GEM", "Downpour")),
        ]

    def criteria(self, results: Outcomes) -> list[Claim]:
        alone, few, many = (self.arms[c].values(results, learnt_loss) for c in ((ONE, 1), ("GEM", 30), ("GEM", 100)))
        stable = Criterion("test loss of GEM: 100 workers / 30", many, few, 1.25)
        target = Criterion(f"test loss after 30 epochs: GEM with 30 workers / {ONE}", few, alone)
        return [
            Claim("GEM is stable with 100 workers", [stable]),
            Claim("Plain asynchronous SGD collapses there", [self.ratio(results, "GEM", "Downpour", 100, bound=0.2)]),
            Claim("GEM beats dividing by the lag at an equal rate", [self.ratio(results, "GEM", LAG, 30)]),
            Claim("GEM generalises better than its target at an equal rate", [target]),
        ]

    def draw(self, results: Outcomes) -> Figure:
        from ..report import canvas

        figure = canvas(9, 3.2)
        self.draw_seeds(figure.subplots(), results, list(self.arms), "accuracy")
        return figure
