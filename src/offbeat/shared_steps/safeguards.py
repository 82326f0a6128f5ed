"""What keeps helpers from doing harm that no plan foresees: by a bad gradient, or by costing more than they save."""

import math
from collections import deque
from collections.abc import Callable

from .backoff import Backoff
from .times import KEPT

ABSURD = 100.0
"""A helper's gradient is rejected if its norm per micro-batch is more than this many times the largest recent norm of
the main worker's own."""
LOSING, FIRST_BREAK, LONGEST_BREAK = 8, 16, 1024
"""Dealing pauses for `FIRST_BREAK` to `LONGEST_BREAK` steps if most of the last `LOSING` were slower than alone."""


class GradientScreen:
    """Recognizes a bad gradient, as from a faulty GPU, by comparing its norm with those of the main worker's recent
    gradients. Each of those norms costs a pass over the gradient, so it asks for few of them."""

    def __init__(self) -> None:
        self._norms: deque[float] = deque(maxlen=KEPT)

    def judge(self, step: int, grad_norm: float, own: Callable[[], float] | None) -> tuple[bool, bool]:
        """Check a helper's gradient in the ``step`` with this number.

        Args:
            step: The number of the present step.
            grad_norm: The gradient's norm, divided by the number of its micro-batches.
            own: Returns the norm of the main worker's gradient. None if that has computed nothing in this step.

        Returns:
            Whether the gradient is plausible, and whether the main worker's own is finite, as far as that was checked.
        """
        is_finite, is_suspect = True, not grad_norm <= ABSURD * max(self._norms, default=0.0)
        if own is not None and (is_suspect or step % KEPT == 0):
            is_finite = self._add(own())
        return grad_norm <= ABSURD * max(self._norms, default=0.0), is_finite

    def _add(self, grad_norm: float) -> bool:
        if math.isfinite(grad_norm):
            self._norms.append(grad_norm)
        return math.isfinite(grad_norm)


class Brake:
    """Pauses all dealing while shared steps are slower than the main worker alone, whatever the plans say."""

    def __init__(self) -> None:
        self.pause = Backoff(FIRST_BREAK, LONGEST_BREAK)
        self._gains: deque[float] = deque(maxlen=LOSING)

    def add(self, step: int, gain: float) -> None:
        """Add the seconds that helpers have saved in a ``step``."""
        self._gains.append(gain)
        if len(self._gains) == LOSING and sorted(self._gains)[LOSING // 2] < 0:
            self.pause.pause(step)
            self._gains.clear()
        elif len(self._gains) == LOSING and min(self._gains) > 0:
            self.pause.recover()
