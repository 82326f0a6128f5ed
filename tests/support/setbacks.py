"""`Setbacks`: how much training a run has had to repeat, as seen from outside. All virtual hosts report to one."""

from typing import NamedTuple

LONGEST_STEP = 5.0
"""Seconds that a step counts at most. The rest of a longer gap is a pause."""
SLACK = 2 * LONGEST_STEP
"""A checkpoint is begun at the start of the step after it is due, and is complete in that step."""


class Setback(NamedTuple):
    """One time that a run has gone back."""

    before: int  # its steps
    after: int
    seconds: float  # of training that it repeats
    interval: float  # between its checkpoints

    @property
    def steps(self) -> int:
        return self.before - self.after


class Setbacks:
    """Of one run, through all its hosts."""

    def __init__(self) -> None:
        self.all: list[Setback] = []
        self.intervals = 1.0
        """By how many intervals the run may go back. A test that damages or withholds checkpoints raises it."""
        self._history: list[tuple[int, float]] = []  # the steps after each advance, and the seconds that it has taken
        self._advanced = 0.0  # when

    def observe(self, now: float, steps: int, interval: float) -> None:
        before = self._history[-1][0] if self._history else 0
        if steps > before:
            self._history.append((steps, min(now - self._advanced, LONGEST_STEP)))
            self._advanced = now
        elif steps < before:
            lost = sum(seconds for reached, seconds in self._history if reached > steps)
            self.all.append(Setback(before, steps, lost, interval))
            self._history = [*(each for each in self._history if each[0] <= steps), (steps, 0.0)]

    def excuse_after(self, steps: int) -> None:
        """Let the training after these ``steps`` cost nothing, because the next host cannot know of it."""
        self._history = [(reached, seconds if reached <= steps else 0.0) for reached, seconds in self._history]

    def excessive(self) -> list[str]:
        """A sentence for each setback beyond the bound."""
        return [
            f"the run has gone back from step {each.before} to {each.after}, by {each.seconds:.0f} s of training, "
            f"with checkpoints every {each.interval:g} s"
            for each in self.all
            if each.seconds > self.intervals * each.interval + SLACK
        ]
