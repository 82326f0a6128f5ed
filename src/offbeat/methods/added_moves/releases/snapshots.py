"""The server's state in snapshots of formats 4 to 6."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from ..codecs import TERNARY
from ..plan import Turn
from ..timetable import RoundPlan
from .feedback import FormerFeedback

VECTORS = "x", "owed", "velocity"
SKIPPED = 18
"""The log of updates and the roster, which a run without workers does not need."""
NUMBERS = (
    "now", "version", "began", "messages", "closes", "changed", "minibatches", "bytes", "codec", "overlaps", "seconds",
    "size", "speedup", "work", "workers", "position", *"_____", "agreement", "compared", "was_own", "_", "flushed",
    "is_read", "whole", "calm", "swing", "keeps_momentum", "crowding", "persistence", "delay",
)  # fmt: skip
"""What follows them. Each ``_`` is a value within a round. Format 4 ends with ``was_own``."""


def named(state: Mapping[str, Any] | Sequence[Tensor]) -> Mapping[str, Any]:
    """The ``state`` of a snapshot of any format, as `ClockedServerState.saved` returns it."""
    saved = state if isinstance(state, Mapping) else _with_names(state)
    if "swing" in saved:  # formats 5 and 6 derived the strain from it
        visible = 0.65 if saved["round"]["codec"] >= TERNARY else 1.0  # the codec's errors hide the rest
        return {**saved, "strain": min(1.0, max(0.0, saved["swing"] / visible - 0.45) / 0.3)}
    return saved


def _with_names(state: Sequence[Tensor]) -> Mapping[str, Any]:
    """Formats 4 and 5 have the state's tensors in a row."""
    numbers = zip(NUMBERS, state[len(VECTORS) + SKIPPED :], strict=False)
    saved: dict[str, Any] = {name: float(t) for name, t in numbers if name != "_"}
    saved |= {name: bool(saved[name]) for name in ("was_own", "is_read", "keeps_momentum") if name in saved}
    saved |= {"version": int(saved["version"]), "round": _round(saved).figures()}
    saved["is_coasting"] = True  # `owed` already has the momentum of the next round
    return saved | dict(zip(VECTORS, state, strict=False))


def _round(saved: Mapping[str, Any]) -> RoundPlan:
    """The plan of the round in which the snapshot was taken."""
    feedback = FormerFeedback(**{name: saved[name] for name in FormerFeedback._fields if name in saved})
    size, work, workers = max(1.0, saved["size"]), saved["work"], int(saved["workers"])
    whole, delay = saved.get("whole", 0.0), saved.get("delay", 0.0)
    gain = feedback.gain(size, work / size, whole, saved.get("keeps_momentum", False), delay)
    turns = dict.fromkeys(range(workers), Turn(0.0, 1, work / max(1, workers)))
    choice = int(saved["codec"]), bool(saved["overlaps"])
    return RoundPlan(*choice, saved["seconds"], size, saved["speedup"], gain=gain, turns=turns)
