"""The page of a comparison and the page of a run."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from .._base.json import numbers
from ..experiment import Comparison, Row
from ..experiment.summaries import counts_lag, entries, learns
from ..trace import Trace, file_in
from . import comparison_pictures, run_pictures
from .drawing import clock_name, final_name, finite_values, workers_text
from .markup import bullets, facts_list, note_lines, picture, table, write_page


class Single(NamedTuple):
    """A simulated or real run."""

    trace: Trace
    summary: dict[str, Any]
    """``figures``; ``failure`` and ``message``, empty if the run did not fail; ``command``."""


def load(folder: str | Path) -> Comparison | Single:
    """Read the comparison or run in ``folder``. Raises ``ValueError`` if there is neither, or if a file is damaged."""
    folder = Path(folder)
    if (folder / "comparison.json").is_file():
        return Comparison.read(folder)
    path, recorded = folder / "summary.json", file_in(folder)
    if not path.is_file():
        if not recorded.is_file():
            raise ValueError(
                f"{folder} has neither comparison.json nor trace.jsonl: give the folder of a run or of a comparison"
            )
        # only `offbeat simulate` and a launch that has ended write a summary
        return Single(Trace.read(recorded), {"figures": {}, "failure": "", "message": "", "command": ""})
    try:
        summary = json.loads(path.read_text(encoding="utf-8"))
        kept: dict[str, Any] = {name: str(summary[name]) for name in ("failure", "message", "command")}
        kept["figures"] = {name: float(value) for name, value in numbers(summary["figures"]).items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"{path} is not what `offbeat simulate` has written: {error!r}; run it again") from None
    return Single(Trace.read(recorded), kept)


def page(result: Comparison | Single, folder: str | Path) -> Path:
    """Write ``index.html`` and its pictures into ``folder``. Returns the path of the page."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    return _comparison_page(result, folder) if isinstance(result, Comparison) else _run_page(*result, folder)


def _comparison_page(comparison: Comparison, folder: str | Path) -> Path:
    header = comparison.header
    learnt = any(learns(cell.trace) for cell in comparison.cells)
    main_figure = next(iter(comparison.figures), "train_loss" if learnt else "gradients_per_second")
    subject = {"accuracy": "accuracy", "gradients_per_second": "speed"}.get(main_figure, "loss")
    pictures = {
        f"{subject}-over-workers": (
            f"{final_name(main_figure)} over the number of workers: mean over the seeds, bars as long as the "
            "sample standard deviation. A cross at the bottom is a run that failed.",
            lambda: comparison_pictures.over_workers(comparison, main_figure),
        ),
        f"{subject}-over-time": (
            f"{main_figure.capitalize()} of the model that would be shipped, over {clock_name(header)}: "
            "mean over the seeds.",
            lambda: comparison_pictures.over_time(comparison, main_figure),
        ),
        "loss": (
            f"Training loss, a running mean over the minibatches and the seeds, over {clock_name(header)} and "
            "over gradients. A thin line that ends in a cross is a run that failed.",
            lambda: comparison_pictures.losses(comparison),
        ),
        "staleness": (
            "How stale the gradients were: updates of the master between reading and applying (lag), and the distance "
            "that the master moved meanwhile, per parameter (gap). Darker is more workers.",
            lambda: comparison_pictures.staleness(comparison),
        ),
    }
    if not comparison.figures:
        del pictures[f"{subject}-over-time"]
    elif len(header["workers"]) == 1:  # each method would be a single dot
        del pictures[f"{subject}-over-workers"]
    if not learnt:
        del pictures["loss"]
    facts = {
        "task": header["task"],
        "parameters": f"{header['parameters']:,}",
        "gradients": f"{header['gradients']:,} in each run, all workers together",
        "seconds per gradient": header["speed"],
        "network": header["network"],
        **({"faults": header["faults"]} if header["faults"] != "()" else {}),
        **({"warm-up": f"the first {100 * header['warmup']:g} % of a run"} if header["warmup"] else {}),
        "seeds": ", ".join(map(str, header["seeds"])),
    }
    count = len(header["methods"])
    title = header.get("title") or f"{count} method{'s' if count > 1 else ''} on {header['task'].partition('(')[0]}"
    failed = Counter(filter(None, (cell.message or cell.trace.verdict for cell in comparison.cells)))
    missing = len(header["methods"]) * len(header["workers"]) * len(header["seeds"]) - len(comparison.cells)
    notes = [f"{missing} cells are missing: the comparison was interrupted."] if missing else []
    first, *others = (picture(folder, name, caption, draw) for name, (caption, draw) in pictures.items())
    body = [
        first,
        "<h2>Setting</h2>",
        facts_list(facts),
        note_lines([*notes, *_provenance(header)]),
        *others,
        "<h2>All figures</h2>",
        table(comparison.table(), _best_rows(comparison.rows(), main_figure)),
        "<p>Means over the seeds that finished, ± the sample standard deviation. Speed-up: "
        "gradients per second, relative to one worker. Bold: the best mean of its number of workers.</p>",
        bullets("Failures", failed),
        bullets("Settings", header["methods"].values()),
    ]
    return write_page(folder, title, body, header)


def _run_page(trace: Trace, summary: dict[str, Any], folder: str | Path) -> Path:
    header = trace.header
    workers = len(set(trace.column("worker").tolist()))
    incidents = Counter(incident.what for incident in trace.incidents)
    facts = {
        "method": header.get("method"),
        "task": header.get("problem"),
        "cluster": header.get("cluster"),
        "workers": "" if header.get("cluster") else workers or "",
        "parameters": f"{header['parameters']:,}" if header.get("parameters") else "",
        "gradients": f"{len(trace):,} by all workers together",
        "seed": header.get("seed"),
        "incidents": ", ".join(f"{n} {what}" for what, n in incidents.items()),
    }
    said = [f"After {n.gradients:,} gradients: {n.text}" for n in trace.notices if n.what != "failed"]
    notes = [note for note in (summary["message"] or trace.verdict, *said, trace.cut) if note]
    body = [
        facts_list({name: str(fact) for name, fact in facts.items() if fact not in (None, "")}),
        note_lines([*notes, *_provenance(header)]),
    ]
    if len(trace):
        if learns(trace) or any(e.figures for e in trace.evaluations):
            caption = "Loss and figures over time." + " Dotted lines: a worker joined, left or crashed." * bool(
                incidents
            )
            body.append(picture(folder, "loss", caption, lambda: run_pictures.progress(trace)))
        stale = [
            column
            for column in ("lag", "gap")
            if len(finite_values(trace, column)) and (column == "gap" or counts_lag(trace))
        ]
        caption = (
            "How stale the gradients were, and how many each worker took."
            if stale
            else "Gradients that each worker took."
        )
        body.append(picture(folder, "staleness", caption, lambda: run_pictures.staleness(trace, stale)))
        if own := sorted(trace[0].extra):
            caption = "The method's own figures at each visit, a running mean."
            body.append(picture(folder, "method", caption, lambda: run_pictures.method_figures(trace, own)))
    if summary["figures"]:
        figures = [["figure", "value"], *entries(summary["figures"], trace)]
        body += ["<h2>All figures</h2>", table(figures, set())]
    method, task = (str(header.get(name) or "").partition("(")[0] for name in ("method", "problem"))
    title = (method or "A run") + (f" on {task or workers_text(workers)}" if task or workers else "")
    return write_page(folder, title, body, {**header, "command": summary["command"]})


def _provenance(header: dict[str, Any]) -> list[str]:
    """Notes on data that are not the official ones."""
    notes = header.get("provenance", {}).items()
    return [f"Not the official data: {name} {note}." for name, note in notes if note != "official"]


def _best_rows(rows: Sequence[Row], name: str) -> set[int]:
    """The lines of the table that have the best mean for their number of workers. Line 0 has the titles."""
    best: dict[int, int] = {}
    sign = 1 if name in ("accuracy", "gradients_per_second") else -1
    for line, row in enumerate(rows, start=1):
        holder = best.get(row.workers)
        if name in row.mean and (holder is None or sign * row.mean[name] > sign * rows[holder - 1].mean[name]):
            best[row.workers] = line
    return set(best.values())
