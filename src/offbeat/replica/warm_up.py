"""Warms up an adaptive optimizer that begins without a state in the middle of a run.

The first steps of Adam move each weight by the whole learning rate, however small its gradient is. In a trained model
that is a spike in the loss. The state is not in the run, because it has twice the size of the model for each worker.
"""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from .data.passes import Passes

MIN_AGE, MAX_STEPS = 10, 100
"""The warm-up has as many steps as each worker has taken so far: none below the first number, at most the second."""


class WarmUp:
    """Scales the rates of an optimizer inside of its ``step``, so that script and scheduler keep theirs."""

    def __init__(self, optimizer: Optimizer, passes: Passes) -> None:
        self.passes, self.steps, self.taken = passes, 0, 0
        self._rates: list[Any] = []  # of the groups, while they are scaled
        self._hooks = [optimizer.register_step_pre_hook(self._scale), optimizer.register_step_post_hook(self._restore)]

    @staticmethod
    def suits(optimizer: Any) -> bool:
        """Whether ``optimizer`` divides by the size of earlier gradients, as all do that have an ``eps``."""
        return isinstance(optimizer, Optimizer) and "eps" in optimizer.defaults

    def close(self) -> None:
        """Leave the optimizer as it was."""
        for hook in self._hooks:
            hook.remove()

    def _scale(self, optimizer: Optimizer, *_: Any) -> None:
        if self._rates:  # the step of a subclass calls that of its base
            return
        worker = self.passes.worker
        if not self.taken and not any(optimizer.state.values()):
            age = max(worker.terms.step, self.passes.position // max(1, worker.terms.workers))
            self.steps = min(age, MAX_STEPS) if age >= MIN_AGE else 0
            if self.steps:
                worker.log.info(f"{type(optimizer).__name__} has no state yet: it warms up for {self.steps} steps")
        self.taken += 1
        if self.taken < self.steps:
            self._rates = [group["lr"] for group in optimizer.param_groups]
            for group in optimizer.param_groups:
                group["lr"] = group["lr"] * (self.taken / self.steps)

    def _restore(self, optimizer: Optimizer, *_: Any) -> None:
        for group, rate in zip(optimizer.param_groups, self._rates, strict=False):
            group["lr"] = rate
        self._rates = []
