"""The cells of a comparison, and the folder in which they are stored.

A *cell* is one run of a comparison on a task or on a script, and has a key and a result. The folder has
``comparison.json``, with the header and the cells, and each cell's trace.
"""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path, PureWindowsPath
from typing import Any, NamedTuple

from .._base import formats
from .._base.files import replace_text
from .._base.json import dumps, number, numbers
from ..storage.migrations.comparisons import upgraded
from ..trace import Trace, salvaged
from .summaries import WATCHDOG

ALONE = "alone"
"""The label of a script as it runs on one machine."""

Curve = list[tuple[int, float]]
"""Scores, each with the steps that the script had taken."""


class Key(NamedTuple):
    """Identifies a cell of a comparison, by the label of its method, its number of workers and its seed."""

    label: str
    workers: int
    seed: int
    gain: float = 1.0
    """The factor for a script's learning rate."""

    def __str__(self) -> str:
        workers = [] if self.label == ALONE else [f"{self.workers} worker{'s' if self.workers > 1 else ''}"]
        gain = [] if self.gain == 1 else [f"gain {self.gain:g}"]
        return ", ".join([self.label, *workers, *gain, f"seed {self.seed}"])


@dataclass(frozen=True)
class Cell:
    """The result of one run of a grid: one method, with one number of workers and one seed."""

    key: Key
    figures: dict[str, float]
    """For a task: `Run.summary`, or nothing if it failed. For a script: its ``score`` and simulated ``seconds``."""
    failure: str
    """The name of the `Failure` that ended it; empty if none did."""
    message: str
    """The message of the failure."""
    trace: Trace
    """All events; of a failed run, those until the failure."""
    curve: Curve = field(default_factory=list)
    """The scores of a script during its run."""
    warnings: list[str] = field(default_factory=list)
    """What offbeat has warned of in the run of a script."""
    file: str = field(default="", compare=False)
    """The path of its trace in the comparison's folder, if it was read from there, or a script has written it there."""

    @property
    def shown_failure(self) -> str:
        """The name of the failure for tables and messages. A run that is stored with `WATCHDOG` is called diverged."""
        return "Diverged" if self.failure == WATCHDOG else self.failure


def digest(text: str) -> str:
    """A hash of eight characters, to distinguish labels that are equal after they have been shortened."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:8]


def stems_of(labels: Collection[str]) -> dict[str, str]:
    """Map each label to a text that is safe in a file name, and is unique even on a file system that ignores case."""
    plain = {label: re.sub(r"[^\w.=-]+", "_", label).strip("_")[:100] for label in labels}
    uses = Counter(stem.casefold() for stem in plain.values())
    return {
        label: stem if uses[stem.casefold()] == 1 and len(stem.encode()) <= 200 else f"{stem[:40]}+{digest(label)}"
        for label, stem in plain.items()
    }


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
