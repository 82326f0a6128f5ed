"""`Recipe`, the base class of the built-in tasks, and `OnDevice`, which moves such a task to a GPU."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Self, cast

import torch
from torch import Tensor, nn

from ..core.problem import Point, Shapes
from ..core.values import refuse
from .data import Where
from .gradients.recorded_graph import Pair
from .supervised import Supervised


class Recipe(ABC):
    """A problem given by a few plain values. On first use, once per process, `build` makes a `Supervised` of them.

    Subclasses are frozen dataclasses: cheap to print, compare and pickle.
    """

    @classmethod
    def data(cls) -> Where | None:
        """Where its files were looked for, and which of them exist; None if it needs no files.

        The files are looked for at each call (see `offbeat.tasks.data`), and are not read.
        """
        return None

    @abstractmethod
    def build(self) -> Supervised:
        """The problem itself, with model and data."""

    @cached_property
    def problem(self) -> Supervised:
        """The problem that `build` has made."""
        return self.build()

    def with_seed(self, seed: int) -> Self:
        """The same task with another seed. They share module and data, unless these depend on the seed."""
        other = replace(cast(Any, self), seed=seed)
        other.__dict__["problem"] = self.problem.with_seed(seed)
        return cast(Self, other)

    def x0(self) -> Tensor:
        """The initial parameters, ``Tensor[d]``."""
        return self.problem.x0()

    @property
    def shapes(self) -> Shapes:
        """The shape of each trainable parameter of the module, by name, in the order of the flat vector."""
        return self.problem.shapes

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """The gradient ``Tensor[d]`` and the loss ``Tensor[]`` of this worker's ``step``-th minibatch at ``x``."""
        return self.problem.grad(x, worker, step)

    def grads(self, points: Sequence[Point]) -> tuple[Tensor, Tensor]:
        """The gradients ``Tensor[n, d]`` and losses ``Tensor[n]`` at points of tasks with one `batch_key`, in one
        call."""
        return self.problem.grads([p._replace(problem=p.problem.problem) for p in points])  # type: ignore[attr-defined]

    def threaded_grad(self, point: Point) -> Callable[[], Pair] | None:
        """A function that returns `grad` at ``point`` in any thread, or None: see `Supervised.threaded_grad`."""
        return self.problem.threaded_grad(point)

    def batch_key(self) -> object:
        """The same object for this task and those made of it by `with_seed` that share module and data."""
        return self.problem.batch_key()

    def max_batched(self, point: Point) -> int:
        """The number of gradients like the one at ``point`` that fit into memory at once."""
        return self.problem.max_batched(point)

    def evaluate(self, x: Tensor) -> dict[str, float]:
        """The metrics at ``x`` on the test set: ``"loss"`` and the task's own."""
        return self.problem.evaluate(x)

    @property
    def provenance(self) -> Mapping[str, str]:
        """For each file of the data: ``"official"``, or how it differs."""
        return self.problem.provenance

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name != "problem"}


@dataclass(frozen=True)
class OnDevice(Recipe):
    """A task whose model and data are on a device. Raises ``ValueError`` if torch cannot use that device."""

    task: Recipe
    """The task."""
    device: str = "cuda"
    """The device: cpu, cuda, cuda:1, ..."""
    seed: int = 0
    """The random seed, which replaces that of the task."""

    def __post_init__(self) -> None:
        try:
            torch.empty(0, dtype=torch.float64, device=self.device)  # that of a method's counts; Apple's MPS has none
        except (RuntimeError, AssertionError, TypeError) as error:
            refuse(
                self,
                "device",
                self.device,
                f"choose one that this machine has, with float64 ({str(error).splitlines()[0]})",
            )

    def build(self) -> Supervised:
        problem: Supervised = replace(cast(Any, self.task), seed=self.seed).build()
        return replace(problem, model=partial(_moved, problem.model, self.device))


def _moved(model: Callable[[], nn.Module], device: str) -> nn.Module:
    return model().to(device)
