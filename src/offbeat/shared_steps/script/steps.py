"""`SharedSteps`: makes a replica lead, help or take whole steps, as its host says."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, TypeVar

from torch import nn

from ...replica.data.passes import Passes
from ...replica.model_sync import ModelSync
from ...runtime.protocol.accounts.jobs import HelperJob, Role
from ...runtime.protocol.accounts.note_table import SENDS_DATA, TAKES_TURNS
from ...runtime.protocol.accounts.requests import DeclareSharing
from ...runtime.rendezvous import Rendezvous
from ...runtime.worker.lease_book import Share, Stage
from ..audits import Auditor
from ..choice import Wish, whole_steps
from ..dealer import Dealer
from ..lag import lag_wish
from ..open_step import Ends, First
from ..plan import MAIN
from ..worker.participant import SharingParticipant
from .after_step import AfterStep
from .arrivals import WeightArrivals
from .backward import BackwardWatch
from .early import EarlyJobSender, Peek
from .helped_pass import destination_of
from .helper import HelperPart, RehearsalPart, ScriptHabits
from .inputs import JobInputs, Reload
from .leader import LeaderPart, publish, take_news, tell_of_helpers
from .micro_batches import MicroBatches, StepPart, sizes_of
from .packing import Destination
from .state import StateWatch
from .statistics import BatchNormMerger
from .watchers import ScriptMonitors

T = TypeVar("T")
NO_SCALER = (
    "the step has a GradScaler that share_steps does not know, so the workers' gradients would have different scales: "
    "call replica.share_steps(scaler)"
)
UNFINISHED = (
    "the script takes a step before its loop over the micro-batches has ended, so the gradient lacks those of the other "
    "workers: call step() after that loop, and leave it without break"
)
NO_EFFECT = (
    "--share-steps always has no effect. It needs the automatic mode or added-moves, and a Trainer that accumulates "
    "gradients, or a loop of your own that calls replica.share_steps(): see docs/guide/shared-steps.md"
)
NOT_EXACT = (
    "--exact needs shared steps, but {}. Leave out --exact, or see docs/guide/shared-steps.md for what to change"
)


class SharedSteps:
    """Makes one replica with this ``model`` lead, help or take whole steps. Only the main worker's ``wishes`` count.

    The script's thread calls `begin_pass` before a pass for training, enters `step` for each of its steps, and calls
    `takes_step` and `after_step` around the optimizer. Each step gets the `StepPart` of the worker's present role,
    which is closed however the step ends. At the main worker, this object owns the `Dealer`, and tells the host whether
    steps are shared. That can change between any two steps.
    """

    def __init__(self, passes: Passes, model: nn.Module, wishes: Rendezvous) -> None:
        self.is_enabled = False
        """Whether the script expects `MicroBatches`."""
        self.batch = 0
        """The examples in a step of the last pass for training, if that has one minibatch; else 0."""
        self.first: First = "free"
        """For the next steps."""
        self.state = StateWatch(model)
        self._passes = passes
        self._is_exact = passes.worker.terms.is_exact and passes.worker.terms.has_several
        self._wish, self._ahead = wishes.share_steps, wishes.ahead
        if self._is_exact:
            self._wish, self._ahead = "always", "never"
        self._local_data = wishes.local_data
        self._worker = worker = passes.worker
        self._participant = passes.participant if worker.terms.has_several else None
        self._is_main = worker.terms.worker == MAIN
        self._watchers = ScriptMonitors(model, BatchNormMerger(model), self.state)
        self._showings = 0  # `ModelSync.showings` at the last step
        self._scaler: Any = None
        self._obstacle = "--share-steps never says so" if self._wish == "never" and self._is_main else ""
        self._micro_batches = 0  # in a step of the last pass
        self._dealer: Dealer | None = None
        self._inputs: JobInputs | None = None  # of that dealer
        self._early: EarlyJobSender | None = None  # likewise
        self._declared: tuple[int, bool] | None = None  # the worker's `joins`, and whether it has then asked to share
        self._habits: ScriptHabits | None = None  # of a helper
        self._has_told_batch = False
        self._keeps_last = True  # see `spare_last`
        self._may_deal = True
        self._has_inputs = False  # whether the present step has them for jobs
        self._part: StepPart | None = None  # of the present step
        if self._is_exact and self._participant is None:
            raise ValueError(NOT_EXACT.format("the run has a method without them"))

    def enable(self, scaler: Any) -> None:
        """See `Replica.share_steps`."""
        if scaler is not None and not hasattr(scaler, "get_scale"):
            raise ValueError(f"share_steps: scaler = {type(scaler).__name__}: must be a torch.amp.GradScaler, or None")
        self.is_enabled = True
        self._scaler = scaler if scaler is not None and scaler.is_enabled() else None

    def rule_out(self, obstacle: str) -> None:
        """Let all workers take whole steps. The ``obstacle`` follows the word "since" on the terminal."""
        if not self._obstacle:
            self._obstacle = obstacle
            if not isinstance(self._part, LeaderPart):  # else its jobs are to be completed first
                self._declare()

    def spare_last(self) -> None:
        """See `Harness.spare_last`. With helpers that work ahead, a step of one micro-batch can then be shared too."""
        self._keeps_last = False
        if self._is_main and self._participant is not None and self._lag_wish() != "never":
            self._passes.notes.write(TAKES_TURNS, True)

    def _lag_wish(self) -> Wish:
        assert self._participant is not None
        return lag_wish(self._ahead, self._wish, self._participant.worker.method.most_bits)

    def give_out_jobs(self, gives: bool) -> None:
        """See `Harness.give_out_jobs`."""
        self._may_deal = gives
        if self._dealer is not None:
            self._dealer.may_deal = gives and self._has_inputs

    @property
    def destination(self) -> Destination:
        """That of the micro-batches which jobs carry to this worker."""
        return destination_of(self._watchers.model)

    # passes

    def may_share(self, micro_batches: int) -> bool:
        """Whether steps with this many ``micro_batches`` may be shared. All workers give the same answer."""
        return self.is_enabled and self._participant is not None and self._are_enough(micro_batches)

    def _are_enough(self, micro_batches: int) -> bool:
        return micro_batches > 1 or (micro_batches == 1 and self._takes_turns)

    @cached_property
    def _takes_turns(self) -> bool:
        """The main worker has decided that before any pass begins."""
        return not self._keeps_last and self._participant is not None and self._passes.notes.read(TAKES_TURNS) is True

    def begin_pass(self, micro_batches: int) -> int:
        """Begin a pass for training, whose steps have ``micro_batches`` parts. Returns `AskJob.micro_batches`."""
        participant = self._participant
        if participant is not None and self._is_main and not self._micro_batches:
            self._agree_on_data()
        if participant is not None and self._are_enough(micro_batches) and not self._obstacle:
            with self._worker.waiting():  # else the first job would count the compiler's time
                participant.packers.moves.kernels(participant.devices[0])
        if micro_batches != self._micro_batches:
            self._micro_batches = micro_batches
            self._declare()
        if participant is not None and not self._is_main and self._are_enough(micro_batches):
            self._passes.run_epoch()  # waits for the main worker's choice, and brings this one's role
        return 0 if self._obstacle else micro_batches

    def _agree_on_data(self) -> None:
        """A run that has kept its data local goes on doing so. Its user may not want guests to read them."""
        notes = self._passes.notes
        if self._local_data:
            notes.write(SENDS_DATA, False)
        self._local_data = not notes.agree(SENDS_DATA, self._worker.terms.step == 0)

    @property
    def _is_shareable(self) -> bool:
        return self._are_enough(self._micro_batches) and not self._obstacle

    def _declare(self, text: str = "") -> None:
        """At the main worker, tell the host whether steps are shared."""
        worker, participant = self._worker, self._participant
        has_parts = self._are_enough(self._micro_batches)
        if participant is None or worker.left or not self._is_main or not (has_parts or self._declared):
            return
        is_forced = self._wish == "always"
        if self._dealer is None and not self._obstacle:
            auditor = Auditor(self._passes.model.flat.names)
            self._dealer = Dealer(participant.codings, is_forced, auditor, self._lag_wish())
            self._inputs = JobInputs(self._dealer, self._passes, may_send=not self._local_data)
            self._early = EarlyJobSender(self._dealer, self._inputs, self._passes)
        shares = self._is_shareable and self._dealer is not None and self._dealer.judge.shares
        if not shares and participant.leading is not None:
            self._passes.model.change_engine(participant.resign)
        if not (self._is_shareable or self._is_exact):
            text = whole_steps(self._obstacle or "a step now has only one micro-batch")
        may_return = self._is_shareable and not shares
        self._passes.request(DeclareSharing(self._micro_batches if shares else 0, is_forced, text, may_return))
        if self._dealer is not None and self._declared and self._declared[0] != worker.joins:
            for helper in list(self._dealer.measures.helpers):  # a new connection knows none
                self._dealer.leave(helper)
        self._declared = worker.joins, shares

    # steps

    @contextmanager
    def step(
        self, micro_batches: list[T], job: HelperJob | None, share: Share, loading: float, reload: Reload, peek: Peek
    ) -> Iterator[MicroBatches[T]]:
        """Inside of ``with``, the script has this step of the pass of ``share``, which has taken ``loading`` seconds to
        come. At a helper it has a ``job``."""
        if job is None:
            part = self._leader_part(micro_batches, loading, reload, peek)
        else:
            part = self._helper_part(micro_batches, job)
        self._part = part
        self._passes.guard.on_error = part.close  # a traceback may keep this context open until the worker has left
        try:
            yield MicroBatches(micro_batches, part)
        finally:
            self._passes.guard.on_error = None
            self._part = None
            part.is_past = True
            part.close()
            if self._habits is not None:
                self._habits.after_step.end()
            if isinstance(part, RehearsalPart):
                share.strays += 1
            elif part.is_shared:
                counted = 1 if job is None else 0  # the main worker's lease has counted as a whole
                share.minibatches += part.taken / len(micro_batches) - counted
                share.audited += min(part.taken, part.audited) / len(micro_batches)

    def _leader_part(self, micro_batches: list[Any], loading: float, reload: Reload, peek: Peek) -> StepPart:
        worker, participant, dealer, inputs = self._worker, self._participant, self._dealer, self._inputs
        early = self._early
        if self._habits is not None:
            self._habits.backward.close()
        if participant is None or dealer is None or inputs is None or early is None or worker.left:
            return StepPart(len(micro_batches))
        if self._declared != (worker.joins, dealer.judge.shares and self._is_shareable):
            self._declare()
        take_news(participant, dealer, inputs)
        assert dealer.auditor is not None
        if self._is_shareable:
            verdict = dealer.verdict(worker.now(), worker.minibatches_left, self.state.advancing, self._passes.lapse)
            if verdict is not None:
                self._declare(verdict.text)
        leads = worker.role is Role.LEADS and worker.book.last_begun is not None
        self._has_inputs = leads and bool(dealer.helpers or not dealer.step)  # a newcomer can wait for the next step
        self.give_out_jobs(self._may_deal)
        if self._has_inputs:
            inputs.begin(micro_batches, reload)
        began = worker.now()
        following = early.prepare(micro_batches, peek if self._has_inputs else None)
        ends = Ends(self.first, self._keeps_last or dealer.lag.wish == "never")
        if following:
            loading += worker.now() - began
        dealer.begin(sizes_of(micro_batches), worker.now(), loading, ends, following)
        if not leads:
            return StepPart(len(micro_batches))
        if self._showings != self._passes.model.showings:
            self._showings = self._passes.model.showings
            dealer.auditor.note_evaluation(dealer.step)
        return LeaderPart(
            len(micro_batches), self._scale(), dealer, inputs, early, participant, self._passes, self._watchers
        )

    def _scale(self) -> float | None:
        return None if self._scaler is None else float(self._scaler.get_scale())

    def after_step(self) -> None:
        """Publish the move of the step that this worker has just taken, if it leads. A helper expects that move."""
        worker, participant, dealer = self._worker, self._participant, self._dealer
        if isinstance(self._part, HelperPart) and self._part.has_ended and self._habits is not None:
            self._habits.after_step.begin()
        if participant is None or dealer is None or not worker.report.losses:
            return
        engine = participant.leading
        if engine is None:
            return
        assert self._inputs is not None
        take_news(participant, dealer, self._inputs)
        tell_of_helpers(dealer, self._passes)
        if self.state.advancing:
            self._passes.warn_host("shared state", self.state.warning)
        audience = dealer.audience(self._passes.model.expects_edit)
        if audience or dealer.is_move_due(worker.now() - engine.published_at):
            publish(engine, dealer, self._passes, audience)

    def _helper_part(self, micro_batches: list[Any], job: HelperJob) -> StepPart:
        participant, sync = self._participant, self._passes.model
        assert participant is not None
        sync.flat.zero_grad(set_to_none=not sync.flat.keeps_gradients)
        if job.scale is not None and self._scaler is not None:
            self._scaler.load_state_dict(self._scaler.state_dict() | {"scale": job.scale})
        engine = participant.helping
        if not job.number or engine is None:  # a job is lost with its connection
            return RehearsalPart(job)
        if self._habits is None:
            weights, buckets, now = sync.flat.tensors, engine.buckets, self._worker.now
            tell = partial(self._passes.warn_host, "no state")
            self._habits = ScriptHabits(
                WeightArrivals(self._watchers.model, weights, buckets.last_of, now),
                BackwardWatch(weights, buckets),
                AfterStep(weights, sync.binding.all_given, partial(_follow_step, participant, sync), tell),
            )
        return HelperPart(job, micro_batches, self._scale() or 1.0, engine, sync, self._watchers, self._habits)

    def takes_step(self, scaler: Any = None, has_closure: bool = False) -> bool:
        """Whether this worker is to take the step that its script asks for, with this ``scaler``. A helper is not.

        Raises ``RuntimeError`` if the script would get a wrong gradient, or if an exact run cannot share the step.
        """
        part, worker, participant = self._part, self._worker, self._participant
        if part is not None and scaler is not None and self._scaler is None:
            raise RuntimeError(NO_SCALER)
        if part is not None and part.is_shared and not (part.has_ended or has_closure):
            if part.taken:
                raise RuntimeError(UNFINISHED)
            self.rule_out("the script does not loop over the micro-batches that it is given")
        if self._is_exact and self._is_main and not (self._is_shareable and part is not None):
            cause = (
                "the script accumulates no gradients" if self.is_enabled else "the script does not call share_steps()"
            )
            raise RuntimeError(NOT_EXACT.format(self._obstacle or cause))
        if self._wish == "always" and self._is_main and self._dealer is None and not self._obstacle:
            self._passes.warn_host("share steps", NO_EFFECT)
        if participant is None or not worker.is_to_help:
            return not isinstance(part, RehearsalPart)
        opening = worker.book.current_pass
        if part is None and opening is not None:  # its step cannot be shared
            worker.book.advance(Stage.BEGUN, Stage.VOID)
            self._passes.model.follow(lambda: participant.ask_job(opening, 0))
            return False
        return worker.role is Role.CALLED and not isinstance(part, RehearsalPart)

    def figures(self) -> dict[str, float]:
        """Of the present step, for the trace."""
        if isinstance(self._part, LeaderPart) and self._dealer is not None:
            return self._dealer.figures()
        if self._micro_batches > 1:
            return {"micro_batches": float(self._micro_batches)}
        is_new = self._participant is not None and not self._has_told_batch
        self._has_told_batch = True
        if not (is_new and self.batch > 1):
            return {}
        has_batch_norm = any(
            isinstance(each, nn.modules.batchnorm._BatchNorm) for each in self._watchers.model.modules()
        )
        return {} if has_batch_norm else {"batch": float(self.batch)}  # from which the host advises to split it


def _follow_step(participant: SharingParticipant, sync: ModelSync) -> None:
    if (engine := participant.helping) is not None:
        engine.follow_step(sync.flat.tensors)
    sync.end_job()
