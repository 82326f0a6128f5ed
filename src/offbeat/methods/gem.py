"""GEM: each update is scaled so that, with the other workers' updates, the model moves as far as with momentum SGD.

on gradient g from worker i:
    d     = -eta g
    m_i   <- mu m_i + d                                   the proxy: this worker's own momentum SGD
    pi    = clamp((kappa |m_i| - |theta - s_i|) / (|d| + eps), 0, pi_max)        elementwise
    s_i   <- theta;   theta <- theta + pi d
    send theta to i
"""

import math
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.descent import Grouped, axpy, count, has_momentum
from ..core.method import GradientServer
from ..core.schedule import Rate, rate, require_lr
from ..core.values import require, require_nonnegative


class GEMState(NamedTuple):
    """The state that the server of `GEM` shares among all workers."""

    x: Tensor  # central variable (theta) [d]
    step: Tensor  # gradients applied so far, 0-dim


class GEMWorkerState(NamedTuple):
    """The state that the server of `GEM` keeps for one worker."""

    m: Tensor  # first moment of this worker's updates, including the learning rate (m_i) [d]
    s: Tensor  # central variable just before this worker's last visit (s_i) [d]
    lr: Tensor  # learning rate of the last visit, 0-dim


class GemTerms(NamedTuple):
    """The terms of GEM's equations for one gradient."""

    m: Tensor  # the proxy's step (m_i) [d]
    moved: Tensor  # distance of the central variable since the worker's last visit, |theta - s_i| [d]
    pi: Tensor  # the scale before it is clamped [d]
    u: Tensor  # what is added to theta [d]


@dataclass(frozen=True)
class GEM(GradientServer):
    """Gradient Energy Matching: asynchronous updates whose energy stays below that of momentum SGD.

    Hermans, Louppe. Gradient Energy Matching for Distributed Asynchronous Gradient Descent. arXiv:1805.08469 (alg. 1).
    This holds for any number of workers, which enters only through the distance that the central variable theta moves
    between two visits of a worker.
    We have read the paper and the authors' code.
    Differences from the paper: the form is that of the authors' released code. pi is clamped to [0, pi_max], because
    the method diverges without the lower limit, and the bound of the proxy is kappa |m|. Unlike in that code, eps is
    added to |d| and not to d, so that the bound max(kappa |m|, |theta - s|) holds up to rounding. The moment is kept at
    the server, and is rescaled when the learning rate changes (momentum correction). A visit is atomic.
    Weight decay, which the paper does not have, acts at theta, inside the gradient. Evaluation uses theta. When a
    worker leaves, its moment is dropped. A newcomer starts without one, so its first update is kappa times that of
    plain SGD.
    """

    combines = "damped"

    lr: Rate = 0.01
    """Learning rate (eta), above 0, or a schedule over the gradients applied by all workers together."""
    _: KW_ONLY
    momentum: float = 0.9
    """Momentum of the proxy (mu), in [0, 1)."""
    kappa: float = 1.0
    """Upper bound of an update, as a multiple of the proxy's step, above 0. The authors report that 2 works well."""
    pi_max: float = 5.0
    """Upper limit of the scale, above 0. With momentum 0.9 a constant gradient would need 10, so 5 does limit it."""
    eps: float = 1e-12
    """Added to |d|, above 0."""
    weight_decay: float = 0.0
    """L2 penalty, at least 0."""

    def __post_init__(self) -> None:
        require_lr(self, "lr")
        require(self, "momentum", 0 <= self.momentum < 1, "must be in [0, 1)")
        require(self, "kappa", 0 < self.kappa < math.inf, "must be a finite number above 0")
        require(self, "pi_max", self.pi_max > 0, "must be above 0")
        require(self, "eps", self.eps > 0, "must be above 0")
        require_nonnegative(self, "weight_decay")

    def for_optimizer(self, rule: Grouped) -> GEM:
        if not has_momentum(rule):
            raise ValueError("GEM matches the energy of momentum, and SGD has none: give it some, or take GapAware")
        return self

    def init_server(self, x: Tensor) -> GEMState:
        return GEMState(x, count(x))

    def admit(self, s: GEMState) -> tuple[GEMState, GEMWorkerState, Tensor]:
        return s, GEMWorkerState(torch.zeros_like(s.x), s.x, torch.zeros_like(s.step)), s.x

    def leave(self, s: GEMState, own: GEMWorkerState) -> GEMState:
        return s

    def visit(self, s: GEMState, own: GEMWorkerState, g: Tensor) -> GemTerms:
        """The update that follows from the worker's gradient ``g`` [d] at the current central variable."""
        lr = rate(self.lr, s.step)
        if self.weight_decay:
            g = axpy(self.weight_decay, s.x, g)
        d = -lr * g
        m = self.momentum * torch.where(own.lr > 0, lr / own.lr, 1.0) * own.m + d
        moved = (s.x - own.s).abs()
        pi = (self.kappa * m.abs() - moved) / (d.abs() + self.eps)
        return GemTerms(m, moved, pi, pi.clamp(0.0, self.pi_max) * d)

    def serve(self, s: GEMState, own: GEMWorkerState, msg: Tensor) -> tuple[GEMState, GEMWorkerState, Tensor]:
        v = self.visit(s, own, msg)
        x = s.x + v.u
        return GEMState(x, s.step + 1), GEMWorkerState(v.m, s.x, torch.zeros_like(own.lr) + rate(self.lr, s.step)), x

    def refresh(self, s: GEMState, own: GEMWorkerState, reply: Tensor) -> tuple[GEMWorkerState, Tensor]:
        return own, s.x

    def master(self, s: GEMState) -> Tensor:
        return s.x

    def measure(self, s: GEMState, own: GEMWorkerState, msg: Tensor) -> dict[str, Tensor]:
        """Kinetic energies per parameter, and the share of parameters whose scale is clamped.

        ``energy`` is the mean of (theta + u - s)^2 / 2, from the movement of the central variable since the worker's
        last visit. ``proxy`` is the mean of (kappa m)^2 / 2, the energy of momentum SGD (eqs. 8 to 18).
        """
        v = self.visit(s, own, msg)
        return {
            "energy": ((s.x + v.u - own.s) ** 2).mean() / 2,
            "proxy": ((self.kappa * v.m) ** 2).mean() / 2,
            "clamped": ((v.pi <= 0) | (v.pi >= self.pi_max)).to(v.pi.dtype).mean(),
        }
