"""The network of a simulated cluster: latencies, bandwidths, and a queue at each node's network card.

A transfer passes the sender's card, the link, and the receiver's card. A card serves transfers in the order of arrival,
with separate queues for sending and receiving. It forwards a transfer while it still receives it, so an idle path costs
``latency + bytes / slowest``.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from ..core.loops import SERVER
from ..core.method import Message
from ..core.values import refuse, require, require_count
from .clock import Clock


@dataclass(frozen=True)
class Link:
    """The link between ``node`` and ``other``, in both directions, if it differs from the others of a `Network`.

    Examples:
        >>> network = ob.Network(links=(ob.Link(node=1, latency=1.0),))
        >>> cluster = ob.Cluster(2, ob.Fixed(1.0), network=network)
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.column("worker").long().bincount().tolist()
        [15, 5]
    """

    node: int
    """A worker 0, 1, 2, ..., or -1 for the server."""
    other: int | None = None
    """The node at the other end. None: all others, except those with a link of their own to ``node``."""
    latency: float | None = None
    """Seconds one way, at least 0; None: the network's."""
    bandwidth: float = math.inf
    """Bytes per second each way, above 0. The limits of the network cards at its ends still apply."""

    def __post_init__(self) -> None:
        require(self, "other", self.other != self.node, "a link joins two nodes; None means all others")
        at_least_0 = self.latency is None or 0 <= self.latency < math.inf
        require(self, "latency", at_least_0, "must be finite and at least 0 seconds, or None for the network's")
        require(self, "bandwidth", self.bandwidth > 0, "must be above 0 bytes per second; inf costs nothing")


@dataclass(frozen=True)
class Network:
    """Latency and bandwidth, the same for all nodes except those in ``links``.

    A server that receives and sends messages of S bytes serves at most ``bandwidth / S`` visits a second with full
    duplex, which real cards have. With half duplex, a simpler model in which the two messages of a visit follow each
    other, it serves ``bandwidth / (2 S)``.

    Examples:
        >>> cluster = ob.Cluster(1, ob.Fixed(1.0), network=ob.Network(latency=0.25))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=3)
        >>> [event.seconds for event in run.trace]
        [1.25, 2.75, 4.25]
    """

    latency: float = 0.0
    """Seconds one way between any two nodes, at least 0."""
    bandwidth: float = math.inf
    """Bytes per second that a node can send, above 0. It also limits receiving, unless ``download`` is set."""
    download: float | None = None
    """Bytes per second that a worker can receive; None: the same as ``bandwidth``."""
    server: float | None = None
    """Bytes per second of the server's network card, each way; None: the same as ``bandwidth``."""
    shards: int = 1
    """Number of machines of the server, at least 1. Each has a network card, and gets an equal part of every
    message."""
    duplex: Literal["full", "half"] = "full"
    """Whether a network card sends and receives at the same time (full) or takes turns (half)."""
    dtype: Literal["float64", "float32", "bfloat16", "float16"] | None = None
    """The type in which the floats of a message are sent; None: their own. Floats that a method has rounded to half
    precision keep that type. This changes the cost of messages, not their values."""
    links: tuple[Link, ...] = ()
    """Links that differ from these values."""

    def __post_init__(self) -> None:
        require(self, "latency", 0 <= self.latency < math.inf, "must be finite and at least 0 seconds")
        for name in ("bandwidth", "download", "server"):
            value = getattr(self, name)
            fine = name != "bandwidth" if value is None else value > 0
            require(self, name, fine, "must be above 0 bytes per second; inf costs nothing")
        require_count(self, "shards")
        require(self, "duplex", self.duplex in ("full", "half"), "must be 'full' or 'half'")
        known = ("float64", "float32", "bfloat16", "float16", None)
        require(self, "dtype", self.dtype in known, f"must be one of {known}")
        tuple_of_links = isinstance(self.links, tuple) and all(isinstance(link, Link) for link in self.links)
        require(self, "links", tuple_of_links, "must be a tuple of links such as (Link(0, 1, latency=0.1),)")
        ends = [frozenset((link.node, link.other)) for link in self.links]
        require(self, "links", len(set(ends)) == len(ends), "two of them join the same nodes: leave one out")

    def check(self, nodes: Iterable[int]) -> None:
        """Raise ``ValueError`` for a link to a node that is neither the server (-1) nor in ``nodes``."""
        known = {SERVER, None, *nodes}
        for link in self.links:
            for node in (link.node, link.other):
                if node not in known:
                    refuse(self, "links", link, f"there is no node {node}: workers are {span(known)}, the server is -1")

    def size(self, message: Message, scale: float = 1.0, shortest: int = 0) -> float:
        """The size of ``message`` in bytes. Each element of a vector counts as ``scale`` numbers. Float vectors with
        fewer than ``shortest`` elements are not scaled: they are metadata, such as one factor for each message in a
        reply."""
        if isinstance(message, Tensor):
            wide = message.element_size()
            if self.dtype and message.is_floating_point() and wide > 2:
                wide = getattr(torch, self.dtype).itemsize
            is_figures = not message.dim() or (message.is_floating_point() and message.numel() < shortest)
            return message.numel() * (1.0 if is_figures else scale) * wide
        return sum(self.size(part, scale, shortest) for part in message)


def span(nodes: Iterable[int | None]) -> str:
    """The numbers of the workers among ``nodes`` as text for a message, such as "0 to 7" or "0, 2, 5"."""
    workers = sorted(n for n in nodes if n is not None and n >= 0)
    return (
        f"{workers[0]} to {workers[-1]}"
        if workers == list(range(workers[0], workers[-1] + 1))
        else ", ".join(map(str, workers))
    )


class _Wire(NamedTuple):
    """The latency in seconds and the bandwidth in bytes per second of the link between two nodes."""

    latency: float
    bandwidth: float


class NetworkTraffic:
    """Computes when each transfer of a run arrives, from the queues at the network cards and links that it passes."""

    def __init__(self, network: Network, clock: Clock, healed: Callable[[int, int, float], float]) -> None:
        """``healed(a, b, now)`` is the time from which ``a`` and ``b`` can communicate: see `Fault.healed`."""
        self.network, self.clock, self.healed = network, clock, healed
        self.busy: dict[Any, float] = {}  # when the last transfer at a card or link ends
        self.general = _Wire(network.latency, math.inf)
        self.wires = {
            frozenset((link.node, link.other)): _Wire(
                network.latency if link.latency is None else link.latency, link.bandwidth
            )
            for link in network.links
        }
        self.free = network == Network(shards=network.shards, duplex=network.duplex, dtype=network.dtype)

    def send(self, source: int, to: int, size: float, act: Callable[..., None], *args: Any) -> None:
        """Call ``act(*args)`` when ``size`` bytes have arrived at ``to`` from ``source``: at once if that is free."""
        start = self.healed(source, to, self.clock.now)
        if start > self.clock.now:
            self.clock.at(start, 1, self.send, source, to, size, act, *args)
            return
        if self.free:
            act(*args)
            return
        out, link = self._card(source, "out"), self._wire(source, to)
        first, last = self._queue(*out, size, start, start)
        if link.bandwidth < math.inf:
            first, last = self._queue((source, to), link.bandwidth, size, first, last)
        first, last = first + link.latency, last + link.latency
        if first > self.clock.now:
            self.clock.at(first, 1, self._arrive, source, to, size, last, act, args)
        else:
            self._arrive(source, to, size, last, act, args)

    def latency(self, a: int, b: int) -> float:
        """Seconds one way between two nodes."""
        return self._wire(a, b).latency

    def _arrive(
        self, source: int, to: int, size: float, last: float, act: Callable[..., None], args: tuple[Any, ...]
    ) -> None:
        """Pass the receiver's card. The first byte arrives now, the last one at ``last`` unless a partition begins."""
        _, last = self._queue(*self._card(to, "in"), size, self.clock.now, last)
        last = self.healed(source, to, last)
        if last > self.clock.now:
            self.clock.at(last, 1, act, *args)
        else:
            act(*args)

    def _queue(self, place: Any, bandwidth: float, size: float, first: float, last: float) -> tuple[float, float]:
        """When the first and the last byte leave a card or link at which they arrive at ``first`` and ``last``."""
        begin = max(first, self.busy.get(place, 0.0))
        self.busy[place] = end = begin + size / bandwidth
        return begin, max(last, end)

    def _card(self, node: int, way: Literal["out", "in"]) -> tuple[Any, float]:
        """The queue of a transfer at ``node``, and its bytes per second."""
        network = self.network
        place = (node, way if network.duplex == "full" else "both")
        if node == SERVER:
            return place, network.shards * (network.bandwidth if network.server is None else network.server)
        return place, network.bandwidth if way == "out" or network.download is None else network.download

    def _wire(self, a: int, b: int) -> _Wire:
        """The link for these two nodes, or the worst values of the links for one of them, or else `general`."""
        if not self.wires:
            return self.general
        both = self.wires.get(frozenset((a, b)))
        ends = [both] if both else [wire for node in (a, b) if (wire := self.wires.get(frozenset((node, None))))]
        if len(ends) < 2:
            return ends[0] if ends else self.general
        return _Wire(max(wire.latency for wire in ends), min(wire.bandwidth for wire in ends))

    def _ring_healed(self, ring: Sequence[tuple[int, int]], now: float) -> float:
        """When all members of the ring can next communicate with their successor."""
        while (then := max(self.healed(a, b, now) for a, b in ring)) > now:
            now = then
        return now

    def reduce(self, members: Sequence[int], size: float) -> float:
        """When a ring all-reduce of ``size`` bytes over ``members``, begun now, is done.

        In each of the ``2 (n - 1)`` steps, every member sends one n-th of the message to the next one in ascending
        order. A step takes as long as on the slowest link (Patarasuk, Yuan. Bandwidth optimal all-reduce algorithms.
        2009). The cards are busy until the end.
        """
        n, now = len(members), self.clock.now
        if n == 1:
            return now
        ring = list(zip(members, [*members[1:], members[0]], strict=True))
        wires = [self._wire(a, b) for a, b in ring]
        cards = [(self._card(m, "out"), self._card(m, "in")) for m in members]
        join = max if self.network.duplex == "full" else sum
        slowest = max(join((1 / up, 1 / down)) for (_, up), (_, down) in cards)  # seconds per byte
        slowest = max(slowest, *(1 / wire.bandwidth for wire in wires))
        places = [place for card in cards for place, _ in card]
        begin = max(now, *(self.busy.get(place, 0.0) for place in places))
        seconds = 2 * (n - 1) * (size / n * slowest + max(wire.latency for wire in wires))
        end = self._ring_healed(ring, self._ring_healed(ring, begin) + seconds)
        self.busy.update(dict.fromkeys(places, end))
        return end
