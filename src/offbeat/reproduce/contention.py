"""Jin et al.: the gradients per second of a cluster, beside the values from a formula."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from ..core.method import Method
from ..core.topology import OnePeerExponential
from ..experiment import Cell, Grid, Key
from ..methods import ASGD, SGP, AllReduce, PushGossip
from ..simulator.network import Network
from ..simulator.speed import Fixed
from ..tasks import TimeOnly
from .results import means
from .study import Finding, Published, Scale, Study, as_they_are, by_workers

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
