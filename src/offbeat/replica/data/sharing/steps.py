"""`SharedSteps`: makes a replica lead, help or take whole steps, as its host says."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from torch import nn

from ....auto.sharing.choice import Wish, whole_steps
from ....auto.sharing.dealer import Dealer
from ....auto.sharing.plan import MAIN
from ....runtime.protocol.accounts.jobs import HelperJob, Role
from ....runtime.protocol.accounts.requests import ShareSteps
from ....runtime.worker.lease_book import Share, Stage
from ....runtime.worker.sharing_worker import SharingWorker
from ..passes import Passes
from .buffers import buffer_sums, warning_of_changes
from .helper import HelperPart
from .leader import LeaderPart
from .micro_batches import MicroBatches, StepPart
from .statistics import Statistics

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
    "gradients, or a loop over replica.shard(loader, accumulate=k) after replica.share_steps()"
)


class SharedSteps:
    """The shared steps of one replica with this ``model``. Only the main worker's ``wish`` counts."""

    def __init__(self, passes: Passes, model: nn.Module, wish: Wish) -> None:
        self.is_enabled = False
        """Whether the script expects `MicroBatches`."""
        self.deals = True
        """Whether the main worker may give out jobs. An integration may first watch a step."""
        self._passes = passes
        self._wish = wish
        worker = passes.worker
        self._worker = worker if isinstance(worker, SharingWorker) and worker.terms.has_several else None
        self._is_main = worker.terms.worker == MAIN
        self._model = model
        self._statistics = Statistics(model)
        self._has_watched_buffers = False
        self._scaler: Any = None
        self._obstacle = "--share-steps never says so" if wish == "never" and self._is_main else ""
        self._micro_batches = 0  # in a step of the last pass
        self._dealer: Dealer | None = None
        self._joins = 0  # of the worker, when the dealer was made
        self._part: StepPart | None = None  # of the present step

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
            self._declare()

    # passes

    def begin_pass(self, micro_batches: int) -> int:
        """Begin a pass for training, whose steps have ``micro_batches`` parts. Returns `AskJob.micro_batches`."""
        if micro_batches != self._micro_batches:
            self._micro_batches = micro_batches
            self._declare()
        if self._worker is not None and not self._is_main and micro_batches > 1:
            self._passes.run_epoch()  # waits for the main worker's choice, and brings this one's role
        return 0 if self._obstacle else micro_batches

    def _declare(self, text: str = "") -> None:
        """At the main worker, tell the host whether steps are shared."""
        worker = self._worker
        if worker is None or worker.left or not self._is_main or self._micro_batches < 2:
            return
        is_forced = self._wish == "always"
        if self._obstacle:
            self._passes.request(ShareSteps(0, is_forced, whole_steps(self._obstacle)))
            return
        self._passes.request(ShareSteps(self._micro_batches, is_forced, text))
        if self._joins != worker.joins:  # a new connection knows no helper
            self._joins = worker.joins
            self._dealer = Dealer(worker.codings, is_forced)

    # steps

    @contextmanager
    def step(self, micro_batches: list[T], job: HelperJob | None, share: Share) -> Iterator[MicroBatches[T]]:
        """Inside of ``with``, the script has this step of the pass of ``share``. At a helper it has a ``job``."""
        part = self._part = self._leader_part(micro_batches) if job is None else self._helper_part(job)
        try:
            yield MicroBatches(micro_batches, part)
        finally:
            self._part = None
            part.is_past = True
            if job is not None and not job.number:
                share.strays += 1
            elif part.is_shared:
                share.minibatches += part.taken / len(micro_batches) - (job is None)  # a lease has counted as a whole

    def _leader_part(self, micro_batches: list[Any]) -> StepPart:
        worker = self._worker
        if worker is None or self._dealer is None:
            return StepPart(len(micro_batches))
        worker.lead(None)
        if self._joins != worker.joins and not self._obstacle:
            self._declare()
        if worker.role is Role.LEADS and (verdict := self._dealer.verdict()) is not None:
            if verdict.shares:
                self._declare(verdict.text)
            else:
                self._passes.request(ShareSteps(0, text=verdict.text))
        if worker.role is not Role.LEADS or not self.deals or worker.book.last_begun is None:
            return StepPart(len(micro_batches))
        scale = self._scaler and self._scaler.get_scale()
        part = LeaderPart(micro_batches, scale, self._dealer, worker, self._passes, self._statistics)
        if self._dealer.helpers and not self._has_watched_buffers:
            self._has_watched_buffers = True
            part.on_end = partial(self._compare_buffers, buffer_sums(self._model))
        return part

    def _compare_buffers(self, before: dict[str, float]) -> None:
        if warning := warning_of_changes(before, buffer_sums(self._model)):
            self._passes.warn_host("shared buffers", warning)

    def _helper_part(self, job: HelperJob) -> StepPart:
        assert self._worker is not None
        sync = self._passes.model
        sync.flat.zero_grad(set_to_none=not sync.flat.keeps_gradients)
        if job.number and (job.scale is None) != (self._scaler is None):
            reason = "only one of it and worker 0 has a GradScaler: use the same precision, or --share-steps never"
            self._passes.report_refusal(reason)
            raise ValueError(f"worker {self._worker.terms.worker} cannot share steps, because {reason}")
        if job.scale is not None:
            self._scaler.load_state_dict(self._scaler.state_dict() | {"scale": job.scale})
        return HelperPart(job, self._worker, sync, self._statistics)

    def takes_step(self, scaler: Any = None, has_closure: bool = False) -> bool:
        """Whether this worker is to take the step that its script asks for, with this ``scaler``. A helper is not.

        Raises ``RuntimeError`` if the script would get a wrong gradient.
        """
        part, worker = self._part, self._worker
        if part is not None and scaler is not None and self._scaler is None:
            raise RuntimeError(NO_SCALER)
        if part is not None and part.is_shared and not (part.has_ended or has_closure):
            if part.taken:
                raise RuntimeError(UNFINISHED)
            self.rule_out("the script does not loop over the micro-batches that it is given")
        if self._wish == "always" and self._is_main and self._dealer is None and not self._obstacle:
            self._passes.warn_host("share steps", NO_EFFECT)
        if worker is not None and self._is_main and not isinstance(part, LeaderPart):
            worker.lead(None)
        if worker is None or not worker.is_to_help:
            return not isinstance(part, HelperPart)
        if part is None and (opening := worker.book.current_pass) is not None:  # its step cannot be shared
            worker.book.advance(Stage.BEGUN, Stage.VOID)
            self._passes.model.follow(lambda: worker.ask_job(opening, 0))
            return False
        return worker.role is Role.CALLED and not isinstance(part, HelperPart)

    def figures(self) -> dict[str, float]:
        """Of the present step, for the trace."""
        if isinstance(self._part, LeaderPart) and self._dealer is not None:
            return self._dealer.figures()
        return {"micro_batches": float(self._micro_batches)} if self._micro_batches > 1 else {}
