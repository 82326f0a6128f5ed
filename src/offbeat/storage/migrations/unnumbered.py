"""Upgrades stored data that have changed without a new format number, so that only their content shows their age.

These are a run's frozen parameters and buffers, a worker's optimizer states, the text by which a stored run recognises
its method, and the place in a stream in a script's `Replica.data_state`. Snapshots of format 10 have such places too.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor


def model_state(content: dict[str, Any], digest: Callable[[Tensor], int]) -> dict[str, Any]:
    """A `ModelState.state_dict` of any release, as it is now. ``digest`` is that of a tensor's bytes."""
    if "sums" not in content:  # up to 0.2.0, it has a `WordSum` in the place of each digest
        (entries, keys, sums, whole), data = content["account"], content["data"]
        digests = [digest(data[k]) if k in data else None for k in range(len(entries))]
        sums = {k: value for k, value in enumerate(sums) if value is not None and k not in data}
        content = content | {"account": [entries, keys, digests, whole], "sums": sums}
    return {"vault": [], "likenesses": {}} | content


def changed_buffers(buffers: Mapping[int, Tensor], entries: Sequence[Any]) -> list[Any]:
    """The `ModelState.changes` for the bytes of ``buffers``, by their index in the model's ``entries``."""
    return [(tuple(entries[k]), [], data) for k, data in buffers.items() if entries]


def optimizer_states(content: dict[str, Any]) -> dict[str, Any]:
    """What a worker of any release has kept of its optimizers, as it is now. The ``method`` is None if it is unknown:
    up to 0.11.0, a peer's text of it had addresses in its memory."""
    return content | {"method": None} if "UserRule(" in content["method"] else content


DEFAULTS = (
    {"buffering=None": "buffering='reset'"},  # up to 0.7.0
    {
        "alpha=None": "alpha=0.0",
        "outer_lr=None": "outer_lr=0.4",
        "outer_momentum=None": "outer_momentum=0.6",
        r"ByWorkers\(([\d.]+), [\d.]+\)": r"\1",
    },  # up to 0.2.0
    {r"AppliedGapPenalty\(decay=None": "AppliedGapPenalty(decay=0.999"},  # in 0.1.0
)
"""Patterns of defaults in the ``repr`` of a method, with the values that stored runs have instead; the newest first."""


def texts_of(text: str) -> list[str]:
    """The ``repr`` of a method, and those that it had in earlier releases if the same program has made it."""
    texts = [text]
    for defaults in DEFAULTS:
        for present, earlier in defaults.items():
            text = re.sub(present, earlier, text)
        texts.append(text)
    return texts


Partitions = Mapping[tuple[int, int], int]
"""How far a pass over a stream had come, in releases up to 0.12.0, which divided it into *partitions*.

Partition i of n had the items i, i + n, ... This has the index after the last item that was used, by i and n.
"""


def leases_without_partitions(leases: dict[str, Any]) -> dict[str, Any]:
    """The ``leases`` of a snapshot of format 10, with the passes of format 11."""
    begun = {tuple(each["key"]): each["streamed"] for each in leases["passes"]}
    passes, first, over = [], dict(leases["first"]), {series: set(each) for series, each in leases["over"].items()}
    for stored in leases["passes"]:
        (series, number), pass_ = stored["key"], {name: value for name, value in stored.items() if name != "streamed"}
        if partitions := stored["streamed"]:
            later = begun.get((series, number + 1), {})
            if _are_all(later):
                over.setdefault(series, set()).add(number)
                continue
            pass_["next"], pass_["returned"] = _place(partitions)
            pass_["drained"] |= bool(later)
        passes.append(pass_)
    for series, numbers in over.items():  # `first` counts the passes at the start that are over
        while first.get(series, 0) in numbers:
            numbers.remove(first.get(series, 0))
            first[series] = first.get(series, 0) + 1
    return leases | {"passes": passes, "first": first, "over": {series: sorted(each) for series, each in over.items()}}


def rests_without_partitions(rests: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The unfinished passes in a script's `Replica.data_state` of any release, as they are now."""
    begun = {rest["number"]: {(i, n): end for i, n, end in rest.get("streamed", ()) if n} for rest in rests}
    present = []
    for stored in rests:
        rest = {name: value for name, value in stored.items() if name != "streamed"}
        if partitions := begun[rest["number"]]:
            if _are_all(begun.get(rest["number"] + 1, {})):
                continue
            rest["next"], rest["left"] = _place(partitions)
        present.append(rest)
    return present


def _place(partitions: Partitions) -> tuple[int, list[int]]:
    """The index after the last used item, and the unused ones before it."""
    used, end = {index for (i, n), end in partitions.items() for index in range(i, end, n)}, max(partitions.values())
    return end, [index for index in range(end) if index not in used]


def _are_all(partitions: Partitions) -> bool:
    """Whether every partition has begun this pass. The one before is then over, which its own record does not show."""
    return any(all((i, n) in partitions for i in range(n)) for _, n in partitions)
