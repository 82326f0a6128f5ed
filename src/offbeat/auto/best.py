"""`BestModel`: which of the models that an engine has kept is the best one to return to."""

import math
from dataclasses import dataclass

from .watchdog import Watchdog


@dataclass
class BestModel[T]:
    """Tracks which saved model is the best one to go back to in a rollback.

    The host or the simulator saves the models, and names each by a ``T``, such as the number of a snapshot. It must
    keep the two that `best` and `candidate` name.

    A model is judged by the first complete window of gradients after it was saved. Earlier gradients do not count: they
    were computed at older models, and the model may have diverged since.
    """

    best: T
    standing: float = math.inf
    candidate: T | None = None
    due: int = 0  # the gradient count at which the candidate is judged

    def offer(self, model: T, watchdog: Watchdog) -> None:
        """Make the present ``model`` the candidate, unless an older one has yet to be judged."""
        if self.candidate is None or self.due == watchdog.gradients + watchdog.window:
            self.candidate, self.due = model, watchdog.gradients + watchdog.window

    def forget(self, standing: bool) -> None:
        """Drop the candidate, because the run continues from another model. Drop the ``standing`` of the best one too,
        if the loss has changed its meaning."""
        self.candidate, self.standing = None, math.inf if standing else self.standing

    def judge(self, watchdog: Watchdog) -> None:
        """Judge the candidate if it is due. Call it after each gradient."""
        if self.candidate is not None and watchdog.is_between_windows and watchdog.gradients >= self.due:
            if watchdog.standing < self.standing:
                self.best, self.standing = self.candidate, watchdog.standing
            self.candidate = None
