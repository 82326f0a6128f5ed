"""Upgrades earlier formats of ``comparison.json``. Comparisons of scripts and studies once had formats of their own."""

from typing import Any

from ..._base import formats
from ..._base.json import numbers
from ..._base.log import arguments_digest, without_values

Content = dict[str, Any]

OF_SCRIPTS = "offbeat script comparison 1"


def upgrade_1(content: Content) -> Content:
    """Format 2 is also that of scripts.

    So it names its ``kind``, and a cell has a key with a gain, a curve and warnings.
    """
    keys = [{name: cell[name] for name in ("label", "workers", "seed")} | {"gain": 1.0} for cell in content["cells"]]
    cells = [
        {"key": key, "curve": [], "warnings": [], **cell} for key, cell in zip(keys, content["cells"], strict=True)
    ]
    return content | {"kind": "task", "cells": cells}


def upgrade_script_1(content: Content) -> Content:
    """Format 2 has the cells of tasks, and a digest in place of the values of the script's arguments.

    The scores of format 1 are of the last model, and so must be those of further cells.
    """
    script, cells = content["script"], list(map(_script_cell, content["cells"]))
    return content | {
        "kind": "script",
        "script": without_values(script),
        "arguments": arguments_digest(script),
        "score": content["score"] and content["score"] | {"keeps_best": None},
        "cells": cells,
    }


def upgrade_study_run(content: Content, evaluations: int) -> Content:
    """A run that was to have so many ``evaluations``, from its own file: the results of its cell, and its trace."""
    every, notes = max(1, content["gradients"] // evaluations), []
    for count, figures in enumerate(map(numbers, content["evaluations"]), start=1):
        notes.append({"seconds": figures.pop("seconds"), "gradients": count * every, "figures": figures})
    header = {
        "versions": {"offbeat": content["version"]} | ({"commit": content["commit"]} if content.get("commit") else {}),
        "machine": content.get("machine") or {"processor": "an unrecorded processor"},
        "means": content["curves"],
        "processor_seconds": content.get("processor_seconds", 0.0),
    }
    return {
        "figures": numbers(content["figures"]),
        "failure": content["failure"],
        "header": header,
        "evaluations": notes,
    }


def upgraded(content: Content, what: str) -> Content:
    """``content`` as the present format has it. ``what`` names its file in an error.

    Raises `OtherVersion` for an unknown number, and ``ValueError`` if it names no format of comparisons.
    """
    if formats.check(content["format"], OF_SCRIPTS, what):
        return upgrade_script_1(content)
    number = formats.readable(content["format"], formats.COMPARISON, what)
    if number is None:
        raise ValueError(f"its format is not {formats.COMPARISON!r}")
    return upgrade_1(content) if number == 1 else content


def _script_cell(cell: Content) -> Content:
    figures = {"seconds": cell["seconds"]}
    figures |= {"score": cell["curve"][-1][1]} if cell["curve"] else {}
    kept = {name: cell[name] for name in ("failure", "message", "curve", "warnings")}
    return {"key": cell["key"], "figures": figures, "trace": f"{cell['folder']}/trace.jsonl", **kept}
