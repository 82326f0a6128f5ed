"""`Auditor`: finds a helper that computes another function than the main worker does.

In an *audit*, both compute the same micro-batch with the same seed, and each makes a short `AuditResult` of its gradient
before any compression. The main worker needs that micro-batch anyway, so only the helper does extra work.

A difference has harmless causes too. So the first one only raises a doubt, and the helper then computes a micro-batch
twice. If its two results differ as much, or the micro-batches do, the audit cannot tell, and says so.

A helper with smaller micro-batches computes each of the main worker's in several *parts*. Whether that gives the same
gradient depends on the loss and the model, so it has to pass some sharp audits before it helps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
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
PROOFS, COARSE_PARTS = 3, 0.05
"""The audits that a helper with parts must pass first, and their limit where it is not `FINE`."""
ODD, ODD_JOBS = 1.8, 6
"""While audits are rare, one is due once a helper's gradient is `ODD` times too long or short in `ODD_JOBS` jobs in a row."""


class Audit(NamedTuple):
    """What a helper computes before the micro-batches of its job."""

    micro_batch: Annotated[int, Meta(ge=0)]
    seed: Annotated[int, Meta(ge=0, lt=1 << 32)]
    times: Annotated[int, Meta(ge=1, le=2)] = 1
    has_dropout: bool = True  # no seed gives the parts of a micro-batch the masks of the whole


class AuditResult(NamedTuple):
    """What a worker has got in an `Audit`."""

    inputs: int | None  # a checksum of the micro-batch; None: it has objects that cannot be read
    platform: str  # the devices, and the version of torch
    is_random: bool  # whether torch has drawn random numbers
    sketches: list[list[float]]  # for each time: random projections of the gradient, equally many for each tensor
    is_coarse: bool = False  # whether it may compute with less than float32


@dataclass
class OpenAudit:
    """An audit, until both workers have done it."""

    audit: Audit
    own: AuditResult | None = None
    bits: Bits = Bits.DENSE  # of the helper's weights
    theirs: AuditResult | None = None


@dataclass
class Standing:
    """What the audits say of a helper."""

    parts: int = 1  # in which it computes a micro-batch
    passed: int = 0
    odd: int = 0  # see `ODD`; negative: too short
    due: int = 0  # the step of the next one
    gap: int = FIRST_GAP
    times: int = 1  # see `Audit`
    is_doubted: bool = False  # its gradients then do not count
    differs: bool = False  # and it gets only trials
    obstacle: str = ""  # why the last audit could not tell
    rounding: float | None = None  # the distance in its first audit with exact weights
    open: OpenAudit | None = None

    @property
    def counts(self) -> bool:
        """Whether its gradients do."""
        return not self.is_doubted and (self.parts == 1 or self.passed >= PROOFS)

    @property
    def is_unfit(self) -> bool:
        """Whether it gets no jobs at all. Its parts may give the right gradient by chance, so it is not tried again."""
        return self.differs and self.parts > 1


class Auditor:
    """Of a model whose trained tensors have these ``names``."""

    def __init__(self, names: Sequence[str]) -> None:
        self.standings: dict[int, Standing] = {}
        self.warnings: dict[int, str] = {}
        """By helper: how it differs. The engine removes what it has told the user."""
        self.are_rare = False
        """Whether an audit is due only for a reason: a doubt, a helper's parts, or gradients of an `ODD` length."""
        self.is_random = False
        """Whether the main worker has drawn random numbers in an audit."""
        self._names = names
        self._longest = 0.0
        self._evaluated, self._evaluated_gap = -math.inf, FIRST_GAP  # the step of the last audit after an evaluation

    def obstacle(self, helpers: Iterable[int]) -> str:
        """Why the audits of one of these ``helpers`` cannot tell; empty if all can."""
        return max((self.standings[worker].obstacle for worker in helpers), default="")

    def has_checked(self, helpers: Iterable[int]) -> bool:
        """Whether each of these ``helpers`` has passed an audit, or is about to get one."""
        return not self.are_rare or all(self.standings[worker].passed for worker in helpers)

    def screen(self, worker: int, length: float, own_length: Callable[[], float], ratio: float) -> None:
        """Compare the ``length`` of a helper's gradient with that of the main worker's. It has ``ratio`` times as many
        micro-batches, whose gradients may be anything from equal to orthogonal."""
        standing = self.standings[worker]
        if not self.are_rare or standing.passed or standing.obstacle:
            return
        shortest, longest = sorted(own_length() * ratio**power for power in (0.5, 1))
        way = (length > ODD * longest) - (ODD * length < shortest)
        standing.odd = way + standing.odd * (way * standing.odd > 0)
        standing.is_doubted |= abs(standing.odd) >= ODD_JOBS

    def note_evaluation(self, step: int) -> None:
        """Record that the main worker has evaluated before this ``step``, which its helpers may not have."""
        if self._evaluated >= step:
            return
        self._evaluated = due = int(max(step, self._evaluated + self._evaluated_gap))
        self._evaluated_gap = min(2 * self._evaluated_gap, EVALUATED_GAP)
        for standing in self.standings.values():
            standing.due = min(standing.due, due)

    def needs_fine_move(self, worker: int, step: int) -> bool:
        """Whether a helper has an audit in this ``step`` or in the next one."""
        standing = self.standings[worker]
        is_open = standing.open is not None and not standing.open.own
        return not standing.differs and (self._is_due(standing, step + 1) or is_open)

    def _is_due(self, standing: Standing, step: int) -> bool:
        return not standing.counts or (step >= standing.due and not self.are_rare)

    def order(self, worker: int, step: int, micro_batch: int) -> Audit | None:
        """The audit that comes with a helper's job, if one is due. The main worker computes this ``micro_batch`` next."""
        standing = self.standings[worker]
        standing.open = None
        if self._is_due(standing, step):
            has_dropout = all(each.parts == 1 or each.is_unfit for each in self.standings.values())
            standing.due = step + FIRST_GAP  # in case that the helper does not get through it
            standing.open = OpenAudit(Audit(micro_batch, step % (1 << 32), standing.times, has_dropout))
        return None if standing.open is None else standing.open.audit

    def add_own(self, audit: Audit, finding: AuditResult, bits: Bits) -> None:
        """Add the main worker's ``finding``. The helpers have had its weights with these ``bits``."""
        self.is_random |= finding.is_random
        for worker, standing in self.standings.items():
            if standing.open is not None and standing.open.audit[:2] == audit[:2]:
                standing.open.own, standing.open.bits = finding, bits
                self._conclude(worker)

    def add(self, worker: int, finding: AuditResult | None) -> None:
        """Add that of a helper, which has completed its job."""
        if (audit := self.standings[worker].open) is not None:
            audit.theirs = finding
            self._conclude(worker)

    def _conclude(self, worker: int) -> None:
        standing = self.standings[worker]
        audit = standing.open
        if audit is None or audit.own is None or audit.theirs is None:
            return
        standing.open, own, theirs = None, audit.own, audit.theirs
        right, sketches = own.sketches[0], theirs.sketches
        if not sketches or not all(len(s) == len(right) and math.isfinite(sum(s)) for s in (right, *sketches)):
            return
        self._longest = max(self._longest, math.hypot(*right))
        length = max(math.hypot(*right), FAINT * self._longest, 1e-30)
        distance, noise = math.dist(right, sketches[0]) / length, math.dist(sketches[0], sketches[-1]) / length
        is_fine = audit.bits is Bits.DENSE and not (own.is_coarse or theirs.is_coarse)
        if standing.parts > 1:
            self._judge_parts(worker, distance, FINE if is_fine else COARSE_PARTS, audit.bits, own.is_random)
            return
        limit = (FINE if is_fine else ALIKE) if own.platform == theirs.platform else UNLIKE
        if audit.bits is Bits.DENSE and standing.rounding is not None:
            limit = min(limit, max(ROUNDING, MARGIN * standing.rounding))
        obstacle = "" if distance <= limit else _obstacle(own, theirs, noise >= NOISY * distance)
        if distance <= limit or obstacle:
            if audit.bits is Bits.DENSE and standing.rounding is None and not obstacle:
                standing.rounding = distance
            standing.is_doubted, standing.differs, standing.obstacle = False, False, obstacle
            standing.passed += not obstacle
            _put_off(standing)
            return
        standing.is_doubted, standing.times, standing.due = True, 2, 0
        if len(sketches) > 1 and audit.bits >= Bits.EIGHT and not standing.differs:
            standing.differs, standing.obstacle = True, ""
            self.warnings[worker] = self._difference(worker, right, sketches[0], distance)

    def _judge_parts(self, worker: int, distance: float, limit: float, bits: Bits, is_random: bool) -> None:
        standing = self.standings[worker]
        standing.is_doubted = distance > limit
        if not standing.is_doubted:
            standing.passed += 1
            if standing.counts:
                _put_off(standing)
        elif bits >= Bits.EIGHT:
            standing.differs = True
            causes = "random numbers" if is_random else "batch norm, a contrastive loss or a mean over uneven texts"
            self.warnings[worker] = (
                f"worker {worker} has smaller micro-batches, and the gradient of {standing.parts} of those differs from "
                f"that of one of its own by {_percent(distance)}, as with {causes}. So that worker stands by. To use it, "
                "give all workers its batch size and accumulation"
            )

    def _difference(self, worker: int, right: list[float], wrong: list[float], distance: float) -> str:
        each = len(right) // len(self._names)
        parts = [math.dist(right[k : k + each], wrong[k : k + each]) for k in range(0, len(right), each)]
        ratio = math.hypot(*wrong) / max(math.hypot(*right), 1e-30)
        length = "" if 0.8 < ratio < 1.25 else f", and is {ratio:.2g} times as long"
        return (
            f"the gradient of worker {worker} differs from its own by {_percent(distance)} on the same "
            f"micro-batch, most in {self._names[parts.index(max(parts))]}{length}. So that worker no longer helps. Look "
            "for code or files that differ between the machines, and for a teacher, a loss weight or a counter that "
            "only one worker updates"
        )


def _put_off(standing: Standing) -> None:
    standing.due += standing.gap - FIRST_GAP
    standing.gap = min(GROWTH * standing.gap, LONGEST_GAP)


def _percent(share: float) -> str:
    return f"{float(f'{100 * share:.2g}'):,g} %"


def _obstacle(own: AuditResult, theirs: AuditResult, is_noisy: bool) -> str:
    """A harmless cause that may explain a difference; empty if there is none."""
    if own.inputs is None or theirs.inputs is None:
        return "the micro-batches have objects that it cannot compare"
    if own.inputs != theirs.inputs:
        return "their loaders make different micro-batches of the same examples, as with random masks"
    if is_noisy:
        return (
            "the same micro-batch and seed give another gradient each time, as with a script's own generator, which "
            "needs another seed at each worker"
        )
    if (own.is_random or theirs.is_random) and own.platform != theirs.platform:
        return "their devices draw different random numbers, as for dropout"
    return ""
