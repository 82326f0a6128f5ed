"""One worker's part of a pass over a stream: each worker reads all items, and keeps those of its partition.

The run records how far each partition is used, so a restarted worker continues there: see `protocol.accounts.leases`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator
from itertools import chain, islice
from typing import Any

from ...runtime.protocol.accounts.minibatches import Lease, Opening, PassKey, is_streamed
from ...runtime.protocol.accounts.requests import AskDone, AskPlace, PassPlace
from ...runtime.worker.lease_book import Share, Ticket
from .orders import digest
from .pass_order import StreamOrder
from .passes import Passes, PassPlan
from .sources import StreamSource

STOP_INTERVAL = 1.0
"""Seconds after which a worker asks again whether another one has ended the run."""


def has_partitions(passes: Passes, key: PassKey) -> bool:
    """Whether the run has begun a pass, or that of another epoch, in several partitions. These may be epochs apart, so
    the main worker could not take their steps in order."""
    if not passes.has_host:
        return False
    rests = passes.request(AskDone(key.series, awaits_main=True)).done.rests
    related = (rest for rest in rests if key.is_in_epoch or rest.number == key.number)
    return any(partitions > 1 for rest in related for _, partitions, _ in rest.streamed)


class StreamedPass:
    """One worker's part of one pass. A worker of G ranks takes G items for each minibatch of its partition."""

    opening: Opening
    """Known once the first item is read."""

    def __init__(self, passes: Passes, source: StreamSource, key: PassKey, plan: PassPlan) -> None:
        self.passes = passes
        self.source = source
        self.key = key
        self.plan = plan
        self.first = passes.first(plan)
        self.end = self.first
        """Positions: that before the pass, and that of the last minibatch that was read, which is finally its end."""
        self.done = 0
        """Minibatches of the pass, up to the last one that this worker has begun."""
        self._stream: Iterator[Any] = iter(())
        self._own: Iterator[tuple[int, Any]] = iter(())
        self._ahead: deque[tuple[int, Any]] = deque()  # what `has_more` has read

    def items(self, skip: int, share: Share) -> Generator[Any]:
        """This worker's items, but none of the first ``skip`` of the pass."""
        passes = self.passes
        name = self.source.name
        passes.warn_once(
            name,
            f"this {name} cannot be divided by index, so worker i of n takes the items i, i + n, ...: a slow "
            "worker gets as many as a fast one, and those of a worker that does not return are lost; a DataLoader "
            "whose data set has a length avoids that",
        )
        if (terms := passes.worker.terms).worker >= terms.workers:
            passes.warn_once(
                "partitions",
                f"the run was launched with n = {terms.workers}, so worker {terms.worker} takes the same items "
                f"as worker {terms.worker % terms.workers}: give the data set a length, or start the server with "
                "--workers for all",
            )
        order = StreamOrder(passes.origins, self.source, self.key, self.plan.set_epoch)
        self._own = self._read(order.read(), skip)
        try:
            yield from self._begun(share)
        finally:
            order.follow()

    def _begun(self, share: Share) -> Iterator[Any]:
        passes = self.passes
        while self.has_more():
            index, item = self._ahead.popleft()
            lease = Lease(*self.key, index)
            self.done = index + 1
            passes.remind_host()
            passes.model.show_own()
            passes.worker.book.begin(Ticket(lease), share)
            passes.count(lease, self.first + index + self._is_step(item))
            yield item

    def has_more(self) -> bool:
        """Whether another item follows."""
        if not self._ahead:
            self._ahead.extend(islice(self._own, 1))
        return bool(self._ahead)

    def is_cut(self) -> bool:
        """Whether the training ends before the pass does. It may be called once, when no item follows."""
        return self.end == self.plan.stop and any(True for _ in self._stream)

    def _is_step(self, item: Any) -> bool:
        return self.plan.short_step or len(item) == self.source.accumulate

    def _read(self, stream: Iterator[Any], skip: int) -> Iterator[tuple[int, Any]]:
        """The items of the ``stream`` that this rank has yet to use, each with the index of its minibatch."""
        passes = self.passes
        terms = self.passes.worker.terms
        ranks = self.passes.ranks
        if not (head := list(islice(stream, 1))):
            return
        place = self._open(head[0])
        self._stream = chain(head, stream)
        self.first = place.first
        self.end = self.first
        skip = max(skip, self.plan.start - self.first)
        limit = self.plan.limit(self.first)
        items = islice(self._stream, None if limit is None else limit * ranks.size)
        checked = passes.worker.now()
        repeated = list[tuple[int, Any]]()
        for k, item in enumerate(items):
            index, rank = divmod(k, ranks.size)
            self.end = self.first + index + self._is_step(item)
            if index < skip or rank != ranks.rank or (index - terms.worker) % terms.workers:
                continue
            if is_streamed(index, place.streamed):
                repeated = [(index, item)] if place.is_past else []
                continue
            if passes.worker.now() > checked + STOP_INTERVAL:
                checked = passes.worker.now()
                if passes.stopped():
                    return
                if passes.attendance.has_interval:
                    passes.request(AskPlace(self.opening))  # waits if this worker is far beyond the main one
            repeated = []
            yield index, item
        yield from repeated  # so that the body of the loop runs in a pass that a restarted script goes through again

    def _open(self, item: Any) -> PassPlace:
        """Open the pass, whose first ``item`` must be the same at all workers."""
        passes = self.passes
        order = f"{self.source.kind} {digest(item)}"
        self.opening = Opening(*self.key, None, order, first=self.first, partitions=passes.worker.terms.workers)
        return passes.request(AskPlace(self.opening))
