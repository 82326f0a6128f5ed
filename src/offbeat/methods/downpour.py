"""Downpour: a worker takes several steps on its own, sends their sum, and fetches the server's parameters.

worker:  period times  a <- a - eta (g + wd x),  x <- x - eta (g + wd x);   send a;   a <- 0
server:  theta <- theta + a;   send theta
"""

from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.descent import axpy, count
from ..core.method import ServerMethod
from ..core.schedule import Rate, rate, require_rate
from ..core.values import require_count, require_nonnegative


class DownpourWorker(NamedTuple):
    x: Tensor  # local parameters [d]
    a: Tensor  # sum of the steps since the last exchange [d]
    step: Tensor  # step of the whole run: the server's at the last exchange plus own steps since, 0-dim


class DownpourState(NamedTuple):
    x: Tensor  # the server's model (theta) [d]
    step: Tensor  # gradients applied so far, 0-dim


@dataclass(frozen=True)
class Downpour(ServerMethod):
    """Downpour SGD: workers add up their local steps and exchange every ``period`` gradients. Period 1 is plain ASGD.

    Dean et al. Large Scale Distributed Deep Networks. NIPS 2012.
    We have not checked this against the paper's text. We know the method from mpiT, the code of EASGD's author.
    Differences from the paper: the server has plain SGD instead of Adagrad. Pushing and fetching share one period and
    one visit. The first exchange comes after ``period`` gradients, not after one. Schedules count the gradients of the
    whole run: those of the server at the last exchange, plus the worker's own since then.
    Weight decay acts on the worker's parameters. Evaluation uses the server's parameters theta. The server keeps no
    per-worker state. If a worker crashes, its steps since the last exchange are lost.
    """

    additive = True
    lr: Rate = 0.05
    """Learning rate (eta), above 0, or a schedule over the gradients taken by all workers together."""
    _: KW_ONLY
    period: int = 1  # type: ignore[misc]
    """Local gradients between two exchanges, at least 1."""
    weight_decay: float = 0.0
    """L2 penalty, at least 0."""

    def __post_init__(self) -> None:
        require_rate(self, "lr")
        require_count(self, "period")
        require_nonnegative(self, "weight_decay")

    def init(self, start: tuple[Tensor, Tensor]) -> DownpourWorker:
        x, step = start
        return DownpourWorker(x, torch.zeros_like(x), step)

    def params(self, w: DownpourWorker) -> Tensor:
        return w.x

    def local(self, w: DownpourWorker, g: Tensor) -> DownpourWorker:
        if self.weight_decay:
            g = axpy(self.weight_decay, w.x, g)
        d = rate(self.lr, w.step) * g
        return DownpourWorker(w.x - d, w.a - d, w.step + 1)

    def push(self, w: DownpourWorker) -> Tensor:
        return w.a

    def pull(self, w: DownpourWorker, reply: tuple[Tensor, Tensor]) -> DownpourWorker:
        return self.init(reply)

    def init_server(self, x: Tensor) -> DownpourState:
        return DownpourState(x, count(x))

    def admit(self, s: DownpourState) -> tuple[DownpourState, tuple[()], tuple[Tensor, Tensor]]:
        return s, (), (s.x, s.step)

    def leave(self, s: DownpourState, own: tuple[()]) -> DownpourState:
        return s

    def serve(
        self, s: DownpourState, own: tuple[()], msg: Tensor
    ) -> tuple[DownpourState, tuple[()], tuple[Tensor, Tensor]]:
        s = DownpourState(s.x + msg, s.step + self.period)
        return s, own, (s.x, s.step)

    def refresh(
        self, s: DownpourState, own: tuple[()], reply: tuple[Tensor, Tensor]
    ) -> tuple[tuple[()], tuple[Tensor, Tensor]]:
        return own, (s.x, s.step)

    def master(self, s: DownpourState) -> Tensor:
        return s.x
