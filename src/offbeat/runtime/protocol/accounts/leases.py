"""Leases of minibatches: which worker computes which minibatch of which pass over the data. No input or output.

A *pass* is one iteration over a loader's data, named by a `PassKey`. Each worker that opens it reports its length and a
digest of its order. Those of the main worker count, or else those of the first one, and a worker with others is refused.
So is one whose `Sample` of the data differs. A *lease* assigns one minibatch, an index into the pass, to one worker. It
ends when the minibatch is used or returned, or when its gradient is not finite. A minibatch whose gradient is not finite
twice is set aside. The second attempt is left to a worker whose last step was fine, if one can be expected.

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

The items of a *stream* are leased by their numbers too. Its length is known once a worker has read its end.

Memory: a few numbers for each unfinished pass, one for each pass that is over before an earlier one, and all leases
and offers.
"""

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence, Set
from statistics import fmean
from typing import Any

from ....core.units import Minibatches
from .done import Done, Rest
from .minibatches import COUNTED, EPOCHS, MAIN, TASK, UNOPENED, Lease, Opening, PassKey, RunRound
from .pass_record import Numbered, Pass, mismatch
from .pass_table import PassTable
from .requests import Grant, Handback, LeaseRequest, PassPlace
from .roster import Roster, Stay
from .samples import OTHER_AFTER_RESTART

MAX_GRANT = 10_000
"""The most minibatches in one answer."""
MAX_STRIDE = 64
"""The widest spacing of the minibatches in a reserve."""
MAX_FAILURES = 2
"""If more minibatches fail in a row at a guest, they are kept for the main worker, even if that takes a resume."""


class Leases:
    """The passes of a run and the leases of its workers. At most ``total`` minibatches are used, over all passes."""

    def __init__(self, total: int | None = None, workers: int = 1) -> None:
        self.passes = PassTable()
        self.roster = Roster()
        self.workers = workers  # that were launched
        self.helpers: Set[int] = frozenset()  # a view of `JobBroker.helpers`
        self.shares_steps = False  # whether worker 0 is to get all minibatches for training, in their order
        self.stopped = False  # whether a worker has ended the run for all: then nothing is leased
        self.refusal = ""  # see `RefuseRun`. No snapshot has it, so that the mended script can resume.

        self.total = total
        self.used = 0
        self.leased = 0  # minibatches that workers hold now
        self.skipped = 0  # minibatches that were used before the run
        self.numbered: Numbered | None = None

        self.epochs: int | None = None  # for which the scripts train, if a worker has reported it
        self.limit: int | None = None  # the position at which the scripts end the training, if that is known
        self.lengths: dict[int, int] = {}  # by series: minibatches in the last pass that was opened, for epochs only
        self.unopened: list[PassKey] = []  # passes that are owed, and that no loop over another pass can make up for
        self.other_lengths: list[str] = []  # what `_compare_length` has found
        self._newest: dict[int, Opening] = {}  # by series, for epochs with a length

    # workers

    def join(self, worker: int) -> None:
        """Add a worker. The leases of its previous incarnation are returned."""
        self.leave(worker)
        record = self.roster[worker]
        record.stay = Stay()
        record.has_finished = False
        record.may_return = False

    def leave(self, worker: int) -> int:
        """Remove a worker. Returns how many minibatches it held, which other workers can lease now."""
        leases = self.held_by(worker)
        self.give_back(worker, leases)
        self.roster[worker].stay = None
        for pass_ in self.passes.values():
            pass_.served.discard(worker)
        return len(leases)

    def finish(self, worker: int) -> None:
        """Record that a worker's training loop has ended, so that nothing is kept for it any longer."""
        self.roster[worker].has_finished = True
        if worker == MAIN:
            for pass_ in self.passes.values():
                pass_.keeps_last = False

    def held_by(self, worker: int) -> list[Lease]:
        return list(self.roster.stay(worker).held)

    @property
    def _size(self) -> int:
        """How many workers the run has, once all that were launched have joined."""
        return max(self.workers, len(self.roster.present))

    # passes

    def open(self, worker: int, opening: Opening) -> None:
        """Let a worker take minibatches from a pass from now on. Raises ``ValueError`` if the run has the pass with another
        length or order."""
        self._lead_to(worker, opening)
        self._register(worker, opening)
        self._compare_length(opening)
        stay = self.roster.stay(worker)
        stay.current = opening
        reached = max(opening.number, stay.reached.get(opening.series, 0))
        stay.reached[opening.series] = reached
        self.roster[worker].came[opening.series] = reached

    @property
    def has_begun(self) -> bool:
        """Whether the run has its start: a minibatch was leased, here or before the snapshot."""
        return bool(self.used or self.leased) or any(pass_.returned for pass_ in self.passes.values())

    @property
    def is_closed(self) -> bool:
        """Whether the run leases nothing at present, whatever its passes have."""
        return self.stopped or self.left <= 0

    def is_ahead(self, worker: int, key: PassKey) -> bool:
        """Whether the run has yet to come to a pass, and the script of ``worker`` has not gone through the newest one."""
        series = EPOCHS if key.is_in_epoch else key.series
        newest = self.passes.newest(series)
        is_start = newest < 0 and not self.has_begun
        if key.number <= newest or is_start or self.is_closed:
            return False
        if key.is_later_in_epoch:
            return True
        if self.roster[worker].came.get(series, -math.inf) >= newest:
            return False
        leaves_gap = key.number > newest + 1
        pass_ = self.passes.get(PassKey(series, newest))
        if pass_ is None:
            return leaves_gap
        is_left_to_main = self.shares_steps and worker != MAIN  # which takes the steps of a pass in their order
        return leaves_gap or not (pass_.is_exhausted if is_left_to_main else pass_.drained)

    def _lead_to(self, worker: int, opening: Opening) -> None:
        """Prepare for a pass that may be newer than all others. If the worker `is_ahead`, those before it are owed."""
        passes = self.passes
        key = opening.key
        newest = passes.newest(key.series)
        is_start = newest < 0 and not self.has_begun
        if is_start and key.is_first_of_epoch:
            passes.first[EPOCHS] = max(0, key.number)
        if key.is_later_in_epoch or not self.is_ahead(worker, key):
            return
        if (last := passes.get(PassKey(key.series, newest))) is not None:
            last.drained = True
        earlier = (PassKey(key.series, number) for number in range(passes.first.get(key.series, 0), newest))
        if not all(other in passes or passes.is_over(other) for other in earlier):  # the script leaves out numbers
            return
        for number in range(newest + 1, min(key.number, newest + MAX_GRANT)):
            owed = PassKey(key.series, number)
            if key.is_first_of_epoch and opening.length:
                first = number * opening.length
                passes[owed] = Pass(opening.length, UNOPENED, drained=True, first=first, is_training=True)
            else:
                self.unopened.append(owed)

    def repeat(self, worker: int, finished: Iterable[Opening]) -> None:
        """Let any worker have what is left of passes that one has ``finished``. Raises ``ValueError`` as `open`."""
        came = self.roster[worker].came
        for opening in finished:
            if opening.key.is_counted:  # those in between were evaluations
                came[COUNTED] = max(opening.number, came.get(COUNTED, 0))
            self._lead_to(worker, opening)
            self._register(worker, opening)
            if (pass_ := self.passes.get(opening.key)) is not None:
                pass_.drained = True
                pass_.served.add(worker)

    def _compare_length(self, opening: Opening) -> None:
        """Raise ``ValueError`` if the newest pass of a series is over, and had another length than ``opening``."""
        if opening.length is None or not opening.key.is_in_epoch:
            return
        newest = self._newest.get(opening.series, opening)
        differs = opening.key == newest.key and opening.length != newest.length
        if differs and self.passes.is_over(opening.key):
            self.other_lengths.append(
                f"a worker came with {opening.length} minibatches in epoch {opening.number}, after the run had trained "
                f"on {newest.length}: the machines have different data, or one read them while another wrote them. "
                "Prepare data inside of `with ob.main_process_first():`"
            )
            raise ValueError(self.other_lengths[-1])
        if opening.number >= newest.number:
            self._newest[opening.series] = opening

    def _register(self, worker: int, opening: Opening) -> None:
        """Add a pass unless it is known or over, or nothing is left to lease. Raises as `open`."""
        if min(opening.number, opening.length or 0) < 0:
            raise ValueError(f"a pass {str(opening)[:100]} is invalid: number and length must be at least 0")
        pass_ = self.passes.get(opening.key)
        if pass_ is None:
            if self.passes.is_over(opening.key) or self.left <= 0:
                return
            pass_ = self._add(opening)
        elif pass_.length == opening.length and pass_.order in (opening.order, UNOPENED):
            pass_.order = opening.order
            self.passes.close(opening.key)  # an empty one
        elif worker == MAIN and pass_.is_provisional:
            self._withdraw(opening.key)
            pass_ = self._add(opening)
        elif pass_.length == opening.length and worker == MAIN and (pass_.is_restored or len(self.roster.present) == 1):
            raise ValueError(OTHER_AFTER_RESTART.format("with other examples or in another order"))
        else:
            raise ValueError(mismatch(opening, pass_))
        if pass_.is_restored:
            pass_.is_restored = False
            self._note_length(opening)
        if worker == MAIN or not pass_.has_main_limit:
            self._set_limit(pass_, opening)
        if worker == MAIN:
            pass_.is_provisional = False
            pass_.has_main_limit = True

    def _add(self, opening: Opening) -> Pass:
        key = opening.key
        pass_ = self.passes.add(opening)
        pass_.is_provisional = True
        self._note_length(opening)
        if self.numbered is not None and key.series in (COUNTED, EPOCHS):
            self.numbered.advance(pass_, key.number)
            self.passes.close(key)
        stays = self.roster.present.values()
        slowest = min((stay.reached.get(key.series, -1) for stay in stays), default=key.number)
        self.passes.close_old(key, {stay.key for stay in stays}, slowest)
        return pass_

    def _withdraw(self, key: PassKey) -> None:
        """Take a pass away from the workers that have it. They are refused when they open it again."""
        for worker, stay in self.roster.present.items():
            self.give_back(worker, [lease for lease in stay.held if lease.key == key])
            if stay.key == key:
                stay.current = None

    def replace_data(self, opening: Opening) -> None:
        """Continue an unfinished pass at the same index, with the length and the order of ``opening``."""
        self._newest.pop(opening.series, None)
        if (pass_ := self.passes.get(opening.key)) is not None:
            pass_.length, pass_.order, pass_.first = opening.length, opening.order, opening.first
            pass_.end = math.inf
            if opening.length is not None:
                self.end(opening.key, opening.length)

    def _note_length(self, opening: Opening) -> None:
        if opening.length is not None and opening.key.is_in_epoch:
            self.lengths[opening.series] = opening.length

    def _set_limit(self, pass_: Pass, opening: Opening) -> None:
        pass_.limit = math.inf if opening.limit is None else opening.limit
        pass_.is_whole_run = opening.is_whole_run
        if opening.limit and opening.key.has_positions:
            self.limit = opening.first + opening.limit

    def end(self, key: PassKey, length: int) -> None:
        """Shorten a pass to ``length`` minibatches, because a worker has reached its end."""
        pass_ = self.passes.get(key)
        if pass_ is not None and 0 <= length < pass_.end:
            pass_.end = length
            pass_.next = min(pass_.next, length)
            pass_.returned = [i for i in pass_.returned if i < length]
            heapq.heapify(pass_.returned)
            self.passes.close(key)

    def keep_last(self, key: PassKey) -> None:
        """Keep the last minibatch of a pass for worker 0."""
        if key in self.passes:
            self.passes[key].keeps_last = True

    def place(self, opening: Opening) -> PassPlace:
        """What a worker cannot know by itself about a pass without a length."""
        pass_ = self.passes.get(opening.key)
        return PassPlace(opening.first if pass_ is None else pass_.first)

    def skip(self, key: PassKey, count: int) -> None:
        """Mark the first ``count`` minibatches of a pass as used before the run, unless one was leased already."""
        pass_ = self.passes.get(key)
        if pass_ is not None and pass_.next == 0 and count > 0:
            pass_.next = int(min(count, pass_.end))
            self.skipped += pass_.next
            self.passes.close(key)

    # giving leases

    def grant(self, worker: int, request: LeaseRequest, most: float = math.inf) -> Grant:
        """Answer a request for minibatches of the worker's present pass. ``most`` limits their number."""
        current = self.roster.stay(worker).current
        if current is None:
            return Grant([])
        count = int(min(request.minibatches, most, MAX_GRANT))
        stride = 1.0
        if request.ahead and (pass_ := self.passes.get(current.key)) is not None:
            share = self._share(worker, request.pace)
            count = math.ceil(min(count, self._part_of(pass_, worker, share), self._due_to(worker, share)))
            stride = self._stride(pass_, worker, share)
        is_reserve = request.ahead or request.opening is None
        if is_reserve and self._owed_before(current):
            count = 0  # a reserve is of the worker's own pass
        grant = self.take(worker, count, request.served, request.this_pass_only, stride)
        if grant.order == current.order:
            grant.order = ""
        if request.is_last and not (grant.leases or self.stopped):
            others = (lease for stay in self.roster.others(worker).values() for lease in stay.held)
            grant.wait = any(lease.series == current.series and lease.number <= current.number for lease in others)
        if grant.wait or grant.leases:
            self.roster.stay(worker).completed = None
        return grant

    def _part_of(self, pass_: Pass, worker: int, share: float) -> float:
        """How much of the rest of a pass a worker with this ``share`` may add to its reserve."""
        left = min(pass_.new + len(pass_.returned) + pass_.offered, self.left)
        if not self._is_owed(pass_):
            return max(1, left * share)
        own = len(self.roster.stay(worker).held)  # others take such a pass one by one, and have no reserves
        return max(0, (left + own) * share - own)

    def _stride(self, pass_: Pass, worker: int, share: float) -> float:
        """The spacing of the minibatches in that reserve."""
        present, awaited = self._taking_part(worker)
        if pass_.length is None or present <= 1 or self._is_owed(pass_):
            return 1.0
        return min(MAX_STRIDE, present / awaited / max(share, 1e-9))

    def _due_to(self, worker: int, share: float) -> float:
        """What a worker does not hold yet of its ``share`` of the rest of the run. With more in reserve, it would train
        on alone at the end. There is no limit while its pace or the length of the run is unknown."""
        stay = self.roster.stay(worker)
        rest = (self.foreseen or 0) - self.used
        if stay.pace is None or rest <= self.leased:
            return math.inf
        return max(0.0, rest * share - len(stay.held))

    def _owed_before(self, opening: Opening) -> list[PassKey]:
        """The earlier passes that a run which has gone back repeats first."""
        earlier = (key for key in self.passes.like(opening) if key.number < opening.number)
        return [key for key in earlier if self._is_owed(self.passes[key])]

    def _is_owed(self, pass_: Pass) -> bool:
        """Whether a worker has gone on to a later pass, although more is left of this one than any reserve."""
        return pass_.drained and pass_.new > self._size

    def _share(self, worker: int, pace: float) -> float:
        """A worker's share of the run's steps, if it has this `LeaseRequest.pace`. Unknown paces are like the others."""
        own = self.roster.stay(worker)
        if 0 < pace < math.inf:
            own.pace = pace
        _, awaited = self._taking_part(worker)
        if own.pace is None:
            return 1 / awaited
        others = (stay.pace for stay in self.roster.others(worker).values() if stay.pace and not stay.stands_by)
        return own.pace / fmean([own.pace, *others]) / awaited

    def _taking_part(self, worker: int) -> tuple[int, int]:
        """How many workers share the minibatches, with ``worker``: now, and when all that were launched have joined."""
        if self.shares_steps:
            return 1, 1
        present = self.roster.present
        idle = sum(stay.stands_by or stay.is_ahead for other, stay in present.items() if other != worker)
        return len(present) - idle, max(len(present), self.workers) - idle

    def take(
        self, worker: int, count: int, served: bool = True, this_pass_only: bool = False, stride: float = 1.0
    ) -> Grant:
        """Lease up to ``count`` minibatches to a worker, by the rules above. The flags are as in `LeaseRequest`, and
        ``stride`` as in `Pass.draw`."""
        stay = self.roster.stay(worker)
        opening = stay.current
        count = int(min(count, self.left))
        if self.stopped or opening is None or count < 1:
            return Grant([])
        if self._ends_early(opening):
            return Grant([])
        for key in self._sources(opening, served, this_pass_only):
            is_own = key == opening.key
            wanted = 1 if key.is_beyond(opening.key) else count
            if leases := self._draw(worker, key, wanted, stride if is_own else 1.0):
                stay.is_starved = False
                return Grant(leases, self.passes[key].order)
            if is_own:
                self.passes[key].drained = True
        if not this_pass_only:
            stay.completed = opening
        if served:
            return Grant([])
        stay.is_starved = True
        active = (other for other in self.roster.present.values() if not other.waits_for_others)
        return Grant([], wait=any(other.reached.get(opening.series, -1) >= opening.number for other in active))

    def _ends_early(self, opening: Opening) -> bool:
        """Whether the script of ``opening`` has come to its own limit, and the main worker's lies beyond."""
        pass_ = self.passes.get(opening.key)
        if pass_ is None or opening.limit is None:
            return False
        return opening.limit < pass_.limit and opening.limit <= pass_.upcoming

    def _sources(self, opening: Opening, served: bool, this_pass_only: bool) -> Iterator[PassKey]:
        """The passes whose minibatches a loop over ``opening`` may get, in the order of the rules above."""
        if not this_pass_only:
            yield from self._owed_before(opening)
        if opening.key in self.passes:
            yield opening.key
        if this_pass_only:
            return
        alike = self.passes.like(opening)
        yield from (key for key in alike if key.number < opening.number and self.passes[key].drained)
        if not served:
            yield from (key for key in alike if key.number > opening.number)

    def _draw(self, worker: int, key: PassKey, count: int, stride: float) -> list[Lease]:
        """Lease up to ``count`` minibatches of an unfinished pass, except those reserved for other workers."""
        may_retry = self.roster[worker].is_sound is not False or not self._has_witness(worker)
        indices = self.passes[key].draw(worker, count, self._reserved(worker, key), stride, may_retry)
        leases = [Lease(*key, index) for index in indices]
        self.roster.stay(worker).held.update(dict.fromkeys(leases))
        self.leased += len(leases)
        return leases

    def _reserved(self, worker: int, key: PassKey) -> int:
        """How many of the last minibatches of a pass are reserved for others than ``worker``."""
        present = self.roster.present
        furthest = max(stay.reached.get(key.series, -1) for stay in present.values())
        if furthest > key.number + 1 or self._is_shared(key):
            return 0
        unserved = present.keys() - self.passes[key].served - {worker}
        return sum(present[other].may_come_to(key) for other in unserved)

    def _is_shared(self, key: PassKey) -> bool:
        """Whether worker 0 takes all steps of an unfinished pass. Helpers still get minibatches to evaluate."""
        return self.shares_steps and (key.is_first_of_epoch or self.passes[key].is_training)

    # ending leases

    def use(self, worker: int, leases: Sequence[Lease]) -> None:
        """Mark minibatches as used by a worker."""
        if leases:
            self.roster.stay(worker).round = len(leases)
        for _, _, key in self._end_leases(worker, leases):
            self.used += 1
            self.roster[worker].is_sound = True
            self.roster[worker].failures = 0
            self.passes.close(key)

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
            self.passes.close(key)

    def fail(self, worker: int, leases: Iterable[Lease]) -> list[Lease]:
        """Record that gradients were not finite. Returns the minibatches that have failed twice and are set aside."""
        record = self.roster[worker]
        aside = []
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            is_believed = record.is_sound or not self._has_witness(worker)
            if key == TASK.key:
                heapq.heappush(pass_.returned, index)
            elif index in pass_.failed and is_believed:
                pass_.failed.discard(index)
                aside.append(Lease(*key, index))
                self.passes.close(key)
            else:
                record.failures += index not in pass_.failed
                pass_.failed.add(index)
                pass_.retries.append(index)
                record.is_sound = False
        return aside

    def _has_witness(self, worker: int) -> bool:
        """Whether another worker, whose card may be sound, will come for what has failed at this one."""
        if self.shares_steps:
            return False
        others = {MAIN, *self.roster.present} - {worker}
        sound = [other for other in others if self.roster[other].is_sound is not False]
        if MAIN in sound and self.roster[worker].failures > MAX_FAILURES:
            return True
        return any(map(self._will_ask, sound))

    def _will_ask(self, worker: int) -> bool:
        """Whether a worker will ask for minibatches again. Of those that are away, a run waits only for the main one."""
        record = self.roster[worker]
        if record.stay is None:
            return worker == MAIN and not (record.has_finished or record.may_return)
        return record.stay.completed is None or not self._is_last(record.stay.completed)

    def _is_last(self, opening: Opening) -> bool:
        """Whether a script trains on no pass after this one, as far as it has said."""
        if opening.limit is not None and opening.limit <= (opening.length or 0):
            return True
        return opening.number + 1 == self.epochs if opening.key.is_in_epoch else opening.is_whole_run

    def offer(self, worker: int, leases: Sequence[Lease], trained: Iterable[Opening] = ()) -> None:
        """Record that a worker's script has skipped minibatches, and has ``trained`` in passes."""
        for opening in trained:
            self.used -= self.passes.note_step(opening)
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            self.used += not pass_.is_training
            skippers = pass_.skippers.pop(index, frozenset()) | {worker}
            if len(skippers) < self._size and not self._is_shared(key):
                pass_.offers.setdefault(skippers, deque()).append(index)
            else:
                pass_.given_up += 1
            self.passes.close(key)

    def _end_leases(self, worker: int, leases: Iterable[Lease]) -> Iterator[tuple[Pass | None, int, PassKey]]:
        """End the ``leases`` that a worker holds. Yields the pass of each (None: it is over), the index and the key."""
        held = self.roster.stay(worker).held
        for lease in leases:
            if lease not in held:
                continue
            del held[lease]
            self.leased -= 1
            key = lease.key
            pass_ = self.passes.get(key)
            if pass_ is not None:
                pass_.leased -= 1
            yield pass_, lease.minibatch, key

    # where the workers are

    def not_beyond(self, key: PassKey) -> Iterator[int]:
        """The workers that are in the run, and that may still finish a loop over the pass ``key``."""
        for worker, stay in self.roster.present.items():
            if not stay.is_beyond(key) or stay.holds(key):
                yield worker

    def is_left_to(self, others: Iterable[int], worker: int) -> bool:
        """Whether these ``others`` still work on the pass that ``worker`` is at, or have yet to come to it."""
        key = self.roster.stay(worker).key
        if key is None or key not in self.passes or self.stopped:
            return False
        has_more = self.left > 0 and self.passes[key].waiting
        coming = set(self.not_beyond(key)) if has_more else ()
        return any(other in coming or self.roster.stay(other).holds(key) for other in others)

    def epoch(self) -> int:
        """The epoch that the run is in. No later epoch can use the items of a stream, so it may be an earlier one."""
        epochs = {key.number: pass_ for key, pass_ in self.passes.items() if key.is_first_of_epoch}
        if owed := [
            number for number, pass_ in epochs.items() if pass_.length is None and pass_.drained and pass_.returned
        ]:
            return min(owed)
        newest = self.passes.newest(EPOCHS)
        is_owed = any(pass_.drained and pass_.waiting for pass_ in epochs.values())
        is_unfinished = any(key.number == newest for key in self.passes if key.is_in_epoch)
        return newest if is_owed or is_unfinished else newest + 1

    def front(self, worker: int) -> Lease | None:
        """See `Bulletin.front`."""
        opening = self.roster.stay(worker).current
        if opening is None:
            return None
        key = self._front_pass(opening)
        if (pass_ := self.passes.get(key)) is not None:
            done = pass_.next - len(pass_.returned) - len(pass_.retries) - pass_.leased
        elif self.passes.is_over(key):
            done = opening.length or 0
        else:
            return None
        earlier = (self.passes[other] for other in self.passes.like(opening) if other.number < key.number)
        owed = sum(each.waiting + each.leased for each in earlier if each.drained)
        back = 0
        if opening.length and owed > done:
            back, done = divmod(done - int(owed), opening.length)
        return Lease(key.series, key.number + back, done - 1)

    def _front_pass(self, opening: Opening) -> PassKey:
        """The newest pass over the data of ``opening``, if its worker may be behind."""
        if opening.length is None or self.shares_steps:
            return opening.key
        if opening.limit is not None and opening.limit <= opening.length:  # others may go through later, empty ones
            return opening.key
        if opening.key.is_first_of_epoch:
            return PassKey(EPOCHS, self.passes.newest(EPOCHS))
        return max([opening.key, *self.passes.like(opening)])

    def round(self, worker: int) -> RunRound:
        """See `Bulletin.round`."""
        present, _ = self._taking_part(worker)
        return RunRound(present, sum(stay.round for stay in self.roster.present.values() if not stay.stands_by))

    # totals

    def expect_epochs(self, epochs: int) -> None:
        """Record for how many ``epochs`` a script trains; 0: unknown."""
        if epochs > 0:  # the most count: a script that resumes from its own checkpoint reports fewer
            self.epochs = max(epochs, self.epochs or 0)

    @property
    def stepless(self) -> int:
        """How many minibatches of training passes have led to no step."""
        return self.passes.stepless()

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
        """Whether the run `is_exhausted`, but for a minibatch that is kept for worker 0, which may never come."""
        if self.leased:
            return False
        rests = (pass_ for pass_ in self.passes.values() if not pass_.is_exhausted)
        return all(pass_.has_only_last and not pass_.retries for pass_ in rests)

    @property
    def expected(self) -> Minibatches | None:
        """How many minibatches the whole run will use, by ``total`` or the number of epochs; None: unknown."""
        bounds = [] if self.total is None else [self.total]
        if self.epochs is not None and self.lengths:
            bounds.append(self.epochs * sum(self.lengths.values()) - self.skipped)
            if self.limit is not None:
                bounds.append(self.limit - self.skipped)
        return Minibatches(min(bounds)) if bounds else None

    @property
    def foreseen(self) -> Minibatches | None:
        """`expected`, or else the minibatches of a first pass that seems to be the only one. That is good enough for
        plans and forecasts, but not to end the run."""
        if (expected := self.expected) is not None:
            return expected
        first = self.passes.get(PassKey(COUNTED, 0))
        if first is None or first.length is None:
            return None
        is_only_one = first.is_whole_run and PassKey(COUNTED, 1) not in self.passes
        return Minibatches(int(min(first.length, first.limit)) - self.skipped) if is_only_one else None

    @property
    def pass_length(self) -> Minibatches:
        """The minibatches of the longest unfinished pass; 0: unknown."""
        return Minibatches(max((pass_.length or 0 for pass_ in self.passes.values()), default=0))

    # a script's own checkpoints

    def done(self, series: int) -> Done:
        """What the model has of a series: all minibatches that are neither held by a worker nor waiting for one."""
        rests = []
        for key in self.passes.of_series(series):
            pass_ = self.passes[key]
            state = pass_.state(self.roster.held_of(key))
            left = sorted(state["returned"] + state["retries"])
            rests.append(Rest(key.number, pass_.length, pass_.order, pass_.first, pass_.next, left))
        return Done(series, self.passes.newest(series) + 1, self.lengths.get(series, 0), rests)

    def continue_from(self, done: Done) -> None:
        """Mark minibatches as used before the run, unless it has begun."""
        has_place = self.skipped or self.passes.first.get(done.series, 0)
        if has_place or self.has_begun:
            return
        self.passes.first[done.series] = done.passes
        for key in self.passes.of_series(done.series):
            if key.number < done.passes:
                del self.passes[key]
        skipped = done.passes * done.length
        for rest in done.rests:
            left = sorted({index for index in rest.left if index < rest.next})
            pass_ = Pass(rest.length, rest.order, next=rest.next, returned=left, first=rest.first, is_restored=True)
            pass_.drained = rest.number < max(done.number, done.passes - 1)
            self.passes[PassKey(done.series, rest.number)] = pass_
            skipped += rest.next - len(left) - done.length
        self.skipped = max(0, skipped)

    # snapshots

    def state(self) -> dict[str, Any]:
        """The state for a snapshot. Minibatches that workers hold count as returned, and so do offers."""
        passes = self.passes
        return {
            "done": self.used,
            "passes": [{"key": list(key), **pass_.state(self.roster.held_of(key))} for key, pass_ in passes.items()],
            "first": dict(passes.first),
            "over": {series: sorted(numbers) for series, numbers in passes.over.items()},
            "skipped": self.skipped,
            "stopped": self.stopped,
            "numbered": self.numbered and tuple(self.numbered),
            "stepless": passes.stepless(with_offers=False),
        }

    def load(self, state: dict[str, Any]) -> None:
        """Continue from a `state`, without any worker."""
        self.used = state["done"]
        self.skipped = state["skipped"]
        self.stopped = state["stopped"]
        self.numbered = Numbered(*state["numbered"]) if state["numbered"] else None
        self.passes.first = dict(state["first"])
        self.passes.over = {series: set(numbers) for series, numbers in state["over"].items()}
        self.passes.past_stepless = state["stepless"]
        self.passes.update({PassKey(*saved["key"]): Pass.restored(saved) for saved in state["passes"]})
