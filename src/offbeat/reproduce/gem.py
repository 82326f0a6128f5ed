"""Two studies of GEM (Gradient Energy Matching).

`Gem` tests whether it stays stable with 100 workers, and generalises better than the momentum SGD that it matches.
`GemFigures` repeats the paper's own experiments, and shows the published numbers beside ours.
"""

from dataclasses import replace
from typing import ClassVar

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
from .paper_study import ONE, TUNED, Measure, Panels, PaperStudy, learnt_loss, unless_collapsed
from .study import Scale
from .tasks import Controlled, SmallMnist
from .verdicts import Claim, Criterion

EPOCH = 60_000 // 64
"""Steps of each worker."""
LAG = "dividing by the lag"
METHODS: dict[str, Method] = {
    ONE: Local(SGD(momentum=0.9)),
    "GEM": GEM(),
    "Downpour": Downpour(),
    LAG: StalenessAware(momentum=0.0),
}
SEARCHES = {(ONE, 1): 0.0125, ("GEM", 30): 0.025, (LAG, 30): 0.8}
"""The arms that are also tuned, and the learning rate at which each search begins."""
SETTING = (
    "and as in the paper: batches of 64, one epoch for each worker, and a constant learning rate, which is 0.05 unless "
    "it is tuned. One worker runs GEM's target, SGD with momentum 0.9, for 30 epochs"
)


class Gem(PaperStudy):
    """Compares GEM with Downpour, with dividing by the lag, and with one worker that runs momentum SGD."""

    name = "gem"
    minutes = 14
    data = ("mnist",)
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
            *(arm(label, 30, 30) for label in ("GEM", LAG)),
            *(
                replace(arm(label, n, 30), label=label + TUNED, lr=lr, is_tuned=True)
                for (label, n), lr in SEARCHES.items()
            ),
            *(arm(label, 100, 100) for label in ("GEM", "Downpour")),
        ]

    def criteria(self, results: Outcomes) -> list[Claim]:
        def losses(label: str, workers: int) -> list[float]:
            return self.arms[label, workers].values(results, learnt_loss)

        stable = Criterion("test loss of GEM: 100 workers / 30", losses("GEM", 100), losses("GEM", 30), 1.25)
        claims = [
            Claim("GEM is stable with 100 workers", [stable]),
            Claim("Plain asynchronous SGD collapses there", [self.ratio(results, "GEM", "Downpour", 100, bound=0.2)]),
        ]
        for ending, rates in (("", "an equal rate"), (TUNED, "tuned rates")):
            gem, one = "GEM" + ending, ONE + ending
            target = Criterion(
                f"test loss after 30 epochs: {gem} (30 workers) / {one}", losses(gem, 30), losses(one, 1)
            )
            claims += [
                Claim(f"GEM beats dividing by the lag at {rates}", [self.ratio(results, gem, LAG + ending, 30)]),
                Claim(f"GEM generalises better than its target at {rates}", [target]),
            ]
        return claims

    def panels(self, results: Outcomes) -> list[Panels]:
        return [(list(self.arms), {"test loss": learnt_loss})]
