"""Audits: decides when a step is audited, compares its gradients, and decides whose gradients count afterwards.

An *audit* checks that a helper gets the gradients that the script would get alone, and finds the cause of a difference.
The `Auditor` decides when there is one, and what follows from it.

In an audited step, the main worker computes every micro-batch in the script's own order, as it would alone. Meanwhile
each helper computes several of them in reverse order, so that none comes after its usual predecessor. Both give each
micro-batch the same seed, and reduce its unquantized gradient to a *sketch*: a few random projections, which preserve
distances. A difference then reveals anything that depends on the machine, on the order or on earlier gradients,
whichever habit of the script causes it.

To tell these causes apart, a helper is compared with itself. Its job then has *preludes*: lists of micro-batches that
it computes first, each list starting from a zero gradient.

A micro-batch may also be computed in *parts*, whose gradients must add up to that of the whole. A helper with a smaller
GPU does so with every micro-batch, and is compared with the main worker. Before a batch is cut, a helper computes both
the parts and the whole: see `script.cuts`.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import combinations, pairwise
from random import Random
from typing import NamedTuple

from ..core.tiles import Bits
from ..runtime.protocol.accounts.jobs import Audit, AuditResult
from .backoff import Backoff
from .plan import MAIN, WorkerSpeed
from .times import RunningMedian

ROUNDING, REORDERED, COARSE = 1e-4, 0.01, 0.05
"""The relative distances that rounding can explain if the helper has the exact weights. `ROUNDING` is for float32 on
alike CPUs, and only ``--exact`` holds a helper to it. `REORDERED` allows other threads or another autocast on such
CPUs. `COARSE` applies if `AuditResult.is_coarse`."""
CODED, UNLIKE = 0.1, 0.25
"""The distances that are allowed with quantized weights, and between different values of `AuditResult.platform`."""
CODED_PARTS, COARSE_PARTS = 0.05, 0.15
"""The distances that are allowed for a helper with smaller micro-batches: with quantized weights, and with coarse
arithmetic. ``benchmarks/audits.py`` measures what rounding explains."""
REPEATS, CLOSER = 4, 1.2
"""A thorough audit computes one micro-batch `REPEATS` times. State is taken to be carried over if each repetition is at
least `CLOSER` times nearer to the final result than the one before."""
NOISY = 1 / 3
"""Noise explains a helper's distance from the main worker if its own results vary by at least this fraction of that."""


def thorough_preludes(indices: Iterable[int]) -> list[list[int]]:
    """Return the preludes that reveal the cause of a difference in a job with these ``indices``: the first micro-batch
    several times, and then all of them in the script's order."""
    ordered = sorted(indices)
    return [*[ordered[:1]] * REPEATS, ordered]


class DifferenceCause(Enum):
    """Why a helper's gradient differs from the main worker's, as far as a thorough audit can tell."""

    MACHINE = auto()
    """The helper agrees with itself, so something differs between the two workers."""
    ORDER = auto()
    """A micro-batch depends on those that were computed before it."""
    GRADIENT = auto()
    """It depends on them only through the gradient that they have accumulated."""
    NOISE = auto()
    """Each pass gives another gradient, although the seed is the same."""


def limit_of(own: AuditResult, theirs: AuditResult, bits: Bits, parts: int, is_exact: bool) -> float:
    """Return the largest relative distance between two workers' gradients that rounding explains. It does not depend on
    any earlier audit.

    Args:
        own: The main worker's result.
        theirs: The helper's result.
        bits: The codec with which the helper has received the weights.
        parts: In how many smaller micro-batches the helper computes one of the main worker's.
        is_exact: Whether the run has ``--exact``.
    """
    is_coarse, is_dense = own.is_coarse or theirs.is_coarse, bits is Bits.DENSE
    if parts > 1:
        return COARSE_PARTS if is_coarse else REORDERED if is_dense else CODED_PARTS
    if own.platform != theirs.platform:
        return UNLIKE
    if not is_dense:
        return CODED
    return COARSE if is_coarse else ROUNDING if is_exact and own.threads == theirs.threads else REORDERED


def are_comparable(own: AuditResult, theirs: AuditResult) -> bool:
    """Whether an audit can be judged: the helper's job must have a gradient, and both workers must have a finite one
    for each micro-batch that the helper has computed."""
    pairs = ((own.runs[-1].get(index, ()), sketch) for run in theirs.runs for index, sketch in run.items())
    return any(theirs.runs[-1:]) and all(len(a) == len(b) > 0 and math.isfinite(sum(a) + sum(b)) for a, b in pairs)


class AuditComparison:
    """Compares a helper's gradients in an audit with the main worker's, and with each other. The results must satisfy
    `are_comparable`.

    Args:
        own: The main worker's result.
        theirs: The helper's result.
        limit: The relative distance between the two that rounding explains.
        least: Distances are divided by the norm of the main worker's gradient, or by this if that is smaller.
    """

    def __init__(self, own: AuditResult, theirs: AuditResult, limit: float, least: float) -> None:
        self._right, self._runs, self._least = own.runs[-1], theirs.runs, least
        self._rounding = COARSE if theirs.is_coarse else ROUNDING
        passes = [(index, sketch) for run in theirs.runs for index, sketch in run.items()]
        self.distance, index, self.wrong = max((self._apart(k, each, self._right[k]), k, each) for k, each in passes)
        """The largest distance from the main worker, and the helper's sketch that has it."""
        self.right = self._right[index]
        spread = max((self._apart(k, a, b) for (k, a), (j, b) in combinations(passes, 2) if k == j), default=0.0)
        self.excess = max(self.distance / limit, spread / self._rounding)
        """The factor by which the results are further apart than rounding explains. The audit passes if it is at most
        1."""

    def _apart(self, index: int, one: list[float], other: list[float]) -> float:
        """Return the relative distance between two sketches of the micro-batch with this ``index``."""
        return math.dist(one, other) / max(math.hypot(*self._right[index]), self._least)

    def cause(self) -> DifferenceCause | None:
        """Return the cause of the difference, or None unless the helper has completed its `thorough_preludes`."""
        *preludes, reverse = self._runs
        if [*map(list, preludes)] != thorough_preludes(reverse):
            return None
        first = min(reverse)
        repeats = [run[first] for run in preludes]
        apart = [self._apart(first, *pair) for pair in combinations(repeats, 2)]
        if max(apart) > self._rounding:
            # Carried state drifts, settles or recurs from pass to pass. Random results are all about equally far apart.
            to_last = [self._apart(first, each, repeats[-1]) for each in repeats[:-1]]
            if min(apart) <= self._rounding or all(later <= before / CLOSER for before, later in pairwise(to_last)):
                return DifferenceCause.ORDER
            is_explained = max(apart) >= NOISY * self._apart(first, repeats[0], self._right[first])
            return DifferenceCause.NOISE if is_explained else DifferenceCause.MACHINE
        moved = [k for k, each in reverse.items() if self._apart(k, each, preludes[-1][k]) > self._rounding]
        # The first micro-batch was the same after any other, as long as the gradient was empty.
        if first in moved and len(moved) > 1:
            return DifferenceCause.GRADIENT
        return DifferenceCause.ORDER if moved else DifferenceCause.MACHINE


BUDGET, LEAST_COST, MARGIN = 0.02, 0.1, 1.5
"""Routine audits take at most the fraction `BUDGET` of a run's time. An audit costs what helpers save in a step, which
counts as at least `LEAST_COST` of the step. It often slows the neighbouring steps too, so it is due only when `MARGIN`
times its cost has been saved up."""
MOST_PLACES = 8
"""The most micro-batches in an audit's job. Each costs the main worker two passes over its gradient."""
PROOFS = 3
"""The audits in a row that a helper must pass after a difference."""
WITNESSES = 6
"""A helper's step is safe from being undone once that helper has passed this many later audits. One audit is only a
sample, and misses a habit that shows only at some places in a step, or in some steps."""
FIRST_PAUSE, LONGEST_PAUSE = 4, 256
"""The steps for which a helper is not audited, after `PROOFS` of its audits in a row have had no result."""
GROSS = 2.0
"""A difference that does not recur still becomes a finding if it was more than this many times what rounding
explains."""
FAINT, ABSORBED = 1e-3, 1 / 16
"""Lower bounds for the norm by which a distance is divided. That is at least `ABSORBED` times the norm of the step's
accumulated gradient, whose rounding a sketch includes. Unless the run is exact, it is also at least `FAINT` times the
largest norm so far, since quantization swamps a vanishing gradient."""
OF_SCRIPT = {
    DifferenceCause.ORDER: (
        "the script's micro-batches depend on each other: a helper gets other gradients for them in another order",
        "Look for carried state, such as a hidden state, a context or a counter, and for code that acts at some place "
        "in the loop: make each micro-batch independent, and do the rest between steps",
    ),
    DifferenceCause.GRADIENT: (
        "the script's micro-batches depend on each other: each seems to use the accumulated gradient, of which a worker "
        "has only its own part",
        "Look for .grad or clipping inside the loop: take a micro-batch's own gradient from torch.autograd.grad, and "
        "clip after the loop",
    ),
    DifferenceCause.NOISE: (
        "a helper gets another gradient each time for the same micro-batch and seed",
        "The cause is the script's own generator, or carried state, such as a hidden state: draw from torch's global "
        "generator, and make each micro-batch independent",
    ),
}
"""For each cause that lies in the script, the two halves of its warning: the fact, and what the user can do."""
UNLIKE_DRAWS = (
    "a helper's gradient differs from its own, also without nn.Dropout",
    "Unlike devices may draw different random numbers, but an audit cannot tell that from a fault: turn off other "
    "dropout, such as that of attention",
)
ONCE = (
    "the gradient of worker {} has differed from its own in one audit, and no later one has found the cause",
    "Look for micro-batches that depend on each other in some steps, as by carried state, for a teacher whose update one "
    "worker has missed, and for an unreliable card",
)
FROZEN = (
    "worker {} trains other parameters than it does, so that worker does not help while they differ: requires_grad of {} "
    "is set at only one of them. Let all workers freeze the same ones. To draw those at random, seed a generator with "
    "the step"
)


class AuditFindings(NamedTuple):
    """A summary of the audits so far, for the notice that tells the user what to expect of the result."""

    passed: int = 0
    """The number of audits that have passed. Each helper's counts separately."""
    is_random: bool = False
    """Whether micro-batches draw random numbers, which differ from worker to worker."""


class SharingFinding(NamedTuple):
    """The conclusion that help would change the result of the training, and so must stop."""

    worker: int | None
    """The helper that is at fault, or None if the script is, so that no helper may help."""
    text: str
    """The warning for the terminal: the fact, what the run does about it, and what the user can do."""
    sound_steps: int | None = None
    """The number of steps before the first one that may be wrong because of it. None if no step is affected."""


@dataclass
class OpenAudit:
    """One helper's audit, from the order until both the helper and the main worker have reported their results."""

    step: int
    audit: Audit
    indices: list[int]
    """The micro-batches of the helper's job, in falling order."""
    own: AuditResult | None = None
    bits: Bits = Bits.DENSE
    """The codec with which the helper has received the weights."""
    is_conclusive: bool = True  # see `Auditor.add_own`
    theirs: AuditResult | None = None


@dataclass
class AuditRecord:
    """What the audits of one helper have shown since it joined."""

    parts: int = 1
    """In how many smaller micro-batches it computes one of the main worker's."""
    owed: float = 0
    """The audits that it must pass in a row before its gradients count. With inf, they never will."""
    doubt: float = 0.0
    """The `AuditComparison.excess` of a difference whose cause is not known yet; 0 if there is none."""
    has_dropout: bool = True
    """Whether its audits leave dropout on: see `Audit`."""
    tries: int = 0
    """The audits that were ordered since the last one that had a result."""
    has_helped: bool = False
    """Whether it has ever had a job whose gradient was to count."""
    is_unchecked: bool = False
    """Whether it has had such a job since it last passed an audit."""
    pause: Backoff = field(default_factory=lambda: Backoff(FIRST_PAUSE, LONGEST_PAUSE))
    open: OpenAudit | None = None


class AuditBudget:
    """Limits the time that routine audits take. It saves up the fraction `BUDGET` of the run's time as `credit`, and
    subtracts what audits cost. The `Auditor` orders an audit when the credit covers its price."""

    def __init__(self, rng: Random) -> None:
        self.credit = 0.0
        self._rng = rng
        self._gains = RunningMedian()  # of shared steps, as shares of their time alone
        self._alone = RunningMedian()  # that time
        self._margin = MARGIN
        self._is_charged = False  # whether the last audit has kept helpers from their work

    @property
    def _gain(self) -> float:
        """The fraction of the main worker's time alone that helpers usually save. Two equal workers would save half."""
        return max(self._gains.usual(0.5), LEAST_COST)

    @property
    def _price(self) -> float:
        """The seconds of credit that an audit needs."""
        return self._margin * self._gain * self._alone.usual()

    @property
    def is_due(self) -> bool:
        """Whether enough time is saved up for a routine audit."""
        return self.credit >= self._price

    def add_step(self, seconds: float, alone: float, gain: float, is_disturbed: bool) -> None:
        """Account for a step.

        Args:
            seconds: How long the step took.
            alone: How long the main worker alone would have needed for its micro-batches.
            gain: The seconds that helpers have saved.
            is_disturbed: Whether an audit may have kept them from saving more.
        """
        self._alone.append(alone)
        if not is_disturbed:
            self._gains.append(gain / alone)
        elif self._is_charged:
            self.credit -= max(0.0, self._gain * alone - gain)
        self.credit += BUDGET * seconds

    def begin_audit(self, is_charged: bool) -> None:
        """Record that an audit begins, and drop any credit beyond its price. It costs credit only if it ``is_charged``,
        because it keeps helpers from useful work."""
        self.credit, self._is_charged = min(self.credit, self._price), is_charged
        self._margin = MARGIN * self._rng.uniform(1.0, 1.2)  # so that audits keep no rhythm with a habit of the script


class Auditor:
    """Orders and judges the audits of all helpers. The main worker's `Dealer` owns it, and it has no clock and no I/O.

    A helper's gradients do not count before it has passed an audit, or after one has shown a difference. Further audits
    then find the cause. The resulting `SharingFinding` stops that helper, or all helpers if the script is the cause. It
    may affect the steps since their last `WITNESSES` audits, which the run must then repeat.

    Args:
        names: The names of the model's trained tensors. Without any, as in the simulator, there are no audits.
        is_exact: Whether the run has ``--exact``, which makes audits stricter.
        earlier: The number of steps that the run has already taken.
    """

    def __init__(self, names: Sequence[str], is_exact: bool = False, earlier: int = 0) -> None:
        self.records: dict[int, AuditRecord] = {}
        self.warnings: dict[str, str] = {}
        """Warnings for the user, by subject. The main worker's loop removes them, and shows each subject only once."""
        self.is_script_ruled_out = False
        """Whether a finding against the script stands, so that no helper may help."""
        self.owed_at_start: dict[int, float] = {}
        """By worker: the `AuditRecord.owed` with which a helper begins after a finding against it."""
        self.unchecked: dict[int, list[int]] = {}
        """For each helper, the stretches of its help that a finding would affect. A stretch is given as the number of
        the run's steps before it, and ends with an audit that passes."""
        self.figures = Counter[str]()
        """The numbers of passed and failed audits since `RunReview.figures` last cleared this."""
        self.is_wanted = False
        """Whether the next step with an idle helper is to be audited, whatever that costs."""
        self._found: list[SharingFinding] = []
        self._steps = earlier  # of the run, before the present one
        self._names = names
        self._is_exact = is_exact
        self._rng = Random(earlier)
        self.budget = AuditBudget(self._rng)
        self.findings = AuditFindings()
        self._has_evaluated = False  # since the last audit, and within the budget
        self._checked = Counter[int]()  # how often each place was. Those that lag behind are drawn first.
        self._largest_norm = 0.0

    def admit(self, worker: int, parts: int) -> AuditRecord:
        """Create and return the record of a helper that has joined, and that computes each micro-batch in this many
        ``parts``. With several parts, a wrong gradient is often nearly right, so such a helper must pass more audits.
        """
        owed = max(self.owed_at_start.get(worker, 0), PROOFS if parts > 1 else 2 if self._is_exact else 1)
        self.records[worker] = AuditRecord(parts, math.inf if self.is_script_ruled_out else owed if self._names else 0)
        return self.records[worker]

    def begin_step(self, steps: int) -> None:
        """Record that the run has taken these ``steps``, and begins another one."""
        self._steps = steps

    def note_help(self, workers: Collection[int]) -> None:
        """Record that these helpers have had a share of the present step, which a later finding could therefore
        affect."""
        for worker in workers:
            record = self.records.get(worker, AuditRecord())  # it may have left since
            if not record.is_unchecked:
                self.unchecked.setdefault(worker, []).append(self._steps)
            record.has_helped = record.is_unchecked = True

    def sound_steps(self, worker: int | None = None) -> int | None:
        """Return the number of steps before the first one that a finding against this ``worker`` would affect. Without
        a worker, the finding is one against the script. Returns None if it would affect no step."""
        return min((steps[0] for other, steps in self.unchecked.items() if worker in (None, other)), default=None)

    def note_evaluation(self) -> None:
        """Record that the main worker has evaluated the model. Its helpers may not have run that code, so the next
        audit comes sooner."""
        self._has_evaluated |= self.budget.credit >= 0

    # ordering

    @property
    def _has_help(self) -> bool:
        """Whether a trusted helper has contributed to a step since its last audit."""
        return bool(self._names) and any(record.is_unchecked and not record.owed for record in self.records.values())

    def is_due(self, step: int, idle: Iterable[int]) -> bool:
        """Whether the ``step`` with this number is to be audited, if these helpers are ``idle``."""
        if self._has_help and (self.budget.is_due or self._has_evaluated):
            return True
        records = (record for record in map(self.records.__getitem__, idle) if record.owed < math.inf)
        return any(not record.pause.is_paused(step) if record.owed else self.is_wanted for record in records)

    def order(self, step: int, sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed]) -> dict[int, OpenAudit]:
        """Begin an audit, and choose the micro-batches that each idle helper computes in it.

        Args:
            step: The number of the audited step.
            sizes: The sizes of its micro-batches that nobody has begun, by index.
            speeds: The speeds of the main worker and of the idle helpers.

        Returns:
            The audit of each helper that gets a job.
        """
        records = {w: record for w, record in self.records.items() if w in speeds and record.owed < math.inf}
        has_dropout = all(record.parts == 1 and record.has_dropout for record in records.values())
        first, *inner = sizes
        drawn = sorted(inner[:-1], key=lambda index: (self._checked[index], self._rng.random()))
        places = [*inner[-1:], first, *drawn]
        jobs = {}
        for worker, record in records.items():
            # A helper that is still at it when the next step begins misses that one, and its script's code after it.
            passes = sum(speeds[MAIN].computing(size) / speeds[worker].computing(size) for size in sizes.values())
            count = MOST_PLACES if record.doubt else max(2, round(passes) - 1)
            fitting = [index for index in places if sizes[index] < speeds[worker].limit]
            if indices := sorted(fitting[: min(count, MOST_PLACES)], reverse=True):
                audit = Audit(step, has_dropout, _preludes(record, indices), sends_gradient=not record.has_helped)
                jobs[worker] = record.open = OpenAudit(step, audit, indices)
            record.tries += 1
            if record.tries % PROOFS == 0:
                record.pause.pause(step)
        self.is_wanted = False
        if jobs:
            self._checked.update({index for job in jobs.values() for index in job.indices})
            self.budget.begin_audit(is_charged=self._has_help)
            self._has_evaluated = False
        return jobs

    # judging

    def add_own(self, step: int, result: AuditResult, bits: Bits, is_conclusive: bool = True) -> None:
        """Add the main worker's ``result`` for a ``step``, and judge the audits whose helpers have reported.

        Args:
            step: The number of the audited step.
            result: The main worker's sketches.
            bits: The codec with which the helpers have received that step's weights.
            is_conclusive: False while the search for state that micro-batches advance is undecided. Helpers must then
                pass a further audit.
        """
        self.findings = self.findings._replace(is_random=self.findings.is_random or result.is_random)
        for worker, record in self.records.items():
            if record.open is not None and record.open.step == step:
                record.open.own, record.open.bits, record.open.is_conclusive = result, bits, is_conclusive
                self._conclude(worker)

    def add(self, worker: int, step: int, result: AuditResult) -> None:
        """Add a helper's ``result`` for a ``step``, and judge its audit if the main worker has reported."""
        if (audit := self.records[worker].open) is not None and audit.step == step:
            audit.theirs = result
            self._conclude(worker)

    def check_frozen(self, worker: int, own: Iterable[int], theirs: Iterable[int]) -> bool:
        """Return whether a helper has frozen the same parameters as the main worker, and queue a warning if it has not.
        ``own`` and ``theirs`` are the indices of those parameters."""
        if differing := set(own) ^ set(theirs):
            name = self._names[min(*differing, len(self._names) - 1)]
            self.warnings[f"frozen {worker}"] = FROZEN.format(worker, name)
        return not differing

    def _conclude(self, worker: int) -> None:
        """Judge a helper's open audit, once both results are there."""
        record = self.records[worker]
        if (audit := record.open) is None or (own := audit.own) is None or (theirs := audit.theirs) is None:
            return
        record.open = None
        if not math.isfinite(own.accumulated):  # as in a scaler's first steps, which is no fault of the helper
            record.tries = 0
            record.pause.recover()
            return
        if not (self.check_frozen(worker, own.frozen, theirs.frozen) and are_comparable(own, theirs)):
            return
        self._largest_norm = max(self._largest_norm, *(math.hypot(*sketch) for sketch in own.runs[-1].values()))
        least = max(0.0 if self._is_exact else FAINT * self._largest_norm, ABSORBED * own.accumulated, 1e-30)
        found = AuditComparison(own, theirs, limit_of(own, theirs, audit.bits, record.parts, self._is_exact), least)
        draws_differently = (own.is_random or theirs.is_random) and own.platform != theirs.platform
        if found.excess <= 1:
            self._pass(worker, audit.is_conclusive)
        elif audit.bits < Bits.EIGHT or (draws_differently and audit.audit.has_dropout):
            # The next audit has finer weights, or no dropout.
            record.has_dropout &= not draws_differently
            record.owed = record.owed or 1
        else:
            self._fail(worker, found, draws_differently)

    def _pass(self, worker: int, is_conclusive: bool) -> None:
        """Record that a helper has passed an audit. Once it owes no further one, the oldest stretch of its help may be
        confirmed."""
        record = self.records[worker]
        self.figures["audits"] += 1
        self.findings = self.findings._replace(passed=self.findings.passed + 1)
        record.tries, record.owed = 0, max(0 if is_conclusive else 1, record.owed - 1)
        if record.owed:
            return
        if record.doubt > GROSS:
            self._rule_out_helper(worker, ONCE[0].format(worker), ONCE[1])
            return
        record.doubt, record.is_unchecked = 0.0, False
        for other, stretches in list(self.unchecked.items()):
            if other not in self.records or (other == worker and len(stretches) >= WITNESSES):
                del stretches[0]  # the audits of the others must do for a helper that has left
            if not stretches:
                del self.unchecked[other]

    def _fail(self, worker: int, found: AuditComparison, draws_differently: bool) -> None:
        """Record a difference. It becomes a finding if its cause is known, and otherwise a doubt for thorough audits to
        settle."""
        record, cause = self.records[worker], found.cause()
        self.figures["differences"] += 1
        record.tries = 0
        if record.owed == math.inf:  # another helper's audit of the same step has decided
            return
        if cause in OF_SCRIPT:
            self.rule_out_script(*OF_SCRIPT[cause])
        elif cause is None or not record.doubt:
            record.doubt, record.owed = found.excess, PROOFS
        else:
            self._rule_out_helper(worker, *(UNLIKE_DRAWS if draws_differently else self._of_machine(worker, found)))

    # findings

    def rule_out_script(self, fact: str, advice: str) -> None:
        """Stop all helpers for the rest of the run, because of a ``fact`` about the script. Only the first call makes a
        finding, whose text ends with the ``advice``."""
        if not self.is_script_ruled_out:
            self._found.append(SharingFinding(None, f"{fact}, so worker 0 goes on alone. {advice}"))
        self.is_script_ruled_out = True
        for record in self.records.values():
            record.owed, record.doubt = math.inf, 0.0

    def _rule_out_helper(self, worker: int, fact: str, advice: str) -> None:
        """Stop one helper for as long as it stays connected, and make a finding of that."""
        self._found.append(SharingFinding(worker, f"{fact}, so that worker no longer helps. {advice}"))
        self.owed_at_start[worker] = PROOFS
        self.records[worker].owed, self.records[worker].doubt = math.inf, 0.0

    def settle_doubts(self) -> None:
        """At the run's end, turn each gross difference whose cause is still unknown into a finding, because no further
        audit will come."""
        for worker, record in self.records.items():
            if record.doubt > GROSS and worker in self.unchecked:
                self._rule_out_helper(worker, ONCE[0].format(worker), ONCE[1])

    def take_findings(self) -> list[SharingFinding]:
        """Return the findings since the last call. Call it between two steps, when `note_help` has recorded all steps
        that they affect."""
        found, self._found = self._found, []
        return [each._replace(sound_steps=self.sound_steps(each.worker)) for each in found]

    def _of_machine(self, worker: int, found: AuditComparison) -> tuple[str, str]:
        """Word the fact and the advice for a helper that agrees with itself, but not with the main worker."""
        by = f"by {float(f'{100 * found.distance:.2g}'):,g} %"
        if (parts := self.records[worker].parts) > 1:
            return (
                f"worker {worker} has smaller micro-batches, and the gradient of {parts} of those differs from that of "
                f"one of its own {by}",
                "The cause may be batch norm, a contrastive loss, a mean over uneven texts or random numbers: give all "
                "workers its batch size and accumulation",
            )
        right, wrong, each = found.right, found.wrong, len(found.right) // len(self._names)
        by_tensor = [math.dist(right[k : k + each], wrong[k : k + each]) for k in range(0, len(right), each)]
        name = self._names[by_tensor.index(max(by_tensor))]
        ratio = math.hypot(*wrong) / max(math.hypot(*right), 1e-30)
        scaled = "" if 0.8 < ratio < 1.25 else f", and has {ratio:.2g} times the norm"
        return (
            f"the gradient of worker {worker} differs from its own {by} on the same micro-batch, most in {name}{scaled}",
            "Look for code or files that differ between the machines, for a teacher, a loss weight or a counter "
            "whose updates one worker has missed, and for carried state from the last step",
        )


def _preludes(record: AuditRecord, indices: list[int]) -> list[list[int]]:
    """Return the preludes for an audit of the helper with this ``record``, whose job has these ``indices`` in falling
    order."""
    if record.doubt:
        return thorough_preludes(indices)
    # A newcomer computes one twice, which shows a dependence that is weaker than the difference between two machines.
    repeated = indices[0] if indices[0] == indices[-1] + 1 else indices[-1]
    return [[repeated]] if record.owed else []
