"""ASGD and its baselines: the server applies each message when it arrives, and sends the worker new parameters.

on gradient g from worker i:
    ASGD:        v   <- momentum v + g;   theta <- theta - eta v;     send theta
    NAG-ASGD:    v   <- gamma v + g;      theta <- theta - eta v;     send theta - eta gamma v
    Multi-ASGD:  v_i <- gamma v_i + g;    theta <- theta - eta v_i;   send theta
    LWP:         v   <- gamma v + g;      theta <- theta - eta v;     send theta - T eta v,   T = expected lag
    Adam:        m <- beta1 m + (1 - beta1) g;   n <- beta2 n + (1 - beta2) g^2
                 theta <- theta - eta m_hat / (sqrt(n_hat) + eps);    send theta

Downpour:
    worker:  period times  a <- a - eta (g + wd x),  x <- x - eta (g + wd x);   send a;   a <- 0
    server:  theta <- theta + a;   send theta
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.groups import Grouped
from ..core.master import Master, Number


@dataclass(frozen=True)
class ASGD(Master):
    """Asynchronous SGD with a parameter server: each gradient is applied when it arrives, however stale it is.

    Dean et al. Large Scale Distributed Deep Networks. NIPS 2012.
    We have not checked this against the paper's text.
    Differences from the paper: there is no Adagrad at the server, and a worker sends one gradient per visit (`Downpour`
    has longer periods). An optional heavy-ball momentum is shared by all workers; `GapAware` builds on it.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. The server keeps no per-worker state,
    so they can join and leave without effect.
    """

    momentum: float = 0.0
    """Heavy-ball momentum (gamma) at the server, in [0, 1)."""

    def begin(self, x: Tensor) -> Any:
        return torch.zeros_like(x) if torch.as_tensor(self.momentum).any() else ()  # v [d]

    def move(self, x: Tensor, shared: Any, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, Any, Any]:
        if not len(shared):
            return axpy(-lr, d, x), (), mine
        v = axpy(self.momentum, shared, d)
        return axpy(-lr, v, x), v, mine

    def velocity(self, shared: Any, mine: Any, g: Tensor) -> Tensor:
        return shared if len(shared) else g

    def for_optimizer(self, rule: Grouped) -> Master:
        return self
