"""What a script's user must know when a named method meets its optimizer: what is in force, and what is not."""

import math
from collections.abc import Collection, Iterator
from dataclasses import fields
from typing import Any

from ...auto.choice import Automatic
from ...core.clocked import ClockedMethod
from ...core.descent import Rule, Tempo
from ...core.method import Method
from ...core.rates import local_rule, parts_of
from ...core.server_optimizer import ServerOptimizer, server_rule
from ...core.values import brief
from .naming import name_of
from .optimizer import OptimizerBinding

SETTINGS = "lr", "momentum", "nesterov", "betas", "eps", "weight_decay"
UNASKED = ". That adapts it to the number of workers, which --no-adapt turns off"
NO_EFFECT = "--adapt has no effect: {} has its own way to make up for the number of workers"


def dropped_setting(named: Method, binding: OptimizerBinding, typed: Collection[str]) -> str:
    """A message if the user has given the method a setting that the script's optimizer replaces with another value.

    ``typed`` are the settings on the command line, which count even if they have their default values.
    """
    if binding.rule is None and binding.served is None:
        return ""
    group, optimizer = binding.given.param_groups[0], type(binding.given).__name__
    theirs = {name: group.get("initial_lr", group.get("lr")) if name == "lr" else group.get(name) for name in SETTINGS}
    for name, value in _chosen_settings(named, typed):
        if name == "rule":
            if value not in {kind.__name__ for kind in type(binding.given).__mro__}:
                return (
                    f"{named.name} is given the rule {value}, and the script's {optimizer} takes its place: leave out the "
                    "method's rule, and choose the optimizer in the script"
                )
        elif not _is_equal(value, theirs[name]):
            has = "no such setting" if theirs[name] is None else repr(theirs[name])
            cure = "use --gain" if name == "lr" else "make them equal"
            return (
                f"{named.name} has {name} = {value!r}, and the script's {optimizer}, which takes its place, has {has}: "
                f"remove the method's setting, and set it in the script or {cure}"
            )
    return ""


def _chosen_settings(method: Method, typed: Collection[str]) -> Iterator[tuple[str, Any]]:
    """The settings of the method's own optimizer that are not its defaults, or are ``typed``."""
    rule = local_rule(method) or server_rule(method)
    if rule is None:  # `with_server_rule` has compared those that are not the defaults
        inner = parts_of(method)[-1]
        yield from ((name, getattr(inner, name)) for name in typed if name != "eps" and hasattr(inner, name))
        return
    given = (f.default for part in parts_of(method) for f in fields(part) if isinstance(f.default, Rule | Method))
    defaults = [each if isinstance(each, Rule) else local_rule(each) for each in given]
    default = rule if rule in defaults else next((each for each in defaults if type(each) is type(rule)), None)
    if default is None and hasattr(rule, "weight_decay"):  # a `Grouped` has no settings of its own to compare
        yield "rule", type(rule).__name__
    for f in fields(rule) if hasattr(rule, "weight_decay") else ():
        if f.name in SETTINGS and (f.name in typed or getattr(rule, f.name) != getattr(default, f.name, f.default)):
            yield f.name, getattr(rule, f.name)


def _is_equal(ours: Any, theirs: Any) -> bool:
    if isinstance(ours, tuple):
        return isinstance(theirs, tuple | list) and len(ours) == len(theirs) and all(map(_is_equal, ours, theirs))
    return isinstance(ours, int | float) and theirs is not None and math.isclose(ours, float(theirs), rel_tol=1e-6)


def in_force(method: Method, binding: OptimizerBinding) -> str:
    """Which optimizer takes the steps of a named ``method``; empty if that is not worth a line."""
    tempo = binding.tempo
    if tempo == Tempo() and isinstance(method, Automatic | ClockedMethod):
        return ""
    if binding.rule is None and binding.served is None:
        rule = local_rule(method) or server_rule(method)
        text = f"{_inner(method).name} takes the steps" if rule is None else f"the optimizer is {brief(rule)}"
    else:
        text = f"the optimizer is the script's {name_of(binding.given)}"
    changes = []
    if tempo.rate != 1:
        limit = "up to " * (tempo.rate > binding.gain)  # after a ramp
        lr = f" ({own * tempo.rate:.3g})" if (own := _initial_lr(binding)) else ""
        changes.append(f"{limit}{tempo.rate:.3g} times the learning rate{lr}")
    if tempo.size != 1:
        changes.append(f"its momentum to the power of {tempo.size:g}")
    is_unasked = changes and binding.adapts is None and tempo != Tempo(binding.gain)
    return text + (f", with {' and '.join(changes)}" if changes else "") + UNASKED * bool(is_unasked)


def _initial_lr(binding: OptimizerBinding) -> float | None:
    """The learning rate that the script has given its optimizer's first group, before any schedule."""
    if binding.rule is None and binding.served is None:
        return None
    group = binding.given.param_groups[0]
    lr = group.get("max_lr", group.get("initial_lr", group.get("lr")))
    return None if lr is None else float(lr)


def caveat(method: Method) -> str:
    """How the ``method`` differs from its paper with the script's optimizer; empty if it does not."""
    return method.method.caveat(method.rule) if isinstance(method, ServerOptimizer) else ""


def outlook(method: Method, binding: OptimizerBinding, workers: int | None) -> str:
    """A message if ``--adapt`` changes nothing for these ``workers``. None: several, whose number is not known yet."""
    is_idle = binding.adapts and workers != 1 and method.combines is None
    return NO_EFFECT.format(method.name) if is_idle and not (binding.rule is None and binding.served is None) else ""


def _inner(method: Method) -> Method:
    """The method by the name that its user knows."""
    return method.method if isinstance(method, ServerOptimizer) else method
