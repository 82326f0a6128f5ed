"""Two corrections of a stale gradient: Staleness-Aware divides it by its lag, and DC-ASGD extrapolates it.

Staleness-Aware:  g <- g / max(1, tau)                          for a gradient that is tau updates late
DC-ASGD-c:        g <- g + lambda g^2 (theta - w_i)             lambda g^2 approximates the Hessian's diagonal
DC-ASGD-a:        MS_i <- m MS_i + (1 - m) g^2
                  g <- g + lambda0 / sqrt(MS_i + eps) g^2 (theta - w_i)
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..core.master import Correction, Stale
from ..core.schedule import Rate
from ..core.values import ByWorkers, require, require_nonnegative
from .asgd import ASGD


@dataclass(frozen=True)
class DelayCompensation(Correction):
    """Delay compensation with a constant strength: g + lambda g^2 (theta - w_i). Weight decay is added afterwards.

    Zheng et al. Asynchronous Stochastic Gradient Descent with Delay Compensation. ICML 2017. arXiv:1609.08326.
    """

    compares = True
    strength: float = 0.04
    """Strength of the compensation (lambda), at least 0."""

    def __post_init__(self) -> None:
        require_nonnegative(self, "strength")

    def correct(self, memory: Any, mine: Any, stale: Stale) -> tuple[Tensor, Any, Any]:
        g = stale.g
        return g + self.strength * g * g * (stale.x - stale.sent) + stale.decay, memory, mine


@dataclass(frozen=True)
class AdaptiveDelayCompensation(Correction):
    """Delay compensation with an adaptive strength: g + lambda0 / sqrt(MS_i + eps) g^2 (theta - w_i).

    Zheng et al. Asynchronous Stochastic Gradient Descent with Delay Compensation. ICML 2017. arXiv:1609.08326.
    MS_i is a running mean of g^2 for each worker. Weight decay is added afterwards.
    """

    compares = True
    strength: float = 2.0
    """Strength of the compensation (lambda0), at least 0."""
    decay: float = 0.95
    """Decay of the running mean of squared gradients (m), in [0, 1)."""
    eps: float = 1e-7
    """Added under the root, above 0."""

    def __post_init__(self) -> None:
        require_nonnegative(self, "strength")
        require(self, "decay", 0 <= self.decay < 1, "must be in [0, 1)")
        require(self, "eps", self.eps > 0, "must be above 0")

    def begin_worker(self, memory: Any, x: Tensor) -> Tensor:
        return torch.zeros_like(x)  # MS_i [d]

    def correct(self, memory: Any, mine: Tensor, stale: Stale) -> tuple[Tensor, Any, Tensor]:
        g = stale.g
        square = self.decay * mine + (1 - self.decay) * g * g
        strength = self.strength / (square + self.eps).sqrt()
        return g + strength * g * g * (stale.x - stale.sent) + stale.decay, memory, square


@dataclass(frozen=True)
class DCASGD(ASGD, name="dc-asgd"):
    """Delay-compensated ASGD, with the adaptive strength (DC-ASGD-a) unless another correction is given.

    Zheng et al. Asynchronous Stochastic Gradient Descent with Delay Compensation. ICML 2017. arXiv:1609.08326.
    We know the paper from the authors' code, and not from its text.
    Differences from the paper: the copy of the parameters that a worker was sent starts at the initial parameters; in
    the authors' code it starts at 0. ``correction=DelayCompensation(0.04)`` is DC-ASGD-c. The default momentum is 0,
    as in that code.
    Weight decay acts on the server's parameters theta, outside the squared gradient. Evaluation uses theta. For each
    worker the server keeps MS_i and a copy of the parameters last sent, until the worker leaves.
    """

    lr: Rate = ByWorkers(0.05, 32)
    """Learning rate (eta), above 0, or a schedule of the gradients applied by all workers together."""
    correction: Correction = AdaptiveDelayCompensation()
    """How a stale gradient is corrected before the server applies it."""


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
