"""Replays a real run in one process, in the order that its trace has recorded, to examine what happened on a cluster.

With a server, that is the order in which it applied the messages. Peers have no common order, so each records its own
operations, and the replay performs an operation as soon as its inputs exist.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from functools import reduce
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from ..auto.choice import Automatic
from ..core.clocked import ClockedMethod, Costs
from ..core.gossip import GossipMethod, PairGossipMethod, PushGossipMethod
from ..core.loops import (
    Ask,
    Begin,
    Collect,
    EndRound,
    Gradient,
    Inbox,
    Loop,
    Node,
    Post,
    Recv,
    Reduce,
    Send,
    StepFits,
    flushing_loop,
    hurried_loop,
    last_messages,
    loop,
    neighbour,
    returning_loop,
    take_back,
)
from ..core.lr import Dial, dial_of, with_lr
from ..core.membership import common_part, founded
from ..core.method import Message, Method, ServerMethod
from ..core.problem import Problem, shapes_of, widened
from ..core.server import NotFinite, ParameterServer
from ..core.tree import leaves, rebuild
from ..methods.added_moves import AddedMoves
from ..methods.added_moves.method import with_plans
from ..storage.migrations.traces import repeated_only_by
from ..trace import Event, Incident, Operations, Trace
from .run import Run


class _ReplayedWorker:
    """A worker in the replay of a run with a server. It runs the method's loop, and keeps its pending request."""

    def __init__(self, method: ServerMethod, worker: int, state: Any, step: int, seed: int) -> None:
        method, self.dial = _with_dial(method)
        self.method = method
        self.node = Node(worker, method, state, step, seed=seed)
        self.loop: Loop = loop(method, self.node)
        self.request: Any = next(self.loop)
        self.reply: Any = None  # to its last `Post`, until the loop has collected it
        self.last_messages: Iterator[Message] | None = None  # once it has begun to send them

    def step(self, g: Tensor, event: Event) -> Message | None:
        """Use the gradient ``g`` [d]. Returns the message that the worker then sends to the server, or None.

        ``event`` is the gradient in the trace. If it has sent bytes in the middle of a period, the worker has left
        there.
        """
        self.node.record_times(event.compute, event.waited)
        request = self.loop.send(g)
        if isinstance(request, Collect):
            request = self.loop.send(None if event.extra.get("overdue") == 1 else self._collected())
        if isinstance(self.method, ClockedMethod):
            if isinstance(request, Gradient) and event.sent > 0:  # its script has asked for the run's model
                self.loop = hurried_loop(self.method, self.node)
                request = next(self.loop)
            if isinstance(request, Collect):  # the reply is there, or the trace would have no message of this step
                request = self.loop.send(self._collected())
        self.request = self.loop.send(None) if isinstance(request, Post) else request
        if isinstance(request, Ask | Post):
            return request.msg
        return self.method.push(self.node.state) if event.sent > 0 else None

    def send_empty(self, is_back: bool) -> Message:
        """The message without steps that a worker sends after a pass, or when it ``is_back`` from standing by."""
        assert isinstance(self.method, ClockedMethod)
        self._use_reply()
        self.last_messages, method, node = None, self.method, self.node
        self.loop = returning_loop(method, node) if is_back else flushing_loop(method, node, True)
        post, self.request = next(self.loop), self.loop.send(None)
        assert isinstance(post, Post)
        return post.msg

    def last_message(self) -> Message:
        """The next message of a worker that leaves or stands by. The trace says how many it has sent."""
        if isinstance(self.method, ClockedMethod):
            self._use_reply()
        self.last_messages = self.last_messages or last_messages(self.method, self.node, free=False)
        return next(self.last_messages)

    def _use_reply(self) -> None:
        if (reply := self._collected()) is not None:
            self.node.state = self.method.arrived(self.node.state, reply)

    def _collected(self) -> Message:
        reply, self.reply = self.reply, None
        return reply

    def take(self, reply: Message) -> None:
        """Handle a reply of the server."""
        if isinstance(self.request, Ask | Collect):
            self.request = self.loop.send(reply)
        else:
            self.reply = reply


def replay(trace: Trace, method: Method, problem: Problem, watch: Callable[[Event], None] | None = None) -> Run:
    """Compute the gradients of ``trace`` again, and apply them in the recorded order.

    ``problem`` must be that of the workers, with gradients that are a function of (x, worker, step). The final
    parameters are those of the recorded run to rounding, on any machine. Raises ``ValueError`` if the trace has only a
    shard of the model, does not fit the method or the problem, or is of a release in which the method had another rule.
    """
    if isinstance(method, Automatic):
        method = _added(trace, method)
    if release := repeated_only_by(trace.header, method.name):
        raise ValueError(
            f"cannot replay this trace: offbeat {release} wrote it, and {method.name} has another rule now; "
            f"replay it with offbeat {release}"
        )
    if trace.header.get("shard", [0, 1])[1] != 1:
        raise ValueError(
            "cannot replay this trace: its server had one shard of the model, and each shard took its own order; "
            "record a run with one server"
        )
    if trace.header.get("dtype") not in ("torch.bfloat16", "torch.float16"):  # else the run had such a state
        problem = widened(problem)
    if not isinstance(method, ServerMethod):
        return _PeerReplay(trace, method, problem, watch).run()
    if isinstance(method, AddedMoves):
        method = with_plans(method, {each.round: each.plan for each in trace.decisions})
    server = ParameterServer.start(method, problem.x0(), shapes=shapes_of(problem))
    method = server.method
    workers: dict[int, _ReplayedWorker] = {}
    steps: dict[int, int] = {}
    replayed, is_near, invites = Trace({**trace.header, "engine": "replay"}), False, False

    def deliver(replies: dict[int, Any]) -> None:
        for worker, reply in replies.items():
            workers[worker].take(reply)

    for entry in trace.entries():
        if isinstance(entry, Event):
            deliver(server.elapse(entry.seconds))
            worker = workers.get(entry.worker)
            if worker is None or not isinstance(worker.request, Gradient):
                raise ValueError(
                    f"the trace does not fit {type(method).__name__}: worker {entry.worker} has a gradient at "
                    f"{entry.seconds:.6g} s, when it is not in the run or waits for a reply"
                )
            g, loss = problem.grad(worker.request.x, entry.worker, entry.step)
            lag = server.lag(entry.worker)
            lr = _lr_of(entry)
            if lr is not None:
                worker.dial.value = lr
            server.set_lr(lr)
            worker.node.count_tokens_of(problem, entry.step)
            msg = worker.step(g, entry)
            steps[entry.worker] = entry.step + 1
            event = entry._replace(loss=float(loss), lag=lag)
            replayed.add(event)
            if msg is not None:
                if (costs := Costs.of(entry.extra)) is not None:
                    server.inform(entry.worker, costs)
                try:
                    deliver(server.visit(entry.worker, msg))
                except NotFinite as wrong:
                    raise ValueError(
                        f"the trace does not fit: worker {entry.worker}, step {entry.step}: {wrong}, and the server "
                        "that recorded it accepted it; give the problem and the method of that run"
                    ) from None
            if watch:
                watch(event)
        elif isinstance(entry, Operations) and entry.operations[0] == ["near"]:
            is_near, invites = True, ["invites"] in entry.operations  # the worker that joins next
        elif isinstance(entry, Operations):
            (name, seconds), worker = entry.operations[0], workers[entry.worker]
            deliver(server.elapse(seconds))
            if name in ("settled", "back"):
                deliver(server.visit(entry.worker, worker.send_empty(is_back=name == "back")))
            else:
                deliver(server.hand_in(entry.worker, worker.last_message()))
        elif isinstance(entry, Incident):
            replayed.note(entry)
            deliver(server.elapse(entry.seconds))
            if entry.what == "joined":
                state, is_near = method.init(server.join(entry.worker, None, is_near, invites)), False
                step, seed = steps.get(entry.worker, 0), int(trace.header.get("seed", 0))
                workers[entry.worker] = _ReplayedWorker(method, entry.worker, state, step, seed)
            elif entry.what in ("left", "crashed"):
                del workers[entry.worker]
                deliver(server.leave(entry.worker))
    x = server.x()
    return Run(x, replayed, replayed[-1].seconds if len(replayed) else 0.0, problem.evaluate(x))


def _added(trace: Trace, method: Automatic) -> Method:
    """The method of an automatic run. Raises ``ValueError`` if the run has changed its method or was rolled back."""
    if trace.header.get("messages") != "server" or trace.rollbacks:
        raise ValueError("cannot replay an automatic run that has changed its method: record one with a --method")
    return method.adding()


def _with_dial[M: Method](method: M) -> tuple[M, Dial]:
    """Return ``method`` with an adjustable learning rate, and the `Dial` that sets it unless it is a schedule."""
    dial = dial_of(method)
    return (method, Dial(math.nan)) if dial is None else (with_lr(method, dial), dial)


def _lr_of(event: Event) -> float | None:
    """The learning rate that the script has set for this gradient, or None."""
    lr = event.extra.get("lr", math.nan)
    return lr if math.isfinite(lr) else None


def _loop_with_step_first(method: PushGossipMethod | PairGossipMethod, node: Node) -> Loop:
    """The loop of these peers in the first release, for its traces. All messages of a step followed its gradient.

    It is also the loop of a `PairGossipMethod` whose visits do not overlap its gradients.
    """
    while True:
        g = yield Gradient(method.params(node.state), True)
        node.state = method.local(node.state, g)
        if isinstance(method, PushGossipMethod):
            for _, msg in (yield Inbox()):
                node.state = method.receive(node.state, msg)
            if (peer := neighbour(method, node)) is not None:
                node.state, msg = method.send(node.state)
                if not (yield Send(peer, msg)):
                    node.state = method.returned(node.state, msg)
        elif (peer := neighbour(method, node)) is not None:
            reply = yield Ask(peer, method.offer(node.state))
            node.state = node.state if reply is None else method.settle(node.state, reply)
        node.step += 1


def _mean_in_order(messages: list[Message]) -> Message:
    """The mean with the bits that real peers get: they add the messages one after the other, and then divide."""
    columns = zip(*map(leaves, messages), strict=True)
    return rebuild(messages[0], [reduce(torch.add, column) / len(messages) for column in columns])


IncarnationKey = tuple[int, int]
"""A worker, and the number of its incarnation."""
MessageKey = tuple[int, int, int]
"""A message: its sender, the sender's incarnation, and its number among the messages of this incarnation."""


class _Incarnation:
    """One stay of a peer in the recorded run, from joining to leaving, with the operations left to replay."""

    def __init__(self) -> None:
        self.operations: deque[list[Any]] = deque()
        # By `Node.gradient`. `Event.step` is another number, which counts over all incarnations of the worker.
        self.events: dict[int, Event] = {}
        self.views: dict[int, tuple[int, ...]] = {}
        self.node: Node | None = None
        self.dial = Dial(math.nan)
        self.loop: Loop
        self.request: Any = None
        self.left = False
        self.place = 0  # of the end of its loop among the entries of the trace

    def view(self, step: int) -> tuple[int, ...]:
        return self.views[step] if step in self.views else self.views[-1]


class _PeerReplay:
    """Replays the recorded `Operations` of peers: those of each peer in order, each when its inputs exist."""

    def __init__(
        self, trace: Trace, method: Method, problem: Problem, watch: Callable[[Event], None] | None = None
    ) -> None:
        self.trace, self.method, self.problem, self.watch = trace, method, problem, watch
        self.replayed = Trace({**trace.header, "engine": "replay"})
        self.incarnations: dict[IncarnationKey, _Incarnation] = {}
        self.messages: dict[MessageKey, Message] = {}
        self.answers: dict[MessageKey, Message] = {}
        self.states: dict[MessageKey, tuple[Any, int]] = {}  # each with the step of the peer that gave it
        self.restarts: dict[int, Any] = {}  # by step: the state with which peers that were late have begun again
        self.means: dict[str, Message] = {}
        steps: defaultdict[int, list[tuple[_Incarnation, int]]] = defaultdict(list)
        events: defaultdict[int, list[Event]] = defaultdict(list)
        for place, entry in enumerate(trace.entries()):
            if isinstance(entry, Operations):
                peer = self.incarnations.setdefault((entry.worker, entry.life), _Incarnation())
                peer.operations.extend(operation for operation in entry.operations if operation != ["done"])
                peer.place = place if ["done"] in entry.operations else peer.place
                steps[entry.worker] += [(peer, arguments[0]) for name, *arguments in entry.operations if name == "step"]
            elif isinstance(entry, Event):
                events[entry.worker].append(entry)
        for worker, taken in steps.items():
            for (peer, step), event in zip(taken, events[worker], strict=False):
                peer.events[step] = event

    def run(self) -> Run:
        """Replay all operations. Raises ``ValueError`` if an input is missing."""
        progress = True
        while progress:
            progress = False
            for incarnation, peer in self.incarnations.items():
                while peer.operations and self._replay_next(incarnation, peer):
                    progress = True
        stuck = {f"worker {w} at {p.operations[0]}" for (w, _), p in self.incarnations.items() if p.operations}
        remaining = [p for p in self.incarnations.values() if p.node is not None and not p.left and not p.operations]
        if stuck or not remaining:
            raise ValueError(f"the trace is not complete: {'; '.join(sorted(stuck)) or 'no worker is left at the end'}")
        last = dict(sorted(self.incarnations))  # the last incarnation of each worker
        remaining = [self.incarnations[key] for key in last.items() if not self.incarnations[key].left]
        x = self._mean(remaining)
        return Run(x, self.replayed, self.trace[-1].seconds if len(self.trace) else 0.0, self.problem.evaluate(x))

    def _replay_next(self, incarnation: IncarnationKey, peer: _Incarnation) -> bool:
        """Replay the next operation of a peer. Returns whether its inputs exist."""
        name, *arguments = peer.operations[0]
        # An operation may query the members of a round. Their list is recorded after it.
        for operation in islice(peer.operations, 1, None):
            if operation[0] != "view":
                break
            peer.views[operation[1]] = tuple(operation[2])
        if name == "view":
            peer.views[arguments[0]] = tuple(arguments[1])
        elif name in ("begin", "born"):
            if name == "born" and tuple(arguments[0]) not in self.states:
                return False
            start = self.states[tuple(arguments[0])] if name == "born" else self._first_state(peer, *arguments)
            if start is None:
                return False
            (state, step), peer.left = start, False
            seed = int(self.trace.header.get("seed", 0))
            method, peer.dial = _with_dial(self.method)
            peer.node = Node(incarnation[0], method, state, step, first_round=step, seed=seed, view=peer.view)
            first = next((name for name, *_ in peer.operations if name in ("step", "took", "went")), "")
            if isinstance(method, PushGossipMethod | PairGossipMethod) and first == "step":
                peer.loop = _loop_with_step_first(method, peer.node)
            else:
                peer.loop = loop(method, peer.node)
            peer.request = next(peer.loop)
        else:
            assert peer.node is not None
            return self._replay_operation(incarnation, peer, peer.node, name, arguments)
        peer.operations.popleft()
        return True

    def _first_state(self, peer: _Incarnation, step: int, common: str = "") -> tuple[Any, int] | None:
        """The state and step of a peer that has got the coordinator's model, and perhaps what peers have in ``common``;
        None if that is not known yet."""
        if peer.left and step not in self.restarts:  # it was left out of a round, and the others have ended since
            if not all(map(self._awaits_start, self.incarnations.values())):
                return None
            if ended := [other for other in self.incarnations.values() if other.node is not None and not other.left]:
                last = max((other.node for other in ended if other.node), key=lambda node: (node.step, -node.id))
                tensors = common_part(self.method, last.state) if common else {}
                self.restarts[step] = founded(self.method, self._mean(ended), tensors)
        if step in self.restarts:
            return self.restarts[step], step
        if step:
            raise ValueError(
                "cannot replay this trace: its run was continued from a saved model, which the trace does not have"
            )
        return self.method.init(self.problem.x0()), 0

    def _awaits_start(self, peer: _Incarnation) -> bool:
        """Whether a peer has nothing to do before the run begins again."""
        if not peer.operations:
            return True
        name, *arguments = peer.operations[0]
        return peer.left if name == "begin" else name == "born" and tuple(arguments[0]) not in self.states

    def _mean(self, peers: list[_Incarnation]) -> Tensor:
        """The mean [d] of the peers' models, which the coordinator added in the order in which their loops ended."""
        nodes = [peer.node for peer in sorted(peers, key=lambda peer: peer.place) if peer.node is not None]
        mean: Tensor = _mean_in_order([self.method.params(node.state) for node in nodes])
        return mean

    def _replay_operation(
        self, incarnation: IncarnationKey, peer: _Incarnation, node: Node, name: str, arguments: list[Any]
    ) -> bool:
        current, request = peer.operations[0], peer.request
        answer: Any = None
        continues = True
        if isinstance(request, StepFits) and name in ("step", "ended"):
            request = peer.request = peer.loop.send(name == "step")
        if name == "step":
            assert isinstance(request, Gradient)
            g, loss = self.problem.grad(request.x, incarnation[0], arguments[0])
            if (event := peer.events.get(arguments[0])) is not None:
                if (lr := _lr_of(event)) is not None:
                    peer.dial.value = lr
                self.replayed.add(event._replace(loss=float(loss)))
                if self.watch:
                    self.watch(event)
            answer = g
        elif name == "went":
            assert isinstance(request, Begin)
        elif name == "ended":
            assert isinstance(request, EndRound)
            answer = tuple(arguments[0])
        elif name == "sent":
            assert isinstance(request, Send)
            answer = arguments[1]
        elif name == "asked":
            assert isinstance(request, Ask)
            message_key = (*incarnation, arguments[0])
            if arguments[1] and message_key not in self.answers:
                return False
            answer = self.answers[message_key] if arguments[1] else None
        elif name == "took":
            keys: list[MessageKey] = [tuple(message_key) for message_key in arguments[0]]
            if any(key not in self.messages for key in keys):
                return False
            pairs = [(key[0], self.messages[key]) for key in keys]
            assert isinstance(request, Inbox | Recv)
            answer = (
                pairs
                if isinstance(request, Inbox)
                else {s: dict(pairs)[s] for s in request.sources if s in dict(pairs)}
            )
        elif name == "averaged":
            group, ranks = arguments
            if group not in self.means:
                members = [
                    peer
                    for (worker, _), peer in sorted(self.incarnations.items())
                    if worker in ranks and self._is_at_average(peer, group)
                ]
                if len(members) < len(ranks):
                    return False
                self.means[group] = _mean_in_order([member.request.msg for member in members])
            assert isinstance(request, Reduce)
            answer = self.means[group]
        else:
            continues = False
            if name in ("met", "heir"):
                message_key = tuple(arguments[0])
                source = self.messages if name == "met" else self.states
                if message_key not in source:
                    return False
                if name == "met":
                    assert isinstance(self.method, PairGossipMethod)
                    node.state, self.answers[message_key] = self.method.meet(node.state, self.messages[message_key])
                else:
                    assert isinstance(self.method, GossipMethod)
                    node.state = self.method.inherit(node.state, self.states[message_key][0])
            elif name == "welcomed":
                node.state, state = self.method.welcome(node.state)
                self.states[(*incarnation, arguments[0])] = state, node.step
            elif name in ("left", "kept"):
                if any(tuple(key) not in self.messages for key in arguments[0]):
                    return False
                for key in arguments[0]:
                    take_back(node, self.messages[tuple(key)])
                if name == "left":
                    self.states[(*incarnation, arguments[1])] = node.state, node.step
                    peer.left = True
            elif name == "left out":
                peer.left = True
            elif name == "moved":
                raise ValueError(
                    f"the script of worker {incarnation[0]} has set its parameters by itself in step {node.step}: the "
                    "trace does not contain them, so it cannot be replayed"
                )
            else:
                raise ValueError(f"the trace has an operation {name!r} that this version does not know")
        if continues:
            peer.request = peer.loop.send(answer)
            if isinstance(peer.request, Send | Ask):  # others may receive it before this peer continues
                number = next(
                    (
                        operation[1]
                        for operation in peer.operations
                        if operation[0] in ("sent", "asked") and operation is not current
                    ),
                    None,
                )
                if number is not None:
                    self.messages[(*incarnation, number)] = peer.request.msg
        peer.operations.popleft()
        return True

    def _is_at_average(self, peer: _Incarnation, group: str) -> bool:
        """Whether the next operation of a peer is an average with this group."""
        return bool(peer.operations) and peer.operations[0][0] == "averaged" and peer.operations[0][1] == group
