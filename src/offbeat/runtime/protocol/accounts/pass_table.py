"""What the host knows about the passes over the data.

A `Pass` is the record of one unfinished pass, and says which of its minibatches comes next. The `PassTable` has these
records, and knows which passes are over and which are for training. `Origins` has the random states of their orders.
"""

import heapq
import math
from collections.abc import Container

from .minibatches import EPOCHS, Opening, PassKey
from .pass_record import Pass

KEPT = 100
"""An unfinished pass stays open for workers that join late until the run is this many passes ahead."""


class PassTable(dict[PassKey, Pass]):
    """The unfinished passes of a run, by their keys. Of a pass that is over, it keeps little more than that fact."""

    def __init__(self) -> None:
        self.first: dict[int, int] = {}  # by series: all passes before this one are over
        self.over: dict[int, set[int]] = {}  # by series: later passes that are over
        self.past_stepless = 0  # `stepless` of those
        self._training: set[tuple[int, int | None]] = set()  # series and length of the passes with a step
        self._evaluations: dict[PassKey, Pass] = {}  # passes that are over only because they seem to be evaluations

    def add(self, opening: Opening) -> Pass:
        """Add the record of a pass that a worker has opened, and return it."""
        pass_ = Pass(opening.length, opening.order, first=opening.first)
        pass_.is_training = (opening.series, opening.length) in self._training
        self[opening.key] = pass_
        return pass_

    def of_series(self, series: int) -> list[PassKey]:
        """The keys of the unfinished passes of a series, in rising order."""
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
        """Whether a pass has been closed. One that no worker has opened yet is not over."""
        series, number = key
        if key in self:
            return False
        return number < self.first.get(series, 0) or number in self.over.get(series, ())

    def shorten(self, key: PassKey, length: int) -> None:
        """Shorten a pass to ``length`` minibatches, because a worker has reached its end."""
        pass_ = self.get(key)
        if pass_ is not None and 0 <= length < pass_.end:
            pass_.end = length
            pass_.next = min(pass_.next, length)
            pass_.returned = [i for i in pass_.returned if i < length]
            heapq.heapify(pass_.returned)
            self.close(key)

    def keep_last(self, key: PassKey) -> None:
        """Keep the last minibatch of a pass for worker 0."""
        if key in self:
            self[key].keeps_last = True

    def epoch(self) -> int:
        """The epoch that the run is in, at which a worker that joins begins.

        It may be an earlier epoch than the newest, if items of a stream are left there: no later epoch can use those.
        """
        epochs = {key.number: pass_ for key, pass_ in self.items() if key.is_first_of_epoch}
        if owed := [
            number for number, pass_ in epochs.items() if pass_.length is None and pass_.drained and pass_.returned
        ]:
            return min(owed)
        newest = self.newest(EPOCHS)
        is_owed = any(pass_.drained and pass_.waiting for pass_ in epochs.values())
        is_unfinished = any(key.number == newest for key in self if key.is_in_epoch)
        return newest if is_owed or is_unfinished else newest + 1

    def note_step(self, opening: Opening) -> int:
        """Record that a worker has taken a step in a pass, so that all with its series and length are for training.

        Outside of epochs, earlier passes stay what they were: a script may evaluate or measure its data first.

        Returns:
            How many skipped minibatches were counted as used, because their passes seemed to be evaluations.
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
        """How many minibatches of training passes have led to no step, because all workers have skipped them.

        Args:
            with_offers: Also count those that some workers have skipped, and the others have not come for so far.
        """
        return self.past_stepless + sum(_stepless(key, pass_, with_offers) for key, pass_ in self.items())

    def close(self, key: PassKey) -> None:
        """Close a pass if nothing of it is left or leased. Otherwise do nothing."""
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
        """Close the unfinished passes that are more than `KEPT` behind the ``newest``.

        A pass stays if it is one of the workers' ``current`` ones, has leases or is owed. It also stays if it has
        offers, and the ``slowest`` worker has not gone beyond it.
        """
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
