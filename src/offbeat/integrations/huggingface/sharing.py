"""Shared steps in a Hugging Face Trainer.

The trainer goes through all micro-batches of a step at each worker, so its callbacks and its counts of tokens are as
they are alone. Only ``training_step`` differs. A call computes the worker's next micro-batch unless the trainer has not
come to that yet, and the last call completes the step.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ...core.memory import is_out_of_memory
from ...shared_steps.script.micro_batches import MicroBatches
from .sums import TrainerSums

LOSS, METRIC = "loss", "metric "
"""The name of a micro-batch's record of its loss, and the prefix of those of TRL's metrics."""
KNOWN = "transformers", "trl", "offbeat"
"""The packages whose trainers treat all micro-batches of a step alike."""
STATE_CURE = "A callback sees each step and each micro-batch, and trainer.state.global_step counts the steps"


def obstacle(trainer: Any) -> str:
    """Why the steps of ``trainer`` cannot be shared; empty if they can."""
    if hasattr(trainer, "_buffered_inputs") or hasattr(trainer.args, "steps_per_generation"):
        return f"{type(trainer).__name__} generates the data for several micro-batches at once"
    if "lomo" in str(trainer.args.optim).lower():
        return "the optimizer steps during the backward pass"
    return ""


def can_tell_last(trainer: Any) -> bool:
    """Whether code of the program's own computes the micro-batches of ``trainer``. It may do more in a step's last one."""
    own = (kind for kind in type(trainer).__mro__ if kind.__module__.partition(".")[0] not in KNOWN)
    return any(vars(each).keys() & {"training_step", "compute_loss"} for each in (trainer, *own))


class TrainerStep:
    """A ``step`` of a ``trainer``, whose ``get_batch_samples`` has made these ``inputs`` of it."""

    def __init__(self, trainer: Any, step: MicroBatches[Any], inputs: list[Any]) -> None:
        self._trainer = trainer
        self._step = step
        self._inputs = inputs
        self._calls = 0

    def training_step(self, compute: Callable[[Any], Tensor], sums: TrainerSums) -> Tensor:
        """The result of the trainer's next call of ``training_step``, which is ``compute`` for one micro-batch."""
        self._calls += 1
        is_last, part = self._calls == len(self._inputs), self._step.part
        loss = torch.zeros((), device=self._trainer.args.device)
        while (index := part.peek()) is not None and (is_last or index < self._calls):
            part.next()
            try:
                loss = loss + self._recorded(compute, self._inputs[index], sums)
            except RuntimeError as error:
                if not (is_out_of_memory(error) and part.give_up()):
                    raise
            part.end_micro_batch()
            if not is_last:
                return loss
        if not is_last:
            return loss
        sums.add(part.received)
        self._add_metrics(part.received)
        return loss + sum(part.received[LOSS])

    @property
    def _metrics(self) -> dict[str, list[float]]:
        """The lists in which a trainer of TRL collects the figures of each micro-batch until it logs their means."""
        metrics = getattr(self._trainer, "_metrics", None)
        return metrics.get("train", {}) if isinstance(metrics, dict) else {}

    def _recorded(self, compute: Callable[[Any], Tensor], inputs: Any, sums: TrainerSums) -> Tensor:
        counts = {name: len(values) for name, values in self._metrics.items()}
        with sums.micro_batch() as records:
            loss = compute(inputs)
        for name, values in self._metrics.items():
            records += [(METRIC + name, value) for value in values[counts.get(name, 0) :]]
        self._step.record(**{LOSS: loss})
        for name, number in records:
            self._step.record(**{name: number})
        return loss

    def _add_metrics(self, received: dict[str, list[float]]) -> None:
        metrics = self._metrics
        for name, values in received.items():
            if name.startswith(METRIC):
                metrics.setdefault(name.removeprefix(METRIC), []).extend(values)
        if "num_tokens" in metrics and hasattr(self._trainer, "_total_train_tokens"):
            metrics["num_tokens"] = [self._trainer._total_train_tokens]
