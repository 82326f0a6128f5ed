"""A small problem in float64, and comparisons of the paths that methods take on it."""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

TOLERANCE = 1e-9  # relative, in float64: rounding stays far below it, a wrong term far above


@dataclass(frozen=True)
class Bowl:
    """A convex, slightly non-quadratic loss with coupled parameters. Gradient noise depends only on worker and step."""

    d: int = 7
    noise: float = 0.3
    dtype: torch.dtype = torch.float64

    @cached_property
    def arrays(self) -> list[np.ndarray[Any, Any]]:
        """The Hessian, the optimum, and 1, 2, ..., d. For such small arrays numpy takes half of torch's time."""
        k = torch.arange(1, self.d + 1, dtype=torch.float64)
        mix = torch.sin(torch.outer(k, k))
        hessian = torch.diag(torch.logspace(0, -1, self.d, dtype=torch.float64)) + 0.2 * mix @ mix.T / self.d
        return [t.to(self.dtype).numpy() for t in (hessian, 2 + torch.cos(k), k)]

    def x0(self) -> Tensor:
        return torch.linspace(-1, 1, self.d, dtype=self.dtype) + 0.15

    @np.errstate(all="ignore")  # a run may diverge
    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        hessian, optimum, k = self.arrays
        offset = x.numpy() - optimum
        slope, root = hessian @ offset, np.sqrt(1 + offset * offset)
        noise = self.noise * np.sin(k * (0.7 + 1.3 * step + 2.9 * worker))
        loss = 0.5 * offset @ slope + 0.1 * (root.sum() - self.d)
        return torch.from_numpy(slope + 0.1 * offset / root + noise), torch.tensor(loss)

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": float(self.grad(x, 0, 0)[1])}


def relative_error(a: Tensor, b: Tensor) -> float:
    """The largest relative error of a row, for two histories ``[steps, d]``; or that of two vectors."""
    assert a.shape == b.shape
    assert a.dtype == b.dtype == torch.float64
    worst = ((a - b).norm(dim=-1) / b.norm(dim=-1)).max()
    return float(worst) if torch.isfinite(a).all() else float("inf")


def same(a: Tensor, b: Tensor) -> bool:
    """Whether two histories or vectors are equal except for rounding."""
    return relative_error(a, b) <= TOLERANCE


def differ(a: Tensor, b: Tensor) -> bool:
    """Whether two histories or vectors differ by far more than rounding."""
    return relative_error(a, b) > 1e-4
