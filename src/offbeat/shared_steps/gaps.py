"""`GradientErrorGuard`: whether a gradient at the estimated weights is close enough to the true one.

The *gradient error* is the distance between the two, for the same micro-batch and seed, relative to the true one's
length. One helper computes both, so its card, its rounding and its dropout do not count.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import median

from .backoff import Backoff

LIMIT = 0.05
"""The largest gradient error at which helpers work ahead. `docs/decisions/shared-steps.md` has the reasons."""
GROSS = 2.0
"""A single gradient error of this many times the limit ends the lag."""
WINDOW = 3
"""So does the median of this many, if it is above the limit. As many in a row must be within the limit for the lag to
begin. At a run's start, two suffice that are at most half the limit."""
FIRST_INTERVAL, LONGEST_INTERVAL = 12, 192
"""The steps between two measurements while helpers work ahead. They double from one to the next."""
MOST_ROOM = 4.0
"""The last gradient errors have a *room*: the factor by which they could grow and stay below half the limit, up to this
number. It lengthens an interval, and a rising learning rate may use it up."""
FIRST_WAIT, LONGEST_WAIT = 16, 256
"""The steps in lockstep after a gradient error that was too large, until the next measurement."""
RISE, SOONEST = 1.5, 4
"""A learning rate that has grown by this factor, and by the room, brings a measurement. That comes no sooner than this
many steps after the last."""
HUGE = 1e6
"""Stands for any larger gradient error, and for one that is not finite."""
STRETCH, STRETCHED = 3, 4
"""A lag smooths the path of the weights, and so hides its own harm. So one in `STRETCHED` measurements follows
`STRETCH` steps in lockstep."""


def gradient_error_between(early: Sequence[float], true: Sequence[float]) -> float | None:
    """Return the gradient error from the sketches of the ``early`` and the ``true`` gradient. None if the true one is 0
    or not finite."""
    if not 0 < (norm := math.hypot(*true)) < math.inf:
        return None
    distance = math.dist(early, true)
    return distance / norm if distance < HUGE * norm else HUGE


class GradientErrorGuard:
    """Says when to measure the gradient error, and whether it is small enough for helpers to work ahead.

    It allows nothing before two measurements. The dealer asks `is_due`, calls `order` when it gives a helper the
    measurement, and calls `add` with the result. A measurement that is lost becomes due again a few steps later.
    """

    def __init__(self) -> None:
        self.gradient_error: float | None = None
        """The median of the last measurements; None before the first one."""
        self.is_small = False
        self.has_decided = False
        """Whether the gradient error was ever found to be small, or too large."""
        self._errors: deque[float] = deque(maxlen=WINDOW)  # since the last one that has ended a trial or the lag
        self._interval = FIRST_INTERVAL  # the present one, without any room
        self._due = 0  # the step at which it ends
        self._wait = Backoff(FIRST_WAIT, LONGEST_WAIT)
        self._count = 0  # of measurements since the gradient error became small
        self._measured = 0  # the step of the last one that was ordered
        self._lrs: Sequence[float] = ()
        self._measured_lrs: Sequence[float] = ()

    def note_lrs(self, lrs: Sequence[float]) -> None:
        """Record the learning rates of the present step, one for each group of parameters."""
        self._lrs = lrs

    def is_due(self, step: int) -> bool:
        """Whether this ``step`` is to have a measurement."""
        if not self.is_small:
            return step > self._measured + 1 and not self._wait.is_paused(step)  # the last one is then known
        if step < self._measured + SOONEST:
            return False
        rise = max(RISE, self._room)
        has_risen = any(now > rise * then for now, then in zip(self._lrs, self._measured_lrs, strict=False))
        return has_risen or step >= self._due

    @property
    def _room(self) -> float:
        return LIMIT / 2 / max(*self._errors, LIMIT / 2 / MOST_ROOM)

    def allows(self, step: int) -> bool:
        """Whether the gradients of this ``step`` may be early."""
        return self.is_small and not (self._needs_stretch and step + STRETCH >= self._due)

    @property
    def _needs_stretch(self) -> bool:
        return self._count % STRETCHED == STRETCHED - 1

    def order(self, step: int) -> None:
        """Record that a helper is to measure the gradient error of a ``step``."""
        self._measured, self._measured_lrs = step, self._lrs

    def add(self, step: int, gradient_error: float) -> None:
        """Add the ``gradient_error`` that was measured for a ``step``."""
        self._errors.append(gradient_error)
        self.gradient_error = median(self._errors)
        is_tolerable = gradient_error <= (GROSS * LIMIT if self.is_small else LIMIT)  # which NaN is not
        are_most_large = sum(each > LIMIT for each in self._errors) > WINDOW // 2
        is_clear_start = not self.has_decided and self._room >= 1
        if not is_tolerable or are_most_large:
            self.is_small, self.gradient_error, self._count = False, max(self.gradient_error, gradient_error), 0
            self.has_decided = True
            self._errors.clear()
            self._wait.pause(step)
        elif self.is_small or len(self._errors) >= (2 if is_clear_start else WINDOW):
            if gradient_error > LIMIT or not self.is_small:
                self._interval = FIRST_INTERVAL
            elif step >= self._due:  # else a rising learning rate has brought it
                self._interval = min(2 * self._interval, LONGEST_INTERVAL)
            if gradient_error <= LIMIT and self._count >= STRETCHED:
                self._wait.recover()
            self.is_small = self.has_decided = True
            self._count += 1
            self._due = step + min(round(self._interval * max(1.0, self._room)), LONGEST_INTERVAL)
