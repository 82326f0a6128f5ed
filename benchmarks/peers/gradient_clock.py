"""`GradientClock`: how long a script computes gradients."""

import time
from functools import wraps
from typing import Any

from torch import nn


class GradientClock:
    """Adds up the processor's ``seconds`` from each call of a ``model`` to its last gradient. The time of other threads and
    processes on the same core is not in them."""

    def __init__(self, model: nn.Module) -> None:
        self.seconds = 0.0
        self._last = 0.0
        forward = model.forward

        @wraps(forward)
        def timed(*args: Any, **kwargs: Any) -> Any:
            self._last = time.thread_time()
            return forward(*args, **kwargs)

        model.forward = timed  # with a hook, a run would take this clock for state of the training
        for weight in model.parameters():
            if weight.requires_grad:
                weight.register_post_accumulate_grad_hook(self._count)

    def _count(self, _: object) -> None:
        now = time.thread_time()
        self.seconds += now - self._last
        self._last = now
