"""The virtual clock of a simulation, which is its queue of events."""

import heapq
from collections.abc import Callable
from typing import Any


class Clock:
    """A queue of scheduled calls. It makes them by time, then by priority, and then in the order of scheduling."""

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._serial = 0

    def at(self, time: float, priority: int, act: Callable[..., None], *args: Any) -> None:
        """Call ``act(*args)`` at ``time``; among equal times the lowest ``priority`` comes first."""
        heapq.heappush(self._heap, (time, priority, self._serial, act, args))
        self._serial += 1

    def busy(self, priority: int) -> bool:
        """Whether a call of this ``priority`` or a lower one is due at the present time."""
        return bool(self._heap) and self._heap[0][0] == self.now and self._heap[0][1] <= priority

    def clear(self) -> None:
        """Drop all scheduled calls."""
        self._heap.clear()

    def step(self) -> bool:
        """Make the next call. Returns False when none is left."""
        if not self._heap:
            return False
        self.now, _, _, act, args = heapq.heappop(self._heap)
        act(*args)
        return True
