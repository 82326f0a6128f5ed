"""A shared step at the main worker: carries out what its `Dealer` decides."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache

from ...replica.data.passes import Passes
from ...runtime.protocol.accounts.jobs import HelperJob
from ...runtime.protocol.wire import frames as f
from ..audits import Audit
from ..codecs import Bits
from ..dealer import Add, Compute, Deal, DealAhead, Dealer, Wait
from ..helpers import FAULTS
from ..worker.leading import LeaderEngine
from ..worker.participant import SharingParticipant
from .early import EarlyJobSender
from .inputs import JobInputs
from .micro_batches import StepPart
from .probe import AuditProbe
from .watchers import ScriptMonitors


def take_news(participant: SharingParticipant, dealer: Dealer, inputs: JobInputs) -> None:
    """Tell the ``dealer`` what has arrived about the other workers. The engine keeps the answers that it needs."""
    host = participant.host
    while host.whole_steps:
        _, times = host.whole_steps.popitem()
        dealer.measures.add_whole_step(dealer.step, times.worker, times.seconds, times.transit, times.latency)
    while host.news:
        frame, arrival = host.news.popleft()
        match frame:
            case f.HelperJoined(helper, is_near, parts, has_other_data):
                dealer.join(helper, is_near, max(1, parts)).has_other_data = has_other_data
            case f.HelperLeft(helper, stays):
                dealer.leave(helper, stays)
            case f.JobDropped(helper, step):
                dealer.report(helper, step, None, arrival)
            case f.JobDone(step, timing):
                if (engine := participant.leading) is not None:
                    timing = timing._replace(main_in=engine.transit(frame.worker))
                if frame.is_reader and frame.worker in dealer.helpers:
                    dealer.helpers[frame.worker].is_reader = True
                if dealer.report(frame.worker, step, timing, arrival, frame.finding) and engine is not None:
                    engine.answers[step, frame.worker] = frame
                if frame.problem is not None:
                    inputs.examine(frame.worker, step, frame.problem)


def publish(engine: LeaderEngine, dealer: Dealer, passes: Passes, audience: Sequence[int]) -> None:
    """Send the move to the weights that the script's model has."""
    worker = passes.worker
    sync, joins, began, steps = passes.model, worker.joins, worker.now(), len(worker.report.losses)
    with sync.exchanging():
        engine.publish(dealer.move_bits(steps), audience, sync.flat.tensors)
    if joins == worker.joins:
        dealer.note_move(audience, began, worker.now(), steps)


def tell_of_helpers(dealer: Dealer, passes: Passes) -> None:
    """Warn of what the ``dealer`` has found out."""
    while dealer.auditor is not None and dealer.auditor.warnings:
        helper, text = dealer.auditor.warnings.popitem()
        passes.warn_host(f"audit {helper}", text)
    while dealer.too_small:
        helper = dealer.too_small.pop()
        passes.warn_host(
            f"small helper {helper}",
            f"worker {helper} has failed on a larger micro-batch than any that it has computed, as when it runs out of "
            "memory. It now gets only smaller ones, and nothing is lost",
        )


class LeaderPart(StepPart):
    """The main worker's part of the step of ``count`` micro-batches that its ``dealer`` has begun.

    Whenever the script asks for a micro-batch, it carries out the dealer's decisions in the script's thread: it gives
    out jobs, waits for helpers and checks their gradients. When the loop ends, the model's gradients have each
    micro-batch once, unless the connection was lost and the step is void. ``scale`` is that of the script's scaler, if
    it has one.
    """

    is_shared = True

    def __init__(
        self,
        count: int,
        scale: float | None,
        dealer: Dealer,
        inputs: JobInputs,
        early: EarlyJobSender,
        participant: SharingParticipant,
        passes: Passes,
        watchers: ScriptMonitors,
    ) -> None:
        super().__init__(0)
        self._count = count
        self._inputs = inputs
        self._early = early
        self._is_checked = False  # whether the step's early jobs are
        worker = participant.worker
        ticket = worker.book.last_begun
        assert ticket is not None
        self._lease = ticket.lease
        self._scale = scale
        self._dealer = dealer
        self._worker = worker
        self._participant = participant
        self._passes = passes
        self._flat = passes.model.flat
        self._model, self._statistics, self._state = watchers
        self._audit: Audit | None = None  # of the present micro-batch, or of a later one
        self._probe: AuditProbe | None = None
        self._engine: LeaderEngine | None = None  # from the first deal on
        self._accepted: dict[int, f.JobDone] = {}  # by helper
        self._own_length = cache(self._flat.gradient_length)
        self._present: int | None = None  # the micro-batch that the script has

    @property
    def has_queued(self) -> bool:
        return self._dealer.has_queued

    def _next(self) -> int | None:
        if self._dealer.helpers and self._present is not None:
            self._flat.synchronize()
        if self._engine is not None and self._present is not None:
            self._statistics.note(self._present)
        self.end_micro_batch()
        with self._passes.guard.driving():
            self._present = self._run_dealer()
            if self._present is None:
                self._end()
        return self._present

    def _begin(self, index: int) -> None:
        if self._engine is None:
            return
        if self.has_queued or not self.taken:  # a step's last one may run what a script does once for each step
            self._state.before()
        if self._audit is not None and self._audit.micro_batch == index:
            self._probe = AuditProbe(self._audit, self._model, self._flat, self._scale or 1.0)
            self._probe.begin(adds=self.taken > 0)

    def _end_audit(self) -> None:
        audit, probe = self._audit, self._probe
        if audit is None or probe is None or self._engine is None:
            return
        self._audit = self._probe = None
        probe.end()
        exact = Bits.DENSE if self.taken == 1 else Bits.SIXTEEN  # a sum has rounded the gradient of a later one
        self._dealer.add_own_audit(audit, probe.finding(), min(self._engine.bits or Bits.DENSE, exact))

    def end_micro_batch(self) -> None:
        self._state.after()
        self._end_audit()

    def close(self) -> None:
        if self._probe is not None:
            self._probe.close()

    def _run_dealer(self) -> int | None:
        worker = self._worker
        if not self._is_checked:
            self._check_early()
        while True:
            take_news(self._participant, self._dealer, self._inputs)
            match self._dealer.next(worker.now()):
                case Compute(index):
                    return index
                case Deal(jobs, audits):
                    self._deal(jobs, audits)
                case DealAhead() as deal:
                    self._deal_ahead(deal)
                case Wait(until):
                    with worker.waiting():
                        self._participant.await_news(until)
                case Add(helper):
                    with worker.waiting():
                        self._add(helper)
                case None:
                    return None

    def _check_early(self) -> None:
        """Look for edits of the weights, before an early job counts or is given out."""
        self._is_checked, dealer = True, self._dealer
        if dealer.early_helpers or dealer.has_following:
            self._early.check(self._engine_for(dealer.early_helpers), self._scale)
            self._audit = dealer.early_audit

    def _engine_for(self, helpers: Sequence[int]) -> LeaderEngine | None:
        """The engine, once these ``helpers`` can have the present model. None: the worker does not lead."""
        with self._worker.waiting():
            if self._engine is None:
                self._lead(helpers)
        return self._engine if self._engine is self._worker.engine else None

    def _job(self, engine: LeaderEngine) -> HelperJob:
        """What all jobs of the step have in common."""
        dealer = self._dealer
        job = HelperJob(
            dealer.step, self._lease, self._passes.position, [], engine.version, dealer.coding.gradient, self._scale
        )
        return job._replace(micro_batches=self._count, is_from_cpu=all(p.is_cpu for p in self._flat.tensors))

    def _deal_ahead(self, deal: DealAhead) -> None:
        if (engine := self._engine_for(list(deal.jobs))) is not None:
            self._early.give_out(deal, self._job(engine), engine)
            return
        for helper in deal.jobs:
            self._dealer.report(helper, self._dealer.step + 1, None, self._worker.now())

    def _deal(self, shares: Mapping[int, list[int]], audits: Mapping[int, Audit]) -> None:
        dealer = self._dealer
        if (engine := self._engine_for(list(shares))) is None:
            for helper in shares:
                dealer.report(helper, dealer.step, None, self._worker.now())
            return
        job = self._job(engine)
        jobs = {}
        for helper, indices in shares.items():
            own = job._replace(indices=indices, audit=audits.get(helper), parts=dealer.helpers[helper].parts)
            jobs[helper] = self._inputs.complete(own, helper)
            self._audit = jobs[helper].audit or self._audit
        engine.give_out(jobs, self._inputs.packed)

    def _lead(self, helpers: Sequence[int]) -> None:
        """Make sure that the last move leads to the model as it is, with any edits of the script."""
        participant, sync = self._participant, self._passes.model
        sync.settle()
        if participant.leading is None:
            sync.change_engine(participant.lead)
        if (engine := participant.leading) is not None:
            if not engine.has_published(self._flat.tensors):
                publish(engine, self._dealer, self._passes, [*{*helpers, *self._dealer.audience()}])
            self._engine = engine
            engine.begin_step(self._dealer.step)
            self._statistics.begin()

    def _add(self, helper: int) -> None:
        engine = self._engine
        frame = None if engine is None else engine.answers.pop((self._dealer.step, helper), None)
        if engine is None or frame is None:
            self._dealer.take_back(helper)  # the connection was lost meanwhile
            return
        self._state.note(frame.advancing)
        frozen = {k for k, p in enumerate(self._flat.tensors) if not p.requires_grad}
        if differing := frozen ^ set(frame.frozen):
            self._dealer.distrust(helper)
            self._passes.warn_host(
                f"frozen {helper}",
                f"worker {helper} trains other parameters than it does, so that worker does not help while they differ: "
                f"requires_grad of {self._flat.names[min(*differing, len(self._flat.names) - 1)]} is set at only one of "
                "them. Let all workers freeze the same ones. To draw those at random, seed a generator with the step",
            )
            return
        is_sound = engine is self._worker.engine and self._statistics.are_sound(frame.statistics)
        length = engine.length(helper) if is_sound else math.nan
        if self._dealer.accepts(helper, length, self._own_length):
            self._accepted[helper] = frame
            self._statistics.add(frame.statistics)
            for name, numbers in frame.records.items():
                self.received[name] += numbers
        elif helper in self._dealer.helpers and self._dealer.helpers[helper].faults == FAULTS:
            self._passes.warn_host(
                f"bad helper {helper}",
                f"it has dropped {FAULTS} gradients of worker {helper} in a row, which had NaN, Inf or a huge norm, "
                "and has computed them itself: test that worker's card and its memory",
            )

    def _end(self) -> None:
        engine = self._engine
        if engine is not None and engine is self._worker.engine:  # else the step is void
            absent = [set(frame.absent) for frame in self._accepted.values()]
            unused = set.intersection(*absent) if absent else range(len(self._flat.tensors))
            with self._worker.waiting(), self._flat.adding_gradients(unused) as gradients:
                engine.end_step(gradients, list(self._accepted))
            self._statistics.end()
        self._dealer.end(self._worker.now(), self._own_length)
