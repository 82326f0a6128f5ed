"""Streams that releases up to 0.12.0 have divided into *partitions*, where workers now lease their items.

Partition i of n had the items i, i + n, ..., and a stored pass has the index after the last one that it has used.
"""

from collections.abc import Mapping
from typing import Any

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
