"""NAG-ASGD: one Nesterov optimizer at the server, shared by all workers.

on gradient g from worker i:
    v     <- gamma v + g
    theta <- theta - eta v
    send theta - eta gamma v to i
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.groups import Grouped
from ..core.master import Master, Number


@dataclass(frozen=True)
class NAGASGD(Master, name="nag-asgd"):
    """ASGD with one Nesterov momentum for all workers: the simplest way to add momentum, which fails with many workers.

    The baseline of Hakimi, Barkai, Gabel, Schuster. Taming Momentum in a Distributed Asynchronous Environment.
    arXiv:1907.11612. We know that from others' notes on the paper.
    Differences from the paper: none known; its text was not available, and the equations are the standard ones. With
    one worker, a constant learning rate and no weight decay it is ``torch.optim.SGD(nesterov=True)``, whose parameters
    are the ones sent to the worker here.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. The server keeps no per-worker state.
    """

    looks_ahead = True
    momentum: float = 0.9
    """Nesterov momentum (gamma), in [0, 1)."""

    def begin(self, x: Tensor) -> Tensor:
        return torch.zeros_like(x)  # v [d]

    def move(self, x: Tensor, shared: Tensor, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, Tensor, Any]:
        v = axpy(self.momentum, shared, d)
        return axpy(-lr, v, x), v, mine

    def sends(self, x: Tensor, shared: Tensor, lr: Number) -> Tensor:
        return axpy(-lr * self.momentum, shared, x)

    def velocity(self, shared: Tensor, mine: Any, g: Tensor) -> Tensor:
        return shared

    def for_optimizer(self, rule: Grouped) -> Master:
        if not getattr(rule.groups[0], "nesterov", False):
            raise ValueError("NAGASGD is Nesterov momentum: give SGD nesterov=True, or take ASGD or DanaZero")
        return self
