"""`GradientClock`: how long a script computes gradients."""

from __future__ import annotations

import time

from torch import nn


class GradientClock:
    """Adds up the processor's ``seconds`` from each call of a ``model`` to its last gradient. The time of other threads and
    processes on the same core is not in them."""

    def __init__(self, model: nn.Module) -> None:
        self.seconds = 0.0
        self._last = 0.0
        model.register_forward_pre_hook(self._begin)
        for weight in model.parameters():
            if weight.requires_grad:
                weight.register_post_accumulate_grad_hook(self._count)

    def _begin(self, *_: object) -> None:
        self._last = time.thread_time()

    def _count(self, _: object) -> None:
        now = time.thread_time()
        self.seconds += now - self._last
        self._last = now
