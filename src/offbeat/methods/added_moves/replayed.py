"""`AddedMoves` for the replay of a real run: it follows the plans in the trace, and makes none of its own."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from torch import Tensor

from .method import AddedMoves
from .server import ClockedServerState
from .timetable import RoundPlan, Situation, Timetable


@dataclass(frozen=True)
class _ReplayedTimetable(Timetable):
    """A `Timetable` that takes each round's plan from a trace."""

    recorded: Mapping[int, RoundPlan] = field(default_factory=dict)  # by version

    def decide(self, situation: Situation) -> RoundPlan:
        """Return the recorded plan, or else make one. A round that no reply has announced, such as the one after the
        last worker has left, is in no trace.
        """
        return self.recorded.get(self.version + 1) or super().decide(situation)


@dataclass(frozen=True)
class _Replayed(AddedMoves):
    """`AddedMoves` with recorded ``plans``: the `RoundPlan.figures` of each round, by the round's number."""

    plans: Mapping[int, Mapping[str, Any]] = field(default_factory=dict, repr=False)

    def init_server(self, x: Tensor) -> ClockedServerState:
        s = super().init_server(x)
        recorded = {version: RoundPlan.of(figures) for version, figures in self.plans.items()}
        first = {each.name: getattr(s.timetable, each.name) for each in fields(Timetable)}
        return s._replace(timetable=_ReplayedTimetable(**first, recorded=recorded))


def with_plans(method: AddedMoves, plans: Mapping[int, Mapping[str, Any]]) -> AddedMoves:
    """Return a copy of ``method`` that follows the ``plans`` of a trace, which are given by the number of their
    round."""
    return _Replayed(**{each.name: getattr(method, each.name) for each in fields(AddedMoves)}, plans=plans)
