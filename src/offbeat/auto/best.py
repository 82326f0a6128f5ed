"""`BestModel`: which of the models that an engine has kept is the best one to return to."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Generic, TypeVar

from .watchdog import Watchdog

T = TypeVar("T")


@dataclass
class BestModel(Generic[T]):
    """An engine names its models by a ``T``, such as the number of a snapshot, and keeps `best` and `candidate`.

    A model is judged by the first whole window of gradients after it. Those before it say nothing: they were taken at
    older models, and it may have been ruined since.
    """

    best: T
    standing: float = math.inf
    candidate: T | None = None
    due: int = 0  # the gradients from which on the candidate is judged

    def offer(self, model: T, watchdog: Watchdog) -> None:
        """Make the present ``model`` the candidate, unless an older one has yet to be judged."""
        if self.candidate is None or self.due == watchdog.gradients + watchdog.window:
            self.candidate, self.due = model, watchdog.gradients + watchdog.window

    def forget(self, standing: bool) -> None:
        """Drop the candidate, because the run goes on from another model. Drop the ``standing`` of the best one too, if
        the loss has changed its meaning."""
        self.candidate, self.standing = None, math.inf if standing else self.standing

    def judge(self, watchdog: Watchdog) -> None:
        """Judge the candidate if it is due. Call it after each gradient."""
        if self.candidate is not None and watchdog.is_between_windows and watchdog.gradients >= self.due:
            if watchdog.standing < self.standing:
                self.best, self.standing = self.candidate, watchdog.standing
            self.candidate = None
