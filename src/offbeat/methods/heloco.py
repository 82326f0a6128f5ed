"""The look-ahead and HeLoCo: DANA's idea for updates of many local steps, with one momentum for any number of workers.

worker:  H steps of the inner rule, from the reply to theta';   Delta = reply - theta'
server:  G <- rho correct(Delta, m);   m <- mu m + (1 - mu) G;   theta <- theta - eta (G + mu m)
         reply theta - eta mu m

For the look-ahead, correct(Delta, m) = Delta. HeLoCo corrects each tensor by its cosine c to the momentum, the more
strongly the larger q = |Delta| / (|Delta| + kappa |m|) is:
    c >= c_ok:   it stays
    c < 0:       its part along m shrinks by the share min(-k_s c q, b_max)
    otherwise:   it keeps its length, and turns to (1 - l) Delta / |Delta| + l m / |m|, with l = min(k_d (1 - c) q, 1)
"""

import math
from dataclasses import KW_ONLY, dataclass

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.fragments import Contiguous, Fragmentation
from ..core.schedule import Rate, rate
from ..core.values import ByWorkers, require, require_kind, require_nonnegative
from .async_local_sgd import AsyncLocalSGD, AsyncOuterState

EPS = 1e-8
"""An update or a momentum with a smaller norm is treated as having no direction."""


@dataclass(frozen=True)
class LookAhead(AsyncLocalSGD):
    """Asynchronous local SGD with outer momentum, whose workers start from the parameters that this momentum predicts.

    Momentum look-ahead for asynchronous low-communication training (ICLR 2025 workshop), the baseline of HeLoCo,
    arXiv:2606.00271.
    Differences from the paper: its text was not available, and the equations are those of HeLoCo's public
    implementation. A constant update leads to steps of eta (1 + mu) rho, not eta / (1 - mu) as with Nesterov momentum.
    The default weight is 1 / n for n workers, which keeps the bound of `AsyncLocalSGD`; that implementation recommends
    1 / sqrt(n).
    Weight decay is part of the inner rule. Evaluation uses the server's model theta. The server keeps theta and m, and
    no vector for a worker.
    """

    _: KW_ONLY
    outer_lr: Rate = 0.7
    """Outer learning rate (eta), above 0, or a schedule over the updates applied."""
    outer_momentum: float = 0.9
    """Outer momentum (mu), in [0, 1)."""
    weight: float = ByWorkers(1.0, 1)
    """The weight of an update (rho), above 0."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "outer_momentum", 0 <= self.outer_momentum < 1, "must be in [0, 1)")
        require(self, "weight", 0 < self.weight < math.inf, "must be a finite number above 0")

    def correct(self, move: Tensor, m: Tensor) -> Tensor:
        """What the server applies in place of a ``move`` [d], if its momentum is ``m`` [d]."""
        return move

    def init_server(self, x: Tensor) -> AsyncOuterState:
        return super().init_server(x)._replace(sum=x.new_zeros(()))

    def outer(self, s: AsyncOuterState, g: Tensor, lr: float | Tensor) -> tuple[Tensor, Tensor, Tensor]:
        g, mu = self.weight * self.correct(g, s.m), self.outer_momentum
        m = axpy(1 - mu, g, mu * s.m)
        return axpy(-lr, axpy(mu, m, g), s.x), m, s.sum

    def sends(self, s: AsyncOuterState) -> Tensor:
        return axpy(-rate(self.outer_lr, s.visits) * self.outer_momentum, s.m, s.x)


@dataclass(frozen=True)
class HeLoCo(LookAhead, name="heloco"):
    """`LookAhead` with a server that rotates or shrinks each tensor of an update that disagrees with its momentum.

    HeLoCo: Heterogeneity-aware Low-Communication Training. arXiv:2606.00271.
    Differences from the paper: those of `LookAhead`. The model cannot be divided among several servers. With FSDP, each
    rank's part of a tensor is corrected by itself.
    Weight decay is part of the inner rule. Evaluation uses the server's model theta.
    """

    _: KW_ONLY
    aligned: float = 0.2
    """A tensor is left unchanged if its cosine to the momentum is at least this (c_ok), in [0, 1]."""
    shrinking: float = 0.5
    """How strongly a tensor that points against the momentum is shrunk (k_s), at least 0."""
    most_shrinking: float = 0.5
    """The largest fraction by which such a tensor is shrunk (b_max), in [0, 1]."""
    turning: float = 1.0
    """How strongly any other tensor is rotated towards the momentum (k_d), at least 0."""
    kappa: float = 3.0
    """The weight of the momentum's norm in q, above 0."""
    fragmentation: Fragmentation = Contiguous()  # type: ignore[misc]
    """Set by the engine to a single fragment that lists the model's tensors. You do not need to set it."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "aligned", 0 <= self.aligned <= 1, "must be in [0, 1]")
        require(self, "kappa", 0 < self.kappa < math.inf, "must be a finite number above 0")
        require(self, "most_shrinking", 0 <= self.most_shrinking <= 1, "must be in [0, 1]")
        require_kind(self, "fragmentation", Fragmentation, "Contiguous()")
        for name in ("shrinking", "turning"):
            require_nonnegative(self, name)

    @property
    def divisible(self) -> bool:
        return False

    def correct(self, move: Tensor, m: Tensor) -> Tensor:
        sizes = [piece.size for piece in sorted(self.divide(len(move)).pieces[0], key=lambda piece: piece.start)]
        pairs = zip(move.split(sizes), m.split(sizes), strict=True)  # type: ignore[no-untyped-call]
        return torch.cat([self._corrected(*pair) for pair in pairs])

    def _corrected(self, move: Tensor, m: Tensor) -> Tensor:
        """The corrected ``move`` [n] of one tensor, whose momentum is ``m`` [n]."""
        length, speed = math.sqrt(torch.dot(move, move)), math.sqrt(torch.dot(m, m))
        if (
            not (length >= EPS and speed >= EPS)
            or (cosine := float(torch.dot(move, m)) / (length * speed)) >= self.aligned
        ):
            return move
        q = length / (length + self.kappa * speed + EPS)
        if cosine < 0:
            share = min(-self.shrinking * cosine * q, self.most_shrinking)
            return axpy(-share * cosine * length / speed, m, move)
        turn = min(self.turning * (1 - cosine) * q, 1.0)
        norm = math.sqrt((1 - turn) ** 2 + turn**2 + 2 * turn * (1 - turn) * cosine)  # of the mixed direction
        return axpy(turn * length / (speed * norm), m, (1 - turn) / norm * move)
