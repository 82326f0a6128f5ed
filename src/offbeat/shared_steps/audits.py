"""`Auditor`: finds a helper that computes another function than the main worker does.

In an *audit*, both compute the same micro-batch with the same seed, and each makes a short `AuditResult` of its gradient
before any compression. The main worker needs that micro-batch anyway, so only the helper does extra work.

A difference has harmless causes too. So the first one only raises a doubt, and the helper then computes a micro-batch
twice. If its two results differ as much, the audit cannot tell, and says so.

A helper that works ahead may have its audit at its estimate of the weights, so that it need not wait for the true ones.
The limit is no wider for that. Such an audit can raise a doubt, and only one at the true weights can confirm it.

A helper with smaller micro-batches computes each of the main worker's in several *parts*. Whether that gives the same
gradient depends on the loss and the model, so it has to pass some audits in a row before it helps.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Annotated, NamedTuple

from msgspec import Meta

from .codecs import Bits

FIRST_GAP, GROWTH, LONGEST_GAP = 4, 6, 500
"""The steps between two audits of a helper, and the factor by which they grow."""
EVALUATED_GAP = 100
"""An evaluation brings an audit too. The least steps between two of those double up to this number."""
FINE, ALIKE, UNLIKE = 0.01, 0.1, 0.25
"""The relative distance that rounding may explain: in float32 with exact weights, or else with the same
`AuditResult.platform`, or with another one."""
ROUNDING, MARGIN = 1e-3, 30
"""With exact weights, the limit is `MARGIN` times the distance in the helper's first audit, but at least `ROUNDING`."""
NOISY = 1 / 3
"""The share of a distance from which that between the helper's own two results explains it."""
FAINT = 1e-3
"""A gradient counts as at least this share of the longest one so far, since a vanishing one is all rounding."""
PROOFS = 3
"""The audits in a row that a helper with parts must pass at first, and after each difference."""
CODED_PARTS, COARSE_PARTS = 0.05, 0.15
"""Its limit where that is not `FINE`: in float32 after compressed moves, and if `AuditResult.is_coarse`.
``benchmarks/audits.py`` measures what rounding explains."""


class AuditVerdict(Enum):
    """What an audit says of a helper."""

    PASSED = auto()  # or the audit cannot tell, for a harmless cause
    DOUBTFUL = auto()
    DIFFERS = auto()


class Audit(NamedTuple):
    """What a helper computes before the micro-batches of its job."""

    micro_batch: Annotated[int, Meta(ge=0)]
    seed: Annotated[int, Meta(ge=0, lt=1 << 32)]
    times: Annotated[int, Meta(ge=1, le=2)] = 1
    has_dropout: bool = True  # no seed gives the parts of a micro-batch the masks of the whole


class AuditResult(NamedTuple):
    """The sketches of a worker's gradient in an `Audit`, and what may explain a difference from another's."""

    platform: str  # the devices, the dtypes of the parameters, and the version of torch
    is_random: bool  # whether torch has drawn random numbers
    sketches: list[list[float]]  # for each time: random projections of the gradient, equally many for each tensor
    is_coarse: bool = False  # whether it may compute with less than float32


@dataclass
class OpenAudit:
    """An audit that was ordered, with the results so far. It lasts until both workers have reported."""

    audit: Audit
    own: AuditResult | None = None
    bits: Bits = Bits.DENSE  # of the helper's weights; an estimate counts as the coarsest
    theirs: AuditResult | None = None
    was_early: bool = False  # whether that is of an estimate. The true weights may have come in time.


@dataclass
class AuditHistory:
    """When a helper's next audit is due, and what the earlier ones have measured."""

    parts: int = 1  # in which it computes a micro-batch
    due: int = 0  # the step of the next one
    gap: int = FIRST_GAP
    times: int = 1  # see `Audit`
    differs: bool = False  # whether the user was told so, and it has not passed since
    probation: int = 0  # the audits that a helper with parts has yet to pass since its last difference
    obstacle: str = ""  # why one could not tell. It stays, because unchecked gradients have counted.
    rounding: float | None = None  # the distance in its first audit with exact weights
    open: OpenAudit | None = None
    early_distance: float | None = None  # in the last one, if that was at an estimate


class Auditor:
    """Orders and judges the audits of all helpers, for a model whose trained tensors have these ``names``.

    The main worker's `Dealer` owns it, and keeps an `AuditHistory` in `records` for each helper. It returns an
    `AuditVerdict` once it has the results of both workers, in either order. A helper's first difference only raises a
    doubt. What follows from a verdict is up to the caller. It has no clock and no I/O.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.records: dict[int, AuditHistory] = {}
        self.warnings: dict[int, str] = {}
        """By helper: how it differs. The engine removes what it has told the user."""
        self.is_random = False
        """Whether the main worker has drawn random numbers in an audit."""
        self._names = names
        self._longest = 0.0
        self._is_coarse = False  # see `AuditResult`; of the main worker
        self._evaluated, self._evaluated_gap = -math.inf, FIRST_GAP  # the step of the last audit after an evaluation

    def obstacle(self, helpers: Iterable[int]) -> str:
        """Why the audits of one of these ``helpers`` cannot tell; empty if all can."""
        return max((self.records[worker].obstacle for worker in helpers), default="")

    def note_evaluation(self, step: int) -> None:
        """Record that the main worker has evaluated before this ``step``, which its helpers may not have."""
        if self._evaluated >= step:
            return
        self._evaluated = due = int(max(step, self._evaluated + self._evaluated_gap))
        self._evaluated_gap = min(2 * self._evaluated_gap, EVALUATED_GAP)
        for record in self.records.values():
            record.due = min(record.due, due)

    def demand(self, worker: int) -> None:
        """Let a helper's next job have an audit, and the gaps after it be short again."""
        record = self.records[worker]
        record.due, record.gap = 0, FIRST_GAP

    def is_due(self, worker: int, step: int) -> bool:
        """Whether a helper's job of this ``step`` would have an audit."""
        return step >= self.records[worker].due

    def needs_fine_move(self, worker: int, step: int) -> bool:
        """Whether a helper has an audit in this ``step`` or in the next one."""
        record = self.records[worker]
        is_open = record.open is not None and not record.open.own
        return not record.differs and (step + 1 >= record.due or is_open)

    def tolerates_estimate(self, bits: Bits) -> bool:
        """Whether an audit at an estimate has the same limit as one at the true weights, after moves with these ``bits``."""
        return self._is_coarse or bits is not Bits.DENSE

    def order(self, worker: int, step: int, micro_batch: int, is_early: bool = False) -> Audit | None:
        """The audit that comes with a helper's job, if one is due. The main worker computes this ``micro_batch`` too."""
        record = self.records[worker]
        record.open = None
        if self.is_due(worker, step):
            has_dropout = all(each.parts == 1 or each.differs for each in self.records.values())
            record.due = step + FIRST_GAP  # in case that the helper does not get through it
            audit = Audit(micro_batch, step % (1 << 32), record.times, has_dropout)
            record.open = OpenAudit(audit, bits=Bits.TERNARY if is_early else Bits.DENSE)
        return None if record.open is None else record.open.audit

    def add_own(self, audit: Audit, finding: AuditResult, bits: Bits) -> dict[int, AuditVerdict]:
        """Add the main worker's ``finding``. The helpers have had its weights with these ``bits``. Returns the verdicts
        for those that have reported."""
        self.is_random |= finding.is_random
        self._is_coarse = finding.is_coarse
        verdicts = {}
        for worker, record in self.records.items():
            if record.open is not None and record.open.audit[:2] == audit[:2]:
                record.open.own, record.open.bits = finding, min(bits, record.open.bits)
                if (verdict := self._conclude(worker)) is not None:
                    verdicts[worker] = verdict
        return verdicts

    def add(self, worker: int, finding: AuditResult | None, was_early: bool = False) -> AuditVerdict | None:
        """Add that of a helper, which has completed its job. Returns the verdict, if there is one yet."""
        audit = self.records[worker].open
        if audit is None:
            return None
        audit.theirs, audit.was_early = finding, was_early
        return self._conclude(worker)

    def _conclude(self, worker: int) -> AuditVerdict | None:
        record = self.records[worker]
        audit = record.open
        if audit is None or audit.own is None or audit.theirs is None:
            return None
        record.open, own, theirs = None, audit.own, audit.theirs
        right, sketches = own.sketches[0], theirs.sketches
        if not sketches or not all(len(s) == len(right) and math.isfinite(sum(s)) for s in (right, *sketches)):
            return None
        self._longest = max(self._longest, math.hypot(*right))
        length = max(math.hypot(*right), FAINT * self._longest, 1e-30)
        distance, noise = math.dist(right, sketches[0]) / length, math.dist(sketches[0], sketches[-1]) / length
        record.early_distance = distance if audit.was_early else None
        is_coarse = own.is_coarse or theirs.is_coarse
        if record.parts > 1:
            return self._judge_parts(
                worker, distance, _limit_for_parts(audit.bits, is_coarse), audit.bits, own.is_random
            )
        limit = _limit(audit.bits, is_coarse, own.platform == theirs.platform)
        if audit.bits is Bits.DENSE and record.rounding is not None:
            limit = min(limit, max(ROUNDING, MARGIN * record.rounding))
        obstacle = "" if distance <= limit else _obstacle(own, theirs, noise >= NOISY * distance)
        if distance <= limit or obstacle:
            if audit.bits is Bits.DENSE and record.rounding is None and not obstacle:
                record.rounding = distance
            record.differs, record.obstacle = False, record.obstacle or obstacle
            _put_off(record)
            return AuditVerdict.PASSED
        record.times = 2
        if len(sketches) == 1 or audit.bits < Bits.EIGHT:
            return AuditVerdict.DOUBTFUL
        if not record.differs:
            record.differs, record.obstacle = True, ""
            self.warnings[worker] = self._difference(worker, right, sketches[0], distance)
        return AuditVerdict.DIFFERS

    def _judge_parts(self, worker: int, distance: float, limit: float, bits: Bits, is_random: bool) -> AuditVerdict:
        record = self.records[worker]
        if distance <= limit:
            record.probation = max(0, record.probation - 1)
            _put_off(record)
            return AuditVerdict.PASSED
        if bits < Bits.EIGHT:
            return AuditVerdict.DOUBTFUL
        if not record.probation:
            record.probation = PROOFS
            return AuditVerdict.DOUBTFUL
        record.differs = True
        causes = "random numbers" if is_random else "batch norm, a contrastive loss or a mean over uneven texts"
        self.warnings[worker] = (
            f"worker {worker} has smaller micro-batches, and the gradient of {record.parts} of those differs from "
            f"that of one of its own by {_percent(distance)}, as with {causes}. So that worker stands by. To use it, "
            "give all workers its batch size and accumulation"
        )
        return AuditVerdict.DIFFERS

    def _difference(self, worker: int, right: list[float], wrong: list[float], distance: float) -> str:
        each = len(right) // len(self._names)
        parts = [math.dist(right[k : k + each], wrong[k : k + each]) for k in range(0, len(right), each)]
        ratio = math.hypot(*wrong) / max(math.hypot(*right), 1e-30)
        length = "" if 0.8 < ratio < 1.25 else f", and has {ratio:.2g} times the norm"
        return (
            f"the gradient of worker {worker} differs from its own by {_percent(distance)} on the same "
            f"micro-batch, most in {self._names[parts.index(max(parts))]}{length}. So that worker no longer helps. Look "
            "for code or files that differ between the machines, and for a teacher, a loss weight or a counter that "
            "only one worker updates"
        )


def _limit(bits: Bits, is_coarse: bool, is_same_platform: bool) -> float:
    """The distance that rounding explains, if the helper has had the weights with these ``bits``."""
    if not is_same_platform:
        return UNLIKE
    return FINE if bits is Bits.DENSE and not is_coarse else ALIKE


def _limit_for_parts(bits: Bits, is_coarse: bool) -> float:
    """As `_limit`, for a helper with smaller micro-batches."""
    if is_coarse:
        return COARSE_PARTS
    return FINE if bits is Bits.DENSE else CODED_PARTS


def _put_off(record: AuditHistory) -> None:
    record.due += record.gap - FIRST_GAP
    record.gap = min(GROWTH * record.gap, LONGEST_GAP)


def _percent(share: float) -> str:
    return f"{float(f'{100 * share:.2g}'):,g} %"


def _obstacle(own: AuditResult, theirs: AuditResult, is_noisy: bool) -> str:
    """A harmless cause that may explain a difference; empty if there is none."""
    if is_noisy:
        return (
            "the same micro-batch and seed give another gradient each time, as with a script's own generator, which "
            "needs another seed at each worker"
        )
    if (own.is_random or theirs.is_random) and own.platform != theirs.platform:
        return "their devices draw different random numbers, as for dropout"
    return ""
