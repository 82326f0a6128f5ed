"""Shares a pass over a stream, such as an ``IterableDataset``, among the workers.

Its items are leased by their numbers, as the minibatches of a data set are, so those of a lost worker go to another
one. Each worker reads the whole stream, and uses the items that it has leased. A lease may lie behind what a worker has
read, if another one has returned it. So a worker keeps the last items that it has passed over, and for an older one it
reads the stream again. An iterator allows no second reading, so there it also keeps the last items that it has used.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import count
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from ...runtime.protocol.accounts.minibatches import Lease, PassKey
from ...runtime.protocol.accounts.samples import Sample
from .indexed_pass import IndexedPass, StreamOrder
from .leased_pass import LeasedPass
from .orders import Order, digest
from .passes import Passes, PassPlan
from .sources import DataSource, StreamSource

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
