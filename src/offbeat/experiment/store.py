"""Writes and reads the folder of a comparison: ``comparison.json`` with its header and cells, and each cell's trace."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path, PureWindowsPath
from typing import Any

from .._base import formats
from .._base.files import replace_text
from .._base.json import dumps, number, numbers
from ..storage.migrations.comparisons import upgraded
from ..trace import salvaged
from .cells import Cell, Key, stems_of

FILE = "comparison.json"


def write(folder: Path, header: dict[str, Any], cells: Sequence[Cell], new: Sequence[Cell] | None) -> None:
    """Write the `FILE`, and those traces that are missing or of ``new`` cells (None: all)."""
    folder.mkdir(parents=True, exist_ok=True)
    entries, stems = [], stems_of({*header.get("methods", ()), *(cell.key.label for cell in cells)})
    for cell in cells:
        file = cell.file or f"traces/{stems[cell.key.label]}-{cell.key.workers}w-seed{cell.key.seed}.jsonl"
        is_new = new is None or (not cell.file and cell in new)
        if cell.trace.header and (is_new or not (folder / file).exists()):
            (folder / file).parent.mkdir(parents=True, exist_ok=True)
            cell.trace.write(folder / file)
        results = {name: getattr(cell, name) for name in ("figures", "failure", "message", "curve", "warnings")}
        entries.append({"key": cell.key._asdict(), "seconds": cell.figures.get("seconds"), **results, "trace": file})
    replace_text(folder / FILE, dumps({"format": formats.COMPARISON, **header, "cells": entries}, indent=1))


def content_of(folder: Path) -> dict[str, Any]:
    """The header in ``folder``, with its ``kind`` and its ``cells`` as entries. Raises ``ValueError`` for damage."""
    with explaining_damage(folder):
        content = upgraded(json.loads((folder / FILE).read_text(encoding="utf-8")), str(folder / FILE))
        return {name: value for name, value in content.items() if name != "format"}


def cell_of(entry: dict[str, Any], folder: Path) -> Cell:
    """The cell of an ``entry`` of the file in ``folder``, with as much of its trace as can be read."""
    key, file = Key(**entry["key"]), entry["trace"]
    if (path := PureWindowsPath(file)).anchor or ".." in path.parts:  # that class knows the separators of all systems
        raise ValueError(f"the trace {file} is outside of its folder")
    results = numbers(entry["figures"]), entry["failure"], entry["message"], salvaged(folder / file)
    return Cell(key, *results, [(step, number(score)) for step, score in entry["curve"]], entry["warnings"], file)


@contextmanager
def explaining_damage(folder: Path) -> Iterator[None]:
    """Inside of ``with``, an error in the content of a comparison's file becomes a ``ValueError`` that names it."""
    try:
        yield
    except formats.OtherVersion:
        raise
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{folder / FILE} was not written by `offbeat compare`, or is damaged: {error!r}; run it again"
        ) from None
