"""Reports the end of a real run: prints its outcome, and writes ``summary.json`` and the HTML report."""

import os
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

import torch

from .._base.files import replace_text
from .._base.json import dumps
from .._base.throughput import LISTED, percent, times
from ..experiment.summaries import WATCHDOG, Excerpt, show
from ..launcher.records import ProcessRecord
from ..run_folder.model_file import MODEL, loading_calls
from ..simulator.run import Run
from ..trace import Rollback, Trace, Undo, file_in
from ..watch.status import RunStatus
from .board import work_done
from .command import usage_errors
from .display import dispensable, err, out, page, read_for_page, shown
from .flags import value_of


def show_outcome(status: RunStatus) -> None:
    """Print how far a run with this last ``status`` has come, in what time, and who has done the work."""
    if not (content := status.content):
        return
    state = "is complete" if content.get("has_passed") else "has ended"
    lasted = timedelta(seconds=round(content["seconds"]))
    speedup = "" if status.speedup is None else f", {times(status.speedup)} times as fast as the fastest worker alone"
    out.print(f"the run {state}: {work_done(content)} in {lasted}{speedup}", soft_wrap=True)
    shares = [(machine["name"], machine["share"]) for machine in content.get("machines", ())]
    if not shares and 1 < len(status.shares) <= LISTED:
        shares = [(status.names[worker], share) for worker, share in status.shares.items()]
    if any(share for _, share in shares):
        if inherited := sum(content.get("inherited", {}).values()):
            shares.append(("before the takeover", inherited / content["gradients"]))
        text = ", ".join(f"{name} ({percent(share)})" for name, share in shares)
        out.print(f"shares of the work: {shown(text)}", soft_wrap=True)


def show_evaluation(trace: Trace) -> None:
    """Print the last evaluation of a run of a built-in task."""
    if trace.evaluations and (figures := trace.evaluations[-1].figures):
        text = ", ".join(f"{name.replace('_', ' ')} {show(name, value)}" for name, value in figures.items())
        out.print(f"last evaluation: {shown(text)}", soft_wrap=True)


def show_own_files(status: RunStatus, script: Sequence[str], has_main_worker: bool = True) -> None:
    """Print where the program has saved its own files, if its Trainer or its flag ``--output_dir`` names a folder."""
    flagged = value_of(script, "--output_dir", value_of(script, "--output-dir", ""))
    if not (folder := status.content.get("output") or flagged):
        return
    if not has_main_worker:
        machine = status.names[0].partition("/")[0]
        out.print(f"the program's own files: {shown(folder)}, only on {shown(machine)}", soft_wrap=True)
    elif os.path.isdir(folder):
        out.print(f"the program's own files: {shown(folder)}", soft_wrap=True)


def unfinished_work(status: RunStatus, have_scripts_ended: bool) -> str:
    """How far a run has come that has ended before its work was done; empty if it is done."""
    content = status.content
    if content.get("is_done", True) or (have_scripts_ended and status.total is None):
        return ""
    cure = " (if the script is meant to end there, call replica.stop())" if have_scripts_ended else ""
    return f"it has {'ended after' if status.total is None else 'used'} {work_done(content)}{cure}"


def show_verdict(trace: Trace) -> bool:
    """Print what is wrong with a run that has ended. Returns whether it has failed, or is incomplete."""
    changes = [notice for notice in trace.notices if isinstance(notice, Rollback | Undo)]
    if count := len(trace.rollbacks):
        last, times = changes[-1], "once" if count == 1 else f"{count} times"
        text = last.text.replace("\n", "; ")
        err.print(f"offbeat: the run has rolled back {times}. After {last.gradients:,} steps, {shown(text)}")
    for text in trace.shortfalls:
        err.print(f"offbeat: the run is incomplete: {shown(text)}")
    if trace.verdict:
        err.print(f"offbeat: the run has failed: {shown(trace.verdict)}")
    return bool(trace.verdict or trace.shortfalls)


def show_model(folder: Path) -> None:
    """Print where the model is, and the call that loads it if it is one of transformers or PEFT."""
    out.print(f"model: {shown(folder / MODEL)}", soft_wrap=True)
    for call in loading_calls(folder):
        out.print(f"load it with {shown(call)}", soft_wrap=True)


def read_trace(folder: Path) -> Trace:
    """The trace of a run, or an excerpt of a long one; empty if it has none yet."""
    path = file_in(folder)
    with usage_errors():
        return read_for_page(path) if path.exists() else Trace()


def write_results(trace: Trace, folder: Path, command: str, model: bool, unfinished: str = "") -> None:
    """Write the summary and the page of a run that has ended, with a ``model`` or without. See also `unfinished_work`."""
    figures: dict[str, float] = {}
    if model:
        last = trace.evaluations[-1].figures if trace.evaluations else {}
        run = Run(torch.empty(0), trace, trace[-1].seconds, last)  # no figure depends on the model
        totals = trace.figures() if isinstance(trace, Excerpt) else {}
        figures = {n: v for n, v in (run.summary() | totals).items() if v == v}
    failure = WATCHDOG if trace.verdict else ""
    summary = {
        "command": command,
        "failure": failure,
        "message": trace.verdict,
        "incomplete": [*trace.shortfalls, unfinished] if unfinished else trace.shortfalls,
        "figures": figures,
        "waiting": trace.throughput().waiting,
        "optimizer": trace.header.get("optimizer", ""),
    }
    with dispensable("summary", "the command again with --resume"):  # the run has its model
        replace_text(folder / "summary.json", dumps(summary, indent=1) + "\n")
    page((trace, summary), folder)


def show_failures(status: RunStatus, failed: Sequence[ProcessRecord]) -> None:
    """Say what the workers that have ``failed`` have left undone, in a run that is complete."""
    finished = status.content.get("finished", ())
    if late := [worker.name for worker in failed if worker.number in finished]:
        err.print(
            f"offbeat: {', '.join(late)} failed: the model is complete, but the code after their training loops did not "
            "finish"
        )
    for worker in failed:
        if worker.number not in finished:
            what = "was refused" if worker.refusal else "failed"
            err.print(
                f"offbeat: {worker.name} {what} before the end of its training, and the others have completed the run. "
                f"The reason is above, and in {shown(worker.log)}"
            )
