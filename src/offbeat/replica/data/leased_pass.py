"""The minibatches that a worker leases from the host: its own in whole steps, and all if it leads shared steps.

A lease is an index into the order of a pass. The run gives each to one worker, and those of a lost worker to another
one: see `offbeat.runtime.protocol.accounts.leases`. A `LeasedPass` acts as the batch sampler of the script's loader, so
a loader that reads ahead also leases ahead.

Machines that join by an invitation may have their own ``batch_size``: see `ResizedPass`.

**A stream**, such as an ``IterableDataset``, has no indices. Its items are leased by their numbers, as the minibatches
of a data set are, so those of a lost worker go to another one. Each worker reads the whole stream, and uses the items
that it has leased. A lease may lie behind what a worker has read, if another one has returned it. So a worker keeps the
last items that it has passed over, and for an older one it reads the stream again. An iterator allows no second
reading, so there it also keeps the last items that it has used.
"""

import math
import sys
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils._pytree import tree_leaves

from ...core.method import only_sends_gradients
from ...runtime.protocol.accounts.minibatches import UNOPENED, Lease, PassKey
from ...runtime.protocol.accounts.notes import MINIBATCH_SIZE, STEP_SIZE
from ...runtime.protocol.accounts.requests import EndPass
from ...runtime.protocol.accounts.samples import Sample
from ...runtime.worker.lease_book import Share, Stage, Ticket
from ...shared_steps.script.interface import OwnStep
from .indexed_pass import IndexedPass, PassOrder, StreamOrder
from .orders import Order, digest, preserved
from .passes import Passes, PassPlan
from .sources import Batching, DataSource, StreamSource


class ReadAhead[T]:
    """An iterator whose next item can be seen before it is taken.

    It reads an item early only for `peek`, and keeps any error of that until the item's turn.
    """

    def __init__(self, items: Iterator[T]) -> None:
        self._items = items
        self._next: list[T] = []
        self._error: Exception | None = None  # also the end

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        error, self._error = self._error, None
        if error is not None:
            raise error
        return self._next.pop() if self._next else next(self._items)

    def peek(self) -> list[T]:
        """A list with just the next item; empty if none follows, or if reading it has failed."""
        if not self._next and self._error is None:
            try:
                self._next.append(next(self._items))
            except Exception as error:  # of the script's own loader
                self._error = error
        return self._next

    def close(self) -> None:
        """Let go of the items, so that the processes of a loader end."""
        self._items, self._next, self._error = iter(()), [], None


MAX_WAIT = 60.0
"""Seconds for which a worker that got nothing of a pass waits for the next pass to begin, and for which the main
worker waits for the others' last minibatches."""


class Loading(NamedTuple):
    """A minibatch whose indices the loader has drawn, and that the script has not got yet."""

    last: Ticket  # the lease from which it has its last example
    tickets: list[Ticket]  # the leases that it uses up
    indices: list[Any]
    place: Lease  # its pass, and its index in the script's own loader

    @property
    def is_void(self) -> bool:
        """Whether the worker has lost the lease meanwhile, so that the script must not get the minibatch."""
        return self.last.stage is Stage.VOID


class OtherPass(NamedTuple):
    """A pass other than the one that the script is in, of which the run has given this worker a lease."""

    key: PassKey
    joins: int  # how often the worker had joined: the run's order may be another one after a further join
    listing: PassOrder | None  # None if its order differs here


class LeasedPass:
    """Leases this worker's minibatches of one pass, and loads them. `items` yields them for the script.

    Iterating over the object itself yields their indices. Only the loader does that.

    Args:
        indexed: The order and the length of the pass.
        share: Counts what this worker has had of the pass.
        weight: How much each of its steps counts: see `Passes.weight`.
    """

    def __init__(self, indexed: IndexedPass, share: Share, weight: float = 1.0) -> None:
        self.indexed = indexed
        self.passes = indexed.passes
        self.worker = indexed.passes.worker
        self.source = indexed.source
        self.opening = indexed.opening
        self.plan = indexed.plan
        self.share = share
        self.weight = weight
        self.loading: deque[Loading] = deque()
        self._indices_begun: list[Any] = []  # of the last minibatch that it has begun
        self._asked_at = 0.0  # when the script has asked for that minibatch
        self._is_called_away: Callable[[], bool] = lambda: False  # see `items`
        self._ahead: deque[list[Any]] = deque()  # indices that `has_more` has leased, and the loader has not drawn
        self._loaded: ReadAhead[Any] | None = None  # the loader, while the worker leases
        self._other: OtherPass | None = None  # the last other pass of which it had a lease
        self._exhausted: int | None = None  # `LeaseBook.voidings` when the run had no more for it
        self._has_waited = False  # see `has_more`
        self._waits = False  # whether it is waiting there for the minibatches that others hold
        self._has_answered = False  # whether it has sent a sample because the run has asked for one
        self._own_only = False  # whether leases of other passes are refused

    def opened(self, skip: int) -> AbstractContextManager[None]:
        """`IndexedPass.opened`, where ``skip`` counts the minibatches of the script's own loader."""
        return self.indexed.opened(skip)

    def items(self, until: Callable[[], bool] = lambda: False) -> Generator[Any]:
        """Yield this worker's minibatches, as long as the run has any for it.

        Args:
            until: Returns whether to stop early, because the worker is needed as a helper.
        """
        self.indexed.read_by(self.has_more)
        self._is_called_away = until
        self._exhausted = None
        self._asked_at = self.worker.now()
        try:
            while True:
                with closing(ReadAhead(self._load())) as self._loaded:
                    yield from self._begun(self._loaded)
                # minibatches may come back after a loader that reads ahead has drawn the last one
                has_more = self._has_run_out and self.has_more()
                if until() or not has_more:
                    return
        finally:
            self._give_back()

    def _begun(self, minibatches: Iterator[Any]) -> Iterator[Any]:
        """Yield those of the loader's ``minibatches`` that the worker still holds, and mark each as begun."""
        passes = self.passes
        for minibatch in minibatches:
            if self.worker.status.wants_sample and not self._has_answered and passes.running == 1:
                self._has_answered = True
                passes.comparison.send(self.source, self.opening)
            passes.remind_host()
            passes.model.show_own()  # the worker may have rejoined the run while it asked for the minibatch
            if self._is_called_away():
                return
            if self._begin():
                yield minibatch
                self._asked_at = self.worker.now()
        while len(self.loading) > len(self._ahead):  # a loader that filters drew them, but did not yield them
            self._begin()

    def as_step(self, micro_batches: list[Any]) -> OwnStep:
        """Describe the ``micro_batches`` that `items` has just yielded as a step that may be shared."""
        reload = partial(self.source.reload, self._indices_begun)
        return OwnStep(micro_batches, self.worker.now() - self._asked_at, reload, self._peek, self.share)

    def _peek(self) -> tuple[Any, Lease] | None:
        """Load the minibatch that follows the present one, and return it with its lease.

        Returns None if the pass has no further one, or if the loader fails. The loop then gets that error in its turn.
        """
        if self._loaded is None or self.indexed.done in (self.opening.length, self.opening.limit):
            return None
        if not (item := self._loaded.peek()) or not self.loading:
            return None
        place, is_void = self.loading[0].place, self.loading[0].is_void
        return None if is_void or place.key != self.opening.key else (item[0], place)

    def _give_back(self) -> None:
        """Return the leases of the minibatches that the loader has drawn, and the script has not got."""
        self.worker.book.move([ticket for one in self.loading for ticket in one.tickets], Stage.VOID)
        self.loading.clear()
        self._ahead.clear()

    def _load(self) -> Iterator[Any]:
        """Start the script's loader, with this object as its sampler."""
        return self.source.load(self)

    def has_more(self) -> bool:
        """Whether another minibatch follows. It is leased, but not loaded, since that may draw random numbers.

        If a minibatch of the run's last pass came back late, no later pass would make up for it. So there the main
        worker has the run commit its own minibatches, and waits until those of the others are committed too, or have
        come back.
        """
        if not all(one.is_void for one in self.loading):
            return True
        if (indices := self._next()) is None and not self._has_waited and self._ends_run:
            if self.worker.is_clocked:
                self.passes.model.read_global_model(has_pass_ended=False)
            self._exhausted = None
            self._waits = True
            indices = self._next()
            self._has_waited = indices is None
            self._waits = False
        if indices is not None:
            self._ahead.append(indices)
        return indices is not None or self._is_called_away()

    @property
    def _has_run_out(self) -> bool:
        """Whether the loader has stopped because the run had no more minibatches, and not for a reason of its own."""
        return self._exhausted is not None or bool(self._ahead)

    @property
    def _ends_run(self) -> bool:
        """Whether this worker must wait at the end of the pass for minibatches that others may return.

        That holds for the main worker's last pass, and for each pass over a stream, because no later pass would make
        up for them. It needs a method that commits each step by the end of its pass.
        """
        passes = self.passes
        worker = self.worker
        key = self.opening.key
        is_training = key.has_positions and passes.running <= 1
        is_stream = self.opening.length is None and not passes.is_leading
        if worker.left or not ((passes.is_main or is_stream) and worker.terms.has_several and is_training):
            return False
        has_end = passes.cursor.end is not None and self.opening.length is not None
        is_named = has_end and (key.is_first_of_epoch or key.number == 0)
        commits = worker.is_clocked or only_sends_gradients(worker.terms.method)
        return (
            commits
            and worker.may_pause
            and (is_stream or is_named or self.plan.may_be_last or self.indexed.end == self.plan.stop)
        )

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
            self.worker.book.begin(ticket, self.share)
        return None

    def _begin(self) -> bool:
        """Mark the loader's next minibatch as begun, and count it. Returns False if its lease is void."""
        if not self.loading:
            if not self.indexed.is_served:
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
            self.worker.book.begin(ticket, self.share, indices)
        self._indices_begun = indices
        if place.key == self.opening.key:
            self.indexed.done = max(self.indexed.done, place.minibatch + 1)
        self.passes.weigh(self.weight)
        self._count(place)
        self.passes.note_item(
            isinstance(self.source.data, range) and self.passes.cursor.position != self._position(place)
        )
        return True

    def _position(self, place: Lease) -> int:
        """The position of a minibatch among those of all passes, from 1 on."""
        return (
            self.opening.first + (place.number - self.opening.number) * (self.opening.length or 0) + place.minibatch + 1
        )

    def _count(self, place: Lease) -> None:
        """Count a minibatch at about the position that the run has reached, which is what schedules follow.

        A late minibatch takes the position of the host's last answer. One that is early, because others have reserved
        all before it, goes no further than the run may have come since that answer.
        """
        front = self.worker.status.front
        opening = self.opening
        position = self._position(place)
        if front is None or front.series != opening.series or (front.key != opening.key and not opening.length):
            self.passes.count(place, position)
            return
        if opening.length and position != self.indexed.end and (horizon := self.worker.horizon) < math.inf:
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
        """Convert a lease to the index that its minibatch has in the script's own loader."""
        return lease

    def _lease(self) -> tuple[Ticket, list[Any]] | None:
        """Lease the next minibatch, and wait if the host says so. Returns its ticket and indices; None at the end."""
        passes = self.passes
        worker = self.worker
        if self._exhausted == worker.book.voidings or worker.left or self._is_called_away():
            return None
        if (innermost := next(reversed(passes.leased))) is not self.indexed:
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
                ticket = worker.draw(self.opening, self.indexed.is_served, self._own_only, self._waits)
            if ticket is None:
                if not (worker.book.may_get_more and worker.may_pause) or passes.ranks.any(passes.guard.terminating()):
                    break
                if passes.ranks.any(worker.now() > end):
                    passes.host.warn_once("waited", f"after {MAX_WAIT:g} s, this worker goes on without the others")
                    break
                if not self._waits:
                    text = "has nothing left for this worker, which waits until others begin the next one"
                    passes.host.warn_once("wait", f"pass {self.opening.number} {text}")
                with worker.reporter.waiting():
                    worker.sleep(pause)
                pause = min(2 * pause, 0.1 if self._waits else 1.0)
                continue
            if (indices := self._indices(ticket.lease)) is not None:
                self.indexed.is_served = True
                return ticket, indices
            worker.book.move([ticket], Stage.VOID)
        self._exhausted = worker.book.voidings
        is_after_end = self.opening.limit == 0
        if not (self.indexed.is_served or is_after_end or passes.host.stopped()):
            self._note_missed()
            passes.host.warn_once(
                "nothing",
                f"pass {self.opening.number} has nothing left for this worker, so the body of its loop does "
                f"not run{passes.numbering.hint_to_catch_up}",
            )
        return None

    def _note_missed(self) -> None:
        """Record that the pass was over before this worker came to it."""
        if not self.plan.is_whole_run:  # `Replica.steps` is told where to begin
            self.passes.note_missed_pass(self.opening.key)

    def _indices(self, lease: Lease) -> list[Any] | None:
        """The indices of a leased minibatch; None beyond the end of the pass, or if its pass has another order here."""
        self.indexed.agree_again()
        if lease.key != self.opening.key:
            if (other := self._listing_of(lease.key)) is None:
                self._own_only = True
                return None
            if not (
                self.indexed.is_served or self.passes.numbering.has_plain_epochs
            ):  # an integration says so in its own words
                self._note_missed()
                self.passes.host.warn_once(
                    "late",
                    f"pass {self.opening.number} was over before this worker began it, so its loop gets one "
                    f"minibatch of pass {lease.number}{self.passes.numbering.hint_to_catch_up}",
                )
            return other.order[lease.minibatch]
        if isinstance(found := self.indexed.indices_of(lease.minibatch), int):
            self.passes.host.request(EndPass(self.opening, found))
            return None
        return found

    def _listing_of(self, key: PassKey) -> PassOrder | None:
        """The order of another pass than the script's; None if this worker would list it differently from the run."""
        if self._other is None or (self._other.key, self._other.joins) != (key, self.worker.joins):
            with preserved(self.source.owners):
                other = PassOrder(self.passes.origins, self.source, key, self.plan.set_epoch)
                if is_same := self.worker.book.drawn_order in (UNOPENED, other.digest):
                    other.agree()
            self._other = OtherPass(key, self.worker.joins, other if is_same else None)
            self.plan.set_epoch(self.opening.number)
        return self._other.listing


def sized_pass(passes: Passes, source: DataSource, key: PassKey, plan: PassPlan, share: Share) -> LeasedPass:
    """Make the pass over ``source`` for a run with an invitation, whose machines may have their own ``batch_size``.

    All of them list a pass in minibatches of one size, that of the first worker to ask, and lease those.

    A smaller step than worker 0's has a `Passes.weight` below 1, so that an example counts the same on each machine. A
    larger step keeps the weight 1, because a higher learning rate than the script's might diverge.
    """
    if (batching := source.batching) is None:
        return LeasedPass(IndexedPass(passes, source, key, plan), share)
    own = batching.size
    size = passes.notes.agree(MINIBATCH_SIZE.of(batching.examples), own) or own
    reference = passes.notes.agree(STEP_SIZE.of(batching.examples), own) or own
    weight = min(1.0, own / reference)  # also at worker 0, which may be a guest that has taken the run over
    if weight < 1:
        passes.host.warn_once(
            "weight",
            f"a step has {own} examples at this worker and {reference} at the run's first, so it counts {weight:.3g} times "
            "as much: its gradient or its learning rate is scaled down",
        )
    if size == own:
        return LeasedPass(IndexedPass(passes, source, key, plan), share, weight)
    return ResizedPass(IndexedPass(passes, batching.resized(size), key, plan), share, weight, source, batching, size)


class ResizedPass(LeasedPass):
    """The pass of a worker whose steps have another number of examples than the run's minibatches.

    It leases minibatches of ``size`` examples, and regroups their examples into the steps of its own ``source``. A
    lease counts as used with the step that has its last example, so a crash loses none. Positions count the worker's
    own steps.
    """

    def __init__(
        self, indexed: IndexedPass, share: Share, weight: float, source: DataSource, batching: Batching, size: int
    ) -> None:
        super().__init__(indexed, share, weight)
        self.own = source
        self.batching = batching
        self.size = size
        self._examples: deque[tuple[Any, Ticket, int]] = deque()  # leased, each with how many of its lease follow it

    @contextmanager
    def opened(self, skip: int) -> Iterator[None]:
        self.worker.book.per_step = self.batching.size / self.size
        try:
            with super().opened(skip * self.batching.size // self.size):
                yield
        finally:
            self.worker.book.per_step = None
            self.worker.book.move([ticket for _, ticket, _ in self._examples], Stage.VOID)

    def _load(self) -> Iterator[Any]:
        return self.own.load(self)

    def _next(self) -> list[Any] | None:
        """Lease until there are examples for one of this worker's steps. Returns their indices; None at the end."""
        count = self.batching.size
        examples = self._examples
        while True:
            while examples and examples[0][1].stage is Stage.VOID:
                examples.popleft()
            if len(examples) >= count or (leased := self._lease()) is None:
                break
            ticket, indices = leased
            examples.extend((index, ticket, len(indices) - 1 - k) for k, index in enumerate(indices))
        taken = [examples.popleft() for _ in range(min(count, len(examples)))]
        complete = [ticket for _, ticket, rest in taken if not rest]
        indices = self.batching.step_of([index for index, _, _ in taken])
        if not indices or self.own.too_small(indices):
            for ticket in complete:
                self.worker.book.begin(ticket, self.share)
            return None
        _, last, rest = taken[-1]
        self.loading.append(Loading(last, complete, indices, self._place_of(last.lease, rest)))
        return indices

    def _place_of(self, lease: Lease, rest: int = 0) -> Lease:
        """The index of this worker's step that ends ``rest`` examples before the end of a leased minibatch."""
        examples = min((lease.minibatch + 1) * self.size, self.batching.examples) - rest
        return lease._replace(minibatch=math.ceil(examples / self.batching.size) - 1)

    def _position(self, place: Lease) -> int:
        return place.number * (self.own.length or 0) + place.minibatch + 1


KEPT_ITEMS, KEPT_BYTES = 4096, 1 << 28
"""Limits for the items of other workers that are kept."""
REST = (
    "an epoch of its stream ends with {} of the {} micro-batches of a step, and they make a step of their own. Alone, this "
    "version of transformers adds them to the next step, so the weights differ: use transformers 5.27.1 or later"
)
END: Any = object()


class NumberedStream(DataSource):
    """Makes one pass over a stream look like a `DataSource`, in which the index of an item is its number."""

    def __init__(self, source: StreamSource, passes: Passes, key: PassKey, plan: PassPlan) -> None:
        self.source, self.passes = source, passes
        self.draws = StreamOrder(passes.origins, source, key, plan.set_epoch)
        self.name, self.length, self.owners, self.data = source.name, None, [], range(0)
        self.total: int | None = None
        """The number of items, once the end was read."""
        self.carries_rest = not (plan.short_step or passes.worker.terms.has_several)
        """Whether the micro-batches after the last whole step go into the next pass's first one: see `REST`."""
        self.rest: int | None = None
        """If so, the number of their item, once it was read. It is no step."""
        self._fetched: dict[int, Any] = {}  # for this worker
        self._restart()
        self._digest = passes.ranks.broadcast(digest(self._passed[0][0] if self.reach(1) else None))

    def _restart(self) -> None:
        ranks = self.passes.ranks
        groups = zip(*[self.draws.read()] * ranks.size, strict=False)  # a step needs an item for each rank
        self._items = (group[ranks.rank] for group in groups)
        self._passed: dict[int, tuple[Any, int]] = {}  # by number: an item and its bytes
        self.read = self._bytes = 0

    def reach(self, items: float) -> bool:
        """Read until the count of items reaches ``items``. Returns False if the stream ends before that."""
        while self.read < items:
            if (item := next(self._items, END)) is END:
                self.total = self.read
                return False
            if self.carries_rest and len(item) < (self.source.accumulate or 0):
                self.rest = self.read
            while self._passed and (len(self._passed) >= KEPT_ITEMS or self._bytes > KEPT_BYTES):
                self._bytes -= self._passed.pop(next(iter(self._passed)))[1]
            size = sum(leaf.nbytes for leaf in tree_leaves(item) if isinstance(leaf, Tensor))
            self._passed[self.read] = item, size
            self.read, self._bytes = self.read + 1, self._bytes + size
        return True

    def fetch(self, index: int) -> bool:
        """Read an item for `load`. Returns False beyond the end."""
        if index < self.read and index not in self._passed:
            if isinstance(self.source.items, Iterator):
                raise ValueError(
                    f"the run needs item {index} of this {self.name} again, which can be read only "
                    "once: pass an IterableDataset or a DataLoader"
                )
            self.passes.worker.log.info(f"reading this {self.name} again, up to its item {index}")
            self._restart()
        if not self.reach(index + 1):
            return False
        self._fetched[index], size = self._passed[index]
        if self.passes.alone or not isinstance(self.source.items, Iterator):
            del self._passed[index]
            self._bytes -= size
        return True

    def order(self, draws_seed: bool = False) -> Iterator[list[Any]]:
        return ([index] for index in count())

    def too_small(self, indices: list[Any]) -> bool:
        return False

    def sample(self, now: Callable[[], float] | None) -> Sample:
        return []

    def reload(self, minibatches: list[Any], seed: int) -> None:
        return None

    def digest(self, order: Order) -> str:
        return f"{self.source.kind} {self._digest}"

    def load(self, leased: Iterable[list[Any]]) -> Iterator[Any]:
        return (self._fetched.pop(index) for (index,) in leased)


class IndexedStream(IndexedPass):
    """The `IndexedPass` of a stream. The indices of a minibatch are just the number of its item."""

    def __init__(self, passes: Passes, source: StreamSource, key: PassKey, plan: PassPlan) -> None:
        self.stream = NumberedStream(source, passes, key, plan)
        super().__init__(passes, self.stream, key, plan)

    @contextmanager
    def opened(self, skip: int) -> Iterator[None]:
        try:
            with super().opened(skip):
                yield
        finally:
            self.stream.draws.follow()

    @property
    def end(self) -> int:
        end, rest = super().end, self.stream.rest
        return end - (rest is not None and self.first + rest < end)

    def is_cut(self) -> bool:
        return super().end < self.first + self._length()

    def _own_length(self) -> int:
        stream, limit = self.stream, self.opening.limit
        if stream.total is None and not (
            self.passes.worker.left or self.passes.host.is_complete()
        ):  # else it may be endless
            stream.reach(float("inf") if limit is None else limit + 1)
        return stream.read if stream.total is None else stream.total

    def indices_of(self, index: int) -> list[Any] | int:
        return [index] if self.stream.fetch(index) else self.stream.read


class LeasedStream(LeasedPass):
    """The `LeasedPass` of a stream. It also deals with a last step that has fewer micro-batches than the others."""

    indexed: IndexedStream

    def items(self, until: Callable[[], bool] = lambda: False) -> Generator[Any]:
        with closing(super().items(until)) as items:
            for item in items:
                stream = self.indexed.stream
                if not (self.plan.short_step or stream.carries_rest) and len(item) < (
                    size := stream.source.accumulate or 0
                ):
                    self.passes.host.warn_host("rest", REST.format(len(item), size))
                yield item

    def _position(self, place: Lease) -> int:
        return super()._position(place) - (place.minibatch == self.indexed.stream.rest)
