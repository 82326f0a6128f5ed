"""The results of ``offbeat reproduce scaling``: on which clusters asynchronous methods reach a loss first."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from statistics import fmean, pstdev
from typing import NamedTuple

from ..simulator.cluster import Cluster
from .fit import Fit

WORKERS = (4, 8, 16, 32, 64)
COSTS = (0.02, 0.06, 0.2, 0.6, 2.0)
"""Times to send the model through a network card, as multiples of the time of a gradient."""
SPREADS = {"even machines": 0.0, "uneven machines": 0.6}
"""Coefficients of variation of the machines' mean times."""
SPEED_UPS = {
    "even machines": (
        (1.0, 0.6, 1.3, 1.0, 0.9),
        (0.9, 0.6, 1.0, 0.5, 0.7),
        (0.9, 0.5, 0.5, 0.5, 0.8),
        (1.1, 0.5, 0.6, 0.5, 0.8),
        (1.2, 0.4, 0.4, 0.4, 0.5),
    ),
    "uneven machines": (
        (2.0, 1.4, 5.1, 2.7, 1.8),
        (1.4, 1.3, 3.3, 1.2, 1.8),
        (1.5, 0.8, 1.1, 1.2, 1.9),
        (1.3, 0.6, 0.9, 0.8, 1.3),
        (1.3, 0.4, 0.4, 0.4, 0.7),
    ),
}
"""The time of all-reduce over that of the best asynchronous method, with a row for each cost and a column for each
number of workers. A test compares them with the stored results in docs/evidence."""


class MapCell(NamedTuple):
    """A cluster of the study, and its result."""

    spread: str
    cost: float
    workers: int
    speed_up: float


def nearest_cell(fit: Fit, workers: int, preset: Callable[..., Cluster] | None = None) -> MapCell:
    """The cell closest to the recorded machines, with this number of ``workers`` and the network of ``preset``."""
    network = fit.network if preset is None else preset(workers, fit.alone).network
    variation = pstdev(map(fmean, fit.speed.seconds)) / fit.alone
    spread = min(SPREADS, key=lambda name: abs(SPREADS[name] - variation))
    row, column = _nearest(COSTS, 4 * fit.parameters / network.bandwidth / fit.alone), _nearest(WORKERS, workers)
    return MapCell(spread, COSTS[row], WORKERS[column], SPEED_UPS[spread][row][column])


def _nearest(values: Iterable[float], value: float) -> int:
    """The index of the one of ``values`` that differs from ``value`` by the smallest factor."""
    factors = [abs(math.log(max(value, 1e-9) / other)) for other in values]
    return factors.index(min(factors))
