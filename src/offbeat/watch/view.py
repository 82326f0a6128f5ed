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

BINS = 240
"""Largest number of points of a curve. After the first tenth of a second of a run there are at least half as many."""
FINEST = 2.0**-10
"""Seconds in a bin at first. The width doubles each time that the run is longer than all bins together."""


@dataclass(slots=True)
class GradientSums:
    """Running sums of the loss, lag and gap of some gradients, from which their means follow."""

    gradients: int = 0
    loss: float = 0.0
    losses: int = 0  # gradients whose loss is known
    lag: int = 0
    max_lag: int = 0
    gap: float = 0.0
    gaps: int = 0  # gradients whose gap is known
    last: float = 0.0  # in a bin of a curve: when its last gradient took effect

    def add(self, loss: float, lag: int, gap: float) -> None:
        """Add one gradient. nan: unknown."""
        self.gradients += 1
        self.lag += lag
        if lag > self.max_lag:
            self.max_lag = lag
        if loss == loss:
            self.loss += loss
            self.losses += 1
        if gap == gap:
            self.gap += gap
            self.gaps += 1

    def merge(self, other: GradientSums) -> None:
        """Add all gradients of ``other``."""
        self.gradients += other.gradients
        self.lag += other.lag
        self.max_lag = max(self.max_lag, other.max_lag)
        self.loss += other.loss
        self.losses += other.losses
        self.gap += other.gap
        self.gaps += other.gaps
        self.last = max(self.last, other.last)

    def means(self) -> dict[str, float]:
        """Mean loss, lag and gap, and the largest lag; nan for what is unknown."""
        return {
            "loss": _mean(self.loss, self.losses),
            "lag": _mean(self.lag, self.gradients),
            "lag_max": self.max_lag if self.gradients else math.nan,
            "gap": _mean(self.gap, self.gaps),
        }


class Curve:
    """The loss, lag and gap of a run or of one worker over time, in at most `BINS` bins of `GradientSums`.

    A gradient belongs to the time at which it took effect. The bins get wider as the run gets longer.
    """

    def __init__(self) -> None:
        self.width = FINEST  # seconds
        self._bins: list[GradientSums] = []

    def at(self, seconds: float) -> GradientSums:
        """The bin that contains the time ``seconds``, for a gradient that has taken effect then."""
        k = int(seconds / self.width)
        if k >= BINS:
            self._widen(seconds)
            k = int(seconds / self.width)
        while k >= len(self._bins):
            self._bins.append(GradientSums())
        self._bins[k].last = seconds
        return self._bins[k]

    def until(self, seconds: float) -> list[GradientSums]:
        """All bins up to the time ``seconds``. All curves of a run have equally many then, of the same width."""
        self._widen(seconds)
        count = int(seconds / self.width) + 1
        return (self._bins + [GradientSums() for _ in range(count - len(self._bins))])[:count]

    def _widen(self, seconds: float) -> None:
        """Merge bins in pairs until ``seconds`` is inside of the last possible one."""
        while seconds / self.width >= BINS:
            self.width *= 2
            for one, other in zip(self._bins[::2], self._bins[1::2], strict=False):
                one.merge(other)
            self._bins = self._bins[::2]


def _mean(total: float, count: int) -> float:
    return total / count if count else math.nan


class Timeline:
    """Records when each worker has computed and when it has waited, in at most `BINS` bins of time.

    All gradients of one message carry the time of its arrival, so their durations are laid out backwards from there.
    """

    def __init__(self) -> None:
        self.width = FINEST  # seconds
        self._bins: dict[int, tuple[list[float], list[float]]] = {}  # seconds computed, and seconds waited
        self._arrival = 0.0
        self._messages: dict[int, list[tuple[float, float]]] = {}  # that have arrived then, and may get more gradients

    def add(self, seconds: float, worker: int, compute: float, waited: float) -> None:
        """Add a gradient: see `Event`. Unknown times are 0 or nan."""
        if 0 < compute < math.inf and 0 <= waited < math.inf and 0 <= seconds < math.inf:
            if seconds != self._arrival:
                for number, steps in self._messages.items():
                    self._lay_out(steps, *self._bins[number])
                self._arrival, self._messages = seconds, {}
                self._widen(seconds)
            if worker not in self._bins:
                self._bins[worker] = [0.0] * BINS, [0.0] * BINS
            self._messages.setdefault(worker, []).append((compute, waited))

    def shares(self) -> dict[int, list[float | None]]:
        """For each worker and each bin up to the last gradient, the share of waiting. None: it did neither."""
        shares, count = {}, int(self._arrival / self.width) + 1
        for worker, bins in sorted(self._bins.items()):
            computed, waited = map(list, bins)
            self._lay_out(self._messages.get(worker, []), computed, waited)
            pairs = zip(computed[:count], waited, strict=False)
            shares[worker] = [w / (c + w) if c + w > 1e-6 * self.width else None for c, w in pairs]
        return shares

    def _lay_out(self, steps: list[tuple[float, float]], computed: list[float], waited: list[float]) -> None:
        """Add the ``steps`` of a message to the bins of its worker."""
        end, width = self._arrival, self.width
        for compute, wait in reversed(steps):
            for seconds, bins in (compute, computed), (wait, waited):
                begin, k = end - seconds if end > seconds else 0.0, int(end / width)
                while k * width > begin:  # the part that lies in this bin
                    bins[k] += end - k * width
                    end, k = k * width, k - 1
                bins[k] += end - begin
                end = begin

    def _widen(self, seconds: float) -> None:
        """Merge bins in pairs until ``seconds`` is inside of the last one."""
        while seconds / self.width >= BINS:
            self.width *= 2
            for both in self._bins.values():
                for bins in both:
                    bins[:] = [a + b for a, b in zip(bins[::2], bins[1::2], strict=True)] + [0.0] * (BINS // 2)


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
