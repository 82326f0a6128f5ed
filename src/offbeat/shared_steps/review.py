"""Reviews the run between two steps, for the figures of its trace and the notices on its terminal."""

import math
from collections.abc import Iterator, Mapping
from functools import partial
from statistics import median_low

from ..methods.added_moves.fleet import most_workers
from .auditor import PROOFS, Auditor
from .bookkeeping import FAULTS, Helper, OpenStep
from .choice import Announcer
from .lag import Lag
from .measures import Measures
from .pieces import Coding
from .plan import MAIN

LASTING = 6
"""The steps for which a cause must hold before it is named. A helper's start takes about as many."""
SLOW_ANSWER = 10.0
"""Seconds from which a helper's first job counts as slow."""


class RunReview:
    """Reports on a `Dealer`'s work: it computes each step's figures, has `Lag` reconsider working ahead, and explains
    why the run is in lockstep or a helper is idle.

    The dealer calls it, and shares its ``helpers``, ``measures``, ``lag`` and ``auditor`` with it. It gives out no
    jobs. See `Announcer` for ``is_forced``.
    """

    def __init__(
        self, helpers: Mapping[int, Helper], measures: Measures, lag: Lag, auditor: Auditor, is_forced: bool
    ) -> None:
        self.has_cut_norm = False
        """See `Evidence`."""
        self._announcer = Announcer(is_forced)
        self._helpers, self._measures, self._lag, self._auditor = helpers, measures, lag, auditor
        self._since: dict[str, int] = {}  # by subject: the step from which on it has held
        self._told: set[str] = set()
        self._behind: dict[int, float] = {}  # by how much each worker alone would have taken longer than the fastest

    def figures(self, step: OpenStep, coding: Coding) -> dict[str, float]:
        """Return the numbers that the trace records for a ``step``, and reset the counts of audits.

        - ``micro_batches``: how many the script's step has.
        - ``spared``: the seconds by which the fastest worker alone would have worked longer than the main worker has.
        - ``share_N``: the fraction of the step that worker N has contributed.
        - ``early``: the fraction that was computed with a lag of one step.
        - ``early_gap``: the gradient error, if it was measured.
        - ``audits``, ``differences``: how many audits have passed and failed since the last step.
        - ``latency``, ``byte_seconds``: the delay and the time per byte of a typical helper's link.
        """
        figures = {"micro_batches": float(len(step.uncut)), **self._auditor.figures}
        self._auditor.figures.clear()
        if not (self._helpers or step.counted.keys() - {MAIN}):
            return figures
        speeds = self._measures.speeds(self._measures.timed, coding)
        figures["spared"] = self._time_alone(step, coding) - step.own_seconds
        figures |= {f"share_{worker}": share for worker, share in step.shares.items()}
        if step.early:
            figures["early"] = step.early / len(step.sizes)
        if step.gradient_error is not None:
            figures["early_gap"] = step.gradient_error
        if links := [speed for worker, speed in speeds.items() if worker != MAIN]:
            figures["latency"] = median_low(speed.delay for speed in links) / 2
            figures["byte_seconds"] = median_low(speed.down + speed.up for speed in links) / coding.bytes
        return figures

    def _time_alone(self, step: OpenStep, coding: Coding) -> float:
        """The seconds by which a ``step`` lengthens the run of the fastest worker alone. That is one worker for all
        steps, and not whichever is ahead at the moment."""
        times = self._measures.lone_times(step.uncut, coding)
        behind = {worker: self._behind.get(worker, 0.0) + seconds for worker, seconds in times.items()}
        least = min(behind.values())
        self._behind = {worker: seconds - least for worker, seconds in behind.items()}
        return least

    def notice(self, step: OpenStep, coding: Coding, now: float, steps_left: float | None, lapse: str) -> str:
        """See `Dealer.notice`, which is called after this ``step``."""
        lag, number = self._lag, step.number
        evidence = self._measures.evidence(coding, [w for w, each in self._helpers.items() if not each.is_planned])
        if evidence is not None:
            prospect = evidence.prospect._replace(keeps_last=step.ends.keeps_last)
            lag.review(prospect, number)
            prospect = prospect._replace(is_ahead=lag.is_on)
            evidence = evidence._replace(
                prospect=prospect,
                limit=partial(self._measures.limit_of, prospect),
                is_known=evidence.is_known and not lag.is_open(number),
                gradient_error=lag.guard.gradient_error if lag.pays and lag.is_possible else None,
                has_cut_norm=self.has_cut_norm,
                was_ahead=lag.has_counted,
                audits=self._auditor.findings,
                lapse=lapse,
            )
            workers = most_workers(0 if steps_left is None else number + steps_left, number)
            if any(helper.has_other_data for helper in self._helpers.values()):
                workers = 1  # it could take no whole step
            if text := self._announcer.notice(evidence, number, workers):
                return text
        return self._holdup(number, now, coding)

    def _holdup(self, step: int, now: float, coding: Coding) -> str:
        """What has kept the run in lockstep or a helper idle until this ``step``, if that is new to the user; empty if
        there is none. Differences in audits and a lack of memory have warnings of their own."""
        causes = dict(self._of_lockstep()) | dict(self._of_idleness(step, now, coding))
        self._since = {subject: self._since.get(subject, step) for subject in causes}
        for subject, since in self._since.items():
            if step >= since + LASTING and subject not in self._told:
                self._told.add(subject)
                return causes[subject]
        return ""

    def _of_lockstep(self) -> Iterator[tuple[str, str]]:
        lag = self._lag
        if not (lag.pays and self._helpers):
            return
        if lag.obstacle:
            yield lag.obstacle, f"helpers do not work ahead while {lag.obstacle}"
        elif lag.guard.has_decided and not lag.is_on and lag.guard.gradient_error is not None:
            change = f"change a gradient by about {100 * lag.guard.gradient_error:.0f} %"
            yield (
                "gradient error",
                f"helpers do not work ahead, since that would {change}. The run measures that again later",
            )

    def _of_idleness(self, step: int, now: float, coding: Coding) -> Iterator[tuple[str, str]]:
        for worker, helper in self._helpers.items():
            is_timed = self._measures.helpers[worker].jobs > 0
            waited = max((now - job.began for job in helper.jobs.values()), default=0.0)
            is_left_out = helper.is_planned and step > helper.last_share + 2
            if helper.faults >= FAULTS:
                subject = "faults"
                cause = f"{FAULTS} of its jobs in a row have brought no usable gradient: see its log"
            elif 0 < helper.audits.owed < math.inf and helper.audits.tries >= PROOFS:
                subject = "audits"
                cause = "no audit could compare its gradient, as when that has NaN or Inf: test its card"
            elif not is_timed and waited >= SLOW_ANSWER:
                subject = "start"
                cause = (
                    f"it has not answered its first job after {waited:.0f} s: its link, or its script's start, is slow"
                )
            elif is_timed and is_left_out:
                subject = "slow"
                cause = self._measures.slowness_of(worker, coding)
            else:
                continue
            yield f"{subject} {worker}", f"worker {worker} is idle, since {cause}. It gets a trial from time to time"
