"""The progress of the run and of this worker over epochs and passes.

Passes are numbered in the order in which a script begins them, so that all workers name the same one by the same `Key`.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from ..runtime.driver import Driver
from ..runtime.protocol.leases import COUNTED, Grant, Key, LeaseRequest
from ..runtime.rank_group import RankGroup
from .exit import ExitGuard
from .model_sync import ModelSync
from .schedulers import advance
from .sources import Clones

if TYPE_CHECKING:
    from .shard import LeasedPass


class Passes:
    """The passes of one replica."""

    def __init__(self, worker: Driver, ranks: RankGroup, guard: ExitGuard, model: ModelSync) -> None:
        self.worker, self.ranks, self.guard, self.model = worker, ranks, guard, model
        self.clones: Clones = weakref.WeakKeyDictionary()
        self.leased: list[LeasedPass] = []
        """Passes over leased data that have not ended, the innermost last."""
        self.running = 0
        """Number of passes, over any data, that have not ended."""
        self.ended = False
        """Whether a pass has ended since the last step."""
        self.completed = 0
        """Number of epochs that have ended, or of passes outside of epochs."""
        self.minibatches = 0
        """Number of minibatches that this worker has begun."""
        self.position = 0
        """The position of the last one among all minibatches of all passes in the run, from 1 on."""
        self._counted = 0  # passes that have begun outside of any epoch
        self._current: int | None = None  # the epoch of the loop over `epochs`
        self._epoch, self._in_epoch = -1, 0  # the epoch of the last pass, and how many of its passes have begun
        self._logged = set[str]()

    def epochs(self, epochs: range, scheduler: Any = None) -> Iterator[int]:
        """See `Replica.epochs`."""
        if epochs.step != 1 or epochs.start < 0:
            raise ValueError(f"epochs: {epochs} must go up by one, from 0 or more")
        self.model.offer_initial()
        first = max(self.run_epoch(len(epochs)), epochs.start)
        if first > epochs.start:
            self.warn_once("epoch", f"the run is at epoch {first}, and this worker begins there")
            if first >= epochs.stop:  # its work is done without a step, and the run need not wait for it
                self.guard.unfinished = False
        try:
            for self._current in range(first, epochs.stop):
                if scheduler is not None:
                    advance(scheduler, self._current)
                yield self._current
                if self._complete():
                    return
        finally:
            self._current = None

    def run_epoch(self, count: int = 0) -> int:
        """The epoch that the run is in. ``count`` is how many there will be, 0 if unknown."""
        return int(self.request(LeaseRequest(epoch=True, epochs=count)).epoch)

    def stopped(self) -> bool:
        """Whether a worker has ended the run for all workers."""
        return not self.worker.left and self.request(LeaseRequest(epoch=True)).stopped

    def _complete(self) -> bool:
        """Whether no minibatch is left for another epoch, because a worker has ended the run or its total is leased.

        Otherwise the loops of all later epochs would be empty, and a resumed run would begin after them.
        """
        if self.worker.left:
            return False
        grant = self.request(LeaseRequest(epoch=True))
        return grant.stopped or grant.complete

    def next_key(self, epoch: int | None) -> Key:
        """The series and number of a pass that begins now: in ``epoch``, or else in that of the loop over `epochs`."""
        epoch = self._current if epoch is None else epoch
        if epoch is None:
            self._counted += 1
            return COUNTED, self._counted - 1
        if epoch != self._epoch:
            self._epoch, self._in_epoch = epoch, 0
        self._in_epoch += 1
        return self._in_epoch - 1, epoch

    def count(self, position: int) -> None:
        """Count a minibatch that this worker begins, at ``position`` in the run."""
        self.minibatches += 1
        self.position = max(self.position, position)

    def request(self, request: LeaseRequest) -> Grant:
        """Send a request about passes to the host: see `LeaseRequest`. Raises ``ValueError`` if it refuses."""
        with self.guard.driving():
            grant = self.worker.request_leases(request)
        if grant.refused:
            raise ValueError(grant.refused)
        return grant

    def warn_once(self, kind: str, text: str) -> None:
        """Log ``text``, unless a warning of this ``kind`` was logged before."""
        if kind not in self._logged:
            self._logged.add(kind)
            self.worker.log.warning(text)
