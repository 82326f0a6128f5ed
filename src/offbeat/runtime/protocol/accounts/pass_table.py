"""`PassTable`: which passes of a run are unfinished, which are over, and which are for training."""

import math
from collections.abc import Container

from .minibatches import Opening, PassKey
from .pass_record import Pass

KEPT = 100
"""An unfinished pass stays open for workers that join late until the run is this many passes ahead."""


class PassTable(dict[PassKey, Pass]):
    """The unfinished passes, and the little that is kept of the others."""

    def __init__(self) -> None:
        self.first: dict[int, int] = {}  # by series: all passes before this one are over
        self.over: dict[int, set[int]] = {}  # by series: later passes that are over
        self.past_stepless = 0  # `stepless` of those
        self._training: set[tuple[int, int | None]] = set()  # series and length of the passes with a step
        self._evaluations: dict[PassKey, Pass] = {}  # passes that are over only because they seem to be evaluations

    def add(self, opening: Opening) -> Pass:
        """Begin a pass."""
        pass_ = Pass(opening.length, opening.order, first=opening.first)
        pass_.is_training = (opening.series, opening.length) in self._training
        self[opening.key] = pass_
        return pass_

    def of_series(self, series: int) -> list[PassKey]:
        """Its unfinished passes, in rising order."""
        return sorted(key for key in self if key.series == series)

    def like(self, opening: Opening) -> list[PassKey]:
        """The unfinished passes whose minibatches a loop over ``opening`` could use, in rising order."""
        if opening.length is None:
            return []
        return [key for key in self.of_series(opening.series) if self[key].length == opening.length]

    def newest(self, series: int) -> int:
        """The number of the newest pass of a series; -1 if it has none."""
        unfinished = (key.number for key in self if key.series == series)
        return max(self.first.get(series, 0) - 1, *self.over.get(series, ()), *unfinished, -1)

    def is_over(self, key: PassKey) -> bool:
        series, number = key
        if key in self:
            return False
        return number < self.first.get(series, 0) or number in self.over.get(series, ())

    def note_step(self, opening: Opening) -> int:
        """Record that a worker has taken a step in a pass, so that those with its series and length are for training.
        Returns how many skipped minibatches were taken for evaluated ones.

        Outside of epochs, earlier passes stay what they were: a script may evaluate or measure its data first.
        """
        kind = opening.series, opening.length
        mistaken = 0
        if kind not in self._training:
            self._training.add(kind)
            for key, pass_ in (self._evaluations | self).items():
                stays = not key.is_in_epoch and key.number < opening.number
                if stays or (key.series, pass_.length) != kind:
                    continue
                pass_.drained |= self._evaluations.pop(key, None) is not None
                pass_.is_training = True
                pass_.has_step = key == opening.key
                mistaken += pass_.offered + pass_.given_up
                self[key] = pass_
                self.close(key)
        if opening.key in self:
            self[opening.key].has_step = True
        return mistaken

    def stepless(self, with_offers: bool = True) -> int:
        """How many minibatches of training passes all workers have skipped. ``with_offers``: or some have, and the
        others have not come for them so far."""
        return self.past_stepless + sum(_stepless(key, pass_, with_offers) for key, pass_ in self.items())

    def close(self, key: PassKey) -> None:
        """Record that a pass is over, if it is."""
        if key not in self or not self[key].over:
            return
        self._remove(key)
        over = self.over.setdefault(key.series, set())
        first = self.first.get(key.series, 0)
        if key.number >= first:  # else it was over before
            over.add(key.number)
        while first in over:
            over.discard(first)
            first += 1
        self.first[key.series] = first

    def close_old(self, newest: PassKey, current: Container[PassKey | None], slowest: int) -> None:
        """Close unfinished passes that are more than `KEPT` behind the ``newest``, except the workers' ``current`` ones.
        Offers stay from the pass of the ``slowest`` worker on, and so does what is owed."""
        series = newest.series
        for key in self.of_series(series):
            if key.number >= newest.number - KEPT:
                break
            pass_ = self[key]
            is_in_use = key in current or pass_.leased
            is_on_offer = pass_.offers and key.number >= slowest
            is_owed = pass_.is_training and pass_.drained and 0 < pass_.waiting < math.inf
            if not (is_in_use or is_on_offer or is_owed):
                self._remove(key)
                self.over.setdefault(series, set()).add(key.number)
        if len(self.over.get(series, ())) > KEPT:
            first = min(self.of_series(series)).number
            self.first[series] = first
            self.over[series] = {number for number in self.over[series] if number > first}

    def _remove(self, key: PassKey) -> None:
        pass_ = self.pop(key)
        self.past_stepless += _stepless(key, pass_, with_offers=True)
        has_skips = pass_.offers or pass_.given_up
        if has_skips and not pass_.is_training:
            self._evaluations[key] = pass_
            if len(self._evaluations) > KEPT:
                del self._evaluations[next(iter(self._evaluations))]


def _stepless(key: PassKey, pass_: Pass, with_offers: bool) -> int:
    """A pass's part of `PassTable.stepless`."""
    may_evaluate = not (pass_.has_step or key.is_in_epoch)  # on the training data
    if may_evaluate or not pass_.is_training:
        return 0
    return pass_.given_up + with_offers * pass_.offered
