"""The results of a grid: its cells, their metrics over seeds, and the folder that holds them."""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import torch

from .._base import formats
from .._base.files import replace_text
from .._base.json import dumps, numbers
from ..trace import Trace
from .summaries import show

NEEDED = (
    "task",
    "methods",
    "workers",
    "seeds",
    "gradients",
    "warmup",
    "speed",
    "network",
    "faults",
    "alone",
    "parameters",
)
"""Entries that the header of a comparison must have."""
TITLES = {
    "train_loss": "train loss",
    "validation_loss": "validation loss",
    "mean_lag": "lag",
    "mean_gap": "gap",
    "mean_consensus": "consensus",
    "throughput": "throughput",
}
"""Column titles of figures, if they differ from the figure's name."""


class Key(NamedTuple):
    """The place of a cell in its grid."""

    label: str
    workers: int
    seed: int

    def __str__(self) -> str:
        return f"{self.label}, {self.workers} worker{'s' if self.workers > 1 else ''}, seed {self.seed}"


@dataclass(frozen=True)
class Cell:
    """The result of one run of a grid: one method, with one number of workers and one seed."""

    key: Key
    figures: dict[str, float]
    """`Run.summary`; empty if the run failed."""
    failure: str
    """The name of the `Failure` that ended it; empty if none did."""
    message: str
    """The message of the failure."""
    trace: Trace
    """All events; of a failed run, those until the failure."""


class ComparisonRow(NamedTuple):
    """The cells of one method with one number of workers, over all seeds."""

    label: str
    workers: int
    cells: list[Cell]
    mean: dict[str, float]  # over the seeds that finished; empty if none did
    spread: dict[str, float]  # sample standard deviation over the seeds that finished; empty if fewer than two did

    @property
    def failed(self) -> list[Cell]:
        return [cell for cell in self.cells if cell.failure]

    @property
    def collapsed(self) -> list[Cell]:
        """The cells that have `failed`, and those that ran to their end although the watchdog found them failed."""
        return [cell for cell in self.cells if cell.failure or "failed" in cell.figures]


@dataclass(frozen=True)
class Comparison:
    """The results of a grid: its header, and a cell for each run that is done.

    Examples:
        >>> grid = ob.Grid(("asgd",), ob.tasks.Quadratic(), workers=(2,), seeds=(0, 1), gradients=40)
        >>> (row,) = ob.compare(grid, jobs=1).rows()  # of both seeds
        >>> row.workers, "loss" in row.mean
        (2, True)
    """

    header: dict[str, Any]
    """The settings of the grid."""
    cells: Sequence[Cell]
    """The runs that are done, in the order of the grid."""

    @property
    def figures(self) -> list[str]:
        """The names of the task's own metrics, the most important one first."""
        found = {name: None for cell in self.cells for e in cell.trace.evaluations for name in e.figures}
        return sorted(found, key=lambda name: (name != "accuracy", name != "loss"))

    def rows(self) -> list[ComparisonRow]:
        """The cells averaged over seeds, in the order of the grid.

        ``throughput`` is the number of gradients per second, relative to the cell of the same method with one worker. If
        the grid has no such cell, it is relative to a single worker that never waits. It says nothing about the loss.
        """
        done = {cell.key: cell for cell in self.cells}
        rows = []
        for label, workers in product(self.header["methods"], self.header["workers"]):
            cells = [done[key] for s in self.header["seeds"] if (key := Key(label, workers, s)) in done]
            figures = [
                cell.figures | {"throughput": self._throughput(cell, done)} for cell in cells if not cell.failure
            ]
            columns = {
                name: torch.tensor([f[name] for f in figures], dtype=torch.float64)
                for name in (figures[0] if figures else ())
                if name != "failed" and all(name in f for f in figures)
            }
            mean = {name: float(values.mean()) for name, values in columns.items()}
            deviations = {name: float(values.std()) for name, values in columns.items() if len(values) > 1}
            spread = {name: value for name, value in deviations.items() if math.isfinite(value)}
            rows.append(ComparisonRow(label, workers, cells, mean, spread))
        return [row for row in rows if row.cells]

    def _throughput(self, cell: Cell, done: Mapping[Key, Cell]) -> float:
        one = done.get(cell.key._replace(workers=1))
        alone = one.figures["gradients_per_second"] if one and one.figures else self.header["alone"][str(cell.key.seed)]
        return cell.figures["gradients_per_second"] / float(alone)

    def table(self) -> list[list[str]]:
        """The rows as text, the titles first. A spread follows a plus-minus sign."""
        rows = self.rows()
        columns = [*self.figures, "train_loss", "mean_lag", "mean_gap", "mean_consensus", "seconds", "throughput"]
        columns = [
            n for n in columns if n not in TITLES or any(row.mean.get(n) for row in rows)
        ]  # drop those that are 0 everywhere
        lines = [["method", "workers", *(TITLES.get(name, name) for name in columns), "failed"]]
        for row in rows:
            spread = {name: row.spread[name] for name in (*self.figures, "train_loss") if name in row.spread}
            texts = [show(name, row.mean[name], spread.get(name)) if row.mean else "-" for name in columns]
            failures = [cell.failure or "Collapsed" for cell in row.collapsed]
            failed = f"{' '.join(sorted(set(failures)))} {len(failures)} of {len(row.cells)}" if failures else ""
            lines.append([row.label, str(row.workers), *texts, failed])
        return lines if any(line[-1] for line in lines[1:]) else [line[:-1] for line in lines]

    def explanations(self) -> list[str]:
        """For each row of the `table` with a failed run: what has happened in the first one, and what to try."""
        texts = []
        for row in self.rows():
            for cell in row.collapsed[:1]:
                count = f"{len(row.collapsed)} of {len(row.cells)} runs have failed"
                texts.append(f"{cell.key} ({count}): {cell.message or cell.trace.verdict}")
        return texts

    def write(self, folder: str | Path, new: Sequence[Cell] | None = None) -> None:
        """Write ``comparison.json`` into ``folder``, and the traces into ``traces`` there.

        ``new`` are the cells whose traces are not there yet (None: all). An interruption leaves the previous
        ``comparison.json``.
        """
        folder = Path(folder)
        (folder / "traces").mkdir(parents=True, exist_ok=True)
        cells, stems = [], stems_of({*self.header.get("methods", ()), *(cell.key.label for cell in self.cells)})
        for cell in self.cells:
            path = f"traces/{stems[cell.key.label]}-{cell.key.workers}w-seed{cell.key.seed}.jsonl"
            if new is None or cell in new or not (folder / path).exists():
                cell.trace.write(folder / path)
            entry = {"figures": cell.figures, "failure": cell.failure, "message": cell.message, "trace": path}
            cells.append(cell.key._asdict() | entry)
        text = dumps({"format": formats.COMPARISON, **self.header, "cells": cells}, indent=1)
        replace_text(folder / "comparison.json", text)

    @classmethod
    def read(cls, folder: str | Path) -> Comparison:
        """The comparison that `write` has written into ``folder``. Raises ``ValueError`` if it is damaged."""
        path = Path(folder) / "comparison.json"
        with explaining_damage(path):
            header = json.loads(path.read_text(encoding="utf-8"))
            if not formats.check(header.pop("format"), formats.COMPARISON, str(path)):
                raise ValueError(f"its format is not {formats.COMPARISON!r}")
            if absent := {*NEEDED} - header.keys():
                raise ValueError(f"its header has no {', '.join(sorted(absent))}")
            cells = []
            for entry in header.pop("cells"):
                key = Key(entry["label"], entry["workers"], entry["seed"])
                trace = Trace.read(path.parent / entry["trace"])
                cells.append(Cell(key, numbers(entry["figures"]), entry["failure"], entry["message"], trace))
        return cls(header, cells)


@contextmanager
def explaining_damage(path: Path) -> Iterator[None]:
    """Inside of ``with``, an error in the content of a comparison's file becomes a ``ValueError`` that names it."""
    try:
        yield
    except formats.OtherVersion:
        raise
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{path} was not written by `offbeat compare`, or is damaged: {error!r}; run it again"
        ) from None


def digest(text: str) -> str:
    """Eight characters that tell ``text`` from others that begin alike."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:8]


def stems_of(labels: Collection[str]) -> dict[str, str]:
    """Each of the ``labels`` as a part of a file name. They differ also on a file system that ignores case."""
    plain = {label: re.sub(r"[^\w.=-]+", "_", label).strip("_")[:100] for label in labels}
    uses = Counter(stem.casefold() for stem in plain.values())
    return {
        label: stem if uses[stem.casefold()] == 1 and len(stem.encode()) <= 200 else f"{stem[:40]}+{digest(label)}"
        for label, stem in plain.items()
    }
