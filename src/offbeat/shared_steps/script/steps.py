"""The entry point of shared steps for a replica: it offers the script's steps to the host, and picks the loop of its
role."""

from collections.abc import Iterator
from typing import Any

from ..._base.switches import Wish
from ...errors import RunRefused
from ...kernels import background
from ...parameter_server.clocked import ClockedWorker
from ...runtime.protocol.accounts.notes import HAS_SHARED, SENDS_DATA, WISHES, SharingWishes
from ...runtime.protocol.accounts.requests import Announce, AskEpoch, DeclareSharing
from ...runtime.rendezvous import Rendezvous
from ...runtime.worker.driver import Driver
from ...runtime.worker.lease_book import Stage
from ..lag import lag_wish
from ..plan import MAIN
from ..worker.participant import SharingParticipant
from .evaluation import DividedEvaluation
from .helper import HelperLoop, Rehearsals
from .interface import JobData, LoopSettings, OwnStep, Script
from .leader import LeaderLoop
from .micro_batches import MicroBatches, StepLoop, StepPart, whole_step
from .state import StateWatch

NO_SCALER = (
    "the step has a GradScaler that share_steps does not know, so the workers' gradients would have different scales: "
    "call replica.share_steps(scaler)"
)
UNFINISHED = (
    "the script takes a step before its loop over the micro-batches has ended, so the gradient lacks those of the other "
    "workers: call step() after that loop, and leave it without break"
)
NO_EFFECT = (
    "--share-steps always has no effect. It needs the automatic mode or added-moves, and in a loop of your own "
    "replica.share_steps(): see docs/guide/shared-steps.md"
)
NOT_EXACT = (
    "--exact needs shared steps, but {}. Leave out --exact, or see docs/guide/shared-steps.md for what to change"
)
FOR_WHOLE = "Launch a new run with --share-steps never for whole steps (local SGD), or name a --method"
NO_LONGER = (
    "its run has begun with shared steps, and its script no longer calls replica.share_steps(). Call that again, or start "
    "a new run"
)


class SharedSteps:
    """Lets a worker's script lead shared steps, help with them, or take whole steps, as the host decides.

    The host chooses between shared and whole steps when the main worker first offers its steps, in `begin_pass`.
    `Shard._by_role` makes calls 1 to 3 below, and `ReplicaManager` those of 4. Only the script's thread calls this
    object:

    1. Before each training pass over the data, it calls `begin_pass`.
    2. For each step it picks a loop: `job` while the worker `is_to_help`, and otherwise `own_step`.
    3. `run` gives the script that loop's step.
    4. It calls `takes_step` before the optimizer's step, and `after_step` after it.

    Args:
        worker: The worker's connection to its run.
        script: The training script.
        wishes: The user's options for shared steps. Only those of the main worker count.
    """

    def __init__(self, worker: Driver, script: Script, wishes: Rendezvous) -> None:
        self.is_enabled = False
        """Whether the script has called ``share_steps``, and so expects `MicroBatches`."""
        self.model = script.model
        self.settings = LoopSettings()
        self.state = StateWatch(script.model)
        self._worker = worker
        self._script = script
        self._participant: SharingParticipant | None = None  # unless the worker could never share a step
        if isinstance(worker, ClockedWorker) and worker.can_share and worker.terms.has_several:
            self._participant = SharingParticipant(worker)
        self._is_main = worker.terms.worker == MAIN
        self._is_exact = worker.terms.is_exact and worker.terms.has_several
        lasting = self._lasting(SharingWishes(wishes.share_steps, wishes.ahead))
        self._wish: Wish = "always" if self._is_exact else lasting.share_steps or "auto"
        self._ahead: Wish | None = "never" if self._is_exact else lasting.ahead
        self._local_data = wishes.local_data
        self._obstacle = ""  # why this worker cannot share its steps, and what to change
        self._micro_batches = 0  # in a step of the last pass
        self._offered = 0  # `AskJob.micro_batches` in that pass
        self._declared: int | None = None  # the worker's `joins` when it has last offered its steps
        self._leader: LeaderLoop | None = None
        self._helper: HelperLoop | None = None
        self._part: StepPart | None = None  # of the present step
        is_resumed = self._is_main and self._participant is not None and worker.terms.step > 0
        self._has_shared = is_resumed and script.notes.read(HAS_SHARED) is True
        if self._is_exact and self._participant is None:
            raise ValueError(NOT_EXACT.format("the run has a method without them"))

    def _lasting(self, given: SharingWishes) -> SharingWishes:
        """Complete the ``given`` options with those of the run's earlier launches, and store the result with the
        run."""
        worker = self._worker
        if not (self._is_main and isinstance(worker, ClockedWorker) and worker.can_share):
            return given
        earlier = self._script.notes.read(WISHES) or SharingWishes()
        wishes = SharingWishes(given.share_steps or earlier.share_steps, given.ahead or earlier.ahead)
        if wishes != earlier:
            self._script.notes.write(WISHES, wishes)
        return wishes

    # what a script or its library says

    def enable(self, scaler: Any) -> None:
        """Record that the script shares its steps, with this ``GradScaler`` or None. This implements
        `Replica.share_steps`."""
        if scaler is not None and not hasattr(scaler, "get_scale"):
            raise ValueError(f"share_steps: scaler = {type(scaler).__name__}: must be a torch.amp.GradScaler, or None")
        self.is_enabled = True
        self.settings.scaler = scaler if scaler is not None and scaler.is_enabled() else None

    def rule_out(self, obstacle: str, cure: str = FOR_WHOLE) -> None:
        """Record that this worker cannot share its steps. In a run that is to share them, a helper then stands by.

        Args:
            obstacle: The reason, as a clause that follows the word "since" on the terminal.
            cure: A sentence that tells the user what to do.

        Raises:
            RunRefused: At the main worker of a run that is to share its steps.
        """
        if not self._obstacle:
            if self._is_exact:
                self._obstacle = NOT_EXACT.format(obstacle)
            else:
                self._obstacle = f"it cannot share its steps, since {obstacle}. {cure}"
            self._declare()

    def spare_last(self) -> None:
        """Record that the main worker need not compute each step's last micro-batch itself."""
        self.settings.keeps_last = False

    def _lag_wish(self) -> Wish:
        """Return whether helpers are to work ahead, given the user's options."""
        assert self._participant is not None
        return lag_wish(self._ahead, self._wish, self._participant.worker.method.most_bits)

    def expect_waits(self, in_any_step: bool) -> None:
        """Record that the script may wait for other workers inside a step, so that a helper must rehearse: see
        `Rehearsals`."""
        if self._participant is not None:
            self._participant.choose_job = Rehearsals(in_any_step).job

    def await_weights(self) -> None:
        """At a helper that has called ``step``, wait until its model has the weights from after the main worker's
        step."""
        if self._helper is not None:
            self._helper.after_step.await_weights()

    # evaluations

    def divide_evaluation(self) -> DividedEvaluation | None:
        """At the main worker, begin an evaluation that helpers take part in. Returns None if none can."""
        return None if self._leader is None or self._worker.left else self._leader.divide_evaluation()

    def help_evaluate(self) -> None:
        """At a helper, compute batches of the main worker's evaluation after a pass, until the main worker goes on."""
        if self._helper is not None:
            self._helper.linger()

    # the device's memory

    @property
    def uses_device_memory(self) -> bool:
        """Whether shared steps have their copies of the model on a GPU."""
        return self._participant is not None and self._participant.uses_device_memory

    def spare_device(self, cause: str) -> None:
        """Keep the copies of the model in main memory instead of on the GPU. The user is told the ``cause``."""
        if self._participant is not None:
            self._participant.placement.leave(cause)

    # passes

    @property
    def may_share(self) -> bool:
        """Whether the run may be one that shares its steps. All workers give the same answer."""
        return self.is_enabled and self._participant is not None

    def begin_pass(self, micro_batches: int) -> None:
        """Begin a training pass over the data, whose steps each have this many ``micro_batches``."""
        participant = self._participant
        if participant is None and not self._obstacle and self._wish != "never":
            self._worker.observer.note_shareable()
        if participant is not None and self._is_main and not self._micro_batches:
            self._agree_on_data()
        if micro_batches != self._micro_batches:
            self._micro_batches = micro_batches
            self._declare()
        if participant is not None and not self._is_main:
            self._script.request(AskEpoch())  # brings this worker's role
        if participant is not None and (self._worker.status.owns_run or self.is_to_help):
            background.stop_warming()  # that memory is for whole steps
            with self._worker.reporter.waiting():  # else the first job would count the compiler's time
                participant.packers.weight_deltas.kernels(participant.devices[0])
        self._offered = 0 if self._obstacle else micro_batches

    def _agree_on_data(self) -> None:
        """Settle whether jobs may carry training data. A run that has once kept its data local goes on doing so, since
        its user may not want guests to read them."""
        notes = self._script.notes
        if self._local_data:
            notes.write(SENDS_DATA, False)
        self._local_data = not notes.agree(SENDS_DATA, self._worker.terms.step == 0)

    def _declare(self) -> None:
        """At the main worker, offer the steps to the host, and create the `LeaderLoop` if the host accepts. Raises
        `RunRefused` if the run needs shared steps and there is an obstacle."""
        worker, participant = self._worker, self._participant
        if participant is None or worker.left or not self._is_main:
            return
        try:
            self._script.request(DeclareSharing(self._micro_batches, self._wish, self._obstacle))
        except RunRefused as refusal:
            worker.status.refusal = str(refusal)
            raise
        if self._leader is None and worker.status.owns_run:
            parts = participant, self._script, self.settings, self.state
            self._leader = LeaderLoop(*parts, self._wish != "auto", self._lag_wish(), may_send=not self._local_data)
        if self._leader is not None and self._declared != worker.joins:
            for helper in list(self._leader.dealer.measures.helpers):  # a new connection knows none
                self._leader.dealer.leave(helper)
        self._declared = worker.joins

    # the three loops

    @property
    def is_to_help(self) -> bool:
        """Whether the worker is to ask for jobs, and not for minibatches to train on."""
        return self._participant is not None and self._participant.is_to_help

    def job(self, data: JobData) -> StepLoop:
        """Return the loop for a helper's next job in the pass over these ``data``."""
        assert self._participant is not None
        if self._helper is None:
            self._helper = HelperLoop(self._participant, self._script, self.settings, self.state)
        return self._helper.job(data, self._offered)

    def own_step(self, own: OwnStep) -> StepLoop:
        """Return the loop for a step that this worker has leased and loaded. It either leads that step, or computes all
        of it."""
        worker, leader = self._worker, self._leader
        self._script.begin_step(worker.status.owns_run, None if leader is None else leader.dealer.auditor.sound_steps())
        if leader is None or worker.left:
            return whole_step(own.micro_batches)
        if self._declared != worker.joins:
            self._declare()
        if text := leader.notice():
            self._script.request(Announce(text))
        ticket = worker.book.last_begun  # None if the worker has had to join again meanwhile
        if worker.status.owns_run and ticket is not None:
            return leader.step(own, ticket.lease)
        return whole_step(own.micro_batches)

    def run(self, loop: StepLoop) -> Iterator[MicroBatches[Any]]:
        """Yield the step of a ``loop`` to the script, if it has one. The loop is closed when the script asks for the
        next step."""
        if (part := StepPart.first_of(loop)) is None:
            return
        self._part = part
        try:
            yield MicroBatches(part.micro_batches, part)
        finally:
            self._part = None
            part.close()

    @property
    def _is_step_shared(self) -> bool:
        return self._part is not None and self._part.is_shared

    def abandon_step(self, error: BaseException) -> None:
        """Give up the present step because an ``error`` ends the script. The error's traceback could otherwise keep the
        step open until the worker has left."""
        if self._part is not None:
            self._part.abandon()
        if self._leader is not None and isinstance(error, Exception):
            self._leader.note_error(error)
        if self._helper is not None:
            self._helper.note_error(error)
        if self.is_to_help and isinstance(error, Exception):  # the run goes on as if nothing was
            self._worker.reporter.report.warnings.append(f"its script has ended with {type(error).__name__}")

    # around the optimizer

    def takes_step(self, scaler: Any = None, has_closure: bool = False) -> bool:
        """Check the optimizer step that the script asks for, and return whether this worker is to take it. A helper is
        not.

        Args:
            scaler: The ``GradScaler`` that the script has passed for the step, if any.
            has_closure: Whether it has passed a closure, which may still compute the micro-batches.

        Raises:
            RuntimeError: If the script would get a wrong gradient, or if an exact run cannot share the step.
        """
        self._check_step(scaler, has_closure)
        part, worker, participant = self._part, self._worker, self._participant
        if part is not None and not part.takes_step:
            return False
        if participant is None or not participant.is_to_help:
            return True
        opening = worker.book.current_pass
        if part is None and opening is not None:  # its step cannot be shared
            worker.book.advance(Stage.BEGUN, Stage.VOID)
            self._script.follow(lambda: participant.ask_job(opening, 0))
            return False
        return worker.status.adds_to_model  # one that is called to help still hands this step in

    def _check_step(self, scaler: Any, has_closure: bool) -> None:
        """Raise, refuse or warn if the way in which the script takes its step does not fit shared steps."""
        part = self._part
        if part is not None and scaler is not None and self.settings.scaler is None:
            raise RuntimeError(NO_SCALER)
        if part is not None and part.is_shared and not (part.has_ended or has_closure):
            if part.taken:
                raise RuntimeError(UNFINISHED)
            self.rule_out("the script does not loop over the micro-batches that it is given")
        if not self._is_main:
            return
        if self._is_exact and part is None:
            cause = "the script does not call share_steps()"
            if self.is_enabled:
                cause = "the script takes a step outside of its loop over the micro-batches"
            raise RuntimeError(NOT_EXACT.format(cause))
        if self._has_shared and not self.is_enabled:
            self._script.refuse(NO_LONGER)
        if self._wish == "always" and self._declared is None and not self._obstacle:
            self._script.warn("share steps", NO_EFFECT)

    def after_step(self) -> None:
        """After the optimizer's step, let the present loop go on. A step outside of such a loop is published too."""
        part = self._part
        if part is not None and part.is_shared and part.has_ended:
            part.after_step()
        elif self._leader is not None:
            self._leader.publish_if_due()

    def figures(self) -> dict[str, float]:
        """Return the numbers that the trace records for the present step."""
        if self._leader is not None and self._is_step_shared:
            return self._leader.dealer.figures()
        is_offered = self._micro_batches > 1 or (self._micro_batches > 0 and self._participant is not None)
        return {"micro_batches": float(self._micro_batches)} if is_offered else {}
