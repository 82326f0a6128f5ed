"""Sums up the entries of a trace into the state of the run that the pages, metrics and trackers show.

A `View` has a bounded size, however long the run is: curves have a limited number of points, gradients are sampled, and
only the last incidents are kept. This module does no I/O and has no clock.
"""

import math
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from .._base.throughput import SHARED_TRAFFIC, Throughput
from ..trace import Entry, Evaluation, Event, Incident, Notice, Traffic, count
from .curve import Curve
from .timeline import Timeline

WORKER_CURVES = 8
"""Largest number of workers that have a curve each. A larger run has only the curve of all workers together."""
INCIDENTS = 2000
"""Largest number of incidents that are kept, and likewise of notices."""
SAMPLE = 6000
"""The most gradients in the sample. That of a longer run has at least half as many."""
INCARNATIONS = 50
"""Largest number of incarnations that are kept of one worker."""
EVALUATIONS = 400
"""Largest number of evaluations that are kept. If there are more, every second one is dropped, except the last."""
RECENT = 50
"""How many of its last messages determine a worker's speed, and how many gradients its loss."""
FIELDS = frozenset(Event._fields)
"""A figure of the method's own with one of these names would hide the run's."""


@dataclass
class Presence:
    """One stay of a worker in the run, from joining until leaving, in seconds since the run began."""

    since: float
    until: float | None = None
    outcome: str = ""
    """``left`` or ``crashed``; empty while the worker is in the run."""


@dataclass
class WorkerView:
    """The part of a `View` that describes one worker, over all its restarts."""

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

    def gradients_per_second(self, now: float) -> float:
        """Recent gradients per second. If the next message is overdue, the figure falls as if it came ``now``."""
        if not self.alive or len(self.moments) < 2:
            return 0.0
        (first, before), (last, after), messages = self.moments[0], self.moments[-1], len(self.moments) - 1
        steps = float(after - before)
        if now - last > 2 * (last - first) / messages:
            last, steps = now, steps + steps / messages
        return steps / (last - first) if last > first else 0.0


class View:
    """A summary of a run so far. The caller passes each entry of the trace to `take`, in order."""

    def __init__(self) -> None:
        self.header: dict[str, Any] = {}
        self.seconds = 0.0
        """The latest time in the trace, in seconds since the run began."""
        self.gradients = 0
        self.workers: dict[int, WorkerView] = {}
        self.curve, self.throughput, self.timeline = Curve(), Throughput(), Timeline()
        self.incidents: deque[Incident] = deque(maxlen=INCIDENTS)
        self.totals = Counter[str]()
        """The number of all incidents of each kind, and the sums of their ``lost`` and ``undone`` gradients."""
        self.evaluations: list[Evaluation] = []
        self.notices: deque[Notice] = deque(maxlen=INCIDENTS)
        self.extra: dict[str, float] = {}
        """The last values of the method's own figures, and of the learning rate if the script sets it."""
        self.sample: list[tuple[float, Event]] = []
        """A random sample of the gradients, in their order, each with its lot."""
        self.last: Event | None = None
        self._share = 1.0  # of all gradients that are in the sample

    def take(self, entry: Entry) -> None:
        """Add the next entry of the trace."""
        count(entry, self.throughput)
        if isinstance(entry, Event):
            self._add_gradient(entry)
        elif isinstance(entry, Incident):
            self._add_incident(entry)
        elif isinstance(entry, Evaluation):
            self._add_evaluation(entry)
        elif isinstance(entry, Traffic) and entry.what == SHARED_TRAFFIC and entry.worker in self.workers:
            self.workers[entry.worker].sent += entry.sent
        elif isinstance(entry, Notice):
            self.notices.append(entry)
        elif isinstance(entry, dict):
            self.header = entry

    @property
    def alive(self) -> list[int]:
        """Numbers of the workers that are in the run."""
        return [number for number, worker in sorted(self.workers.items()) if worker.alive]

    @property
    def crashes(self) -> int:
        """How often workers have crashed."""
        return sum(worker.crashed for worker in self.workers.values())

    def gradients_per_second(self, now: float) -> float:
        """Recent gradients per second of all workers together."""
        return sum(worker.gradients_per_second(now) for worker in self.workers.values())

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

    def _add_gradient(self, event: Event) -> None:
        seconds, number, _, lag, gap, _, loss, compute, waited, sent, _, extra = self.last = event
        seconds = seconds if seconds >= 0 else self.seconds
        worker = self.workers.get(number) or self._worker(number)
        if seconds > self.seconds:
            self.seconds = seconds
        self.gradients += 1
        worker.gradients += 1
        if not worker.alive:  # a simulation records no incident for the workers that it begins with
            worker.incarnations.append(Presence(seconds if worker.incarnations else 0.0))
        if worker.moments and worker.moments[-1][0] == seconds:
            worker.moments.pop()
        worker.moments.append((seconds, worker.gradients))
        worker.lag = lag
        if sent == sent:
            worker.sent += sent
        if gap == gap:
            worker.gap = gap
        if loss == loss:
            worker.losses.append(loss)
        for name, value in extra.items():
            if value == value and name not in FIELDS:
                self.extra[name] = value
        self.timeline.add(seconds, number, compute, waited)
        if worker.curve is not None:
            worker.curve.at(seconds).add(loss, lag, gap)
        self.curve.at(seconds).add(loss, lag, gap)
        # multiples of the golden ratio, because every n-th gradient might always be the same worker's
        if (lot := self.gradients * 0.6180339887498949 % 1) < self._share:
            self._add_to_sample(lot, event)

    def _add_to_sample(self, lot: float, event: Event) -> None:
        """Only the last gradient of a message has the method's figures, so each one in the sample gets the latest."""
        latest = {name: value for name, value in self.extra.items() if name != "overdue"}
        self.sample.append((lot, event._replace(extra=latest | event.extra)))
        if len(self.sample) > SAMPLE:
            self._share /= 2
            self.sample = [each for each in self.sample if each[0] < self._share]

    def _add_incident(self, incident: Incident) -> None:
        seconds, number, what, lost, undone = incident
        worker = self._worker(number)
        self.seconds = max(self.seconds, seconds)
        self.incidents.append(incident)
        self.totals.update({what: 1, "lost": lost, "undone": undone})
        if what == "joined":
            worker.joined += 1
            if not worker.alive:
                worker.incarnations.append(Presence(seconds))
                worker.moments.clear()
        elif what in ("left", "crashed"):
            worker.crashed += what == "crashed"
            if worker.alive:
                worker.incarnations[-1].until, worker.incarnations[-1].outcome = seconds, what

    def _add_evaluation(self, evaluation: Evaluation) -> None:
        self.seconds = max(self.seconds, evaluation.seconds)
        self.evaluations.append(evaluation)
        if len(self.evaluations) > EVALUATIONS:
            self.evaluations[:-1] = self.evaluations[:-1:2]
