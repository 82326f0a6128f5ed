"""Decides what a run does when its training diverges, and what it tells the user.

`Pilot` passes each gradient to the `Watchdog`. On an alarm, an automatic run rolls back to its last good model with a
lower learning rate. Any other run only shows a `diagnosis`: what has happened, its likely cause, and the fix.
"""

import math
from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any, NamedTuple

from ..core.descent import has_momentum
from ..core.master import Master, Uncorrected
from ..core.method import GradientServer, Method, ServerMethod
from ..core.periodic import OuterMethod
from ..core.server_optimizer import ServerOptimizer
from ..methods.added_moves import AddedMoves
from ..trace import Event, Notice, Rollback, Undo
from .outlook import Outlook
from .watchdog import RISE, UNKNOWN, Objective, Symptom, Vitals, Watchdog

HAPPENED = {
    "collapse": "training has collapsed",
    "explosion": "training has collapsed",
    "oscillation": "training oscillates",
    "short": "the run was too short for its workers",
}
NOTABLE_LAG = 2.0
"""The mean lag at or above which staleness is the likely cause."""


def diagnosis(finding: Symptom, method: Method) -> str:
    """Return the message for a ``finding`` in a run of ``method``: what has happened, its likely cause, and the fix."""
    cause, cure = _cause(finding, method)
    if finding.what == "rise":
        on_purpose = "This is expected if the script has changed its loss, its data or its learning rate"
        return f"{finding.evidence}. {on_purpose}. Otherwise the likely cause is {cause}: to fix it, {cure}"
    return f"{happened(finding)}. Likely cause: {cause}. To fix it, {cure}"


def happened(finding: Symptom) -> str:
    """What has happened, with the evidence."""
    return f"{HAPPENED[finding.what]}: {finding.evidence}"


def _cause(finding: Symptom, method: Method) -> tuple[str, str]:
    if finding.what == "short":
        return "too few steps per worker", "train longer, or use fewer workers or a shorter period"
    inner = _innermost(method)
    if isinstance(inner, ServerMethod) and finding.lag >= NOTABLE_LAG:
        lag = f"a lag of {finding.lag:.0f} updates"
        if hasattr(inner, "outer_lr"):
            return (
                f"the outer learning rate, at {lag}",
                "leave out outer_lr, so that it adapts to the number of workers",
            )
        if _has_momentum(method) and isinstance(inner, Master) and isinstance(inner.correction, Uncorrected):
            cure = "use DanaGA(), which corrects for it, or else a lower learning rate or fewer workers"
            return f"momentum, at {lag}", cure
        return f"the learning rate, at {lag}", f"divide it by {max(2, round(finding.lag / 8))}, or use fewer workers"
    from ..methods.local_sgd import LocalSGD  # a worker imports this module, and may run another method

    if isinstance(method, OuterMethod) and not isinstance(method, LocalSGD):
        cure = "halve the outer learning rate or use LocalSGD; if that does not help, lower the learning rate"
        return "the outer momentum, or the learning rate", cure
    return "the learning rate", "lower it, or warm it up"


def _innermost(method: Method) -> Method:
    """The server method inside of all wrappers; any other method itself."""
    parts = (getattr(method, f.name) for f in fields(method))
    return next((_innermost(part) for part in parts if isinstance(part, ServerMethod)), method)


def _has_momentum(method: Method) -> bool:
    while not isinstance(method, GradientServer) and hasattr(method, "method"):
        method = method.method
    return has_momentum(method.rule) if isinstance(method, ServerOptimizer) else bool(getattr(method, "momentum", 0))


MAX_ROLLBACKS, SHORT_PATIENCE = 4, 4
"""The maximum number of rollbacks in an automatic run, and the number of bad watchdog windows before each."""


class Change(NamedTuple):
    """An order to roll back: the run continues from its `BestModel` with ``method``, for the given ``reason``.

    With ``is_undo``, the run instead returns to the model that it had before the last rollback.
    """

    method: Method
    reason: str
    trial: Trial | None = None
    is_undo: bool = False


class Trial(NamedTuple):
    """Checks whether a rollback has helped.

    It has not helped if the good model now has a high loss too. Then the script has changed its loss or its data, and
    the optimizer is not at fault.
    """

    method: Method  # before the run went back
    troubled: float  # the loss then
    good: float  # the loss that the good model had

    def has_failed(self, loss: float) -> bool:
        return loss > max(self.troubled / RISE, RISE * self.good)


class Pilot:
    """Supervises the training of one run, and orders rollbacks.

    The host or the simulator calls `observe` for each gradient. When `change` is set, it carries that out, and calls
    `commit_change`. It also gives the new method its update rule: see `Automatic.running`.

    Args:
        method: The method that the run uses.
        workers: The number of workers.
        is_automatic: Whether the run is in the automatic mode. No other run rolls back.
    """

    def __init__(self, method: Method, workers: int, is_automatic: bool = False) -> None:
        self.method = method
        self.may_go_back = is_automatic and isinstance(method, AddedMoves)  # a stored run may have another one
        self.watchdog = Watchdog(workers, SHORT_PATIENCE) if self.may_go_back else Watchdog(workers)
        self.outlook = Outlook(workers)
        self.change: Change | None = None
        self.trial: Trial | None = None  # while it is open, an engine keeps the model from which the run went back
        self.rollbacks, self.was_mistaken = 0, False

    def observe(self, event: Event, vitals: Vitals, objective: Objective, standing: float | None) -> Notice | None:
        """Take note of a gradient. Returns the watchdog's notice, if there is one and no `change` answers it.

        ``standing`` is `BestModel.standing`; None if no model is saved yet.
        """
        finding, watchdog = self.watchdog.observe(vitals, objective), self.watchdog
        if self.change is not None:
            return None
        if self.trial is not None and watchdog.is_between_windows:
            if self.trial.has_failed(loss := watchdog.loss()):
                reason = f"the rollback has not helped: the earlier model now has a loss of {loss:.3g} too"
                self.change = Change(self.trial.method, reason, is_undo=True)
                return None
            self.trial = None
        if finding is None:
            return None
        if standing is not None and self._blames_optimizer(finding):
            good = standing if standing < UNKNOWN else watchdog.first_loss
            if self.try_roll_back(happened(finding), Trial(self.method, watchdog.loss(SHORT_PATIENCE), good)):
                return None
        return self._notice(event.seconds, "alarm", finding)

    def _blames_optimizer(self, finding: Symptom) -> bool:
        """Whether a finding justifies a rollback. A jolt does only if there is a loss to show whether the rollback
        helps, and no earlier rollback had to be undone."""
        is_checkable = not (math.isnan(self.watchdog.loss()) or self.was_mistaken)
        return finding.what == "explosion" or (finding.what in ("collapse", "oscillation") and is_checkable)

    def forecast(self, event: Event, total: int | None, in_pass: int | None = None) -> list[Notice]:
        """The throughput and its bottleneck, if they should be shown after this gradient: see `Outlook.observe`."""
        if not isinstance(self.method, AddedMoves):
            return []
        texts = self.outlook.observe(event, total, in_pass)
        return [Notice(event.seconds, self.watchdog.gradients, "choice", text) for text in texts]

    def try_roll_back(self, reason: str, trial: Trial | None = None) -> bool:
        """Order a rollback with a quarter of the learning rate, if the run may have one. Returns whether it may."""
        if not self.may_go_back or self.rollbacks >= MAX_ROLLBACKS:
            return False
        assert isinstance(self.method, AddedMoves)
        self.change = Change(replace(self.method, scale=self.method.scale / 4), reason, trial)
        return True

    def commit_change(self, seconds: float) -> Notice:
        """Record that the caller has carried out `change`. Returns the notice for the user."""
        change, self.change = self.change, None
        assert change is not None
        assert isinstance(change.method, AddedMoves)
        self.method, self.trial = change.method, change.trial
        if change.is_undo:
            self.was_mistaken = True
            self.watchdog.begin_anew()
            text = "the run returns to the model and the learning rate that it had before"
            return Undo(seconds, self.watchdog.gradients, "choice", f"{change.reason}\n{text}")
        self.rollbacks += 1
        self.watchdog.go_back()
        text = f"the run goes back to its last good model, with {change.method.scale:g} times the learning rate"
        return Rollback(seconds, self.watchdog.gradients, "choice", f"{change.reason}\n{text}")

    def verdict(self, seconds: float) -> Notice | None:
        """Why a run that ends now has failed, or that it ends with a loss that has risen; else None."""
        finding = self.watchdog.verdict()
        return finding and self._notice(seconds, "failed", finding)

    def state_dict(self) -> dict[str, Any]:
        """Return the state that a snapshot keeps for `load_state_dict`."""
        return {"retreats": self.rollbacks, "was_mistaken": self.was_mistaken, "watchdog": self.watchdog.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any], gradients: int) -> None:
        """Resume from a `state_dict`, which may be empty, in a run that has already applied ``gradients`` gradients."""
        if state:
            self.rollbacks, self.was_mistaken = state["retreats"], state["was_mistaken"]
        self.watchdog.load_state_dict(state["watchdog"] if state else {}, gradients)

    def _notice(self, seconds: float, what: str, finding: Symptom) -> Notice:
        what = "rise" if finding.what == "rise" else what
        return Notice(seconds, self.watchdog.gradients, what, diagnosis(finding, self.method))
