"""A shared step at a helper: it computes the micro-batches of its job, and sends their gradient."""

from __future__ import annotations

from ....auto.sharing.codings import packed
from ....runtime.protocol.accounts.jobs import HelperJob
from ....runtime.protocol.wire.frames import JobDone
from ....runtime.worker.sharing_worker import SharingWorker
from ...model_sync import ModelSync
from .micro_batches import StepPart
from .statistics import Statistics


class HelperPart(StepPart):
    """The micro-batches of a ``job``. It begins without a gradient."""

    is_shared = True

    def __init__(self, job: HelperJob, worker: SharingWorker, sync: ModelSync, statistics: Statistics) -> None:
        super().__init__(0)
        self._queue = list(job.indices)
        self._job = job
        self._worker = worker
        self._sync = sync
        self._statistics = statistics
        self._began = 0.0

    def _next(self) -> int | None:
        if self.taken:
            self._statistics.note(self._job.indices[self.taken - 1])
        else:
            self._statistics.begin()
            self._began = self._worker.now()
        if not self._queue and self._job.number and self._sync.flat.has_gradients():
            self._send()
        return super()._next()

    def _send(self) -> None:
        flat, job = self._sync.flat, self._job
        flat.synchronize()
        frame = JobDone(
            job.number,
            job.is_dense,
            computed=self._worker.now() - self._began,
            absent=[k for k, p in enumerate(flat.tensors) if p.grad is None],
            records={name: [float(number) for number in numbers] for name, numbers in self.records.items()},
            statistics=self._statistics.packed(),
        )
        with self._sync.guard.driving():
            self._worker.send_gradient(frame, packed(flat.gradient(), job.is_dense))
