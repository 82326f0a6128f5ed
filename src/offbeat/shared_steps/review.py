"""`RunReview`: what the main worker concludes between its steps, for the run's way, its terminal and its trace."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from statistics import median_low

from .auditor import Auditor
from .choice import ModeSelector, StepChoice
from .codings import Coding
from .helpers import Helper
from .holdups import Holdups
from .lag import Lag
from .measures import Measures
from .open_step import OpenStep
from .plan import MAIN
from .times import total_computing


class RunReview:
    """Looks at the ``helpers``, ``measures``, ``lag`` and ``auditor`` of a `Dealer`, which calls it, and deals nothing. If it
    ``is_forced``, the run shares its steps even where whole ones are faster."""

    def __init__(
        self, helpers: Mapping[int, Helper], measures: Measures, lag: Lag, auditor: Auditor | None, is_forced: bool
    ) -> None:
        self.judge = ModeSelector(is_forced)
        self._helpers, self._measures, self._lag, self._auditor = helpers, measures, lag, auditor
        self._holdups = Holdups(helpers, measures, lag)

    def figures(self, step: OpenStep, coding: Coding) -> dict[str, float]:
        """A ``step``, for a trace. ``spared`` are the seconds by which the fastest worker alone would have computed
        longer than the main one has, and ``share_N`` is the fraction that worker N has contributed. ``early`` is the
        fraction with a lag of one step, and ``early_gap`` a measurement of the gap. ``audits`` have passed since the last
        step, and ``differences`` have failed. The others describe a helper's usual link."""
        figures = {"micro_batches": float(len(step.sizes))}
        if self._auditor is not None:
            figures |= self._auditor.figures
            self._auditor.figures.clear()
        if not (self._helpers or step.counted.keys() - {MAIN}):
            return figures
        speeds = self._measures.speeds(self._measures.timed, coding)
        fastest = min(total_computing(speed, [step.sizes]) for speed in speeds.values())
        figures["spared"] = fastest - step.own_seconds
        figures |= {f"share_{worker}": n / len(step.sizes) for worker, n in step.counted.items() if worker != MAIN}
        if step.early:
            figures["early"] = step.early / len(step.sizes)
        if step.gap is not None:
            figures["early_gap"] = step.gap
        if links := [speed for worker, speed in speeds.items() if worker != MAIN]:
            figures["latency"] = median_low(speed.delay for speed in links) / 2
            figures["byte_seconds"] = median_low(speed.down + speed.up for speed in links) / coding.bytes
        return figures

    def verdict(
        self, step: OpenStep, coding: Coding, now: float, steps_left: float | None, advancing: str | None, lapse: str
    ) -> StepChoice | None:
        """See `Dealer.verdict`, which is called after this ``step``."""
        lag, number = self._lag, step.number
        left = number if steps_left is None else steps_left
        if any(helper.has_other_data for helper in self._helpers.values()):
            left = 0  # it could take no whole step
        evidence = self._measures.evidence(coding, [w for w, each in self._helpers.items() if not each.is_planned])
        if evidence is not None:
            prospect = evidence.prospect._replace(keeps_last=step.ends.keeps_last)
            lag.review(prospect, number)
            prospect = prospect._replace(is_ahead=lag.is_on)
            evidence = evidence._replace(
                prospect=prospect,
                limit=partial(self._measures.limit_of, prospect),
                is_known=evidence.is_known and not lag.is_open(number),
                gap=lag.guard.gap if lag.pays and lag.is_possible else None,
                was_ahead=lag.has_counted,
            )
            if self._auditor is not None:
                evidence = evidence._replace(advancing=advancing, audits=self._auditor.findings, lapse=lapse)
        choice = self.judge.judge(evidence, number, now, left)
        if choice is None and self.judge.shares and (text := self._holdups.notice(number, now, coding)):
            return StepChoice(True, text)
        return choice
