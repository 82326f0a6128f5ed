"""Loads a finished run or comparison from its folder, and collects the tables, notes and pictures of its report."""

import json
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from .._base.json import numbers
from .._base.throughput import Names, Throughput, method_text, optimizer_text, percent
from ..experiment import Comparison, store
from ..experiment.script_comparison import ScriptComparison
from ..experiment.store import ALONE
from ..experiment.summaries import Excerpt, counts_lag, entries, learns, show
from ..run_folder.model_file import BEST_MODEL, MODEL, loading_calls
from ..trace import Trace, file_in
from ..watch.status import RunStatus
from . import comparison_pictures, run_pictures
from .drawing import Array, finite_values, workers_text
from .markup import Drawings, write_page, write_pictures, write_sheets
from .run_pictures import is_about_sharing, shares_of, shares_over_time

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
    """The result of a single run, simulated or real, as opposed to a `Comparison`."""

    trace: Trace
    summary: dict[str, Any]
    """``figures``; ``failure`` and ``message``, empty if the run did not fail; ``command``."""


def load(folder: str | Path, read: Callable[[Path], Trace] = Trace.read) -> Comparison | Single:
    """Read the comparison or run in ``folder``. Raises ``ValueError`` if there is neither, or if a file is damaged.

    ``read`` reads the trace of a run.
    """
    folder = Path(folder)
    if (folder / store.FILE).is_file():
        return (ScriptComparison if store.content_of(folder).get("kind") == "script" else Comparison).read(folder)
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


def page(result: Comparison | Single, folder: str | Path) -> Path:
    """Write ``index.html`` and its pictures into ``folder``. Returns the path of the page.

    A comparison also gets its pictures as SVG files, and ``table.csv`` and ``curves.csv``.
    """
    (folder := Path(folder)).mkdir(parents=True, exist_ok=True)
    return _comparison_page(result, folder) if isinstance(result, Comparison) else _run_page(*result, folder)


def _comparison_page(comparison: Comparison, folder: Path) -> Path:
    header, rows = comparison.header, comparison.rows()
    write_sheets(comparison, folder)
    if isinstance(comparison, ScriptComparison):
        subject, drawings = header["name"], comparison_pictures.script_drawings(comparison)
        setting = {"script": " ".join(header["script"]), "seconds per step": header["speed"]}
    else:
        subject, drawings = header["task"].partition("(")[0], comparison_pictures.task_drawings(comparison)
        setting = {
            "task": _readable(header["task"]),
            "parameters": header["parameters"] and f"{header['parameters']:,}",
            "gradients": f"{header['gradients']:,} in each run, all workers together",
            "warm-up": f"the first {100 * header['warmup']:g} % of a run" if header["warmup"] else "",
            "seconds per gradient": header["speed"],
        }
    setting |= {
        "network": header["network"],
        "faults": "" if header["faults"] == "()" else header["faults"],
        "seeds": ", ".join(map(str, header["seeds"])),
    }
    best = [
        comparison.best([row for row in rows if row.label != ALONE and row.workers == n]) for n in header["workers"]
    ]
    count, missing = len(header["methods"]), len(comparison.keys) - sum(len(row.cells) for row in rows)
    warnings = [f"{missing} runs are missing: the comparison was interrupted."] if missing else []
    return write_page(
        folder,
        "comparison.html",
        header,
        title=header.get("title") or f"{count} method{'s' if count > 1 else ''} on {subject}",
        warnings=[*warnings, *_provenance(header), *(cell.trace.cut for cell in comparison.cells if not cell.failure)],
        lines=comparison.table(),
        bold=[index for index, row in enumerate(rows) if any(row is each for each in best)],
        legend=comparison.notes(),
        pictures=write_pictures(folder, drawings, "svg"),
        explanations=comparison.explanations(),
        setting=setting,
        methods=list(header["methods"].values()),
    )


def _run_page(trace: Trace, summary: dict[str, Any], folder: Path) -> Path:
    header, throughput, status = trace.header, trace.throughput(), RunStatus.read(folder)
    names = status.names
    shares = shares_of(trace)
    workers = len(throughput.workers.keys() | shares.keys())
    unit = "steps" if shares else "gradients"
    said = [f"After {n.gradients:,} {unit}: {n.text}" for n in trace.notices if n.what != "failed"]
    notes = [summary["message"] or trace.verdict, *said, trace.cut]
    if isinstance(trace, Excerpt):
        notes.append(f"The curves show a random sample of {len(trace):,} {unit}.")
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
    caveats, drawings = [throughput.caveat()], Drawings()
    if len(trace) and (learns(trace) or any(e.figures for e in trace.evaluations)):
        caption = "Loss and metrics over time." if any(e.figures for e in trace.evaluations) else "Loss over time."
        if run_pictures.crashes(trace):
            caption += " Dotted lines: a worker crashed."
        drawings["loss"] = caption, lambda: run_pictures.progress(trace)
    elif len(trace) and header.get("engine") == "runtime" and not header.get("problem"):
        caveats.append("To see the loss over time here, pass it to the step: replica.step(loss)")
    if shares:
        drawings["shares"] = "Who computed the micro-batches.", lambda: shares_over_time(trace, shares, names)
    if throughput.waiting:
        who = "the main worker" if throughput.is_shared else "each worker"
        caption = f"When {who} computed and waited. Where both colours appear, they show the fraction of each."
        drawings["workers"] = caption, lambda: run_pictures.timeline(trace, throughput, names)
    hidden = STALE if throughput.is_shared else ()
    lines = entries({name: value for name, value in summary["figures"].items() if name not in hidden}, trace)
    return write_page(
        folder,
        "run.html",
        {**header, "command": summary["command"]},
        title=_title(header, workers),
        results={"optimizer": optimizer_text(header), **_results(folder)},
        warnings=[*notes, *_provenance(header)],
        tiles=throughput.sentences(names),
        caveats=caveats,
        pictures=write_pictures(folder, drawings),
        setting=setting,
        # shared steps follow no plan of the method, and are never stale
        method_pictures=write_pictures(
            folder, _method_drawings(trace) if len(trace) and not throughput.is_shared else {}
        ),
        metrics=lines and [["metric", "value"], *([name.replace("gradients", unit), text] for name, text in lines)],
        workers=throughput.workers and _worker_lines(throughput, shares, names, status.devices),
    )


def _method_drawings(trace: Trace) -> Drawings:
    drawings, columns = Drawings(), ("lag", "gap") if counts_lag(trace) else ("gap",)
    if own := sorted(name for name in trace[0].extra if not is_about_sharing(name)):
        caption = "The method's own metrics at each exchange, as a running mean."
        drawings["method"] = caption, lambda: run_pictures.method_figures(trace, own)
    if stale := [column for column in columns if len(finite_values(trace, column))]:
        drawings["staleness"] = "How stale the gradients were.", lambda: run_pictures.staleness(trace, stale)
    return drawings


def _title(header: dict[str, Any], workers: int) -> str:
    method, task = (str(header.get(name) or "").partition("(")[0] for name in ("method", "problem"))
    method = header["method"].split("(")[1].removeprefix("method=") if method == "ServerOptimizer" else method
    if method == "Automatic" and header.get("optimizer"):
        method = " + ".join(part.partition("(")[0] for part in header["optimizer"].split(" + "))
    return (method or "A run") + (f" on {task or workers_text(workers)}" if task or workers else "")


def _readable(task: str) -> str:
    """The ``repr`` of a task, with only the names of its functions and classes."""
    return re.sub(r"<function (?:\S+\.)?(\S+) at 0x\w+>|<class '(?:\S+\.)?(\w+)'>", r"\1\2", task)


def _results(folder: Path) -> dict[str, str]:
    """The paths of the models that a real run has written into ``folder``, and the calls that load them."""
    folder = folder.absolute()
    found = {
        name: str(folder / file)
        for name, file in (("result", MODEL), ("best model", BEST_MODEL))
        if (folder / file).exists()
    }
    found["load it with"] = " or ".join(loading_calls(folder))
    return found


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
    is_cut = isinstance(trace, Excerpt) and len(trace.incidents) == trace.view.incidents.maxlen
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
