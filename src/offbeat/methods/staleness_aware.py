"""Staleness-Aware: a gradient that is tau updates late is divided by tau.

g <- g / max(1, tau)
"""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ..core.master import Correction, Stale
from .asgd import ASGD


@dataclass(frozen=True)
class StalenessPenalty(Correction):
    """Divide the gradient and weight decay by the lag tau if it is above 1: the learning rate alpha0 / tau of eq. (6).

    Zhang, Gupta, Lian, Liu. Staleness-aware Async-SGD for Distributed Deep Learning. IJCAI 2016. arXiv:1511.05950.
    """

    damps = True

    def correct(self, memory: Any, mine: Any, stale: Stale) -> tuple[Tensor, Any, Any]:
        return stale.decayed / stale.lag.clamp(min=1.0), memory, mine


@dataclass(frozen=True)
class StalenessAware(ASGD):
    """ASGD with momentum, in which the learning rate of each gradient is divided by its staleness.

    Zhang, Gupta, Lian, Liu. Staleness-aware Async-SGD for Distributed Deep Learning. IJCAI 2016. arXiv:1511.05950.
    We have read the paper's text in a copy without formulas, and took these from somebody else's code.
    Differences from the paper: each gradient is an update (n-softsync with n = number of workers), and several are
    never collected. The penalty comes before the momentum. A lag of 1 is not penalised. (The baseline in GEM's paper
    divides by tau + 1.)
    Weight decay acts on the server's parameters theta and is divided too. Evaluation uses theta. For each worker the
    server keeps only the step at which it last sent parameters.
    """

    momentum: float = 0.9
    """Heavy-ball momentum (gamma) at the server, in [0, 1)."""
    correction: Correction = StalenessPenalty()
    """How a stale gradient is corrected before the server applies it."""
