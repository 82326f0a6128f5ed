"""The main worker's loop. Read `LeaderLoop.step`, which is one shared step from its micro-batches to its weight
delta."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial
from typing import Any

from ..._base.switches import Wish
from ...core.tiles import Bits
from ...errors import LinkLost, MustRestart, RunRefused
from ...runtime.protocol.accounts.jobs import FIRST_EVALUATION, Cut, HelperJob, JobExtent
from ...runtime.protocol.accounts.minibatches import Lease
from ...runtime.protocol.wire import frames as f
from ..auditor import OF_SCRIPT, Auditor, DifferenceCause
from ..bookkeeping import FAULTS, Ends
from ..dealer import Add, Compute, Dealer, Wait
from ..planner import CloseJobs, Deal, DealAhead
from ..worker.leading import LeaderEngine
from ..worker.participant import SharingParticipant
from .auditing import AuditProbe, FindingsKeeper, frozen_in
from .cuts import GradientScale
from .cutter import CutStep, Cutter
from .evaluation import DividedEvaluation, EvaluationJobs
from .inputs import EarlyJobSender, JobInputs
from .interface import LoopSettings, OwnStep, Script
from .micro_batches import MicroPass, PartHistory, StepLoop, StepPart, sizes_of
from .packing import half_of
from .state import BatchNormMerger, StateWatch

STRAY_BACKWARD = "the script or its optimizer computes another gradient after them, perhaps from a part"
FAILS_AFTER_PART = (
    "the script's micro-batches depend on each other: one has failed after a smaller one",
    OF_SCRIPT[DifferenceCause.ORDER][1],
)
FIRST_NEEDED = "the script prepares something in the first one"


class LeaderLoop:
    """Runs the main worker's shared steps. It owns the `Dealer`, and carries out its decisions in the script's thread.

    When the micro-batches of a `step` have ended, the model's gradients include each of them exactly once, unless the
    connection was lost and the step is void.

    Args:
        participant: Gives access to the worker, and to the engine that sends and receives its messages.
        script: The training script.
        settings: What the script or its library has said about its loop.
        state: Watches for state that micro-batches change.
        is_forced: Whether the user has explicitly asked for shared steps.
        ahead: Whether helpers are to work one step ahead.
        may_send: Whether jobs may carry training data. Otherwise helpers load their own.
    """

    def __init__(
        self,
        participant: SharingParticipant,
        script: Script,
        settings: LoopSettings,
        state: StateWatch,
        is_forced: bool,
        ahead: Wish,
        may_send: bool,
    ) -> None:
        terms = participant.worker.terms
        self._auditor = Auditor(script.weights.names, terms.is_exact, earlier=terms.step)
        self._findings = FindingsKeeper(self._auditor, script, participant.worker.node.step)
        self.dealer = Dealer(participant.codings, is_forced, self._auditor, ahead)
        self._inputs = JobInputs(self.dealer, script, may_send)
        self._cutter = Cutter(self.dealer, script, terms.is_exact)
        self._scale = GradientScale(script.weights.tensors)
        self._early = EarlyJobSender(self.dealer, self._inputs, self._cutter, script)
        self._publish = partial(_publish, self.dealer, script, participant)
        self._evaluation_jobs = EvaluationJobs(participant, script, self.dealer, self._publish)
        self._participant = participant
        self._worker = participant.worker
        self._script = script
        self._settings = settings
        self._weights = script.weights
        self._statistics = BatchNormMerger(script.model)
        self._state = state
        self._evaluations = 0  # `Script.evaluations` at the last step
        self._history = PartHistory()
        # of the present step:
        self._micro_batches: list[Any] = []
        self._sizes: list[float] = []  # of those micro-batches
        self._cut: CutStep | None = None
        self._engine: LeaderEngine | None = None  # from the first deal on
        self._probe: AuditProbe | None = None  # if it is audited
        self._probed: set[int] = set()  # the micro-batches that helpers then have

    def step(self, own: OwnStep, lease: Lease) -> StepLoop:
        """Go through one shared step, which the worker has loaded as ``own`` under this ``lease``. `micro_batches`
        explains what the generator yields."""
        dealer, worker, script = self.dealer, self._worker, self._script
        scale = self._settings.scale
        self._engine = None
        self._evaluation_jobs.note_lease(lease)
        self._auditor.begin_step(worker.node.step)

        # Pack the micro-batches before the script can change them. A newcomer can wait for the next step.
        has_jobs = (bool(dealer.helpers) or not dealer.step) and not self._auditor.is_script_ruled_out
        if has_jobs:
            self._inputs.begin(own.micro_batches, own.reload)
        dealer.allow_jobs(has_jobs and self._settings.may_deal)
        self._begin(own, may_look_ahead=has_jobs)
        part = StepPart(own.micro_batches, is_shared=True, abandon=self._close_probe)
        part.is_cut = self._cut is not None
        try:
            yield part

            # Until here the script may have edited its weights, which early jobs do not have.
            with script.driving():
                self._check_early_jobs(scale)
            accepted: dict[int, f.JobDone] = {}  # by helper
            last = None  # of its own micro-batches
            own_norm = cache(self._weights.grad_norm)
            job = partial(self._job, lease, len(own.micro_batches), scale)
            while True:
                with script.driving():
                    self.take_news()
                    dealer.allow_jobs(has_jobs and self._settings.may_deal)
                    match action := dealer.next(worker.now()):
                        case Deal():
                            self._give_out(action, job)
                        case DealAhead():
                            self._give_out_early(action, job)
                        case CloseJobs(extents):
                            self._close_jobs(extents)
                        case Wait(until):
                            with worker.reporter.waiting():
                                self._participant.await_news(until)
                        case Add(helper):
                            accepted |= self._accept(helper, part, own_norm)
                        case None:
                            break
                if isinstance(action, Compute):
                    last = self._cut_at(action.micro_batch).micro_batch
                    yield from self._compute(action.micro_batch, part)
            yield from self._join_records(part)
            with script.driving():
                self._add_gradients(accepted)
                self._end_audit()
                dealer.end(worker.now())
            if self._state.needs_last and last != len(own.micro_batches) - 1:
                script.report_wrong_value(self._state.missed_last())

            # The script clips the gradient, and its optimizer steps in `Replica.step`. At the end of that call,
            # `SharedSteps.after_step` resumes this generator, which publishes the weight delta.
            while True:
                yield None
                if part.is_cut and self._scale.has_seen_stray:
                    self._cutter.undo(STRAY_BACKWARD)
                self.publish_if_due()
        finally:
            self._close_probe()
            self._scale.end()
            self._micro_batches = []
            own.share.audited += part.missing / len(own.micro_batches)
            own.share.minibatches += part.taken / len(own.micro_batches) - 1  # the lease has counted as a whole

    # before a step

    def notice(self) -> str:
        """Return a line for the terminal about the run's speed and result, or "" if there is no news."""
        self.take_news()
        worker = self._worker
        return self.dealer.notice(worker.now(), worker.status.minibatches_left, self._script.lapse)

    def _begin(self, own: OwnStep, may_look_ahead: bool) -> None:
        """Begin the dealer's step: decide which micro-batches the main worker keeps and whether they are cut, and load
        the following step if helpers may work ahead."""
        dealer, settings, now = self.dealer, self._settings, self._worker.now
        began, sizes, cut_early = now(), sizes_of(own.micro_batches), self._early.cut
        keeps_last = settings.keeps_last or dealer.lag.wish == "never"
        if self._state.needs_last and not keeps_last:
            keeps_last = True
            self._script.warn("keeps last", self._state.keeps_last())
        # The main worker has a part of a step's only micro-batch in any case.
        ends = Ends(settings.first if len(sizes) > 1 else "free", keeps_last, settings.needs_notice)
        self._cutter.obstacle = self._against_cuts(ends)
        self._cutter.is_paused = self._worker.node.step < self._findings.uncut_until
        following = self._early.prepare(own.micro_batches, partial(self._peek, own) if may_look_ahead else None)
        loading = own.loading + (now() - began if following else 0.0)
        self._micro_batches, self._sizes = own.micro_batches, sizes
        self._cut = cut_early if dealer.has_early_jobs(ends) else self._cutter.cut(own.micro_batches, sizes)
        dealer.begin(sizes if self._cut is None else self._cut.plan.sizes, now(), loading, ends, following, sizes)
        if self._cut is not None:
            self._statistics.begin()
        if self._evaluations != self._script.evaluations:
            self._evaluations = self._script.evaluations
            if not dealer.early_helpers:  # or the audit would cost those their lead too
                self._auditor.note_evaluation()

    def _peek(self, own: OwnStep) -> tuple[Any, Lease] | None:
        """Load the following step for early jobs, as `OwnStep.peek` does.

        If evaluations are divided, the last step of a pass is not given out early. A helper that had computed it would
        wait for its weight delta, and so miss an evaluation that comes before that.
        """
        loaded, opening = own.peek(), self._worker.book.current_pass
        is_last = loaded and opening and loaded[1].minibatch + 1 in (opening.length, opening.limit)
        return None if is_last and self._evaluation_jobs.has_given else loaded

    def _against_cuts(self, ends: Ends) -> str:
        """Return the reason why the script's micro-batches must not be cut, or "" if there is none."""
        if self._state.needs_last:
            return self._state.reads_overwritten()
        return STRAY_BACKWARD if self._scale.has_seen_stray else FIRST_NEEDED if ends.first == "needed" else ""

    def take_news(self) -> None:
        """Process the frames that have arrived about helpers: who has joined or left, and which jobs have ended."""
        host, dealer = self._worker.host, self.dealer
        while host.news:
            frame, arrival = host.news.popleft()
            match frame:
                case f.HelperJoined(helper, is_near, parts, has_other_data):
                    dealer.join(helper, is_near, max(1, parts), has_other_data)
                case f.HelperLeft(helper):
                    dealer.leave(helper)
                case f.JobDropped(helper, number) if number >= FIRST_EVALUATION:
                    self._evaluation_jobs.deliver(helper, number, [])
                case f.JobDone() if frame.number >= FIRST_EVALUATION:
                    dealer.helpers.note_read(frame.worker, frame.read, dealer.step)
                    self._evaluation_jobs.deliver(frame.worker, frame.number, frame.results)
                case f.JobDropped(helper, step):
                    dealer.report(helper, step, None, arrival)
                case f.JobDone():
                    self._take_answer(frame, arrival)

    def _take_answer(self, frame: f.JobDone, arrival: float) -> None:
        """Pass a helper's report on a job to all that learn from it. The engine keeps it if the gradient may still
        count."""
        helper, timing, engine = frame.worker, frame.timing, self._participant.leading
        if engine is not None:
            timing = timing._replace(main_in=engine.transit(helper))
        self.dealer.helpers.note_read(helper, frame.read, self.dealer.step)
        self._state.note(frame.advancing)
        self._heed_state()
        is_needed = self.dealer.report(helper, frame.number, timing, arrival, frame.finding)
        if is_needed and engine is not None:
            engine.answers[frame.number, helper] = frame
        self._cutter.judge(frame.number, frame.finding)
        if timing.has_failed_on_part:
            self._cutter.note_failure(frame.number)
        if timing.has_failed_after_part:
            self._auditor.rule_out_script(*FAILS_AFTER_PART)
        if frame.problem is not None:
            self._inputs.examine(helper, frame.number, frame.problem)

    # jobs

    def _check_early_jobs(self, scale: float | None) -> None:
        """Drop the early jobs of this step if the weights or the loss ``scale`` are not what they expected."""
        dealer = self.dealer
        if dealer.early_helpers or dealer.has_following:
            self._early.check(self._engine_for(dealer.early_helpers), scale)

    def _job(self, lease: Lease, count: int, scale: float | None, engine: LeaderEngine) -> HelperJob:
        """Return a job with the fields that all jobs of the present step have in common. The step has ``count``
        micro-batches."""
        dealer = self.dealer
        job = HelperJob(dealer.step, lease, self._script.position, [], engine.version, dealer.coding.gradient, scale)
        return job._replace(
            cuts=[] if self._cut is None else self._cut.plan.cuts,
            micro_batches=count,
            is_from_cpu=all(p.is_cpu for p in self._weights.tensors),
            half=self._half,
        )

    @cached_property
    def _half(self) -> Any:
        """The name of the model's 16-bit dtype, for `HelperJob.half`. It is None in an exact run, which converts
        nothing."""
        half = None if self._worker.terms.is_exact else half_of(self._script.model)
        return None if half is None else str(half).removeprefix("torch.")

    def _give_out(self, deal: Deal, job_at: Callable[[LeaderEngine], HelperJob]) -> None:
        """Send the jobs of a ``deal``, and begin the main worker's side of an audit if they have one. Without a
        connection, the jobs are reported as lost. ``job_at`` returns their common fields."""
        dealer = self.dealer
        if (engine := self._engine_for(list(deal.jobs))) is None:
            for helper in deal.jobs:
                dealer.report(helper, dealer.step, None, self._worker.now())
            return
        common = job_at(engine)._replace(is_duplicate=deal.are_duplicates)
        jobs: dict[int, HelperJob] = {}
        for helper, (indices, is_open) in deal.jobs.items():
            parts = dealer.helpers[helper].audits.parts
            if (audit := deal.audits.get(helper)) is not None and not jobs:  # one helper is enough to try parts
                audit = self._cutter.add_trial(audit, helper, self._micro_batches, self._sizes, min(indices))
            job = common._replace(indices=indices, is_open=is_open, audit=audit, parts=parts)
            jobs[helper] = self._inputs.complete(job, helper)
        engine.give_out(jobs, self._inputs.packed)
        if audit := next((job.audit for job in jobs.values() if job.audit), None):
            self._probe = AuditProbe(audit._replace(cuts=[]), self._script.model, self._weights, common.scale or 1.0)
            self._probed = {index for job in jobs.values() for index in job.indices}
            self._state.renew()

    def _give_out_early(self, deal: DealAhead, job_at: Callable[[LeaderEngine], HelperJob]) -> None:
        """Like `_give_out`, for the early jobs of the following step."""
        if (engine := self._engine_for(list(deal.jobs))) is not None:
            self._early.give_out(deal, job_at(engine), engine)
            return
        for helper in deal.jobs:
            self.dealer.report(helper, self.dealer.step + 1, None, self._worker.now())

    def _close_jobs(self, extents: Mapping[int, JobExtent]) -> None:
        """Send each helper the final list of its job's micro-batches."""
        if (engine := self._open_engine) is not None:
            for helper, extent in extents.items():
                engine.extend(helper, self.dealer.step, extent)

    def _engine_for(self, helpers: Sequence[int]) -> LeaderEngine | None:
        """Return the engine, after publishing the present weights for these ``helpers`` if this step has not done so
        yet. None if the host has not let the worker lead, or the connection is lost."""
        if self._engine is None:
            with self._worker.reporter.waiting():
                self._lead(helpers)
        return self._open_engine

    @property
    def _open_engine(self) -> LeaderEngine | None:
        """The engine of the present step. None before the step's first job, and after the connection is lost."""
        return None if self._engine is None or self._engine.is_closed else self._engine

    def _lead(self, helpers: Sequence[int]) -> None:
        """Prepare the engine for this step's jobs. The first time, ask the host to let this worker own the model.

        If the weights have changed since the last weight delta, by a step or by an edit, publish another one now.
        """
        participant = self._participant
        self._script.settle()
        if participant.leading is None:
            self._script.change_engine(partial(participant.lead, self._statistics.saved))
        if (engine := participant.leading) is None:
            return
        # A step with a learning rate of 0 needs its weight delta too, since a helper's script may wait for that.
        if self._worker.reporter.unsent or not engine.has_published(self._weights.tensors):
            has_published_steps = engine.bits is not None and not self._worker.reporter.unsent
            if has_published_steps:
                self._script.note_edit()
            self._publish(engine, [*{*helpers, *self.dealer.audience()}])
        self._engine = engine
        engine.answer_claim = partial(_answer_claim, self.dealer, engine.now)
        engine.begin_step(self.dealer.step)
        if self._cut is None:
            self._statistics.begin()

    # its own micro-batches

    def _cut_at(self, index: int) -> Cut:
        """Return the micro-batch or the part that the dealer knows by this ``index``."""
        return Cut(index) if self._cut is None else self._cut.plan.cuts[index]

    def _compute(self, index: int, part: StepPart) -> StepLoop:
        """Let the script compute the micro-batch or the part with the dealer's ``index``."""
        cut, began = self._cut_at(index), self._worker.now()
        self._history.begin_pass(cut)
        begin, end = partial(self._begin_micro_batch, index, part), self._end_micro_batch
        yield MicroPass(
            cut.micro_batch, self.dealer.has_queued, True, begin, end, None, cut if cut.rows else None, index
        )
        self._history.end_pass()
        self._note_computed(index)
        self._cutter.note_pass(*self.dealer.sizes_of(index, cut.micro_batch), self._worker.now() - began)
        self._end_micro_batch()

    def _join_records(self, part: StepPart) -> StepLoop:
        """Combine what the parts of each cut micro-batch have recorded. If no audit has shown how, the script computes
        the whole micro-batch once more, with its gradient scaled to zero."""
        for index in [] if self._cut is None else self._cutter.join_records(self._cut, part):
            whole, begin = Cut(index, fraction=0.0, weight=0.0), partial(self._scale.begin, 0.0)
            yield MicroPass(index, has_queued=False, begin=begin, end=self._scale.end, cut=whole, part=index)
            self._scale.end()
            part.add_whole(index, part.take_records_of(index))

    def _begin_micro_batch(self, index: int, part: StepPart) -> None:
        """Right before the script's code for a micro-batch, set the weight of a part, and start watching for an
        audit."""
        if self._cutter.is_in_use:
            self._scale.begin(self._cut_at(index).weight)
        if self._engine is None:
            return
        # A step's last one may run what a script does once for each step.
        if self.dealer.has_queued or not (part.taken and self._settings.keeps_last):
            self._state.before()
        if self._probe is not None and index in self._probed:
            self._probe.begin(index, is_first=not part.taken)

    def _end_micro_batch(self) -> None:
        """Stop what `_begin_micro_batch` has started. It may be called twice."""
        self._scale.end()
        self._state.after()
        self._heed_state()
        if self._probe is not None:
            self._probe.end()

    def _heed_state(self) -> None:
        """Stop the helpers if the script has state that each micro-batch advances."""
        if self._state.advancing:
            self._auditor.rule_out_script(*self._state.finding)

    def _end_audit(self) -> None:
        """Give the auditor the main worker's result, if this step was audited."""
        if self._probe is not None and self._engine is not None:
            bits = self._engine.bits or Bits.DENSE
            self._auditor.add_own(self.dealer.step, self._probe.finding(), bits, not self._state.has_suspects)
        self._close_probe()

    def _note_computed(self, index: int) -> None:
        """After a micro-batch, wait for the device, and record its batch norm statistics and whether messages disturbed
        it."""
        if self.dealer.helpers:
            self._weights.synchronize()  # so that the dealer times what the device has done
        if self._engine is not None or self._cut is not None:
            self._statistics.note(index)
        if self._engine is not None:
            self.dealer.note_piece(self._engine.last_piece)

    def _close_probe(self) -> None:
        if self._probe is not None:
            self._probe.close()
        self._probe = None

    # the helpers' gradients

    def _accept(self, helper: int, part: StepPart, own_norm: Callable[[], float]) -> dict[int, f.JobDone]:
        """Check a ``helper``'s complete gradient. If it counts, take over the job's records and batch norm statistics.

        Returns:
            The helper's report under its number if the gradient counts, and otherwise an empty dictionary.
        """
        dealer, engine = self.dealer, self._engine
        frame = None if engine is None else engine.answers.pop((dealer.step, helper), None)
        if engine is None or frame is None:
            dealer.take_back(helper)  # the connection was lost meanwhile
            return {}
        if not self._auditor.check_frozen(helper, frozen_in(self._weights), frame.frozen):
            dealer.distrust(helper)
            return {}
        is_sound = not engine.is_closed and self._statistics.are_sound(frame.statistics)
        with self._worker.reporter.waiting():
            is_accepted = dealer.try_commit_gradient(
                helper, engine.grad_norm(helper) if is_sound else math.nan, own_norm
            )
        if is_accepted:
            self._statistics.add(frame.statistics)
            for name, numbers in frame.records.items():
                part.received[name] += numbers
            return {helper: frame}
        if helper in dealer.helpers and dealer.helpers[helper].faults == FAULTS:
            self._script.warn(
                f"bad helper {helper}",
                f"it has dropped {FAULTS} gradients of worker {helper} in a row, which had NaN, Inf or a huge norm, "
                "and has computed them itself: test that worker's card and its memory",
            )
        return {}

    def _add_gradients(self, accepted: Mapping[int, f.JobDone]) -> None:
        """Add the ``accepted`` gradients to the script's own, and write the merged batch norm statistics."""
        if self._open_engine is not None or self._cut is not None:
            self._statistics.end([] if self._cut is None else self._cut.plan.cuts)
        if (engine := self._open_engine) is None:  # no helper has had a job, or the step is void
            return
        absent = [set(frame.absent) for frame in accepted.values()]
        unused = set.intersection(*absent) if absent else range(len(self._weights.tensors))
        with self._worker.reporter.waiting(), self._weights.adding_gradients(unused) as gradients:
            engine.end_step(gradients, list(accepted))

    # after a step

    def publish_if_due(self) -> None:
        """After a step of the optimizer, act on new findings, and publish the weight delta if a helper or the host's
        snapshots need it."""
        dealer, engine = self.dealer, self._participant.leading
        if engine is None or not self._worker.reporter.unsent:
            return
        self.take_news()
        self._tell_findings()
        audience = dealer.audience(self._script.expects_edit)
        # An idle helper downloads the whole model when its pass is over. If that is exact, it is the run's result too.
        has_idle_helper = len(audience) < len(dealer.helpers)
        if has_idle_helper and self._script.is_at_end and not self._script.expects_edit:
            self._publish(engine, audience, Bits.DENSE, is_last=True)
        elif audience or dealer.measures.is_weight_delta_due(self._worker.now() - engine.published_at, dealer.coding):
            self._publish(engine, audience)

    def divide_evaluation(self) -> DividedEvaluation | None:
        """Begin an evaluation that the helpers take part in. Returns None if there are none, or no data may travel."""
        script, jobs = self._script, self._evaluation_jobs
        jobs.drop_awaited()
        if self._participant.leading is None or not (self.dealer.helpers and self._inputs.may_send):
            return None
        return DividedEvaluation(jobs, self.take_news, script.model, script.warn, self._worker.now)

    # findings

    def note_error(self, error: Exception) -> None:
        """Record that an ``error`` ends the script.

        A part may be the cause, so after a restart the run cuts nothing until it has passed this step. If a whole
        micro-batch has failed on state that a part has left behind, that is a finding: see `PartHistory`.
        """
        if self._history.shows_carried_state(error):
            self._auditor.rule_out_script(*FAILS_AFTER_PART)
        if self._cutter.has_cut:
            with suppress(LinkLost, MustRestart, RunRefused):
                self._findings.keep_uncut(self._worker.node.step + 1)
                self._findings.act()

    def _tell_findings(self) -> None:
        """Act on the auditor's findings, and show the warnings that have come up since the last step."""
        warn = self._script.warn
        if self._script.is_at_end:
            self._auditor.settle_doubts()
        self._findings.act()
        while self._auditor.warnings:
            warn(*self._auditor.warnings.popitem())
        for helper in self.dealer.take_too_small():
            warn(
                f"small helper {helper}",
                f"worker {helper} has failed on a larger micro-batch than any that it has computed, as when it runs out "
                "of memory. It now gets only smaller ones, and nothing is lost",
            )


# These two are plain functions, so that the objects which keep them do not keep the loop alive.


def _publish(
    dealer: Dealer,
    script: Script,
    participant: SharingParticipant,
    engine: LeaderEngine,
    audience: Sequence[int],
    bits: Bits | None = None,
    is_last: bool = False,
) -> None:
    """Send the weight delta that leads to the script's present weights. Without ``bits``, the dealer chooses them."""
    worker = participant.worker
    began, steps = worker.now(), worker.reporter.unsent
    with script.exchanging():
        engine.publish(bits or dealer.weight_delta_bits(steps), audience, script.weights.tensors, is_last)
    if not engine.is_closed:
        dealer.note_weight_delta(audience, began, worker.now(), steps)


def _answer_claim(dealer: Dealer, now: Callable[[], float], claim: f.JobClaim) -> JobExtent:
    """Pass a helper's ``claim`` to the ``dealer``. The engine calls this in its thread for claims."""
    return dealer.claim(claim.worker, claim.number, claim.done, claim.seconds, now())
