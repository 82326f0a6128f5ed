"""Decides whether helpers work one step ahead. If they do not, the run is in *lockstep*.

A helper that works ahead begins the next step at an estimate of the weights, so it need not wait for the optimizer.
`Lag` allows that while it is predicted to pay, and while the `GradientErrorGuard` finds that it changes the gradients
little.

The *gradient error* is the distance between the gradients at the estimated and at the true weights, for the same
micro-batch and seed, relative to the true gradient's norm. One helper computes both, so its GPU, its rounding and its
dropout do not count.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import median

from .._base.switches import Wish
from .backoff import Backoff
from .choice import Prospect
from .plan import MAIN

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


DEFAULT: Wish = "auto"
"""What a user wants who has not said so."""
CLEAR_GAIN, LEAST_GAIN = 1.05, 1.02
"""The factor by which working ahead must promise to speed a run up: to begin, and to go on. It costs 1 to 5 % in sample
efficiency, and a plan tends to promise less than it gains."""
REVIEWS = 5
"""The median of this many reviews counts. Measured times vary, and each change is a line on the terminal."""
OPEN_STEPS = 12
"""The most steps for which the terminal's line waits for the first measurements."""


def lag_wish(ahead: Wish | None, share_steps: Wish, bits: float | None) -> Wish:
    """Return whether a run works ahead, given the user's options. ``ahead`` decides if it is set. Otherwise, a user who
    has forced ``share_steps`` or fixed the ``bits`` expects the model of the script alone, and gets lockstep."""
    if ahead is not None:
        return ahead
    return "never" if share_steps == "always" or bits is not None else DEFAULT


def gain_ahead(prospect: Prospect) -> float:
    """The factor by which a run with this ``prospect`` is faster working ahead than in lockstep.

    Cuts balance each step anyway. Working ahead then only wins back the time for which helpers wait between two steps.
    """
    lockstep, ahead = (prospect._replace(is_ahead=each).seconds for each in (False, True))
    helpers = [speed for worker, speed in prospect.speeds.items() if worker != MAIN]
    if prospect.uncut and helpers:
        waiting = prospect.between + max(speed.delay + len(helpers) * (speed.down + speed.up) for speed in helpers)
        throughputs = {worker: 1 / prospect.alone(worker) for worker in prospect.speeds}
        ahead = max(ahead, lockstep - waiting * (1 - throughputs[MAIN] / sum(throughputs.values())))
    return lockstep / ahead


class Lag:
    """Tells the dealer which steps get early jobs.

    Args:
        wish: The user's choice. With "auto", helpers work ahead while that clearly pays and the `guard` finds the
            gradient error small. With "always" the error is only measured, and with "never" not even that.
    """

    def __init__(self, wish: Wish) -> None:
        self.wish = wish
        self.guard = GradientErrorGuard()
        self.pays = wish == "always"
        self.has_counted = False
        """Whether any early gradient has been added to a step so far."""
        self.obstacle = ""
        """What in the script keeps helpers in lockstep at present, to follow the word "while"; empty if nothing
        does."""
        self._paying_since = 0  # the step of the review that has first found so
        self._gains: deque[float] = deque(maxlen=REVIEWS)

    @property
    def is_possible(self) -> bool:
        return not self.obstacle

    @property
    def is_on(self) -> bool:
        """Whether helpers work ahead at present, apart from single steps."""
        return self.is_possible and (self.wish == "always" or (self.pays and self.guard.is_small))

    def review(self, prospect: Prospect, step: int) -> None:
        """Decide whether it pays, from a ``prospect`` of the run at a ``step``."""
        if self.wish == "auto":
            self._gains.append(gain_ahead(prospect))
            self.pays = median(self._gains) >= (LEAST_GAIN if self.pays else CLEAR_GAIN)
            if self.pays and not self._paying_since:
                self._paying_since = step

    def is_open(self, step: int) -> bool:
        """Whether the next few steps will show if helpers work ahead."""
        is_measuring = self.wish == "auto" and self.pays and self.is_possible and not self.guard.has_decided
        return is_measuring and step < self._paying_since + OPEN_STEPS

    def allows(self, step: int) -> bool:
        """Whether the gradients of a ``step`` may be early."""
        return self.wish == "always" or (self.pays and self.guard.allows(step))

    def needs_jobs(self, step: int) -> bool:
        """Whether a ``step`` is to have early jobs, if only for a measurement."""
        return self.allows(step) or self.measures(step)

    def measures(self, step: int) -> bool:
        """Whether a helper is to measure the gradient error of a ``step``."""
        return self.pays and self.guard.is_due(step)
