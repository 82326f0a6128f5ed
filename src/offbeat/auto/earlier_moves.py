"""`AddedMoves` as release 0.4.0 had it. A replay of its traces must compute what that release computed."""

from __future__ import annotations

from dataclasses import dataclass, fields

from torch import Tensor

from ..core.descent import count
from ..core.gain import Gain
from ..core.method import ServerMethod
from ..methods.added_moves import AddedMoves, Hub, Member, Move, Mover, UnpackedMove, _replaced
from ..trace import Trace
from .earlier_planner import EarlierTimetable


def is_earlier(trace: Trace) -> bool:
    """Whether ``trace`` is of `EarlierMoves`. Its planner named no bottleneck."""
    return "worth" in trace.columns and "bottleneck" not in trace.columns


@dataclass(frozen=True)
class EarlierMoves(AddedMoves):
    """It settles nothing, and drops the model of a lone worker that arrives after its round. Its gain follows the
    present agreement alone."""

    @classmethod
    def of(cls, method: ServerMethod) -> ServerMethod:
        """The earlier method with the settings of ``method``, if that is an `AddedMoves`."""
        if not isinstance(method, AddedMoves):
            return method
        return cls(**{each.name: getattr(method, each.name) for each in fields(AddedMoves)})

    def parting(self, w: Mover) -> Mover:
        return w._replace(orders=w.orders._replace(is_alone=w.orders.is_alone * (1 - w.awaits)))

    def init_server(self, x: Tensor) -> Hub:
        s = super().init_server(x)
        return s._replace(timetable=EarlierTimetable.of(s.timetable))

    def leave(self, s: Hub, own: Member) -> Hub:
        return s._replace(timetable=s.timetable.left(int(own.row)))

    def _as_move(self, s: Hub, own: Member, msg: Move | UnpackedMove) -> tuple[Hub, UnpackedMove]:
        is_late = bool(own.orders.version < s.timetable.version)
        if not (msg.is_model and (is_late or s.timetable.is_alone)):
            return s, msg.unpacked(s.x)
        replaced, nothing = _replaced(s, own, msg)
        return s if is_late else replaced, nothing

    def _ended(self, s: Hub) -> Hub:
        return super()._ended(s._replace(was_own=count(s.x) + bool(s.timetable.is_alone and s.timetable.messages == 1)))

    def _gain(self, s: Hub) -> Gain:
        size, c = float(s.timetable.size), max(0.0, float(s.agreement))
        total = max(1.0, size * min(1.0, (1 + 0.2 * (1 - c)) / (1 + (size - 1) * c)))
        rate = max(min(total, 1.5), total**0.25)
        return Gain(total, rate, size, 1 - rate / total)

    def _settles(self, s: Hub) -> bool:
        return False

    def _can_afford_settling(self, s: Hub) -> bool:
        return False
