"""Chooses the metrics of a run that are worth showing, and formats them for tables and messages."""

import math
from collections.abc import Mapping

from .._base.throughput import FIGURES
from ..trace import Trace

WATCHDOG = "Watchdog"
"""The stored name of the failure of a run that is complete and finite, but has a `Trace.verdict`. Users are shown
"diverged": see `Cell.shown_failure`.
"""
COUNTS = ("crashes", "lost_gradients", "undone_gradients", "lost_messages", "megabytes")
"""Figures that are shown only if they are not 0."""


def entries(figures: Mapping[str, float], trace: Trace) -> list[list[str]]:
    """Name and value of those ``figures`` (see `Run.summary`) that have a meaning for the run of ``trace``.

    Those of its throughput are left out: `Throughput.sentences` explains them. So is the speed-up.
    """
    return [
        [name.replace("_", " "), show(name, value)]
        for name, value in figures.items()
        if value == value
        and name not in ("failed", "speedup", "speedup_extrapolated", *FIGURES)
        and (value or name not in COUNTS)
        and (name != "mean_consensus" or "consensus" in trace.columns)
        and (name not in ("train_loss", "mean_gap") or learns(trace))
        and (name != "mean_lag" or counts_lag(trace))
    ]


def outcome(figures: Mapping[str, float], failure: str) -> str:
    """The result of a run in a few words: its accuracy, or else its loss, or else its failure."""
    main = next((name for name in ("accuracy", "loss") if name in figures), "")
    text = f"{main} {show(main, figures[main])}" if main else failure or "done"
    return f"{text}, failed" if "failed" in figures else text


def counts_lag(trace: Trace) -> bool:
    """Whether the trace has lags. Peers of a real run do not count them."""
    return trace.header.get("engine") != "runtime" or trace.header.get("messages", "server") == "server"


def learns(trace: Trace) -> bool:
    """Whether the trace has losses. A script need not report them, and a simulation of times only has none."""
    loss = trace.column("loss")
    return bool((loss.isfinite() & (loss != 0)).any())


def show(name: str, value: float, spread: float | None = None) -> str:
    """A figure as text: an accuracy in per cent, any other with three significant digits."""
    if name == "accuracy":
        return f"{100 * value:.1f}{'' if spread is None else f' ± {100 * spread:.1f}'} %"
    if not math.isfinite(value):
        return "-" if math.isnan(value) else f"{value:g}"
    text = f"{value:,.0f}" if 100 <= abs(value) < 1e9 else f"{value:.3g}"
    return text if spread is None else f"{text} ± {float(f'{spread:.1g}'):,g}"
