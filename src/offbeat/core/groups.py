"""Parameter groups: a descent rule whose settings differ between parts of the model, and its settings as numbers."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from .descent import SGD, Adam, AdamW, Rule, Tempo
from .schedule import Constant, Rate, rate, require_rate, scaled
from .values import require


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
        require_rate(self, "lr")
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
        factor = tempo.rate if is_adam else tempo.momentum_rate(self.momentum)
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
