"""Shared steps in a script for accelerate.

The script's loop gets only this worker's micro-batches, and the last ``backward`` of a step completes its gradient. If
a helper's share comes back then, ``sync_gradients`` turns False again, and the loop goes on with that share.

That needs one ``backward`` for each micro-batch, inside of ``accumulate``. So the main worker takes its first step
alone, and the run keeps whole steps if the script does anything else.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ..replica.data.sharing.micro_batches import MicroBatches
from ..replica.harness import Harness

IRREGULAR = "the script does not call accelerator.backward once for each micro-batch, inside of accelerator.accumulate"
OWN_LOSS = (
    "its script logs within an epoch, and its loop sees only some micro-batches of each shared step. A sum of their losses "
    "is too low: log accelerator.step_loss, which is the mean of all"
)


class StepFeed:
    """Hands the micro-batches of a ``step`` to the script of an ``accelerator``."""

    def __init__(self, accelerator: Any, harness: Harness, step: MicroBatches[Any]) -> None:
        self.step = step
        self.is_last = False
        """Whether the present micro-batch ends the step."""
        self._accelerator = accelerator
        self._harness = harness
        self._backwards: list[int] = []  # calls for each micro-batch so far
        self._returned: int | None = None  # a micro-batch that has come back from a helper

    def __iter__(self) -> Iterator[Any]:
        accelerator, part = self._accelerator, self.step.part
        size = accelerator.gradient_accumulation_steps
        accelerator.step = size - len(self.step)  # so that `accumulate` also ends a short step
        while (index := part.next() if self._returned is None else self._returned) is not None:
            self._returned = None
            self.is_last = not part.has_queued
            if part.is_shared:
                accelerator.step = size - 1 if self.is_last else min(accelerator.step, size - 2)
            self._backwards.append(0)
            yield self.step.all[index]

    def after_backward(self, is_accumulating: bool) -> None:
        self._backwards[-1] += 1
        if self._backwards[-1] > 1 or not is_accumulating:
            self._harness.keep_whole_steps(IRREGULAR)
        if self.is_last and (returned := self.step.part.next()) is not None:
            self._returned = returned
            self.is_last = self._accelerator.sync_gradients = False

    def before_step(self) -> None:
        """Begin to share steps if this one shows that the script allows it."""
        if all(self._backwards):
            self._harness.give_out_jobs(True)
        elif not self.step.part.is_shared:
            self._harness.keep_whole_steps(IRREGULAR)
