"""A helper's loop. Read `HelperLoop.job`, which is one job from the request for it to the script's code after the step.

A helper's script may also go through a step that the run has no use for, which is called a *rehearsal*: it computes one
micro-batch, and sends nothing. That is needed because a script may wait for all workers inside a step, by files or
sockets of its own. Its main worker then gives out no job, and without one a helper would never get there. So a helper
rehearses a step at which the main worker stands still for long. It also rehearses if its script might fail after a pass
without any step.
"""

from contextlib import closing, suppress
from functools import partial
from typing import Any

import torch

from ...core.tree import copy_of
from ...runtime.protocol.accounts.jobs import HelperJob, Timing
from ...runtime.protocol.accounts.minibatches import Lease, Opening
from ...runtime.protocol.accounts.requests import Assignment
from ...runtime.protocol.wire.frames import JobDone
from ..worker.helping import HelperEngine
from ..worker.participant import SharingParticipant
from .arrivals import AfterStep, WeightArrivals
from .cuts import GradientScale
from .evaluation import make_calls
from .interface import JobData, JobDeclined, LoopSettings, Script
from .job import BackwardWatch, JobOverlap, JobWork
from .micro_batches import MicroPass, PartHistory, StepLoop, StepPart, in_order, nothing
from .packing import CannotTravel
from .state import BatchNormMerger, StateWatch

STANDSTILL = 10.0
"""Seconds without a step of the run, after which its main worker may be waiting for a helper."""


def rehearsal(opening: Opening, index: int) -> HelperJob:
    """Return a job that rehearses the step with this ``index`` in the pass of ``opening``."""
    return HelperJob(0, Lease(*opening.key, index), opening.first + index + 1, [0])


class Rehearsals:
    """Decides when a helper rehearses a step. The script's thread calls `job` with each answer of the host. No step is
    rehearsed twice.

    Args:
        in_any_step: Whether the script may wait for other workers in any step. Otherwise a helper rehearses only in a
            pass in which it has had no job.
    """

    def __init__(self, in_any_step: bool) -> None:
        self._in_any_step = in_any_step
        self._last: Lease | None = None  # of its last job
        self._watched: Lease | None = None  # the first step that the run lacks
        self._since = 0.0

    def job(self, opening: Opening, answer: Assignment, now: float) -> HelperJob | None:
        """What the helper computes after this ``answer`` of its host, in the pass of ``opening``."""
        job = answer.job or self._rehearsal(opening, answer, now)
        if job is not None:
            self._last = job.lease
        return job

    def _rehearsal(self, opening: Opening, answer: Assignment, now: float) -> HelperJob | None:
        front = answer.bulletin.front
        index = front.minibatch + 1 if front is not None and front.key == opening.key else 0
        step = Lease(*opening.key, index)
        if step != self._watched or not answer.is_led:
            self._watched = step
            self._since = now
        if now < self._since + STANDSTILL:
            return None
        if self._last is not None and self._last.key == opening.key:
            may_repeat = self._in_any_step and opening.length is not None  # a stream would be read again
            if not may_repeat or self._last.minibatch >= index:
                return None
        return rehearsal(opening, index)


class HelperLoop:
    """Runs a helper's jobs in the script's thread, and keeps what it learns about the script from one job to the next.

    However the script leaves a job, the main worker gets exactly one `JobDone` for it, or learns that the helper has
    left.

    Args:
        participant: Gives access to the worker, and to the engine that sends and receives its messages.
        script: The training script.
        settings: What the script or its library has said about its loop.
        state: Watches for state that micro-batches change.
    """

    def __init__(
        self, participant: SharingParticipant, script: Script, settings: LoopSettings, state: StateWatch
    ) -> None:
        weights, buckets = script.weights.tensors, participant.packers.buckets
        self._participant = participant
        self._script = script
        self._settings = settings
        self._state = state  # to which only integrations report here
        self._statistics = BatchNormMerger(script.model)
        self._position = 0  # of its last job
        self._history = PartHistory()
        self._asked: tuple[Opening, int] | None = None  # the pass of its last request, and the micro-batches of a step
        self._overlap = JobOverlap(
            WeightArrivals(script.model, weights, buckets.last_of, participant.worker.now),
            BackwardWatch(weights, buckets),
            GradientScale(weights),
        )
        self.after_step = AfterStep(weights, script.optimizers, self._follow_step, partial(script.warn, "no state"))

    def job(self, data: JobData, count: int) -> StepLoop:
        """Ask for a job and go through it. `script.micro_batches` explains what the generator yields. It ends without a
        step if there is no further job, or if the helper gives the job back.

        Args:
            data: The data of the pass that the script is in.
            count: The number of micro-batches in a step of this helper's own loader.
        """
        participant, weights = self._participant, self._script.weights

        if self._settings.before_job is not None and data.has_more():
            self._settings.before_job()
        data.prepare()
        if (job := self._ask(data, count)) is None:
            data.close()
            return
        try:
            micro_batches = data.micro_batches_of(job)
        except JobDeclined as declined:
            participant.decline(job, declined.problem)
            return
        weights.zero_grad(set_to_none=not weights.keeps_gradients)
        scale = self._take_scale(job)

        # Nobody needs the gradient of a rehearsal, or that of a job whose connection is lost.
        if not job.number or (engine := participant.helping) is None:
            data.share.strays += 1
            yield StepPart(copy_of(micro_batches), is_shared=True, takes_step=False)
            yield from in_order(job.indices)
            return

        # The weights arrive during the first forward pass, and the gradient leaves during the last backward pass.
        # In between, the helper claims further micro-batches.
        answer = partial(self._answer, engine, is_audit=job.audit is not None)
        parts = engine, self._script, self._statistics, self._overlap, self._history
        work = JobWork(job, len(micro_batches), scale, *parts, answer, self._settings.needs_notice)
        if job.position > self._position + 1:
            work.expect_missed_hooks()
        self._position = job.position
        part = StepPart(micro_batches, is_shared=True, takes_step=False, abandon=work.close)
        part.is_cut = bool(job.cuts)
        try:
            yield part
            for each in work.passes():
                begin = partial(work.begin_pass, each, part.records)
                yield MicroPass(
                    each.own, each.has_queued, each.counts, begin, nothing, work.give_up, each.cut, each.micro_batch
                )
                if work.is_closed:  # the script has failed, and the main worker computes the rest
                    break
                work.end_pass(each, part)
            else:
                work.send_gradient(part.records)
        finally:
            work.close()
            data.share.minibatches += part.taken / len(micro_batches)
            data.share.audited += (part.taken if job.is_duplicate else part.audited + part.missing) / len(micro_batches)

        # Only the main worker's optimizer steps. Here `Replica.step` changes no weight, and resumes this generator.
        # If the script then reads a weight, `AfterStep` makes it wait for the main worker's weight delta.
        with closing(self.after_step):
            while True:
                yield None
                self.after_step.begin()

    def _ask(self, data: JobData, count: int) -> HelperJob | None:
        """Wait for the next job of the pass. At its end, return a rehearsal if the script needs a step, and otherwise
        None."""
        participant = self._participant
        if participant.worker.left:
            return None
        self._asked = data.opening, count
        job = self._next_job(data.opening, count)
        is_pass_over = job is None and participant.is_to_help
        return rehearsal(data.opening, 0) if is_pass_over and data.take_need_for_step() else job

    def _next_job(self, opening: Opening, count: int, patience: float | None = None) -> HelperJob | None:
        """Wait for a job of a step, and compute any jobs of evaluations meanwhile. `SharingParticipant.ask_job`
        explains the ``patience``."""
        while job := self._script.follow(partial(self._participant.ask_job, opening, count, patience)):
            if not job.is_evaluation:
                return job
            self._evaluate(job)
        return None

    def linger(self) -> None:
        """After a pass, compute the jobs of the main worker's evaluation until that goes on. The main worker's script
        may itself be waiting for this one, so the wait ends after `STANDSTILL` seconds without a job."""
        self.after_step.await_weights()
        self.after_step.close()
        if self._asked is not None and self._participant.is_to_help:
            self._next_job(*self._asked, patience=STANDSTILL)

    def _evaluate(self, job: HelperJob) -> None:
        """Make the calls of an evaluation's ``job`` with the exact weights, and send the results. After a failure it
        sends none."""
        if (engine := self._participant.helping) is None:
            return
        script, done = self._script, JobDone(job.number, Timing({}))
        torch.autograd.graph.increment_version(script.weights.tensors)  # as an optimizer's step does
        engine.begin(job, script.weights.tensors)
        try:
            if engine.await_weights(len(engine.buckets)):
                with suppress(CannotTravel, torch.OutOfMemoryError):
                    done.results = make_calls(job.packed, script.model, self._settings.evaluators, self._state)
        finally:
            self._answer(engine, done)

    def _take_scale(self, job: HelperJob) -> float:
        """Give the script's ``GradScaler`` the main worker's loss scale. Returns the scale that the script's gradients
        will have."""
        scaler: Any = self._settings.scaler
        if job.scale is not None and scaler is not None:
            scaler.load_state_dict(scaler.state_dict() | {"scale": job.scale})
        return self._settings.scale or 1.0

    def note_error(self, error: BaseException) -> None:
        """Record that an ``error`` ends the script, and send the report that `_answer` has held back for it, if any."""
        if (engine := self._participant.helping) is not None:
            engine.send_held(has_failed_after_part=self._history.shows_carried_state(error))

    def _answer(self, engine: HelperEngine, done: JobDone, is_audit: bool = False) -> None:
        """End the present job, and report it to the main worker."""
        # An error closes the script's loop before `note_error` learns which one it is. If that matters, the report
        # waits until then, or until the next request for a job. No step waits for an audit.
        holds = is_audit and done.timing.is_broken_off and self._history.is_whole_after_part
        done.advancing = self._state.advancing[:200]
        done.read = self.after_step.take_read()
        with self._participant.worker.lock:
            self._participant.end_job(engine, done, holds)
            self._script.end_job()

    def _follow_step(self) -> None:
        """Wait for the main worker's optimizer step, and write the new weights into the script's model."""
        if (engine := self._participant.helping) is not None:
            engine.follow_step(self._script.weights.tensors)
        self._script.end_job()
