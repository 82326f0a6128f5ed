"""`Accumulated`: a problem whose steps consist of several micro-batches."""

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .problem import Problem
from .values import require, require_count


@dataclass(frozen=True)
class Accumulated:
    """A problem with gradient accumulation: a step's gradient is the mean over several minibatches of another one.

    The automatic mode may share such steps among its workers. In `simulate`, ``gradients`` and the speed of a cluster
    count whole steps.

    Examples:
        >>> problem = ob.Accumulated(ob.tasks.Quadratic(), micro_batches=8)
        >>> alone = ob.simulate(ob.Automatic(), problem, ob.Cluster(1, ob.Fixed(1.0)), gradients=20)
        >>> shared = ob.simulate(ob.Automatic(), problem, ob.Cluster(4, ob.Fixed(1.0)), gradients=20)
        >>> alone.seconds, shared.seconds, torch.allclose(alone.x, shared.x, atol=1e-6)
        (20.0, 5.0, True)
    """

    problem: Problem
    """Its minibatches are the micro-batches. Those of a shared step are all worker 0's, whoever computes them."""
    micro_batches: int = 4
    """The number of micro-batches in a step, at least 1."""
    clip: float | None = None
    """The largest norm of a step's gradient, above 0; None: it is not clipped."""

    def __post_init__(self) -> None:
        require(self, "problem", isinstance(self.problem, Problem), "must be a Problem such as tasks.Quadratic()")
        require_count(self, "micro_batches", 1)
        require(self, "clip", self.clip is None or 0 < self.clip < math.inf, "must be above 0, or None")

    def x0(self) -> Tensor:
        """See `Problem.x0`."""
        return self.problem.x0()

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """See `Problem.grad`."""
        total, loss = self.part(x, worker, step, 0)
        for index in range(1, self.micro_batches):
            g, more = self.part(x, worker, step, index)
            total += g
            loss += more
        return self.clipped(total), loss

    def part(self, x: Tensor, worker: int, step: int, index: int) -> tuple[Tensor, Tensor]:
        """Return what the micro-batch with this ``index`` adds to the gradient [d] and to the loss of a step."""
        g, loss = self.problem.grad(x, worker, step * self.micro_batches + index)
        return g / self.micro_batches, torch.as_tensor(loss) / self.micro_batches

    def clipped(self, g: Tensor) -> Tensor:
        """Clip ``g`` [d], the sum of a step's parts, to the norm `clip`."""
        return g if self.clip is None else g / (g.norm() / self.clip).clamp(min=1.0)

    def evaluate(self, x: Tensor) -> dict[str, float]:
        """See `Problem.evaluate`."""
        return self.problem.evaluate(x)

    def __getattr__(self, name: str) -> Any:
        """The optional fields of a problem."""
        if name not in ("shapes", "provenance"):
            raise AttributeError(name)
        return getattr(self.problem, name)
