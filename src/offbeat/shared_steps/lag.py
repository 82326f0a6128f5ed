"""`Lag`: whether helpers work one step ahead. Without that, a run is in *lockstep*."""

from __future__ import annotations

from collections import deque
from statistics import median

from .choice import Prospect, Wish
from .gaps import GapGuard

DEFAULT: Wish = "auto"
"""What a user wants who has not said so."""
CLEAR_GAIN, LEAST_GAIN = 1.1, 1.05
"""The factor by which working ahead must promise to speed a run up: to begin, and to go on."""
REVIEWS = 5
"""The median of this many reviews counts, since measured times vary."""
OPEN_STEPS = 12
"""The most steps for which the terminal's line waits for the first measurements."""


def lag_wish(ahead: Wish | None, is_pinned: bool) -> Wish:
    """What holds if a user has asked for ``ahead``. One who ``is_pinned`` has forced shared steps or fixed their bits, and
    expects the model of the script alone."""
    if ahead is not None:
        return ahead
    return "never" if is_pinned else DEFAULT


class Lag:
    """Follows a user's ``wish``. With "auto", helpers work ahead while that clearly pays and the gap is small."""

    def __init__(self, wish: Wish) -> None:
        self.wish = wish
        self.guard = GapGuard()
        self.pays = wish == "always"
        self.is_possible = True
        """False while the script keeps helpers in lockstep."""
        self._paying_since = 0  # the step of the review that has first found so
        self._gains: deque[float] = deque(maxlen=REVIEWS)

    @property
    def is_on(self) -> bool:
        """Whether helpers work ahead at present, apart from single steps."""
        return self.is_possible and (self.wish == "always" or (self.pays and self.guard.is_small))

    def review(self, prospect: Prospect, step: int) -> None:
        """Decide whether it pays, from a ``prospect`` of the run at a ``step``."""
        if self.wish == "auto":
            lockstep, ahead = (prospect._replace(is_ahead=each).seconds for each in (False, True))
            self._gains.append(lockstep / ahead)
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
        """Whether a helper is to measure the gap of a ``step``."""
        return self.pays and self.guard.is_due(step)
