"""The table and the curves of a comparison as CSV files."""

import csv
import io
import math
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from .._base.files import whole_file
from ..experiment import Cell, Comparison
from ..experiment.crossing import seconds_at
from ..experiment.script_comparison import ScriptComparison
from ..experiment.summaries import learns
from ..tracking.table import csv_cell
from .drawing import smoothed

TABLE, CURVES = "table.csv", "curves.csv"
POINT = "method", "workers", "gain", "seed", "metric", "step", "seconds", "value"
"""The columns of `CURVES`, which has a line for each point of each run."""

type Line = Sequence[str | float]


def write_sheets(comparison: Comparison, folder: Path) -> None:
    """Write the files `TABLE` and `CURVES` into ``folder``."""
    records = comparison.records()
    _write(folder / TABLE, [*(list(record) for record in records[:1]), *([*record.values()] for record in records)])
    cells = (cell for row in comparison.rows() for cell in row.cells)
    lines = (
        (cell.key.label, cell.key.workers, cell.key.gain, cell.key.seed, *point)
        for cell in cells
        for point in _points(cell, isinstance(comparison, ScriptComparison))
    )
    _write(folder / CURVES, [POINT, *lines])


def _points(cell: Cell, is_script: bool) -> Iterator[Line]:
    """The metric, step, seconds and value of each evaluation, and of the training loss as the pictures have it."""
    if is_script:
        times = seconds_at(cell, [step for step, _ in cell.curve])
        yield from (("score", step, at, value) for (step, value), at in zip(cell.curve, times, strict=True))
    for each in cell.trace.evaluations:
        yield from ((name, each.gradients, each.seconds, value) for name, value in each.figures.items())
    if learns(cell.trace):
        steps, losses = (values.tolist() for values in smoothed(cell.trace, "gradients"))
        points = zip(steps, seconds_at(cell, steps), losses, strict=True)
        yield from (("training loss", int(step), at, loss) for step, at, loss in points)


def _write(path: Path, lines: Iterable[Line]) -> None:
    text = io.StringIO()
    for line in lines:
        csv.writer(text).writerow("" if isinstance(one, float) and math.isnan(one) else csv_cell(one) for one in line)
    with whole_file(path, durable=False) as file:
        file.write(text.getvalue().encode())
