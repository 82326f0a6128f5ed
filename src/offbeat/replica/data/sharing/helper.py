"""A shared step at a helper: it computes the micro-batches of its job while the move arrives and the gradient leaves."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from ....runtime.protocol.accounts.jobs import HelperJob
from ....runtime.protocol.wire.frames import JobDone
from ....runtime.worker.clocked_worker import ClockedWorker
from ....runtime.worker.helping import Helping
from ....shared_steps.times import INSTANT, Timing
from ...model_sync import ModelSync
from .arrivals import Arrivals
from .backward import BackwardWatch
from .micro_batches import StepPart
from .statistics import Statistics


class Overlap(NamedTuple):
    """What a helper learns about its script from job to job."""

    arrivals: Arrivals
    backward: BackwardWatch


class Rehearsal(StepPart):
    """The micro-batches of a ``job`` whose gradient nobody needs."""

    is_shared = True

    def __init__(self, job: HelperJob) -> None:
        super().__init__(0)
        self._queue = list(job.indices)


class HelperPart(Rehearsal):
    """The micro-batches of a ``job``. It begins without a gradient, and must be closed."""

    def __init__(
        self, job: HelperJob, worker: ClockedWorker, sync: ModelSync, statistics: Statistics, overlap: Overlap
    ) -> None:
        super().__init__(job)
        assert isinstance(worker.engine, Helping)
        self._job = job
        self._worker = worker
        self._engine = engine = worker.engine
        self._sync = sync
        self._statistics = statistics
        self._arrivals, self._backward = overlap
        self._seconds: dict[int, float] = {}  # of each micro-batch so far
        self._skipped: dict[
            int, dict[str, range]
        ] = {}  # those without a backward pass, with the places of their records
        self._recorded: dict[str, int] = {}  # the lengths of the records before the present one
        self._timing = Timing({})
        self._began = self._waited = 0.0  # of the present micro-batch, and `Arrivals.waited` then
        self._is_sound = True
        self._is_closed = False
        start = partial(engine.begin, job, sync.flat.tensors)
        self._arrivals.begin(start, engine.await_weights, may_overlap=not sync.flat.keeps_gradients)

    def _next(self) -> int | None:
        if self.taken:
            self._end_micro_batch(self._job.indices[self.taken - 1])
        else:
            self._statistics.begin()
        if not self._queue:
            self._send()
            return None
        self._backward.begin(self._send_early if len(self._queue) == 1 else None)
        self._recorded = {name: len(numbers) for name, numbers in self.records.items()}
        self._began, self._waited = self._worker.now(), self._arrivals.waited
        return super()._next()

    def _send_early(self, index: int) -> None:
        self._engine.send_early(index, self._sync.flat.gradients_of(self._engine.buckets[index].tensors))

    def _end_micro_batch(self, index: int) -> None:
        arrivals, has_backward = self._arrivals, self._backward.end()
        self._sync.flat.synchronize()
        now = self._worker.now()
        self._seconds[index] = seconds = max(INSTANT, now - self._began - (arrivals.waited - self._waited))
        if self.taken == 1:
            forward = (arrivals.last_wait - self._began + self._waited) / seconds
            self._timing = self._timing._replace(forward=min(max(0.0, forward), 1.0))
            self._is_sound &= arrivals.end()
        self._timing = self._timing._replace(backward=min((now - (self._backward.first_sent or now)) / seconds, 1.0))
        self._is_sound &= has_backward is not None
        self._statistics.note(index)
        if not has_backward:
            self._skipped[index] = {n: range(self._recorded.get(n, 0), len(each)) for n, each in self.records.items()}

    def _send(self) -> None:
        flat, began = self._sync.flat, self._worker.now()
        if len(self._skipped) == len(self._seconds):  # the script may set its gradients itself
            self._skipped = {}
        if not (self._is_sound and flat.has_gradients()):
            self.close()
            return
        with self._sync.guard.driving():
            self._backward.note_changes(self._engine.send_rest(flat.gradients_of(range(len(flat.tensors)))))
        records = {
            name: [
                float(x)
                for k, x in enumerate(numbers)
                if not any(k in each.get(name, ()) for each in self._skipped.values())
            ]
            for name, numbers in self.records.items()
        }
        computed = {index: seconds for index, seconds in self._seconds.items() if index not in self._skipped}
        timing = self._timing._replace(
            computed=computed, waited=self._arrivals.waited, coding=self._worker.now() - began
        )
        absent = [k for k, p in enumerate(flat.tensors) if p.grad is None]
        traces = {index: trace for index, trace in self._statistics.packed().items() if index in computed}
        self.close(JobDone(self._job.number, timing, absent, records, traces))

    def close(self, done: JobDone | None = None) -> None:
        """End the job, unless that has happened. Without ``done``, it is given up."""
        if not self._is_closed:
            self._is_closed = True
            self._backward.end()
            self._arrivals.end()
            with self._worker.lock:
                self._worker.end_job(self._engine, done or JobDone(self._job.number, Timing({})))
                self._sync.end_job()
