"""`Leading`: the engine of a main worker that owns the run's model. It publishes moves, and collects gradients."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from functools import partial

from torch import Tensor

from ...runtime.protocol.accounts.jobs import HelperJob
from ...runtime.protocol.wire import frames as f
from ...runtime.worker.host_link import HostLink
from ..codecs import Bits
from ..codings import Packers
from ..messages import BucketPiece, GradientSum, Mirror
from ..pieces import Tensors
from ..times import Transit, TransitMeter
from .coder import Coder


class Leading:
    """Begins at the ``mirror``, which is this ``version`` of the model of the ``host``."""

    def __init__(self, host: HostLink, packers: Packers, mirror: Mirror, version: int, coder: Coder) -> None:
        self.mirror = mirror
        self.version = version
        self.bits: Bits | None = None
        """Of the last move; None before the first one."""
        self.published_at = host.network.now()
        self.is_edited = False
        """Whether the script is known to have changed its weights since the last move."""
        self.is_confirmed = True
        """Whether the host is known to have the last move."""
        self._host = host
        self._packers = packers
        self._coder = coder
        self._sum = GradientSum(packers.gradients, mirror.devices)
        self._number = 0  # of the jobs whose pieces are added to it
        self._meters = defaultdict[int, TransitMeter](TransitMeter)
        host.pieces = self

    def close(self) -> None:
        self._host.pieces = None
        self._coder.close()
        self._sum = GradientSum(self._packers.gradients, self.mirror.devices)

    # moves

    def publish(self, frame: f.Publish, report: f.Progress, weights: Tensors, is_last: bool) -> None:
        """Send the move to these ``weights``, each piece as soon as it is made. If it ``is_last``, there is no hurry, and
        each waits for the one before, since together they would be a further copy of the model."""
        host, packer = self._host, self._packers.moves
        self.version, self.bits, self.is_edited = self.version + 1, frame.bits, False
        self.is_confirmed = False
        with host.network.locked():
            host.send(report)
            host.send(frame)
        for index in range(len(packer.buckets)):
            data, _, is_finite = self.mirror.publish(index, frame.bits, weights)
            host.send(f.MovePiece(self.version, index, frame.bits, host.network.now(), is_finite), data)
            if is_last:
                host.flush()
        self.published_at = host.network.now()

    def has_published(self, weights: Tensors) -> bool:
        """Whether the last move was made of these ``weights``."""
        return not self.is_edited and self.mirror.has_published(weights)

    # gradients

    def give_out(self, jobs: Mapping[int, HelperJob], packed: bytes) -> None:
        """Send ``jobs`` of one step, by helper. Those without checksums carry its ``packed`` micro-batches."""
        self._coder.later(partial(self._expect, next(iter(jobs.values())).number))
        self._host.jobs_given += len(jobs)
        self._host.send(f.Jobs(dict(jobs), b"" if all(job.checksums for job in jobs.values()) else packed))

    def _expect(self, number: int) -> None:
        if number != self._number:
            self._number = number
            self._sum.clear()

    def piece_size(self, frame: f.MovePiece | f.GradientPiece) -> int:
        is_due = isinstance(frame, f.GradientPiece) and frame.bucket < len(self._packers.buckets)
        return self._packers.gradients.bytes(frame.bits, frame.bucket) if is_due else -1

    def take_piece(self, frame: f.MovePiece | f.GradientPiece, data: Tensor, wire: float) -> None:
        assert isinstance(frame, f.GradientPiece)
        self._meters[frame.worker].add(frame.sent, self._host.network.now(), wire, len(data))
        self._coder.later(partial(self._add, frame, data))

    def _add(self, frame: f.GradientPiece, data: Tensor) -> None:
        if frame.number == self._number:
            self._sum.add(frame.worker, frame.bucket, BucketPiece(frame.bits, data))

    def transit(self, helper: int) -> Transit:
        """How the gradient that a ``helper`` has just completed has come from the host."""
        return self._meters[helper].take()

    def length(self, helper: int) -> float:
        """The Euclidean length of that gradient."""
        return self._coder.call(partial(self._sum.length, helper))

    def end_step(self, gradients: Tensors, helpers: Collection[int]) -> None:
        """Add the gradients of these ``helpers`` to ``gradients``. Whatever else arrives for the step is dropped."""
        if helpers:
            self._coder.call(partial(self._sum.add_to, gradients, helpers))
        self._coder.later(partial(self._expect, 0))
