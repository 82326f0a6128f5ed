"""Multi-ASGD: the server keeps a momentum vector for each worker, and sends its own parameters without a look-ahead.

on gradient g from worker i:
    v_i   <- gamma v_i + g
    theta <- theta - eta v_i
    send theta to i
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.master import Master, Number


@dataclass(frozen=True)
class MultiASGD(Master):
    """ASGD with a momentum for each worker. Compared with DANA, it shows the effect of the look-ahead.

    The baseline of Hakimi, Barkai, Gabel, Schuster. Taming Momentum in a Distributed Asynchronous Environment.
    arXiv:1907.11612. We know that from others' notes on the paper.
    Differences from the paper: none known; its text was not available. With one worker it is heavy-ball SGD.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. When a worker leaves, its momentum is
    dropped. A newcomer starts without momentum.
    """

    velocity_per_worker = True
    momentum: float = 0.9
    """Heavy-ball momentum (gamma) of each worker, in [0, 1)."""

    def add_worker(self, x: Tensor, shared: Any) -> tuple[Any, Tensor]:
        return shared, torch.zeros_like(x)  # v_i [d]

    def move(self, x: Tensor, shared: Any, mine: Tensor, d: Tensor, lr: Number) -> tuple[Tensor, Any, Tensor]:
        v = axpy(self.momentum, mine, d)
        return axpy(-lr, v, x), shared, v

    def velocity(self, shared: Any, mine: Tensor, g: Tensor) -> Tensor:
        return mine
