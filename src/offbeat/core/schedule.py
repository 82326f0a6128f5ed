"""Learning-rate schedules: frozen values that are pure functions of a step.

What counts as a step depends on where the learning rate is used. For a server method, steps are the gradients of all
workers together. For a descent rule at a worker, they are that worker's own steps. `Method.horizon` is the number of
steps in a run. Schedules use tensor operations only, so that a compiled handler need not be compiled again for each
step.

    0.1 * Warmup(500) * MultiStep((8000, 12000), factor=0.1)
"""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import overload

import torch
from torch import Tensor

from .values import builtin, require, require_count


@dataclass(frozen=True)
class Schedule(ABC):
    """A learning rate as a function of the step. Schedules can be multiplied with each other and with numbers."""

    __array_ufunc__ = None  # so that a product with a NumPy number also uses `__rmul__`

    def __call__(self, step: int | float | Tensor) -> Tensor:
        """The learning rate at ``step`` (counted from 0), a 0-dim float64 tensor."""
        return self.at(torch.as_tensor(step, dtype=torch.float64))

    @abstractmethod
    def at(self, step: Tensor) -> Tensor:
        """The learning rate at ``step``, a 0-dim float64 tensor."""

    def number(self) -> float | Tensor:
        """The learning rate, if it does not depend on the step. Raises ``TypeError`` if it does."""
        raise TypeError(
            f"the learning rate is used as a number, and it contains the schedule {self!r}: write rate(self.lr, step) "
            "in place of self.lr, after `from offbeat.core.schedule import rate`"
        )

    @overload
    def __mul__(self, other: Tensor) -> Tensor: ...

    @overload
    def __mul__(self, other: float | Schedule) -> Product: ...

    def __mul__(self, other: float | Schedule | Tensor) -> Product | Tensor:
        if isinstance(other, Tensor):  # a method with the field ``lr: float`` computes ``self.lr * g``
            return self.number() * other
        return Product(self, other if isinstance(other, Schedule) else Constant(other))

    __rmul__ = __mul__

    def __neg__(self) -> Product:
        return self * -1.0


Rate = float | Schedule
"""A learning rate: a number, or a schedule of the step."""


def rate(lr: Rate, step: Tensor) -> float | Tensor:
    """The value of ``lr`` at ``step``: a 0-dim tensor if ``lr`` is a schedule, else the number itself."""
    return lr.at(step) if isinstance(lr, Schedule) else lr


def scaled(lr: Rate, factor: Rate) -> Rate:
    """The product of two learning rates."""
    return lr if factor == 1 else lr * factor


def require_lr(owner: object, field: str) -> None:
    """Raise ``ValueError`` unless the field is a schedule or a finite number above 0."""
    lr = builtin(owner, field)
    ok = isinstance(lr, Schedule) or (isinstance(lr, float | int) and 0 < lr < math.inf)
    require(owner, field, ok, "must be a finite number above 0, or a schedule such as 0.1 * Warmup(500)")


@dataclass(frozen=True)
class Constant(Schedule):
    """The same learning rate at every step.

    Examples:
        >>> schedule = ob.Constant(0.1)
        >>> [round(float(schedule(step)), 3) for step in range(5)]
        [0.1, 0.1, 0.1, 0.1, 0.1]
    """

    value: float
    """The learning rate; must be finite."""

    def __post_init__(self) -> None:
        require(self, "value", math.isfinite(self.value), "must be finite")

    def at(self, step: Tensor) -> Tensor:
        return torch.full_like(step, self.value)

    def number(self) -> float:
        return self.value


@dataclass(frozen=True)
class Warmup(Schedule):
    """A factor that rises linearly to 1 over the first ``steps`` steps, and then stays at 1 (Goyal et al. 2017).

    At step t it is ``start + (1 - start) * min(1, (t + 1) / steps)``: never 0, and 1 from step ``steps - 1`` on.

    Examples:
        >>> schedule = ob.Warmup(steps=4, start=0.0)
        >>> [round(float(schedule(step)), 3) for step in range(5)]
        [0.25, 0.5, 0.75, 1.0, 1.0]
    """

    steps: int
    """Length in steps, at least 1."""
    start: float = 0.0
    """The factor just before the first step, in [0, 1]."""

    def __post_init__(self) -> None:
        require_count(self, "steps")
        require(self, "start", 0 <= self.start <= 1, "must be in [0, 1]")

    def at(self, step: Tensor) -> Tensor:
        return self.start + (1 - self.start) * ((step + 1) / self.steps).clamp(max=1.0)


@dataclass(frozen=True)
class MultiStep(Schedule):
    """A factor that is multiplied by ``factor`` at each milestone; ``torch.optim.lr_scheduler.MultiStepLR``.

    Examples:
        >>> schedule = ob.MultiStep(milestones=(2, 4), factor=0.1)
        >>> [round(float(schedule(step)), 3) for step in range(5)]
        [1.0, 1.0, 0.1, 0.1, 0.01]
    """

    milestones: tuple[int, ...]
    """Steps at which the learning rate changes, in ascending order."""
    factor: float = 0.1
    """Factor for each milestone, above 0."""

    def __post_init__(self) -> None:
        rising = all(a < b for a, b in zip(self.milestones, self.milestones[1:], strict=False))
        require(self, "milestones", rising and all(m >= 0 for m in self.milestones), "must be ascending steps >= 0")
        require(self, "factor", 0 < self.factor < math.inf, "must be a finite number above 0")

    def at(self, step: Tensor) -> Tensor:
        passed = sum(((step >= m).to(step.dtype) for m in self.milestones), torch.zeros_like(step))
        return self.factor**passed


@dataclass(frozen=True)
class Cosine(Schedule):
    """A factor that falls from 1 to ``floor`` along half a cosine over ``steps`` steps, and then stays there.

    It equals ``torch.optim.lr_scheduler.CosineAnnealingLR`` with ``T_max = steps`` until that one begins to rise again.

    Examples:
        >>> schedule = 0.1 * ob.Cosine(steps=4)
        >>> [round(float(schedule(step)), 3) for step in range(5)]
        [0.1, 0.085, 0.05, 0.015, 0.0]
    """

    steps: int
    """Length in steps, at least 1."""
    floor: float = 0.0
    """The factor at the end, in [0, 1]."""

    def __post_init__(self) -> None:
        require_count(self, "steps")
        require(self, "floor", 0 <= self.floor <= 1, "must be in [0, 1]")

    def at(self, step: Tensor) -> Tensor:
        done = (step / self.steps).clamp(max=1.0)
        return self.floor + (1 - self.floor) * 0.5 * (1 + torch.cos(math.pi * done))


@dataclass(frozen=True)
class Product(Schedule):
    """The product of two schedules at every step.

    Examples:
        >>> schedule = ob.Warmup(steps=2, start=0.0) * ob.Cosine(steps=4)
        >>> [round(float(schedule(step)), 3) for step in range(5)]
        [0.5, 0.854, 0.5, 0.146, 0.0]
    """

    left: Schedule
    """The first factor."""
    right: Schedule
    """The second factor."""

    def at(self, step: Tensor) -> Tensor:
        return self.left.at(step) * self.right.at(step)

    def number(self) -> float | Tensor:
        return self.left.number() * self.right.number()


@dataclass(frozen=True)
class Sequence(Schedule):
    """Follows ``first`` for ``steps`` steps, and then ``then``, which starts at its own step 0.

    Examples:
        >>> schedule = ob.Sequence(ob.Constant(1.0), 2, ob.Cosine(steps=2))
        >>> [round(float(schedule(step)), 3) for step in range(5)]
        [1.0, 1.0, 1.0, 0.5, 0.0]
    """

    first: Schedule
    """The schedule of the first steps."""
    steps: int
    """Length of ``first`` in steps, at least 1."""
    then: Schedule
    """The schedule after them."""

    def __post_init__(self) -> None:
        require_count(self, "steps")

    def at(self, step: Tensor) -> Tensor:
        later = (step - self.steps).clamp(min=0.0)
        return torch.where(step < self.steps, self.first.at(step), self.then.at(later))


@dataclass(frozen=True)
class Table(Schedule):
    """A table with the learning rate of each step. After its end, the last entry applies.

    Examples:
        >>> schedule = ob.Table((0.3, 0.2, 0.1))
        >>> [round(float(schedule(step)), 3) for step in range(5)]
        [0.3, 0.2, 0.1, 0.1, 0.1]
    """

    rates: tuple[float, ...]
    """The learning rates from step 0 on; finite, and at least one."""

    def __post_init__(self) -> None:
        require(self, "rates", bool(self.rates) and all(map(math.isfinite, self.rates)), "must be finite numbers")

    def at(self, step: Tensor) -> Tensor:
        return torch.full_like(step, self.rates[min(int(step), len(self.rates) - 1)])


@dataclass(frozen=True)
class Paced(Schedule):
    """Follows ``schedule`` from its step ``start`` on, and advances by ``stride`` of its steps at each step."""

    schedule: Schedule
    start: int
    stride: int = 1

    def at(self, step: Tensor) -> Tensor:
        return self.schedule.at(self.start + self.stride * step)
