"""The flags that change a run's result, as its snapshots have them."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..protocol.accounts.note_table import WAS_EXACT


def choices_of(content: dict[str, Any], folder: Path) -> dict[str, Any]:
    """The `RunConfig.choices` of the run in ``folder``, whose snapshot has this ``content``.

    Up to format 10 a snapshot has none, and the header of the trace has the flags of the first launch. Such a run has
    adapted no optimizer unless it was asked to.
    """
    if "choices" in content:
        return dict(content["choices"])
    header: dict[str, Any] = {}
    with suppress(OSError, ValueError), open(folder / "trace.jsonl", "rb") as trace:  # a guest's copy has none
        header = json.loads(trace.readline())
    gradients = header.get("gradients") or 0
    return {
        "gradients": gradients if gradients > sum(content["steps"].values()) else None,  # else a resume has raised it
        "is_exact": WAS_EXACT.value(content["leases"].get("notes", {}).get(WAS_EXACT.key, "")),
        "gain": header.get("gain"),
        "adapts": header.get("adapts", False),
    }
