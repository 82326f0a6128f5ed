"""Tracks the members of a simulated run, the model that they train together, and the gaps of their gradients.

`ServerPopulation` is for runs with a server, `PeerPopulation` for those without. They decide which nodes take part from
which round on, and with which state a newcomer starts.

The state that a simulation keeps for each worker, and for its gradients and messages, is defined here too.
"""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.clocked import ClockedMethod, Costs
from ..core.gossip import GossipMethod
from ..core.loops import SERVER, Loop, Node, Request
from ..core.membership import Membership, membership
from ..core.method import Message, Method, ServerMethod
from ..core.periodic import StepTimes
from ..core.server import ParameterServer
from ..kernels import blocks, pages
from ..kernels.vector import in_one_pass, is_large
from .gradients import GradientResult, PendingGradient

SAMPLE = 4096
"""Approximate number of parameters, evenly spaced, whose mean is the normalised gap. Models up to four times as large
are not sampled."""


class GapTracker:
    """Measures the gap: the distance between the current model and the parameters at which a gradient was computed.

    The *normalised* gap divides each parameter's distance by its usual update, which is the root of a running mean of
    its squared updates. In that mean, the weight of an update is ``decay`` times that of the next one. New updates get
    growing weights, because scaling all earlier ones down would need another pass over the vector. The root is
    recomputed when 5 % of the total weight is new.
    """

    decay, heavy, news = 0.99, 1e6, 1.05

    def __init__(self, x: Tensor) -> None:
        self.stride = _stride(x.numel())
        self.root = x.numel() ** 0.5
        self.last, self.sampled = x, x[:: self.stride]
        self.least = torch.finfo(x.dtype).tiny  # so that 0 / 0 is 0
        self.squares = torch.full_like(self.sampled, self.least)  # weighted sum
        self.step = torch.empty_like(self.squares)  # a buffer
        self.inverse = self.squares.rsqrt()  # 1 / the root of `squares`
        self.next, self.weights = 1.0, 0.0  # the weight of the next update, and the sum of all
        self.scale, self.due = 0.0, 0.0  # root of `weights` at the last update of `inverse`, and `weights` at the next

    def measure(self, x: Tensor, point: Tensor) -> tuple[float, float]:
        """The gap between the model ``x`` and ``point``, both [d], as a root mean square and as the normalised gap."""
        if x is point:
            return 0.0, 0.0
        if self.stride == 1:
            parts: Iterable[Tensor] = (sampled := torch.sub(x, point, out=self.step),)
        else:
            sampled = torch.sub(x[:: self.stride], point[:: self.stride], out=self.step)
            parts = map(torch.sub, _pieces(x), _pieces(point))
        rmse = math.hypot(*[float(torch.linalg.vector_norm(part)) for part in parts]) / self.root
        if not self.weights or not rmse:
            return rmse, 0.0
        total = float(sampled.mul_(self.inverse).abs_().sum())  # a dot product would wake a thread
        return rmse, total / sampled.numel() * self.scale

    def record_update(self, x: Tensor) -> None:
        """Record that the model is now ``x`` [d], and add its change to the running mean of squared updates."""
        if x is not self.last:
            sampled = x if self.stride == 1 else x[:: self.stride].clone()
            step = torch.sub(sampled, self.sampled, out=self.step)
            self.squares.addcmul_(step, step, value=self.next)
            self.weights += self.next
            if self.weights > self.due:
                torch.rsqrt(self.squares, out=self.inverse)
                self.scale, self.due = self.weights**0.5, self.weights * self.news
            self.next /= self.decay
            self.last, self.sampled = x, sampled
            if self.next > self.heavy:
                self.squares.div_(self.next).clamp_(min=self.least)
                self.weights, self.due, self.next = self.weights / self.next, self.due / self.next, 1.0


def _stride(d: int) -> int:
    """The distance between sampled parameters: an odd prime, so that they cover all rows and columns of a layer.

    It is 1 if sampling would leave out few, because contiguous memory is read four times as fast.
    """
    stride = max(3, math.ceil(d / SAMPLE))
    while any(stride % k == 0 for k in range(2, math.isqrt(stride) + 1)):
        stride += 1
    return stride if d > 4 * SAMPLE else 1


PIECE = 1 << 16
"""Elements of each vector that are averaged at once."""


class Population(ABC):
    """The members of a run and their joint model. It hides from the simulation whether the run has a server."""

    def __init__(self, method: Method, x0: Tensor) -> None:
        self.method = method
        self.gap = GapTracker(x0)
        self.is_measured = True  # whether events get gaps and the metrics of `measure`

    @abstractmethod
    def x(self) -> Tensor:
        """The run's current model, which is evaluated and saved. [d]"""

    def mean(self) -> Tensor:
        """The run's model [d] for measuring gaps. It equals `x` up to rounding, and may be cheaper to compute."""
        return self.x()

    def begin(self, nodes: list[Node]) -> None:
        """Add the first members."""
        for node in nodes:
            self.enter(node)

    @abstractmethod
    def enter(self, node: Node) -> int | None:
        """Add a node to the run.

        Returns:
            The number of the node that sends it the model, which is its own if nothing is sent. None if it must wait
            for a round to begin: see `admit_waiting`.
        """

    @abstractmethod
    def leave(self, node: Node, orderly: bool) -> dict[int, Message]:
        """Remove a node. If it is ``orderly``, and not a crash, it hands over its state.

        Returns the replies that other nodes get as a result, by node.
        """

    def admit_waiting(self, node: Node | None) -> list[Node]:
        """Admit and return the newcomers that have waited for the round which ``node`` begins now.

        With None, return those that can start because the last member has gone.
        """
        return []

    def note_change(self, node: Node) -> None:
        """Update the joint model's statistics, after the state of a node may have changed."""

    def download(self, x0: Tensor) -> Message:
        """The first message to the node that has just entered, given the model ``x0`` [d]. Only its size matters."""
        return x0

    def lag(self, node: Node) -> int:
        """Updates of the server since the node's last reply; 0 without a server."""
        return 0

    def measure(self, node: Node, push: Message | None) -> dict[str, float]:
        """Additional metrics for the trace. ``push`` is the message that the node sends to the server, or None."""
        return {}


class ServerPopulation(Population):
    """The members of a run with a parameter server, which holds the model.

    Unlike a real server, it does not check the results of a visit. A simulation checks each gradient instead, so that
    it shows how a run diverges. If it ``uses_kernels``, a large model's visits are compiled as in a real run.
    """

    def __init__(self, method: ServerMethod, x0: Tensor, uses_kernels: bool) -> None:
        super().__init__(method, x0)
        self.server = ParameterServer.start(method, x0, lambda method: method.serve)
        # the state of a clocked method is no tree of tensors, and its visits are few
        if uses_kernels and is_large(len(x0)) and not isinstance(method, ClockedMethod):
            self.server.call = in_one_pass
        self._first_reply: Message = None  # of the last newcomer, if the method replies with differences

    def x(self) -> Tensor:
        return self.server.x()

    def enter(self, node: Node) -> int | None:
        reply = self.server.join(node.id)
        node.state, self._first_reply = node.method.init(reply), reply if self.server.method.differences else None
        return SERVER

    def download(self, x0: Tensor) -> Message:
        server = self.server
        return x0 if self._first_reply is None else server.method.shortened(server.state, self._first_reply, 0)

    def leave(self, node: Node, orderly: bool) -> dict[int, Message]:
        return self.server.leave(node.id)

    def lag(self, node: Node) -> int:
        return self.server.lag(node.id)

    def measure(self, node: Node, push: Message | None) -> dict[str, float]:
        return {} if push is None else self.server.figures(node.id, push)


class PeerPopulation(Population):
    """The members of a run without a server, whose model is the mean of the peers' models.

    `Membership` decides which peers take part in which round. If the members of a round were queried before one of them
    died, the simulation answers in the place of the dead one. A newcomer copies its state from a *donor* that
    `Membership` chooses, or from the first peer that begins the round for which the newcomer waits. If no peer is left,
    it gets the state of the last one.
    """

    def __init__(self, method: Method, x0: Tensor, seed: int) -> None:
        super().__init__(method, x0)
        self.x0 = x0
        self.seed = seed
        self.membership: Membership[Node] = membership(method)
        self.last: Node | None = None  # the last peer, if it has left or crashed as well
        self.revived: list[Node] = []  # newcomers that have taken over from it, and can start
        self.models: dict[int, Tensor] = {}
        self.squares: dict[int, float] = {}  # squared norms of the models, and their sum
        self.squared = 0.0
        self.total = torch.zeros_like(x0, dtype=torch.float64)
        self.cached_mean: Tensor | None = None

    @property
    def nodes(self) -> dict[int, Node]:
        """The peers that take part now."""
        return self.membership.participants

    def x(self) -> Tensor:
        nodes = self.nodes.values() or [n for n in (self.last,) if n]
        return _mean_of([self.method.params(node.state) for node in nodes])

    def begin(self, nodes: list[Node]) -> None:
        self.membership.begin_run(nodes)
        for node in nodes:
            self._start(node, self.method.init(self.x0))

    def enter(self, node: Node) -> int | None:
        if not self.nodes:
            self._revive([node])
            return node.id
        donor = self.membership.enter(node)
        if donor is None:
            return None
        self.membership.begin(node.id, donor.step)
        self._join(node, donor)
        return donor.id

    def admit_waiting(self, node: Node | None) -> list[Node]:
        if node is None:
            ready, self.revived = self.revived, []
            return ready
        ready = self.membership.begin(node.id, node.step)
        for new in ready:
            self._join(new, node)
        return ready

    def leave(self, node: Node, orderly: bool) -> dict[int, Message]:
        is_member = node.id in self.nodes
        newcomers = self.membership.leave(node.id)
        if is_member:
            self._count(node, None)
            heir = self.membership.heir()
            if heir is None:
                self.last, self.revived = node, newcomers
                self._revive(newcomers)
            elif orderly and isinstance(self.method, GossipMethod):
                heir.state = self.method.inherit(heir.state, node.state)
                self.note_change(heir)
        return {}

    def note_change(self, node: Node) -> None:
        if not self.is_measured:
            return
        new = self.method.params(node.state)
        if new is not self.models.get(node.id, new):  # a peer that is left out of its round has none
            self._count(node, new)

    def measure(self, node: Node, push: Message | None) -> dict[str, float]:
        """``consensus``: the RMSE of the peers' parameters to their mean."""
        variance = self.squared / max(1, len(self.nodes)) - sum(float(part.dot(part)) for part in self._wide_mean())
        return {"consensus": max(0.0, variance / len(self.total)) ** 0.5}

    def mean(self) -> Tensor:
        """The mean of the peers' models, kept up to date at the cost of a few vectors per change. [d]"""
        if not is_large(len(self.total)):
            return next(self._wide_mean()).to(self.x0.dtype)
        mean = pages.recycled(len(self.total), self.x0.dtype) if self.x0.is_cpu else torch.empty_like(self.x0)
        for out, part in zip(_pieces(mean), self._wide_mean(), strict=True):
            out.copy_(part)
        return mean

    def _wide_mean(self) -> Iterator[Tensor]:
        """The `_pieces` of `mean` in double precision."""
        count = len(self.nodes)
        if is_large(len(self.total)):
            return (part.double() / max(1, count) for part in _pieces(self.total if count else self.x()))
        if self.cached_mean is None:
            self.cached_mean = self.total / count if count else self.x().double()
        return iter([self.cached_mean])

    def _count(self, node: Node, x: Tensor | None) -> None:
        """Update the sums with the model ``x`` of a node; None: the node has left or crashed."""
        old = self.models.pop(node.id, None)
        self.cached_mean = None
        if old is not None:
            for total, part in zip(_pieces(self.total), _pieces(old), strict=True):
                total -= part
            self.squared -= self.squares.pop(node.id)
        if x is not None:
            square = 0.0
            for total, part in zip(_pieces(self.total), _pieces(x), strict=True):
                total += (wide := part.double())
                square += float(wide.dot(wide))
            self.models[node.id], self.squares[node.id] = x, square
            self.squared += square

    def _join(self, node: Node, donor: Node) -> None:
        donor.state, state = self.method.welcome(donor.state)
        self._start(node, state)

    def _revive(self, nodes: list[Node]) -> None:
        """Let ``nodes`` continue from the last peer's state; with the next period, if it was in the middle of one."""
        assert self.last is not None
        self.membership.begin_run(nodes, self.last.step)
        for node in nodes:
            self._join(node, self.last)

    def _start(self, node: Node, state: Any) -> None:
        node.view, node.seed, node.state = self.membership.members_of, self.seed, state
        self._count(node, self.method.params(state))


def _pieces(x: Tensor) -> Sequence[Tensor]:
    """The vector ``x`` [d], in pieces if it is large, so that converting it takes no memory."""
    return torch.split(x, blocks.BLOCK) if x.is_cpu and is_large(len(x)) else (x,)


def population(method: Method, x0: Tensor, seed: int, uses_kernels: bool) -> Population:
    """The population for this kind of method, in a run that starts at ``x0`` [d]."""
    if isinstance(method, ServerMethod):
        return ServerPopulation(method, x0, uses_kernels)
    return PeerPopulation(method, x0, seed)


def average(messages: list[Message]) -> Message:
    """The mean of messages of the same shape, summed in their order. For tuples, it is taken part by part."""
    if isinstance(messages[0], Tensor):
        return _mean_of(messages)
    return tuple(average(list(part)) for part in zip(*messages, strict=True))


def _mean_of(tensors: list[Tensor]) -> Tensor:
    """The mean of ``tensors``. Long vectors are taken piece by piece, since a stack of them would copy them all."""
    if tensors[0].dim() != 1 or len(tensors[0]) < 2 * PIECE:
        return torch.stack(tensors).mean(0)
    mean = torch.empty_like(tensors[0])
    cuts = list(range(PIECE, len(mean) - PIECE + 1, PIECE))
    for out, *pieces in zip(*(t.tensor_split(cuts) for t in (mean, *tensors)), strict=True):
        torch.mean(torch.stack(pieces), 0, out=out)
    return mean


class Computed(NamedTuple):
    """A gradient that a worker has computed, with the measurements that go into the trace when it takes effect."""

    step: int  # the number of the gradient at its worker
    x: Tensor  # where it was taken [d]
    loss: float
    compute: float  # seconds that it took
    waited: float  # seconds that its worker had waited before
    costs: Costs | None = None  # of the message that it has ended, for a `ClockedMethod`
    shared: Mapping[str, float] = {}  # see `Dealer.figures`


class Transfer(NamedTuple):
    """The size of a message, and the time that its sender and the network have taken for it."""

    bytes: float = 0.0
    wire: float = 0.0  # seconds from its departure to its arrival, without the latency
    handling: float = 0.0  # seconds in which its sender prepared it


@dataclass(eq=False, slots=True)
class SimulatedWorker:
    """One stay of a worker in a simulated run: its loop, the gradient that it computes, and its pending messages.

    A worker that joins again gets a new object, so events that were scheduled for the old one find it ``gone``.
    """

    node: Node
    loop: Loop
    times: Iterator[float]  # seconds of its gradients
    x: Tensor  # the point of its present gradient [d]
    idle: float  # the time since which it has computed no gradient
    steps: int = 0  # gradients started
    version: int = 0  # of the tensor `x` when its present gradient was started
    visits: int = 0  # by other peers since its gradient was started
    pending: bool = False  # whether its present gradient has yet to take effect
    undelivered: int = 0  # gradients whose effect has reached no other node
    leaving: bool = False
    gone: bool = False
    returning: bool = False  # whether to join again after it has left
    waits: Request | None = None  # the request that its loop waits for
    unserved: int = 0  # gradients (0 or 1) of its last `Post` that the server has not served
    owed: bool = False  # whether the reply to its last `Post` has yet to arrive
    reply: Message | None = None  # that reply, until the loop collects it
    early: GradientResult | PendingGradient | None = None  # its present gradient, computed before its virtual end
    gradient: GradientResult | None = None  # the finished gradient, until the loop asks for it
    in_flight: bool = False  # whether it computes a gradient that no crash will interrupt
    is_doomed: bool = False  # whether it computes one that a crash will interrupt
    due: float = 0.0  # when its gradient in flight ends, if no other job shares its cores
    begun: float = 0.0  # when its present gradient began
    inbox: deque[tuple[int, int | None, Message]] = field(default_factory=deque)  # source, round, message
    incoming: list[Letter] = field(default_factory=list)  # one-way messages on their way to it
    missed: set[tuple[int, int | None]] = field(default_factory=set)  # lost messages, by source and round
    compute: float = 0.0  # seconds of its present gradient
    waited: float = 0.0  # seconds that it had waited before that
    sent: float = 0.0  # bytes since its last event
    transits: list[float] = field(default_factory=list)  # seconds in transit of the messages received since then
    download: Transfer = Transfer()  # of its last reply
    step_times: StepTimes = field(default_factory=StepTimes)  # measured only in timed rounds
    round_end: float = 0.0  # when its present timed round ends


@dataclass(eq=False)
class Letter:
    """A one-way message in transit. Whether it is ``lost`` is drawn at the time at which it is ``sent``."""

    source: SimulatedWorker
    to: SimulatedWorker
    round: int | None
    message: Message
    lost: bool
    sent: float


def may_send(workers: Mapping[int, SimulatedWorker], node: int, round: int | None) -> bool:
    """Whether ``node`` may still send a message that belongs to ``round``."""
    return node in workers and (round is None or workers[node].node.step <= round)
