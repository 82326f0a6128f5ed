"""Exponential backoff, counted in steps, for trying something again that has failed or has not paid."""

from dataclasses import dataclass


@dataclass
class Backoff:
    """A pause that doubles with each failure, from ``first`` up to ``longest`` steps. Its owner calls `recover` after a
    success, so that old failures do not count for ever."""

    first: int
    longest: int
    _duration: int = 0  # of the last pause; 0: there was none since the last recovery
    _end: int = 0

    def pause(self, step: int) -> None:
        """Begin a pause with this ``step``."""
        self._duration = min(2 * self._duration, self.longest) if self._duration else self.first
        self._end = step + self._duration

    def extend(self, step: int) -> None:
        """`pause`, but for as long as the last time if that pause has not ended."""
        if self.is_paused(step):
            self._end = step + self._duration
        else:
            self.pause(step)

    def recover(self) -> None:
        """End the pause, and let the next one be short."""
        self._duration = self._end = 0

    def is_paused(self, step: int) -> bool:
        return step < self._end

    @property
    def has_grown(self) -> bool:
        """Whether the last pause was longer than the first."""
        return self._duration > self.first
