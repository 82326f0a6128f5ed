"""A pass of a worker whose steps have another number of examples than the run's minibatches.

Machines that join by an invitation may have their own ``batch_size``. All of them list a pass in minibatches of one
size, that of the first worker to ask, and lease those. A worker with another size splits the leased examples into steps
of its own. A lease counts as used with the step that has its last example, so a crash loses none.

A smaller step than worker 0's has a `Passes.weight` below 1, so that an example counts the same on each machine. A
larger step keeps the weight 1, because a higher learning rate than the script's might diverge.
"""

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ...runtime.protocol.accounts.minibatches import Lease, PassKey
from ...runtime.protocol.accounts.note_table import MINIBATCH_SIZE, STEP_SIZE
from ...runtime.worker.lease_book import Share, Stage, Ticket
from .indexed_pass import IndexedPass
from .leased_pass import LeasedPass, Loading
from .passes import Passes, PassPlan
from .sources import Batching, DataSource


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
