"""A shared step at a helper: it computes the micro-batches of its job while the move arrives and the gradient leaves."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from ...core.seeds import derive
from ...replica.model_sync import ModelSync
from ...runtime.protocol.accounts.jobs import HelperJob
from ...runtime.protocol.wire.frames import JobDone
from ..audits import Audit
from ..gaps import gap_between
from ..times import INSTANT, Timing
from ..worker.helping import HelperEngine
from .after_step import AfterStep
from .arrivals import WeightArrivals
from .backward import BackwardWatch
from .micro_batches import StepPart
from .probe import AuditProbe, devices_in, seed_streams
from .watchers import ScriptMonitors


class ScriptHabits(NamedTuple):
    """What a helper learns about its script from job to job."""

    arrivals: WeightArrivals
    backward: BackwardWatch
    after_step: AfterStep


class RehearsalPart(StepPart):
    """A helper's part of a step whose gradient nobody needs. The script gets the micro-batches of a ``job``, and
    nothing is sent."""

    is_shared = True

    def __init__(self, job: HelperJob) -> None:
        super().__init__(0)
        self._queue = list(job.indices)


class HelperPart(StepPart):
    """A helper's part of a step: those of its ``micro_batches`` that a ``job`` names, after that of its audit.

    It begins without a gradient, and the weights start to arrive when it is made. ``scale`` is that of this worker's
    scaler, or 1. It must be closed. The main worker then gets exactly one `JobDone`, which names only micro-batches
    whose gradients were all sent.

    An audit or a measurement of the job's own first micro-batch uses the pass that counts as its last one. A
    measurement has the estimate in its first pass, and the true weights from then on.

    The job and its answer use the main worker's indices. Each stands for `HelperJob.parts` of the ``micro_batches``.
    """

    is_shared = True

    def __init__(
        self,
        job: HelperJob,
        micro_batches: Sequence[Any],
        scale: float,
        engine: HelperEngine,
        sync: ModelSync,
        watchers: ScriptMonitors,
        habits: ScriptHabits,
    ) -> None:
        super().__init__(0)
        self._model, self._statistics, self._state = watchers
        self._arrivals, self._backward, self._after_step = habits
        self._probe: AuditProbe | None = None
        indices, parts = list(job.indices), job.parts
        audit = Audit(indices[0], job.seed % (1 << 32), times=2) if job.measures else job.audit
        self._probed = 0  # how many of the first micro-batches the probe sees
        if audit is not None and (audit.micro_batch + 1) * parts <= len(micro_batches):
            self._probe = AuditProbe(audit, self._model, sync.flat, scale)
            extra = audit.times - 1 if audit.micro_batch == indices[0] else audit.times
            self._probed, self.audited = audit.times * parts, extra * parts
            indices[:0] = [audit.micro_batch] * extra
        self._queue = [index * parts + part for index in indices for part in range(parts)]
        self._factor = (job.scale or 1.0) / scale  # for its gradient
        self._present: int | None = None  # the micro-batch that the script has
        self._failed: list[int] = []
        self._job = job
        self._worker = sync.worker
        self._engine = engine
        self._sync = sync
        self._seconds: dict[int, float] = {}  # of each micro-batch so far
        self._skipped: dict[int, dict[str, range]] = {}  # those without a backward pass: where their records are
        self._recorded: dict[str, int] = {}  # the lengths of the records before the present one
        self._timing = Timing({}, is_early=job.is_early and not job.measures)
        self._began = self._waited = 0.0  # of the present micro-batch, and `WeightArrivals.waited` then
        self._is_sound = True
        self._is_closed = False
        start = partial(engine.begin, job, sync.flat.tensors)
        self._arrivals.begin(start, self._catch_up, engine.await_weights, may_overlap=not sync.flat.keeps_gradients)

    def _catch_up(self, buckets: int) -> None:
        if not self._engine.has_weights(buckets):
            self._sync.flat.synchronize()

    def _next(self) -> int | None:
        if self._is_closed:
            return None
        self._state.after()
        if self._present is not None:
            self._end_micro_batch(self._present)
        if self._queue:
            return super()._next()
        self._send()
        return None

    def _begin(self, index: int) -> None:
        if self.taken == self.audited:
            self._statistics.begin()
            # here, because the script may set the main worker's seed before each epoch or step
            seed_streams(derive(self._job.seed, *self._job.indices), devices_in(self._sync.flat))
        if self.taken:  # the first one may run what a script does once for each step
            self._state.before()
        self._backward.begin(self._send_early if not self._queue and self._factor == 1 else None)
        self._recorded = {name: len(numbers) for name, numbers in self.records.items()}
        if self._probe is not None and self.taken < self._probed and index % self._job.parts == 0:
            self._probe.begin()
        self._began, self._waited = self._worker.now(), self._arrivals.waited
        self._present = index // self._job.parts

    def end_micro_batch(self) -> None:
        self._state.after()

    def _send_early(self, index: int) -> None:
        self._engine.send_early(index, self._sync.flat.gradients_of(self._engine.buckets[index].tensors))

    def _end_micro_batch(self, index: int) -> None:
        arrivals, has_backward, parts = self._arrivals, self._backward.end(), self._job.parts
        self._sync.flat.synchronize()
        now = self._worker.now()
        self._present, seconds = None, max(INSTANT, now - self._began - (arrivals.waited - self._waited))
        if self.taken == 1:
            forward = (arrivals.last_wait - self._began + self._waited) / seconds
            self._timing = self._timing._replace(forward=min(max(0.0, forward), 1.0) / parts)
            self._is_sound &= arrivals.end()
        backward = (now - (self._engine.first_sent or now)) / seconds
        self._timing = self._timing._replace(backward=min(max(0.0, backward), 1.0) / parts)
        if not has_backward:
            self._failed.append(index)
        self._is_sound &= bool(has_backward) or parts == 1  # the other parts cannot be taken out of the gradient
        if self.is_audit:
            if self.taken % parts == 0:
                self._end_audit(has_backward)
            if self._job.measures:
                self._is_sound &= self._engine.follow_step(self._sync.flat.tensors)
            self._timing = self._timing._replace(waited=self._timing.waited + seconds + self._worker.now() - now)
            return
        if self.taken == self._probed:
            self._end_probe(has_backward)
        self._is_sound &= has_backward is not None
        self._seconds[index] = self._seconds.get(index, 0.0) + seconds
        if self.taken % parts == 0:
            self._statistics.note(index)
        if not has_backward:
            self._skipped[index] = {n: range(self._recorded.get(n, 0), len(each)) for n, each in self.records.items()}

    def _end_audit(self, has_backward: bool | None) -> None:
        """Keep nothing of the micro-batch but the sketch of its gradient."""
        flat = self._sync.flat
        self._end_probe(has_backward)
        flat.zero_grad(set_to_none=not flat.keeps_gradients)
        self.records.clear()

    def _end_probe(self, has_backward: bool | None) -> None:
        if self._probe is not None:
            self._probe.end()
        if has_backward is None or not (has_backward or self._sync.flat.has_gradients()):
            self._probe = None

    def _send(self) -> None:
        flat, began = self._sync.flat, self._worker.now()
        if len(self._skipped) == len(self._seconds) and flat.has_gradients() and self._is_sound:
            self._skipped, self._failed = {}, []  # the script sets its gradients itself
        has_overflowed = self._factor != 1 and not flat.has_finite_gradients()  # its own scaler will mend that
        if has_overflowed or not (self._is_sound and flat.has_gradients()):
            self.close()
            return
        if self._factor != 1:
            with torch.no_grad():
                torch._foreach_mul_([p.grad for p in flat.tensors if p.grad is not None], self._factor)
        with self._sync.guard.driving():
            self._backward.note_changes(self._engine.send_rest(flat.gradients_of(range(len(flat.tensors)))))
        records = {name: self._counted_records(name) for name in self.records}
        computed = {index: seconds for index, seconds in self._seconds.items() if index not in self._skipped}
        timing = self._timing._replace(
            computed=computed,
            waited=self._timing.waited + self._arrivals.waited,
            failed=tuple(self._failed),
            coding=self._worker.now() - began,
        )
        absent = [k for k, p in enumerate(flat.tensors) if p.grad is None]
        traces = {index: trace for index, trace in self._statistics.packed().items() if index in computed}
        frozen = [k for k, p in enumerate(flat.tensors) if not p.requires_grad]
        finding = None if self._probe is None else self._probe.finding()
        if finding is not None and self._job.measures:
            timing, finding = timing._replace(gap=gap_between(*finding.sketches)), None
        self._end(JobDone(self._job.number, timing, absent, records, traces, frozen, finding))

    def _counted_records(self, name: str) -> list[float]:
        """The numbers that were recorded as ``name``, without those of micro-batches that the main worker will repeat."""
        skipped = {k for places in self._skipped.values() for k in places.get(name, ())}
        return [float(number) for k, number in enumerate(self.records[name]) if k not in skipped]

    def give_up(self) -> bool:
        if self._present is not None:
            self._failed.append(self._present)
        self._present = None
        self.close()
        self._queue.clear()
        self._sync.flat.zero_grad(set_to_none=not self._sync.flat.keeps_gradients)
        return True

    def close(self) -> None:
        """Give the job up, unless it has ended."""
        failed = self._failed if self._present is None else [*self._failed, self._present]
        self._end(JobDone(self._job.number, Timing({}, failed=tuple(failed), is_broken_off=self._present is not None)))

    def _end(self, done: JobDone) -> None:
        if not self._is_closed:
            self._is_closed = True
            done.advancing, done.is_reader = self._state.advancing[:200], self._after_step.is_read
            if self._probe is not None:
                self._probe.close()
            self._backward.end()
            self._arrivals.end()
            with self._worker.lock:
                self._engine.end(done)
                self._sync.end_job()
