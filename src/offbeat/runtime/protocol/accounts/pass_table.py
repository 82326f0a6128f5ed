"""What the host knows about the passes over the data.

A `Pass` is the record of one unfinished pass, and says which of its minibatches comes next. The `PassTable` has these
records, and knows which passes are over and which are for training. `Origins` has the random states of their orders.
"""

import heapq
import math
from collections import deque
from collections.abc import Container, Iterator
from copy import copy
from dataclasses import dataclass, field, fields
from itertools import chain
from typing import Any, NamedTuple

from .minibatches import EPOCHS, MAIN, Opening, PassKey

SET_SEED = (
    "If the program shuffles or splits its data while it prepares them, set a seed before that (in a file of settings, "
    "often `seed: 42`), and delete its cache of prepared data on every machine"
)


class Numbered(NamedTuple):
    """Where a run stands according to a snapshot of format 1, which numbered the minibatches of all passes in a row."""

    issued: int  # those before this number were leased
    returned: list[int]  # and these were not used

    def advance(self, pass_: Pass, number: int) -> None:
        """Mark as used those minibatches of a new pass, with this ``number``, that the snapshot has used."""
        if pass_.length:
            start = number * pass_.length
            pass_.next = min(max(self.issued - start, 0), pass_.length)
            pass_.returned = [k - start for k in self.returned if start <= k < start + pass_.length]


@dataclass
class SavedPass:
    """The fields of an unfinished pass that a snapshot stores."""

    length: int | None  # minibatches; None: unknown until its end
    order: str
    end: float = math.inf  # its number of minibatches; below `length` if a sampler yields fewer
    next: int = 0  # the first minibatch that was never leased
    returned: list[int] = field(default_factory=list)  # a heap of minibatches
    retries: list[int] = field(default_factory=list)  # minibatches that failed once, and are to be leased again
    failed: set[int] = field(default_factory=set)  # all minibatches that failed once
    drained: bool = False  # whether a worker has completed it: the rest is for workers at later passes, too
    first: int = 0  # minibatches of earlier passes


@dataclass
class Pass(SavedPass):
    """The record of an unfinished pass: which minibatches are new, leased, returned, failed or offered."""

    served: set[int] = field(default_factory=set)  # workers that have had minibatches of it
    leased: int = 0  # how many of its minibatches workers hold
    limit: float = math.inf  # as in `Opening`. It is not saved, because a resumed run may train for longer.
    is_whole_run: bool = False  # as in `Opening`
    is_restored: bool = False  # whether it is from a snapshot, and no worker has opened it since
    is_provisional: bool = False  # whether its length and order are only those of other workers than the main one
    has_main_limit: bool = False  # whether its `limit` is the main worker's
    is_training: bool = False  # whether its series and length are those of a pass with a step
    has_step: bool = False  # whether a worker has taken a step in this very pass
    offers: dict[frozenset[int], deque[int]] = field(default_factory=dict)  # skipped minibatches, by who did
    skippers: dict[int, frozenset[int]] = field(default_factory=dict)  # the same for offers that were taken
    keeps_last: bool = False  # whether its last minibatch is kept for worker 0
    given_up: int = 0  # minibatches that all workers have skipped

    def __post_init__(self) -> None:
        if self.length is not None:
            self.end = min(self.end, self.length)

    def state_dict(self, held: list[int]) -> dict[str, Any]:
        """The fields of `SavedPass`. Minibatches that are ``held`` by workers, or on offer, count as returned."""
        state = {saved.name: copy(getattr(self, saved.name)) for saved in fields(SavedPass)}
        for index in chain(held, *(self.offers.values() if self.is_training else ())):
            state["retries" if index in self.failed else "returned"].append(index)
        return state

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> Pass:
        """Rebuild a pass from its `state_dict`."""
        pass_ = cls(**{saved.name: copy(state[saved.name]) for saved in fields(SavedPass)})
        pass_.returned.sort()
        pass_.is_restored = True
        return pass_

    @property
    def new(self) -> float:
        """How many minibatches before the `limit` were never leased."""
        return max(0, min(self.end, self.limit) - self.next)

    @property
    def waiting(self) -> float:
        """How many minibatches wait for a worker: new, returned and failed ones, but not offers."""
        return self.new + len(self.returned) + len(self.retries)

    @property
    def offered(self) -> int:
        """How many skipped minibatches wait for another worker."""
        return sum(map(len, self.offers.values()))

    @property
    def is_exhausted(self) -> bool:
        """Whether no minibatch before the `limit` is left, except offers, and none is leased."""
        return not (self.waiting or self.leased)

    @property
    def over(self) -> bool:
        """Whether the pass can be closed: no minibatch is left, not even beyond the `limit`, and none is leased."""
        awaits_takers = self.is_training and bool(self.offers)
        return self.is_exhausted and self.next >= self.end and not awaits_takers

    @property
    def upcoming(self) -> int:
        """The index of the minibatch that is next in order: the first returned one, or else the first new one."""
        return self.returned[0] if self.returned else self.next

    @property
    def has_only_last(self) -> bool:
        """Whether the only minibatch that can be leased is the one that is kept for worker 0."""
        return self.keeps_last and self.upcoming == min(self.end, self.limit) - 1

    def _has_one_for(self, worker: int, reserved: int) -> bool:
        """Whether a returned or new minibatch may go to ``worker``: see `draw`."""
        if self.keeps_last and worker == MAIN:
            return bool(self.returned or self.new)
        kept = reserved if worker in self.served else 0
        return not self.has_only_last and len(self.returned) + self.new > kept

    def _pop(self) -> int:
        """Take the first returned or new minibatch."""
        if self.returned:
            return heapq.heappop(self.returned)
        self.next += 1
        return self.next - 1

    def draw(self, worker: int, count: int, reserved: int, stride: float = 1.0, retries: bool = True) -> Iterator[int]:
        """Take up to ``count`` minibatches for a worker, and yield their indices. The caller must exhaust the iterator.

        Offers come first, then returned and new minibatches, and last those that have failed once.

        Args:
            reserved: How many of the last returned or new minibatches are left for other workers. A worker's first
                minibatch of the pass may still be one of these.
            stride: About how far apart the indices are. Those in between count as returned, and go to other workers.
            retries: Whether the worker may get minibatches that have failed.
        """
        passed = list[int]()
        target = -math.inf
        for wanted in range(count, 0, -1):
            if self.is_training and (skippers := next((s for s in self.offers if worker not in s), None)):
                index = self.offers[skippers].popleft()
                self.skippers[index] = skippers
                if not self.offers[skippers]:
                    del self.offers[skippers]
            elif self._has_one_for(worker, reserved):
                index = self._pop()
                target = target + stride if target >= 0 else index
                while index + max(1, stride - 1) <= target and len(self.returned) + self.new > reserved + wanted:
                    passed.append(index)
                    index = self._pop()
            elif self.retries and retries:  # last, so that other workers may retry them, at other parameters
                index = self.retries.pop(0)
            else:
                break
            self.leased += 1
            self.served.add(worker)
            yield index
        for index in passed:
            heapq.heappush(self.returned, index)


def mismatch(opening: Opening, pass_: Pass) -> str:
    """The message for a worker whose ``opening`` differs from the run's pass: why it is refused, and what to change."""
    name = f"pass {opening.number}" if opening.key.is_counted else f"the pass of epoch {opening.number}"
    kind = opening.order.partition(" ")[0]
    other = pass_.order.partition(" ")[0]
    if kind != other:
        return f"{name} is over a {kind} at this worker and over a {other} at others: start the same script"
    if opening.length != pass_.length:
        return (
            f"{name} has {opening.length} minibatches at this worker and {pass_.length} at others: all workers need the "
            "same data set, the same batch_size (a slower worker gets fewer minibatches anyway) and the same passes in "
            "the same order. With less memory, divide batch_size by a whole number n, without drop_last, multiply the "
            "accumulation by n (gradient_accumulation_steps in a Trainer, accumulate= in your own loop), and join with "
            "--may-differ. In a run with --invite, a plain DataLoader may have any batch_size"
        )
    if kind in ("sequence", "stream"):
        return (
            f"{name} begins with another item at this worker than at others, so some items would be used twice and "
            "others never: pass the DataLoader itself, or items in the same order everywhere, such as those of "
            f"torch.randperm(n, generator=torch.Generator().manual_seed(epoch)). {SET_SEED}"
        )
    if opening.order.split()[1:2] == pass_.order.split()[1:2]:
        return (
            f"{name} is over other examples at this worker than at others, so one would train on what another one tests "
            f"on: let random_split choose the same everywhere, with generator=torch.Generator().manual_seed(0). {SET_SEED}"
        )
    return (
        f"{name} begins with other minibatches at this worker than at others. {SET_SEED}. A sampler of your own may draw "
        "only from the global generators of torch, Python and numpy or from its attributes, and must not depend on time, "
        "process, worker or earlier passes"
    )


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


SEEDED = "seed"
"""The origin of a pass that is listed from the run's seed, as all were before runs had origins."""
KEPT_ORIGINS = 256
"""How many origins a run keeps of passes that are over."""
MAX_ORIGINS = 4 * KEPT_ORIGINS
"""How many origins a run keeps in all, including those of passes that workers never open."""


class Origins:
    """Keeps the *origin* of each pass over shuffled data: the random states from which workers list its order.

    The first origin that a worker offers for a pass counts. To the host it is only a text: see `replica.data.orders`.
    """

    def __init__(self, passes: PassTable) -> None:
        self._passes = passes
        self._texts: dict[PassKey, str] = {}
        self._is_seeded = False  # whether all are `SEEDED`, because the run has begun without origins

    def of(self, key: PassKey) -> str:
        """The origin of a pass; empty if it has none."""
        return SEEDED if self._is_seeded else self._texts.get(key, "")

    def agree(self, key: PassKey, offer: str, needs_earlier: bool = False) -> str:
        """The origin of a pass, which becomes the ``offer`` if it has none and is not over. See `AskOrigin`."""
        if offer and not (self.of(key) or self._passes.is_over(key)):
            self._texts[key] = offer
            over = sorted(other for other in self._texts if other.series == key.series and self._passes.is_over(other))
            for other in over[
                1 : -KEPT_ORIGINS if needs_earlier else -1
            ]:  # a restarted worker reads the first and the last
                del self._texts[other]
            if len(self._texts) > MAX_ORIGINS:
                del self._texts[next(iter(self._texts))]
        return self.of(key)

    def withdraw(self, key: PassKey) -> None:
        """Forget the origin of a pass, unless a minibatch of it is leased or used."""
        pass_ = self._passes.get(key)
        if pass_ is not None and pass_.next == len(pass_.returned):
            self._texts.pop(key, None)

    def state_dict(self) -> list[Any] | None:
        """The state for a snapshot."""
        return None if self._is_seeded else [[*key, text] for key, text in self._texts.items()]

    def load_state_dict(self, state: list[Any] | None) -> None:
        """Continue from a `state_dict`, which is None if the run's seed decides the order."""
        self._is_seeded = state is None
        self._texts = {PassKey(series, number): text for series, number, text in state or ()}
