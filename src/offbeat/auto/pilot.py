"""`Pilot`: follows the gradients of a run, raises the alarm, and decides when an automatic run changes its method."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean
from typing import Any, NamedTuple

from ..core.descent import Rule
from ..core.method import Method
from ..core.values import brief
from ..methods.diloco import DiLoCo
from ..trace import Event, Notice
from .choice import Conditions, choose, rounds, safer
from .diagnosis import diagnosis, happened
from .watchdog import Finding, Objective, Vitals, Watchdog

EXCHANGES, LONG = 4, 10.0
"""An automatic run measures so many exchanges. After so many seconds one is enough."""
SHORTEST = 1e-6
"""The seconds of a round while it measures."""
RETREATS, SHORT_PATIENCE = 4, 4
"""How often it goes back to a good model, and after how many bad windows of the watchdog: it loses little by that."""


def probe(rule: Rule | None) -> Method:
    """The method with which an automatic run begins: rounds as short as the slowest step, which leave nobody out."""
    return rounds(SHORTEST, rule, grace=3600.0)


def is_probe(method: Method) -> bool:
    """Whether ``method`` is a `probe`, with any rule."""
    return getattr(method, "seconds", None) == SHORTEST


class Change(NamedTuple):
    """The method with which a run is to go on."""

    method: Method
    goes_back: bool  # whether from the `BestModel`, and not from the present one
    text: str  # for the user


class Pilot:
    """Of a run of ``workers`` workers with ``method``. If it ``is_automatic``, that is `probe`, or was chosen.

    ``rule`` and the arguments after it are those of `Conditions`. An engine carries out `change`, and then calls
    `changed`. The methods of the pilot have default rules: see `Automatic.running`.
    """

    def __init__(
        self,
        method: Method,
        workers: int,
        is_automatic: bool = False,
        rule: Rule | None = None,
        server_fits: bool = True,
        parameters: int = 0,
        sparse_fits: bool = True,
    ) -> None:
        self.method, self.is_automatic, self.rule, self.server_fits = method, is_automatic, rule, server_fits
        self.parameters, self.sparse_fits = parameters, sparse_fits
        self.watchdog = Watchdog(workers, SHORT_PATIENCE) if is_automatic else Watchdog(workers)
        self.change: Change | None = None
        self.retreats = 0
        self.own_steps = False
        """See `Conditions.own_steps`. An engine sets it."""
        self._measured: defaultdict[int, list[Event]] = defaultdict(
            list
        )  # the gradients of each worker while it probes
        self._founders: set[int] | None = None  # the workers of the first round, once it is over
        self._is_probing = is_automatic and is_probe(method)

    def observe(self, event: Event, vitals: Vitals, objective: Objective = "fixed") -> Notice | None:
        """Take note of a gradient. Returns the alarm, if it goes off now and no `change` answers it."""
        if self._is_probing and self.change is None:
            self._measure(event)
        finding = self.watchdog.observe(vitals, objective)
        if finding is None or self.retreat(happened(finding)):
            return None
        return self._notice(event.seconds, "alarm", finding)

    def remove(self, worker: int) -> None:
        """Take note that a worker has left or crashed, so that no choice waits for its steps."""
        self._measured.pop(worker, None)
        if self._founders is not None:
            self._founders.discard(worker)

    def retreat(self, reason: str) -> bool:
        """Decide to go back to a good model for this ``reason``, if the run may. Returns whether it does."""
        if not self.is_automatic or self.retreats >= RETREATS:
            return False
        method = self.method
        if self._is_probing:
            method = self.change.method if self.change else rounds(1.0, self.rule)
        method = safer(method)
        text = f"{reason}\nthe run goes back to its last good model, with a smaller gain: --method '{brief(method)}'"
        self.change = Change(method, True, text)
        return True

    def new_clock(self) -> tuple[float, float | None] | None:
        """The seconds and the grace of rounds, if the `change` is only one of these, which workers need not know."""
        change = self.change
        if change is None or change.goes_back or not isinstance(change.method, DiLoCo):
            return None
        assert change.method.seconds is not None
        return change.method.seconds, change.method.grace

    def changed(self, seconds: float) -> Notice:
        """Record that the `change` is carried out. Returns what to tell the user."""
        change, self.change = self.change, None
        assert change is not None
        self.method, self._is_probing = change.method, False
        self._measured.clear()
        if change.goes_back:
            self.retreats += 1
            self.watchdog.go_back()
        return Notice(seconds, self.watchdog.gradients, "choice", change.text)

    def verdict(self, seconds: float) -> Notice | None:
        """Why a run that ends now has failed; None if it has not."""
        finding = self.watchdog.verdict()
        return finding and self._notice(seconds, "failed", finding)

    def state(self) -> dict[str, Any]:
        """What a resumed run needs to `restore`."""
        return {"retreats": self.retreats, "watchdog": self.watchdog.state()}

    def restore(self, state: Mapping[str, Any], gradients: int) -> None:
        """Continue from a `state`, which may be empty, after so many ``gradients``."""
        self.retreats = state.get("retreats", 0)
        self.watchdog.restore(state.get("watchdog", {}), gradients)

    def _notice(self, seconds: float, what: str, finding: Finding) -> Notice:
        return Notice(seconds, self.watchdog.gradients, what, diagnosis(finding, self.method))

    def _measure(self, event: Event) -> None:
        """Choose, if the ``event`` completes the measurement.

        The first step of a worker does not count: it compiles and allocates. A wait before a step includes an exchange
        if the step begins a round. That holds for the first three steps of the founders, and for all of the slowest.
        """
        if not (0 < event.compute < math.inf and 0 <= event.waited < math.inf):
            return
        if self._founders is None and event.worker in self._measured:
            self._founders = set(self._measured)
        self._measured[event.worker].append(event)
        if self._founders is None:
            return
        measured = [self._measured[worker][1:] for worker in sorted(self._founders or self._measured)]
        fewest = min(map(len, measured))
        if fewest < (EXCHANGES if event.seconds < LONG else 1):
            return
        choice = choose(
            Conditions(
                [fmean(step.compute for step in one) for one in measured],
                fmean(max(step.compute for step in kth) for kth in zip(*measured, strict=False)),
                min(step.waited for one in measured for step in (one if len(one) == fewest else one[:2])),
                self.rule,
                self.server_fits,
                self.own_steps,
                self.parameters,
                self.sparse_fits,
            )
        )
        self.change = Change(
            choice.method, False, f"{choice.why}\nthe run goes on with --method '{brief(choice.method)}'"
        )
