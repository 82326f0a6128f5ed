"""Asynchronous Adam: the server updates one pair of moments with the gradients of all workers.

on gradient g from worker i:
    m     <- beta1 m + (1 - beta1) g
    n     <- beta2 n + (1 - beta2) g^2
    theta <- theta - eta m_hat / (sqrt(n_hat) + eps)
    send theta to i
"""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ..core.descent import Adam, AdamState, axpy
from ..core.groups import Grouped
from ..core.master import Master, Number
from ..core.schedule import Rate
from ..core.values import require
from .asgd import ASGD


@dataclass(frozen=True)
class AsyncAdam(Master):
    """Adam at the parameter server, with one pair of moments for all workers.

    Kingma, Ba. Adam: A Method for Stochastic Optimization. ICLR 2015. arXiv:1412.6980.
    We have not checked this against the paper's text. We know the method from PyTorch's code.
    Differences from the paper: gradients are stale, and a `Correction` may be applied to them first. With one worker it
    is ``torch.optim.Adam``.
    Weight decay is an L2 penalty on the server's parameters theta. Evaluation uses theta. The server keeps no
    per-worker state.
    """

    lr: Rate = 0.001
    """Learning rate (alpha), above 0, or a schedule over the gradients applied by all workers together."""
    betas: tuple[float, float] = (0.9, 0.999)
    """Decay rates of the first and second moment, each in [0, 1)."""
    eps: float = 1e-8
    """Added to the denominator, above 0."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(
            self, "betas", len(self.betas) == 2 and all(0 <= b < 1 for b in self.betas), "must be two numbers in [0, 1)"
        )
        require(self, "eps", self.eps > 0, "must be above 0")

    @property
    def square_decay(self) -> float:
        return self.betas[1]

    def _adam(self) -> Adam:
        return Adam(self.lr, betas=self.betas, eps=self.eps)

    def begin(self, x: Tensor) -> AdamState:
        return self._adam().init(x)

    def move(self, x: Tensor, shared: AdamState, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, AdamState, Any]:
        adam = self._adam()
        shared = adam.moments(shared, d)
        return axpy(-lr, adam.direction(shared), x), shared, mine

    def velocity(self, shared: AdamState, mine: Any, g: Tensor) -> Tensor:
        return self._adam().direction(shared)

    def for_optimizer(self, rule: Grouped) -> Master:
        if not rule.adaptive:
            raise ValueError(f"{self.name} is Adam, and the optimizer is SGD: take ASGD, GapAware or DanaGA")
        return ASGD(correction=self.correction)  # `ServerOptimizer` has the second moment
