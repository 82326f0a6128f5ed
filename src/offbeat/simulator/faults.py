"""Faults of a simulated cluster. Their effects are pure functions of seed, worker and step, or of the time."""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from ..core.loops import SERVER
from ..core.seeds import derive
from ..core.values import refuse, require
from .network import span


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
