"""Jin et al.: which method reaches a loss first, by the number of nodes, and with slow or failing ones."""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, ClassVar

from ..core.method import Local, Method
from ..methods import (
    ASGD,
    EAMSGD,
    AllReduce,
    PullGossip,
)
from ..simulator.cluster import Cluster
from ..simulator.faults import Crashes, Straggler
from ..simulator.network import Network
from ..tasks import Cifar10, TimeOnly
from .arms import NESTEROV, Arm, Outcomes
from .paper_study import ONE, Measure, PaperStudy, seconds_to
from .study import Scale
from .tasks import Controlled, Letters
from .verdicts import Claim, Criterion

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WORKERS = (8, 32, 100)
STEPS = 500
"""Steps of each worker at laptop scale."""
MESSAGE = 0.06
"""The time to send the model, in steps. It is our estimate for the paper's cluster: ResNet-18 has 46.8 MB, which take 7
to 37 ms at 56 to 10 Gbit/s, and we assume 0.2 to 0.35 s for a gradient of 32 images."""
GOALS: dict[Scale, tuple[float, float]] = {"laptop": (2.45, 2.35), "paper": (1.0, 0.6)}
"""An early and a late test loss. The late one chooses learning rates and decides the claims."""
SYNCHRONOUS = "all-reduce"
ELASTIC = "elastic averaging"
GOSSIP = "gossip"
SERVER = "server"
METHODS: dict[str, tuple[Method, tuple[float, ...]]] = {
    SYNCHRONOUS: (AllReduce(NESTEROV), (0.4, 0.8, 0.8)),
    ELASTIC: (EAMSGD(period=10), (0.4, 0.4, 0.2)),
    GOSSIP: (PullGossip(NESTEROV), (0.4, 0.4, 0.4)),
}
"""Each method, and for each number of workers the learning rate at which its search begins."""
FAULTS = {"a slow node": Straggler(0, 4.0), "failing nodes": Crashes(1 / 200, 10.0)}
SETTING = (
    "batches of 32, Nesterov momentum 0.9, and a constant learning rate after a warm-up over a 32nd of the run. Equal "
    f"machines take a second for a step, give or take a tenth, and {MESSAGE} to send the model. Gossip pulls at each "
    "step, and elastic averaging exchanges at every tenth. A slow node takes four times as long. A failing node "
    "crashes once in 200 steps, and returns after 10"
)


class Scaling(PaperStudy):
    name = "scaling"
    paper = "Jin, Yuan, Iandola, Keutzer, 'How to scale distributed deep learning?', arXiv:1611.04581"
    claim = (
        "on up to about 32 nodes, asynchronous SGD with elastic averaging or gossip converges faster; on more, up to "
        "about 100, synchronous SGD does"
    )
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"the next letter of Tiny Shakespeare, a perceptron of 3,721 parameters, {SETTING}",
        "paper": f"CIFAR-10, ResNet-20, {SETTING}",
    }

    @property
    def columns(self) -> dict[str, Measure]:  # type: ignore[override]
        return {f"seconds to {goal}": seconds_to(goal) for goal in GOALS[self.scale]}

    def design(self) -> list[Arm]:
        is_small = self.scale == "laptop"
        task, parameters = (Letters(), 3721) if is_small else (Controlled(Cifar10(batch=32)), 269_722)
        steps = STEPS if is_small else 10 * STEPS
        network = Network(1e-4, 4 * parameters / MESSAGE)
        goal = GOALS[self.scale][-1]

        def arm(label: str, method: Method, cluster: Cluster, lr: float) -> Arm:
            gradients = max(WORKERS[0], cluster.workers) * steps
            return Arm(label, method, task, cluster, gradients, lr, is_tuned=True, decays=(), evaluations=25, goal=goal)

        arms = [arm(ONE, Local(NESTEROV), Cluster(1), 0.025)]
        for k, n in enumerate(WORKERS):
            cluster = Cluster(n, network=network)
            arms += [arm(label, method, cluster, rates[k]) for label, (method, rates) in METHODS.items()]
            arms.append(Arm(SERVER, ASGD(), TimeOnly(parameters), cluster, 100 * n, 0.1))
        for (name, fault), label in product(FAULTS.items(), (SYNCHRONOUS, GOSSIP)):
            method, rates = METHODS[label]
            arms.append(arm(f"{label} with {name}", method, Cluster(8, network=network, faults=(fault,)), rates[0]))
        return arms

    def criteria(self, results: Outcomes) -> list[Claim]:
        title, measure = list(self.columns.items())[-1]

        def sooner(one: str, other: str, workers: int, bound: float = 1.0) -> Criterion:
            return self.ratio(results, one, other, workers, title, measure, bound)

        few, many = (self.arms[SERVER, n].values(results, "seconds") for n in (8, 100))
        return [
            Claim("Contention slows a server", [Criterion("time of a step: 8 workers / 100", few, many, 0.5)]),
            *(
                Claim(f"{label.capitalize()} leads up to 32 nodes", [sooner(label, SYNCHRONOUS, n) for n in (8, 32)])
                for label in (ELASTIC, GOSSIP)
            ),
            Claim("All-reduce leads with 100", [sooner(SYNCHRONOUS, label, 100) for label in (ELASTIC, GOSSIP)]),
            *(Claim(f"Gossip bears {name}", [sooner(f"{GOSSIP} with {name}", GOSSIP, 8, 1.5)]) for name in FAULTS),
        ]

    def draw(self, results: Outcomes) -> Figure:
        from ..report import FAINT, canvas, styles

        figure = canvas(11, 3.8)
        looks = styles(METHODS)
        early, late = GOALS[self.scale]
        for axes, n in zip(figure.subplots(1, len(WORKERS), sharey=True), WORKERS, strict=True):
            for label, look in looks.items():
                for k, outcome in enumerate(self.arms[label, n].outcomes(results)):
                    x, y = ([each[name] for each in outcome.evaluations] for name in ("seconds", "loss"))
                    axes.plot(x, y, color=look.color, lw=1.3, label=None if k else label)
            axes.axhline(late, color=FAINT, lw=1, ls="--", label="goal")
            axes.set(title=f"{n} nodes", xlabel="virtual seconds", ylim=(3 * late - 2 * early, early + 0.6))
        figure.axes[0].set_ylabel("test loss of each seed")
        figure.axes[0].legend(frameon=False)
        return figure
