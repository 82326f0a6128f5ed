"""One pass over data that have indices: its order, its length, and its place in the run.

Each worker lists the order of a pass from the same random states, its *origin*: see `orders`. So a minibatch has the
same number everywhere. A worker then gets its minibatches in one of two ways, and may change between them within the
pass: `leased_pass` leases them from the host, and `helped_pass` has those of the main worker's jobs.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from ...runtime.protocol.accounts.minibatches import Opening, PassKey
from ...runtime.protocol.accounts.requests import AskMainPass, AskPlace, SkipFirst
from .orders import GLOBAL, GeneratorStates, Order, Origin, RunOrigins, SamplerState, generators_of, preserved
from .passes import Passes, PassPlan
from .sources import AccumulatedSource, DataSource, StreamSource


class PassOrder:
    """Finds the order of the pass ``key`` over a ``source`` that all workers of the run agree on.

    It begins with a trial: a listing from the run's seed. That shows from which generators the sampler draws, and
    whether all workers have the same sampler. If it draws from none, the trial is the order. Otherwise `agree` lists
    the pass again from the run's origin. ``set_epoch`` is `PassPlan.set_epoch`.
    """

    def __init__(self, origins: RunOrigins, source: DataSource, key: PassKey, set_epoch: Callable[[int], None]) -> None:
        self.key = key
        self.origin: Origin | None = None
        """The random states from which the order is listed; None while it is the trial."""
        self.is_own = False
        """Whether the `origin` is the one that this worker has offered."""
        self._origins = origins
        self._source = source
        self._set_epoch = set_epoch
        self._before = SamplerState(source.owners)
        self.order = self._listing(key, None)
        self._drawn = self.order.begin()
        self.digest = source.digest(self.order)
        """The digest of the trial, which stays the same if the run goes back and gives this pass another origin."""
        self._needs_earlier = self._before.has_changed()
        self._followed: dict[str, str] | None = None  # the states up to which the script's generators have followed

    def _listing(self, key: PassKey, origin: Origin | None) -> Order:
        """The order that the pass ``key`` has with this ``origin``, or with the run's seed if that is None."""
        source = self._source

        def minibatches() -> Iterator[list[Any]]:
            self._set_epoch(key.number)
            return source.order(origin is not None and origin.draws_seed)

        states = partial(GeneratorStates, self._origins.seed(key), source.owners, origin and origin.states)
        return Order(minibatches, states, source.owners, isinstance(source, AccumulatedSource))

    def agree(self, replaces: bool = False) -> bool:
        """Take the run's origin of the pass, or give it this worker's. Returns whether the order has changed.

        Args:
            replaces: Whether the script begins the pass anew: see `AskOrigin.replaces`.
        """
        if not self._drawn:
            return False
        offer = self.origin or self._offer()
        origin = self._origins.agree(self.key, offer, self._needs_earlier, replaces)
        if origin == self.origin:
            return False
        self.is_own = self.origin is None and origin == offer
        self.origin = origin
        self._followed = None
        self._before.restore()
        self.order = self._listing(self.key, origin)
        self.order.begin()
        return True

    def _offer(self) -> Origin:
        """The origin that this worker proposes: the states of the generators that matter for its sampler."""
        sources = generators_of(self._source.owners)
        own = (name for name in sources if name not in GLOBAL or name in ("torch", *self._drawn))
        return self._origins.offer(sources, own, self._source.draws_seed)

    def begin(self) -> None:
        """`agree` on the order, and advance the script's generators as the start of a plain loop would."""
        if not self._drawn:
            return
        self._catch_up()
        is_again = self._origins.listed.get(self.key.series) == self.key.number
        self.agree(replaces=is_again)
        self._origins.listed[self.key.series] = self.key.number
        if is_again and self.origin is not None and not self.is_own:
            self._origins.tell("the script has begun a pass twice")
        if self.origin is not None:
            self._source.set_seed_aside(self.is_own and self._origins.is_main)
            self._followed = dict(self.origin.states)
            self._follow(self.order.at_first)

    def end(self, done: int | None) -> None:
        """Advance the script's generators as the rest of a plain loop would. Nothing is sent to the host.

        Args:
            done: How many minibatches that loop has had; None: all.
        """
        if self.origin is not None:
            if self._followed is not None and done != 0:
                self._follow(self.order.drawn_by(done))
        elif not self._drawn:
            self._origins.tell_of_late(self.order.generators.drawn())
        elif done != 0:
            self._origins.tell_of_seed(unless=self._is_fixed)

    @property
    def is_new(self) -> bool:
        """Whether this worker's generators have just decided the order, so an earlier process may have had another."""
        return self.is_own and self._origins.recalled != self.key and not self._is_fixed()

    def _is_fixed(self) -> bool:
        """Whether the sampler seeds its generators itself, as a Trainer's does."""
        with preserved(self._source.owners):
            states = partial(GeneratorStates, self._origins.seed(self.key) + 1, self._source.owners)
            other = Order(self.order.batches, states, self._source.owners, self.order.is_accumulated)
            return self._source.digest(other) == self.digest

    def _follow(self, states: dict[str, str]) -> None:
        """Advance the script's generators to these ``states`` of the listing's copies."""
        assert self._followed is not None
        self._origins.follow(self.order.generators.sources, self._followed, states, self.is_own)

    def _catch_up(self) -> None:
        """At a worker that has missed the epoch before this one, bring the loader's own generators to its end."""
        series, number = self.key
        origins = self._origins
        own = {name: source for name, source in generators_of(self._source.owners).items() if name not in GLOBAL}
        if not (own and self.key.is_in_epoch and origins.listed.get(series, -1) < number - 1):
            return
        if series not in origins.listed:
            first = origins.read(PassKey(series, 0))
            if first is None or origins.offer(own, own).states.items() - first.states.items():
                return  # the script has seeded them for this epoch, or loaded them from a checkpoint
        if (last := origins.read(earlier := PassKey(series, number - 1))) is not None:
            with preserved(self._source.owners):
                states = self._listing(earlier, last).drawn_by(None)
            for name in own.keys() & states.keys():
                own[name].load(states[name])


class StreamOrder:
    """Reads the pass ``key`` over a stream with the random numbers that all workers of the run agree on.

    A stream cannot be read for a trial, so the worker always offers an origin.
    """

    def __init__(
        self, origins: RunOrigins, source: StreamSource, key: PassKey, set_epoch: Callable[[int], None]
    ) -> None:
        self._origins = origins
        self._source = source
        self._key = key
        self._set_epoch = set_epoch
        offer = origins.offer(generators_of(), generators_of())
        self._origin = origins.agree(key, offer)
        self._is_own = self._origin == offer
        self._followed = {} if self._origin is None else dict(self._origin.states)
        self._states: GeneratorStates | None = None

    def read(self) -> Iterator[Any]:
        """The items of the stream, from its beginning."""
        self._set_epoch(self._key.number)
        is_first = self._states is None
        self._states = GeneratorStates(self._origins.seed(self._key), (), self._origin and self._origin.states)
        for item in self._source.read(self._states):
            if is_first:
                is_first = False
                self.follow()
            yield item

    def follow(self) -> None:
        """Advance the script's generators by what the stream has drawn. Nothing is sent to the host."""
        if self._states is None:
            return
        if self._origin is not None:
            self._origins.follow(self._states.sources, self._followed, self._states.drawn(), self._is_own)
        else:
            self._origins.tell_of_seed(unless=partial(self._is_fixed, self._states))

    def _is_fixed(self, states: GeneratorStates) -> bool:
        """Whether the stream has drawn no more than the seed that any loader draws."""
        with (loader := GeneratorStates(self._origins.seed(self._key)))():
            torch.empty((), dtype=torch.int64).random_()
        return states.drawn() in ({}, loader.drawn())


UNKNOWN_ORDER = (
    "it leaves out {} minibatches of pass {}, but this machine remembers no order of that pass for this script and seed, "
    "or several. Unless the script seeds each epoch, these may not be the minibatches that its checkpoint has used: save "
    "replica.data_state(), which has the order"
)


class IndexedPass:
    """What one worker knows about the pass ``key`` over a ``source``: the indices of each minibatch, and the bounds.

    Making one may wait for the host: a helper takes the length and the order of the main worker's pass, and a pass
    without a length gets its first position from the run.
    """

    def __init__(self, passes: Passes, source: DataSource, key: PassKey, plan: PassPlan) -> None:
        self.passes = passes
        self.source = source
        self.plan = plan
        self.listing = PassOrder(passes.origins, source, key, plan.set_epoch)
        self.opening = Opening(*key, source.length, self.listing.digest, is_whole_run=plan.is_whole_run)
        usual_length = source.length if plan.first is None else None
        self.first = passes.first(plan) if usual_length is None else key.number * usual_length
        """The position before the pass."""
        main = passes.comparison.main_opening(self.opening) if plan.may_share else None
        self._is_adopted = main is not None  # whether it has the length and the order of the main worker's pass
        if main is not None:
            self.opening = self.opening._replace(length=main.length, order=main.order)
            self.first = main.first
        elif source.length is None:
            self.first = passes.host.request(AskPlace(self.opening._replace(first=self.first))).first
        self.opening = self.opening._replace(first=self.first, limit=plan.limit(self.first))
        self.done = 0
        """Minibatches of the pass, up to the last one that this worker has begun."""
        self.is_served = False
        """Whether this worker has got a minibatch in its loop over the pass."""
        self.has_more: Callable[[], bool] = lambda: False
        """Returns whether another minibatch follows: see `read_by`."""
        self._follows_main = False
        self._joins = passes.worker.joins if passes.is_main else None  # see `agree_again`

    @property
    def end(self) -> int:
        """The position at which the pass ends."""
        length = self._length()
        limit = self.opening.limit
        return self.first + (length if limit is None else min(length, limit))

    def is_cut(self) -> bool:
        """Whether the training ends before the pass does."""
        return self.end < self.first + self._length()

    def read_by(self, has_more: Callable[[], bool], follows_main: bool = False) -> None:
        """Record how the worker gets its minibatches from now on.

        Args:
            has_more: Returns whether another minibatch follows.
            follows_main: Whether they come with the main worker's jobs, so that its pass decides the length.
        """
        self.has_more = has_more
        self._follows_main = follows_main and self._is_adopted

    def _length(self) -> int:
        """The number of minibatches in the pass. If they must be counted, the count may stop soon after the limit."""
        if self.opening.length is not None:
            return self.opening.length
        return self._main_length() if self._follows_main and not self.passes.worker.left else self._own_length()

    def _main_length(self) -> int:
        """The length of the main worker's pass, or else how far that worker has come in it.

        A helper's own data may have another end, and take long to read.
        """
        key = self.opening.key
        if (length := self.passes.host.request(AskMainPass(*key)).length) is not None:
            return length
        front = self.passes.worker.status.front
        done = max(self.done, front.minibatch + 1) if front is not None and front.key == key else self.done
        return done + 1 if done == self.opening.limit else done

    def _own_length(self) -> int:
        """Count the minibatches by listing this worker's order."""
        with preserved(self.source.owners):
            return self.listing.order.count(self.opening.limit)

    def indices_of(self, index: int) -> list[Any] | int:
        """The indices of the examples in minibatch ``index``, or the length of the pass if that ends before it."""
        order = self.listing.order
        try:
            return order[index]
        except IndexError:
            assert order.length is not None
            return order.length

    def agree_again(self) -> bool:
        """Take the run's order again if that may have changed, and return whether it has.

        The run may have gone back since the worker last joined. Also, the main worker may begin a pass anew until
        another worker has a part of it.
        """
        if self._joins == self.passes.worker.joins:
            return False
        self._joins = self.passes.worker.joins
        return self.listing.agree()

    @contextmanager
    def opened(self, skip: int) -> Iterator[None]:
        """Inside of ``with``, the worker takes part in the pass. The run leaves out its first ``skip`` minibatches."""
        passes = self.passes
        is_whole = has_ended = False
        passes.begin_leasing(self, self.opening.number)
        try:
            self._begin(skip)
            yield
            is_whole = True
            has_ended = self._has_ended()
        finally:
            self.has_more = lambda: False  # which also lets go of the loader
            passes.end_leasing(self)
            passes.worker.book.close_pass(self.opening, is_whole)
            self.listing.end(None if has_ended else self.done)

    def _begin(self, skip: int) -> None:
        """Agree on the order with the run, have the data compared, and tell the host what is left out."""
        passes, opening, plan = self.passes, self.opening, self.plan
        if opening.limit != 0:
            self.listing.begin()
        if skip and self.listing.is_new:
            passes.host.warn_host("skip", UNKNOWN_ORDER.format(skip, opening.number))
        if not passes.alone:
            passes.comparison.begin(self.source, opening, plan.is_training, plan.may_share)
        passes.keep_last(opening)  # before a reserve could take it
        count = max(skip, plan.start - self.first)
        if count > 0 and not passes.worker.status.has_other_data:
            passes.host.request(SkipFirst(opening, count, is_start=count > skip or passes.share is None))

    def _has_ended(self) -> bool:
        """After a shuffled pass: whether the script alone would have read its sampler to the end.

        That decides how far the script's random generators are advanced.
        """
        if self.listing.origin is None or self.passes.worker.left:
            return False
        is_listed = self.listing.order.length is not None
        may_have_ended = is_listed or (self.source.length is not None and not self.passes.host.is_complete())
        return may_have_ended and not self.is_cut()
