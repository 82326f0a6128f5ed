"""Puts a torch optimizer's settings, and its scheduler's learning rates, into a method that is to be simulated."""

from typing import Any

from ..core.groups import grouped
from ..core.method import Method
from ..core.problem import Problem, shapes_of
from ..core.rates import with_rule
from ..core.server_optimizer import with_server_rule
from ..model.optimizer import in_order, rule_of, scheduled


def with_optimizer(
    method: Method, optimizer: Any, scheduler: Any, problem: Problem, gradients: int, workers: int
) -> Method:
    """``method`` as a `Replica` with this ``optimizer`` runs it. The ``scheduler`` steps once for each of the
    ``gradients`` of all ``workers``. Either may be None. Raises ``ValueError`` if they do not fit."""
    if optimizer is None:
        if scheduler is not None:
            raise ValueError(f"scheduler = {type(scheduler).__name__} without its optimizer: give optimizer= too")
        return method
    if scheduler is None and "initial_lr" in optimizer.param_groups[0]:
        raise ValueError(
            f"{type(optimizer).__name__} has a scheduler, whose learning rates would be missing: give scheduler="
        )
    rule = rule_of(optimizer, in_order(optimizer, shapes_of(problem)))
    grouped(rule).require_size(len(problem.x0()))
    method = with_rule(method, rule) or with_server_rule(method, rule)
    if scheduler is None:
        return method
    horizon = method.horizon(gradients, workers)
    rule = scheduled(rule, scheduler, [step * gradients // horizon for step in range(horizon)])
    return with_rule(method, rule) or with_server_rule(method, rule)
