"""Shared steps in a script for accelerate.

The script's loop gets only this worker's micro-batches. Until ``backward``, ``sync_gradients`` is what it is for that
micro-batch alone, since the loss may depend on it. Afterwards it says whether this worker's part of the step is complete.
If a helper's share comes back, the loop goes on with that.

That needs one ``backward`` for each micro-batch, inside of ``accumulate`` if a step has several. So the main worker gives out
no job before it has seen that in one micro-batch.

A script without accumulation takes the gradient for complete after each ``backward``, and may clip it. So it sees none while
a further part of the step follows.
"""

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from ...replica.manager import ReplicaManager
from ...shared_steps.script.micro_batches import MicroBatches

IRREGULAR = "the script does not call accelerator.backward once for each micro-batch, inside of accelerator.accumulate"
OWN_LOSS = (
    "its script logs {!r} within an epoch, and its loop sees only some micro-batches of each shared step, so a sum over "
    "them is too low. Log accelerator.step_loss, which is the mean loss of all"
)
STATE_CURE = (
    "Use accelerator.global_step in place of the index of enumerate(loader), and accelerator.step_loss for the loss of "
    "a step"
)


class StepFeed:
    """Hands the micro-batches of a ``step`` to the script of an ``accelerator``."""

    def __init__(self, accelerator: Any, manager: ReplicaManager, step: MicroBatches[Any]) -> None:
        self.step = step
        self.is_last = False
        """Whether the present micro-batch ends the step."""
        self._accelerator = accelerator
        self._manager = manager
        self._backwards: list[int] = []  # calls for each micro-batch so far
        self._returned: int | None = None  # a micro-batch that has come back from a helper
        self._is_regular = True
        self._rates: list[float] = []  # before the present one
        self._hidden: list[tuple[Tensor, Tensor | None]] = []  # the parameters, with their gradients so far

    def __iter__(self) -> Iterator[Any]:
        accelerator, part = self._accelerator, self.step.part
        size = accelerator.gradient_accumulation_steps
        accelerator.step = size - len(self.step)  # so that `accumulate` also ends a short step
        while (index := part.next() if self._returned is None else self._returned) is not None:
            self._returned = None
            self.is_last = not part.has_queued
            if part.is_shared:
                accelerator.step = size - len(self.step) + index
            self._backwards.append(0)
            self._rates = self._manager.lrs()
            yield part.input_of(self.step.all[index])
            for parameter, gradient in self._hidden:
                parameter.grad = gradient
            self._hidden = []
            if self._is_regular and self._backwards == [1]:
                self._manager.sharing.settings.may_deal = True

    def give_up(self, error: Exception) -> bool:
        """See `StepPart.give_up`."""
        if has_given_up := self.step.part.give_up(error):
            self._backwards.clear()
        return has_given_up

    def after_backward(self, is_accumulating: bool, has_read_length: bool) -> None:
        """``has_read_length``: whether the script has asked for that of its loader, as for the fraction of an epoch."""
        is_by_index = has_read_length or self.step.part.taken > 1  # else the rate may follow the step
        if is_by_index and self._rates != self._manager.lrs():
            self._manager.sharing.state.note("the learning rate")
        self._backwards[-1] += 1
        accumulates = self._accelerator.gradient_accumulation_steps > 1
        if self._backwards[-1] > 1 or (accumulates and not is_accumulating):
            self._is_regular = False
            self._manager.sharing.rule_out(IRREGULAR)
        if self.is_last and (returned := self.step.part.next()) is not None:
            self._returned = returned
            self.is_last = False
        if self.step.part.is_shared:
            self._accelerator.sync_gradients = self.is_last
        if not (self.is_last or accumulates):
            self._hide_gradients()

    @property
    def hides_gradients(self) -> bool:
        return bool(self._hidden)

    def _hide_gradients(self) -> None:
        if self._returned is None:
            self.step.part.peek()  # which ends the present pass
        self._hidden = [(parameter, parameter.grad) for parameter in self._manager.replica.model.parameters()]
        for parameter, _ in self._hidden:
            parameter.grad = None

    def before_step(self) -> None:
        """Keep whole steps if the script has called ``backward`` by itself."""
        if not any(self._backwards) and self.step.part.takes_step:
            self._manager.sharing.rule_out(IRREGULAR)
            self.step.part.next()
