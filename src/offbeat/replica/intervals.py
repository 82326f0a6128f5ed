"""What the main worker does once in every n steps of the run, and at its end: `Replica.every`.

The main worker takes only some of the run's steps, so it acts at its first one after each multiple. The run keeps its
very last minibatch for that worker, whose loop therefore reaches the end, even after a restart.
"""

from __future__ import annotations

from .data.passes import Passes
from .kept import KeptObjects


class Intervals:
    """The intervals of one replica."""

    def __init__(self, passes: Passes, kept: KeptObjects) -> None:
        self.passes, self.kept = passes, kept
        self._reached: dict[int, int] | None = None  # by interval: the run's step at the last call; None: not read yet
        self._answers: dict[int, tuple[int, list[int]]] = {}  # by interval: the step of the last call, and its result

    def due(self, interval: int) -> list[int]:
        """See `Replica.every`."""
        if type(interval) is not int or interval < 1:
            raise ValueError(f"every: steps = {interval!r}: it must be an integer of at least 1")
        passes, step = self.passes, self.passes.global_step
        passes.keeps_last = True
        passes.keep_last(passes.worker.current_pass)
        if passes.worker.terms.worker:
            return []
        if self._reached is None:
            self._reached = {}
            self.kept.add("intervals", self._reached)
        if self._answers.get(interval, (None,))[0] != step:  # else two places in the script ask at the same step
            last = self._reached.get(interval, passes.origin - (step < passes.position))
            steps = list(range(last + interval - last % interval, step + 1, interval))
            if passes.is_at_end and last < step and step % interval:
                steps.append(step)
            if steps:
                self._reached[interval] = step
                self.kept.hurry()
            self._answers[interval] = step, steps
        return [] if passes.ranks.rank else list(self._answers[interval][1])
