"""`RunCount`: keeps the counters of a Lightning Trainer at the step of its run.

With whole steps, a worker takes only some of the steps. Its ``global_step`` jumps over the others, so that a warm-up or
a file name has the run's number. Hooks act at multiples of that number, which may go to any worker. So after each step
of its own, the main worker also calls ``on_train_batch_end`` and logs for the steps that the others have taken before
it.
"""

import sys
from typing import Any

from torch import Tensor

from ...replica.manager import ReplicaManager
from ..trainers import report_lack


class RunCount:
    """Moves the step counters of a ``trainer`` over the other workers' steps, and calls its hooks for them.

    Lightning has two counters. Between a step of the optimizer and the end of its batch, ``global_step`` is one ahead
    of the other. A jump moves both.
    """

    def __init__(self, trainer: Any, manager: ReplicaManager) -> None:
        self._trainer = trainer
        self._manager = manager
        self._loop = trainer.fit_loop.epoch_loop
        self._last: tuple[Any, Any] | None = None  # the output and the batch of the last ``training_step``
        self._per_batch: float = len(trainer.optimizers)  # the steps of a module that steps its optimizers itself
        intervals = (getattr(callback, "_every_n_train_steps", 0) for callback in trainer.checkpoint_callbacks)
        self.intervals = [interval for interval in intervals if interval]
        """The intervals, in steps, of the callbacks that save checkpoints."""

    def go_to(self, steps: int) -> None:
        """Before a batch, let the counters say that the run has taken this many ``steps``."""
        loop = self._loop
        if self._trainer.lightning_module.automatic_optimization:
            # A helper that runs out of memory within the optimizer's step has counted that batch, but not the step.
            loop._batches_that_stepped = loop.global_step
        elif loop._batches_that_stepped:
            self._per_batch = loop.global_step / loop._batches_that_stepped
        self.jump_to(steps)

    def jump_to(self, steps: int) -> None:
        """As `go_to`, at any place in a batch."""
        loop = self._loop
        self.add_steps(steps - loop._batches_that_stepped)
        loop._batches_that_stepped = steps

    def add_steps(self, batches: int) -> None:
        """Move only ``global_step``, by the steps of this many ``batches``."""
        loop = self._loop
        if self._trainer.lightning_module.automatic_optimization:
            total, steps = loop.automatic_optimization.optim_progress.optimizer.step.total, batches
        else:
            total, steps = loop.manual_optimization.optim_step_progress.total, round(batches * self._per_batch)
        total.ready += steps
        total.completed += steps

    def note_batch(self, output: Any, batch: Any) -> None:
        """Keep what ``training_step`` has had and returned, for `end_batch`."""
        if self._manager.passes.is_main and not self._manager.takes_all_steps:
            entries = output if isinstance(output, dict) else {} if output is None else {"loss": output}
            self._last = {key: x.detach() if isinstance(x, Tensor) else x for key, x in entries.items()}, batch

    def end_batch(self, index: int) -> None:
        """Do what the Trainer does after the batch with this ``index``, which another worker has computed. The hooks
        get this worker's last batch in its place."""
        trainer = self._trainer
        if self._last is None:
            for callback in trainer.checkpoint_callbacks:
                callback.on_train_batch_end(trainer, trainer.lightning_module, {}, None, index)
            return
        call = sys.modules[type(trainer._logger_connector).__module__.partition(".connectors")[0] + ".call"]
        call._call_callback_hooks(trainer, "on_train_batch_end", *self._last, index)
        call._call_lightning_module_hook(trainer, "on_train_batch_end", *self._last, index)
        if trainer._logger_connector._first_loop_iter is not None:  # it has had a batch in this epoch
            trainer._logger_connector.update_train_step_metrics()

    def near(self, steps: range) -> list[int]:
        """Return those of the others' ``steps`` that are recent enough to be saved or logged with the present model."""
        interval = min(self.intervals, default=0)
        return [step for step in steps if self._manager.passes.attendance.is_near(step, interval, steps.stop)]

    def report_missed(self, steps: range) -> None:
        """Let the run end as incomplete if a callback would have saved at any of these ``steps``."""
        missed = sorted({step for n in self.intervals for step in range(steps.start + -steps.start % n, steps.stop, n)})
        if missed:
            named = f"step {missed[0]}" if len(missed) == 1 else f"the steps {missed[0]} to {missed[-1]}"
            report_lack(
                self._manager.passes, f"it has missed the checkpoints of {named}: the run is at step {steps.stop}"
            )
