"""The evaluation of a task's model at the host, while training goes on."""

from __future__ import annotations

import math
import threading
import time
from typing import TYPE_CHECKING

from ...core.problem import Problem, widened

if TYPE_CHECKING:
    from .host import Host


class Evaluator:
    """Evaluates the model of a run several times during training, evenly over its minibatches, and at the end.

    Evaluations run in a thread, so that they delay neither snapshots nor signals, and one at a time: if one is due
    while another runs, it begins afterwards. If an evaluation fails (the task's data are not on this machine, or its
    name is unknown), that is logged, and no further one is tried.
    """

    def __init__(self, host: Host, evaluations: int) -> None:
        """``evaluations``: how many during training. There are none if the run's number of minibatches is unknown."""
        total = host.config.gradients
        self.host, self.has_whole_model = host, host.config.shard == (0, 1)
        self.every = max(1, total // evaluations) if total and evaluations else 0  # minibatches; 0: never
        self.due = self.every  # number of minibatches at which the next evaluation begins
        self.failed = False
        self._due_since = math.inf  # while the evaluation waits for the models of peers
        self._problem: Problem | None = None
        self._thread: threading.Thread | None = None

    @property
    def busy(self) -> bool:
        """Whether an evaluation is running."""
        return self._thread is not None and self._thread.is_alive()

    def begin_if_due(self) -> None:
        """Begin an evaluation if one is due and none is running."""
        done = self.host.machine.leases.used
        if self.every and done >= self.due and not self.busy:
            self._due_since = min(self._due_since, time.monotonic())
            if self.host.has_model_since(self._due_since):
                self.due, self._due_since = (done // self.every + 1) * self.every, math.inf
                self.begin()

    def begin(self) -> None:
        """Begin an evaluation, if the run has a task and this host has the whole model."""
        if self.host.machine.admission.problem and self.has_whole_model and not self.failed:
            self._thread = self.host.spawn("an evaluation", self._evaluate)

    def _evaluate(self) -> None:
        try:
            if self._problem is None:
                task = self.host.parse(self.host.machine.admission.problem)
                self._problem = widened(task) if isinstance(task, Problem) else task
            self.host.evaluate(self._problem)
        except Exception as error:  # a task may raise anything
            self.failed = True
            self.host.log.warning(
                f"the model is not evaluated: {self.host.machine.admission.problem[:200]} fails on this machine "
                f"({str(error) or repr(error)}); training goes on"
            )
