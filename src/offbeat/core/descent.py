"""Descent rules: optimizers as pure functions on one flat vector of parameters.

`SGD`, `Adam` and `AdamW` equal the ``torch.optim`` classes of their names up to rounding, with ``maximize=False`` and
``dampening=0``. `Grouped` gives them parameter groups, and `Settings` are one group's hyper-parameters as plain
numbers.

A rule returns the new state and the new parameters, and never changes its arguments. A schedule of the learning rate
counts the steps that this state has taken, from 0.
"""

from abc import ABC, abstractmethod
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from .schedule import Rate, rate, require_rate, scaled
from .values import require, require_nonnegative


def count(x: Tensor) -> Tensor:
    """A step counter with the value 0, on the device of ``x``. 0-dim and float64, so that it is exact up to 2**53."""
    return torch.zeros((), dtype=torch.float64, device=x.device)


def axpy(a: float | Tensor, x: Tensor, y: Tensor) -> Tensor:
    """``a x + y`` in one pass over the vectors [d]; ``a`` is a float, 0-dim, or a vector too."""
    return torch.addcmul(y, x, a) if isinstance(a, Tensor) else torch.add(y, x, alpha=a)


class Tempo(NamedTuple):
    """How a worker adjusts its learning rate and momentum, because other workers take steps at the same time.

    The default, ``Tempo()``, is the step that the worker would take alone.
    """

    lr_factor: float = 1.0
    """A factor for the learning rate."""
    size: float = 1.0
    """The number of steps that all workers together take during one step of a fast worker. In one step, momentum decays
    as much as it would in ``size`` steps of a single worker."""

    def times(self, other: Tempo) -> Tempo:
        """Return the tempo that makes both this adjustment and the ``other`` one."""
        return Tempo(self.lr_factor * other.lr_factor, self.size * other.size)

    def momentum(self, alone: float) -> float:
        """The momentum (or Adam's beta1) to use in place of ``alone``, which is the value for a single worker."""
        return alone if self.size == 1 else float(max(alone**self.size, min(alone, 1e-9)))  # Nesterov's must not be 0

    def momentum_rate(self, alone: float) -> float:
        """Return the factor for the learning rate of SGD whose momentum for a single worker is ``alone``.

        It is higher than that of other optimizers, to make up for the lower `momentum`.
        """
        if self.size == 1 or alone >= 1:
            return self.lr_factor
        return self.lr_factor * (1 - self.momentum(alone)) / (1 - alone)


@dataclass(frozen=True)
class Rule(ABC):
    """A descent rule: an optimizer as pure functions. `init` creates its state, and `step` applies one gradient.

    A state is a NamedTuple of tensors. It has the 0-dim fields ``step``, the number of steps taken, and ``rates``, the
    sum of their learning rates. It may have other 0-dim fields, and vectors [d], which are its *slots*.
    """

    lr: Rate
    """Learning rate, above 0, or a schedule of the steps taken."""

    @property
    def adaptive(self) -> bool:
        """Whether the rule divides by the magnitude of earlier gradients, as Adam does, which keeps its steps small."""
        return False

    @abstractmethod
    def init(self, x: Tensor) -> Any:
        """The state before the first gradient, for parameters ``x`` of shape [d]."""

    @abstractmethod
    def step(self, state: Any, x: Tensor, g: Tensor) -> tuple[Any, Tensor]:
        """The new state and parameters [d] after the gradient ``g`` [d], which was computed at ``x`` [d]."""

    def at_tempo(self, tempo: Tempo) -> Self:
        """The rule with its learning rate and momentum adjusted to ``tempo``. It works on the same states."""
        return self if tempo.rate == 1 else replace(self, lr=scaled(self.lr, tempo.rate))

    def rounded(self, x: Tensor) -> Tensor:
        """Return the parameters [d] from which a step at ``x`` [d] really starts.

        That is ``x`` itself, unless the rule updates weights of lower precision, such as bfloat16.
        """
        return x

    def slots(self, state: Any) -> tuple[Tensor, ...]:
        """The vectors [d] in the state. A method that averages slots averages these."""
        return tuple(t for t in state if t.dim() == 1)

    def with_slots(self, state: Any, slots: tuple[Tensor, ...]) -> Any:
        """The state with ``slots`` in place of the vectors that `slots` returns."""
        rest = iter(slots)
        return state._make(next(rest) if t.dim() == 1 else t for t in state)

    def restart(self, state: Any) -> Any:
        """The state with all slots set to 0. The step count, and with it the schedule, continues."""
        return self.with_slots(state, tuple(torch.zeros_like(b) for b in self.slots(state)))


class SGDState(NamedTuple):
    """The state of `SGD`."""

    step: Tensor  # steps taken, 0-dim
    rates: Tensor  # sum of their learning rates, 0-dim
    v: Tensor  # momentum buffer, without the learning rate [d]


@dataclass(frozen=True)
class SGD(Rule):
    """Stochastic gradient descent with momentum; ``torch.optim.SGD``.

    v <- momentum v + g + weight_decay x;   x <- x - lr v, or x - lr (g + momentum v) with ``nesterov``

    Examples:
        >>> rule, x = ob.SGD(lr=0.1), torch.ones(2)
        >>> state, x = rule.step(rule.init(x), x, torch.tensor([1.0, -2.0]))
        >>> x
        tensor([0.9000, 1.2000])
    """

    lr: Rate = 0.05
    """Learning rate (eta), above 0, or a schedule of the steps taken."""
    _: KW_ONLY
    momentum: float = 0.0
    """Momentum (mu), in [0, 1)."""
    nesterov: bool = False
    """Whether to use Nesterov momentum, which needs momentum above 0."""
    weight_decay: float = 0.0
    """L2 penalty added to the gradient, at least 0."""

    def __post_init__(self) -> None:
        require_rate(self, "lr")
        require(self, "momentum", 0 <= self.momentum < 1, "must be in [0, 1)")
        require(self, "nesterov", self.momentum > 0 or not self.nesterov, "needs momentum above 0")
        require_nonnegative(self, "weight_decay")

    def init(self, x: Tensor) -> SGDState:
        return SGDState(count(x), count(x), torch.zeros_like(x))

    def at_tempo(self, tempo: Tempo) -> Self:
        lr = scaled(self.lr, tempo.momentum_rate(self.momentum))
        return replace(self, lr=lr, momentum=tempo.momentum(self.momentum))

    def step(self, state: SGDState, x: Tensor, g: Tensor) -> tuple[SGDState, Tensor]:
        lr = rate(self.lr, state.step)
        if self.weight_decay:
            g = axpy(self.weight_decay, x, g)
        v = axpy(self.momentum, state.v, g)
        x = axpy(-lr, axpy(self.momentum, v, g) if self.nesterov else v, x)
        return SGDState(state.step + 1, state.rates + lr, v), x


class AdamState(NamedTuple):
    """The state of `Adam` and `AdamW`."""

    step: Tensor  # steps taken, 0-dim
    rates: Tensor  # sum of their learning rates, 0-dim
    age: Tensor  # gradients in the moments, 0-dim; fewer than `step` after a `restart`
    m: Tensor  # first moment [d]
    v: Tensor  # second moment [d]


@dataclass(frozen=True)
class Adam(Rule):
    """Adam (Kingma & Ba 2015) with the L2 penalty inside the gradient; ``torch.optim.Adam``.

    Examples:
        >>> rule, x = ob.Adam(lr=0.1), torch.ones(2)
        >>> state, x = rule.step(rule.init(x), x, torch.tensor([1.0, -2.0]))
        >>> x
        tensor([0.9000, 1.1000])
    """

    lr: Rate = 0.001
    """Learning rate (alpha), above 0, or a schedule of the steps taken."""
    _: KW_ONLY
    betas: tuple[float, float] = (0.9, 0.999)
    """Decay rates of the first and second moment, each in [0, 1)."""
    eps: float = 1e-8
    """Added to the denominator, above 0."""
    weight_decay: float = 0.0
    """L2 penalty, at least 0."""

    def __post_init__(self) -> None:
        require_rate(self, "lr")
        require(
            self, "betas", len(self.betas) == 2 and all(0 <= b < 1 for b in self.betas), "must be two numbers in [0, 1)"
        )
        require(self, "eps", self.eps > 0, "must be above 0")
        require_nonnegative(self, "weight_decay")

    @property
    def adaptive(self) -> bool:
        return True

    def init(self, x: Tensor) -> AdamState:
        return AdamState(count(x), count(x), count(x), torch.zeros_like(x), torch.zeros_like(x))

    def step(self, state: AdamState, x: Tensor, g: Tensor) -> tuple[AdamState, Tensor]:
        lr = rate(self.lr, state.step)
        state = self.moments(state, axpy(self.weight_decay, x, g) if self.weight_decay else g)
        return state._replace(rates=state.rates + lr), axpy(-lr, self.direction(state), x)

    def at_tempo(self, tempo: Tempo) -> Self:
        return replace(self, lr=scaled(self.lr, tempo.rate), betas=(tempo.momentum(self.betas[0]), self.betas[1]))

    def restart(self, state: AdamState) -> AdamState:
        return super().restart(state)._replace(age=torch.zeros_like(state.age))  # type: ignore[no-any-return]

    def moments(self, state: AdamState, g: Tensor) -> AdamState:
        """The state after both moments have been updated with ``g`` [d]."""
        b1, b2 = self.betas
        m, v = b1 * state.m + (1 - b1) * g, b2 * state.v + (1 - b2) * g * g
        return state._replace(step=state.step + 1, age=state.age + 1, m=m, v=v)

    def direction(self, state: AdamState) -> Tensor:
        """The direction [d] of the last step, not multiplied by the learning rate; 0 before the first step."""
        b1, b2 = self.betas
        k = state.age.clamp(min=1.0)
        return state.m / (1 - b1**k) / ((state.v / (1 - b2**k)).sqrt() + self.eps)


@dataclass(frozen=True)
class AdamW(Adam):
    """Adam with decoupled weight decay (Loshchilov & Hutter 2019); ``torch.optim.AdamW``.

    Examples:
        >>> rule, x = ob.AdamW(lr=0.1, weight_decay=0.5), torch.ones(2)
        >>> state, x = rule.step(rule.init(x), x, torch.tensor([1.0, -2.0]))
        >>> x
        tensor([0.8500, 1.0500])
    """

    weight_decay: float = 0.01
    """Decoupled decay: x <- x - lr weight_decay x before the step; at least 0."""

    def step(self, state: AdamState, x: Tensor, g: Tensor) -> tuple[AdamState, Tensor]:
        lr = rate(self.lr, state.step)
        state = self.moments(state, g)
        return state._replace(rates=state.rates + lr), axpy(
            -lr, self.direction(state), x * (1 - lr * self.weight_decay)
        )
