"""One worker's part of a pass over data that have indices.

Each worker lists the order of a pass from the same origin, and leases minibatches, which are indices into that order.
The run gives each lease to one worker, and those of a lost worker to another one: see `offbeat.runtime.protocol.accounts.leases`.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

from ...core.method import only_sends_gradients
from ...runtime.protocol.accounts.jobs import HelperJob
from ...runtime.protocol.accounts.minibatches import UNOPENED, Lease, Opening, PassKey
from ...runtime.protocol.accounts.requests import AskMainPass, AskPlace, EndPass, SkipFirst
from ...runtime.worker.lease_book import Share, Stage, Ticket
from ...shared_steps.script.helped_pass import HelpedPass, JobSource
from ...shared_steps.script.packing import Destination
from ...shared_steps.worker.participant import SharingParticipant
from .dummy_steps import rehearsal
from .orders import preserved
from .pass_order import PassOrder
from .passes import Passes, PassPlan
from .read_ahead import ReadAhead
from .sources import DataSource

MAX_WAIT = 60.0
"""Seconds for which a worker that got nothing of a pass waits for the next pass to begin, and for which the main
worker waits for the others' last minibatches."""
UNKNOWN_ORDER = (
    "it leaves out {} minibatches of pass {}, but this machine remembers no order of that pass for this script and seed, "
    "or several. Unless the script seeds each epoch, these may not be the minibatches that its checkpoint has used: save "
    "replica.data_state(), which has the order"
)


class Loading(NamedTuple):
    """A minibatch that the loader has drawn, and that has not begun."""

    last: Ticket  # from which it has its last example
    tickets: list[Ticket]  # that it uses up
    indices: list[Any]
    place: Lease  # its pass, and its index in the script's own loader

    @property
    def is_void(self) -> bool:
        return self.last.stage is Stage.VOID


class LeasedPass:
    """One worker's part of one pass. Iterating over it leases minibatches and yields their indices."""

    def __init__(self, passes: Passes, source: DataSource, key: PassKey, plan: PassPlan, weight: float = 1.0) -> None:
        """``weight`` is the `Passes.weight` of its steps."""
        self.passes = passes
        self.source = source
        self.worker = passes.worker
        self.plan = plan
        self.weight = weight
        self.listing = PassOrder(passes.origins, source, key, plan.set_epoch)
        self.opening = Opening(*key, source.length, self.listing.digest, is_whole_run=plan.is_whole_run)
        usual_length = source.length if plan.first is None else None
        self.first = passes.first(plan) if usual_length is None else key.number * usual_length
        """The position before the pass."""
        main = passes.comparison.main_opening(self.opening) if plan.may_share else None
        self.is_led = main is not None
        """Whether this is a helper's pass, which has the length and the order of the main worker's."""
        if main is not None:
            self.opening = self.opening._replace(length=main.length, order=main.order)
            self.first = main.first
        elif source.length is None:
            self.first = passes.request(AskPlace(self.opening._replace(first=self.first))).first
        self.opening = self.opening._replace(first=self.first, limit=plan.limit(self.first))
        self.done = 0
        """Minibatches of the pass, up to the last one that this worker has begun."""
        self.job: HelperJob | None = None
        """That of the present step, if the worker only helps with it."""
        self.indices: list[Any] = []
        """Those of the last minibatch that it has begun."""
        self._micro_batches: int | None = None  # see `allow_jobs`
        self._rehearses = False
        self._destination = Destination()
        self.loading: deque[Loading] = deque()
        self._ahead: deque[list[Any]] = deque()  # indices that `has_more` has leased, and the loader has not drawn
        self._loaded: ReadAhead[Any] | None = None  # the loader, while the worker leases
        self._other: tuple[PassKey, PassOrder | None] | None = None  # the last other pass of which it had a lease
        self._joins = self.worker.joins if passes.is_main else None  # see `_agree_again`
        self._served = False  # whether this loop has had a minibatch
        self._exhausted: int | None = None  # `LeaseBook.voidings` when the run had no more for it
        self._has_waited = False  # see `has_more`
        self._waits = False
        self._share = Share(key)
        self._has_answered = False  # whether it has sent a sample because the run has asked for one
        self._own_only = False  # whether leases of other passes are refused

    @property
    def end(self) -> int:
        """The position at which the pass ends."""
        length = self._length()
        limit = self.opening.limit
        return self.first + (length if limit is None else min(length, limit))

    def is_cut(self) -> bool:
        """Whether the training ends before the pass does."""
        return self.end < self.first + self._length()

    def _length(self) -> int:
        """The minibatches of the pass. If they must be counted, that ends somewhere after the limit."""
        if self.opening.length is not None:
            return self.opening.length
        return self._main_length() if self.is_led and self.worker.is_to_help else self._own_length()

    def _main_length(self) -> int:
        """As far as the main worker has come. A helper's own data may have another end, and take long to read."""
        key = self.opening.key
        if (length := self.passes.request(AskMainPass(*key)).length) is not None:
            return length
        front = self.worker.front
        done = max(self.done, front.minibatch + 1) if front is not None and front.key == key else self.done
        return done + 1 if done == self.opening.limit else done

    def _own_length(self) -> int:
        with preserved(self.source.owners):
            return self.listing.order.count(self.opening.limit)

    def allow_jobs(self, micro_batches: int, rehearses: bool, destination: Destination) -> None:
        """Let the worker help in this pass if its host says so: see `AskJob.micro_batches`. If it ``rehearses``, the
        body of its loop runs once even without a job. The micro-batches of jobs go to the ``destination``."""
        self._micro_batches = micro_batches
        self._rehearses = rehearses
        self._destination = destination

    @property
    def _is_to_help(self) -> bool:
        return self._micro_batches is not None and self.worker.is_to_help

    def items(self, skip: int, share: Share) -> Generator[Any]:
        """This worker's minibatches, but none of the first ``skip`` of the pass. They are counted in ``share``."""
        passes = self.passes
        worker = self.worker
        whole = has_ended = False
        self._share = share
        passes.begin_leasing(self, self.opening.number)
        try:
            if self.opening.limit != 0:
                self.listing.begin()
            if skip and self.listing.is_new:
                passes.warn_host("skip", UNKNOWN_ORDER.format(skip, self.opening.number))
            if not passes.alone:
                passes.comparison.begin(self.source, self.opening, self.plan.is_training, self.plan.may_share)
            passes.keep_last(self.opening)  # before a reserve could take it
            if (count := max(skip, self.plan.start - self.first)) > 0 and not worker.has_other_data:
                passes.request(SkipFirst(self.opening, count, is_start=count > skip or passes.share is None))
            while not whole:  # minibatches may come back after a loader that reads ahead has drawn the last one
                if self._is_to_help:
                    order = self.listing.order
                    yield from self._helped()
                    whole = worker.left or (self._is_to_help and order is self.listing.order)
                elif worker.has_other_data and not worker.left:
                    passes.comparison.await_shared_steps()
                else:
                    yield from self._leased()
                    whole = not ((self._has_run_out and self.has_more()) or self._is_to_help)
            has_ended = self._has_ended()
        finally:
            passes.end_leasing(self)
            worker.book.close_pass(self.opening, whole)
            self._give_back()
            self.listing.end(None if has_ended else self.done)

    def _has_ended(self) -> bool:
        """After the loop over a shuffled pass, whether a plain one would have come to the end of its sampler."""
        if self.listing.origin is None or self.worker.left:
            return False
        is_listed = self.listing.order.length is not None
        may_have_ended = is_listed or (self.source.length is not None and not self.passes.is_complete())
        return may_have_ended and not self.is_cut()

    def _agree_again(self) -> bool:
        """Take the run's order if that may have changed, and return whether it has. The run may have gone back since the
        worker last joined, and the main worker may begin a pass anew until another one has a part of it."""
        if self._joins == self.worker.joins:
            return False
        self._joins = self.worker.joins
        self._other = None
        return self.listing.agree()

    def _leased(self) -> Iterator[Any]:
        """The minibatches that the worker leases, until its loader ends or it is to help."""
        with closing(ReadAhead(self._load())) as self._loaded:
            yield from self._begun(self._loaded)

    def _begun(self, minibatches: Iterator[Any]) -> Iterator[Any]:
        passes = self.passes
        for minibatch in minibatches:
            if self.worker.wants_sample and not self._has_answered and passes.running == 1:
                self._has_answered = True
                passes.comparison.send(self.source, self.opening)
            passes.remind_host()
            passes.model.show_own()  # the worker may have rejoined the run while it asked for the minibatch
            if self._is_to_help:
                return
            if self._begin():
                yield minibatch
        while len(self.loading) > len(self._ahead):  # a loader that filters drew them, but did not yield them
            self._begin()

    def peek(self) -> tuple[Any, Lease] | None:
        """Load the minibatch that follows the present one, and return it with its lease. None if the pass has no further
        one, or if the loader fails: the loop then gets that error in its turn."""
        if self._loaded is None or self.done in (self.opening.length, self.opening.limit):
            return None
        if not (item := self._loaded.peek()) or not self.loading:
            return None
        place, is_void = self.loading[0].place, self.loading[0].is_void
        return None if is_void or place.key != self.opening.key else (item[0], place)

    def _helped(self) -> Iterator[Any]:
        """The steps of the worker's jobs, until the pass is over or it is to take whole steps."""
        self._give_back()
        self._joins = None
        participant = self.passes.participant
        assert participant is not None
        jobs = JobSource(partial(self._ask_job, participant), participant.decline, self.worker.now)
        for job, micro_batches in HelpedPass(self.source, self._own_indices, jobs, self._destination):
            if self._agree_again() and not job.packed:  # the step was loaded in the old order
                participant.decline(job)
                break
            self.job = job
            self._served = True
            self.done = max(self.done, job.lease.minibatch + 1)
            self.passes.count(job.lease, job.position)
            yield micro_batches
        self.job = None
        self._exhausted = None

    def _ask_job(self, participant: SharingParticipant) -> HelperJob | None:
        if self.worker.left:
            return None
        self.passes.remind_host()
        self.passes.comparison.tell_of_other_data()
        job = self.passes.model.follow(lambda: participant.ask_job(self.opening, self._micro_batches or 0))
        if job is None and self._is_to_help and self._rehearses and not self._served:
            self._rehearses = False
            if not self.passes.stopped() and self.opening.limit != 0:
                return rehearsal(self.opening, 0)
        return job

    def _give_back(self) -> None:
        """Give up the minibatches that the loader has drawn."""
        self.worker.book.move([ticket for one in self.loading for ticket in one.tickets], Stage.VOID)
        self.loading.clear()
        self._ahead.clear()

    def _load(self) -> Iterator[Any]:
        return self.source.load(self)

    def has_more(self) -> bool:
        """Whether another minibatch follows. It is leased, but not loaded, since that may draw random numbers.

        No later pass would make up for a minibatch of the run's last one. So there the main worker has the run commit its
        own, and waits until those of the others are committed too, or have come back.
        """
        if self.job is not None:
            limits = self.opening.length, self.opening.limit
            return self.job.lease.minibatch + 1 not in limits
        if not all(one.is_void for one in self.loading):
            return True
        if (indices := self._next()) is None and not self._has_waited and self._ends_run:
            if self.worker.is_clocked:
                self.passes.model.read_shipped(has_pass_ended=False)
            self._exhausted = None
            self._waits = True
            indices = self._next()
            self._has_waited = indices is None
            self._waits = False
        if indices is not None:
            self._ahead.append(indices)
        return indices is not None or self._is_to_help

    @property
    def _has_run_out(self) -> bool:
        """Whether the loader has drawn all that the run had. It may also have ended by itself."""
        return self._exhausted is not None or bool(self._ahead)

    @property
    def _ends_run(self) -> bool:
        """Whether this is the main worker's last pass, with a method that commits each step by the end of its pass."""
        passes = self.passes
        worker = self.worker
        key = self.opening.key
        is_main_of_several = worker.terms.worker == 0 and worker.terms.has_several
        is_training = key.has_positions and passes.running <= 1
        if worker.left or not (is_main_of_several and is_training):
            return False
        has_end = passes.cursor.end is not None and self.opening.length is not None
        is_named = has_end and (key.is_first_of_epoch or key.number == 0)
        commits = worker.is_clocked or only_sends_gradients(worker.terms.method)
        return commits and worker.may_pause and (is_named or self.end == self.plan.stop)

    def __iter__(self) -> Iterator[list[Any]]:
        while (indices := self._ahead.popleft() if self._ahead else self._next()) is not None:
            yield indices

    def _next(self) -> list[Any] | None:
        """Lease a minibatch for the loader. Returns its indices; None at the end."""
        while (leased := self._lease()) is not None:
            ticket, indices = leased
            if not self.source.too_small(indices):
                self.loading.append(Loading(ticket, [ticket], indices, ticket.lease))
                return indices
            self.worker.book.begin(ticket, self._share)
        return None

    def _begin(self) -> bool:
        """Mark the next minibatch as begun. Returns False if it is void."""
        if not self.loading:
            if not self._served:
                raise ValueError(
                    f"the {self.source.name} yields minibatches that it has not drawn from its batch_sampler, "
                    "so they cannot be shared: use a DataLoader that creates its iterator when a loop over it begins"
                )
            return True  # the loader makes several minibatches from one lease
        loaded = self.loading.popleft()
        _, tickets, indices, place = loaded
        if loaded.is_void:
            return False
        for ticket in tickets:
            self.worker.book.begin(ticket, self._share, indices)
        self.indices = indices
        if place.key == self.opening.key:
            self.done = max(self.done, place.minibatch + 1)
        self.passes.weigh(self.weight)
        self._count(place)
        return True

    def _position(self, place: Lease) -> int:
        """The position of a minibatch among those of all passes, from 1 on."""
        return self.first + (place.number - self.opening.number) * (self.opening.length or 0) + place.minibatch + 1

    def _count(self, place: Lease) -> None:
        """Count a minibatch at about the run's position. One that is late takes that of the run's last answer. One that
        is early, because others have reserved all before it, goes no further than the run may have come since."""
        front = self.worker.front
        opening = self.opening
        position = self._position(place)
        if front is None or front.series != opening.series or (front.key != opening.key and not opening.length):
            self.passes.count(place, position)
            return
        if opening.length and position != self.end and (horizon := self.worker.horizon) < math.inf:
            position = min(position, self._position_of(front, math.ceil(horizon)))
        committed = min(self._position_of(front), self.plan.stop or sys.maxsize)
        self.passes.count(place, max(position, committed), committed)

    def _position_of(self, lease: Lease, later: int = 0) -> int:
        """The position of the minibatch that comes ``later`` places after that of ``lease``."""
        if later and self.opening.length:
            number, index = divmod(lease.minibatch + later, self.opening.length)
            lease = Lease(lease.series, lease.number + number, index)
        return self._position(self._place_of(lease))

    def _place_of(self, lease: Lease) -> Lease:
        """The index of a leased minibatch in the script's own loader."""
        return lease

    def _lease(self) -> tuple[Ticket, list[Any]] | None:
        """The next lease and its indices; None at the end."""
        passes = self.passes
        worker = self.worker
        if self._exhausted == worker.book.voidings or worker.left or self._is_to_help:
            return None
        if (innermost := next(reversed(passes.leased))) is not self:
            raise ValueError(
                f"pass {self.opening.number} continues before the end of pass {passes.leased[innermost]}, which "
                "was begun later, as in zip(shard(a), shard(b)); their minibatches would go to different workers: "
                "combine the data sets (torch.utils.data.StackDataset) and shard one loader; to evaluate on some "
                "minibatches in the middle of a pass, use the plain loader"
            )
        end = self.worker.now() + MAX_WAIT
        pause = 0.02
        while True:
            with passes.guard.driving():
                ticket = worker.draw(self.opening, self._served, self._own_only, self._waits)
            if ticket is None:
                if not (worker.book.may_get_more and worker.may_pause) or passes.ranks.any(passes.guard.terminating()):
                    break
                if passes.ranks.any(worker.now() > end):
                    passes.warn_once("waited", f"after {MAX_WAIT:g} s, this worker goes on without the others")
                    break
                if not self._waits:
                    text = "has nothing left for this worker, which waits until others begin the next one"
                    passes.warn_once("wait", f"pass {self.opening.number} {text}")
                with worker.waiting():
                    worker.sleep(pause)
                pause = min(2 * pause, 0.1 if self._waits else 1.0)
                continue
            if (indices := self._indices(ticket.lease)) is not None:
                self._served = True
                return ticket, indices
            worker.book.move([ticket], Stage.VOID)
        self._exhausted = worker.book.voidings
        is_after_end = self.opening.limit == 0
        if not (self._served or is_after_end or passes.stopped()):
            passes.warn_once(
                "nothing",
                f"pass {self.opening.number} has nothing left for this worker, so the body of its loop does "
                f"not run{passes.hint_to_catch_up}",
            )
        return None

    def _indices(self, lease: Lease) -> list[Any] | None:
        """The indices of a minibatch. None beyond the end of the pass, and for a pass whose order differs here."""
        self._agree_again()
        if lease.key != self.opening.key:
            if self._other is None or self._other[0] != lease.key:
                with preserved(self.source.owners):
                    other = PassOrder(self.passes.origins, self.source, lease.key, self.plan.set_epoch)
                    if is_same := self.worker.book.drawn_order in (UNOPENED, other.digest):
                        other.agree()
                self._other = lease.key, other if is_same else None
                self.plan.set_epoch(self.opening.number)
            if self._other[1] is None:
                self._own_only = True
                return None
            if not (self._served or self.passes.has_plain_epochs):  # an integration says so in its own words
                self.passes.warn_once(
                    "late",
                    f"pass {self.opening.number} was over before this worker began it, so its loop gets one "
                    f"minibatch of pass {lease.number}{self.passes.hint_to_catch_up}",
                )
            return self._other[1].order[lease.minibatch]
        if isinstance(found := self._own_indices(lease.minibatch), int):
            self.passes.request(EndPass(self.opening, found))
            return None
        return found

    def _own_indices(self, index: int) -> list[Any] | int:
        """The indices of a minibatch of this pass, or the length of the pass if it ends before."""
        order = self.listing.order
        try:
            return order[index]
        except IndexError:
            assert order.length is not None
            return order.length
