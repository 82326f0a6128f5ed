"""Sums over the gradients of a run, and curves of them with a bounded number of points, however long the run is."""

import math
from dataclasses import dataclass

BINS = 240
"""Largest number of points of a curve. After the first tenth of a second of a run there are at least half as many."""
FINEST = 2.0**-10
"""Seconds in a bin at first. The width doubles each time that the run is longer than all bins together."""


@dataclass(slots=True)
class GradientSums:
    """Running sums of the loss, lag and gap of some gradients, from which their means follow."""

    gradients: int = 0
    loss: float = 0.0
    losses: int = 0  # gradients whose loss is known
    lag: int = 0
    max_lag: int = 0
    gap: float = 0.0
    gaps: int = 0  # gradients whose gap is known
    last: float = 0.0  # in a bin of a curve: when its last gradient took effect

    def add(self, loss: float, lag: int, gap: float) -> None:
        """Add one gradient. nan: unknown."""
        self.gradients += 1
        self.lag += lag
        if lag > self.max_lag:
            self.max_lag = lag
        if loss == loss:
            self.loss += loss
            self.losses += 1
        if gap == gap:
            self.gap += gap
            self.gaps += 1

    def merge(self, other: GradientSums) -> None:
        """Add all gradients of ``other``."""
        self.gradients += other.gradients
        self.lag += other.lag
        self.max_lag = max(self.max_lag, other.max_lag)
        self.loss += other.loss
        self.losses += other.losses
        self.gap += other.gap
        self.gaps += other.gaps
        self.last = max(self.last, other.last)

    def means(self) -> dict[str, float]:
        """Mean loss, lag and gap, and the largest lag; nan for what is unknown."""
        return {
            "loss": _mean(self.loss, self.losses),
            "lag": _mean(self.lag, self.gradients),
            "lag_max": self.max_lag if self.gradients else math.nan,
            "gap": _mean(self.gap, self.gaps),
        }


class Curve:
    """The loss, lag and gap of a run or of one worker over time, in at most `BINS` bins of `GradientSums`.

    A gradient belongs to the time at which it took effect. The bins get wider as the run gets longer.
    """

    def __init__(self) -> None:
        self.width = FINEST  # seconds
        self._bins: list[GradientSums] = []

    def at(self, seconds: float) -> GradientSums:
        """The bin that contains the time ``seconds``, for a gradient that has taken effect then."""
        k = int(seconds / self.width)
        if k >= BINS:
            self._widen(seconds)
            k = int(seconds / self.width)
        while k >= len(self._bins):
            self._bins.append(GradientSums())
        self._bins[k].last = seconds
        return self._bins[k]

    def until(self, seconds: float) -> list[GradientSums]:
        """All bins up to the time ``seconds``. All curves of a run have equally many then, of the same width."""
        self._widen(seconds)
        count = int(seconds / self.width) + 1
        return (self._bins + [GradientSums() for _ in range(count - len(self._bins))])[:count]

    def _widen(self, seconds: float) -> None:
        """Merge bins in pairs until ``seconds`` is inside of the last possible one."""
        while seconds / self.width >= BINS:
            self.width *= 2
            for one, other in zip(self._bins[::2], self._bins[1::2], strict=False):
                one.merge(other)
            self._bins = self._bins[::2]


def _mean(total: float, count: int) -> float:
    return total / count if count else math.nan
