"""The data that the page of a run draws, and its metrics. Their size is bounded, however long the run is."""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from .._base.throughput import method_text
from .curve import Curve
from .status import RunStatus, unit_of_progress
from .timeline import Timeline
from .view import Presence, View, WorkerView

SHOWN = 60
"""Largest number of incidents, and of lines of the launcher's log, that the page shows."""
TRACE_DELAY = 1.0
"""Largest delay, in seconds, until an event of the run is written to its trace."""


def run_clock(view: View, status: RunStatus) -> float:
    """The time up to which the trace is complete, in seconds since the run began. Advances even if nothing happens."""
    return max(view.seconds, (status.seconds or 0.0) - TRACE_DELAY)


def time_left(view: View, status: RunStatus) -> float:
    """Seconds until all minibatches are used, at the recent speed; nan if unknown."""
    done, speed = float(status.content.get("minibatches", 0)), view.gradients_per_second(run_clock(view, status))
    if not (status.total and done and speed) or status.over:
        return math.nan
    # a gradient may use several minibatches
    return max(0.0, status.total - done) / float(speed * done / max(1, view.gradients))


def page_data(view: View, status: RunStatus, name: str, log: Sequence[str] = ()) -> dict[str, Any]:
    """The data of the page. ``log`` has the last lines of the launcher's log. Numbers are rounded."""
    clock = run_clock(view, status)
    curves = {"all": _curve(view.curve, clock, ())} | {
        str(n): _curve(w.curve, clock, w.incarnations) for n, w in sorted(view.workers.items()) if w.curve is not None
    }
    figures = sorted({figure for _, _, figures in view.evaluations for figure in figures})
    header, waiting = view.header, view.throughput.waiting
    return {
        "name": name,
        "phase": status.phase,
        "over": status.over,
        "method": method_text(header),
        "optimizer": header.get("optimizer", ""),
        "result": str(Path(name, "model.pt")) if header.get("engine") == "runtime" else "",
        "work": view.throughput.sentences(status.names),
        "names": {str(number): name for number, name in status.names.items()},
        "devices": {str(number): device for number, device in status.devices.items()},
        "gain": _rounded(view.throughput.round.get("gain")),
        "caveat": view.throughput.caveat(),
        "timeline": _timeline(view.timeline),
        "about": {
            key: header[key] for key in ("problem", "parameters", "dtype", "seed", "transport") if header.get(key)
        },
        "seconds": _rounded(clock),
        "left": _rounded(time_left(view, status)),
        "gradients": view.gradients,
        "done": status.content.get("minibatches", view.gradients),
        "total": status.total,
        "unit": unit_of_progress(status.content.get("minibatches", 0), status.content.get("gradients", 0)),
        "shared": view.throughput.is_shared,
        "shares": {str(number): _rounded(share) for number, share in status.shares.items()},
        "rate": _rounded(view.gradients_per_second(clock)),
        "loss": _rounded(view.loss),
        "alive": len(view.alive),
        "launched": max(status.content.get("launched") or 0, len(view.workers)),
        "crashes": view.crashes,
        "workers": [_worker(n, worker, waiting.get(n), clock) for n, worker in sorted(view.workers.items())],
        "curves": curves,
        "evaluations": {
            f: [[_rounded(s), _rounded(v.get(f, math.nan))] for s, _, v in view.evaluations] for f in figures
        },
        "notices": [notice._asdict() for notice in list(view.notices)[-SHOWN:]],
        "happened": [incident._asdict() for incident in list(view.incidents)[-SHOWN:]],
        "log": list(log)[-SHOWN:],
    }


def _worker(number: int, worker: WorkerView, waiting: float | None, clock: float) -> dict[str, Any]:
    return {
        "worker": number,
        "alive": worker.alive,
        "gradients": worker.gradients,
        "rate": _rounded(worker.gradients_per_second(clock)),
        "waiting": _rounded(waiting),
        "lag": worker.lag,
        "gap": _rounded(worker.gap),
        "loss": _rounded(worker.loss),
        "crashed": worker.crashed,
        "restarts": max(0, worker.joined - 1),
        "silent": _rounded(clock - worker.moments[-1][0]) if worker.moments else None,
        "incarnations": [[_rounded(one.since), _rounded(one.until), one.outcome] for one in worker.incarnations],
    }


def _timeline(timeline: Timeline) -> dict[str, Any]:
    """The seconds of a bin, and a letter for each worker and bin: from a (it computed) to z (it waited), or a space."""
    rows = {
        worker: "".join(" " if share is None else chr(ord("a") + round(25 * share)) for share in shares)
        for worker, shares in timeline.shares().items()
    }
    return {"width": timeline.width, "rows": rows}


def _curve(curve: Curve, clock: float, incarnations: Sequence[Presence]) -> dict[str, Any]:
    """The speed and the means of each bin, and its middle in seconds. The last bin ends at ``clock``.

    A message may have the gradients of a long round. So those of a bin count for the time since the last message before
    it, or since its worker has joined. The speed since the last message is unknown, unless the worker is gone.
    """
    bins = curve.until(clock)
    width = curve.width
    if len(bins) > 1 and clock - (len(bins) - 1) * width < width / 2:  # the last bin is too short to have a speed
        bins = bins[:-1]
    means = [one.means() for one in bins]
    spans = [min(width, clock - k * width) or width for k in range(len(bins))]
    joins, speeds, since = {int(one.since / width): one.since for one in incarnations}, list[float](), 0.0
    for k, one in enumerate(bins):
        if k in joins:
            speeds, since = speeds + [0.0] * (k - len(speeds)), joins[k]
        if one.gradients:
            speeds += [one.gradients / max(one.last - since, spans[k] / 2)] * (k + 1 - len(speeds))
            since = one.last
    speeds += [0.0 if incarnations and incarnations[-1].outcome else math.nan] * (len(bins) - len(speeds))
    return {
        "seconds": [_rounded(k * width + span / 2) for k, span in enumerate(spans)],
        "rate": [_rounded(speed) for speed in speeds],
        **{name: [_rounded(m[name]) for m in means] for name in ("loss", "lag", "lag_max", "gap")},
    }


def _rounded(value: float | None) -> float | None:
    """``value`` rounded to four digits, or from 1,000 on to one decimal place. None if it is not finite."""
    if value is None or not math.isfinite(value):
        return None
    return float(f"{value:.4g}") if abs(value) < 1000 else round(value, 1)


def metrics(view: View, status: RunStatus) -> str:
    """The run in the text format of Prometheus, version 0.0.4."""
    return "".join(_families(view, status))


def _families(view: View, status: RunStatus) -> Iterator[str]:
    clock, workers = run_clock(view, status), sorted(view.workers.items())

    def family(name: str, kind: str, meaning: str, *samples: tuple[str, float]) -> Iterator[str]:
        known = [(labels, value) for labels, value in samples if math.isfinite(value)]
        if known:
            yield f"# HELP offbeat_{name} {meaning}\n# TYPE offbeat_{name} {kind}\n"
            yield from (f"offbeat_{name}{labels} {float(value)!r}\n" for labels, value in known)

    def per_worker(figure: Any) -> list[tuple[str, float]]:
        return [(f'{{worker="{number}"}}', float(figure(worker))) for number, worker in workers]

    yield from family("run_seconds", "gauge", "Seconds since the run began.", ("", clock))
    yield from family("run_over", "gauge", "1 when the run is over.", ("", float(status.over)))
    alarms = float(sum(notice.what not in ("choice", "rise", "warning") for notice in view.notices))
    yield from family("alarms_total", "counter", "Alarms that training diverges, and a failed end.", ("", alarms))
    yield from family("gradients_total", "counter", "Gradients that have been applied.", ("", float(view.gradients)))
    yield from family(
        "gradients_per_second",
        "gauge",
        "Recent gradients per second of all workers.",
        ("", float(view.gradients_per_second(clock))),
    )
    yield from family("loss", "gauge", "Mean of the last minibatch losses of all workers.", ("", view.loss))
    yield from family("workers_alive", "gauge", "Workers that are in the run.", ("", float(len(view.alive))))
    figures = view.throughput.figures()
    meaning = "Gradients per second of the run so far, divided by those of its fastest worker alone."
    yield from family("relative_work", "gauge", meaning, ("", figures.get("relative_work", math.nan)))
    meaning = "The size of the last round's update, divided by that of the fastest worker alone."
    yield from family("gain", "gauge", meaning, ("", figures.get("last_gain", math.nan)))
    shares = [(f'{{worker="{number}"}}', share) for number, share in view.throughput.waiting.items()]
    yield from family("worker_waiting", "gauge", "The share of its time so far for which it has waited.", *shares)
    yield from family("worker_up", "gauge", "1 while the worker is in the run.", *per_worker(lambda w: w.alive))
    yield from family(
        "worker_gradients_total", "counter", "Gradients of the worker.", *per_worker(lambda w: w.gradients)
    )
    yield from family(
        "worker_gradients_per_second",
        "gauge",
        "Its recent gradients per second.",
        *per_worker(lambda w: w.gradients_per_second(clock)),
    )
    yield from family("worker_loss", "gauge", "Mean of its last minibatch losses.", *per_worker(lambda w: w.loss))
    meaning = "Updates of the model between reading it and applying the worker's last gradient."
    yield from family("worker_lag", "gauge", meaning, *per_worker(lambda w: w.lag))
    meaning = "Root mean square difference between the model and the point of the worker's last gradient."
    yield from family("worker_gap", "gauge", meaning, *per_worker(lambda w: w.gap))
    meaning = "How often the worker has joined again."
    yield from family("worker_restarts_total", "counter", meaning, *per_worker(lambda w: max(0, w.joined - 1)))
    yield from family("worker_crashes_total", "counter", "How often it has crashed.", *per_worker(lambda w: w.crashed))
    meaning = "Bytes that the worker has sent in messages of the method."
    yield from family("worker_sent_bytes_total", "counter", meaning, *per_worker(lambda w: w.sent))
    last = view.evaluations[-1].figures if view.evaluations else {}
    labelled = [(f'{{figure="{_escaped(name)}"}}', value) for name, value in sorted(last.items())]
    yield from family("evaluation", "gauge", "Metrics of the last evaluation of the run's current model.", *labelled)


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
