"""`Pilot`: follows the gradients of a run, raises the alarm, and decides when an automatic run goes back."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from ..core.method import Method
from ..methods.added_moves import AddedMoves
from ..trace import Event, Notice
from .diagnosis import diagnosis, happened
from .outlook import Outlook
from .watchdog import Finding, Objective, Vitals, Watchdog

RETREATS, SHORT_PATIENCE = 4, 4
"""How often an automatic run goes back to a good model, and after how many bad windows of the watchdog."""


class Change(NamedTuple):
    """The method with which a run is to go on from its `BestModel`."""

    method: Method
    text: str  # for the user


class Pilot:
    """Of a run of ``workers`` workers with ``method``. Only one that ``is_automatic`` goes back.

    An engine carries out `change`, and then calls `changed`. It gives the method its rule: see `Automatic.running`.
    """

    def __init__(self, method: Method, workers: int, is_automatic: bool = False) -> None:
        self.method = method
        self.may_go_back = is_automatic and isinstance(method, AddedMoves)  # a stored run may have another one
        self.watchdog = Watchdog(workers, SHORT_PATIENCE) if self.may_go_back else Watchdog(workers)
        self.outlook = Outlook(workers)
        self.change: Change | None = None
        self.retreats = 0

    def observe(self, event: Event, vitals: Vitals, objective: Objective = "fixed") -> Notice | None:
        """Take note of a gradient. Returns the alarm, if it goes off now and no `change` answers it."""
        finding = self.watchdog.observe(vitals, objective)
        if finding is None or self.retreat(happened(finding)):
            return None
        return self._notice(event.seconds, "alarm", finding)

    def forecast(self, event: Event, total: int | None, in_pass: int | None = None) -> Notice | None:
        """What the run's machines are worth, if that is to be said after this gradient: see `Outlook.observe`."""
        text = isinstance(self.method, AddedMoves) and self.outlook.observe(event, total, in_pass)
        return Notice(event.seconds, self.watchdog.gradients, "choice", text) if text else None

    def retreat(self, reason: str) -> bool:
        """Decide to go back to a good model for this ``reason``, if the run may. Returns whether it does."""
        if not self.may_go_back or self.retreats >= RETREATS:
            return False
        assert isinstance(self.method, AddedMoves)
        scale = self.method.scale / 4
        text = f"{reason}\nthe run goes back to its last good model, with {scale:g} times the learning rate"
        self.change = Change(replace(self.method, scale=scale), text)
        return True

    def changed(self, seconds: float) -> Notice:
        """Record that the `change` is carried out. Returns what to tell the user."""
        change, self.change = self.change, None
        assert change is not None
        self.method, self.retreats = change.method, self.retreats + 1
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
