"""Traces of earlier formats. A trace is upgraded line by line, each line being a parsed JSON object.

A resumed run appends lines of the present format to a trace whose header names an earlier one. So an upgrade leaves a
line as it is if that is already in the later format.
"""

import re
from collections.abc import Mapping
from typing import Any

from ..._base import formats

Line = dict[str, Any]

RENAMED = {"deeds": "operations", "lanes": "batched", "abreast": "threaded"}
CHOICES = {"the run goes back": "rollback", "the run returns": "undo"}


def upgrade_1(line: Line) -> Line:
    """Format 2 adds traffic and the last messages of workers, and has other names for three fields."""
    if "format" in line:
        return _renamed(line)
    if "deeds" in line and "step" not in line:  # else it is a method's own figure
        return {"operations": _renamed(line["deeds"])}
    return line


def upgrade_2(line: Line) -> Line:
    """Format 3 adds the plans of rounds. Nothing can take their place: see `repeated_only_by`."""
    return line


def upgrade_3(line: Line) -> Line:
    """Format 4 gives each notice a ``kind``, which only its text has shown before. Its plans have a field less."""
    if "decision" in line and "step" not in line:
        plan = {name: value for name, value in line["decision"]["plan"].items() if name != "is_probing"}
        return {"decision": line["decision"] | {"plan": plan}}
    if "notice" not in line or "step" in line or "kind" in line["notice"]:
        return line
    notice = line["notice"]
    kinds = (kind for words, kind in CHOICES.items() if notice["what"] == "choice" and words in notice["text"])
    return {"notice": notice | {"kind": next(kinds, "notice")}}


UPGRADES = upgrade_1, upgrade_2, upgrade_3


def format_of(header: Line, what: str = "it") -> int:
    """The number of the format that the first line of a trace names. ``what`` names the trace in an error.

    Raises `OtherVersion` for an unknown number, and ``ValueError`` if the line names no format of traces.
    """
    number = formats.readable(header.get("format"), formats.TRACE, what, _release(header))
    if number is None:
        raise ValueError(f"the header does not name the format {formats.TRACE!r}")
    return number


def upgraded(line: Line, number: int) -> Line:
    """The header or another line of a trace of the format ``number``, as the present format has it."""
    for upgrade in UPGRADES[number - 1 :]:
        line = upgrade(line)
    return line


LAST_RELEASES = {"added-moves": (0, 5), "pull-gossip": (0, 8)}
"""By the name of a method: the last release in which it had another rule."""


def repeated_only_by(header: Mapping[str, Any], method: str) -> str:
    """The release that has written a trace, if it had another rule for the method with this name; otherwise empty."""
    release = _release(header)
    numbers = re.match(r"(\d{1,9})\.(\d{1,9})\.", release)
    return release if numbers and tuple(map(int, numbers.groups())) <= LAST_RELEASES.get(method, ()) else ""


def _release(header: Mapping[str, Any]) -> str:
    versions = header.get("versions")
    return str(versions.get("offbeat", "")) if isinstance(versions, dict) else ""


def _renamed(fields: Line) -> Line:
    return {RENAMED.get(name, name): value for name, value in fields.items()}
