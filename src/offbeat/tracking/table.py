"""The trackers that come with offbeat: CSV files, TensorBoard, Weights & Biases and MLflow.

Each imports its library only when it is created, so this module needs none of them.
"""

import csv
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .._base.log import printable
from . import Tracker


class CSV(Tracker):
    """Writes ``metrics.csv`` and ``parameters.csv`` in the run's folder. The former has a column for each metric."""

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        self._path, self._columns = folder / "metrics.csv", ["gradients", "seconds"]
        with open(folder / "parameters.csv", "w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(
                map(csv_cell, row) for row in [("parameter", "value"), ("name", name), *parameters.items()]
            )
        self._write([])

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        row = {"gradients": gradients, "seconds": seconds} | {csv_cell(name): value for name, value in figures.items()}
        if new := [name for name in row if name not in self._columns]:  # for example at the first evaluation
            with open(self._path, newline="", encoding="utf-8") as file:
                before = list(csv.DictReader(file))
            self._columns += new
            self._write(before)
        with open(self._path, "a", newline="", encoding="utf-8") as file:
            csv.DictWriter(file, self._columns).writerow(row)

    def _write(self, rows: list[dict[str, str]]) -> None:
        with open(self._path, "w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, self._columns)
            writer.writeheader()
            writer.writerows(rows)


def csv_cell(value: Any) -> Any:
    """``value`` for a cell. Text that a spreadsheet would compute gets an apostrophe before it, as users type it there."""
    if not isinstance(value, str):
        return value
    return printable(f"'{value}" if value.lstrip().startswith(("=", "+", "-", "@")) else value)
