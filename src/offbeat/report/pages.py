"""The page of a comparison and the page of a run."""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from .._base.json import numbers
from .._base.throughput import Names, Throughput, method_text, optimizer_text, percent
from ..experiment import Comparison, ComparisonRow
from ..experiment.excerpt import Excerpt
from ..experiment.script_comparison import ScriptComparison
from ..experiment.summaries import counts_lag, entries, learns, show
from ..runtime.host.export import loading_calls
from ..runtime.host.model_file import BEST_MODEL, MODEL
from ..trace import Trace, file_in
from ..watch.status import RunStatus
from . import comparison_pictures, run_pictures
from .drawing import Array, clock_name, final_name, finite_values, workers_text
from .markup import bullets, facts_list, note_lines, picture, table, tiles, write_page
from .script_pages import script_comparison_page
from .shares import is_about_sharing, shares_of, shares_over_time

INCIDENTS = {
    "crashed": ("crash", "crashes"),
    "restarted": ("restart", "restarts"),
    "left out": ("time that a worker was late for a round", "times that a worker was late for a round"),
    "lost message": ("lost message", "lost messages"),
}
"""What one incident of a kind is called, and several. The others go by their names in the trace."""
STALE = "mean_lag", "mean_gap"
"""Figures that say nothing about shared steps."""


class Single(NamedTuple):
    """A simulated or real run."""

    trace: Trace
    summary: dict[str, Any]
    """``figures``; ``failure`` and ``message``, empty if the run did not fail; ``command``."""


def load(folder: str | Path, read: Callable[[Path], Trace] = Trace.read) -> Comparison | ScriptComparison | Single:
    """Read the comparison or run in ``folder``. Raises ``ValueError`` if there is neither, or if a file is damaged.

    ``read`` reads the trace of a run.
    """
    folder = Path(folder)
    if (folder / "comparison.json").is_file():
        return ScriptComparison.read(folder) or Comparison.read(folder)
    path, recorded = folder / "summary.json", file_in(folder)
    if not path.is_file():
        if not recorded.is_file():
            raise ValueError(
                f"{folder} has neither comparison.json nor trace.jsonl: give the folder of a run or of a comparison"
            )
        # only `offbeat simulate` and a launch that has ended write a summary
        return Single(read(recorded), {"figures": {}, "failure": "", "message": "", "command": ""})
    try:
        summary = json.loads(path.read_text(encoding="utf-8"))
        kept: dict[str, Any] = {name: str(summary[name]) for name in ("failure", "message", "command")}
        kept["figures"] = {name: float(value) for name, value in numbers(summary["figures"]).items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{path} was not written by `offbeat simulate`, or is damaged: {error!r}; run it again"
        ) from None
    return Single(read(recorded), kept)


def page(result: Comparison | ScriptComparison | Single, folder: str | Path) -> Path:
    """Write ``index.html`` and its pictures into ``folder``. Returns the path of the page."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    if isinstance(result, ScriptComparison):
        return script_comparison_page(result, Path(folder))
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
            f"{main_figure.capitalize()} of the model, over {clock_name(header)}: mean over the seeds.",
            lambda: comparison_pictures.over_time(comparison, main_figure),
        ),
        "loss": (
            f"Training loss, a running mean over the minibatches and the seeds, over {clock_name(header)} and "
            "over gradients. A thin line that ends in a cross is a run that failed.",
            lambda: comparison_pictures.losses(comparison),
        ),
        "staleness": (
            "How stale the gradients were: updates of the server's model between reading and applying (lag), "
            "and how far it moved meanwhile, per parameter (gap). Darker colours mean more workers.",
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
        "task": _readable(header["task"]),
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
    missing = len(header["methods"]) * len(header["workers"]) * len(header["seeds"]) - len(comparison.cells)
    notes = [f"{missing} cells are missing: the comparison was interrupted."] if missing else []
    first, *others = (picture(folder, name, caption, draw) for name, (caption, draw) in pictures.items())
    body = [
        first,
        "<h2>Setting</h2>",
        facts_list(facts),
        note_lines([*notes, *_provenance(header)]),
        *others,
        "<h2>All metrics</h2>",
        table(comparison.table(), _best_rows(comparison.rows(), main_figure)),
        "<p>Means over the seeds that finished, ± the sample standard deviation. Throughput: "
        "gradients per second, relative to one worker, whatever the loss. Bold: the best mean without a failed run, "
        "for each number of workers.</p>",
        bullets("Failures", comparison.explanations()),
        bullets("Settings", header["methods"].values()),
    ]
    return write_page(folder, title, body, header)


def _run_page(trace: Trace, summary: dict[str, Any], folder: str | Path) -> Path:
    header, throughput, status = trace.header, trace.throughput(), RunStatus.read(Path(folder))
    names = status.names
    shares = shares_of(trace)
    workers = len(throughput.workers.keys() | shares.keys())
    unit = "steps" if shares else "gradients"
    said = [f"After {n.gradients:,} {unit}: {n.text}" for n in trace.notices if n.what != "failed"]
    notes = [note for note in (summary["message"] or trace.verdict, *said, trace.cut) if note]
    if isinstance(trace, Excerpt):
        notes.append(f"The curves show a random sample of {len(trace):,} {unit}.")
    main = {"optimizer": optimizer_text(header), **_results(Path(folder))}
    setting = {
        "method": method_text(header),
        "task": _readable(header.get("problem") or ""),
        "script": header.get("script"),
        "cluster": header.get("cluster"),
        "workers": "" if header.get("cluster") else workers or "",
        "parameters": f"{header['parameters']:,}" if header.get("parameters") else "",
        unit: f"{trace.gradients:,} by all workers together",
        "seed": header.get("seed"),
        "incidents": _incidents(trace),
    }
    body = [_facts(main), note_lines([*notes, *_provenance(header)]), tiles(throughput.sentences(names))]
    if caveat := throughput.caveat():
        body.append(note_lines([caveat]))
    if len(trace) and (learns(trace) or any(e.figures for e in trace.evaluations)):
        caption = "Loss and metrics over time." if any(e.figures for e in trace.evaluations) else "Loss over time."
        if run_pictures.crashes(trace):
            caption += " Dotted lines: a worker crashed."
        body.append(picture(folder, "loss", caption, lambda: run_pictures.progress(trace)))
    elif len(trace) and header.get("engine") == "runtime" and not header.get("problem"):
        body.append(note_lines(["To see the loss over time here, pass it to the step: replica.step(loss)"]))
    if shares:
        caption = "Who computed the micro-batches."
        body.append(picture(folder, "shares", caption, lambda: shares_over_time(trace, shares, names)))
    if throughput.waiting:
        who = "the main worker" if throughput.is_shared else "each worker"
        caption = f"When {who} computed and waited. Where both colours appear, they show the fraction of each."
        body.append(picture(folder, "workers", caption, lambda: run_pictures.timeline(trace, throughput, names)))
    body += ["<h2>Setting</h2>", _facts(setting)]
    if len(trace) and not throughput.is_shared:  # shared steps follow no plan of the method, and are never stale
        stale = [
            column
            for column in ("lag", "gap")
            if len(finite_values(trace, column)) and (column == "gap" or counts_lag(trace))
        ]
        if own := sorted(name for name in trace[0].extra if not is_about_sharing(name)):
            caption = "The method's own metrics at each exchange, as a running mean."
            body.append(picture(folder, "method", caption, lambda: run_pictures.method_figures(trace, own)))
        if stale:
            caption = "How stale the gradients were."
            body.append(picture(folder, "staleness", caption, lambda: run_pictures.staleness(trace, stale)))
    if summary["figures"]:
        hidden = STALE if throughput.is_shared else ()
        lines = entries({name: value for name, value in summary["figures"].items() if name not in hidden}, trace)
        figures = [["metric", "value"], *([name.replace("gradients", unit), text] for name, text in lines)]
        body += ["<h2>All metrics</h2>", table(figures, set())]
    if throughput.workers:
        body += ["<h2>Workers</h2>", table(_worker_lines(throughput, shares, names, status.devices), set())]
    method, task = (str(header.get(name) or "").partition("(")[0] for name in ("method", "problem"))
    method = header["method"].split("(")[1].removeprefix("method=") if method == "ServerOptimizer" else method
    if method == "Automatic" and header.get("optimizer"):
        method = " + ".join(part.partition("(")[0] for part in header["optimizer"].split(" + "))
    title = (method or "A run") + (f" on {task or workers_text(workers)}" if task or workers else "")
    return write_page(folder, title, body, {**header, "command": summary["command"]})


def _readable(task: str) -> str:
    """The ``repr`` of a task, with only the names of its functions and classes."""
    return re.sub(r"<function (?:\S+\.)?(\S+) at 0x\w+>|<class '(?:\S+\.)?(\w+)'>", r"\1\2", task)


def _facts(facts: dict[str, Any]) -> str:
    """A list of those ``facts`` that are known."""
    return facts_list({name: str(fact) for name, fact in facts.items() if fact not in (None, "")})


def _results(folder: Path) -> dict[str, str]:
    """The paths of the models that a real run has written into ``folder``, and the calls that load them."""
    folder = folder.absolute()
    found = {
        name: str(folder / file)
        for name, file in (("result", MODEL), ("best model", BEST_MODEL))
        if (folder / file).exists()
    }
    found["load it with"] = " or ".join(loading_calls(folder))
    return {name: os.fsencode(text).decode("utf-8", "backslashreplace") for name, text in found.items()}


def _incidents(trace: Trace) -> str:
    """The numbers of the incidents as text. A worker's normal start and end do not count."""
    counts, lost = Counter[str](), set()
    for incident in trace.incidents:
        counts["restarted" if incident.what == "joined" and incident.worker in lost else incident.what] += 1
        if incident.what == "crashed":
            lost.add(incident.worker)
        elif incident.what == "joined":
            lost.discard(incident.worker)
    del counts["joined"], counts["left"]
    text = ", ".join(f"{n:,} {INCIDENTS.get(what, (what, what))[n > 1]}" for what, n in counts.items())
    is_cut = isinstance(trace, Excerpt) and len(trace.incidents) == trace.overview.incidents.maxlen
    return f"{text} since second {trace.incidents[0].seconds:,.0f}" if text and is_cut else text


def _worker_lines(
    throughput: Throughput, shares: dict[int, Array], names: Names, devices: dict[int, str]
) -> list[list[str]]:
    """The table of the workers, with its titles. It has columns of ``shares`` and ``devices`` if there are any."""
    paces = throughput.workers.items()
    step = "seconds of a step without helpers" if shares else "seconds of a typical step"
    columns = {
        "share of the work": {number: percent(share.mean()) for number, share in shares.items()},
        "steps" if shares else "gradients": {number: f"{pace.gradients:,}" for number, pace in paces},
        step: {number: show("step", pace.usual()[0]) for number, pace in paces},
        "waiting": {number: percent(pace.waiting) for number, pace in paces},
        "device": devices,
    }
    titles = [title for title, cells in columns.items() if cells]
    lines = [["worker", *titles]]
    for number in sorted(throughput.workers.keys() | shares.keys()):
        lines.append([names.short(number), *(columns[title].get(number, "-") for title in titles)])
    return lines


def _provenance(header: dict[str, Any]) -> list[str]:
    """Notes on data that are not the official ones."""
    notes = header.get("provenance", {}).items()
    return [f"Not the official data: {name} {note}." for name, note in notes if note != "official"]


def _best_rows(rows: Sequence[ComparisonRow], name: str) -> set[int]:
    """The lines of the table that have the best mean for their number of workers. Line 0 has the titles."""
    best: dict[int, int] = {}
    sign = 1 if name in ("accuracy", "gradients_per_second") else -1
    for line, row in enumerate(rows, start=1):
        if row.collapsed:
            continue
        holder = best.get(row.workers)
        if name in row.mean and (holder is None or sign * row.mean[name] > sign * rows[holder - 1].mean[name]):
            best[row.workers] = line
    return set(best.values())
