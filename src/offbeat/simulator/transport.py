"""Sends the messages of a simulation, and accounts for their sizes."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ..core.loops import SERVER
from ..core.method import Message
from ..trace import Traffic
from .clock import Clock
from .cluster import Cluster, hooks
from .network import NetworkTraffic
from .population import SimulatedWorker, Transfer
from .processors import Processors


class Transport:
    """Delivers messages between simulated nodes, after the sender's processor and the network have taken their time.

    It also counts the bytes that each worker and the server send.
    """

    def __init__(
        self,
        cluster: Cluster,
        clock: Clock,
        processors: Processors | None,
        workers: Mapping[int, SimulatedWorker],
        header: dict[str, Any],
        constant: bool,
    ) -> None:
        """``header`` is that of the trace, and gets the size of the first message. ``constant``: the method sends
        the same few message objects again and again.
        """
        self.network, self.clock, self.processors = cluster.network, clock, processors
        self.workers, self.header, self.constant = workers, header, constant
        self.scale, self.shortest = 1.0, 0  # see `Network.size`
        self.partitions = hooks(cluster.faults, "healed")
        self.traffic = NetworkTraffic(cluster.network, clock, self._healed)
        self.instant = self.traffic.free and not self.partitions and processors is None
        """Whether messages cost nothing and arrive at once."""
        self.replies: defaultdict[int, float] = defaultdict(float)
        """The bytes that the server has sent to each worker."""
        self._last_sent: defaultdict[int, float] = defaultdict(float)  # bytes of gone workers after their last events
        self._sizes: dict[int, float] = {}  # of constant messages, by their id
        self._kept: list[Message] = []  # keeps these messages alive, so that their ids stay valid

    def rescale(self, parameters: int, length: int, differences: bool) -> None:
        """Let a vector of this ``length`` stand for ``parameters`` elements. See `ServerMethod.differences`."""
        self.scale, self.shortest = parameters / length, length if differences else 0

    def send(self, source: int, to: int, message: Message, act: Callable[..., None], *args: Any) -> None:
        """Send ``message`` from ``source`` to ``to``, and call ``act(*args)`` when it arrives."""
        size = self._count(source, to, message)
        if self.instant:
            act(*args)
        else:
            self._prepare(source, self.traffic.send, source, to, size, act, *args)

    def send_measured(self, source: int, to: int, message: Message, act: Callable[..., None], *args: Any) -> None:
        """Like `send`, but call ``act(transfer, *args)`` with the message's `Transfer`."""
        size, began = self._count(source, to, message), self.clock.now

        def depart() -> None:
            self.traffic.send(source, to, size, arrive, self.clock.now)

        def arrive(departed: float) -> None:
            wire = max(0.0, self.clock.now - departed - self.traffic.latency(source, to))
            act(Transfer(size, wire, departed - began), *args)

        self._prepare(source, depart)

    def _count(self, source: int, to: int, message: Message) -> float:
        """The size of a ``message`` in bytes, which are added to those of its sender."""
        size = self.size(message)
        if source == SERVER:
            self.replies[to] += size
        if worker := self.workers.get(source):
            worker.sent += size
            if size and "message" not in self.header:
                self.header["message"] = size
        return size

    def _prepare(self, source: int, act: Callable[..., None], *args: Any) -> None:
        """Call ``act(*args)`` when ``source`` has prepared a message."""
        if self.processors and source in self.workers:
            self.processors.handle(source, act, *args)
        else:
            act(*args)

    def reduce(self, members: Sequence[int], message: Message) -> float:
        """When an all-reduce of ``message`` over ``members``, begun now, is done."""
        size = self.size(message)
        done = self.traffic.reduce(members, size)
        for m in members:
            worker = self.workers[m]
            worker.sent += 2 * (len(members) - 1) / len(members) * size
            if done > self.clock.now:
                worker.transits.append(done - self.clock.now)
        return done

    def size(self, message: Message) -> float:
        """The size of ``message`` in bytes."""
        if not self.constant:
            return self.network.size(message, self.scale, self.shortest)
        size = self._sizes.get(id(message))
        if size is None:
            self._sizes[id(message)] = size = self.network.size(message, self.scale, self.shortest)
            self._kept.append(message)
        return size

    def keep_count(self, worker: SimulatedWorker) -> None:
        """Keep the number of bytes that a worker has sent since its last event, because no other will follow."""
        self._last_sent[worker.node.id] += worker.sent

    def remaining_traffic(self, seconds: float) -> list[Traffic]:
        """Notes for the bytes that no event has, in a run that has ended at ``seconds``.

        These are the server's replies, and what each worker has sent after its last event.
        """
        sent = self._last_sent.copy()
        for number, worker in self.workers.items():
            sent[number] += worker.sent
        replies = [Traffic(seconds, n, "replies", 0.0, size) for n, size in sorted(self.replies.items()) if size]
        return replies + [Traffic(seconds, n, "messages", size, 0.0) for n, size in sorted(sent.items()) if size]

    def _healed(self, a: int, b: int, now: float) -> float:
        """The time from which ``a`` and ``b`` can communicate: see `Fault.healed`."""
        while self.partitions and (then := max(healed(a, b, now) for healed in self.partitions)) > now:
            now = then
        return now
