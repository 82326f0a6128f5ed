"""Two studies of Jin et al., who compare all-reduce, elastic averaging and gossip.

`JinStudy` tests which method reaches a loss first, by the number of nodes, and with slow or failing ones. `Contention`
tests how a parameter server limits the throughput of a cluster.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from ..core.method import Local, Method
from ..core.topology import OnePeerExponential
from ..experiment import Cell, Grid, Key
from ..methods import (
    ASGD,
    EAMSGD,
    SGP,
    AllReduce,
    PullGossip,
    PushGossip,
)
from ..simulator.cluster import Cluster, Crashes, Straggler
from ..simulator.network import Network
from ..simulator.speed import Fixed
from ..tasks import Cifar10, TimeOnly
from .arms import NESTEROV, ONE, Arm, Outcomes, Variant
from .study import Finding, Published, Scale, Study, as_they_are, by_workers, means
from .study_kinds import EQUAL, Measure, Panels, PaperStudy, seconds_to
from .tasks import Controlled, Letters
from .verdicts import Claim, Criterion

WORKERS = (8, 32, 100)
STEPS = {8: 500, 32: 200, 100: 160}
EQUAL_STEPS = {8: 700, 32: 540, 100: 520}
"""Steps of each worker at laptop scale, at tuned rates and at the equal one."""
WARMUP = 16
"""Steps of each worker in which a tuned rate rises, at laptop scale."""
MESSAGE = 0.06
"""The time to send the model, in steps. It is our estimate: ResNet-18 has 46.8 MB, which take 7 to 37 ms at 56 to 10
Gbit/s, and we assume 0.2 to 0.35 s for a gradient of 32 images. The paper's small cluster is at the fast end."""
GOALS: dict[Scale, tuple[float, float]] = {"laptop": (2.45, 2.35), "paper": (1.0, 0.6)}
"""An early and a late test loss. The late one chooses learning rates and decides the claims."""
SYNCHRONOUS = "all-reduce"
ELASTIC = "elastic averaging"
GOSSIP = "gossip"
SERVER = "server"
DECAY = 1e-4
RULE = replace(NESTEROV, weight_decay=DECAY)
ELASTICS = {f"period {period}": EAMSGD(beta=0.8, period=period, weight_decay=DECAY) for period in (1, 10)}
"""The paper's two settings, between which elastic averaging chooses. With 100 nodes it has the
period 10, because at period 1 the server would need six seconds for each step."""
METHODS: dict[str, tuple[Method, tuple[float, ...]]] = {
    SYNCHRONOUS: (AllReduce(RULE), (0.8, 1.6, 1.6)),
    ELASTIC: (ELASTICS["period 10"], (0.2, 0.2, 0.1)),
    GOSSIP: (PullGossip(RULE, overlaps=False), (0.8, 0.8, 0.8)),
}
"""Each method, and for each number of workers the learning rate at which its search begins."""
FAULTS = {"a slow node": Straggler(0, 4.0), "failing nodes": Crashes(1 / 200, 10.0)}
SETTING = (
    "batches of 32. As in the first author's program, Nesterov momentum is 0.9 and weight decay 0.0001, gossip waits "
    "for a model after each step, and elastic averaging has alpha = 0.8 / workers and the better of the periods 1 and "
    "10, or with 100 nodes the latter. "
    "The learning rate is constant. It is that program's 0.1 for all methods, or tuned, with a short warm-up. Equal "
    f"machines take a second for a step, give or take a tenth, and {MESSAGE} to send the model. A slow node takes four "
    "times as long. A failing node crashes once in 200 steps, and returns after 10"
)


class JinStudy(PaperStudy):
    """Compares the time to a test loss on 8, 32 and 100 nodes, at equal and at tuned learning rates."""

    name = "jin"
    minutes = 11
    data = ("tinyshakespeare",)
    paper = "Jin, Yuan, Iandola, Keutzer, 'How to scale distributed deep learning?', arXiv:1611.04581"
    claim = (
        "on up to about 32 nodes, asynchronous SGD with elastic averaging or gossip converges faster while the "
        "learning rate is high; on more, up to about 100, synchronous SGD does"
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
        network = Network(1e-4, 4 * parameters / MESSAGE)
        goal = GOALS[self.scale][-1]

        def arm(label: str, method: Method, cluster: Cluster, lr: float, is_tuned: bool = True) -> Arm:
            n = max(WORKERS[0], cluster.workers)
            steps = (STEPS if is_tuned else EQUAL_STEPS)[n]
            periods = ELASTICS.items() if isinstance(method, EAMSGD) and n < 100 else ()
            return Arm(
                label,
                method,
                task,
                cluster,
                n * (steps if is_small else 5000),
                lr,
                is_tuned=is_tuned,
                warmup=WARMUP / steps if is_tuned else 0.0,
                decays=(),
                evaluations=25,
                goal=goal,
                variants=tuple(Variant(name, each, lr) for name, each in periods),
            )

        arms = [arm(ONE, Local(RULE), Cluster(1), 0.05)]
        for k, n in enumerate(WORKERS):
            cluster = Cluster(n, network=network)
            arms += [arm(label + EQUAL, method, cluster, 0.1, False) for label, (method, _) in METHODS.items()]
            arms += [arm(label, method, cluster, lrs[k]) for label, (method, lrs) in METHODS.items()]
            arms.append(Arm(SERVER, ASGD(), TimeOnly(parameters), cluster, 100 * n, 0.1))
        for (name, fault), label in product(FAULTS.items(), (SYNCHRONOUS, GOSSIP)):
            method, lrs = METHODS[label]
            arms.append(arm(f"{label} with {name}", method, Cluster(8, network=network, faults=(fault,)), lrs[0]))
        return arms

    def criteria(self, results: Outcomes) -> list[Claim]:
        title, measure = list(self.columns.items())[-1]

        def sooner(one: str, other: str, workers: int, bound: float = 1.0) -> Criterion:
            return self.ratio(results, one, other, workers, title, measure, bound)

        few, many = (self.arms[SERVER, n].values(results, "seconds") for n in (8, 100))
        claims = [Claim("Contention slows a server", [Criterion("time of a step: 8 workers / 100", few, many, 0.5)])]
        for ending, rates in ((EQUAL, "At an equal rate"), ("", "At tuned rates")):
            synchronous = SYNCHRONOUS + ending
            for label in (ELASTIC, GOSSIP):
                leads = [sooner(label + ending, synchronous, n) for n in (8, 32)]
                claims.append(Claim(f"{rates}, {label} leads up to 32 nodes", leads))
            leads = [sooner(synchronous, label + ending, 100) for label in (ELASTIC, GOSSIP)]
            claims.append(Claim(f"{rates}, all-reduce leads with 100", leads))
        return claims + [
            Claim(f"Gossip tolerates {name}", [sooner(f"{GOSSIP} with {name}", GOSSIP, 8, 1.5)]) for name in FAULTS
        ]

    def panels(self, results: Outcomes) -> list[Panels]:
        title, measure = list(self.columns.items())[-1]
        cells = sorted((cell for cell in self.arms if cell[0] not in (ONE, SERVER)), key=lambda cell: cell[1])
        step: dict[str, Measure] = {
            "seconds for a step": lambda outcome: outcome.figures.get("seconds", math.nan) / 100
        }
        return [(cells, {f"{title} in test loss": measure}), ([(SERVER, n) for n in WORKERS], step)]


if TYPE_CHECKING:
    from matplotlib.figure import Figure

C, L, S, B = 0.1, 50e-6, 4e6, 10e9 / 8
"""Seconds of a gradient, seconds of latency, bytes of a message, bytes per second of a network card."""
NETWORK, GRAPH = Network(L, B), OnePeerExponential()


class Setup(NamedTuple):
    """A method on a network, and a formula for the gradients per second of n workers."""

    method: Method
    network: Network
    text: str
    """The formula as text."""
    formula: Callable[[float], float]


def served(n: float, cap: float) -> float:
    """Visits per second at a server that can serve ``cap``. Below that, each worker waits for its own messages only."""
    return min(n / (C + 2 * L + 2 * S / B), cap)


SETUPS = {
    "push gossip": Setup(PushGossip(topology=GRAPH), NETWORK, "n / c", lambda n: n / C),
    "SGP": Setup(SGP(topology=GRAPH), NETWORK, "n / (c + l + S/B)", lambda n: n / (C + (n > 1) * (L + S / B))),
    "all-reduce": Setup(
        AllReduce(),
        NETWORK,
        "n / (c + 2 (n-1)/n S/B + 2 (n-1) l)",
        lambda n: n / (C + 2 * (n - 1) / n * S / B + 2 * (n - 1) * L),
    ),
    "server, 4 shards": Setup(
        ASGD(), Network(L, B, shards=4), "min(n / (c + 2l + 2S/B), 4 B/S)", lambda n: served(n, 4 * B / S)
    ),
    "server": Setup(ASGD(), NETWORK, "min(n / (c + 2l + 2S/B), B/S)", lambda n: served(n, B / S)),
    "server, half duplex": Setup(
        ASGD(), Network(L, B, duplex="half"), "min(n / (c + 2l + 2S/B), B/2S)", lambda n: served(n, B / (2 * S))
    ),
}


class Contention(Study):
    """Measures the gradients per second of up to 128 workers without training, and compares them with formulas."""

    name = "contention"
    paper = "Jin, Yuan, Iandola, Keutzer, 'How to scale distributed deep learning?', arXiv:1611.04581"
    claim = "with many workers, contention at a parameter server slows training down"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": "no model is trained; messages of S = 4 MB, as for 1 M float32 parameters, c = 0.1 s for each "
        "gradient, network cards with B = 10 Gb/s, a latency of l = 50 us; the figures are gradients per second, over "
        "the last quarter of a run with 100 gradients of each worker",
        "paper": "as at laptop scale",
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        return [
            as_they_are(
                {name: setup.method},
                TimeOnly(),
                n,
                seeds[:1],  # nothing is drawn
                100 * n,
                speed=Fixed(C),
                network=setup.network,
            )
            for name, setup in SETUPS.items()
            for n in (1, 4, 16, 32, 64, 128)
        ]

    def rows(self, results: dict[Key, Cell]) -> list[Finding]:
        rows = []
        for (name, n, *_), outcome in results.items():
            seconds = means(outcome, "seconds")  # over hundredths of the run
            per_second = 25 * n / (seconds[99] - seconds[74])
            arithmetic = Published(SETUPS[name].formula(n), f"arithmetic: {SETUPS[name].text}")
            rows.append(Finding(name, n, "gradients per second", [per_second], 0, arithmetic))
        return rows

    def draw(self, results: dict[Key, Cell]) -> Figure:
        from ..report import canvas

        figure = canvas(9, 4.8)
        axes = figure.subplots()
        rows = self.rows(results)
        by_workers(axes, rows, 0.0, yscale="log", ylabel="gradients per second, all workers together")
        return figure
