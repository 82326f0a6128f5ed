"""Timed rounds: when a round ends, which steps fit into it, and which peers are late for it.

The simulator and the coordinator of a real run both use this code. It has no clock: callers pass the time in seconds.
"""

import math
from collections import deque
from collections.abc import Collection
from statistics import median_low

from .topology import Members

TOLERANCE = 1e-9
"""Seconds by which a step may exceed its round, because sums of times are rounded."""


class StepTimes:
    """Keeps the durations of a worker's last three steps, to predict whether another one fits into a timed round."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=3)

    def add(self, seconds: float) -> None:
        self._seconds.append(seconds)

    @property
    def usual(self) -> float:
        """The seconds of a typical step; 0 until there are two. A single long step, which may compile or evaluate a
        model, therefore does not count.
        """
        return median_low(self._seconds) if len(self._seconds) > 1 else 0.0

    def fits(self, seconds: float) -> bool:
        """Whether another step is expected to take at most ``seconds``. At least one step must have been added."""
        return median_low(self._seconds) <= seconds + TOLERANCE


class RoundClock:
    """Decides when a timed round of ``seconds`` ends, and which members are late. For ``grace`` see
    `OuterMethod.grace`.

    A round begins when its first member does. It lasts at least as long as the usual step of its slowest member, so
    that each one can contribute. A member is *due* at the end of the round, but not before it has had the time of two
    usual steps: it may have got its state late. It is *late* if it has not arrived ``grace`` seconds after it was due,
    and after the first member has arrived. So a pause of all members, for example to evaluate, makes none of them late.
    """

    def __init__(self, seconds: float, grace: float | None) -> None:
        self.seconds, self.grace = seconds, grace
        self._usual: dict[int, float] = {}  # `StepTimes.usual`, by worker
        self._begin = self._end = 0.0
        self._begun: dict[int, float] = {}  # when each member has begun the round
        self._arrived: dict[int, float] = {}  # when each has arrived at its end

    def measure(self, worker: int, usual: float) -> None:
        """Record the `StepTimes.usual` of a worker."""
        self._usual[worker] = usual

    def begin(self, worker: int, members: Collection[int], now: float) -> float:
        """Record that one of the ``members`` begins the round. Returns the time at which the round ends."""
        if not self._begun:
            self._begin, self._end = now, now + max([self.seconds, *(self._usual.get(m, 0.0) for m in members)])
        self._begun[worker] = now
        return self._end

    def arrive(self, worker: int, now: float) -> None:
        """Record that a member has taken its last step of the round."""
        self._arrived[worker] = now

    def remove(self, worker: int) -> None:
        """Record that a worker is no member of the round any longer."""
        self._begun.pop(worker, None)
        self._arrived.pop(worker, None)

    @property
    def deadline(self) -> float:
        """When the next member will be `late`."""
        return min(self._deadlines().values(), default=math.inf)

    def late(self, now: float) -> list[int]:
        """The members that are late by now. The caller must `remove` them."""
        return sorted(worker for worker, deadline in self._deadlines().items() if deadline <= now)

    def close(self, members: Collection[int]) -> Members:
        """End the round if all its ``members`` have arrived, and return them in ascending order; else none."""
        if len(self._arrived) < len(members):
            return ()
        arrived, self._begun, self._arrived = tuple(sorted(self._arrived)), {}, {}
        return arrived

    def _deadlines(self) -> dict[int, float]:
        if not self._arrived:
            return {}
        grace = (self._end - self._begin) / 2 if self.grace is None else self.grace
        earliest = max(self._end, next(iter(self._arrived.values())))
        return {
            worker: max(earliest, begun + 2 * self._usual.get(worker, 0.0)) + grace
            for worker, begun in self._begun.items()
            if worker not in self._arrived
        }
