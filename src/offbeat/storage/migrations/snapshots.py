"""Upgrades snapshots of earlier formats. The docstring of each ``upgrade_N`` says what the next format has changed.

The content may also be that of a guest's copy or the outline in a checkpoint, which have ``numbers`` in the place of
``state``. Its large vectors may be on the meta device.

`with_names` and `with_strain` upgrade the server's state of `AddedMoves`, which has changed in formats 6 and 7.
"""

import math
from typing import Any

import torch
from torch import Tensor

from ...core.clocked import ClockedMethod
from ...core.method import ServerMethod
from ...core.tree import leaves, rebuild
from ...model.layout import WRAPPERS
from . import added_moves, streams
from .context import RunContext
from .unnumbered import changed_buffers

Content = dict[str, Any]

IN_ONE_PIECE = {f"offbeat snapshot {number}" for number in (1, 2)}
"""After their head, these files have the whole content as ``torch.save`` writes it."""
WITH_SHA = {f"offbeat snapshot {number}" for number in range(1, 7)}
"""Their hash is SHA-256."""
DTYPES = torch.float32, torch.float64, torch.float16, torch.bfloat16
"""By the number that a snapshot has."""
UNUSED_NOTES = "projected data of steps", "epochs of the script", "doubt about the epochs of the script"


def upgrade_1(content: Content, run: RunContext) -> Content:
    """Format 2 has leases in the place of numbered tickets, the seed, and no states of single workers."""
    method, problem, members = run.value(content["method"]), content["problem"], list(content.get("own", ()))
    absent = sorted(content["steps"].keys() - members)
    issued, used = content["tickets"]
    numbered = None if problem else (issued, sorted(content["returned"]))
    # Tasks and shards have no layout. Names may have a wrapper's attributes, which only the model can tell from its own.
    is_wrapped = any(part in WRAPPERS for name, _ in content["layout"] for part in name.split("."))
    later = _without(content, "tickets", "returned", "own", "clock")
    if isinstance(method, ServerMethod):
        later |= {"state": _state_without_workers(method, content), "members": members}
    return later | {
        "method": repr(method),  # which may have more fields now
        "default": False,
        "problem": problem and repr(run.value(problem)),
        "layout": None if is_wrapped else content["layout"] or None,  # None: the next worker tells it
        "whole": 0,
        "seed": int(run.header.get("seed", 0)),
        "buffers": {},
        "joins": dict.fromkeys([*absent, *members], 1),
        "finished": absent if len(absent) == content["finished"] else [],  # only their number was stored
        "leases": {"done": used, "passes": [], "first": {}, "over": {}, "numbered": numbered},
    }


def _state_without_workers(method: ServerMethod, content: Content) -> list[Tensor]:
    """The tensors of the shared state after all workers have left."""
    start = method.init_server(torch.zeros(3, dtype=DTYPES[content["dtype"]]))
    state, like = rebuild(start, content["state"]), method.admit(start)[1]
    for tensors in content["own"].values():
        vectors, numbers = (iter([t for t in tensors if bool(t.dim()) == kind]) for kind in (True, False))
        # Gap penalties have since got a count for each worker.
        state = method.leave(state, rebuild(like, [next(vectors if t.dim() else numbers, t) for t in leaves(like)]))
    return leaves(state)


def upgrade_2(content: Content, run: RunContext) -> Content:
    """Format 3 has the automatic mode, notes, and a description of the model. Its vector has at least float32."""
    dtype = DTYPES[content["dtype"]]
    added = {"optimizer": "", "automatic": None, "pilot": {}, "kept": {"best": 0}}
    content = added | _with_leases(content, skipped=0, stopped=False, numbered=None, notes={})
    return content | {
        "dtype": DTYPES.index(torch.promote_types(dtype, torch.float32)),
        "description": {"dtypes": [str(dtype)] * len(content["layout"] or ())},  # the next worker tells the rest
    }


def upgrade_3(content: Content, run: RunContext) -> Content:
    """Format 4 has every tensor that a script has changed, and not only its buffers. Its passes have other fields."""
    passes = [
        _without({"first": 0} | each, "again")
        | {
            "end": math.inf if each["end"] is None else each["end"],
            "retries": each["again"],
            "failed": set(each["failed"]),
            "streamed": {(partition, count): items for partition, count, items in each.get("streamed", ())},
        }
        for each in content["leases"]["passes"]
    ]
    return _without(content, "buffers") | {
        "changed": changed_buffers(content["buffers"], run.entries),
        "leases": {"rates": None, "stepless": 0} | content["leases"] | {"passes": passes},
        "pilot": content["pilot"] and {"was_mistaken": False} | content["pilot"],
    }


def upgrade_4(content: Content, run: RunContext) -> Content:
    """Format 5 has the `RunValues` and samples of the data."""
    return {"values": {}} | _with_leases(content, samples=[])


def upgrade_5(content: Content, run: RunContext) -> Content:
    """Format 6 has the workers' tallies, and names in the state of `AddedMoves`."""
    if isinstance(run.value(content["method"]), ClockedMethod):
        content = content | {"state": added_moves.with_names(content["state"])}
    return _with_leases(content, tallies={})


def upgrade_6(content: Content, run: RunContext) -> Content:
    """Format 7 has the strain of `AddedMoves`."""
    part = "numbers" if "numbers" in content else "state"
    is_clocked = isinstance(content.get(part), dict) and "round" in content[part]
    return content | {part: added_moves.with_strain(content[part])} if is_clocked else content


def upgrade_7(content: Content, run: RunContext) -> Content:
    """Format 8 has the `CheckpointLine`, the `Origins`, and who has done the work. Without origins, the run's seed
    decides the order of the data."""
    return {"optimizer_name": "", "inherited": {}, "helped": {}} | _with_leases(content, line=(0, ""), origins=None)


def upgrade_8(content: Content, run: RunContext) -> Content:
    """Format 9 has the time for which the run has trained. Until then, all of its time counts."""
    return {"trained": content["seconds"]} | content


def upgrade_9(content: Content, run: RunContext) -> Content:
    """Format 10 has what peers have in common beside the model, and which have stopped. None says that it is lost."""
    return {"common": None, "stopped": {}} | content if "round" in content else content


def upgrade_10(content: Content, run: RunContext) -> Content:
    """Format 11 has the flags that change the result, leases for the items of a stream, and a new fingerprint of data.

    The trace has the flags of the first launch. Such a run has adapted no optimizer unless it was asked to.
    """
    notes, gradients = content["leases"]["notes"], run.header.get("gradients") or 0
    choices = {
        "gradients": gradients if gradients > sum(content["steps"].values()) else None,  # else a resume has raised it
        "is_exact": {"true": True, "false": False}.get(notes.get("launched as exact")),
        "gain": run.header.get("gain"),
        "adapts": run.header.get("adapts", False),
    }
    if "epochs of the script" in notes:  # it may resume itself, which an optimizer with a state then shows
        notes = notes | {"loaded by the first process": f"[{2**31}, 0]"}
    notes = _without(notes, "launched as exact", *UNUSED_NOTES)
    leases = streams.leases_without_partitions(content["leases"]) | {"notes": notes, "samples": []}
    return content | {"choices": choices, "leases": leases}


UPGRADES = (
    *(upgrade_1, upgrade_2, upgrade_3, upgrade_4, upgrade_5),
    *(upgrade_6, upgrade_7, upgrade_8, upgrade_9, upgrade_10),
)


def upgraded(content: Content, number: int, run: RunContext) -> Content:
    """The ``content`` of a snapshot of the format ``number``, as the present format has it."""
    for upgrade in UPGRADES[number - 1 :]:
        content = upgrade(content, run)
    return content


def _with_leases(content: Content, **added: Any) -> Content:
    return content | {"leases": added | content["leases"]}


def _without(entries: Content, *names: str) -> Content:
    return {name: value for name, value in entries.items() if name not in names}
