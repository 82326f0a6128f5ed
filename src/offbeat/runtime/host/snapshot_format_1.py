"""The content of a snapshot of format 1, as that of the present format. The file is left as it is."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ...core.method import Method, ServerMethod
from ...core.tree import leaves, rebuild
from ...model.layout import WRAPPERS
from ..protocol.accounts.leases import Leases
from ..protocol.accounts.pass_record import Numbered
from ..protocol.hosting.admission import Parse
from ..protocol.wire.framing import DTYPES


def is_format_1(content: dict[str, Any]) -> bool:
    """Whether ``content`` needs `migrated`. Later formats have leases instead of tickets."""
    return "tickets" in content


def migrated(content: dict[str, Any], trace: Path, parse: Parse, named: Method | None) -> dict[str, Any]:
    """``content`` in the present format. ``trace`` is the run's trace file, and ``named`` the method that the launcher
    names. ``parse`` makes a method or a task from its ``repr``, which may have more fields now."""
    method, problem, members = parse(content["method"]), content["problem"], list(content.get("own", ()))
    # A default has changed from 0.999 to None, which stands for Adam's beta2.
    if repr(method).replace("AppliedGapPenalty(decay=0.999", "AppliedGapPenalty(decay=None") == repr(named):
        method = named if getattr(named, "betas", (0.9, 0.999))[1] == 0.999 else method
    absent = sorted(content["steps"].keys() - members)
    leases = Leases()
    issued, leases.used = content["tickets"]
    leases.numbered = None if problem else Numbered(issued, sorted(content["returned"]))
    present = {name: value for name, value in content.items() if name not in ("tickets", "returned", "own", "clock")}
    if isinstance(method, ServerMethod):
        present |= {"state": _state_without_workers(method, content), "members": members}
    return present | {
        "method": repr(method),
        "default": False,
        "problem": problem and repr(parse(problem)),
        "layout": _unwrapped_layout(content["layout"]),
        "whole": 0,
        "seed": _seed(trace),
        "buffers": {},
        "joins": dict.fromkeys([*absent, *members], 1),
        "finished": absent if len(absent) == content["finished"] else [],  # only their number was stored
        "leases": leases.state(),
    }


def _state_without_workers(method: ServerMethod, content: dict[str, Any]) -> list[Tensor]:
    """The tensors of the shared state after all workers have left. Format 1 has the state of each."""
    start = method.init_server(torch.zeros(3, dtype=DTYPES[content["dtype"]]))
    state, like = rebuild(start, content["state"]), method.admit(start)[1]
    for tensors in content["own"].values():
        vectors, numbers = (iter([t for t in tensors if bool(t.dim()) == kind]) for kind in (True, False))
        # Gap penalties have since got a count for each worker.
        state = method.leave(state, rebuild(like, [next(vectors if t.dim() else numbers, t) for t in leaves(like)]))
    return leaves(state)


def _unwrapped_layout(layout: list[tuple[str, list[int]]]) -> list[tuple[str, list[int]]] | None:
    """``layout``, or None if the next worker must tell it. Tasks and shards stored none, and names had the attributes of
    wrappers in them, which only the model can tell from the user's own."""
    wrapped = any(part in WRAPPERS for name, _ in layout for part in name.split("."))
    return layout if layout and not wrapped else None


def _seed(trace: Path) -> int:
    """The seed of the run, which only the header of its trace has; 0 without one."""
    try:
        with open(trace, "rb") as file:
            return int(json.loads(file.readline())["seed"])
    except (OSError, ValueError, KeyError):
        return 0
