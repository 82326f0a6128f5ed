"""`Holdups`: the notices on what keeps a run in lockstep, or a helper idle."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from .auditor import PROOFS
from .codings import Coding
from .helpers import FAULTS, Helper
from .lag import Lag
from .measures import Measures

LASTING = 6
"""The steps for which a cause must hold before it is named. A helper's start takes about as many."""
SLOW_ANSWER = 10.0
"""Seconds from which a helper's first job counts as slow."""


class Holdups:
    """Looks at the ``helpers``, ``measures`` and ``lag`` of a `Dealer`, which calls it before a step, and changes none of them.

    It names each cause once. Audits and a lack of memory have warnings of their own.
    """

    def __init__(self, helpers: Mapping[int, Helper], measures: Measures, lag: Lag) -> None:
        self._helpers = helpers
        self._measures = measures
        self._lag = lag
        self._since: dict[str, int] = {}  # by subject: the step from which on it has held
        self._told: set[str] = set()

    def notice(self, step: int, now: float, coding: Coding) -> str:
        """The text for a cause that has lasted until this ``step``, and is new to the user; empty if there is none."""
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
        elif lag.guard.has_decided and not lag.is_on and lag.guard.gap is not None:
            change = f"change a gradient by about {100 * lag.guard.gap:.0f} %"
            yield "gap", f"helpers do not work ahead, since that would {change}. The run measures that again later"

    def _of_idleness(self, step: int, now: float, coding: Coding) -> Iterator[tuple[str, str]]:
        for worker, helper in self._helpers.items():
            is_timed = self._measures.helpers[worker].jobs > 0
            waited = max((now - job.began for job in helper.jobs.values()), default=0.0)
            is_left_out = helper.is_planned and step > helper.last_share + 2
            # With one micro-batch and no lag, no helper can have a share, however fast it is.
            could_share = self._measures.micro_batches > 1 or self._lag.is_on
            if helper.faults >= FAULTS:
                subject = "faults"
                cause = f"{FAULTS} of its jobs in a row have brought no usable gradient: see its log"
            elif helper.audits.owed and helper.audits.tries >= PROOFS:
                subject = "audits"
                cause = "no audit could compare its gradient, as when that has NaN or Inf: test its card"
            elif not is_timed and waited >= SLOW_ANSWER:
                subject = "start"
                cause = (
                    f"it has not answered its first job after {waited:.0f} s: its link, or its script's start, is slow"
                )
            elif is_timed and is_left_out and could_share:
                subject = "slow"
                cause = self._measures.slowness_of(worker, coding)
            else:
                continue
            yield f"{subject} {worker}", f"worker {worker} is idle, since {cause}. It gets a trial from time to time"
