"""Decides whether the main worker cuts a step's micro-batches into parts, and runs the audits that must allow it first.

`cuts` plans where to cut, and has the rules by which the parts are weighed.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from ...core.tiles import Bits
from ...runtime.protocol.accounts.jobs import Audit, AuditResult, Cut
from ..auditor import ABSORBED, GROSS, PROOFS, ROUNDING, limit_of
from ..backoff import Backoff
from ..dealer import Dealer
from ..times import RunningMedian
from .arrivals import has_compiled
from .cuts import GRADIENT, BatchShape, CutPlan, Examples, Weighing, Weights, distances_of, plan_cuts, weights_of
from .interface import Script
from .micro_batches import StepPart
from .state import batch_norms

CLEAR_GAIN, LEAST_GAIN = 1.1, 1.05
"""The factor by which cutting must promise to speed a step up: to begin, and to go on."""
LEAST, LEAST_NORMED = 2, 16
"""The fewest examples in a part, and the fewest if the model has batch norm. Code that squeezes a tensor fails on a
single example, so a part has only one if an audited part had only one."""
TIMED = 3
"""This many of the main worker's parts after a whole micro-batch are timed against it, to measure what cutting
costs."""
TRIAL_WEIGHT = 0.37
"""The factor for the gradients of an audit's parts. No rule gives this weight, so the audit also shows whether the
script's gradients can be scaled."""
FIRST_REST, LONGEST_REST = 8, 1024
"""The steps between two audits that are only for cutting."""
FIRST_BAN, LONGEST_BAN = 256, 65536
"""The steps without cuts, and without such audits, after one has failed."""
NOT_CUT = "it does not cut its micro-batches, since {}. So a step can use only as many workers as it has micro-batches"
OTHER_GRADIENT = (
    "their parts do not add up to the gradient of the whole, as with a loss that compares examples or draws noise"
)
OTHER_RECORD = "their parts do not add up to what the script records or logs as {!r}, which is no sum or mean"
FAILS = "the script has failed on a part of one"
LATE_ADVICE = "To use the helpers, accumulate two micro-batches for each worker, so that none is cut"


class CutStep(NamedTuple):
    """A step whose micro-batches are cut."""

    plan: CutPlan
    """Its parts, each with the factor for its gradient."""
    weights: dict[int, Weights]
    """The weights of the parts under each rule, by the index of each micro-batch that has parts."""


class OpenTrial(NamedTuple):
    """The parts that a helper has been told to compute in an audit. They are kept until it reports."""

    cuts: list[Cut]
    weights: Weights
    sizes: list[float]  # of the whole, and of the parts


class Cutter:
    """Cuts the main worker's steps if they have too few micro-batches to keep all helpers busy.

    A step is cut only while that is measured to pay, and only after an audit in which the parts have reproduced the
    gradient and the records of the whole. Only the script's thread calls this object.

    Args:
        dealer: The main worker's dealer, for its helpers, its measured times and its auditor.
        script: The training script.
        is_exact: Whether the run has ``--exact``. A model with batch norm is then not cut.
    """

    def __init__(self, dealer: Dealer, script: Script, is_exact: bool) -> None:
        self.obstacle = ""
        """What in the script forbids cuts, to follow the word "since"; empty if nothing does."""
        self.is_paused = False
        """Whether there are no cuts for now, and no audits with any."""
        self.has_cut = False
        self.is_in_use = False
        """Whether any audit has had parts, so that gradients may have to be scaled."""
        self._dealer = dealer
        self._script = script
        self._is_exact = is_exact
        self._norms = batch_norms(script.model)
        self._has_batch_norm = bool(self._norms)
        self._weighing = Weighing()
        self._owed = PROOFS  # audits that must pass before a step is cut
        self._least = LEAST
        self._trims: bool | None = None  # None: no audit has had any padding to trim
        self._has_failed = False  # on a part, which rules out cuts for good
        self._trials: dict[int, OpenTrial] = {}  # by step
        self._rest, self._ban = Backoff(FIRST_REST, LONGEST_REST), Backoff(FIRST_BAN, LONGEST_BAN)
        self._overhead = RunningMedian()  # the share of a micro-batch's time that even its smallest part would take
        self._whole_pace = RunningMedian()  # of the main worker
        self._parts_in_a_row = 0  # of the main worker

    # before a step

    def cut(self, micro_batches: list[Any], sizes: Sequence[float], is_following: bool = False) -> CutStep | None:
        """Decide how to cut a step. Returns None if it is not to be cut, and asks for an audit if only that is missing.

        Args:
            micro_batches: The micro-batches of the dealer's next step.
            sizes: Their sizes.
            is_following: Whether they are instead those of the step after that, for early jobs.
        """
        dealer, measures = self._dealer, self._dealer.measures
        examples = self._examples(micro_batches)
        planned = [worker for worker, helper in dealer.helpers.items() if helper.is_planned]
        plan, gain = self._planned(examples, sizes, planned)
        needed = LEAST_GAIN if measures.is_cutting else CLEAR_GAIN
        measures.is_cutting = not self._owed and self._measured(gain) >= needed
        if plan is None or not measures.is_cutting:
            if gain >= CLEAR_GAIN:
                self._ask_for_audit()
            return None
        free = planned if is_following else dealer.free_for_next_step()
        if free != planned:
            plan, gain = self._planned(examples, sizes, free)
        return None if plan is None or self._measured(gain) < needed else self._weighed(plan, examples)

    def _measured(self, gain: float) -> float:
        """Return a plan's speed-up factor ``gain``, reduced by the measured overhead of computing parts."""
        overhead = min(max(0.0, self._overhead.usual()), 1.0)
        return gain / (overhead * gain + 1 - overhead) if gain else 0.0

    def _examples(self, micro_batches: list[Any]) -> list[Examples]:
        """Return the examples of each micro-batch, if the step has too few micro-batches and may be cut. Otherwise
        return an empty list, and warn if an obstacle leaves a helper idle."""
        helpers, count = self._dealer.helpers.values(), len(micro_batches)
        workers = 1 + len(helpers)
        if not helpers or count >= 2 * workers or self.is_paused or self._ban.is_paused(self._dealer.step):
            return []
        obstacle = FAILS if self._has_failed else self.obstacle
        if any(helper.audits.parts > 1 for helper in helpers):
            obstacle = "a helper has another batch size"
        if self._is_exact and self._has_batch_norm:
            obstacle = "batch norm would then differ from that of the script alone, which --exact rules out"
        examples = [] if obstacle else list(map(Examples, micro_batches))
        if examples and not any(each.count for each in examples):
            obstacle = "they have no tensors with one entry for each example"
        if obstacle:
            self._tell(obstacle, count)
            return []
        has_single_examples = all(each.count < 2 * LEAST for each in examples)
        return [] if has_single_examples and count >= workers else examples

    def _planned(
        self, examples: list[Examples], sizes: Sequence[float], helpers: Sequence[int]
    ) -> tuple[CutPlan | None, float]:
        """Return the best plan for these ``helpers``, and the factor by which it would speed the step up if parts had
        no overhead. Returns None and 0 if the best plan cuts nothing."""
        if not (examples and helpers):
            return None, 0.0
        dealer, trims = self._dealer, bool(self._trims) and self._may_trim
        shapes = [each.shape(size, trims) for each, size in zip(examples, sizes, strict=True)]
        speeds = dealer.measures.speeds(helpers, dealer.coding, is_linear=True)
        plan = plan_cuts(shapes, speeds, self._least_for(shapes))
        if len(plan.cuts) == len(shapes):
            return None, 0.0
        return plan, dealer.seconds_uncut(sizes, speeds) / (plan.seconds + dealer.measures.between)

    @property
    def _may_trim(self) -> bool:
        """Whether a part may lose its padding. Padding counts in batch norm, and compiled code is made for the padded
        width."""
        return not (self._has_batch_norm or has_compiled())

    def _least_for(self, shapes: Sequence[BatchShape]) -> int:
        """Return the fewest examples that a part of these micro-batches may have."""
        if self._has_batch_norm:
            return LEAST_NORMED
        return 1 if self._owed and all(len(shape.rows) < 2 * LEAST for shape in shapes) else self._least

    def _weighed(self, plan: CutPlan, examples: list[Examples]) -> CutStep | None:
        """Give each part of a ``plan`` the factor for its gradient. Returns None if audits have not shown what the
        factors are, or if one is 0."""
        cuts, weights, rules = list[Cut](), dict[int, Weights](), self._weighing.rules
        for index, each in enumerate(examples):
            parts = [cut for cut in plan.cuts if cut.micro_batch == index]
            if len(parts) > 1:
                weights[index] = weights_of(each.counts(rules), parts)
                if (factors := self._weighing.for_gradient(weights[index])) is None:
                    self._ask_for_audit()
                    return None
                if not all(factors):  # a mean over no tokens is NaN
                    return None
                parts = [cut._replace(weight=factor) for cut, factor in zip(parts, factors, strict=True)]
            cuts += parts
        self.has_cut = True
        self._dealer.review.has_cut_norm |= self._has_batch_norm
        return CutStep(plan._replace(cuts=cuts), weights)

    # during a step

    def note_pass(self, size: float, whole: float, seconds: float) -> None:
        """Record the ``seconds`` of one of the main worker's passes, from which the overhead of parts is estimated. The
        pass had this ``size``, and its whole micro-batch has the size ``whole``."""
        is_part = size < whole
        self._has_batch_norm = any(norm.training for norm in self._norms)
        if not is_part and self._parts_in_a_row:
            self._whole_pace.clear()
        self._parts_in_a_row = self._parts_in_a_row + 1 if is_part else 0
        if not is_part:
            self._whole_pace.append(seconds / size)
        elif self._parts_in_a_row <= TIMED and self._whole_pace.usual():
            self._overhead.append((seconds / self._whole_pace.usual() - size) / (whole - size))

    def join_records(self, step: CutStep, part: StepPart) -> list[int]:
        """Combine what the parts of each cut micro-batch of a ``step`` have recorded, and add the result to the
        ``part``.

        Returns:
            The indices of the micro-batches whose records cannot be combined with certainty. The main worker must
            compute these again, whole.
        """
        uncertain = []
        for index, weights in step.weights.items():
            parts = [part.take_records_of(k) for k, cut in enumerate(step.plan.cuts) if cut.micro_batch == index]
            names = dict.fromkeys(name for records in parts for name in records)
            whole = {
                name: self._weighing.whole(name, [each.get(name, []) for each in parts], weights) for name in names
            }
            if None in whole.values():
                uncertain.append(index)
                self._ask_for_audit()
            else:
                part.add_whole(index, {name: list(values or ()) for name, values in whole.items()})
        return uncertain

    # audits

    def _ask_for_audit(self) -> None:
        """Have the next step audited, unless an audit with parts is under way or was recent."""
        self._dealer.auditor.is_wanted |= not (self._rest.is_paused(self._dealer.step) or self._is_on_trial)

    @property
    def _is_on_trial(self) -> bool:
        """Whether a helper is still computing an audit with parts."""
        return any(step in helper.jobs for step in self._trials for helper in self._dealer.helpers.values())

    def add_trial(
        self, audit: Audit, helper: int, micro_batches: list[Any], sizes: Sequence[float], index: int
    ) -> Audit:
        """Return the ``audit`` with an order to compute one micro-batch in parts too, if cuts may pay. Otherwise return
        it as it is.

        A script that carries state may fail on a part. So a helper that can work without cuts first has an audit
        without them.

        Args:
            audit: The audit that the auditor has ordered.
            helper: The helper that gets it.
            micro_batches: The micro-batches of the present step.
            sizes: Their sizes.
            index: The index of the one to cut.
        """
        if self._dealer.helpers[helper].audits.owed and len(micro_batches) > len(self._dealer.helpers):
            return audit
        examples, step = self._examples(micro_batches), self._dealer.step
        _, gain = self._planned(examples, sizes, list(self._dealer.helpers))
        if not examples or examples[index].count < 2 or not (gain >= CLEAR_GAIN or self._dealer.measures.is_cutting):
            return audit
        count, size = examples[index].count, sizes[index]
        shape = examples[index].shape(size, trims=self._trims is not False and self._may_trim)
        middle = count // 2 | (count > 2 * LEAST)  # an odd number also splits examples that come in pairs
        spans = (0, middle), (middle, count)
        cuts = [shape.cut(index, *span)._replace(weight=TRIAL_WEIGHT) for span in spans]
        tried = [size, *(shape.size_of(*span) for span in spans)]
        self._trials = {step: OpenTrial(cuts, weights_of(examples[index].counts(), cuts), tried)}
        self._rest.pause(step)
        self.is_in_use = True
        # The whole and its parts show carried state as well as a newcomer's repeated micro-batch does.
        return audit._replace(cuts=cuts, preludes=audit.preludes if len(audit.preludes) > 1 else [])

    def judge(self, step: int, result: AuditResult | None) -> None:
        """Check whether the parts add up to the whole in a helper's ``result`` for the audit of a ``step``, if that had
        parts."""
        if result is None or not result.parts or (trial := self._trials.pop(step, None)) is None:
            return
        whole, *parts = result.parts
        if len(parts) != len(trial.cuts) or not math.isfinite(sum(whole.sketch)):  # as in a scaler's first steps
            self._rest.recover()
            return
        least = ABSORBED * max(TRIAL_WEIGHT * math.hypot(*each.sketch) for each in parts)
        limit = limit_of(result, result, Bits.DENSE, 1, self._is_exact)
        distances = distances_of(trial.weights, result.parts, least)
        if failed := self._weighing.add(distances, limit):
            cause = OTHER_GRADIENT if GRADIENT in failed else OTHER_RECORD.format(min(failed))
            self._fail(trial, cause, is_gross=max(failed.values()) > GROSS * limit)
        else:
            self._pass(trial, [each.seconds for each in result.parts], min(distances[GRADIENT].values()) <= ROUNDING)

    def note_failure(self, step: int) -> None:
        """Record that a helper's script has failed on a part in this ``step``.

        Such a failure may end the helper's process. So cutting is tried again only if trimmed padding may be the cause,
        and then with the padding. If earlier audits have passed, the script has changed its behaviour at some unknown
        step since.
        """
        trial = self._trials.pop(step, None)
        self._dealer.auditor.is_wanted |= trial is None  # to find any state that the part has met
        self._has_failed |= not self._blames_padding(trial)
        self._fail(trial, FAILS, is_gross=trial is not None)

    def _blames_padding(self, trial: OpenTrial | None) -> bool:
        """Whether a ``trial`` was the first to trim padding, which may therefore be why it has failed."""
        return trial is not None and self._trims is None and any(cut.trims for cut in trial.cuts)

    def _pass(self, trial: OpenTrial, seconds: list[float], is_conclusive: bool) -> None:
        """Record a ``trial`` that has passed, with the ``seconds`` of the whole and of its parts. If it
        ``is_conclusive``, no further audit is needed before steps are cut."""
        if self._owed:
            self._rest.recover()
        self._owed = 0 if is_conclusive else max(0, self._owed - 1)
        self._least = min(self._least, *(len(cut.rows) for cut in trial.cuts))
        self._trims = any(cut.trims for cut in trial.cuts) or self._trims
        if not self._dealer.measures.is_cutting:
            self._overhead.clear()
        size = sum(trial.sizes[1:]) / trial.sizes[0]
        self._overhead.append((sum(seconds[1:]) / seconds[0] - size) / (len(trial.cuts) - size))

    def _fail(self, trial: OpenTrial | None, cause: str, is_gross: bool) -> None:
        """Stop cutting because of this ``cause``. If the difference ``is_gross``, the steps that were already cut are
        undone."""
        self._owed = PROOFS
        if self._blames_padding(trial):
            self._trims = False  # the padding may count, and the next audit keeps it
            self._rest.recover()
        elif is_gross and self.has_cut:
            self.undo(cause)
        else:
            self._ban.pause(self._dealer.step)
            self._tell(cause, self._dealer.measures.micro_batches)

    def undo(self, cause: str) -> None:
        """Make a finding of a ``cause`` that has made cut steps wrong. That stops all helpers, and undoes those
        steps."""
        self._dealer.auditor.rule_out_script(f"micro-batches were cut, but {cause}", LATE_ADVICE)

    def _tell(self, cause: str, micro_batches: int) -> None:
        """Warn that steps are not cut, but only if their number of ``micro_batches`` then leaves a helper idle."""
        if micro_batches <= len(self._dealer.helpers):
            self._script.warn("cuts", NOT_CUT.format(cause))
