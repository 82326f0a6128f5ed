"""Finds and replaces the learning rate and the descent rule of a method, however deeply they are nested in it.

A `Dial` is a learning rate that a script's scheduler can change during a run.
"""

from dataclasses import fields, replace

from torch import Tensor

from .descent import Rule
from .method import GradientServer, Method
from .schedule import Rate, Schedule
from .values import ByWorkers, replaced


class Dial(Schedule):
    """A learning rate that a script's own scheduler can set at any time. It does not depend on the step.

    Unlike other schedules it can change, so two dials are equal only if they are the same object. Until it is set to
    another learning rate, a method with a dial computes the same bits as one with the number.
    """

    value: float | Tensor
    """The learning rate, at least 0; a tensor is 0-dim."""

    def __init__(self, value: float | Tensor) -> None:
        self.value = value

    def at(self, step: Tensor) -> Tensor:
        return self.value  # type: ignore[return-value]  # a float is allowed too, as in `rate`

    def number(self) -> float | Tensor:
        return self.value

    def __repr__(self) -> str:
        return repr(self.value)  # so that the repr of a method shows the present learning rate

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        return id(self)


def _lr_field(method: Method) -> str:
    """The field that has the learning rate: ``lr`` or a rule, else an inner method; empty if there is none."""
    parts = {f.name: getattr(method, f.name) for f in fields(method)}
    own = (name for name, part in parts.items() if name == "lr" or isinstance(part, Rule))
    return next(own, "") or next((name for name, part in parts.items() if isinstance(part, Method)), "")


def lr_of(method: Method) -> Rate | None:
    """The learning rate for gradients: the ``lr`` of the method, its rule or inner method; None if there is none."""
    part = getattr(method, _lr_field(method), None)
    return part.lr if isinstance(part, Rule) else lr_of(part) if isinstance(part, Method) else part


def dial_of(method: Method) -> Dial | None:
    """Return a new `Dial` with the learning rate of ``method``; None if that is a schedule, or if there is none."""
    lr = lr_of(method)
    return None if lr is None or isinstance(lr, Schedule) else Dial(lr)


def with_lr[M: Method](method: M, lr: Rate) -> M:
    """Return a copy of ``method`` with the learning rate ``lr``. A method that has none is returned as it is."""
    if not (name := _lr_field(method)):
        return method
    part = getattr(method, name)
    new = replace(part, lr=lr) if isinstance(part, Rule) else with_lr(part, lr) if isinstance(part, Method) else lr
    return replace(method, **{name: new})


def local_rule(method: Method) -> Rule | None:
    """The rule of the local steps of ``method``; None if its workers take none."""
    part = None if isinstance(method, GradientServer) else getattr(method, _lr_field(method), None)
    return part if isinstance(part, Rule) else local_rule(part) if isinstance(part, Method) else None


def parts_of(method: Method) -> list[Method]:
    """List ``method``, the method that it wraps, and so on, from the outside in."""
    inner = next((part for f in fields(method) if isinstance(part := getattr(method, f.name), Method)), None)
    return [method, *([] if inner is None else parts_of(inner))]


def with_rule(method: Method, rule: Rule) -> Method | None:
    """``method`` with ``rule`` as the rule of its workers' local steps; None if they take none."""
    for f in fields(method) if not isinstance(method, GradientServer) else ():  # its rule belongs to the server
        part = getattr(method, f.name)
        if isinstance(part, Rule):
            return replace(method, **{f.name: rule})
        if isinstance(part, Method):
            inner = with_rule(part, rule)
            return None if inner is None else replace(method, **{f.name: inner})
    return method.for_rule(rule)


def among[M: Method](method: M, workers: int) -> M:
    """``method`` with each `ByWorkers` replaced by its value for this number of ``workers``."""
    return replaced(method, ByWorkers, lambda lr: lr.among(workers))
