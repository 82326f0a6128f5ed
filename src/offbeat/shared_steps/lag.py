"""Decides whether helpers work one step ahead. If they do not, the run is in *lockstep*.

A helper that works ahead begins the next step at an estimate of the weights, so it need not wait for the optimizer.
`Lag` allows that while it is predicted to pay, and while the `GradientErrorGuard` finds that it changes the gradients
little.

The *gradient error* is the distance between the gradients at the estimated and at the true weights, for the same
micro-batch and seed, relative to the true gradient's norm. One helper computes both, so its GPU, its rounding and its
dropout do not count.
"""

from collections import deque
from statistics import median

from .._base.switches import Wish
from .choice import Prospect
from .gaps import GradientErrorGuard
from .plan import MAIN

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
