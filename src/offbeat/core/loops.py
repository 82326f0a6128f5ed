"""The training loop of a worker, for each kind of method. A loop calls the method's handlers, and yields requests.

A loop is a generator, and does no work itself. An *engine* (the simulator, the replay of a trace, or the processes of a
real run) answers each request, such as `Gradient` or `Ask`, and does not depend on the method. `loop` picks the loop
for a method. For DANA it is `_server_loop`.

An engine never runs two handlers of one node at the same time. Between a request and its answer, other nodes may change
a node's state. A loop therefore reads the state after the answer. While a loop waits for a gradient, none of its
variables refers to an earlier gradient or message, whose memory is then free.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import singledispatch
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from .clocked import ClockedMethod
from .gossip import GossipMethod, PairGossipMethod, PushGossipMethod, RoundGossipMethod
from .method import Local, Message, Method, ServerMethod
from .periodic import OuterMethod, PeriodicMethod, is_timed
from .problem import Problem
from .seeds import derive
from .topology import Members

SERVER = -1
"""The number of the server. Workers have the numbers 0, 1, 2, ..."""


class Gradient(NamedTuple):
    """Compute a minibatch gradient at ``x`` [d]. Answer: the gradient [d]. A run ends only here or at `Begin`."""

    x: Tensor
    free: bool = True
    """Whether all earlier gradients have been sent or applied, so that nothing is lost if the worker leaves here."""


class Begin(NamedTuple):
    """Start a minibatch gradient at ``x`` [d], and continue. Answer: None.

    The next `Gradient`, at the same ``x``, waits for the result. Requests in between are answered while the gradient is
    computed. A run can end here too.
    """

    x: Tensor
    free: bool = True
    """See `Gradient.free`."""


class Ask(NamedTuple):
    """Send ``msg`` to node ``to``, which handles it atomically. Answer: the reply, or None if ``to`` is dead."""

    to: int
    msg: Message


class Post(NamedTuple):
    """Like `Ask`, but continue without the reply, which the next `Collect` gets. Answer: None."""

    to: int
    msg: Message


class Collect(NamedTuple):
    """Get the reply to the last `Post`. Answer: that reply; None if it has not arrived, and the loop does not wait."""

    wait: bool = True


class Send(NamedTuple):
    """Send ``msg`` to node ``to``, and continue. Answer: False if ``to`` is known to be dead, else True."""

    to: int
    msg: Message
    round: int | None = None
    """The round that the message belongs to; None if the method has no rounds."""


class Recv(NamedTuple):
    """Wait for a message of ``round`` (None: any) from each of ``sources``. Answer: ``{source: message}``.

    The answer leaves out the sources that can no longer send such a message, because they are dead or have joined again
    in a later round.
    """

    sources: tuple[int, ...]
    round: int | None = None


class Inbox(NamedTuple):
    """Take all messages that have arrived, without waiting. Answer: a list of ``(source, message)``, oldest first."""


class Reduce(NamedTuple):
    """Wait until all living ``members`` have made this request for ``round``. Answer: the mean of their messages."""

    msg: Message
    members: Members
    round: int | None = None


class StepFits(NamedTuple):
    """Ask, after each step of a timed round, whether another step fits into the round. Answer: True or False."""


class EndRound(NamedTuple):
    """Wait until all members have ended their steps of a timed round, or are late. Answer: those in time.

    A worker that is late gets no answer. The engine ends its loop, and lets it begin a later round as a newcomer.
    """


Request = Gradient | Begin | Ask | Post | Collect | Send | Recv | Inbox | Reduce | StepFits | EndRound
Loop = Generator[Request, Any]


@dataclass
class Node:
    """One worker, as far as its loop is concerned: its method, state and step count. The loop and the engine share
    it."""

    id: int
    method: Method
    state: Any = None
    step: int = 0
    """The number of steps that the worker has completed, with their messages. It is the number of its present round.
    A timed round counts as one step."""
    first_round: int = 0
    """The round with which the worker began."""
    seed: int = 0
    """The seed for drawing random neighbours, the same for all nodes of a run."""
    view: Callable[[int], Members] = lambda step: (0,)
    """Returns the members of a round, in ascending order. The engine sets it, and gives all nodes the same answer."""
    due: tuple[int, Mapping[int, float]] | None = None
    """The round whose messages the node has yet to receive and merge, and their weights by sender; None: no round."""
    surplus: int = 0
    """The difference between `gradient` and `step`. It is 0 unless rounds are timed."""

    @property
    def gradient(self) -> int:
        """The number of the worker's next gradient."""
        return self.step + self.surplus

    def count(self, tokens: float) -> bool:
        """Tell the method the ``tokens`` of the gradient that the loop gets next. Returns whether the method uses
        them."""
        state = self.method.counted(self.state, tokens) if isinstance(self.method, ServerMethod) else None
        if state is not None:
            self.state = state
        return state is not None

    def record_times(self, computed: float, waited: float) -> None:
        """Tell a `ClockedMethod` the seconds spent on the gradient that the loop gets next, and on the wait before
        it."""
        if isinstance(self.method, ClockedMethod):
            self.state = self.method.spent(self.state, computed, waited)

    def count_tokens_of(self, problem: Problem, step: int) -> None:
        """`count` the tokens of this worker's minibatch number ``step``, if ``problem`` tells them."""
        if hasattr(problem, "tokens"):
            self.count(problem.tokens(self.id, step))


@singledispatch
def loop(method: Method, node: Node) -> Loop:
    """The endless loop of one worker. ``node.state`` must be set before it starts."""
    raise TypeError(f"{type(method).__name__} has no loop: derive it from a kind such as ServerMethod or Local")


@loop.register
def _local_loop(method: Local, node: Node) -> Loop:
    """Take steps, and send no messages."""
    while True:
        yield from _step(method, node)
        node.step += 1


@loop.register
def _server_loop(method: ServerMethod, node: Node) -> Loop:
    """Compute the gradients of a period, send the server a message, and take its reply.

    A `ServerMethod.late` method does not wait for the reply, but collects it during the next period.
    """
    under_way = False
    while True:
        steps = method.length(node.state)
        for k in range(steps + 1):
            if under_way and k == min(method.late, steps):
                yield from _collect(method, node)
            if k < steps:
                yield from _step(method, node, k == 0)
                node.step += 1
        under_way = method.late > 0
        msg = method.push(node.state)
        reply = yield (Post if under_way else Ask)(SERVER, msg)
        node.state = method.pull_after(node.state, msg, reply)
        del msg, reply


def _collect(method: ServerMethod, node: Node) -> Loop:
    """Use the reply that is due. Until it arrives, take up to ``method.overtime`` further steps, and then wait."""
    end = node.step + method.overtime
    while (reply := (yield Collect(wait=node.step == end))) is None:
        yield from _step(method, node, free=False)
        node.step += 1
    node.state = method.arrived(node.state, reply)


@loop.register
def _clocked_loop(method: ClockedMethod, node: Node) -> Loop:
    """Do whatever `ClockedMethod.action` says: take a step, send the update, or look or wait for the reply."""
    while True:
        action = method.action(node.state)
        if action == "push":
            msg = method.push(node.state)
            yield Post(SERVER, msg)
            node.state = method.pull_after(node.state, msg, None)
            del msg
            continue
        if action != "wait":
            yield from _step(method, node, method.is_sent(node.state))
            node.step += 1
        if action != "step" and (reply := (yield Collect(wait=action == "wait"))) is not None:
            node.state = method.arrived(node.state, reply)
            del reply


def hurried_loop(method: ClockedMethod, node: Node) -> Loop:
    """Return a loop that ends the worker's round before its next step. It replaces a loop that waits for a gradient."""
    node.state = method.hurried(node.state)
    return loop(method, node)


def flushing_loop(method: ClockedMethod, node: Node, is_read: bool) -> Loop:
    """Return a loop that first exchanges what compression has held back, if `ClockedMethod.flushing` says so.

    It replaces a `hurried_loop` that waits for a gradient.
    """
    node.state = method.flushing(node.state, is_read)
    return loop(method, node)


def returning_loop(method: ClockedMethod, node: Node) -> Loop:
    """Return a new loop for a worker that has stood by and takes part again: see `ClockedMethod.returning`."""
    node.state = method.returning(node.state)
    return loop(method, node)


def last_messages(method: ServerMethod, node: Node, free: bool) -> Iterator[Message]:
    """Yield the messages that a leaving worker sends if its method `hands_in`. For ``free`` see `Gradient.free`."""
    if isinstance(method, ClockedMethod):
        while not method.is_flushed(node.state):
            yield _last_message(method, node)
    else:
        for _ in range(method.fragments - free):  # no step has followed the message of the last one
            yield _last_message(method, node)


def unsent_messages(method: ServerMethod, node: Node, free: bool, hands_in: bool) -> Iterable[Message]:
    """Return all that a leaving worker still has to send.

    These are its `last_messages` if it ``hands_in``. Otherwise it is its unfinished period, unless it is ``free``.
    """
    if hands_in:
        return last_messages(method, node, free)
    return () if free else (method.push(node.state),)


def _last_message(method: ServerMethod, node: Node) -> Message:
    """Make one message that gets no reply, and advance the node's state past it."""
    node.state = method.parting(node.state)
    msg = method.push(node.state)
    node.state = method.pull_after(node.state, msg, None)  # now, so that the old state is freed while it is sent
    return msg


@loop.register
def _push_loop(method: PushGossipMethod, node: Node) -> Loop:
    """In each step, merge the messages that have arrived, apply a gradient, and send to a neighbour if one is due."""
    while True:
        yield from _take_inbox(method, node)
        yield from _step(method, node)
        yield from _push(method, node)
        node.step += 1


def _take_inbox(method: PushGossipMethod, node: Node) -> Loop:
    """Merge all messages that have arrived into the node's state."""
    arrived = yield Inbox()
    node.state = method.receive_all(node.state, [msg for _, msg in arrived])


def _push(method: PushGossipMethod, node: Node) -> Loop:
    """Send a message to this step's neighbour, if there is one. The sender takes it back if the neighbour is dead."""
    peer = neighbour(method, node)
    if peer is not None:
        node.state, msg = method.send(node.state)
        if not (yield Send(peer, msg)):
            node.state = method.returned(node.state, msg)


@loop.register
def _pair_loop(method: PairGossipMethod, node: Node) -> Loop:
    """In each step, apply a gradient and visit a neighbour: during the gradient if the method `overlaps`, else after
    it."""
    while True:
        if method.overlaps:
            yield from _step_with_visit(method, node)
        else:
            yield from _step(method, node)
            yield from _visit(method, node)
        node.step += 1


def _step_with_visit(method: PairGossipMethod, node: Node) -> Loop:
    """Start a gradient, visit a neighbour while it is computed, and then apply it."""
    x = method.params(node.state)
    yield Begin(x)
    yield from _visit(method, node)
    g = yield Gradient(x, free=False)
    node.state = method.local(node.state, g)  # visits may have moved the state away from x


def _visit(method: PairGossipMethod, node: Node) -> Loop:
    """Exchange a message and its reply with this step's neighbour, if there is one and it is alive."""
    peer = neighbour(method, node)
    if peer is not None:
        reply = yield Ask(peer, method.offer(node.state))
        if reply is not None:
            node.state = method.settle(node.state, reply)


@loop.register(RoundGossipMethod)
@loop.register(PeriodicMethod)
def _round_loop(method: RoundGossipMethod | PeriodicMethod, node: Node) -> Loop:
    """Run one round after the other, for methods whose workers wait for each other."""
    while True:
        yield from _timed_round(method, node) if is_timed(method) else _step_or_period(method, node, node)


class HasState(Protocol):
    """An object with a method's state: a `Node`, or an `_InnerState` for the inner method of an `OuterMethod`."""

    state: Any


class _InnerState:
    """Reads and writes the state of an inner method, which is the field ``inner`` of the outer method's state."""

    def __init__(self, outer: HasState) -> None:
        self._outer = outer

    @property
    def state(self) -> Any:
        return self._outer.state.inner

    @state.setter
    def state(self, value: Any) -> None:
        self._outer.state = self._outer.state._replace(inner=value)


def _step(method: Method, holder: HasState, free: bool = True) -> Loop:
    """Compute one gradient and pass it to `Method.local`."""
    g = yield Gradient(method.params(holder.state), free)
    holder.state = method.local(holder.state, g)


def _step_or_period(method: Method, holder: HasState, node: Node, free: bool = True) -> Loop:
    """Run one step of a method with rounds, including its messages. For an `OuterMethod`, run one period."""
    if isinstance(method, OuterMethod):
        inner_holder = _InnerState(holder)
        for k in range(method.length(node.step)):
            yield from _step_or_period(method.inner, inner_holder, node, free and k == 0)
        if isinstance(method.inner, RoundGossipMethod):
            yield from _merge_due(method.inner, inner_holder, node)
    else:
        yield from _step(method, holder, free)
        if isinstance(method, RoundGossipMethod) and method.exchanges(node.step, 0.0):
            yield from _exchange(method, holder, node)
        node.step += 1
    if isinstance(method, PeriodicMethod):
        yield from _average(method, holder, node, lambda: node.view(node.step - 1))


def _timed_round(method: Method, node: Node) -> Loop:
    """Run one timed round: the steps that fit, and the average of the peers that are in time."""
    assert isinstance(method, OuterMethod)
    inner_holder, free = _InnerState(node), True
    while free or (yield StepFits()):
        yield from _step(method.inner, inner_holder, free)
        node.surplus, free = node.surplus + 1, False
    members = yield EndRound()
    node.step, node.surplus = node.step + 1, node.surplus - 1
    yield from _average(method, node, node, lambda: members)


def _average(method: PeriodicMethod, holder: HasState, node: Node, members: Callable[[], Members]) -> Loop:
    """End a period with an average. ``members`` is called only if there is something to average."""
    mean = method.contribute(holder.state)
    if mean is not None:
        mean = yield Reduce(mean, method.group(node.id, members()), node.step)
    holder.state = method.absorb(holder.state, mean)


def _exchange(method: RoundGossipMethod, holder: HasState, node: Node) -> Loop:
    """Send messages to this round's neighbours, and merge theirs, or last round's if the method `overlaps`."""
    if method.overlaps:
        yield from _merge_due(method, holder, node)
    round = method.topology.round(node.view(node.step), node.step // method.period, node.seed)
    out = dict(round.out[node.id])
    keep = out.pop(node.id)
    holder.state, messages = method.send(holder.state, out, keep)
    for peer, msg in messages.items():
        if not (yield Send(peer, msg, node.step)):
            holder.state = method.returned(holder.state, msg)
    node.due = node.step, round.into[node.id]
    if not method.overlaps:
        yield from _merge_due(method, holder, node)


def _merge_due(method: RoundGossipMethod, holder: HasState, node: Node) -> Loop:
    """Wait for the messages of the round `Node.due`, and merge them."""
    if node.due is None:
        return
    round, into = node.due[0], dict(node.due[1])
    own, node.due = into.pop(node.id), None
    inbox = yield Recv(tuple(into), round)
    holder.state = method.merge(holder.state, inbox, into, own)


def messages(method: Method) -> str:
    """Tell how the workers of ``method`` communicate between averages: ``server``, ``gossip`` or ``reduce``."""
    while isinstance(method, OuterMethod):
        method = method.inner
    return "server" if isinstance(method, ServerMethod) else "gossip" if isinstance(method, GossipMethod) else "reduce"


def take_back(node: Node, msg: Message) -> None:
    """Let ``node`` take back a message that it has sent, but that was not delivered (`GossipMethod.returned`)."""
    holder: HasState = node
    method = node.method
    while isinstance(method, OuterMethod):
        holder, method = _InnerState(holder), method.inner
    if isinstance(method, GossipMethod):
        holder.state = method.returned(holder.state, msg)


def neighbour(method: PushGossipMethod | PairGossipMethod, node: Node) -> int | None:
    """The neighbour with which the node exchanges a message in this step, or None."""
    draw = derive(node.seed, node.id, node.step, 1) / (1 << 63)
    if not method.exchanges(node.step, draw):
        return None
    return method.topology.peer(node.id, node.view(node.step), node.step, node.seed)
