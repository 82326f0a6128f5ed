"""`StepCount`: the steps of an `Accelerator`, as it counts them without a run."""

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from ...replica.data.totals import UNREAD

FOR_LOSS = "accelerate.utils.reduce"
"""The call by which losses of transformers count what they divide by. It is right for a micro-batch as it is."""


class StepCount:
    """All that offbeat keeps for an ``accelerator`` that trains alone. `AccelerateTraining` extends it for a run."""

    def __init__(self, accelerator: Any) -> None:
        self.accelerator = accelerator
        self.steps: int | None = 0
        """None: a checkpoint was loaded that does not say."""
        self._listed = self._origin = 0  # the step at the last call of `new_steps`, and that of a loaded checkpoint
        self._stepped = set[int]()  # the optimizers of the last step
        self._asked: dict[int, int] = {}  # by interval: the step at the last call of `every`
        self._losses: list[Tensor] = []  # since the last step
        self._step_loss: Tensor | None = None  # their mean at that step
        self._records = defaultdict[str, list[Tensor | float]](list)  # of the last loop that has any
        self._loop: object = None

    @property
    def global_step(self) -> int:
        """See `Accelerator.global_step`."""
        if self.steps is None:
            raise ValueError(
                "the loaded checkpoint does not say at which step it was saved: after load_state, assign that number to "
                "accelerator.global_step"
            )
        return self.steps

    def epochs(self, epochs: range) -> Iterator[int]:
        """See `Accelerator.epochs`."""
        return iter(epochs)

    def every(self, interval: int) -> list[int]:
        """See `Accelerator.every`. A loop that draws several minibatches at once may ask in the middle of a step."""
        step, asked = self.global_step, self._asked.get(interval, self._origin)
        self._asked[interval] = step
        first = (
            step if self._stepped and self.accelerator.sync_gradients and asked == step else max(asked + 1, step - 1)
        )
        return [due for due in range(first, step + 1) if due % interval == 0]

    def new_steps(self) -> range:
        """See `Accelerator.new_steps`."""
        last, self._listed = self._listed, self.accelerator.global_step
        return range(last + 1, self._listed + 1)

    def add_loss(self, loss: Tensor) -> None:
        """Record a call of ``backward``."""
        if loss.numel() == 1:
            self._losses.append(loss.detach().float().reshape(()))
            self.record({"loss": self._losses[-1]})

    def record(self, numbers: dict[str, Tensor | float]) -> None:
        """See `Accelerator.record`."""
        loader = self.accelerator.gradient_state.active_dataloader
        if (loop := (id(loader), getattr(loader, "iteration", 0))) != self._loop:
            self._loop = loop
            self._records.clear()
        for name, number in numbers.items():
            self._records[name].append(number.detach() if isinstance(number, Tensor) else number)
            if len(self._records[name]) > UNREAD:
                self._records[name] = [self.total(name)]

    def total(self, name: str) -> float:
        """The sum of what the last loop has recorded as ``name``."""
        return sum(map(float, self._records[name]), 0.0)

    def read_step_loss(self) -> float:
        """See `Accelerator.step_loss`."""
        return math.nan if self._step_loss is None else float(self._step_loss)

    def _mean_loss(self) -> Tensor | None:
        return torch.stack(self._losses).mean() if self._losses else None

    def _close_losses(self) -> None:
        if self._losses:
            self._step_loss = self._mean_loss()
        self._losses = []

    def step(self, optimizer: Any, own_step: Callable[..., None], closure: Any) -> None:
        """Let a prepared ``optimizer`` take its ``own_step``. Optimizers that follow each other take one step of the
        training."""
        own_step(closure)
        self._close_losses()
        if id(optimizer) in self._stepped or not self._stepped:
            self.steps, self._stepped = None if self.steps is None else self.steps + 1, set()
        self._stepped.add(id(optimizer))

    def reducing(self, value: Any) -> contextlib.AbstractContextManager[None]:
        """The context in which accelerate reduces ``value``."""
        return contextlib.nullcontext()

    def reduced(self, value: Tensor, reduction: str) -> Tensor:
        """``value`` with the parts of other workers."""
        return value

    def place(self) -> dict[str, Any] | None:
        """What a checkpoint must know to continue."""
        return None if self.steps is None else {"step": self.steps}

    def continue_at(self, place: dict[str, Any]) -> None:
        """Begin at the `place` of a checkpoint."""
        self.steps, self._stepped, self._asked = place["step"], set(), {}
        self._listed = self._origin = place["step"] or 0

    def step_of_optimizers(self) -> int | None:
        """The steps that the loaded optimizers have counted, if they do. They miss those that a scaler has skipped."""
        states = (state for one in self.accelerator._optimizers for state in one.state.values())
        counts = [state["step"] for state in states if "step" in state]
        return int(max(counts)) if counts and self.accelerator.scaler is None else None
