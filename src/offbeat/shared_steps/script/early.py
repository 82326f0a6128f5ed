"""`EarlyJobSender`: what the main worker's script adds to the jobs that its dealer gives out a step ahead.

They carry their micro-batches, so its loader runs one step ahead. They count only if that step comes as expected.
"""

from typing import Any, NamedTuple

from ...runtime.protocol.accounts.jobs import HelperJob
from ...runtime.protocol.accounts.minibatches import Lease
from ..dealer import Dealer
from ..planner import DealAhead
from ..worker.leading import LeaderEngine
from .cutter import CutStep, Cutter
from .inputs import JobInputs
from .interface import Peek, Script
from .micro_batches import sizes_of


class FollowingStep(NamedTuple):
    """The micro-batches of the step after the present one, loaded and packed for early jobs."""

    micro_batches: list[Any]
    lease: Lease
    packed: bytes
    cut: CutStep | None


class JobBasis(NamedTuple):
    """The state that early jobs expect the main worker to have when their step begins. If it has another, they are
    dropped."""

    engine: LeaderEngine
    version: int
    scale: float | None
    trained: list[bool]  # whether each parameter requires a gradient


class EarlyJobSender:
    """Loads the following step and sends its jobs, for the main worker with this ``dealer``.

    The script's thread calls `prepare` before each step, and `check` before an early job counts or is given out.
    Together they make the dealer drop its early jobs if the step has other micro-batches, weights, scale or trained
    parameters than those jobs expected. The micro-batches of such jobs are then dealt again.
    """

    def __init__(self, dealer: Dealer, inputs: JobInputs, cutter: Cutter, script: Script) -> None:
        self._cutter = cutter
        self._dealer = dealer
        self._inputs = inputs
        self._script = script
        self._following: FollowingStep | None = None
        self._basis: JobBasis | None = None

    @property
    def cut(self) -> CutStep | None:
        """How the following step is cut for its early jobs."""
        return None if self._following is None else self._following.cut

    def prepare(self, micro_batches: list[Any], peek: Peek | None) -> list[float] | None:
        """Before the dealer begins a step with these ``micro_batches``. Returns the sizes of the following step's, if
        helpers may get those."""
        dealer, script = self._dealer, self._script
        if self._following is not None and (self._following.micro_batches is not micro_batches or script.expects_edit):
            dealer.drop_early()
        self._following = None
        if peek is None or dealer.lag.wish == "never":
            return None
        groups = (group for optimizer in script.optimizers for group in optimizer.param_groups)
        dealer.lag.guard.note_lrs([group["lr"] for group in groups if isinstance(group.get("lr"), float)])
        dealer.lag.obstacle = self._obstacle()
        loaded = peek() if dealer.wants_following() else None
        if loaded is None:
            return None
        following, lease = loaded
        packed = self._inputs.pack(following)
        if not packed:
            return None
        sizes = sizes_of(following)
        cut = self._cutter.cut(following, sizes, is_following=True)
        self._following = FollowingStep(following, lease, packed, cut)
        return sizes if cut is None else cut.plan.sizes

    def _obstacle(self) -> str:
        if self._script.expects_edit:
            return "the script changes its weights between steps"
        if (read := self._dealer.helpers.habitual_read(self._dealer.step)) is not None:
            return read.value
        return "" if self._inputs.all_are_carried else "a helper loads its own micro-batches"

    def check(self, engine: LeaderEngine | None, scale: float | None) -> None:
        """Drop the early jobs of the present step unless exactly one weight delta has led to it, and nothing else has
        changed."""
        if self._dealer.early_helpers and (engine is None or self._basis != self._basis_at(engine, 0, scale)):
            self._dealer.drop_early()
        self._basis = None

    def _basis_at(self, engine: LeaderEngine, weight_deltas: int, scale: float | None) -> JobBasis:
        trained = [p.requires_grad for p in self._script.weights.tensors]
        return JobBasis(engine, engine.version + weight_deltas, scale, trained)

    def give_out(self, deal: DealAhead, present: HelperJob, engine: LeaderEngine) -> None:
        """Send the jobs of a ``deal``, which are like one of the ``present`` step."""
        step, position = self._following, present.position + 1
        assert step is not None
        self._basis = self._basis_at(engine, 1, present.scale)
        job = present._replace(number=present.number + 1, lease=step.lease, position=position, is_early=True)
        job = job._replace(cuts=[] if step.cut is None else step.cut.plan.cuts)
        job = job._replace(micro_batches=len(step.micro_batches), seed=self._inputs.seed_at(position))
        jobs = {
            worker: job._replace(
                indices=indices,
                is_open=is_open,
                measures=worker == deal.measurer,
                has_other_data=self._dealer.helpers[worker].has_other_data,
            )
            for worker, (indices, is_open) in deal.jobs.items()
        }
        engine.give_out(jobs, step.packed)
