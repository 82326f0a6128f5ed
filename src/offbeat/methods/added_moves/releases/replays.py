"""`AddedMoves` for the replay of a real run: it plans nothing, and follows the plans in the trace."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, cast

from torch import Tensor

from ..gain import Feedback
from ..method import AddedMoves
from ..server import ClockedServerState
from ..timetable import RoundPlan, Situation
from ..worker import ClockedWorkerState
from .feedback import FormerFeedback
from .v0_4 import TrialHub, TrialTimetable
from .v0_5 import ReplayedHub, ReplayedTimetable

_FIRST = Situation(cast(Feedback, FormerFeedback()))


@dataclass(frozen=True)
class _Replayed(AddedMoves):
    """Follows these `RoundPlan.figures`, by version."""

    plans: Mapping[int, Mapping[str, Any]] = field(default_factory=dict, repr=False)

    def init_server(self, x: Tensor) -> ClockedServerState:
        recorded = {version: RoundPlan.of(figures) for version, figures in self.plans.items()}
        timetable = ReplayedTimetable(**vars(super().init_server(x).timetable), recorded=recorded)
        return ReplayedHub.first(x, timetable)._replace(situation=_FIRST)


@dataclass(frozen=True)
class _WithTrials(AddedMoves):
    """Runs as release 0.4.0 did."""

    def init_server(self, x: Tensor) -> ClockedServerState:
        first = super().init_server(x).timetable
        return TrialHub.first(x, TrialTimetable(**vars(first), best=first.round.codec))._replace(situation=_FIRST)

    def parting(self, w: ClockedWorkerState) -> ClockedWorkerState:
        return w._replace(orders=w.orders._replace(is_alone=w.orders.is_alone and not w.awaits))


def replayed(method: AddedMoves, plans: Mapping[int, Mapping[str, Any]], has_trials: bool) -> AddedMoves:
    """``method`` for a trace with these ``plans``. One that ``has_trials`` is from release 0.4.0."""
    settings = {each.name: getattr(method, each.name) for each in fields(AddedMoves)}
    settings["use_all"] |= not plans  # releases that recorded none let no worker stand by
    return _WithTrials(**settings) if has_trials else _Replayed(**settings, plans=plans)
