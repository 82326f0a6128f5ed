"""Leases of minibatches: which worker computes which minibatch of which pass over the data. No input or output.

A *pass* is one iteration over a loader's data, identified by a series and a number. The first worker that opens it
reports its length and a digest of its order, and a worker with another length or order is refused. So is one whose
`Sample` of the data differs. A *lease* assigns one minibatch, an index into the pass, to one worker. It ends when the
minibatch is used or returned, or when its gradient is not finite. A minibatch whose gradient is not finite twice is
set aside. The second attempt is left to a worker whose last step was fine.

A minibatch that a script has *skipped*, so that it has led to no step, is offered to the other workers, and is given up
when all have skipped it. That holds in passes for training: those with the series and length of one in which a worker
has taken a step. Other passes are evaluations, whose minibatches count as used. The last `KEPT` of these are opened
again if that turns out to be wrong, because a worker that skips everything is faster than the first step of another.

A worker that requests minibatches of a pass receives the first of these that exist:

1. Offered, returned and new minibatches of that pass. The last ones are reserved for workers that have had none of it, until the
   run is two passes ahead. In the second and later passes of an epoch, they are reserved only for workers that have
   begun such a pass before, because one worker may evaluate alone.
2. Minibatches of an earlier pass that another worker has completed, such as those returned by a worker that crashed.
   They come first if much of that pass was never leased, so that a run that has gone back keeps its order.
3. One minibatch of a later pass, if the worker's loop has had none. So the body of a loop also runs for a worker that
   joins late, and still each minibatch is used once.

A reserve for a whole round is spread among those of the other workers, so that all move through a pass side by side.
A worker's place in the order is then close to the number of steps that the run has taken.

No worker moves the run on by beginning at a later pass, as after the host has gone back to a snapshot. It is *ahead*, and
waits for the others. If there are none, the passes in between are *owed*, and it gets their minibatches by rule 2.

If a script asks for it, the very last minibatch of a pass is kept for worker 0, so that its loop reaches the end.

In a run with an invitation, the items of a *stream* are leased by their numbers. In other runs each worker has a
*partition*: number i of n has the items i, i + n, ... The host only records how far each partition is used, so that a
restarted worker continues there.

Memory: a few numbers for each unfinished pass, one for each pass that is over before an earlier one, and all leases
and offers.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence, Set
from copy import copy
from dataclasses import dataclass, field, fields
from itertools import chain
from statistics import fmean
from typing import Any, NamedTuple

from .done import Done, Rest
from .minibatches import COUNTED, TASK, UNOPENED, Key, Lease, Opening, RunRound
from .requests import Grant, Handback, LeaseRequest, PassPlace

MAX_GRANT = 10_000
"""The most minibatches in one answer."""
MAX_STRIDE = 64
"""The widest spacing of the minibatches in a reserve."""
KEPT = 100
"""An unfinished pass stays open for workers that join late until the run is this many passes ahead."""


class Numbered(NamedTuple):
    """The place of a run that has numbered the minibatches of all its passes in a row, as in snapshots of format 1."""

    issued: int  # those before this number were leased
    returned: list[int]  # and these were not used

    def advance(self, pass_: Pass, number: int) -> None:
        """Bring the new pass with this ``number`` to that place."""
        if pass_.length:
            start = number * pass_.length
            pass_.next = min(max(self.issued - start, 0), pass_.length)
            pass_.returned = [k - start for k in self.returned if start <= k < start + pass_.length]


@dataclass
class SavedPass:
    """What a snapshot has of an unfinished pass."""

    length: int | None  # as in `Opening`
    order: str
    end: float = math.inf  # its number of minibatches; below `length` if a sampler yields fewer
    next: int = 0  # the first minibatch that was never leased
    returned: list[int] = field(default_factory=list)  # a heap of minibatches
    retries: list[int] = field(default_factory=list)  # minibatches that failed once, and are to be leased again
    failed: set[int] = field(default_factory=set)  # all minibatches that failed once
    drained: bool = False  # whether a worker has completed it: the rest is for workers at later passes, too
    first: int = 0  # as in `Opening`
    streamed: dict[tuple[int, int], int] = field(default_factory=dict)  # see `PassPlace.streamed`


@dataclass
class Pass(SavedPass):
    """An unfinished pass."""

    served: set[int] = field(default_factory=set)  # workers that have had minibatches of it
    leased: int = 0  # its leases that workers hold
    limit: float = math.inf  # as in `Opening`. It is not saved, because a resumed run may train for longer.
    partitions: int = 0  # as in `Opening`
    is_whole_run: bool = False  # as in `Opening`
    is_restored: bool = False  # whether it is from a snapshot, and no worker has opened it since
    is_training: bool = False  # whether its series and length are those of a pass with a step
    has_step: bool = False  # whether it has one itself
    offers: dict[frozenset[int], deque[int]] = field(default_factory=dict)  # by the workers that have skipped them
    skippers: dict[int, frozenset[int]] = field(default_factory=dict)  # the same for offers that were taken
    keeps_last: bool = False  # see `KeepLast`
    given_up: int = 0  # minibatches that all workers have skipped, or in a stream one

    def __post_init__(self) -> None:
        if self.length is not None:
            self.end = min(self.end, self.length)

    def state(self, held: list[int]) -> dict[str, Any]:
        """The fields of `SavedPass`. The minibatches that are ``held`` by workers count as returned, and so do offers."""
        state = {saved.name: copy(getattr(self, saved.name)) for saved in fields(SavedPass)}
        for index in chain(held, *(self.offers.values() if self.is_training else ())):
            state["retries" if index in self.failed else "returned"].append(index)
        return state

    @classmethod
    def restored(cls, state: dict[str, Any]) -> Pass:
        """The pass of a `state`."""
        if "again" in state:  # snapshots of formats 2 and 3
            streamed = {(partition, partitions): items for partition, partitions, items in state.get("streamed", ())}
            end = math.inf if state["end"] is None else state["end"]
            state = state | {
                "end": end,
                "retries": state["again"],
                "failed": set(state["failed"]),
                "streamed": streamed,
            }
        pass_ = cls(**{saved.name: copy(state[saved.name]) for saved in fields(SavedPass) if saved.name in state})
        pass_.returned.sort()
        pass_.partitions, pass_.is_restored = max((partitions for _, partitions in pass_.streamed), default=0), True
        return pass_

    @property
    def new(self) -> float:
        """How many minibatches before the `limit` were never leased."""
        return max(0, min(self.end, self.limit) - self.next)

    @property
    def waiting(self) -> float:
        """How many minibatches can be leased, except offers."""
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
        """Whether no minibatch is left, and none is leased."""
        return self.is_exhausted and self.next >= self.end and not (self.is_training and self.offers)

    def advance_partition(self, worker: int, items: int) -> None:
        """Record that a worker needs none of the first ``items`` of this stream any longer."""
        partition = worker % self.partitions, self.partitions
        self.streamed[partition] = max(items, self.streamed.get(partition, 0))

    def has_partition_of(self, worker: int) -> bool:
        """Whether a worker has begun this stream."""
        return any(partition == worker % partitions for partition, partitions in self.streamed)

    @property
    def has_only_last(self) -> bool:
        """Whether the only minibatch that can be leased is the one that is kept for worker 0."""
        first = self.returned[0] if self.returned else self.next
        return self.keeps_last and first == min(self.end, self.limit) - 1

    def _has_one_for(self, worker: int, reserved: int) -> bool:
        """Whether a returned or new minibatch may go to ``worker``: see `draw`."""
        if self.keeps_last and not worker:
            return bool(self.returned or self.new)
        return not self.has_only_last and len(self.returned) + self.new > (reserved if worker in self.served else 0)

    def _pop(self) -> int:
        """Take the first returned or new minibatch."""
        if self.returned:
            return heapq.heappop(self.returned)
        self.next += 1
        return self.next - 1

    def draw(self, worker: int, count: int, reserved: int, stride: float = 1.0, retries: bool = True) -> Iterator[int]:
        """Yield up to ``count`` minibatches, about ``stride`` apart. The worker's first one may be reserved for another
        worker. After it, the last ``reserved`` ones are left, not counting those that failed. It gets
        those only if it ``retries``."""
        passed, target = list[int](), -math.inf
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


class Leases:
    """The passes of a run and the leases of its workers. At most ``total`` minibatches are used, over all passes."""

    def __init__(self, total: int | None = None, workers: int = 1) -> None:
        self.workers = workers  # that were launched
        self.total, self.used, self.leased = total, 0, 0  # minibatches: the limit, those used, those leased now
        self.stopped = False  # whether a worker has ended the run for all: then nothing is leased
        self.skipped = 0  # minibatches that were used before the run
        self.numbered: Numbered | None = None
        self.epochs: int | None = None  # for which the scripts train, if a worker has reported it
        self.lengths: dict[int, int] = {}  # by series: minibatches in the last pass that was opened, for epochs only
        self.passes: dict[Key, Pass] = {}  # the unfinished ones
        self.first: dict[int, int] = {}  # by series: all passes before this one are over
        self.over: dict[int, set[int]] = {}  # by series: later passes that are over
        self.held: dict[int, dict[Lease, None]] = {}  # the leases of each worker that has joined
        self.current: dict[int, Opening] = {}  # the pass from which each worker takes minibatches
        self.reached: dict[int, dict[int, int]] = {}  # by worker and series: the last pass that it has opened
        self.paces: dict[int, float] = {}  # the last `LeaseRequest.pace` of each worker
        self.rounds: dict[int, int] = {}  # the minibatches that each worker has last reported as used
        self.standing_by: set[int] = set()  # workers that take no share of the minibatches at present
        self.helpers: Set[int] = frozenset()  # workers that get parts of worker 0's steps, and take none themselves
        self.shares_steps = False  # whether worker 0 is to get all minibatches for training, in their order
        self.ahead: set[int] = set()  # workers that wait until the run has come to their passes
        self.came: dict[tuple[int, int], int] = {}  # as `reached`, but it outlasts an incarnation
        self.unopened: list[Key] = []  # passes that are owed, and that no loop over another pass can make up for
        self.may_return: set[int] = set()  # workers that have left with epochs left: see `Progress.may_return`
        self.starved: set[int] = set()  # workers that got nothing for their present loop
        self.training: set[tuple[int, int | None]] = set()  # series and length of the passes with a step
        self.evaluations: dict[Key, Pass] = {}  # passes that are over only because they seem to be evaluations
        self.other_lengths: list[str] = []  # what `_compare_length` has found
        self._newest: dict[int, tuple[int, int]] = {}  # by series: the number and length of the newest pass
        self.limit: int | None = None  # the position at which the scripts end the training, if that is known
        self._sound: dict[int, bool] = {}  # see `_is_sound`
        self._stepless = 0  # in passes that are over

    # workers

    def join(self, worker: int) -> None:
        """Add a worker. The leases of its previous incarnation are returned."""
        self.leave(worker)
        self.held[worker], self.reached[worker] = {}, {}
        self.may_return.discard(worker)

    def leave(self, worker: int) -> int:
        """Remove a worker. Returns how many minibatches it held, which other workers can lease now."""
        leases = list(self.held.get(worker, ()))
        self.give_back(worker, leases)
        for known in (self.held, self.reached, self.current, self.paces, self.rounds):
            known.pop(worker, None)
        for workers in self.starved, self.standing_by, self.ahead:
            workers.discard(worker)
        for pass_ in self.passes.values():
            pass_.served.discard(worker)
        return len(leases)

    def open(self, worker: int, opening: Opening) -> str:
        """Let a worker take minibatches from a pass from now on. Returns a warning, or an empty text. Raises
        ``ValueError`` if other workers have the pass with another length or order."""
        self._lead_to(worker, opening)
        warning = self._register(opening)
        self._compare_length(opening)
        self.current[worker] = opening
        if opening.partitions and (stream := self.passes.get(opening.key)) is not None:
            stream.partitions = opening.partitions
            stream.advance_partition(worker, 0)
        reached = self.reached.setdefault(worker, {})
        reached[opening.series] = max(opening.number, reached.get(opening.series, opening.number))
        self.came[worker, opening.series] = reached[opening.series]
        return warning

    def _newest_of(self, series: int) -> int:
        """The number of the newest pass of a series; -1 if it has none."""
        unfinished = (number for other, number in self.passes if other == series)
        return max(self.first.get(series, 0) - 1, *self.over.get(series, ()), *unfinished, -1)

    @property
    def has_begun(self) -> bool:
        """Whether the run has its start: a minibatch was leased, here or before the snapshot."""
        was_leased = (any(p.streamed.values()) or p.returned for p in self.passes.values())
        return bool(self.used or self.leased) or any(was_leased)

    def is_ahead(self, worker: int, key: Key) -> bool:
        """Whether the run has yet to come to a pass, and the script of ``worker`` has not gone through the newest one."""
        series, number = min(key[0], 0), key[1]
        newest = self._newest_of(series)
        if number <= newest or self.stopped or self.left <= 0 or (newest < 0 and not self.has_begun):
            return False
        if key[0] > 0:  # a later pass of an epoch that the run has not begun
            return True
        pass_ = self.passes.get((series, newest))
        if self.came.get((worker, series), -2) >= newest or (pass_ is not None and pass_.partitions):
            return False
        return number > newest + 1 or not (pass_ is None or pass_.drained)

    def _lead_to(self, worker: int, opening: Opening) -> None:
        """Prepare for a pass that may be newer than all others. If the worker `is_ahead`, those before it are owed."""
        (series, number), newest = opening.key, self._newest_of(opening.series)
        if series == 0 and newest < 0 and not self.has_begun:  # the run begins in this epoch
            self.first[0] = max(0, number)
        if series > 0 or not self.is_ahead(worker, opening.key):
            return
        if (series, newest) in self.passes:
            self.passes[series, newest].drained = True
        earlier = ((series, k) for k in range(self.first.get(series, 0), newest))
        if not all(key in self.passes or self.is_over(key) for key in earlier):  # the script leaves out numbers
            return
        for k in range(newest + 1, min(number, newest + MAX_GRANT)):
            if series == 0 and opening.length:
                owed = Pass(opening.length, UNOPENED, drained=True, first=k * opening.length, is_training=True)
                self.passes[0, k] = owed
            else:
                self.unopened.append((series, k))

    def repeat(self, worker: int, finished: Iterable[Opening]) -> None:
        """Let any worker have what is left of passes that one has ``finished``. Raises ``ValueError`` as `open`."""
        for opening in finished:
            if opening.series == COUNTED:  # those in between were evaluations
                self.came[worker, COUNTED] = max(opening.number, self.came.get((worker, COUNTED), 0))
            self._lead_to(worker, opening)
            self._register(opening)
            if (pass_ := self.passes.get(opening.key)) is not None:
                pass_.drained = True
                pass_.served.add(worker)

    def _compare_length(self, opening: Opening) -> None:
        """Raise ``ValueError`` if the newest pass of a series is over, and had another length than ``opening``."""
        if opening.length is None or opening.series < 0:
            return
        number, length = self._newest.get(opening.series, (-1, 0))
        if opening.number == number and opening.length != length and self.is_over(opening.key):
            self.other_lengths.append(
                f"a worker came with {opening.length} minibatches in epoch {number}, after the run had trained on "
                f"{length}: the machines have different data, or one read them while another wrote them. Prepare data "
                "inside of `with ob.main_process_first():`"
            )
            raise ValueError(f"shard: {self.other_lengths[-1]}")
        if opening.number > number:
            self._newest[opening.series] = opening.number, opening.length

    def _register(self, opening: Opening) -> str:
        """Add a pass unless it is known or over, or nothing is left to lease. Returns and raises as `open`."""
        key = series, number = opening.key
        warning = ""
        if number < 0 or (opening.length or 0) < 0:
            raise ValueError(f"shard: a pass {str(opening)[:100]} is invalid: number and length must be at least 0")
        if not self.is_over(key) and (key in self.passes or self.left > 0):
            pass_ = self.passes.get(key)
            if pass_ is not None and pass_.order == UNOPENED:
                pass_.order = opening.order
            is_first = pass_ is None or (pass_.is_restored and pass_.length == opening.length)
            if is_first and opening.length is not None and series >= 0:
                self.lengths[series] = opening.length
            if pass_ is None:
                self.passes[key] = pass_ = Pass(opening.length, opening.order, first=opening.first)
                pass_.is_training = (series, opening.length) in self.training
                if self.numbered is not None and series in (COUNTED, 0):
                    self.numbered.advance(self.passes[key], number)
                    self._close(key)
                self._close_old(series, number)
            elif (pass_.length, pass_.order) != (opening.length, opening.order):
                if pass_.length != opening.length or (len(self.held) > 1 and not pass_.is_restored):
                    raise ValueError(_mismatch(opening, pass_))
                # a refusal would end the run, in which no other worker has the earlier order
                pass_.order, pass_.streamed = opening.order, {}
                warning = (
                    f"shard: pass {number} has other examples or another order than before this worker restarted, so "
                    "some are used twice and others never: set a seed before the DataLoader is created, and give "
                    "random_split a generator"
                )
            else:
                self._close(key)  # an empty one
            pass_.limit, pass_.is_restored = math.inf if opening.limit is None else opening.limit, False
            pass_.is_whole_run = opening.is_whole_run
            if opening.limit is not None and series <= 0:
                self.limit = opening.first + opening.limit if opening.limit else self.limit
        return warning

    def end(self, key: Key, length: int) -> None:
        """Shorten a pass to ``length`` minibatches, because a worker has reached its end."""
        pass_ = self.passes.get(key)
        if pass_ is not None and 0 <= length < pass_.end:
            pass_.end = length
            pass_.next = min(pass_.next, length)
            pass_.returned = [i for i in pass_.returned if i < length]
            heapq.heapify(pass_.returned)
            self._close(key)

    def keep_last(self, key: Key) -> None:
        """Keep the last minibatch of a pass for worker 0."""
        if key in self.passes:
            self.passes[key].keeps_last = True

    def place(self, worker: int, opening: Opening) -> PassPlace:
        """What a worker cannot know by itself about a pass without a length."""
        pass_, later = self.passes.get(opening.key), self.passes.get((opening.series, opening.number + 1))
        if pass_ is None:
            return PassPlace(opening.first)
        streamed = tuple((*partition, items) for partition, items in pass_.streamed.items())
        return PassPlace(pass_.first, streamed, is_past=bool(later and later.has_partition_of(worker)))

    def skip(self, key: Key, count: int) -> None:
        """Mark the first ``count`` minibatches of a pass as used before the run, unless one was leased already."""
        pass_ = self.passes.get(key)
        if pass_ is not None and pass_.next == 0 and count > 0:
            pass_.next = int(min(count, pass_.end))
            self.skipped += pass_.next
            self._close(key)

    # leases

    def grant(self, worker: int, request: LeaseRequest) -> Grant:
        """Answer a request for minibatches of the worker's present pass."""
        count, stride, current = min(max(request.minibatches, 0), MAX_GRANT), 1.0, self.current.get(worker)
        if request.ahead and current is not None and (pass_ := self.passes.get(current.key)) is not None:
            left = min(pass_.new + len(pass_.returned) + pass_.offered, self.left)
            share = self._share(worker, request.pace)
            if is_owed := self._is_owed(pass_):  # others take such a pass one by one, and have no reserves
                own = len(self.held.get(worker, ()))
                fair = max(0, (left + own) * share - own)
            else:
                fair = max(1, left * share)
            count = math.ceil(min(count, fair, self._due_to(worker, share)))
            present, awaited = self._taking_part(worker)
            if pass_.length is not None and present > 1 and not is_owed:
                stride = min(MAX_STRIDE, present / awaited / max(share, 1e-9))
        if (request.ahead or request.opening is None) and current is not None and self._owed_before(current):
            count = 0  # a reserve is of the worker's own pass
        grant = self.take(worker, count, request.served, request.this_pass_only, stride)
        if current is None or grant.order == current.order:
            grant.order = ""
        if request.is_last and current is not None and not (grant.leases or self.stopped):
            others = (lease for other, leases in self.held.items() if other != worker for lease in leases)
            grant.wait = any(lease.series == current.series for lease in others)
        return grant

    def _due_to(self, worker: int, share: float) -> float:
        """What a worker does not hold yet of its ``share`` of the rest of the run. With more in reserve, it would train
        on alone at the end. There is no limit while its pace or the length of the run is unknown."""
        rest = (self.foreseen or 0) - self.used
        if worker not in self.paces or rest <= self.leased:
            return math.inf
        return max(0.0, rest * share - len(self.held.get(worker, ())))

    def _owed_before(self, opening: Opening) -> list[Key]:
        """The earlier passes that a run which has gone back repeats first."""
        return sorted(
            key
            for key, pass_ in self.passes.items()
            if key[0] == opening.series and key[1] < opening.number and pass_.length == opening.length is not None
            if self._is_owed(pass_)
        )

    def _is_owed(self, pass_: Pass) -> bool:
        """Whether a worker has gone on to a later pass, although more is left of this one than any reserve."""
        return pass_.drained and pass_.new > max(self.workers, len(self.held))

    def _share(self, worker: int, pace: float) -> float:
        """A worker's share of the run's steps, if it has this `LeaseRequest.pace`. Unknown paces are like the others."""
        if 0 < pace < math.inf:
            self.paces[worker] = pace
        paces = [pace for other, pace in self.paces.items() if other == worker or other not in self.standing_by]
        _, awaited = self._taking_part(worker)
        return (self.paces[worker] / fmean(paces) if worker in self.paces else 1.0) / awaited

    def _taking_part(self, worker: int) -> tuple[int, int]:
        """How many workers share the minibatches, with ``worker``: now, and when all that were launched have joined."""
        if self.shares_steps:
            return 1, 1
        idle = len((self.standing_by | self.ahead) - {worker})
        return len(self.held) - idle, max(len(self.held), self.workers) - idle

    def take(
        self, worker: int, count: int, served: bool = True, this_pass_only: bool = False, stride: float = 1.0
    ) -> Grant:
        """Lease up to ``count`` minibatches to a worker, by the rules above. The flags are as in `LeaseRequest`, and
        ``stride`` as in `Pass.draw`."""
        opening = self.current.get(worker)
        count = int(min(count, self.left))
        if self.stopped or opening is None or worker not in self.held or count < 1:
            return Grant([])
        for key in [] if this_pass_only else self._owed_before(opening):
            if leases := self._draw(worker, key, count):
                self.starved.discard(worker)
                return Grant(leases, self.passes[key].order)
        own = self.passes.get(opening.key)
        if own is not None and (leases := self._draw(worker, opening.key, count, stride)):
            self.starved.discard(worker)
            return Grant(leases, own.order)
        if own is not None:
            own.drained = True
        others = sorted(
            number
            for (series, number), pass_ in self.passes.items()
            if series == opening.series and number != opening.number and pass_.length == opening.length is not None
        )
        for number in [] if this_pass_only else others:
            key, pass_ = (opening.series, number), self.passes[opening.series, number]
            later = number > opening.number
            if (not served if later else pass_.drained) and (leases := self._draw(worker, key, 1 if later else count)):
                self.starved.discard(worker)
                return Grant(leases, pass_.order)
        if served:
            return Grant([])
        self.starved.add(worker)
        series, number = opening.key
        active = (w for w in self.held if w != worker and w not in self.starved | self.ahead)
        return Grant([], wait=any(self.reached[w].get(series, -1) >= number for w in active))

    def use(self, worker: int, leases: Sequence[Lease]) -> None:
        """Mark minibatches, or items of a stream, as used by a worker."""
        if leases and worker in self.held:
            self.rounds[worker] = len(leases)
        for lease in leases:
            if (stream := self.passes.get(lease.key)) is not None and stream.partitions:
                stream.advance_partition(worker, lease.minibatch + 1)
        for _, _, key in self._end_leases(worker, leases):
            self.used += 1
            self._sound[worker] = True
            self._close(key)

    def take_back(self, worker: int, handback: Handback) -> None:
        """Record the minibatches of a ``handback``, except its failures: see `fail`."""
        self.give_back(worker, handback.returned)
        self.offer(worker, handback.skipped, handback.trained)

    def give_back(self, worker: int, leases: Iterable[Lease]) -> None:
        """Return minibatches that a worker will not use."""
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            if index in pass_.failed:
                pass_.retries.append(index)
            elif index < pass_.end:
                heapq.heappush(pass_.returned, index)
            self._close(key)

    def fail(self, worker: int, leases: Iterable[Lease]) -> list[Lease]:
        """Record that gradients were not finite. Returns the minibatches that have failed twice and are set aside."""
        aside = []
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            if key == TASK.key:
                heapq.heappush(pass_.returned, index)
            elif index in pass_.failed and self._is_sound(worker, False):
                pass_.failed.discard(index)
                aside.append(Lease(*key, index))
                self._close(key)
            else:
                pass_.failed.add(index)
                pass_.retries.append(index)
                self._sound[worker] = False
        return aside

    def _is_sound(self, worker: int, default: bool) -> bool:
        """Whether a worker has used a minibatch since one last failed there. If not, its card may be to blame, so second
        attempts are left to other workers, if the run has any that may be sound."""
        if self.shares_steps or self._sound.get(worker, default):
            return True
        others = {*range(self.workers), *(other for other, _ in self.came)} - {worker}
        return not any(self._sound.get(other, True) for other in others)

    def offer(self, worker: int, leases: Sequence[Lease], trained: Iterable[Opening] = ()) -> None:
        """Record that a worker's script has skipped minibatches or items of a stream, and has ``trained`` in passes."""
        for opening in trained:
            self._train(opening)
        for lease in leases:
            if (stream := self.passes.get(lease.key)) is not None and stream.partitions:
                stream.advance_partition(worker, lease.minibatch + 1)
                stream.given_up += 1
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            self.used += not pass_.is_training
            skippers = pass_.skippers.pop(index, frozenset()) | {worker}
            if len(skippers) < max(self.workers, len(self.held)) and not self._is_shared(key):
                pass_.offers.setdefault(skippers, deque()).append(index)
            else:
                pass_.given_up += 1
            self._close(key)

    def _train(self, opening: Opening) -> None:
        """Record that a worker has taken a step in a pass, so that those with its series and length are for training.

        Outside of epochs, earlier passes stay what they were: a script may evaluate or measure its data first.
        """
        series, number = opening.key
        if (series, opening.length) not in self.training:
            self.training.add((series, opening.length))
            for key, pass_ in (self.evaluations | self.passes).items():
                if (key[0], pass_.length) == (series, opening.length) and (series >= 0 or key[1] >= number):
                    pass_.drained |= self.evaluations.pop(key, None) is not None
                    self.passes[key], pass_.is_training, pass_.has_step = pass_, True, key == opening.key
                    self.used -= 0 if pass_.partitions else pass_.offered + pass_.given_up
                    self._close(key)
        if opening.key in self.passes:
            self.passes[opening.key].has_step = True

    @property
    def stepless(self) -> int:
        """How many minibatches of training passes have led to no step: all workers have skipped them, or the others
        have not come for them so far."""
        return self._stepless + sum(_stepless(key, pass_) for key, pass_ in self.passes.items())

    def is_over(self, key: Key) -> bool:
        """Whether a pass is over."""
        series, number = key
        return key not in self.passes and (number < self.first.get(series, 0) or number in self.over.get(series, ()))

    def not_beyond(self, key: Key) -> Iterator[int]:
        """The workers that are in the run, and that may still finish a loop over the pass ``key``."""
        for worker, leases in self.held.items():
            numbers = (number for series, number in self.reached[worker].items() if (series < 0) == (key[0] < 0))
            has_nothing = worker in self.starved and self.current[worker].key == key
            is_beyond = has_nothing or worker in self.ahead or max(numbers, default=-1) > key[1]
            if not is_beyond or any(lease.key == key for lease in leases):
                yield worker

    def is_left_to(self, others: Iterable[int], worker: int) -> bool:
        """Whether these ``others`` still work on the pass that ``worker`` is at, or have yet to come to it."""
        key = self.current[worker].key if worker in self.current else None
        if key is None or (pass_ := self.passes.get(key)) is None or self.stopped:
            return False
        has_more = self.left > 0 and pass_.waiting
        coming = set(self.not_beyond(key)) if has_more else ()
        return any(other in coming or any(lease.key == key for lease in self.held[other]) for other in others)

    def expect_epochs(self, epochs: int) -> None:
        """Record for how many ``epochs`` a script trains; 0: unknown."""
        if epochs > 0:  # the most count: a script that resumes from its own checkpoint reports fewer
            self.epochs = max(epochs, self.epochs or 0)

    def epoch(self, worker: int = 0) -> int:
        """The epoch that the run is in. If the epochs are streams, it is that of ``worker``'s partition."""
        if streams := {
            number: pass_ for (series, number), pass_ in self.passes.items() if not series and pass_.partitions
        }:
            return max(
                (number for number, pass_ in streams.items() if pass_.has_partition_of(worker)), default=min(streams)
            )
        newest, epochs = self._newest_of(0), [(key, pass_) for key, pass_ in self.passes.items() if key[0] >= 0]
        is_owed = any(not key[0] and pass_.drained and pass_.waiting for key, pass_ in epochs)
        return newest if is_owed or any(key[1] == newest for key, _ in epochs) else newest + 1

    def front(self, worker: int) -> Lease | None:
        """See `Bulletin.front`."""
        if (opening := self.current.get(worker)) is None or opening.partitions:
            return None
        series, number = opening.key
        may_be_behind = opening.length is not None and not self.shares_steps
        if may_be_behind and series == 0:
            number = self._newest_of(0)
        elif may_be_behind:
            alike = [key[1] for key, pass_ in self.passes.items() if (key[0], pass_.length) == (series, opening.length)]
            number = max([number, *alike])
        if (pass_ := self.passes.get((series, number))) is not None:
            index = pass_.next - len(pass_.returned) - len(pass_.retries) - pass_.leased - 1
        elif self.is_over((series, number)):
            index = (opening.length or 0) - 1
        else:
            return None
        if not opening.length:
            return Lease(series, number, index)
        earlier = (p for key, p in self.passes.items() if key < (series, number) and key[0] == series)
        owed = sum(p.waiting + p.leased for p in earlier if p.drained and p.length == opening.length)
        back, index = divmod(index + 1 - int(owed), opening.length) if owed > index + 1 else (0, index + 1)
        return Lease(series, number + back, index - 1)

    def round(self, worker: int) -> RunRound:
        """See `Bulletin.round`."""
        minibatches = sum(count for other, count in self.rounds.items() if other not in self.standing_by)
        return RunRound(max(0, self._taking_part(worker)[0]), minibatches)

    @property
    def dealt(self) -> int:
        """The minibatches that are used or leased, and those that have come back to a pass that a worker has completed.
        Another one may have returned its leases with a message, and get them again with the reply."""
        return self.used + self.leased + sum(len(pass_.returned) for pass_ in self.passes.values() if pass_.drained)

    @property
    def left(self) -> float:
        """How many more minibatches the run can lease now."""
        return math.inf if self.total is None else self.total - self.used - self.leased

    @property
    def unused(self) -> int:
        """How many minibatches remain of a task's limit, or of passes that a worker has completed; 0 if stopped."""
        if self.stopped:
            return 0
        if TASK.key in self.passes and self.total is not None:
            return max(0, int(self.left))
        completed = [pass_ for pass_ in self.passes.values() if pass_.drained and pass_.end < math.inf]
        return max(0, int(min(self.left, sum(pass_.waiting for pass_ in completed))))

    @property
    def is_exhausted(self) -> bool:
        """Whether no minibatch of the passes that were opened is left, and none is leased."""
        return not self.leased and all(pass_.is_exhausted for pass_ in self.passes.values())

    @property
    def is_trained(self) -> bool:
        """Whether the run is `is_exhausted`, but for a minibatch that is kept for worker 0, which may never come."""
        return not self.leased and all(
            p.is_exhausted or (p.has_only_last and not p.retries) for p in self.passes.values()
        )

    def release_last(self) -> None:
        """Let any worker have the minibatches that were kept for worker 0, whose loop has ended."""
        for pass_ in self.passes.values():
            pass_.keeps_last = False

    @property
    def expected(self) -> int | None:
        """How many minibatches the whole run will use, by ``total`` or the number of epochs; None: unknown."""
        epochs = None
        if self.epochs is not None and self.lengths:
            epochs = self.epochs * sum(self.lengths.values()) - self.skipped
        limit = None if self.limit is None or epochs is None else self.limit - self.skipped
        return min((n for n in (self.total, epochs, limit) if n is not None), default=None)

    @property
    def foreseen(self) -> int | None:
        """`expected`, or else the minibatches of a first pass that seems to be the only one. That is good enough for
        plans and forecasts, but not to end the run."""
        first = self.passes.get((COUNTED, 0))
        if self.expected is not None or first is None or first.length is None or (COUNTED, 1) in self.passes:
            return self.expected
        return int(min(first.length, first.limit)) - self.skipped if first.is_whole_run else None

    @property
    def pass_length(self) -> int | None:
        """The minibatches of the longest unfinished pass; None: unknown."""
        return max((pass_.length or 0 for pass_ in self.passes.values()), default=0) or None

    # a script's own checkpoints

    def done(self, series: int) -> Done:
        """What the model has of a series: all minibatches that are neither held by a worker nor waiting for one."""
        held = [lease for leases in self.held.values() for lease in leases]
        rests = []
        for key, pass_ in sorted(item for item in self.passes.items() if item[0][0] == series):
            state = pass_.state([lease.minibatch for lease in held if lease.key == key])
            left = sorted(state["returned"] + state["retries"])
            streamed = [(*partition, items) for partition, items in pass_.streamed.items()]
            rests.append(Rest(key[1], pass_.length, pass_.order, pass_.first, pass_.next, left, streamed))
        return Done(series, self._newest_of(series) + 1, self.lengths.get(series, 0), rests)

    def continue_from(self, done: Done) -> None:
        """Mark minibatches as used before the run, unless it has begun."""
        if self.has_begun or self.skipped or self.first.get(done.series, 0):
            return
        self.first[done.series], self.skipped = done.passes, done.passes * done.length
        self.passes = {key: p for key, p in self.passes.items() if key[0] != done.series or key[1] >= done.passes}
        for rest in done.rests:
            left = sorted({index for index in rest.left if index < rest.next})
            pass_ = Pass(rest.length, rest.order, next=rest.next, returned=left, first=rest.first, is_restored=True)
            pass_.streamed = {(partition, count): items for partition, count, items in rest.streamed if count}
            pass_.partitions = max((count for _, count in pass_.streamed), default=0)
            pass_.drained = rest.number < max(done.number, done.passes - 1)
            self.passes[done.series, rest.number] = pass_
            self.skipped += rest.next - len(left) - done.length
        self.skipped = max(0, self.skipped)

    # snapshots

    def state(self) -> dict[str, Any]:
        """The state for a snapshot. Minibatches that workers hold count as returned, and so do offers."""
        held = [lease for leases in self.held.values() for lease in leases]
        passes = [
            {"key": list(key), **pass_.state([lease.minibatch for lease in held if lease.key == key])}
            for key, pass_ in self.passes.items()
        ]
        return {
            "done": self.used,
            "passes": passes,
            "first": dict(self.first),
            "over": {series: sorted(numbers) for series, numbers in self.over.items()},
            "skipped": self.skipped,
            "stopped": self.stopped,
            "numbered": self.numbered and tuple(self.numbered),
            "stepless": self._stepless + sum(_stepless(key, p, False) for key, p in self.passes.items()),
        }

    def load(self, state: dict[str, Any]) -> None:
        """Continue from a `state`, without any worker."""
        self.used, self.first = state["done"], dict(state["first"])
        self.skipped, self.stopped = state.get("skipped", 0), state.get("stopped", False)
        self.numbered = Numbered(*state["numbered"]) if state.get("numbered") else None
        self._stepless = state.get("stepless", 0)
        self.over = {series: set(numbers) for series, numbers in state["over"].items()}
        self.passes |= {(saved["key"][0], saved["key"][1]): Pass.restored(saved) for saved in state["passes"]}

    def _draw(self, worker: int, key: Key, count: int, stride: float = 1.0) -> list[Lease]:
        """Lease up to ``count`` minibatches of an unfinished pass, except those reserved for other workers."""
        (series, number), pass_ = key, self.passes[key]
        two_ahead = max(reached.get(series, -1) for reached in self.reached.values()) > number + 1
        last = {w: reached.get(series, math.inf if series > 0 else -1) for w, reached in self.reached.items()}
        # one that has found nothing in this pass may have ended its loop, and would not come for a returned minibatch
        may_come = (w for w in self.held if last[w] < number or (last[w] == number and w not in self.starved))
        reserved = sum(w not in pass_.served for w in may_come if w != worker and w not in self.ahead)
        if two_ahead or self._is_shared(key):
            reserved = 0
        indices = pass_.draw(worker, count, reserved, stride, self._is_sound(worker, True))
        leases = [Lease(series, number, index) for index in indices]
        self.held[worker].update(dict.fromkeys(leases))
        self.leased += len(leases)
        return leases

    def _is_shared(self, key: Key) -> bool:
        """Whether worker 0 takes all steps of an unfinished pass. Helpers still get minibatches to evaluate."""
        return self.shares_steps and (key[0] == 0 or self.passes[key].is_training)

    def _end_leases(self, worker: int, leases: Iterable[Lease]) -> Iterator[tuple[Pass | None, int, Key]]:
        """End the ``leases`` that a worker holds. Yields the pass of each (None: it is over), the index and the key."""
        held = self.held.get(worker, {})
        for lease in leases:
            if lease not in held:
                continue
            del held[lease]
            self.leased -= 1
            pass_ = self.passes.get(lease.key)
            if pass_ is not None:
                pass_.leased -= 1
            yield pass_, lease.minibatch, lease.key

    def _close(self, key: Key) -> None:
        """Record that a pass is over, if it is."""
        series, number = key
        if key in self.passes and self.passes[key].over:
            self._remove(key)
            over, first = self.over.setdefault(series, set()), self.first.get(series, 0)
            if number >= first:  # else it was over before
                over.add(number)
            while first in over:
                over.discard(first)
                first += 1
            self.first[series] = first

    def _remove(self, key: Key) -> None:
        pass_ = self.passes.pop(key)
        self._stepless += _stepless(key, pass_)
        if not pass_.is_training and (pass_.offers or pass_.given_up):
            self.evaluations[key] = pass_
            if len(self.evaluations) > KEPT:
                del self.evaluations[next(iter(self.evaluations))]

    def _close_old(self, series: int, newest: int) -> None:
        """Close unfinished passes that are more than `KEPT` passes behind the ``newest`` and that no worker is at.
        Offers stay for the workers that have yet to come to them, and so does what is owed."""
        current = {opening.key for opening in self.current.values()}
        slowest = min((reached.get(series, -1) for reached in self.reached.values()), default=newest)
        for key, pass_ in list(self.passes.items()):
            is_needed = key in current or pass_.leased or (pass_.offers and key[1] >= slowest)
            is_owed = pass_.is_training and pass_.drained and 0 < pass_.waiting < math.inf
            if key[0] == series and key[1] < newest - KEPT and not (is_needed or is_owed):
                self._remove(key)
                self.over.setdefault(series, set()).add(key[1])
        if len(self.over.get(series, ())) > KEPT:
            self.first[series] = first = min(number for other, number in self.passes if other == series)
            self.over[series] = {number for number in self.over[series] if number > first}


def _stepless(key: Key, pass_: Pass, with_offers: bool = True) -> int:
    """A pass's part of `Leases.stepless`. Outside of epochs, one without a step may evaluate on the training data."""
    counts = pass_.is_training and (pass_.has_step or key[0] >= 0)
    return pass_.given_up + with_offers * pass_.offered if counts else 0


def _mismatch(opening: Opening, pass_: Pass) -> str:
    """Why a worker's pass is refused, and how to change the script."""
    name = f"pass {opening.number}" if opening.series == COUNTED else f"the pass of epoch {opening.number}"
    kind, other = opening.order.partition(" ")[0], pass_.order.partition(" ")[0]
    if kind != other:
        return f"shard: {name} is over a {kind} at this worker and over a {other} at others: start the same script"
    if opening.length != pass_.length:
        return (
            f"shard: {name} has {opening.length} minibatches at this worker and {pass_.length} at others: all workers "
            "need the same data set, the same batch_size (a slower worker gets fewer minibatches anyway) and the same "
            "passes in the same order. With less memory, divide batch_size by a whole number n, without drop_last, and "
            "loop over shard(loader, accumulate=n), or in a Trainer multiply gradient_accumulation_steps by n and join "
            "with --may-differ. In a run with --invite, a plain DataLoader may have any batch_size"
        )
    own_data = "If each worker has its own data, iterate over them without shard"
    if kind in ("sequence", "stream"):
        return (
            f"shard: {name} begins with another item at this worker than at others, so some items would be used twice "
            "and others never: pass the DataLoader itself to shard, or items in the same order everywhere, such as "
            f"those of torch.randperm(n, generator=torch.Generator().manual_seed(epoch)). {own_data}"
        )
    if opening.order.split()[1:2] == pass_.order.split()[1:2]:
        return (
            f"shard: {name} is over other examples at this worker than at others, so one would train on what another "
            "one tests on: let random_split choose the same everywhere, with "
            f"generator=torch.Generator().manual_seed(0). {own_data}"
        )
    return (
        f"shard: {name} begins with other minibatches at this worker than at others. All workers must list the same "
        "order: shard seeds the global generators of torch, Python and numpy, and those that loader and samplers have "
        "as attributes. Draw from those only. The order must not depend on time, process, worker or earlier passes"
    )
