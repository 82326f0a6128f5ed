"""LWP: a worker is sent a linear prediction of the server's parameters at the time when its gradient arrives.

on gradient g from worker i:
    v     <- gamma v + g
    theta <- theta - eta v
    send theta - T eta v to i        T = expected lag
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.master import Master, Number
from ..core.values import require


class LWPState(NamedTuple):
    v: Tensor  # momentum [d]
    workers: Tensor  # workers present, 0-dim


@dataclass(frozen=True)
class LWP(Master):
    """Linear weight prediction as an asynchronous baseline: it extrapolates over the whole lag, without damping.

    Kosson, Chiley, Venigalla, Hestness, Koster. Pipelined Backpropagation at Scale. arXiv:2003.11666 (LWP-v).
    We have not checked this against the paper's text.
    Differences from the paper: a parameter server replaces the pipeline, so the lag is an expectation. By default it is
    the number of workers present. There is no spike compensation.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. A worker that joins or leaves only
    changes the default T.
    """

    momentum: float = 0.9
    """Heavy-ball momentum (gamma) at the server, in [0, 1)."""
    delay: float | None = None
    """Expected lag (T) in updates, at least 0; None: the number of workers present."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "delay", self.delay is None or self.delay >= 0, "must be at least 0, or None")

    def begin(self, x: Tensor) -> LWPState:
        return LWPState(torch.zeros_like(x), torch.zeros((), dtype=torch.float64, device=x.device))

    def add_worker(self, x: Tensor, shared: LWPState) -> tuple[LWPState, tuple[()]]:
        return shared._replace(workers=shared.workers + 1), ()

    def remove_worker(self, shared: LWPState, mine: tuple[()]) -> LWPState:
        return shared._replace(workers=shared.workers - 1)

    def move(
        self, x: Tensor, shared: LWPState, mine: tuple[()], d: Tensor, lr: Number
    ) -> tuple[Tensor, LWPState, tuple[()]]:
        v = axpy(self.momentum, shared.v, d)
        return axpy(-lr, v, x), shared._replace(v=v), mine

    def sends(self, x: Tensor, shared: LWPState, lr: Number) -> Tensor:
        delay = shared.workers if self.delay is None else self.delay
        return axpy(-lr * delay, shared.v, x)

    def velocity(self, shared: LWPState, mine: tuple[()], g: Tensor) -> Tensor:
        return shared.v
