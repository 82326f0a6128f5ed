"""Writes the files of a report: the HTML page from a template in this folder, its pictures, and a comparison's CSVs."""

import base64
import csv
import io
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jinja2 import Environment, PackageLoader, StrictUndefined
from matplotlib.figure import Figure

from .._base.files import replace_text, whole_file
from .._base.log import printable
from ..experiment import Cell, Comparison
from ..experiment.script_comparison import ScriptComparison, seconds_at
from ..experiment.summaries import learns
from ..tracking.builtin import csv_cell
from .drawing import images, smoothed

DPI = 200
"""Pixels in an inch of a picture. The page shows it at half that size, so it is sharp on dense screens too."""
TEMPLATES = Environment(
    loader=PackageLoader("offbeat.report", ""), autoescape=True, trim_blocks=True, undefined=StrictUndefined
)

Drawings = dict[str, tuple[str, Callable[[], Figure]]]
"""The caption of each picture and the function that draws it, by the name of its file."""


class Picture(NamedTuple):
    """A picture as the HTML templates embed it: a PNG file in base64, its width on the page, and its caption."""

    base64: str
    width: int
    caption: str


def write_pictures(folder: Path, drawings: Drawings, *also: str) -> list[Picture]:
    """Draw the pictures, and write each into ``folder``: as a PNG file, and ``also`` in these formats."""
    pictures = []
    for name, (caption, draw) in drawings.items():
        files = images(draw, ["png", *also], DPI)
        for format, content in files.items():
            (folder / f"{name}.{format}").write_bytes(content)
        image = files["png"]
        width = int.from_bytes(image[16:20]) // 2  # in the header of a PNG file
        pictures.append(Picture(base64.b64encode(image).decode(), width, caption))
    return pictures


def write_page(folder: Path, template: str, header: Mapping[str, Any], **values: Any) -> Path:
    """Write ``index.html`` into ``folder``, with the command and the versions of a ``header``. Returns its path."""
    footer = {"command": header.get("command", ""), "versions": header.get("versions", {})}
    replace_text(folder / "index.html", printable(TEMPLATES.get_template(template).render(**footer, **values)))
    return folder / "index.html"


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
