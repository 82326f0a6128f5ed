"""Upgrades snapshots of earlier formats. The docstring of each ``upgrade_N`` says what the next format has changed.

The content may also be that of a guest's copy or the outline in a checkpoint, which have ``numbers`` in the place of
``state``. Its large vectors may be on the meta device.

`with_names` and `with_strain` upgrade the server's state of `AddedMoves`, which has changed in formats 6 and 7.
"""

import json
import math
import pickle
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.clocked import ClockedMethod
from ...core.method import ServerMethod
from ...core.tree import leaves, rebuild
from ...model.layout import WRAPPERS
from .unnumbered import changed_buffers, leases_without_partitions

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


Parse = Callable[[str], Any]


class RunContext(NamedTuple):
    """What an upgrade needs to know that an old snapshot lacks. It is read beforehand from other files of the run."""

    header: Mapping[str, Any] = {}
    """The header of the run's trace; empty without one, as in a guest's copy."""
    entries: Sequence[Any] = ()
    """The descriptions of the model's frozen parameters and buffers. Only formats up to 3 need them."""
    parse: Parse | None = None
    """Makes a method or a task from its ``repr``. Only formats up to 5 need it, and no guest's copy is that old."""

    @classmethod
    def of(cls, snapshot: Path, number: int, parse: Parse | None) -> RunContext:
        """Read the context of the file ``snapshot``, which has the format ``number``."""
        header, entries = {}, ()
        with suppress(OSError, ValueError), open(snapshot.parent.parent / "trace.jsonl", "rb") as trace:
            header = dict(json.loads(trace.readline()))
        if number <= 3:
            with suppress(OSError, RuntimeError, pickle.UnpicklingError):  # the host reports that
                entries = torch.load(snapshot.with_name("shared-state.pt"), "meta", weights_only=True)["account"][0]
        return cls(header, entries, parse)

    def value(self, text: str) -> Any:
        """The method or the task with this ``repr``."""
        assert self.parse is not None
        return self.parse(text)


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
        content = content | {"state": with_names(content["state"])}
    return _with_leases(content, tallies={})


def upgrade_6(content: Content, run: RunContext) -> Content:
    """Format 7 has the strain of `AddedMoves`."""
    part = "numbers" if "numbers" in content else "state"
    is_clocked = isinstance(content.get(part), dict) and "round" in content[part]
    return content | {part: with_strain(content[part])} if is_clocked else content


def upgrade_7(content: Content, run: RunContext) -> Content:
    """Format 8 has the `CheckpointLineage`, the `Origins`, and who has done the work. Without origins, the run's seed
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
    leases = leases_without_partitions(content["leases"]) | {"notes": notes, "samples": []}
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
