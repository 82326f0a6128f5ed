"""The interface of what is trained: first parameters, stochastic gradients and an evaluation on one vector.

`Widened` and `Accumulated` wrap a problem, for half precision and for gradient accumulation.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, Self, TypeGuard, runtime_checkable

import torch
from torch import Tensor

from .values import require, require_count

Shapes = Mapping[str, Sequence[int]]
"""The shapes of a model's tensors by name, in the order in which the tensors lie in the flat vector."""
UNNAMED: Shapes = MappingProxyType({})
"""The shapes of a model that is one vector, without named tensors."""


@runtime_checkable
class Problem(Protocol):
    """A stochastic optimisation problem over one flat vector of ``d`` parameters.

    Every method is a pure function of its arguments and of the seed that the problem was built with. The same
    ``(x, worker, step)`` gives the same bits, in any order and in any process. Replays depend on this.

    If the vector consists of named tensors, the problem may have a field ``shapes`` of type `Shapes`. If its
    minibatches differ in size, it may have a method ``tokens(worker, step)`` that returns the size of one, above 0.
    Methods that weigh workers by their data use it.

    If `x0` is of bfloat16 or float16, so is each ``x`` that the problem gets. The method's state is float32
    (`widened`).
    """

    def x0(self) -> Tensor:
        """The first parameters, ``Tensor[d]``, the same at every call. The caller does not change the tensor."""
        ...

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """The minibatch gradient ``Tensor[d]`` and loss ``Tensor[]`` at ``x`` for this worker's ``step``-th minibatch.

        ``step`` counts this worker's gradients from 0. ``x`` is not changed; the gradient is a new tensor.
        """
        ...

    def evaluate(self, x: Tensor) -> dict[str, float]:
        """Evaluation metrics at ``x`` by name, for instance ``{"loss": ..., "accuracy": ...}`` on held-out data."""
        ...


def shapes_of(problem: Problem) -> Shapes:
    """The tensors of the problem's model; empty if the problem has no ``shapes``."""
    shapes: Shapes = getattr(problem, "shapes", UNNAMED)
    return shapes


@dataclass(frozen=True, repr=False)
class Widened:
    """Presents a ``problem`` whose parameters are in half precision (``dtype``) as a problem over float32."""

    problem: Problem
    dtype: torch.dtype

    def x0(self) -> Tensor:
        return self.problem.x0().float()

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        g, loss = self.problem.grad(x.to(self.dtype), worker, step)
        return g.float(), loss

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return self.problem.evaluate(x.to(self.dtype))

    def __getattr__(self, name: str) -> Any:
        """The optional parts of a problem that take no parameters."""
        if name not in ("shapes", "tokens", "provenance"):
            raise AttributeError(name)
        return getattr(self.problem, name)

    def __repr__(self) -> str:
        return repr(self.problem)


def widened(problem: Problem) -> Problem:
    """``problem``, over float32 if it has half precision. In half precision, rounding would undo small steps."""
    dtype = problem.x0().dtype
    return Widened(problem, dtype) if dtype in (torch.bfloat16, torch.float16) else problem


class Point(NamedTuple):
    """The arguments for one call of `Problem.grad`, together with the problem."""

    problem: Problem
    x: Tensor  # parameters [d]
    worker: int
    step: int  # number of the worker's gradients before this one


@runtime_checkable
class Batched(Problem, Protocol):
    """A problem that can compute several gradients at once: in one call, or in several threads."""

    def batch_key(self) -> object:
        """An object that is the same for all problems whose gradients can be computed in one call.

        These are the problems that `with_seed` has made from each other.
        """
        ...

    def with_seed(self, seed: int) -> Self:
        """A copy of the problem with another seed."""
        ...

    def threaded_grad(self, point: Point) -> Callable[[], tuple[Tensor, Tensor]] | None:
        """A function that returns the same bits as `grad` at ``point``, or None if only `grad` itself can compute them.

        The function may be called once, in any thread, while others run. It changes no state of the process, such as
        torch's random number generators.
        """
        ...

    def max_batched(self, point: Point) -> int:
        """The number of gradients like the one at ``point`` that fit into memory at once, at least 1."""
        ...

    def grads(self, points: Sequence[Point]) -> tuple[Tensor, Tensor]:
        """The gradients ``Tensor[n, d]`` and losses ``Tensor[n]`` at ``points``: those of `grad`, to rounding."""
        ...


def is_batched(problem: Problem) -> TypeGuard[Batched]:
    """Whether ``problem`` has the functions of `Batched`."""
    return isinstance(problem, Batched)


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
