"""Refuses a launched script for accelerate that would count, sum or log only its own worker's part of the training.

Such a script is written for one process, and its loop now sees only some of the minibatches. Its own counters and sums
are then silently wrong. So the `Accelerator` reports what the script does, and `ScriptChecks` looks for the signs.
"""

import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

from torch import Tensor

from ...replica.manager import ReplicaManager
from .loop import LoopState, shuffles

HABIT = 3
"""After this many steps in a row, what a script does is taken for its habit."""
OWN_COUNT = (
    "its script does not read accelerator.global_step. A counter of its own sees only this worker's steps, so its "
    "checkpoints, logs and limits would be wrong: replace `global_step += 1` by `global_step = accelerator.global_step`, "
    "and `if global_step % n == 0:` by `for global_step in accelerator.every(n):`"
)
OWN_INTERVAL = (
    "its script saves within an epoch without accelerator.every. A worker takes only some of the steps, so it misses most "
    "multiples of n: replace `if global_step % n == 0:` by `for global_step in accelerator.every(n):`"
)
NOT_SHARED = (
    "optimizer.step() was called outside of a loop over the training data, so each worker would train on all of them. "
    "Loop over the DataLoader that accelerator.prepare has returned, or over accelerator.skip_first_batches of it. "
    "Prepare it before the other loaders, unless it shuffles and the model is in train mode when the loop begins"
)
ACCUMULATES = (
    "the script takes a step for {0} minibatches, and the Accelerator has gradient_accumulation_steps={1}, so the run "
    "cannot count its steps. Create it as Accelerator(gradient_accumulation_steps={0}), and put the work on each "
    "minibatch inside of `with accelerator.accumulate(model):`. There, call backward with the undivided loss, always "
    "step the optimizer, and replace the script's own condition by `if accelerator.sync_gradients:`"
)
OWN_SHARE = (
    "its script {} after an epoch, and what it has collected covers only this worker's minibatches. Right after the loop, "
    'at every worker, get the sum of the losses as accelerator.reduce("loss"), and any other sum by the name that '
    "accelerator.record has got"
)
BESIDE = (
    "its steps also use a second loader that does not shuffle. Each worker reads that one from its beginning, so its "
    "minibatches do not match those of the first: combine the data sets (torch.utils.data.StackDataset)"
)
OWN_LOSS = (
    "its script logs {!r} within an epoch, and its loop sees only some micro-batches of each shared step, so a sum over "
    "them is too low. Log accelerator.step_loss, which is the mean loss of all"
)


class ScriptChecks:
    """Records what an ``accelerator``'s script does in its ``loop``, and refuses the run if that is wrong."""

    def __init__(self, accelerator: Any, loop: LoopState) -> None:
        self._accelerator, self._loop = accelerator, loop
        self.manager: ReplicaManager | None = None
        """None until the worker has joined. Until then, there is nothing to refuse."""
        self.reads_step = False
        """Whether the script takes its step count from the run."""
        self.has_intervals = False
        """Whether the script calls `Accelerator.every`."""
        self.reads_step_loss = False
        """Whether the script reads `Accelerator.step_loss`."""
        self.has_read_length = False
        """Whether the script has asked for the length of the training loader since its last minibatch."""
        self.has_effects = False
        """Whether the script evaluates, logs or saves between two passes, as far as the accelerator sees."""
        self.has_evaluated = False
        """Whether the script has looped over another loader since its last minibatch."""
        self.has_summed = False
        """Whether the script has asked for a sum over all workers since its last pass began."""
        self.is_helped = False
        """Whether another worker has computed a micro-batch of this one's steps."""
        self.micro_batches = 0
        """How many micro-batches have had a ``backward`` since the last step."""
        self.last_loss: Tensor | None = None
        """The loss of the last micro-batch."""
        self.grad_norm: Tensor | None = None
        """The norm of the gradient that the script has last clipped."""
        self._lrs: list[float] = []  # of the last step
        self._irregular = 0  # steps in a row with more micro-batches than the accelerator accumulates

    def check_step(self, beside: Sequence[Any]) -> None:
        """Raise ``ValueError`` if the run cannot share or count the step that the script is about to take.

        ``beside`` are the loaders that the script is reading in full meanwhile.
        """
        loop, size = self._loop, self._accelerator.gradient_accumulation_steps
        if (feed := loop.present_feed) is None or loop.is_over or any(loader is loop.loader for loader in beside):
            raise ValueError(NOT_SHARED)
        assert self.manager is not None
        count, self.micro_batches = self.micro_batches, 0
        if count:
            self._irregular = self._irregular + 1 if count > size else 0
        if self._irregular >= HABIT or not feed.is_last:
            raise ValueError(ACCUMULATES.format(count, size))
        feed.before_step()
        self._lrs = self.manager.lrs()
        if not all(map(shuffles, beside)):
            self.manager.passes.host.refuse_partial("loader", BESIDE)

    def check_count(self, first_step: int, at_interval: bool = False) -> None:
        """Refuse the run if the script seems to act by a step counter of its own, and that counter has missed steps.

        Args:
            first_step: The step at which the script has begun, which is that of its checkpoint.
            at_interval: Whether it does something that scripts do every n steps, such as saving.
        """
        manager, loop = self.manager, self._loop
        if manager is None or loop.steps is None or loop.taken < 2:
            return
        if not loop.worker and loop.taken < manager.passes.global_step - first_step:
            if not self.reads_step:
                manager.passes.host.refuse_partial("counter", OWN_COUNT)
            elif (
                at_interval and not self.has_intervals and loop.steps.has_more() and manager.worker.status.others.steps
            ):
                manager.passes.host.refuse_partial("counter", OWN_INTERVAL)

    def note_length(self, prepared: Any) -> None:
        """Record that the script asks for the length of a ``prepared`` loader."""
        self.has_read_length |= prepared is self._loop.loader

    def note_effect(self) -> None:
        """Record that the script evaluates, logs or saves."""
        self.has_effects |= self._loop.is_between_passes

    def check_log(self, values: Any) -> None:
        """Refuse the run if these logged ``values`` may be sums or means over only this worker's minibatches."""
        may_be_partial = self.is_helped and not (self.reads_step_loss or self.has_evaluated)
        if self.manager is not None and may_be_partial and not self._loop.is_between_passes:
            for name in values if isinstance(values, Mapping) else ():
                if not self._is_no_sum(values[name], self.manager):
                    self.manager.passes.host.refuse_partial("sum", OWN_LOSS.format(name))
        self.note_effect()
        if self.has_read_length and not self.has_summed:
            self.refuse_own_share("reads len(loader) and logs")

    def _is_no_sum(self, value: Any, manager: ReplicaManager) -> bool:
        """Whether a logged ``value`` is no number, or one that a shared step's main worker has as it would alone."""
        if not (isinstance(value, Real) or getattr(value, "ndim", 1) == 0):
            return True
        number, size = float(value), self._accelerator.gradient_accumulation_steps
        known = [float(each) for each in (self.last_loss, self.grad_norm) if each is not None]
        known += [known[0] * size, known[0] / size] if known else []
        is_count = number.is_integer() and 0 <= number <= manager.passes.cursor.position
        return is_count or any(
            math.isclose(number, each, rel_tol=1e-4) for each in (*known, *self._lrs, *manager.lrs())
        )

    def refuse_own_share(self, what: str) -> None:
        """Refuse the run if the main script does ``what`` after a pass of which it has computed only a part."""
        loop = self._loop
        is_partial = loop.is_between_passes and loop.own_steps < loop.all_steps
        if self.manager is not None and loop.is_main_process and is_partial:
            self.manager.passes.host.refuse_partial("sum", OWN_SHARE.format(what))
