"""Takes a helper through one job: which passes it makes, which of them count, how long they took, and what it reports.

A *pass* here is one forward and backward pass, and not a loop over the data. It *counts* if its gradient goes into the
job's. The others serve an audit or a measurement, such as the *preludes* that `shared_steps.auditor` explains.

`JobWork` follows the job. `BackwardWatch` lets the gradient leave during the last backward pass.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ...core.seeds import derive
from ...kernels.devices import is_out_of_memory
from ...runtime.protocol.accounts.jobs import Audit, Cut, HelperJob, JobExtent, PassResult, Timing
from ...runtime.protocol.wire.frames import JobDone
from ..backoff import Backoff
from ..buckets import BucketLayout
from ..lag import gradient_error_between
from ..plan import JobCourse
from ..times import INSTANT
from ..worker.helping import HelperEngine
from .arrivals import WeightArrivals
from .auditing import AuditProbe, devices_in, frozen_in, is_steady, seed_streams
from .cuts import GradientScale
from .interface import Script
from .micro_batches import PartHistory, StepPart
from .state import BatchNormMerger

RECENT = 32
"""The micro-batches that show how often a gradient grows."""
FIRST_PAUSE, LONGEST_PAUSE = 32, 2048
"""The micro-batches for which no bucket leaves early, after the script has changed a gradient that had left."""


class BackwardWatch:
    """Follows a helper's backward passes, so that a bucket of gradients can be sent as soon as it is final.

    Nothing in torch says when a gradient is final. Reentrant checkpoints add to it more than once, and a script may
    call ``backward`` several times. So a bucket is sent in the job's last micro-batch, once each of its gradients has
    been added to as often as in any recent micro-batch. That is a guess, which `HelperEngine.send_rest` checks: a
    bucket that has changed since is sent again.

    The script's thread calls `begin` and `end` around each micro-batch. In between, the hooks on the ``weights`` run in
    autograd's thread, and so does the function that sends one of the ``buckets``. It changes no gradient.
    """

    def __init__(self, weights: Sequence[Tensor], buckets: BucketLayout) -> None:
        self._pause = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        self._begun = 0  # micro-batches
        self._weights = weights
        self._buckets = buckets
        self._counts = [0] * len(weights)  # the times that each gradient has grown in the present micro-batch
        self._recent: deque[list[int]] = deque(maxlen=RECENT)  # and in the last ones
        self._usual = [0] * len(weights)  # the most of those
        self._grown: set[int] = set()  # the weights for which that is a new record
        self._lacking: dict[int, int] = {}  # of each bucket that may leave: the gradients that are not final
        self._send: Callable[[int], None] = lambda index: None
        self._open: set[int] = set()  # the backward passes that have begun, and not ended
        self._buckets_of: list[list[int]] = [[] for _ in weights]
        for index, bucket in enumerate(buckets):
            for k in bucket.tensors:
                self._buckets_of[k].append(index)
        self._hooks: dict[int, RemovableHandle] = {}

    def begin(self, send: Callable[[int], None] | None) -> None:
        """Begin a micro-batch. In the last one of a job, ``send`` takes the index of each bucket that seems final."""
        for k, weight in enumerate(self._weights):
            if weight.requires_grad and k not in self._hooks:
                self._hooks[k] = weight.register_post_accumulate_grad_hook(partial(self._on_gradient, k))  # type: ignore[no-untyped-call]
        self._counts, self._lacking, self._open = [0] * len(self._weights), {}, set()
        self._begun += 1
        if send is not None and not self._pause.is_paused(self._begun):
            self._send = send
            self._lacking = {i: sum(self._usual[k] > 0 for k in b.tensors) for i, b in enumerate(self._buckets)}

    def _on_gradient(self, k: int, _: Tensor) -> None:
        task = torch._C._current_graph_task_id()
        if task not in self._open:
            self._open.add(task)
            torch.autograd.Variable._execution_engine.queue_callback(partial(self._open.discard, task))
        self._counts[k] += 1
        if not self._lacking or self._counts[k] != self._usual[k]:
            return
        for index in self._buckets_of[k]:
            self._lacking[index] -= 1
            if not self._lacking[index]:
                self._send(index)

    def end(self) -> bool | None:
        """End a micro-batch. Returns whether it had a backward pass; None if one has broken off half-way."""
        self._grown = {k for k, count in enumerate(self._counts) if count > self._usual[k]}
        if not self._recent or self._recent[-1] is not self._counts:  # a job that ends calls this again
            self._recent.append(self._counts)
        self._usual = list(map(max, zip(*self._recent, strict=True)))
        self._lacking = {}
        return None if self._open else any(self._counts)

    def note_changes(self, changed: Sequence[int]) -> None:
        """Record the buckets that have ``changed`` after they were sent. Unless more backward passes than usual explain
        that, the script edits its gradients, and would make each bucket travel twice."""
        if not all(self._grown.intersection(self._buckets[index].tensors) for index in changed):
            self._pause.pause(self._begun)


Records = dict[str, list[Tensor | float]]
"""See `MicroBatches.record`."""


class JobOverlap(NamedTuple):
    """The hooks on a helper's weights, which outlast a job. They let it compute while its weights arrive and while its
    gradient leaves, and they scale the gradient of a part."""

    arrivals: WeightArrivals
    backward: BackwardWatch
    scale: GradientScale


class JobPass(NamedTuple):
    """One forward and backward pass of a job, over a micro-batch or a part of one. A part is either a `Cut`, or one of
    the `HelperJob.parts` that a helper with a smaller batch size has loaded."""

    micro_batch: int  # the main worker's index, which the job and its answer use
    own: int  # the index of the part among the helper's micro-batches
    follows: bool  # whether its gradient is added to those of other micro-batches
    is_first_part: bool
    is_last_part: bool
    place: int | None  # of the micro-batch in the job, if the pass counts
    has_queued: bool  # whether another pass is sure to follow
    ends_prelude: bool = False
    cut: Cut | None = None
    is_trial: bool = False  # whether it is one of the `Audit.cuts`, or their whole

    @property
    def counts(self) -> bool:
        return self.place is not None


def passes_of(
    job: HelperJob,
    preludes: list[list[int]],
    tried: list[Cut],
    course: Callable[[], JobCourse],
    claim: Callable[[int], None],
) -> Iterator[JobPass]:
    """Yield the passes of a ``job``: first its ``preludes``, then the cuts that are ``tried``, and then the passes that
    count.

    The job may grow meanwhile, so ``course`` returns its latest state. ``claim`` asks for more micro-batches, and takes
    the number of those that are done.
    """

    def parts_of(index: int, follows: bool, place: int | None, has_more: bool, ends: bool) -> Iterator[JobPass]:
        cut = job.cuts[index] if job.cuts else Cut(index)
        for part in range(job.parts):
            own, is_last = cut.micro_batch * job.parts + part, part == job.parts - 1
            flags = part == 0, is_last, place, has_more or not is_last, ends and is_last
            yield JobPass(index, own, follows, *flags, cut if cut.rows else None)

    for prelude in preludes:
        for k, index in enumerate(prelude):
            yield from parts_of(index, k > 0, None, has_more=True, ends=k == len(prelude) - 1)
    for cut in tried:
        for each in parts_of(cut.micro_batch, False, None, has_more=True, ends=True):
            yield each._replace(cut=cut, is_trial=True)
    place = 0
    while place < len((known := course()).extent.indices):
        if known.begin(place):
            claim(place)
        yield from parts_of(known.extent.indices[place], place > 0, place, known.has_more(place), ends=False)
        place += 1


class CutTrial:
    """The passes of an audit in which a helper computes a micro-batch both whole and in parts, and their results.

    The main worker's `Cutter` learns from the `results` whether the parts add up to the whole.

    Args:
        cuts: The parts to compute, from `Audit.cuts`.
        probe: Sketches the gradients, with dropout turned off and batch norm fixed.
        is_steady: Whether the model has neither of the two. The job's own pass over the micro-batch then serves as the
            whole, which saves a pass.
    """

    def __init__(self, cuts: list[Cut], probe: AuditProbe, is_steady: bool) -> None:
        whole = Cut(cuts[0].micro_batch)
        self.probe = probe
        self.cuts = cuts if is_steady else [whole, *cuts]
        """The passes that the trial adds to the job."""
        self.results: list[PassResult] = []
        """The result of the whole, and then those of the parts."""
        self._borrowed = whole if is_steady else None

    def mark(self, each: JobPass) -> JobPass:
        """Return a pass of the job. If it serves as the whole, it gets a `Cut`, so that its records are kept apart."""
        is_whole = each.counts and self._borrowed == Cut(each.micro_batch)
        return each._replace(cut=self._borrowed) if is_whole else each

    def end_pass(self, each: JobPass, has_backward: bool, part: StepPart, seconds: float) -> None:
        """Add the result of one of the trial's own passes."""
        assert each.cut is not None
        self.probe.end(has_backward)
        sketch = [number / each.cut.weight for number in self.probe.last_sketch]
        self.results.append(PassResult(sketch, part.take_records_of(each.micro_batch), seconds))

    def is_whole(self, each: JobPass) -> bool:
        """Whether `mark` has chosen this pass of the job to serve as the whole."""
        return self._borrowed is not None and each.cut == self._borrowed

    def add_whole(self, result: PassResult) -> None:
        """Add the ``result`` of the pass that `is_whole`."""
        self.results.insert(0, result)


class JobWork:
    """Follows a helper's script through the `passes` of one job, and sends the gradient and the report.

    The weights start to arrive when this object is made. The script's thread calls `begin_pass` and `end_pass` around
    each pass, and then `send_gradient`. It may instead call `close` at any time. The job may grow meanwhile: see
    `plan`.

    A job that measures the gradient error computes its first micro-batch twice, and sketches both gradients as an audit
    does. The first of these passes has the estimated weights, and all later ones have the true weights.

    Args:
        job: The job as the main worker has sent it.
        count: The number of micro-batches in its step, as this helper has loaded them.
        scale: The loss scale of this worker's ``GradScaler``, or 1.
        engine: Receives the weights, and sends the claims and the gradient.
        script: The training script.
        statistics: Tracks what each micro-batch adds to batch norm's statistics.
        overlap: The hooks on the weights.
        history: Tracks which passes were over parts, from job to job.
        answer: Gets exactly one `JobDone`, which names only micro-batches whose gradients were sent completely.
        needs_notice: See `JobCourse`.
    """

    def __init__(
        self,
        job: HelperJob,
        count: int,
        scale: float,
        engine: HelperEngine,
        script: Script,
        statistics: BatchNormMerger,
        overlap: JobOverlap,
        history: PartHistory,
        answer: Callable[[JobDone], None],
        needs_notice: bool = False,
    ) -> None:
        audit = Audit(job.seed, preludes=[job.indices[:1]]) if job.measures else job.audit
        self.is_closed = False
        self._job = job
        self._preludes = [] if audit is None else [[k for k in each if k in job.indices] for each in audit.preludes]
        self._sends = audit is None or audit.sends_gradient
        self._count = len(job.cuts) or count // job.parts  # of the indices that the job may get
        self._course = JobCourse(JobExtent(job.indices, job.is_open), needs_notice)
        self._is_first = True  # whether no pass has ended
        self._has_had_backward = False
        self._unsent: list[int] = []  # the buckets that are final unless the job grows
        self._engine = engine
        self._script = script
        self._weights = weights = script.weights
        self._statistics = statistics
        self._arrivals, self._backward, self._scale = overlap
        self._answer = answer
        self._now = engine.now
        probe = partial(AuditProbe, model=script.model, flat=weights, scale=scale)
        self._probe = None if audit is None else probe(audit._replace(cuts=[]))
        self._trial: CutTrial | None = None
        if audit is not None and audit.cuts:
            self._trial = CutTrial(audit.cuts, probe(audit._replace(has_dropout=False)), is_steady(script.model))
        self._history = history
        self._factor = (job.scale or 1.0) / scale  # for its gradient
        self._present: int | None = None  # the micro-batch that the script has
        self._failed: list[int] = []
        self._seconds: dict[int, float] = {}  # of each micro-batch that has counted
        self._skipped: dict[int, dict[str, range]] = {}  # those without a backward pass: where their records are
        self._recorded: dict[str, int] = {}  # the lengths of the records before the present pass
        self._timing = Timing({}, is_early=job.is_early and not job.measures)
        self._began = self._waited = 0.0  # of the present pass, and `WeightArrivals.waited` then
        self._is_sound = True
        start = partial(engine.begin, job, weights.tensors)
        self._runs_missed_hooks = False
        self._arrivals.begin(start, self._catch_up, self._await_weights, may_overlap=not weights.keeps_gradients)

    def passes(self) -> Iterator[JobPass]:
        """See `passes_of`."""
        trial = self._trial
        tried = [] if trial is None else trial.cuts
        for each in passes_of(self._job, self._preludes, tried, self._updated_course, self._claim):
            yield each if trial is None else trial.mark(each)

    def _claim(self, done: int) -> None:
        self._engine.claim(self._job, done, self._computed)

    def _updated_course(self) -> JobCourse:
        extent, known = self._engine.extent_of(self._job), self._course.extent.indices
        indices = extent.indices
        is_sound = len(set(indices)) == len(indices) and max(indices, default=0) < self._count
        agrees = all(new == old for new, old in zip(indices, known, strict=False))
        self._course.extend(extent if is_sound and agrees else JobExtent([]))
        return self._course

    @property
    def _computed(self) -> dict[int, float]:
        """See `Timing.computed`."""
        return {index: seconds for index, seconds in self._seconds.items() if index not in self._skipped}

    def expect_missed_hooks(self) -> None:
        """Until its first pass, the script runs the code of steps that it has missed. An estimate will not do for
        that."""
        self._runs_missed_hooks = self._job.is_early

    def _await_weights(self, buckets: int) -> bool:
        if not self._runs_missed_hooks:
            return self._engine.await_weights(buckets)
        self._runs_missed_hooks = False
        self._timing = self._timing._replace(is_early=False)
        if self._job.measures:  # there is no gradient error without an estimate
            self._probe = None
        return self._engine.replace_estimate()

    def _catch_up(self, buckets: int) -> None:
        if not self._engine.has_weights(buckets):
            self._weights.synchronize()

    def begin_pass(self, each: JobPass, records: Records) -> None:
        self._history.begin_pass(each.cut)
        if each.cut is not None:
            self._scale.begin(each.cut.weight)
        self._runs_missed_hooks = False
        if each.counts and not self._seconds:
            self._statistics.begin()
            # here, because the script may set the main worker's seed before each epoch or step
            seed_streams(derive(self._job.seed, *self._job.indices), devices_in(self._weights))
        may_be_final = self._sends and not each.has_queued and self._factor == 1
        self._unsent = []
        self._backward.begin(partial(self._send_early, each.place or 0) if may_be_final else None)
        self._recorded = {name: len(numbers) for name, numbers in records.items()}
        began = self._now()
        probe = self._trial.probe if self._trial is not None and each.is_trial else self._probe
        if probe is not None and each.is_first_part and not (self._job.measures and each.follows):
            probe.begin(each.micro_batch, is_first=not each.follows)
        self._began = self._now()
        self._note_delay(self._began - began)
        self._waited = self._arrivals.waited
        self._present = each.micro_batch

    def _send_early(self, place: int, bucket: int) -> None:
        """Send a ``bucket`` that the micro-batch at this ``place`` has completed, once that is known to be the last."""
        self._unsent.append(bucket)
        if not self._updated_course().is_last(place):
            return
        for index in self._unsent:
            self._engine.send_early(index, self._weights.gradients_of(self._engine.buckets[index].tensors))
        self._unsent = []

    def end_pass(self, each: JobPass, part: StepPart) -> None:
        self._present, records = None, part.records
        self._history.end_pass()
        self._scale.end()
        has_backward = self._backward.end()  # None: it has broken off
        self._weights.synchronize()
        ended = self._now()
        seconds = self._time_pass(ended, self._is_first)
        self._is_first = False
        self._has_had_backward |= has_backward is not False
        if not has_backward:
            self._failed.append(each.micro_batch)
            self._is_sound &= self._job.parts == 1  # the other parts cannot be taken out of the gradient
        if self._trial is not None and each.is_trial:
            self._trial.end_pass(each, bool(has_backward), part, seconds)
        elif self._probe is not None and each.is_last_part:
            # A script may set its gradients itself.
            sets_gradients = has_backward is False and not self._has_had_backward and self._weights.has_gradients()
            self._probe.end(has_backward or sets_gradients)
            if self._trial is not None and self._trial.is_whole(each):
                sketch = self._probe.last_sketch if has_backward else []
                self._trial.add_whole(PassResult(sketch, part.take_records_of(each.micro_batch), seconds))
        if each.ends_prelude:  # nothing stays of it but the probe's sketches
            self._weights.zero_grad(set_to_none=not self._weights.keeps_gradients)
            records.clear()
            if self._job.measures:
                self._is_sound &= self._engine.follow_step(self._weights.tensors)
        self._note_delay(self._now() - ended + (0.0 if each.counts else seconds))
        if not each.counts:
            return
        self._is_sound &= has_backward is not None
        self._seconds[each.micro_batch] = self._seconds.get(each.micro_batch, 0.0) + seconds
        if each.is_last_part:
            self._statistics.note(each.micro_batch)
        if not has_backward:
            places = {name: range(self._recorded.get(name, 0), len(numbers)) for name, numbers in records.items()}
            self._skipped[each.micro_batch] = places

    def _note_delay(self, seconds: float) -> None:
        """Record work that a job without a probe does not have."""
        if self._probe is not None:
            self._timing = self._timing._replace(waited=self._timing.waited + seconds)

    def _time_pass(self, ended: float, is_first: bool) -> float:
        """The seconds for which the present pass has computed. The shares of them that a transfer can hide are
        recorded."""
        arrivals = self._arrivals
        seconds = max(INSTANT, ended - self._began - (arrivals.waited - self._waited))

        def share(span: float) -> float:
            return min(max(0.0, span / seconds), 1.0) / self._job.parts

        if is_first:
            self._timing = self._timing._replace(forward=share(arrivals.last_wait - self._began + self._waited))
            self._is_sound &= arrivals.end()
        self._timing = self._timing._replace(backward=share(ended - (self._engine.first_sent or ended)))
        return seconds

    def send_gradient(self, records: Records) -> None:
        """After the last pass, send what has not left yet, and the answer."""
        weights, began = self._weights, self._now()
        sets_gradients_itself = len(self._skipped) == len(self._seconds) and weights.has_gradients()
        if sets_gradients_itself and self._is_sound:
            self._skipped.clear()
            self._failed.clear()
        has_overflowed = self._factor != 1 and not weights.has_finite_gradients()  # its own scaler will mend that
        if has_overflowed or not (self._is_sound and weights.has_gradients()):
            self.close()
            return
        if self._factor != 1:
            with torch.no_grad():
                torch._foreach_mul_([p.grad for p in weights.tensors if p.grad is not None], self._factor)
        if self._sends:
            with self._script.driving():
                sent_again = self._engine.send_rest(weights.gradients_of(range(len(weights.tensors))))
            self._backward.note_changes(sent_again)
        counted = {name: self._counted(name, numbers) for name, numbers in records.items()}
        computed = self._computed
        timing = self._timing._replace(
            computed=computed,
            waited=self._timing.waited + self._arrivals.waited,
            failed=tuple(self._failed),
            coding=self._now() - began,
        )
        absent = [k for k, p in enumerate(weights.tensors) if p.grad is None]
        traces = {index: trace for index, trace in self._statistics.packed().items() if index in computed}
        tried = [] if self._trial is None else self._trial.results
        finding = None if self._probe is None else self._probe.finding()._replace(parts=tried)
        if finding is not None and self._job.measures:
            sketches = [sketch for run in finding.runs for sketch in run.values()]
            timing = timing._replace(gradient_error=gradient_error_between(*sketches) if len(sketches) == 2 else None)
            finding = None
        self._end(JobDone(self._job.number, timing, absent, counted, traces, frozen_in(weights), finding))

    def _counted(self, name: str, numbers: list[Tensor | float]) -> list[float]:
        """The ``numbers`` that were recorded as ``name``, without those of micro-batches that the main worker will
        repeat."""
        skipped = {k for places in self._skipped.values() for k in places.get(name, ())}
        return [float(number) for k, number in enumerate(numbers) if k not in skipped]

    def give_up(self, error: Exception) -> bool:
        """Give the job up after an ``error`` that the script has caught, if a lack of memory or a part may explain it.

        Returns:
            True if the script may go on. Otherwise the job is unchanged, and the script must raise the error.
        """
        history, lacks_memory = self._history, isinstance(error, RuntimeError) and is_out_of_memory(error)
        if not (lacks_memory or history.is_on_part or history.follows_part):
            return False
        self._timing = self._timing._replace(
            has_failed_on_part=history.is_on_part and not lacks_memory,
            has_failed_after_part=history.shows_carried_state(error),
        )
        if self._present is not None:
            self._failed.append(self._present)
        self._present = None
        self.close()
        self._weights.zero_grad(set_to_none=not self._weights.keeps_gradients)
        return True

    def close(self) -> None:
        """Give the job up, unless it has ended."""
        failed = self._failed if self._present is None else [*self._failed, self._present]
        is_broken_off = self._present is not None
        if is_broken_off and self._job.audit is not None:  # a pass that counts may have been left for any reason
            self._timing = self._timing._replace(has_failed_on_part=self._history.is_on_part)
        timing = self._timing._replace(computed={}, failed=tuple(failed), is_broken_off=is_broken_off)
        self._end(JobDone(self._job.number, timing))

    def _end(self, done: JobDone) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self._runs_missed_hooks = False
        if self._probe is not None:
            self._probe.close()
        if self._trial is not None:
            self._trial.probe.close()
        self._scale.end()
        self._backward.end()
        self._arrivals.end()
        self._answer(done)
