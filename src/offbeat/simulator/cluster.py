"""The description of a simulated cluster: its workers, when they join and leave, and its faults.

A `Cluster` is an immutable value. The effects of a `Fault` are pure functions of seed, worker and step, or of the time.
`ClusterDraws` evaluates them for one run.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from ..core.loops import SERVER
from ..core.seeds import derive
from ..core.values import refuse, require, require_count
from ..trace import Trace
from .clock import Clock
from .network import Network, span
from .processors import Machines
from .speed import Gamma, Recorded, Speed


@dataclass(frozen=True)
class Fault:
    """A fault of the cluster. Each method describes one possible effect. By default a fault has none.

    Examples:
        >>> class Night(ob.Fault):
        ...     def slowdown(self, worker, now):
        ...         return 2.0 if now >= 5 else 1.0
        >>> cluster = ob.Cluster(1, ob.Fixed(1.0), faults=(Night(),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=10)
        >>> run.seconds
        15.0
    """

    def check(self, nodes: Collection[int]) -> None:
        """Raise ``ValueError`` if the fault concerns a node that is not in ``nodes``."""

    def slowdown(self, worker: int, now: float) -> float:
        """The factor by which a gradient of ``worker`` takes longer if it begins at ``now``."""
        return 1.0

    def crash(self, seed: int, worker: int, step: int) -> tuple[float, float] | None:
        """The crash of ``worker`` during its gradient number ``step``, or None if it does not crash.

        A crash is a tuple: the fraction of the gradient that is done by then, in [0, 1), and the seconds until the
        worker joins again.
        """
        return None

    def loses(self, seed: int, source: int, to: int, step: int) -> bool:
        """Whether the one-way message that ``source`` sends to ``to`` after its gradient number ``step`` is lost."""
        return False

    def healed(self, a: int, b: int, now: float) -> float:
        """The time from which ``a`` and ``b`` can communicate: ``now``, or later if the fault separates them."""
        return now


def hooks(faults: Sequence[Fault], name: str) -> list[Callable[..., Any]]:
    """The bound methods called ``name`` of the ``faults`` that override it, so that a run need not call the others."""
    return [getattr(fault, name) for fault in faults if getattr(type(fault), name) is not getattr(Fault, name)]


def _draw(*parts: int) -> float:
    return derive(*parts) / (1 << 63)


@dataclass(frozen=True)
class _Window(Fault):
    """The base class of faults that last from one virtual time to another."""

    _: KW_ONLY
    start: float = 0.0
    """Beginning of the fault in virtual seconds, at least 0."""
    end: float = math.inf
    """End of the fault in virtual seconds, later than ``start``."""

    def __post_init__(self) -> None:
        require(self, "start", 0 <= self.start < math.inf, "must be finite and at least 0 seconds")
        require(self, "end", self.end > self.start, f"must be later than start = {self.start!r}")

    def overlaps(self, other: _Window) -> bool:
        return self.start < other.end and other.start < self.end


@dataclass(frozen=True)
class Straggler(_Window):
    """A slow worker: gradients that it begins between ``start`` and ``end`` take ``factor`` times as long.

    Examples:
        >>> cluster = ob.Cluster(2, ob.Fixed(1.0), faults=(ob.Straggler(worker=0, factor=4),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.column("worker").long().bincount().tolist()
        [4, 16]
    """

    worker: int = 0
    """The number of the worker."""
    factor: float = 4.0
    """The factor by which its gradients take longer, above 0."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "factor", 0 < self.factor < math.inf, "must be finite and above 0")

    def check(self, nodes: Collection[int]) -> None:
        require(self, "worker", self.worker in nodes, f"there is no such worker: workers are {span(nodes)}")

    def slowdown(self, worker: int, now: float) -> float:
        return self.factor if worker == self.worker and self.start <= now < self.end else 1.0


@dataclass(frozen=True)
class Partition(_Window):
    """Two groups of nodes that cannot communicate between ``start`` and ``end``. Messages between them wait until the
    end, also those that were sent before.

    Examples:
        >>> cluster = ob.Cluster(2, ob.Fixed(1.0), faults=(ob.Partition(nodes=(0,), start=2.5, end=8.5),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.column("worker").long().bincount().tolist()
        [7, 13]
    """

    nodes: tuple[int, ...] = (0,)
    """One of the groups: numbers of workers, and -1 for the server. All other nodes are in the other group."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "end", self.end < math.inf, "must be finite, because nodes wait for the end of a partition")
        listed = isinstance(self.nodes, tuple) and len(self.nodes) > 0
        require(self, "nodes", listed, "must be a tuple of at least one node, such as (0, 1)")

    def check(self, nodes: Collection[int]) -> None:
        known = {SERVER, *nodes}
        for node in self.nodes:
            if node not in known:
                known_are = f"workers are {span(nodes)}, the server is -1"
                refuse(self, "nodes", self.nodes, f"there is no node {node}: {known_are}")

    def healed(self, a: int, b: int, now: float) -> float:
        apart = (a in self.nodes) != (b in self.nodes) and self.start <= now < self.end
        return self.end if apart else now


@dataclass(frozen=True)
class Crashes(Fault):
    """Workers that die at random during a gradient, and join again without their earlier state.

    Examples:
        >>> cluster = ob.Cluster(4, faults=(ob.Crashes(rate=0.1, downtime=2.0),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=100)
        >>> sorted({incident.what for incident in run.trace.incidents})
        ['crashed', 'joined']
    """

    rate: float = 1 / 200
    """Probability that a worker dies during a gradient, in [0, 1)."""
    downtime: float = 10.0
    """Seconds until it joins again, above 0."""

    def __post_init__(self) -> None:
        require(self, "rate", 0 <= self.rate < 1, "must be in [0, 1)")
        require(self, "downtime", 0 < self.downtime < math.inf, "must be finite and above 0 seconds")

    def crash(self, seed: int, worker: int, step: int) -> tuple[float, float] | None:
        if _draw(seed, 2, worker, step) >= self.rate:
            return None
        return _draw(seed, 3, worker, step), self.downtime


@dataclass(frozen=True)
class Loss(Fault):
    """Loss of one-way messages, which are those of gossip. Requests to a server or peer, and all-reduces, lose nothing,
    because they are repeated until they succeed.

    Examples:
        >>> cluster = ob.Cluster(4, faults=(ob.Loss(rate=0.5),))
        >>> run = ob.simulate(ob.SGP(), ob.tasks.Quadratic(), cluster, gradients=100)
        >>> run.summary()["lost_messages"] > 0
        True
    """

    rate: float = 0.01
    """Probability that a message is lost, in [0, 1)."""

    def __post_init__(self) -> None:
        require(self, "rate", 0 <= self.rate < 1, "must be in [0, 1)")

    def loses(self, seed: int, source: int, to: int, step: int) -> bool:
        return _draw(seed, 4, source, to, step) < self.rate


def check(owner: Any, faults: Sequence[Fault], nodes: Collection[int]) -> None:
    """Raise ``ValueError`` for faults of unknown nodes, and for faults of one kind that overlap."""
    if not isinstance(faults, tuple | list):
        refuse(owner, "faults", faults, "must be a tuple of faults such as (Crashes(1 / 200),)")
    for i, fault in enumerate(faults):
        if not isinstance(fault, Fault):
            refuse(owner, "faults", fault, "must be faults such as Crashes(1 / 200) or Straggler(worker=3, factor=4)")
        fault.check(nodes)
        for other in faults[:i]:
            if type(other) is not type(fault):
                continue
            if not isinstance(fault, _Window):
                refuse(owner, "faults", fault, f"there is also {other!r}: leave one out")
            same = not isinstance(fault, Straggler) or fault.worker == getattr(other, "worker", None)
            if same and isinstance(other, _Window) and fault.overlaps(other):
                refuse(owner, "faults", fault, f"it overlaps with {other!r}: give windows one after the other")


@dataclass(frozen=True)
class MemberEvent:
    """The base class of `Join`, `Leave` and `Crash`, which change the set of workers at a given time."""

    worker: int
    """The worker: 0, 1, 2, ..."""
    at: float
    """The time in virtual seconds from the start, at least 0."""

    def __post_init__(self) -> None:
        require(self, "worker", self.worker >= 0, "workers are 0, 1, 2, ...")
        require(self, "at", 0 <= self.at < math.inf, "must be a finite time in seconds, at least 0")


class Join(MemberEvent):
    """A new worker joins, or one that has left or crashed joins again, without its earlier state.

    Examples:
        >>> cluster = ob.Cluster(2, ob.Fixed(1.0), events=(ob.Join(2, at=5.5),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.column("worker").long().bincount().tolist()
        [9, 8, 3]
    """


class Leave(MemberEvent):
    """A worker finishes its gradient, or the period until its next exchange, delivers the results and leaves.

    Examples:
        >>> cluster = ob.Cluster(2, ob.Fixed(1.0), events=(ob.Leave(1, at=2.5),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.column("worker").long().bincount().tolist()
        [17, 3]
    """


class Crash(MemberEvent):
    """A worker dies at once, and its present gradient is lost.

    Examples:
        >>> cluster = ob.Cluster(2, ob.Fixed(1.0), events=(ob.Crash(1, at=2.5),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.column("worker").long().bincount().tolist()
        [18, 2]
    """


@dataclass(frozen=True)
class Cluster:
    """The cluster that runs a method: workers, their speed, the cost of their messages, and faults.

    Examples:
        >>> cluster = ob.Cluster(workers=2, speed=ob.Fixed((1.0, 3.0)))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.column("worker").long().bincount().tolist()  # gradients of each worker
        [15, 5]
    """

    workers: int = 8
    """Number of workers at the start, at least 1. Their numbers are 0 to workers - 1."""
    speed: Speed = Gamma()
    """Seconds per gradient."""
    events: tuple[MemberEvent, ...] = ()
    """Workers that join, leave or crash, and when."""
    network: Network = Network()
    """Cost of messages; none by default."""
    faults: tuple[Fault, ...] = ()
    """Stragglers, partitions, and rates of crashes and lost messages."""
    machines: Machines | None = None
    """Machines whose cores the workers share. None: each worker has its own processor, and messages cost it no time."""

    def __post_init__(self) -> None:
        require_count(self, "workers")
        require(self, "speed", isinstance(self.speed, Speed), "must be a Speed such as Gamma(mean=1.0, cv=0.1)")
        for event in self.events:
            if not isinstance(event, MemberEvent):
                refuse(self, "events", event, "must be a Join, Leave or Crash such as Crash(worker=1, at=3.0)")
        present = set(range(self.workers))
        for event in sorted(self.events, key=lambda e: e.at):
            if isinstance(event, Join) == (event.worker in present):
                state = "is in the run already" if event.worker in present else "is not in the run"
                refuse(self, "events", event, f"worker {event.worker} {state} then; correct the worker or the time")
            present ^= {event.worker}
        nodes = {*range(self.workers), *(event.worker for event in self.events)}
        require(self, "network", isinstance(self.network, Network), "must be a Network such as Network(latency=1e-3)")
        self.network.check(nodes)
        check(self, self.faults, nodes)
        if self.events and any(isinstance(fault, Crashes) for fault in self.faults):
            refuse(self, "events", self.events, "there is also a rate of crashes: give either events or a rate")

    @classmethod
    def from_trace(cls, trace: Trace | str | Path, workers: int | None = None) -> Cluster:
        """A model of the cluster on which ``trace``, a `Trace` or its file, was recorded.

        It has ``workers`` workers (None: as many as were recorded). Their step times are the recorded ones, with all
        stalls. Additional workers copy those of others. The latency is that of an empty message. The bandwidth is that
        of the fastest message, or at a server, that of the two messages with the shortest time between them. Crashes
        and lost messages become rates. A trace does not show links that differ, half duplex and partitions, so the
        model has none. The trace of a real run has no transit times either: its model has a network without cost,
        unless you replace it.

        Raises ``ValueError`` if the file is not a trace, or if the trace has no step times.
        """
        trace = trace if isinstance(trace, Trace) else Trace.read(trace)
        seconds: dict[int, list[float]] = {}
        for event in trace:
            seconds.setdefault(event.worker, []).append(event.compute)
        if not seconds or min(map(min, seconds.values())) <= 0:
            raise ValueError(
                "the trace has no seconds per gradient (column `compute`): record the run again with this version"
            )
        speed = Recorded(tuple(tuple(seconds[worker]) for worker in sorted(seconds)))
        return cls(len(seconds) if workers is None else workers, speed, network=_network(trace), faults=_faults(trace))


class ClusterDraws:
    """Draws what happens on a `Cluster` during one run: step times, crashes and lost messages.

    Crashes and losses are pure functions of the seed, the worker and its step. Step times come from one stream for each
    worker, which continues when that worker joins again.
    """

    def __init__(self, cluster: Cluster, seed: int, clock: Clock) -> None:
        self._speed, self._seed, self._clock = cluster.speed, seed, clock
        self._streams: dict[int, Iterator[float]] = {}
        self._slowdowns = hooks(cluster.faults, "slowdown")
        self._crashes = hooks(cluster.faults, "crash")
        self._losses = hooks(cluster.faults, "loses")
        self.may_crash = bool(self._crashes)  # saves a call for each gradient of a run without crashes

    def stream(self, worker: int) -> Iterator[float]:
        """The remaining step times of a worker in seconds, without any slowdown by faults."""
        if worker not in self._streams:
            self._streams[worker] = self._speed.stream(self._seed, worker)
        return self._streams[worker]

    def step_time(self, worker: int) -> float:
        """Draw the duration in seconds of the gradient that a worker begins now."""
        seconds = next(self.stream(worker))
        for slowdown in self._slowdowns:
            seconds *= slowdown(worker, self._clock.now)
        return seconds

    def crash(self, worker: int, step: int) -> tuple[float, float] | None:
        """The crash of a worker during this step as `Fault.crash` describes it, or None. The first fault decides."""
        return next(filter(None, (crash(self._seed, worker, step) for crash in self._crashes)), None)

    def loses(self, source: int, to: int, step: int) -> bool:
        """Whether any fault loses the one-way message that ``source`` sends to ``to`` after this step."""
        return any(loses(self._seed, source, to, step) for loses in self._losses)


def _network(trace: Trace) -> Network:
    """Estimate the latency and the bandwidth of a run from the transit times in its trace."""
    messages = [event for event in trace if event.sent]
    transits = [event.transit for event in trace if event.transit > 0]
    latency = trace.header.get("ping", 0.0)
    if not messages or not transits:
        return Network(latency)
    size = sorted(event.sent for event in messages)[len(messages) // 2]
    kind = trace.header.get("messages")
    if kind == "gossip":  # a worker may send several between two gradients
        size = trace.header.get("message", size)
    hops = 2 * (len({event.worker for event in trace}) - 1) if kind == "reduce" else 1
    passing = min(transits) - hops * latency  # the time of a message that did not queue
    if kind == "server":
        ends = [event.seconds for event in messages]
        passing = min([passing, *(b - a for a, b in pairwise(ends) if b > a)])  # messages that arrive at once queue
    return Network(latency, size / passing if passing > 0 else math.inf)


def _faults(trace: Trace) -> tuple[Fault, ...]:
    """The rates of crashes and of lost messages in a trace."""
    faults: list[Fault] = []
    away, crashes, downtimes = dict[int, float](), 0, []
    for incident in trace.incidents:
        if incident.what == "crashed":
            crashes += 1
            away[incident.worker] = incident.seconds
        elif incident.what == "joined" and incident.worker in away:
            downtimes.append(incident.seconds - away.pop(incident.worker))
    if downtimes:
        faults.append(Crashes(crashes / (len(trace) + crashes), sum(downtimes) / len(downtimes)))
    lost = sum(incident.what == "lost message" for incident in trace.incidents)
    if lost:
        size = trace.header.get("message", 0)
        sent = sum(event.sent / size if size else event.sent > 0 for event in trace)
        faults.append(Loss(lost / (max(lost, sent) + 1)))  # some senders had no further event
    return tuple(faults)
