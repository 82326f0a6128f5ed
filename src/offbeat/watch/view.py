"""The state of a run, summed up from the lines of its trace. No input or output, and no clock.

Its size is bounded, however long the run is: curves have a limited number of points, and only the last incidents are
kept.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from .._base.json import number as json_number
from .._base.throughput import SHARED_TRAFFIC, Throughput
from .curve import Curve
from .timeline import Timeline

WORKER_CURVES = 8
"""Largest number of workers that have a curve each. A larger run has only the curve of all workers together."""
INCIDENTS = 200
"""Largest number of incidents that are kept."""
INCARNATIONS = 50
"""Largest number of incarnations that are kept of one worker."""
EVALUATIONS = 400
"""Largest number of evaluations that are kept. If there are more, every second one is dropped, except the last."""
RECENT = 50
"""How many of its last messages determine a worker's rate, and how many gradients its loss."""


@dataclass
class Presence:
    """When one incarnation of a worker was in the run, in seconds since the run began."""

    since: float
    until: float | None = None
    outcome: str = ""
    """``left`` or ``crashed``; empty while the worker is in the run."""


@dataclass
class WorkerView:
    """One worker, over all its incarnations."""

    gradients: int = 0
    lag: int = 0
    """The lag of its last gradient."""
    gap: float = math.nan
    """The last gap that is known."""
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT))
    moments: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=RECENT))
    """When the last messages of the current incarnation took effect, in seconds since the run began, and the worker's
    gradients until then."""
    joined: int = 0
    """How often it has joined."""
    crashed: int = 0
    """How often it has crashed."""
    sent: float = 0.0
    """Bytes that it has sent."""
    incarnations: deque[Presence] = field(default_factory=lambda: deque(maxlen=INCARNATIONS))
    curve: Curve | None = None

    @property
    def alive(self) -> bool:
        """Whether the worker is in the run."""
        return bool(self.incarnations) and self.incarnations[-1].until is None

    @property
    def loss(self) -> float:
        """Mean of the last losses; nan if none is known."""
        return sum(self.losses) / len(self.losses) if self.losses else math.nan

    def rate(self, now: float) -> float:
        """Recent gradients per second. If the next message is overdue, the rate falls as if it came ``now``."""
        if not self.alive or len(self.moments) < 2:
            return 0.0
        (first, before), (last, after), messages = self.moments[0], self.moments[-1], len(self.moments) - 1
        count = float(after - before)
        if now - last > 2 * (last - first) / messages:
            last, count = now, count + count / messages
        return count / (last - first) if last > first else 0.0


class View:
    """The state of a run after the lines that `take` was given."""

    def __init__(self) -> None:
        self.header: dict[str, Any] = {}
        self.seconds = 0.0
        """The latest time in the trace, in seconds since the run began."""
        self.gradients = 0
        self.workers: dict[int, WorkerView] = {}
        self.curve, self.throughput, self.timeline = Curve(), Throughput(), Timeline()
        self.incidents: deque[dict[str, Any]] = deque(maxlen=INCIDENTS)
        self.evaluations: list[tuple[float, int, dict[str, float]]] = []
        """Seconds, gradients and figures of each evaluation."""
        self.notices: deque[dict[str, Any]] = deque(maxlen=INCIDENTS)
        self.extra: dict[str, float] = {}
        """The last values of the method's own figures, and of the learning rate if the script sets it."""

    def take(self, entry: Mapping[str, Any]) -> None:
        """Add the next line of the trace."""
        if "step" in entry:
            self._add_gradient(entry)
        elif "incident" in entry:
            self._add_incident(entry["incident"])
        elif "evaluation" in entry:
            self._add_evaluation(entry["evaluation"])
        elif "load" in entry:
            load = entry["load"]
            self.throughput.add_load(load["worker"], json_number(load["wall"]), json_number(load["queued"]))
        elif "traffic" in entry:
            traffic = entry["traffic"]
            if traffic["what"] == SHARED_TRAFFIC and traffic["worker"] in self.workers:
                self.workers[traffic["worker"]].sent += traffic["sent"]
        elif "notice" in entry:
            self.notices.append(dict(entry["notice"]))
        elif "format" in entry:
            self.header = dict(entry)

    @property
    def alive(self) -> list[int]:
        """Numbers of the workers that are in the run."""
        return [number for number, worker in sorted(self.workers.items()) if worker.alive]

    @property
    def crashes(self) -> int:
        """How often workers have crashed."""
        return sum(worker.crashed for worker in self.workers.values())

    def rate(self, now: float) -> float:
        """Recent gradients per second of all workers together."""
        return sum(worker.rate(now) for worker in self.workers.values())

    @property
    def loss(self) -> float:
        """Mean of the last losses of all workers; nan if none is known."""
        losses = [loss for worker in self.workers.values() for loss in worker.losses]
        return sum(losses) / len(losses) if losses else math.nan

    def _worker(self, number: int) -> WorkerView:
        """The worker ``number``, which is added if it is new."""
        if number not in self.workers:
            worker = self.workers[number] = WorkerView()
            if len(self.workers) <= WORKER_CURVES:
                worker.curve = Curve()
            else:
                for other in self.workers.values():
                    other.curve = None
        return self.workers[number]

    def _add_gradient(self, entry: Mapping[str, Any]) -> None:
        number, seconds = entry["worker"], entry["seconds"]
        loss, lag, gap = entry["loss"], entry["lag"], entry["gap"]
        worker = self.workers.get(number) or self._worker(number)
        self.seconds = max(self.seconds, seconds)
        self.gradients += 1
        worker.gradients += 1
        if not worker.alive:  # a simulation records no incident for the workers that it begins with
            worker.incarnations.append(Presence(seconds if worker.incarnations else 0.0))
        if worker.moments and worker.moments[-1][0] == seconds:
            worker.moments.pop()
        worker.moments.append((seconds, worker.gradients))
        worker.lag = lag
        worker.sent += entry.get("sent") or 0.0
        if gap is not None:
            worker.gap = gap
        if loss is not None:
            worker.losses.append(loss)
        if len(entry) >= len(COLUMNS):  # a shorter line has no figures of the method's own
            self.extra |= {name: value for name, value in entry.items() if name not in COLUMNS and value is not None}
            self.throughput.add_round(entry)
        times = seconds, number, entry.get("compute") or 0.0, entry.get("waited") or 0.0
        self.throughput.add(*times, entry)
        self.timeline.add(*times)
        if worker.curve is not None:
            worker.curve.at(seconds).add(loss, lag, gap)
        self.curve.at(seconds).add(loss, lag, gap)

    def _add_incident(self, incident: Mapping[str, Any]) -> None:
        number, seconds, what = incident["worker"], incident["seconds"], incident["what"]
        worker = self._worker(number)
        self.seconds = max(self.seconds, seconds)
        self.incidents.append(dict(incident))
        self.throughput.add_incident(number, what)
        if what == "joined":
            worker.joined += 1
            if not worker.alive:
                worker.incarnations.append(Presence(seconds))
                worker.moments.clear()
        elif what in ("left", "crashed"):
            worker.crashed += what == "crashed"
            if worker.alive:
                worker.incarnations[-1].until, worker.incarnations[-1].outcome = seconds, what

    def _add_evaluation(self, evaluation: Mapping[str, Any]) -> None:
        figures = {name: math.nan if value is None else value for name, value in evaluation["figures"].items()}
        self.seconds = max(self.seconds, evaluation["seconds"])
        self.evaluations.append((evaluation["seconds"], evaluation["gradients"], figures))
        if len(self.evaluations) > EVALUATIONS:
            self.evaluations[:-1] = self.evaluations[:-1:2]


COLUMNS = {
    "seconds",
    "worker",
    "step",
    "lag",
    "gap",
    "normalised_gap",
    "loss",
    "compute",
    "waited",
    "sent",
    "transit",
    "extra",
}
"""The fields that a gradient's line may have for every method. All others are figures of the method's own."""
