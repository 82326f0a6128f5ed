"""Gets the main worker's micro-batches to its helpers.

Usually a job *carries* all micro-batches of its step, as the main worker's loader has made them, so that a helper's
script can count their tokens. Otherwise the helper loads them itself, and the job has only their fingerprints. A helper
whose micro-batches differ gives the job back. `JobInputs` decides between the two.

Random masks or crops differ too. So after a difference, both workers load that step again with a common seed. If they
then agree, the fields that have differed count as random. From then on only audits compare those fields, and audited
steps are loaded with a seed.

Early jobs always carry their micro-batches, so the main worker's loader then runs one step ahead. They count only if
their step comes as expected, which `EarlyJobSender` checks.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from ...core.seeds import derive
from ...runtime.protocol.accounts.jobs import MOST_PACKED, HelperJob, InputProblem, StepFingerprints
from ...runtime.protocol.accounts.minibatches import Lease
from ...runtime.worker.fingerprints import differing_fields, step_fingerprints
from ..backoff import Backoff
from ..dealer import Dealer
from ..planner import DealAhead
from ..times import RunningMedian
from ..worker.leading import LeaderEngine
from .cutter import CutStep, Cutter
from .interface import Peek, Reload, Script
from .micro_batches import sizes_of
from .packing import CannotTravel, KnownClasses, TooLarge, pack, unpack

REMEASURED = 100
"""Steps after which micro-batches that are too large to travel are packed again, to see whether that still holds."""
FIRST_UNREAD, LONGEST_UNREAD = 8, 3200
"""The steps after which a helper that could not read some gets them again. It learns from its own meanwhile."""
KEPT_STEPS = 8
"""For how many steps the main worker can examine a difference."""


@dataclass
class LoadedStep:
    """What is kept of a step's micro-batches, as they were before the script could change them: their bytes or their
    fingerprints, and how to load them again."""

    seed: int
    reload: Reload
    is_seeded: bool = False  # whether they were loaded with that seed
    packed: bytes = b""
    fingerprints: StepFingerprints | None = None


class JobInputs:
    """Decides for each job whether it carries its micro-batches, and examines the differences that helpers report.

    The main worker's script thread calls `begin` before each step that may have jobs, and `complete` for each job.
    Micro-batches are packed or summed up in `begin`, so helpers get them as they were before the script could change
    them. Unless the run ``may_send`` them, no job carries any, and all helpers load their own.
    """

    def __init__(self, dealer: Dealer, script: Script, may_send: bool) -> None:
        self._dealer = dealer
        self._script = script
        self.may_send = may_send
        self._steps: dict[int, LoadedStep] = {}  # by `Dealer.step`; only the last one has its bytes
        self._classes = KnownClasses()
        self._sizes = RunningMedian()  # of the last steps that were packed
        self._packed_at = 0  # the step of the last attempt
        self._can_travel = False  # whether that has succeeded
        self._served: set[int] = set()  # the helpers whose last job has carried its micro-batches
        self._unreadable: dict[int, Backoff] = {}  # of those that could not read some: when to try again
        self._random: set[int] = set()  # fields

    @property
    def packed(self) -> bytes:
        """The micro-batches of the present step, for the jobs that have no fingerprints."""
        return self._steps[self._dealer.step].packed

    def begin(self, micro_batches: list[Any], reload: Reload) -> None:
        """Prepare for the dealer's next step. An audit may replace its ``micro_batches`` by ones with other random
        numbers."""
        number = self._dealer.step + 1
        step = LoadedStep(self.seed_at(self._script.position), reload)
        for earlier in self._steps.values():
            earlier.packed = b""
        self._steps = {k: each for k, each in self._steps.items() if k > number - KEPT_STEPS} | {number: step}
        may_audit = self._dealer.auditor.is_due(number, self._dealer.helpers)  # a busy helper may report in time
        seeded = reload(step.seed) if self._random and may_audit else None
        if seeded is not None:
            micro_batches[:] = seeded
            step.is_seeded = True
            self._dealer.drop_early()
        helpers = self._dealer.helpers
        is_wanted = not helpers or any(map(self._would_carry, helpers))
        if self.may_send and (is_wanted or number >= self._packed_at + REMEASURED):
            self._packed_at = number
            step.packed = self.pack(micro_batches)
            self._can_travel = bool(step.packed)
        if not (step.packed and all(map(self._would_carry, helpers))):
            step.fingerprints = step_fingerprints(micro_batches)

    def seed_at(self, position: int) -> int:
        """That of the step at this ``position`` in the run."""
        return derive(torch.initial_seed(), position)

    @property
    def all_are_carried(self) -> bool:
        """Whether the jobs of all helpers carry their micro-batches at present."""
        is_sending = self.may_send and self._can_travel
        return is_sending and all(map(self._would_carry, self._dealer.helpers))

    def pack(self, micro_batches: list[Any]) -> bytes:
        """The bytes of a step's ``micro_batches``; none if they cannot travel."""
        try:
            packed = pack(micro_batches, self._classes)
        except TooLarge:
            self._sizes.append(MOST_PACKED)
            return b""
        except CannotTravel as error:
            self._warn_of_loading(f"its micro-batches have {error}")
            return b""
        self._sizes.append(len(packed))
        return packed

    def _warn_of_loading(self, cause: str) -> None:
        self._script.warn(
            "local data",
            f"{cause}, so they cannot travel with a job. Each helper loads its own, and needs the same data. Tensors, "
            "arrays and plain values can travel, in dictionaries, lists, tuples and dataclasses",
        )

    def _would_carry(self, worker: int) -> bool:
        helper = self._dealer.helpers[worker]
        cannot_read = worker in self._unreadable and self._unreadable[worker].is_paused(self._dealer.step)
        if helper.audits.parts > 1 or cannot_read:
            return False
        if helper.has_other_data:
            return True
        return self._dealer.measures.is_light(self._sizes.usual(), worker, worker in self._served)

    def complete(self, job: HelperJob, worker: int) -> HelperJob:
        """The ``job`` of a helper in the present step, with all that concerns its inputs."""
        step, helper = self._steps[self._dealer.step], self._dealer.helpers[worker]
        job = job._replace(seed=step.seed, has_other_data=helper.has_other_data)
        if step.packed and self._would_carry(worker):
            self._served.add(worker)
            return job
        self._served.discard(worker)
        if step.fingerprints is None:  # the helper has joined during the step
            step.fingerprints = step_fingerprints(unpack(step.packed, self._classes))
        unchecked = set() if step.is_seeded or helper.has_other_data else self._random
        if unchecked:  # an audit has become due only now, and is made up for
            job = job._replace(audit=None)
        fingerprints = [[None if k in unchecked else each for k, each in enumerate(row)] for row in step.fingerprints]
        return job._replace(fingerprints=fingerprints, is_seeded=step.is_seeded)

    def examine(self, worker: int, number: int, problem: InputProblem) -> None:
        """Find out why a helper has given back its job of the step with this ``number``."""
        helper, step = self._dealer.helpers.get(worker), self._steps.get(number)
        if helper is None or step is None:
            return
        if problem.unreadable:
            self._unreadable.setdefault(worker, Backoff(FIRST_UNREAD, LONGEST_UNREAD)).pause(number)
            self._warn_of_loading(f"at worker {worker}, its micro-batches have {problem.unreadable}")
            return
        seeded = step.reload(step.seed) if problem.seeded and not helper.has_other_data else None
        if seeded is not None and not differing_fields(step_fingerprints(seeded), problem.seeded):
            self._random.update(problem.fields)
            return
        helper.has_other_data = True
        if not (self._can_travel and self._would_carry(worker)):
            self._script.warn(
                f"other inputs {worker}",
                f"worker {worker} has loaded other micro-batches than it has, and no common seed makes them equal. So it "
                "uses none of those. Give both the same data, and let random transforms draw from the generators of "
                "torch, Python or NumPy",
            )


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
