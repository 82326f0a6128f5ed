"""The state that a simulation keeps for each worker, and for its gradients and messages."""

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from torch import Tensor

from ..core.clocked import Costs
from ..core.loops import Loop, Node, Request
from ..core.method import Message
from ..core.periodic import StepTimes
from .gradients import GradientResult, PendingGradient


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
