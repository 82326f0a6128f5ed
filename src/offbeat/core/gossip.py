"""Gossip methods: workers exchange messages with a few others, without a server. The kinds differ in when they wait.

Each worker, also called a peer, takes steps with its own descent `Rule`, and mixes its model with those of its
neighbours in a `Topology`. Momentum and other optimizer state are not exchanged. A worker that dies is removed from the
topology from the next round on. A new worker starts from the model of a running one, with an empty optimizer state
(`welcome`). A worker that leaves cleanly can hand over state that must not be lost (`inherit`). If all workers have
left, new ones start from the model of the last one, also through `welcome`; the rest of its state may be lost.
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, ClassVar

from torch import Tensor

from .descent import axpy
from .method import Descending, Message, RuleMethod
from .topology import RandomPeer, Topology
from .values import require_count, require_kind


@dataclass(frozen=True)
class GossipMethod(RuleMethod):
    """Workers that take steps by ``rule``, and exchange messages with their neighbours every ``period`` steps."""

    _: KW_ONLY
    topology: Topology = RandomPeer()
    """Which workers exchange messages in which round."""
    period: int = 1
    """Local steps between two exchanges, at least 1."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require_kind(self, "topology", Topology, "Ring()")
        require_count(self, "period")

    def check(self, n: int) -> None:
        self.topology.check(n)

    def exchanges(self, step: int, draw: float) -> bool:
        """Whether the worker exchanges messages in its step number ``step``.

        ``draw`` is a new random number from [0, 1) for each worker and step. For a `RoundGossipMethod` it is always 0.
        """
        return (step + 1) % self.period == 0

    def welcome(self, w: Any) -> tuple[Any, Any]:
        """Called when a new worker joins. Return the new state of its donor, which had ``w``, and its first state."""
        return w, self.restart(w)

    def inherit(self, w: Any, gone: Any) -> Any:
        """The state ``w`` after taking over ``gone``, the state of a worker that has left cleanly."""
        return w

    def returned(self, w: Any, msg: Message) -> Any:
        """The sender's state after it has taken back ``msg``, which a dead receiver did not get."""
        return w


@dataclass(frozen=True)
class RoundGossipMethod(GossipMethod):
    """Workers that proceed in rounds. Each sends to its neighbours of the round, and waits for those that send to it.

    The topology gives two sets of weights, and a method uses one of them. The first says how a worker divides its mass:
    it keeps the share ``keep`` and sends ``out[j]`` to worker j. The second says how a worker averages: its own message
    has the weight ``own``, and that of worker i has ``into[i]``. The weights of each set sum to 1. In a doubly
    stochastic topology, a message has the same weight in both.
    """

    overlaps: ClassVar[bool] = False
    """Whether the messages of a round are merged one round later, so that no worker waits for a transfer."""

    @abstractmethod
    def send(self, w: Any, out: Mapping[int, float], keep: float) -> tuple[Any, dict[int, Message]]:
        """Return the worker's state after sending, and the message for each worker in ``out``."""

    @abstractmethod
    def merge(self, w: Any, inbox: Mapping[int, Message], into: Mapping[int, float], own: float) -> Any:
        """The worker's state after it has merged the messages of a round, which ``inbox`` has by sender.

        A neighbour that died during the round is missing from ``inbox``, but not from ``into``.
        """


@dataclass(frozen=True)
class AveragingGossipMethod(RoundGossipMethod):
    """Rounds after which each worker has the weighted mean of its own model and the received ones."""

    def send(self, w: Descending, out: Mapping[int, float], keep: float) -> tuple[Descending, dict[int, Tensor]]:
        return w, dict.fromkeys(out, w.x)

    def merge(self, w: Descending, inbox: Mapping[int, Tensor], into: Mapping[int, float], own: float) -> Descending:
        if not inbox:
            return w
        total = own + sum(into[peer] for peer in inbox)  # below 1 if a neighbour has died in this round
        x = own / total * w.x
        for peer, received in inbox.items():
            x = axpy(into[peer] / total, received, x)
        return w._replace(x=x)


@dataclass(frozen=True)
class PushGossipMethod(GossipMethod):
    """Workers that push messages to each other and never wait.

    In each step a worker merges the messages that have arrived, applies a gradient, and may send a message.
    """

    @abstractmethod
    def send(self, w: Any) -> tuple[Any, Message]:
        """Return the worker's state after sending, and the message for one neighbour."""

    @abstractmethod
    def receive(self, w: Any, msg: Message) -> Any:
        """The worker's state after it has merged the message ``msg``."""

    def receive_all(self, w: Any, msgs: Sequence[Message]) -> Any:
        """The worker's state after it has merged all that has arrived since its last step, which may be nothing.

        ``msgs`` are in the order of arrival. By default, `receive` merges one after the other.
        """
        for msg in msgs:
            w = self.receive(w, msg)
        return w


@dataclass(frozen=True)
class PairGossipMethod(GossipMethod):
    """Workers that visit each other in pairs, while their gradients are computed.

    A worker applies its gradient after the visit, to the parameters that result from it. The visited worker handles the
    visit atomically, and its own gradient continues. A worker that leaves cleanly makes a last visit, so that its
    steps since the one before are not lost.
    """

    overlaps: ClassVar[bool] = True
    """Whether a visit takes place while the gradient is computed. If not, it follows the step, and the worker waits."""

    @abstractmethod
    def offer(self, w: Any) -> Message:
        """The message that the visitor, with state ``w``, sends."""

    @abstractmethod
    def meet(self, w: Any, msg: Message) -> tuple[Any, Message]:
        """Handle a visit with the message ``msg``. Return the visited worker's new state, and the reply."""

    @abstractmethod
    def settle(self, w: Any, reply: Message) -> Any:
        """The visitor's state after the ``reply``. Since `offer`, others may have visited it and changed ``w``."""

    def inherit(self, w: Any, gone: Any) -> Any:
        return self.meet(w, self.offer(gone))[0]
