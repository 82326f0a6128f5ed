"""Defines `Automatic`, the method that a run uses if the user names none."""

from dataclasses import dataclass, replace

from ..core.descent import Grouped, Rule
from ..core.lr import with_rule
from ..core.method import Local, Method
from ..core.schedule import Paced, Schedule
from ..core.server_optimizer import with_server_rule
from ..methods.added_moves import AddedMoves


@dataclass(frozen=True)
class Automatic(Local, name="auto"):
    """The default method. It aims for the model that one machine would train, as fast as the cluster allows.

    It runs `AddedMoves` with ``rule``, or with the script's optimizer. If the watchdog raises an alarm, the run rolls
    back to its last good model and lowers the learning rate. A single worker just takes the steps of the rule.
    Schedules count the gradients of all workers.

    Examples:
        >>> method = ob.Automatic(ob.SGD(lr=0.05))
        >>> run = ob.simulate(method, ob.tasks.Quadratic(), ob.Cluster(workers=4), gradients=200)
        >>> run.figures["loss"] < run.trace[0].loss
        True
    """

    combines = None

    def check(self, n: int) -> None:
        pass

    def horizon(self, gradients: int, workers: int) -> int:
        return gradients

    def adding(self) -> AddedMoves:
        """The method with which a run of several workers begins."""
        return AddedMoves(self.rule)

    def running(self, method: Method, gradients: int, workers: int) -> Method:
        """``method`` with this one's rule, for ``workers`` workers that have applied ``gradients`` gradients."""
        stride = workers // method.horizon(workers, workers)

        def paced(rule: Rule) -> Rule:
            lr = Paced(rule.lr, gradients, stride) if isinstance(rule.lr, Schedule) else rule.lr
            if isinstance(rule, Grouped):
                return replace(rule, lr=lr, groups=tuple(map(paced, rule.groups)))  # type: ignore[arg-type]
            return replace(rule, lr=lr)

        rule = paced(self.rule)
        return with_rule(method, rule) or with_server_rule(method, rule)
