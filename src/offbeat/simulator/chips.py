"""Gradient times of workers with many chips, each of which is interrupted now and then."""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass
from random import Random

from ..core.seeds import derive
from ..core.values import require, require_count
from .speed import Speed

YEAR = 365.25 * 86400
"""Seconds."""


@dataclass(frozen=True)
class Chips(Speed):
    """Step times of a worker with ``chips`` chips, each interrupted once in ``between`` seconds on average.

    An elastic worker stops for ``shrink`` seconds after an interruption and continues without the chip. When the chip
    is back after ``away`` seconds, the worker stops for ``grow`` seconds to take it in again, together with all others
    that are back by then. A worker that is not elastic stands still for the sum of the three times. Interruptions
    while a worker stands still have no further effect.

    The interruptions of all chips are one Poisson process, so simulating a million chips costs no more than one. The
    defaults of the three times are assumptions, because we found none in the abstract of Douillard et al. (Decoupled
    DiLoCo, arXiv:2604.21428) or in notes on it. They are fitted to the figures that those notes report for a single
    worker.

    Examples:
        >>> times = ob.Chips(chips=1000, seconds=2.0).stream(seed=0, worker=1)
        >>> [round(next(times), 2) for _ in range(3)]
        [2.0, 2.0, 2.0]
    """

    chips: int = 100_000
    """Chips of each worker, at least 1."""
    seconds: float = 10.0
    """Seconds per gradient when all chips work, above 0."""
    _: KW_ONLY
    elastic: bool = True
    """Whether the worker continues with the remaining chips after an interruption."""
    between: float = YEAR
    """Mean seconds between two interruptions of one chip, above 0."""
    shrink: float = 15.0
    """Seconds to notice an interruption and to continue without the chip, at least 0."""
    away: float = 45.0
    """Seconds until the chip is back, at least 0."""
    grow: float = 5.0
    """Seconds to integrate the chip again, at least 0."""

    def __post_init__(self) -> None:
        require_count(self, "chips")
        for name in ("seconds", "between"):
            require(self, name, 0 < getattr(self, name) < math.inf, "must be finite and above 0 seconds")
        for name in ("shrink", "away", "grow"):
            require(self, name, 0 <= getattr(self, name) < math.inf, "must be finite and at least 0 seconds")

    def stream(self, seed: int, worker: int) -> Iterator[float]:
        draw, per_second = Random(derive(seed, worker)).expovariate, self.chips / self.between
        now, interruption = 0.0, draw(per_second)
        back = deque[float]()  # the time at which each missing chip is back
        while True:
            began, left = now, self.seconds  # `left`: remaining seconds of the gradient, if all chips worked
            while left > 0:
                pace = max(0, self.chips - len(back)) / self.chips
                event = max(now, min(interruption, back[0]) if back else interruption)
                if pace and now + left / pace <= event:
                    now, left = now + left / pace, 0.0
                    break
                left -= (event - now) * pace
                if back and back[0] <= event:
                    now = event + self.grow
                    while back and back[0] <= now:
                        back.popleft()
                elif self.elastic:
                    now = event + self.shrink
                    back.append(event + self.away)
                else:
                    now = event + self.shrink + self.away + self.grow
                interruption = now + draw(per_second)  # a Poisson process has no memory
            yield now - began
