"""The page of a comparison of methods on a user's script."""

from __future__ import annotations

import html
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from ..experiment.script_comparison import ALONE, ScriptComparison, ScriptRow
from ..replica.simulated.folder import TRACE
from ..trace import Trace
from .drawing import Array, add_legend, escaped, mean_curve, smoothed, step_seconds, workers_text
from .markup import bullets, facts_list, note_lines, picture, table, write_page
from .theme import INK, Look, canvas, styles

Line = tuple[Array, Array]
Traces = dict[str, Trace]
"""By the folder of their cell."""


def script_comparison_page(comparison: ScriptComparison, folder: Path) -> Path:
    """Write the page into the ``folder`` of the comparison, which has the traces of its cells."""
    header, score, rows = comparison.header, comparison.score, comparison.rows()
    drawn = comparison.at_best_gains()
    paths = {cell.folder: folder / cell.folder / TRACE for row in drawn for cell in row.cells}
    traces = {name: Trace.read(path) for name, path in paths.items() if path.is_file()}
    best = [
        comparison.best([row for row in rows if row.label != ALONE and row.workers == n]) for n in header["workers"]
    ]
    missing = len(comparison.keys) - sum(len(row.cells) for row in rows)
    body = [
        note_lines([f"{missing} runs are missing: the comparison was interrupted."] if missing else []),
        table(comparison.table(), {rows.index(row) + 1 for row in best if row is not None}),
        f"<p>{html.escape(' '.join(comparison.notes()))} Bold: the best method for each number of workers.</p>",
    ]
    which = "Each line is a mean over the seeds" + (", at its best gain." if len(header["gains"]) > 1 else ".")
    if score is not None and score.source != "loss" and any(len(row.curve) > 1 for row in drawn):
        draw = partial(_curves, drawn, score.title, partial(_scores, traces))
        body.append(picture(folder, "score", f"The score over simulated time and over steps. {which}", draw))
    if any(_losses(traces, row, "gradients") for row in drawn):
        draw = partial(_curves, drawn, "training loss", partial(_losses, traces))
        body.append(picture(folder, "loss", f"The training loss, as a running mean. {which}", draw))
    facts = {
        "script": " ".join(header["script"]),
        "seconds per step": header["speed"],
        "network": header["network"],
        **({"faults": header["faults"]} if header["faults"] != "()" else {}),
        "seeds": ", ".join(map(str, header["seeds"])),
    }
    body += [bullets("Remarks", comparison.explanations()), "<h2>Setting</h2>", facts_list(facts)]
    count = len(header["methods"])
    return write_page(folder, f"{count} method{'s' * (count > 1)} on {header['name']}", body, header)


def _losses(traces: Traces, row: ScriptRow, over: str) -> Line | None:
    lines = [smoothed(traces[cell.folder], over) for cell in row.cells if cell.folder in traces]
    return mean_curve(lines) if lines and all(len(x) for x, _ in lines) else None


def _scores(traces: Traces, row: ScriptRow, over: str) -> Line | None:
    trace = traces.get(row.cells[0].folder)
    if trace is None or not row.curve:
        return None
    steps, values = np.array(row.curve, dtype=np.float64).T
    if over == "gradients":
        return steps, values
    return np.interp(steps, np.arange(len(trace) + 1), np.append(0.0, np.sort(step_seconds(trace)))), values


def _curves(rows: list[ScriptRow], name: str, line_of: Callable[[ScriptRow, str], Line | None]) -> Figure:
    """A figure over time and over steps, with a column for each number of workers. Each panel has the script alone."""
    workers = list(dict.fromkeys(row.workers for row in rows if row.label != ALONE)) or [1]
    looks = styles(dict.fromkeys(row.label for row in rows if row.label != ALONE))
    looks = {ALONE: Look(INK, "--", "o")} | looks
    figure = canvas(max(4.0 * len(workers), 7), 6.6)
    grid = figure.subplots(2, len(workers), sharex="row", sharey=True, squeeze=False)
    late = list[float]()  # the values after the first twentieth of each line
    for panels, over, label in zip(grid, ("seconds", "gradients"), ("simulated seconds", "steps"), strict=True):
        for axes, n in zip(panels, workers, strict=True):
            for row in rows:
                if (row.label == ALONE or row.workers == n) and (line := line_of(row, over)) is not None:
                    (x, y), look = line, looks[row.label]
                    axes.plot(x, y, color=look.color, ls=look.linestyle, lw=1.6, marker="." if len(x) < 30 else "")
                    late += y[x >= x[-1] / 20].tolist() if math.isfinite(row.score) else []
            axes.set(title=workers_text(n) if over == "seconds" else "", xlabel=label)
            axes.grid(axis="y")
        panels[0].set_ylabel(escaped(name))
        panels[0].set_xlim(left=0)
    if (finite := [value for value in late if math.isfinite(value)]) and (span := max(finite) - min(finite)):
        grid[0][0].set_ylim(min(finite) - 0.05 * span, max(finite) + 0.05 * span)
    add_legend(figure, looks)
    return figure
