"""The rules that decide which worker gets which minibatch. They read and change the run's `Leases`, and do no I/O.

A worker first *opens* a pass, and reports its length and a digest of its order. The main worker's values count, or else
those of the first worker. A worker with other values is refused, and so is one whose `Sample` of the data differs.

A worker that then requests minibatches receives the first of these that exist:

1. Offered, returned and new minibatches of its pass. The last ones are reserved for workers that have had none of that
   pass, until the run is two passes ahead. In the second and later passes of an epoch, they are reserved only for
   workers that have begun such a pass before, because one worker may evaluate alone.
2. Minibatches of an earlier pass that another worker has completed, such as those returned by a worker that crashed.
   They come first if much of that pass was never leased, so that a run that has gone back keeps its order.
3. One minibatch of a later pass, if the worker's loop has had none. So the body of a loop also runs for a worker that
   joins late, and still each minibatch is used once.

A worker may lease a *reserve* in advance, such as all minibatches for a round of local SGD. Reserves are interleaved,
so that all workers move through a pass side by side. A worker's place in the order is then close to the number of steps
that the run has taken.

A worker cannot move the run on by beginning at a later pass, as it would after the host has gone back to a snapshot.
Such a worker is *ahead*, and waits for the others. If there are none, the passes in between are *owed*, and it gets
their minibatches by rule 2.

If a script asks for it, the very last minibatch of a pass is kept for worker 0, so that its loop reaches the end.

`LeadLimit` keeps the other workers near the main one, so that its script misses none of its checkpoints. The main
worker takes no step while it saves or evaluates. The others train on, but they wait before the run's model would be too
far advanced for the main worker's next file:

- They begin no epoch until the main worker has come to the one before.
- They take at most `LeadLimit.slack` minibatches after its last sign of progress. Each may finish `ROUNDS` rounds in
  any case, so that long rounds on a slow link are not cut short.

Nobody waits for a main worker that is away, or that waits for the others itself.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from statistics import fmean

from .leases import Leases
from .minibatches import COUNTED, EPOCHS, MAIN, NEAR, UNOPENED, Lease, Opening, PassKey, RunRound
from .pass_table import Pass, mismatch
from .requests import Grant, LeaseRequest
from .samples import OTHER_AFTER_RESTART

MAX_GRANT = 10_000
"""The most minibatches in one answer."""
MAX_STRIDE = 64
"""The widest spacing of the minibatches in a reserve."""


class PassOpener:
    """Admits workers to passes: adds a pass when the first worker opens it, and checks the later workers against it.

    The `Dispatcher` calls it for each request that has an `Opening`.
    """

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._passes = leases.passes
        self._roster = leases.roster
        self._newest: dict[int, Opening] = {}  # by series: the newest pass of an epoch that was opened with a length

    def open(self, worker: int, opening: Opening) -> None:
        """Let a worker take minibatches from a pass from now on.

        Raises:
            ValueError: The run has this pass with another length or order.
        """
        self._lead_to(worker, opening)
        self._register(worker, opening)
        self._compare_length(opening)
        stay = self._roster.stay(worker)
        stay.current = opening
        reached = max(opening.number, stay.reached.get(opening.series, 0))
        stay.reached[opening.series] = reached
        self._roster[worker].came[opening.series] = reached

    def repeat(self, worker: int, finished: Iterable[Opening]) -> None:
        """Record that a worker has ``finished`` these passes, so that any worker may get what is left of them.

        A host that has resumed from a snapshot may not know them yet. Raises ``ValueError`` as `open` does.
        """
        came = self._roster[worker].came
        for opening in finished:
            if opening.key.is_counted:  # those in between were evaluations
                came[COUNTED] = max(opening.number, came.get(COUNTED, 0))
            self._lead_to(worker, opening)
            self._register(worker, opening)
            if (pass_ := self._passes.get(opening.key)) is not None:
                pass_.drained = True
                pass_.served.add(worker)

    def is_ahead(self, worker: int, key: PassKey) -> bool:
        """Whether a worker would move the run on to the pass ``key`` without having gone through the newest pass."""
        series = EPOCHS if key.is_in_epoch else key.series
        newest = self._passes.newest(series)
        is_start = newest < 0 and not self._leases.has_begun
        if key.number <= newest or is_start or self._leases.is_closed:
            return False
        if key.is_later_in_epoch:
            return True
        if self._roster[worker].came.get(series, -math.inf) >= newest:
            return False
        skips_passes = key.number > newest + 1
        pass_ = self._passes.get(PassKey(series, newest))
        if pass_ is None:
            return skips_passes
        is_left_to_main = self._leases.shares_steps and worker != MAIN  # which takes the steps of a pass in their order
        return skips_passes or not (pass_.is_exhausted if is_left_to_main else pass_.drained)

    def skip(self, key: PassKey, count: int) -> None:
        """Mark the first ``count`` minibatches of a pass as used before the run, unless one was leased already."""
        pass_ = self._passes.get(key)
        if pass_ is not None and pass_.next == 0 and count > 0:
            pass_.next = int(min(count, pass_.end))
            self._leases.skipped += pass_.next
            self._passes.close(key)

    def replace_data(self, opening: Opening) -> None:
        """Continue an unfinished pass at the same index, with the length and the order of ``opening``."""
        self._newest.pop(opening.series, None)
        if (pass_ := self._passes.get(opening.key)) is not None:
            pass_.length, pass_.order, pass_.first = opening.length, opening.order, opening.first
            pass_.end = math.inf
            if opening.length is not None:
                self._passes.shorten(opening.key, opening.length)

    def _lead_to(self, worker: int, opening: Opening) -> None:
        """Prepare for a pass that may be newer than all others. If the worker `is_ahead`, those before it are owed."""
        passes = self._passes
        key = opening.key
        newest = passes.newest(key.series)
        is_start = newest < 0 and not self._leases.has_begun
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
                self._leases.unopened.append(owed)

    def _register(self, worker: int, opening: Opening) -> None:
        """Add a pass unless it is known or over, or nothing is left to lease. Raises as `open`."""
        if min(opening.number, opening.length or 0) < 0:
            raise ValueError(f"a pass {str(opening)[:100]} is invalid: number and length must be at least 0")
        pass_ = self._passes.get(opening.key)
        if pass_ is None:
            if self._passes.is_over(opening.key) or self._leases.left <= 0:
                return
            pass_ = self._add(opening)
        elif pass_.length == opening.length and pass_.order in (opening.order, UNOPENED):
            pass_.order = opening.order
            self._passes.close(opening.key)  # an empty one
        elif worker == MAIN and pass_.is_provisional:
            self._withdraw(opening.key)
            pass_ = self._add(opening)
        elif (
            pass_.length == opening.length and worker == MAIN and (pass_.is_restored or len(self._roster.present) == 1)
        ):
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
        pass_ = self._passes.add(opening)
        pass_.is_provisional = True
        self._note_length(opening)
        if self._leases.numbered is not None and key.series in (COUNTED, EPOCHS):
            self._leases.numbered.advance(pass_, key.number)
            self._passes.close(key)
        stays = self._roster.present.values()
        slowest = min((stay.reached.get(key.series, -1) for stay in stays), default=key.number)
        self._passes.close_old(key, {stay.key for stay in stays}, slowest)
        return pass_

    def _withdraw(self, key: PassKey) -> None:
        """Take a pass away from the workers that have it. They are refused when they open it again."""
        for worker, stay in self._roster.present.items():
            self._leases.give_back(worker, [lease for lease in stay.held if lease.key == key])
            if stay.key == key:
                stay.current = None

    def _compare_length(self, opening: Opening) -> None:
        """Raise ``ValueError`` if the newest pass of a series is over, and had another length than ``opening``."""
        if opening.length is None or not opening.key.is_in_epoch:
            return
        newest = self._newest.get(opening.series, opening)
        differs = opening.key == newest.key and opening.length != newest.length
        if differs and self._passes.is_over(opening.key):
            self._leases.other_lengths.append(
                f"a worker came with {opening.length} minibatches in epoch {opening.number}, after the run had trained "
                f"on {newest.length}: the machines have different data, or one read them while another wrote them. "
                "Prepare data inside of `with ob.main_process_first():`"
            )
            raise ValueError(self._leases.other_lengths[-1])
        if opening.number >= newest.number:
            self._newest[opening.series] = opening

    def _note_length(self, opening: Opening) -> None:
        if opening.length is not None and opening.key.is_in_epoch:
            self._leases.lengths[opening.series] = opening.length

    def _set_limit(self, pass_: Pass, opening: Opening) -> None:
        pass_.limit = math.inf if opening.limit is None else opening.limit
        pass_.is_whole_run = opening.is_whole_run
        if opening.limit and opening.key.has_positions:
            self._leases.limit = opening.first + opening.limit


class LeaseGranter:
    """Answers a `LeaseRequest`: decides how many minibatches the worker gets, and which, by the module's rules.

    It also works out how far the run has come from that worker's point of view, for the `Bulletin`.
    """

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._passes = leases.passes
        self._roster = leases.roster

    def grant(self, worker: int, request: LeaseRequest, most: float = math.inf) -> Grant:
        """Answer a request for minibatches of the worker's present pass. ``most`` limits their number."""
        current = self._roster.stay(worker).current
        if current is None:
            return Grant([])
        count = int(min(request.minibatches, most, MAX_GRANT))
        stride = 1.0
        if request.ahead and (pass_ := self._passes.get(current.key)) is not None:
            share = self._share(worker, request.pace)
            count = math.ceil(min(count, self._part_of(pass_, worker, share), self._due_to(worker, share)))
            stride = self._stride(pass_, worker, share)
        is_reserve = request.ahead or request.opening is None
        if is_reserve and self._owed_before(current):
            count = 0  # a reserve is of the worker's own pass
        grant = self.take(worker, count, request.served, request.this_pass_only, stride)
        if grant.order == current.order:
            grant.order = ""
        if request.is_last and not (grant.leases or self._leases.stopped):
            others = (lease for stay in self._roster.others(worker).values() for lease in stay.held)
            grant.wait = any(lease.series == current.series and lease.number <= current.number for lease in others)
        if grant.wait or grant.leases:
            self._roster.stay(worker).completed = None
        return grant

    def take(
        self, worker: int, count: int, served: bool = True, this_pass_only: bool = False, stride: float = 1.0
    ) -> Grant:
        """Lease up to ``count`` minibatches to a worker, from the first pass that has any for it.

        Args:
            served: Whether the worker's present loop has had a minibatch. If not, it may get one of a later pass.
            this_pass_only: Whether the worker accepts only minibatches of the pass that it has opened.
            stride: The spacing of the minibatches of that pass: see `Pass.draw`.
        """
        stay = self._roster.stay(worker)
        opening = stay.current
        count = int(min(count, self._leases.left))
        if self._leases.stopped or opening is None or count < 1:
            return Grant([])
        if self._ends_early(opening):
            return Grant([])
        for key in self._sources(opening, served, this_pass_only):
            is_own = key == opening.key
            wanted = 1 if key.is_beyond(opening.key) else count
            if leases := self._draw(worker, key, wanted, stride if is_own else 1.0):
                stay.is_starved = False
                return Grant(leases, self._passes[key].order)
            if is_own:
                self._passes[key].drained = True
        if not this_pass_only:
            stay.completed = opening
        if served:
            return Grant([])
        stay.is_starved = True
        active = (other for other in self._roster.present.values() if not other.waits_for_others)
        return Grant([], wait=any(other.reached.get(opening.series, -1) >= opening.number for other in active))

    def _part_of(self, pass_: Pass, worker: int, share: float) -> float:
        """How much of the rest of a pass a worker with this ``share`` may add to its reserve."""
        left = min(pass_.new + len(pass_.returned) + pass_.offered, self._leases.left)
        if not self._is_owed(pass_):
            return max(1, left * share)
        own = len(self._roster.stay(worker).held)  # others take such a pass one by one, and have no reserves
        return max(0, (left + own) * share - own)

    def _stride(self, pass_: Pass, worker: int, share: float) -> float:
        """The spacing of the minibatches in the reserve of a worker that takes this ``share`` of the steps."""
        present, awaited = self._taking_part(worker)
        if pass_.length is None or present <= 1 or self._is_owed(pass_):
            return 1.0
        return min(MAX_STRIDE, present / awaited / max(share, 1e-9))

    def _due_to(self, worker: int, share: float) -> float:
        """What a worker does not hold yet of its ``share`` of the rest of the run. With more in reserve, it would train
        on alone at the end. There is no limit while its pace or the length of the run is unknown."""
        stay = self._roster.stay(worker)
        rest = (self._leases.foreseen or 0) - self._leases.used
        if stay.pace is None or rest <= self._leases.leased:
            return math.inf
        return max(0.0, rest * share - len(stay.held))

    def _owed_before(self, opening: Opening) -> list[PassKey]:
        """The earlier passes that a run which has gone back repeats first."""
        earlier = (key for key in self._passes.like(opening) if key.number < opening.number)
        return [key for key in earlier if self._is_owed(self._passes[key])]

    def _is_owed(self, pass_: Pass) -> bool:
        """Whether a worker has gone on to a later pass, although more is left of this one than any reserve."""
        return pass_.drained and pass_.new > self._leases.size

    def _share(self, worker: int, pace: float) -> float:
        """A worker's share of the run's steps, if it has this `LeaseRequest.pace`.

        Unknown paces are like the others.
        """
        own = self._roster.stay(worker)
        if 0 < pace < math.inf:
            own.pace = pace
        _, awaited = self._taking_part(worker)
        if own.pace is None:
            return 1 / awaited
        others = (stay.pace for stay in self._roster.others(worker).values() if stay.pace and not stay.stands_by)
        return own.pace / fmean([own.pace, *others]) / awaited

    def _taking_part(self, worker: int) -> tuple[int, int]:
        """How many workers share the minibatches, with ``worker``: now, and when all that were launched have joined."""
        if self._leases.shares_steps:
            return 1, 1
        present = self._roster.present
        idle = sum(stay.stands_by or stay.is_ahead for other, stay in present.items() if other != worker)
        return len(present) - idle, max(len(present), self._leases.workers) - idle

    def _ends_early(self, opening: Opening) -> bool:
        """Whether the script of ``opening`` has come to its own limit, and the main worker's lies beyond."""
        pass_ = self._passes.get(opening.key)
        if pass_ is None or opening.limit is None:
            return False
        return opening.limit < pass_.limit and opening.limit <= pass_.upcoming

    def _sources(self, opening: Opening, served: bool, this_pass_only: bool) -> Iterator[PassKey]:
        """The passes whose minibatches a loop over ``opening`` may get, in the order of the rules above."""
        if not this_pass_only:
            yield from self._owed_before(opening)
        if opening.key in self._passes:
            yield opening.key
        if this_pass_only:
            return
        alike = self._passes.like(opening)
        yield from (key for key in alike if key.number < opening.number and self._passes[key].drained)
        if not served:
            yield from (key for key in alike if key.number > opening.number)

    def _draw(self, worker: int, key: PassKey, count: int, stride: float) -> list[Lease]:
        """Lease up to ``count`` minibatches of an unfinished pass, except those reserved for other workers."""
        may_retry = self._roster[worker].is_sound is not False or not self._leases.has_witness(worker)
        indices = self._passes[key].draw(worker, count, self._reserved(worker, key), stride, may_retry)
        leases = [Lease(*key, index) for index in indices]
        self._leases.assign(worker, leases)
        return leases

    def _reserved(self, worker: int, key: PassKey) -> int:
        """How many of the last minibatches of a pass are reserved for others than ``worker``."""
        present = self._roster.present
        furthest = max(stay.reached.get(key.series, -1) for stay in present.values())
        if furthest > key.number + 1 or self._leases.is_shared(key):
            return 0
        unserved = present.keys() - self._passes[key].served - {worker}
        return sum(present[other].may_come_to(key) for other in unserved)

    # how far the run has come, for the bulletin

    def front(self, worker: int) -> Lease | None:
        """The last minibatch that the run would have committed, had it taken those of this worker's data in order."""
        opening = self._roster.stay(worker).current
        if opening is None:
            return None
        key = self._front_pass(opening)
        if (pass_ := self._passes.get(key)) is not None:
            done = pass_.next - len(pass_.returned) - len(pass_.retries) - pass_.leased
        elif self._passes.is_over(key):
            done = opening.length or 0
        else:
            return None
        earlier = (self._passes[other] for other in self._passes.like(opening) if other.number < key.number)
        owed = sum(each.waiting + each.leased for each in earlier if each.drained)
        back = 0
        if opening.length and owed > done:
            back, done = divmod(done - int(owed), opening.length)
        return Lease(key.series, key.number + back, done - 1)

    def _front_pass(self, opening: Opening) -> PassKey:
        """The newest pass over the data of ``opening``, if its worker may be behind."""
        if opening.length is None or self._leases.shares_steps:
            return opening.key
        if opening.limit is not None and opening.limit <= opening.length:  # others may go through later, empty ones
            return opening.key
        if opening.key.is_first_of_epoch:
            return PassKey(EPOCHS, self._passes.newest(EPOCHS))
        return max([opening.key, *self._passes.like(opening)])

    def round(self, worker: int) -> RunRound:
        """How many workers take part at present, and how many minibatches their last messages had together."""
        present, _ = self._taking_part(worker)
        return RunRound(present, sum(stay.round for stay in self._roster.present.values() if not stay.stands_by))


ROUNDS = 2
"""The messages that a worker may send between two of the main worker's, in the ordinary course of a run."""
PATIENCE = 3600.0
"""Seconds after which the others go on without a main worker whose script seems to hang."""


class LeadLimit:
    """Decides when a worker must wait for the main one. It holds nobody until a script sends `StayNear`."""

    def __init__(self, leases: Leases) -> None:
        self.now: Callable[[], float] = lambda: 0.0  # a host sets its clock
        self.may_hold = True  # whether the method lets the main worker train while others do not
        self.is_tied = False
        self.slack = math.inf
        self.slips = 0  # see `Bulletin.slips`
        self._leases = leases
        self._roster = leases.roster
        self._lead = 0  # the minibatches that others have used since the main worker's last progress
        self._taut_since = math.inf

    def tie(self, slack: int | None) -> None:
        """Turn the limit on. ``slack`` is how many minibatches the others may lead by; None: only epochs count."""
        self.is_tied = True
        if slack is not None:
            self.slack = min(self.slack, max(slack, NEAR))

    @property
    def waited(self) -> float:
        """The seconds for which workers have waited for the main one's next progress."""
        return max(0.0, self.now() - self._taut_since)

    def note_progress(self) -> None:
        """Record that the main worker trains, or waits for the others."""
        self._lead = 0
        self._taut_since = math.inf
        for stay in self._roster.present.values():
            stay.messages = 0

    def note_used(self, worker: int, leases: Sequence[Lease]) -> None:
        """Record the minibatches of a worker's message."""
        count = sum(lease.key.has_positions for lease in leases)
        if not count:
            return
        if worker == MAIN:
            self.note_progress()
            return
        stay = self._roster.stay(worker)
        stay.messages += 1
        stay.was_held = False
        self._lead += count
        is_bound = self._binds(worker) and self.slack < math.inf
        if self._lead > NEAR and not is_bound:
            self.slips += 1

    def allowance(self, worker: int) -> float:
        """How many more minibatches of its present pass a worker may lease now."""
        stay = self._roster.stay(worker)
        is_training = stay.key is not None and stay.key.has_positions
        if not (is_training and stay.messages >= ROUNDS and self._binds(worker)):
            return math.inf
        held = sum(len(other.held) for other in self._roster.others(MAIN).values())
        return max(0, self.slack - self._lead - held)

    def try_hold_before(self, worker: int, key: PassKey) -> bool:
        """Hold a worker back if it is too early for it to open the pass ``key``. Returns whether it must wait."""
        if not (key.is_first_of_epoch and self._binds(worker)):
            return False
        main_epoch = self._roster.stay(MAIN).reached.get(EPOCHS, -1)
        return self._hold(worker, main_epoch < self._leases.passes.newest(EPOCHS) < key.number)

    def try_hold_within(self, worker: int, opening: Opening) -> bool:
        """Hold a worker back if it may have no more minibatches of its pass for now. Returns whether it must wait."""
        if not self._binds(worker):
            return False
        passes = self._leases.passes
        has_more = any(passes[key].waiting for key in (opening.key, *passes.like(opening)) if key in passes)
        return self._hold(worker, has_more and not self.allowance(worker))

    def _hold(self, worker: int, is_due: bool) -> bool:
        if is_due:
            self._roster.stay(worker).was_held = True
            self._taut_since = min(self._taut_since, self.now())
        return is_due

    def _binds(self, worker: int) -> bool:
        """Whether the limit applies to ``worker`` at present."""
        main = self._roster[MAIN].stay
        if worker == MAIN or main is None or main.is_ahead:
            return False
        is_pointless = self._leases.shares_steps or self._leases.is_closed
        if is_pointless or self.waited > PATIENCE:
            return False
        return self.is_tied and self.may_hold
