"""Descent rules: optimizers as pure functions on one flat vector of parameters.

`SGD`, `Adam` and `AdamW` equal the ``torch.optim`` classes of their names up to rounding, with ``maximize=False`` and
``dampening=0``. `Grouped` gives them parameter groups, and `Settings` are one group's hyper-parameters as plain
numbers.

A rule returns the new state and the new parameters, and never changes its arguments. A schedule of the learning rate
counts the steps that this state has taken, from 0.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from .schedule import Constant, Rate, rate, require_lr, scaled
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

    def sgd_lr_factor(self, alone: float) -> float:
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
        return self if tempo.lr_factor == 1 else replace(self, lr=scaled(self.lr, tempo.lr_factor))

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
        require_lr(self, "lr")
        require(self, "momentum", 0 <= self.momentum < 1, "must be in [0, 1)")
        require(self, "nesterov", self.momentum > 0 or not self.nesterov, "needs momentum above 0")
        require_nonnegative(self, "weight_decay")

    def init(self, x: Tensor) -> SGDState:
        return SGDState(count(x), count(x), torch.zeros_like(x))

    def at_tempo(self, tempo: Tempo) -> Self:
        lr = scaled(self.lr, tempo.sgd_lr_factor(self.momentum))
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
        require_lr(self, "lr")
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
        return replace(self, lr=scaled(self.lr, tempo.lr_factor), betas=(tempo.momentum(self.betas[0]), self.betas[1]))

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


class Span(NamedTuple):
    """A range of consecutive parameters in the vector that belong to one parameter group."""

    size: int
    group: int


@dataclass(frozen=True)
class Grouped(Rule):
    """One of `SGD`, `Adam` and `AdamW`, with other settings for each group of parameters, as in ``param_groups``.

    Examples:
        >>> rule, x = ob.Grouped(groups=(ob.SGD(0.1), ob.SGD(0.5)), spans=((1, 0), (1, 1))), torch.ones(2)
        >>> state, x = rule.step(rule.init(x), x, torch.tensor([1.0, -2.0]))
        >>> x
        tensor([0.9000, 2.0000])
    """

    lr: Rate = 1.0
    """A factor for the learning rates of all groups, above 0, or a schedule of the steps taken."""
    groups: tuple[SGD | Adam, ...] = (SGD(),)
    """The rule of each group. All are of one class, and either all or none have Nesterov momentum."""
    spans: tuple[tuple[int, int], ...] = ()
    """Pairs of (size, group index) for consecutive ranges of the parameter vector. If empty, all parameters are in the
    first group."""

    def __post_init__(self) -> None:
        require_lr(self, "lr")
        kinds = {(type(rule), getattr(rule, "nesterov", False)) for rule in self.groups}
        is_alike = len(kinds) == 1 and type(self.groups[0]) in (SGD, Adam, AdamW)
        require(self, "groups", is_alike, "must all be SGD with or without Nesterov, or all Adam, or all AdamW")
        valid = all(size >= 0 and 0 <= group < len(self.groups) for size, group in self.spans)
        require(self, "spans", valid, f"must be pairs of a size and a group below {len(self.groups)}")

    @property
    def adaptive(self) -> bool:
        return self.groups[0].adaptive

    def init(self, x: Tensor) -> Any:
        return self.groups[0].init(x)

    def at_tempo(self, tempo: Tempo) -> Self:
        return replace(self, groups=tuple(rule.at_tempo(tempo) for rule in self.groups))

    def restart(self, state: Any) -> Any:
        return self.groups[0].restart(state)

    def step(self, state: Any, x: Tensor, g: Tensor) -> tuple[Any, Tensor]:
        rules = [replace(rule, lr=scaled(rule.lr, self.lr)) for rule in self.groups]
        spans = self._spans(len(x))
        parts = zip(*(t.split([span.size for span in spans]) for t in (x, g, *self.slots(state))), strict=True)  # type: ignore[no-untyped-call]
        steps = [
            rules[span.group].step(self.with_slots(state, tuple(slots)), point, gradient)
            for span, (point, gradient, *slots) in zip(spans, parts, strict=True)
        ]
        joined = tuple(map(torch.cat, zip(*(self.slots(new) for new, _ in steps), strict=True)))
        return self.with_slots(steps[0][0], joined), torch.cat([point for _, point in steps])

    def spread(self, values: Sequence[float], x: Tensor) -> float | Tensor:
        """Expand one value for each group to a vector like ``x`` [d]. Returns a number if all groups have the same
        value."""
        if len(set(values)) == 1 or not self.spans:
            return values[0]
        spans = self._spans(len(x))
        parts = x.split([span.size for span in spans])  # type: ignore[no-untyped-call]
        return torch.cat([torch.full_like(part, values[span.group]) for span, part in zip(spans, parts, strict=True)])

    def part(self, start: int, stop: int) -> Grouped:
        """Return the rule for the slice ``start:stop`` of the parameters."""
        spans, at = [], 0
        for size, group in self.spans:
            if (overlap := min(at + size, stop) - max(at, start)) > 0:
                spans.append((overlap, group))
            at += size
        return replace(self, spans=tuple(spans))

    def require_size(self, d: int) -> None:
        """Raise ``ValueError`` unless the rule is for a model of ``d`` parameters."""
        if self.spans and (total := sum(size for size, _ in self.spans)) != d:
            raise ValueError(
                f"Grouped.spans have {total:,} parameters, the model has {d:,}: create them for this model"
            )

    def _spans(self, d: int) -> list[Span]:
        """Return the spans for a model of ``d`` parameters; one for all of them if the rule has none."""
        self.require_size(d)
        return [Span(*span) for span in self.spans or ((d, 0),)]


def grouped(rule: Rule) -> Grouped:
    """Return ``rule`` as a `Grouped`, with one group if it has none. Raises ``ValueError`` unless it is SGD, Adam or
    AdamW."""
    return rule if isinstance(rule, Grouped) else Grouped(groups=(rule,))  # type: ignore[arg-type]


class Settings(NamedTuple):
    """The hyper-parameters of one parameter group at one step, as plain numbers. A scheduler may change each of
    them."""

    lr: float
    momentum: float  # beta1 of Adam
    beta2: float  # 0 for SGD
    eps: float  # 0 for SGD
    weight_decay: float

    @classmethod
    def of(cls, rule: SGD | Adam, step: Tensor) -> Settings:
        """Read the settings of ``rule`` at ``step``, which is 0-dim."""
        lr = float(rate(rule.lr, step))
        if isinstance(rule, Adam):
            return cls(lr, *rule.betas, rule.eps, rule.weight_decay)
        return cls(lr, rule.momentum, 0.0, 0.0, rule.weight_decay)

    def at_tempo(self, tempo: Tempo, is_adam: bool) -> Settings:
        """Adjust the learning rate and the momentum to ``tempo``, as `Rule.at_tempo` does."""
        factor = tempo.lr_factor if is_adam else tempo.sgd_lr_factor(self.momentum)
        return self._replace(lr=self.lr * factor, momentum=tempo.momentum(self.momentum))

    def put_into(self, rule: SGD | Adam) -> SGD | Adam:
        """``rule`` with these settings. Raises ``ValueError`` if one is out of its range."""
        lr = self.lr or Constant(0.0)  # where a schedule begins or ends
        if isinstance(rule, Adam):
            return replace(rule, lr=lr, betas=(self.momentum, self.beta2), eps=self.eps, weight_decay=self.weight_decay)
        return replace(rule, lr=lr, momentum=self.momentum, weight_decay=self.weight_decay)


def with_settings(rule: Rule, settings: Sequence[Sequence[float]]) -> Rule:
    """Return ``rule`` with one row of `Settings` for each group.

    Raises ``ValueError`` if they do not fit, or would change the kind of optimizer, for example by switching momentum
    on.
    """
    old = grouped(rule)
    if len(settings) != len(old.groups) or any(len(row) != len(Settings._fields) for row in settings):
        raise ValueError(f"settings for {len(settings)} groups: the run's optimizer has {len(old.groups)}")
    groups = tuple(Settings(*row).put_into(group) for row, group in zip(settings, old.groups, strict=True))
    new = replace(old, groups=groups) if isinstance(rule, Grouped) else groups[0]
    if difference := form_difference(new, rule):
        raise ValueError(difference)
    return new


def has_momentum(rule: Rule) -> bool:
    """Whether a group of ``rule`` has momentum, or is Adam."""
    return any(isinstance(group, Adam) or group.momentum > 0 for group in grouped(rule).groups)


def form_difference(ours: Rule | None, runs: Rule | None) -> str:
    """Describe how a worker's optimizer (``ours``) differs from the run's (``runs``) in more than its `Settings`.

    Returns an empty string if it does not.
    """

    def form(rule: Rule | None) -> str:
        if rule is None:
            return "none"
        whole = grouped(rule)
        first, count = whole.groups[0], len(whole.groups)
        momentum = "" if isinstance(first, Adam) else " with momentum" if has_momentum(rule) else " without momentum"
        return f"{'Nesterov ' * getattr(first, 'nesterov', False)}{type(first).__name__}{momentum}" + (
            f" in {count} groups" if count > 1 else ""
        )

    if form(ours) != form(runs):
        return f"the worker's optimizer is {form(ours)}, and the run's is {form(runs)}"
    if ours is not None and runs is not None and grouped(ours).spans != grouped(runs).spans:
        return "the worker's optimizer has other parameters in its groups than the run's"
    return ""


LOOK_AHEAD_MOMENTUM = 0.9
"""SGD's usual momentum and Adam's usual beta1. If it does not suit an optimizer, the measured gradient error shows
that."""


def look_ahead(weights: Tensor, weight_delta: Tensor, momentum: float = LOOK_AHEAD_MOMENTUM) -> Tensor:
    """Predict the weights [d] after the step that is under way, from the present ones and their last change [d].

        theta_hat = theta + gamma (theta - theta_before)

    This is DANA's look-ahead for a run with one optimizer. DANA sends a worker theta - eta gamma v. With one momentum
    v, the last weight delta is -eta v, so a worker that has seen it needs no state of the optimizer. That also holds
    for Adam, whose weight deltas are its momentum in other units.
    """
    return weights.add(weight_delta, alpha=momentum)
