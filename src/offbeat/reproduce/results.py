"""Results of runs, as files that are named by a hash of all inputs. So no run is done twice, even after a kill."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from .. import __version__
from .._base.files import replace_text
from .._base.json import dumps, numbers
from .._base.provenance import checkout, hardware
from ..experiment import Cell, Grid, Key, run_grids
from ..experiment.processes import Advance, Executor
from ..trace import Trace
from .study import Outcome

POINTS = 100
"""Points of a curve."""


class Results:
    """The results in a folder, one JSON file for each run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._machine = hardware()
        self._commit = checkout().get("commit", "")
        folder.mkdir(parents=True, exist_ok=True)

    def of(self, grid: Grid) -> dict[Key, Outcome]:
        """The results of the runs of ``grid`` that were done."""
        return {key: outcome for key in grid.keys if (outcome := self.find(grid, key)) is not None}

    def find(self, grid: Grid, key: Key) -> Outcome | None:
        """The result of a run; None if it was not done, or only by another version, or if its file is damaged."""
        try:
            stored = json.loads(self._path(grid, key).read_text(encoding="utf-8"))
            return Outcome(
                numbers(stored["figures"]),
                stored["failure"],
                stored["curves"],
                list(map(numbers, stored["evaluations"])),
                stored.get("commit", ""),
                stored.get("processor_seconds", 0.0),
                stored.get("machine"),
            )
        except (FileNotFoundError, ValueError, KeyError, TypeError):
            return None

    def keep(self, grid: Grid, cell: Cell) -> Outcome:
        """Write the result of a run, completely or not at all, and return it."""
        evaluations = [{"seconds": e.seconds, **e.figures} for e in cell.trace.evaluations]
        figures = cell.figures and cell.figures | {"wire_megabytes": cell.trace.wire_bytes / 1e6}
        spent = cell.trace.header.get("processor_seconds", 0.0)
        outcome = Outcome(figures, cell.failure, curves(cell.trace), evaluations, self._commit, spent, self._machine)
        replace_text(self._path(grid, cell.key), dumps({**about(grid, cell.key), **outcome._asdict()}) + "\n")
        return outcome

    def _path(self, grid: Grid, key: Key) -> Path:
        return self.folder / f"{hashlib.sha256(dumps(about(grid, key)).encode()).hexdigest()[:24]}.json"


def about(grid: Grid, key: Key) -> dict[str, Any]:
    """Everything that the result of a run depends on."""
    return {
        "version": __version__,
        "method": repr(grid.lineup[key.label]),
        "warmup": grid.warmup,
        "task": repr(grid.task),
        "cluster": repr(grid.cluster(key.workers)),
        "gradients": grid.gradients,
        "evaluations": grid.evaluations,
        "seed": key.seed,
    } | ({} if type(grid) is Grid else {"grid": type(grid).__name__})


def machine_of(outcomes: Iterable[Outcome]) -> dict[str, str]:
    """The hardware of all these runs, which may have been copied from other machines."""
    machines = [outcome.machine or {"processor": "an unrecorded processor"} for outcome in outcomes]
    names = dict.fromkeys(name for machine in machines for name in machine)
    return {name: " and ".join(sorted({each[name] for each in machines if name in each})) for name in names}


def curves(trace: Trace) -> dict[str, list[float]]:
    """Time, loss and gap over a run."""
    return {name: means(trace.column(name).double()) for name in ("seconds", "loss", "gap") if name in trace.columns}


def means(values: Tensor) -> list[float]:
    """The means of ``values`` over `POINTS` parts of about the same length."""
    return [float(part.nanmean()) for part in values.tensor_split(min(POINTS, len(values)))] if len(values) else []


def reproduce(
    grids: Sequence[Grid],
    results: Results,
    jobs: int | None = None,
    watch: Callable[[Key, Outcome], None] = lambda key, outcome: None,
    executor: Executor | None = None,
    advance: Advance = lambda key, gradients: None,
) -> dict[Key, Outcome]:
    """The results of all runs in ``grids``. Runs without a result in ``results`` are done now, in ``jobs`` processes.

    ``advance`` is called during each new run, and ``watch`` after it. New results are added to ``results``.
    ``executor``: see `compare`.
    """
    found = [results.of(grid) for grid in grids]

    def keep(place: int, cell: Cell) -> None:
        found[place][cell.key] = results.keep(grids[place], cell)
        watch(cell.key, found[place][cell.key])

    run_grids(grids, keep, [tuple(outcomes) for outcomes in found], jobs, "auto", executor, advance)
    return {key: outcomes[key] for grid, outcomes in zip(grids, found, strict=True) for key in grid.keys}
