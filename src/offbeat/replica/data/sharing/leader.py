"""A shared step at the main worker: carries out what its `Dealer` decides."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor

from ....auto.sharing.codings import unpacked
from ....auto.sharing.dealer import STRIKES, Add, Compute, Deal, Dealer, Wait
from ....auto.sharing.times import Timing
from ....core.sketch import sketch
from ....runtime.protocol.accounts.jobs import HelperJob
from ....runtime.protocol.tensors.parcel import Payload
from ....runtime.protocol.wire import frames as f
from ....runtime.worker.sharing_worker import SharingWorker
from ..passes import Passes
from .micro_batches import StepPart
from .statistics import Statistics


class LeaderPart(StepPart):
    """The main worker's part of a step with these ``micro_batches``. ``scale`` is that of its scaler, if it has one."""

    is_shared = True

    def __init__(
        self,
        micro_batches: Sequence[Any],
        scale: float | None,
        dealer: Dealer,
        worker: SharingWorker,
        passes: Passes,
        statistics: Statistics,
    ) -> None:
        super().__init__(0)
        self.on_end: Callable[[], None] = lambda: None
        """Called when the gradient of a step with helpers is complete."""
        ticket = worker.book.last_begun
        assert ticket is not None
        self._lease = ticket.lease
        self._scale = scale
        self._dealer = dealer
        self._worker = worker
        self._passes = passes
        self._flat = passes.model.flat
        self._statistics = statistics
        self._arrived: dict[int, tuple[f.JobDone, Payload]] = {}  # by helper
        self._own_length: float | None = None  # of the gradient, before any was added
        self._present: int | None = None  # the micro-batch that the script has
        self._is_dealt = False
        dealer.begin([max(1, _size(micro_batch)) for micro_batch in micro_batches])

    @property
    def has_queued(self) -> bool:
        return self._dealer.has_queued

    def _next(self) -> int | None:
        if self._is_dealt and self._present is not None:
            self._flat.synchronize()
            self._statistics.note(self._present)
        with self._passes.guard.driving():
            self._present = self._run_dealer()
        if self._is_dealt and self._present is None:
            self._statistics.end()
            self.on_end()
        return self._present

    def _run_dealer(self) -> int | None:
        while True:
            self._take_news()
            match self._dealer.next(self._worker.now()):
                case Compute(index):
                    return index
                case Deal(jobs):
                    self._deal(jobs)
                case Wait(until):
                    self._length()  # while there is time
                    self._worker.await_news(until)
                case Add(helper):
                    with self._worker.waiting():
                        self._add(helper)
                case None:
                    return None

    def _take_news(self) -> None:
        dealer = self._dealer
        for frame, payload, arrival in self._worker.take_news():
            match frame:
                case f.HelperJoined(helper, is_near):
                    dealer.join(helper, is_near)
                case f.HelperLeft(helper):
                    dealer.leave(helper)
                case f.JobDropped(helper, step):
                    dealer.report(helper, step, None)
                case f.JobDone():
                    if dealer.report(frame.worker, frame.number, Timing(arrival, frame.computed, frame.wire)):
                        self._arrived[frame.worker] = frame, payload

    def _deal(self, shares: Mapping[int, list[int]]) -> None:
        sync, coding = self._passes.model, self._dealer.coding
        job = HelperJob(self._dealer.step, self._lease, self._passes.position, [], coding.is_dense, self._scale)
        if not self._is_dealt:
            self._is_dealt = True
            self._statistics.begin()
            sync.settle()
            self._worker.lead(coding.move)
        self._worker.give_out({helper: job._replace(indices=indices) for helper, indices in shares.items()})
        sync.master()

    def _length(self) -> float:
        if self._own_length is None:
            self._own_length = self._flat.gradient_length()
        return self._own_length

    def _add(self, helper: int) -> None:
        frame, payload = self._arrived.pop(helper)
        length = math.nan
        with contextlib.suppress(f.Corrupt):
            gradient = unpacked(self._worker.unpack(frame, payload), self._worker.x)
            if self._statistics.are_sound(frame.statistics):
                length = float(sketch(gradient).norm())
        if self._dealer.accepts(helper, length, self._length()):
            self._flat.add_gradient(gradient, set(frame.absent))
            self._statistics.add(frame.statistics)
            for name, numbers in frame.records.items():
                self.received[name] += numbers
        elif self._dealer.helpers[helper].strikes == STRIKES:
            self._passes.warn_host(
                f"bad helper {helper}",
                f"it has dropped {STRIKES} gradients of worker {helper} in a row, which were not finite or far too large, "
                "and has computed them itself: test that worker's card and its memory",
            )


def _size(item: Any) -> int:
    """The elements of all tensors in a micro-batch. For padded texts, that is in proportion to their tokens."""
    if isinstance(item, Tensor):
        return item.numel()
    if isinstance(item, Mapping):
        return sum(map(_size, item.values()))
    return sum(map(_size, item)) if isinstance(item, list | tuple) else 0
