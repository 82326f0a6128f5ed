"""`Pilot`: follows the gradients of a run, raises the alarm, and decides when an automatic run rolls back."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from ..core.method import Method
from ..methods.added_moves import AddedMoves
from ..trace import Event, Notice, Rollback, Undo
from .diagnosis import diagnosis, happened
from .outlook import Outlook
from .watchdog import RISE, UNKNOWN, Objective, Symptom, Vitals, Watchdog

RETREATS, SHORT_PATIENCE = 4, 4
"""The maximum number of rollbacks in an automatic run, and the number of bad watchdog windows before each."""


class Change(NamedTuple):
    """The method with which a run continues from its `BestModel`. With ``is_undo``, the last rollback is undone."""

    method: Method
    reason: str
    trial: Trial | None = None
    is_undo: bool = False


class Trial(NamedTuple):
    """Checks whether a rollback has helped. It has not if the good model now has a high loss too: then the script has
    changed its loss or its data, and the optimizer is not at fault."""

    method: Method  # before the run went back
    troubled: float  # the loss then
    good: float  # the loss that the good model had

    def has_failed(self, loss: float) -> bool:
        return loss > max(self.troubled / RISE, RISE * self.good)


class Pilot:
    """Supervises a run of ``workers`` workers with ``method``. Only a run that ``is_automatic`` rolls back.

    An engine carries out `change`, and then calls `changed`. It gives the method its rule: see `Automatic.running`.
    """

    def __init__(self, method: Method, workers: int, is_automatic: bool = False) -> None:
        self.method = method
        self.may_go_back = is_automatic and isinstance(method, AddedMoves)  # a stored run may have another one
        self.watchdog = Watchdog(workers, SHORT_PATIENCE) if self.may_go_back else Watchdog(workers)
        self.outlook = Outlook(workers)
        self.change: Change | None = None
        self.trial: Trial | None = None  # while it is open, an engine keeps the model from which the run went back
        self.retreats, self.was_mistaken = 0, False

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
            if self.retreat(happened(finding), Trial(self.method, watchdog.loss(SHORT_PATIENCE), good)):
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

    def retreat(self, reason: str, trial: Trial | None = None) -> bool:
        """Decide to roll back to a good model for this ``reason``, if the run may. Returns whether it does."""
        if not self.may_go_back or self.retreats >= RETREATS:
            return False
        assert isinstance(self.method, AddedMoves)
        self.change = Change(replace(self.method, scale=self.method.scale / 4), reason, trial)
        return True

    def changed(self, seconds: float) -> Notice:
        """Record that the `change` is carried out. Returns what to tell the user."""
        change, self.change = self.change, None
        assert change is not None
        assert isinstance(change.method, AddedMoves)
        self.method, self.trial = change.method, change.trial
        if change.is_undo:
            self.was_mistaken = True
            self.watchdog.begin_anew()
            text = "the run returns to the model and the learning rate that it had before"
            return Undo(seconds, self.watchdog.gradients, "choice", f"{change.reason}\n{text}")
        self.retreats += 1
        self.watchdog.go_back()
        text = f"the run goes back to its last good model, with {change.method.scale:g} times the learning rate"
        return Rollback(seconds, self.watchdog.gradients, "choice", f"{change.reason}\n{text}")

    def verdict(self, seconds: float) -> Notice | None:
        """Why a run that ends now has failed, or that it ends with a loss that has risen; else None."""
        finding = self.watchdog.verdict()
        return finding and self._notice(seconds, "failed", finding)

    def state(self) -> dict[str, Any]:
        """What a resumed run needs to `restore`."""
        return {"retreats": self.retreats, "was_mistaken": self.was_mistaken, "watchdog": self.watchdog.state()}

    def restore(self, state: Mapping[str, Any], gradients: int) -> None:
        """Continue from a `state`, which may be empty, with ``gradients`` gradients already applied."""
        if state:
            self.retreats, self.was_mistaken = state["retreats"], state["was_mistaken"]
        self.watchdog.restore(state["watchdog"] if state else {}, gradients)

    def _notice(self, seconds: float, what: str, finding: Symptom) -> Notice:
        what = "rise" if finding.what == "rise" else what
        return Notice(seconds, self.watchdog.gradients, what, diagnosis(finding, self.method))
