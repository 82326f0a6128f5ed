"""The order of one pass at one worker, as the run's `origins` decide it."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from ...runtime.protocol.accounts.minibatches import PassKey
from .generators import GLOBAL, GeneratorStates, generators_of
from .orders import Order, SamplerState, preserved
from .origins import Origin, RunOrigins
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
