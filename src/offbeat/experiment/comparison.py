"""The results of a comparison on a task: means over seeds, tables of them, and checks for resuming a stored one."""

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, Self

import torch

from .._base.json import dumps
from ..names import read
from . import store
from .store import Cell, Key
from .summaries import learns, show

NEEDED = ("methods", "workers", "seeds", "gradients", "speed", "network", "faults")
"""Entries that the header of any comparison must have."""
VALUES = ("task", "methods", "speed", "network", "faults")
"""Entries of a header that have the ``repr`` of values. A later release may write more fields for the same value."""
TITLES = {
    "train_loss": "train loss",
    "validation_loss": "validation loss",
    "mean_lag": "lag",
    "mean_gap": "gap",
    "mean_consensus": "consensus",
    "throughput": "throughput",
}
"""Column titles of figures, if they differ from the figure's name."""

Record = dict[str, str | float]
"""A line of a CSV file, by the names of its columns. A number that is not known is nan."""


class ComparisonRow(NamedTuple):
    """A row of the table: the runs of one method with one number of workers, and their statistics over seeds."""

    label: str
    workers: int
    cells: list[Cell]
    mean: dict[str, float]  # over the seeds that finished; empty if none did
    spread: dict[str, float]  # sample standard deviation over the seeds that finished; empty if fewer than two did
    gain: float = 1.0  # the factor for a script's learning rate

    @property
    def failed(self) -> list[Cell]:
        return [cell for cell in self.cells if cell.failure]

    @property
    def collapsed(self) -> list[Cell]:
        """The cells that have `failed`, and those that ran to the end but count as failed by their `Trace.verdict`."""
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

    _KIND: ClassVar[str] = "task"
    _NEEDED: ClassVar[tuple[str, ...]] = (*NEEDED, "task", "warmup", "alone", "parameters")
    _SHARED: ClassVar[tuple[str, ...]] = ("task", *NEEDED, "warmup", "parameters", "provenance")
    """Settings in which a comparison must equal one that it resumes. Versions may differ: each trace has its own."""

    @property
    def keys(self) -> list[Key]:
        """All cells that it is to have, in order."""
        return [Key(*key) for key in product(*(self.header[name] for name in ("methods", "workers", "seeds")))]

    @property
    def missing(self) -> list[Key]:
        """The cells that have yet to run."""
        done = {cell.key for cell in self.cells}
        return [key for key in self.keys if key not in done]

    @property
    def main_figure(self) -> str:
        """The name of the metric by which its rows are ranked."""
        if figures := self.figures:
            return figures[0]
        return "train_loss" if any(learns(cell.trace) for cell in self.cells) else "gradients_per_second"

    @property
    def figures(self) -> list[str]:
        """The names of the task's own metrics, the most important one first."""
        found = {name: None for cell in self.cells for e in cell.trace.evaluations for name in e.figures}
        return sorted(found, key=lambda name: (name != "accuracy", name != "loss"))

    def rows(self) -> list[ComparisonRow]:
        """The cells averaged over seeds, in the order of the grid.

        ``throughput`` is the number of gradients per second, relative to the cell of the same method with one worker.
        If the grid has no such cell, it is relative to a single worker that never waits. It says nothing about the
        loss.
        """
        done = {cell.key: cell for cell in self.cells}
        places: dict[tuple[str, int, float], list[Cell]] = {}
        for key in filter(done.__contains__, self.keys):
            places.setdefault((key.label, key.workers, key.gain), []).append(done[key])
        rows = []
        for (label, workers, gain), cells in places.items():
            figures = [self._figures_of(cell, done) for cell in cells if not cell.failure]
            columns = {
                name: torch.tensor([f[name] for f in figures], dtype=torch.float64)
                for name in (figures[0] if figures else ())
                if name != "failed" and all(name in f for f in figures)
            }
            mean = {name: float(values.mean()) for name, values in columns.items()}
            deviations = {name: float(values.std()) for name, values in columns.items() if len(values) > 1}
            spread = {name: value for name, value in deviations.items() if math.isfinite(value)}
            rows.append(ComparisonRow(label, workers, cells, mean, spread, gain))
        return rows

    def _figures_of(self, cell: Cell, done: Mapping[Key, Cell]) -> dict[str, float]:
        one = done.get(cell.key._replace(workers=1))
        alone = one.figures["gradients_per_second"] if one and one.figures else self.header["alone"][str(cell.key.seed)]
        return cell.figures | {"throughput": cell.figures["gradients_per_second"] / float(alone)}

    def best(self, rows: Sequence[ComparisonRow]) -> ComparisonRow | None:
        """The one of ``rows`` with the best `main_figure` and no failed run; None if there is none."""
        name, choose = self.main_figure, max if self._is_higher_better else min
        whole = (row for row in rows if not row.collapsed and math.isfinite(row.mean.get(name, math.nan)))
        return choose(whole, key=lambda row: row.mean[name], default=None)

    @property
    def _is_higher_better(self) -> bool:
        return self.main_figure in ("accuracy", "gradients_per_second")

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
            lines.append([row.label, str(row.workers), *texts, _failures_of(row)])
        return lines if any(line[-1] for line in lines[1:]) else [line[:-1] for line in lines]

    def records(self) -> list[Record]:
        """The `table` for other programs: with all figures and all digits, and each spread in a column of its own."""
        rows, records = self.rows(), []
        names = dict.fromkeys(name for row in rows for name in row.mean)
        for row in rows:
            record: Record = {"method": row.label, "workers": row.workers, "runs": len(row.cells)}
            for name in names:
                record |= {name: row.mean.get(name, math.nan), f"{name}_spread": row.spread.get(name, math.nan)}
            records.append(record | {"failed": _failures_of(row)})
        return records

    def notes(self) -> list[str]:
        """The sentences that are printed below the `table` to explain it."""
        return [
            "The figures are means over the seeds that finished, ± the sample standard deviation.",
            "The throughput counts gradients per second against one worker, whatever the loss. It is no speed-up.",
        ]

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
        store.write(Path(folder), {"kind": self._KIND, **self.header}, self.cells, new)

    @classmethod
    def read(cls, folder: str | Path) -> Self:
        """The comparison that `write` has written into ``folder``. Raises ``ValueError`` if it is damaged."""
        header = store.content_of(folder := Path(folder))
        if (kind := header.pop("kind", cls._KIND)) != cls._KIND:
            raise ValueError(
                f"{folder} holds the comparison of a {kind}, not of a {cls._KIND}: offbeat report shows it"
            )
        with store.explaining_damage(folder):
            if absent := {*cls._NEEDED} - header.keys():
                raise ValueError(f"its header has no {', '.join(sorted(absent))}")
            comparison = cls(header, [store.cell_of(entry, folder) for entry in header.pop("cells")])
            comparison.rows()
        return comparison

    def with_cell(self, cell: Cell) -> Self:
        """This comparison with one more ``cell``, which replaces any other with its key."""
        cells = {each.key: each for each in (*self.cells, cell)}
        ordered = [cells.pop(key) for key in self.keys if key in cells]
        return replace(self, cells=[*ordered, *cells.values()])

    def difference(self, folder: Path) -> str:
        """Describe how the run in ``folder`` differs from this comparison. Empty if this one can reuse its cells."""
        stored = store.content_of(folder) if (folder / store.FILE).is_file() else {}
        return self._difference(stored) if stored.get("kind") == self._KIND else "another kind of run"

    def _difference(self, stored: Mapping[str, Any]) -> str:
        ours = json.loads(dumps(self.header))
        for name in self._SHARED:
            theirs = stored.get(name)
            if theirs != ours[name] and not (name in VALUES and as_written_now(theirs) == ours[name]):
                return f"a comparison with {name} = {theirs}, not {ours[name]}"
        return ""


def _failures_of(row: ComparisonRow) -> str:
    failures = [cell.shown_failure or "Collapsed" for cell in row.collapsed]
    return f"{' '.join(sorted(set(failures)))} {len(failures)} of {len(row.cells)}" if failures else ""


def as_written_now(stored: Any) -> Any:
    """Rewrite a stored ``repr``, or each value of a dictionary of them, as this release would write it.

    A text that cannot be parsed is returned unchanged.
    """
    if isinstance(stored, dict):
        return {label: as_written_now(text) for label, text in stored.items()}
    with suppress(ValueError):
        return repr(read(str(stored)))
    return stored
