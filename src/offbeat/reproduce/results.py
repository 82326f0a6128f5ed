"""Stores the runs of studies under a hash of their settings, so that no run is done twice, even by another study."""

import hashlib
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

from .. import __version__
from .._base.formats import OtherVersion
from .._base.json import dumps, number
from .._base.provenance import checkout, hardware
from ..auto.choice import Automatic
from ..experiment import Cell, Comparison, Grid, Key
from ..storage.migrations.comparisons import upgrade_study_run
from ..trace import Evaluation, Trace

SINCE = "0.12.0"
"""The first release whose runs are the same as this one's. Raise it when equal settings get other results. The
automatic mode changes more often, so its runs count only in their own release."""
POINTS = 100
"""The number of `means` of a run."""


class Results:
    """A folder with a `Comparison` for each method and number of workers, which has a cell for each seed.

    A trace there has the evaluations and the `means` of its run, and no events, which would take gigabytes.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._machine, self._commit = hardware(), checkout()
        folder.mkdir(parents=True, exist_ok=True)

    def of(self, *grids: Grid) -> dict[Key, Cell]:
        """The cells of the ``grids`` that are done, in their order. A run with a damaged file is not done."""
        found = {}
        for grid in grids:
            for label, workers in product(grid.lineup, grid.workers):
                stored = self._row(grid, Key(label, workers, 0))
                for key in (Key(label, workers, seed) for seed in grid.seeds):
                    if cell := stored.get(key) or self._migrated(grid, key):
                        found[key] = cell
        return found

    def keep(self, grid: Grid, cell: Cell) -> None:
        """Store a finished run, completely or not at all."""
        whole = cell.trace
        parts = {name: whole.column(name).tensor_split(min(POINTS, len(whole)) or 1) for name in ("seconds", "loss")}
        header = whole.header | {
            "versions": whole.header["versions"] | self._commit,
            "machine": self._machine,
            "means": {name: [float(part.nanmean()) for part in column] for name, column in parts.items()},
        }
        figures = cell.figures and cell.figures | {"wire_megabytes": whole.wire_bytes / 1e6}
        message = cell.message or whole.verdict
        self._add(grid, Cell(cell.key, figures, cell.failure, message, trace_of(header, whole.evaluations)))

    def _add(self, grid: Grid, cell: Cell) -> None:
        key, cells = cell.key, self._row(grid, cell.key) | {cell.key: cell}
        row = replace(grid, workers=(key.workers,), seeds=tuple(sorted(each.seed for each in cells)))
        header = row.header(cell.trace.header) | {"methods": {key.label: grid.settings[key.label]}}
        header["versions"] = joined(each.trace.header["versions"] for each in cells.values())
        Comparison(header, [cells[each] for each in sorted(cells)]).write(self._folder_of(grid, key), [cell])

    def _row(self, grid: Grid, key: Key) -> dict[Key, Cell]:
        """The cells that differ from ``key`` only in their seeds. Another study may have given them another label."""
        try:
            stored = Comparison.read(self._folder_of(grid, key)).cells
        except OtherVersion:
            raise
        except FileNotFoundError, ValueError:
            return {}
        cells = [replace(cell, key=key._replace(seed=cell.key.seed)) for cell in stored]
        return {cell.key: cell for cell in cells if cell.trace.header and not cell.trace.cut}

    def _migrated(self, grid: Grid, key: Key) -> Cell | None:
        """The run that 0.12.0 has stored in a file of its own, if there is one. It is added to its comparison."""
        with suppress(FileNotFoundError, ValueError, LookupError, TypeError):
            content = json.loads((self.folder / f"{name_of(grid, key)}.json").read_text(encoding="utf-8"))
            run = upgrade_study_run(content, grid.evaluations)
            trace = trace_of(run["header"], [Evaluation(**each) for each in run["evaluations"]])
            self._add(grid, cell := Cell(key, run["figures"], run["failure"], run["failure"], trace))
            return cell
        return None

    def _folder_of(self, grid: Grid, key: Key) -> Path:
        method = type(grid.lineup[key.label]).__name__
        return self.folder / f"{method}-{key.workers}w-{name_of(grid, key._replace(seed=0))}"


def name_of(grid: Grid, key: Key) -> str:
    """A hash of everything that the result of a run depends on."""
    settings = {
        "version": __version__ if isinstance(grid.lineup[key.label], Automatic) else SINCE,
        "method": repr(grid.lineup[key.label]),
        "warmup": grid.warmup,
        "task": repr(grid.task),
        "cluster": repr(grid.cluster(key.workers)),
        "gradients": grid.gradients,
        "evaluations": grid.evaluations,
        "seed": key.seed,
    } | ({} if type(grid) is Grid else {"grid": type(grid).__name__})
    return hashlib.sha256(dumps(settings).encode()).hexdigest()[:24]


def trace_of(header: dict[str, Any], evaluations: Iterable[Evaluation]) -> Trace:
    """A trace without events."""
    trace = Trace(header)
    for evaluation in evaluations:
        trace.note(evaluation)
    return trace


def means(cell: Cell, name: str) -> list[float]:
    """The mean ``"seconds"`` or ``"loss"`` of a stored run, in each of `POINTS` parts of about the same length."""
    return list(map(number, cell.trace.header["means"][name]))


def joined(records: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """One record of the versions or machines of several runs, with "and" between the values that differ."""
    each = list(records)
    names = dict.fromkeys(name for record in each for name in record)
    return {name: " and ".join(sorted({record[name] for record in each if name in record})) for name in names}
