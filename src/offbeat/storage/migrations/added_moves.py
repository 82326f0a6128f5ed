"""The server's state of `AddedMoves` in snapshots of formats 4 to 6."""

import math
from collections.abc import Sequence
from typing import Any

from torch import Tensor

VECTORS = "x", "owed", "velocity"
"""The first tensors in the server's state of `AddedMoves`, in formats 4 and 5."""
SKIPPED = 18
"""How many tensors come next that a run without workers does not need: the log of updates and the roster."""
NUMBERS = (
    "now", "version", "began", "messages", "closes", "changed", "minibatches", "bytes", "codec", "overlaps", "seconds",
    "size", "speedup", "work", "workers", "position", *"_____", "agreement", "compared", "was_own", "_", "flushed",
    "is_read", "whole", "calm", "swing", "keeps_momentum", "crowding", "persistence", "delay",
)  # fmt: skip
"""What follows them. Each ``_`` is a value within a round. Format 4 ends with ``was_own``, and the rest counts as 0."""
TERNARY = 2
"""The number of the ternary codec in those formats."""


def with_names(state: Sequence[Tensor]) -> dict[str, Any]:
    """Return the state of `AddedMoves` in format 6, from the tensors that formats 4 and 5 have in a row."""
    numbers = zip(NUMBERS, state[len(VECTORS) + SKIPPED :], strict=False)
    saved: dict[str, Any] = dict.fromkeys(NUMBERS, 0.0) | {name: float(t) for name, t in numbers if name != "_"}
    saved |= {name: bool(saved[name]) for name in ("was_own", "is_read", "keeps_momentum")}
    saved |= {"version": int(saved["version"]), "round": _round(saved)}
    saved["is_coasting"] = True  # `owed` already has the momentum of the next round
    return saved | dict(zip(VECTORS, state, strict=False))


def with_strain(saved: dict[str, Any]) -> dict[str, Any]:
    """Return the state of `AddedMoves` in format 7. Format 6 derived the strain from its swing."""
    visible = 0.65 if saved["round"]["codec"] >= TERNARY else 1.0  # the codec's errors hide the rest
    plan = {name: value for name, value in saved["round"].items() if name != "is_probing"}
    return saved | {"strain": min(1.0, max(0.0, saved["swing"] / visible - 0.45) / 0.3), "round": plan}


def _round(saved: dict[str, Any]) -> dict[str, Any]:
    """The plan of the round in which the snapshot was taken."""
    size, work, workers = max(1.0, saved["size"]), saved["work"], int(saved["workers"])
    return {
        "codec": int(saved["codec"]),
        "overlaps": bool(saved["overlaps"]),
        "seconds": saved["seconds"],
        "size": size,
        "speedup": saved["speedup"],
        "patience": 0.0,
        "dense_delay": 0.0,
        "gain": _gain(saved, size, work / size),
        "turns": [[place, 0.0, 1, work / workers] for place in range(workers)],
        "standby": [],
    }


def _gain(saved: dict[str, Any], size: float, steps: float) -> list[float]:
    """The fields of the `Gain` with which that round of ``steps`` has begun.

    These formats computed it when they needed it.
    """
    tolerated = 0.35 * min(1.0, saved["calm"] / 80)
    c = max(0.0, saved["agreement"] - tolerated) / (1 - tolerated)
    total = max(1.0, size * min(1.0, (1 + 0.2 * (1 - c)) / (1 + (size - 1) * c)))
    total = min(total, 1.5) if saved["keeps_momentum"] else total
    steep = 0.45 * math.sqrt(4 / max(steps, 4))
    strain = min(1.0, max(0.0, saved["swing"] - steep) / (0.75 - steep))
    rate = max(min(total, 1.5), total**0.25) ** (1 - strain) * max(0.7, 1 / size) ** strain
    divisor, damping = max(size, saved["whole"]), saved["delay"] * (1 - saved["persistence"] ** 2)
    if damping > 0:
        total = min(total, max(1.0, rate, rate * (size / divisor) / damping))
    return [total, rate, divisor, 1 - rate / total * (size / divisor)]
