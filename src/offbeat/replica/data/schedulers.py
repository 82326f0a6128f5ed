"""Learning-rate schedulers that follow the progress of the run instead of this worker's own steps.

A script sizes its scheduler for all minibatches, as in ``OneCycleLR(optimizer, total_steps=epochs * len(loader))``. One
of N workers takes about one N-th of them, so counting its own steps would end the schedule far too early. A restarted
worker would also begin the schedule again.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import ChainedScheduler, ReduceLROnPlateau

from .passes import Passes


def advance(scheduler: Any, steps: int) -> None:
    """Step a scheduler of ``torch.optim.lr_scheduler`` until it has taken ``steps`` steps in all."""
    with warnings.catch_warnings():  # torch warns if this optimizer has not stepped yet; other workers may have
        warnings.filterwarnings("ignore", "Detected call of")
        while steps_taken(scheduler) < steps:
            scheduler.step()


def steps_taken(scheduler: Any) -> int:
    """How many steps a scheduler of torch has taken."""
    if isinstance(scheduler, RunScheduler):
        return steps_taken(scheduler._scheduler)
    if isinstance(scheduler, ChainedScheduler):  # it has no count of its own, and steps all of its parts together
        return steps_taken(scheduler._schedulers[0])
    return int(scheduler.last_epoch)


def refuse_metric(scheduler: Any) -> None:
    """Raise ``ValueError`` for a scheduler that cannot be advanced, because its steps depend on a metric."""
    if isinstance(scheduler._scheduler if isinstance(scheduler, RunScheduler) else scheduler, ReduceLROnPlateau):
        raise ValueError(
            "scheduler = ReduceLROnPlateau: its steps depend on a metric, so it cannot be advanced to the run's epoch: "
            "leave out scheduler=, and call scheduler.step(metric) after each epoch"
        )


class RunScheduler:
    """Wraps a scheduler of torch: ``step()`` advances it to ``steps_due()`` steps. All other attributes are the
    scheduler's."""

    def __init__(self, scheduler: Any, steps_due: Callable[[], int]) -> None:
        self._scheduler, self._steps_due = scheduler, steps_due

    @staticmethod
    def can_advance(scheduler: Any) -> bool:
        """Whether ``scheduler`` counts its steps as those of torch do."""
        return hasattr(scheduler, "last_epoch") or isinstance(scheduler, ChainedScheduler)

    def step(self, *args: Any, **kwargs: Any) -> None:
        """Advance to the run's progress. With arguments, such as the metric of ``ReduceLROnPlateau``, step once."""
        if args or kwargs:
            self._scheduler.step(*args, **kwargs)
        else:
            advance(self._scheduler, self._steps_due())

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_scheduler"], name)


class StepsDue:
    """How many steps the scheduler of a plain script, without other workers, would have taken by now.

    - Called within a pass: one for each optimizer step up to the current minibatch.
    - Called after a pass: one for each completed pass.
    - In a script without passes: at each call as many as the run has workers.

    Only the calls show which of these it is. The run keeps a note of it, by which a worker that joins later advances
    its scheduler before its first step.
    """

    def __init__(self, scheduler: Any, passes: Passes, name: str) -> None:
        """``name`` is that of the note."""
        self.scheduler, self.passes, self.name, self.minibatches = scheduler, passes, name, passes.minibatches
        self.per_step = Counter[int]()
        """How often each number of minibatches occurred between two calls. It is above 1 if the script accumulates."""
        self.unit = "" if passes.alone else passes.note(name)
        """What a step of the scheduler stands for: "pass", "call", or a number of minibatches; empty if unknown."""
        if self.unit == "call":
            advance(scheduler, passes.worker.terms.step * passes.worker.terms.workers)
        elif self.unit:
            passes.before_first.append(self._catch_up)

    def __call__(self) -> int:
        passes = self.passes
        since_last, self.minibatches = passes.minibatches - self.minibatches, passes.minibatches
        if passes.running:
            # the most frequent number: that of the first call, and of the last one in a pass, may differ
            self.per_step[max(since_last, 1)] += 1
            size = max(self.per_step, key=lambda n: (self.per_step[n], n))
            unit, due = str(size), passes.position // size
        elif passes.completed:
            unit, due = self.unit if self.per_step else "pass", passes.completed
        else:
            unit, due = "call", steps_taken(self.scheduler) + passes.worker.terms.workers
        if unit != self.unit and not (passes.alone or passes.worker.left):
            self.unit = unit
            passes.note(self.name, unit)
        return due

    def _catch_up(self, passes: int, minibatches: int) -> None:
        advance(self.scheduler, passes if self.unit == "pass" else minibatches // int(self.unit))
