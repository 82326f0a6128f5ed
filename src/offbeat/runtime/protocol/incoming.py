"""The part of `peer.PeerMachine` that answers frames of other peers, at once, whatever the peer itself is doing."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.gossip import GossipMethod, PairGossipMethod, PushGossipMethod, RoundGossipMethod
from ...core.loops import take_back
from ...core.method import Message, Method
from ...core.periodic import OuterMethod, PeriodicMethod
from ...core.tree import finite
from ...kernels import blocks
from ...kernels.vector import Vector, is_large
from . import frames as f
from .delivery import Delivery, PendingFrame
from .events import Effect, Link, Received, Store, Transmit
from .form import Form
from .parcel import Payload, max_whole
from .reduce import Reducer

MAX_INBOX = 4
"""Pushed messages of one peer that may wait to be used. Further ones are declined and return to their sender."""
MAX_EARLY = 64
"""Frames of one connection that may wait for the `PeerList` or `Donor` that they depend on."""


class Forms(NamedTuple):
    """The forms of a method's messages, of the answers to visits, and of a peer's whole state."""

    message: Form
    answer: Form
    state: Form
    average: int
    """The most bytes that are averaged at once."""

    @classmethod
    def of(cls, method: Method, x: Tensor) -> Forms:
        """The forms for a method and a model like ``x`` [d]."""
        x = Vector.full(len(x), 0.0, x.dtype) if is_large(len(x)) else torch.zeros(len(x), dtype=x.dtype)
        inner, state = method, method.init(x)
        w, average = state, 0
        while isinstance(inner, PeriodicMethod):
            contribution = inner.contribute(w)
            average = max(average, 0 if contribution is None else Form.of(contribution).bytes)
            if not isinstance(inner, OuterMethod):
                break
            inner, w = inner.inner, w.inner
        message: Message = ()
        answer: Message = ()
        if isinstance(inner, RoundGossipMethod):
            message = inner.send(w, {1: 0.5}, 0.5)[1][1]
        elif isinstance(inner, PushGossipMethod):
            message = inner.send(w)[1]
        elif isinstance(inner, PairGossipMethod):
            message = inner.offer(w)
            answer = inner.meet(w, message)[1]
        return cls(Form.of(message), Form.of(answer), Form.of(state), average)


class InboxEntry(NamedTuple):
    """A message that has arrived and is not used yet."""

    key: tuple[int, int, int]  # the sender's worker number and incarnation, and the frame's number
    round: int | None
    message: Message


class IncomingMessages:
    """Handles frames of other peers. ``method`` is the run's method, ``x0`` [d] a model like the run's."""

    reducer: Reducer

    def __init__(self, welcome: f.Welcome, method: Method, x0: Tensor) -> None:
        self.worker, self.incarnation, self.method = welcome.worker, welcome.incarnation, method
        self.device = None if isinstance(x0, Vector) else x0.device  # of the state; None: it is in blocks
        self.forms = Forms.of(method, x0)
        self.has_rounds = not isinstance(method, PushGossipMethod | PairGossipMethod)
        self.closing = False  # whether it is leaving, and so declines further messages
        self._effects: list[Effect] = []
        memory = max(self.forms.message.bytes, self.forms.answer.bytes, self.forms.state.bytes, 8)
        places = 2
        if memory > max_whole():  # then only the parts of averages use it: single blocks, several at a time
            memory, places = blocks.BLOCK * x0.element_size(), 8
        memory = 0 if welcome.transport == "tcp" else memory
        self.delivery = Delivery(self.worker, self.incarnation, self._effects.append, memory, welcome.timeout, places)
        self.node: Any = None
        self.first_state: tuple[Any, int] | None = None  # its first state, and the round in which it begins
        self.donor: tuple[int, int] | None = None  # the peer that sends that state: worker and incarnation
        self.donor_lost = False  # whether the donor has left, and the coordinator has not named another one
        self.inbox: list[InboxEntry] = []
        self.early: list[Received] = []  # frames that arrived before the `PeerList` or `Donor` that they depend on
        self.report = f.Progress()
        self.operations: list[list[Any]] = []
        self._visit_answer: Any = None  # to its own visit: the number, and the answer; None: declined
        self._inherited: Any = None  # whether another peer has accepted its state; None: not answered yet

    def _payload_size(self, frame: f.Frame, length: int) -> int:
        """The bytes of payload that are due with a peer's frame; -1: peers do not send it with this method.

        ``length`` is what the frame announces. Parts of averages may have any length up to a limit.
        """
        visits = isinstance(self.method, PairGossipMethod)
        match frame:
            case f.PeerMessage() if not visits:
                return self.forms.message.bytes or -1
            case f.PeerVisit() if visits:
                return self.forms.message.bytes
            case f.Answer() if visits:
                return self.forms.answer.bytes
            case f.FirstState():
                return self.forms.state.bytes
            case f.Inherit() if isinstance(self.method, GossipMethod):
                return self.forms.state.bytes
            case f.AveragePart() | f.Mean():
                return min(length, self.forms.average)
            case f.Accepted() | f.Declined() | f.AskMean() | f.PartsLost() | f.Settled():
                return 0
        return -1

    def _on_peer_frame(self, received: Received) -> None:
        """Handle a frame of another peer. A frame that depends on a later `PeerList` or `Donor` is kept in `early`."""
        link, frame, payload = received.link, received.frame, received.payload
        sender = self.delivery.identities[link]
        assert sender is not None
        remote = self.delivery.alive.get(sender[0])
        ready = remote is not None and remote.info.incarnation >= sender[1]
        if isinstance(frame, f.FirstState):
            ready = ready and (self.first_state is not None or self.donor is not None)
        elif isinstance(frame, f.Inherit | f.PeerVisit):
            # a newcomer that has lost its donor declines at once: the sender waits for that, and may be its next donor
            ready = ready and (self.node is not None or self.donor_lost)
        if isinstance(frame, f.PeerMessage | f.FirstState | f.Inherit | f.PeerVisit):
            # in order, because a number below the last one is taken for a repetition
            ready = ready and all(self.delivery.identities.get(other.link) != sender for other in self.early)
        if not ready:
            if sum(other.link is link for other in self.early) >= MAX_EARLY:
                raise f.Corrupt(f"worker {sender[0]} sends too much before the coordinator has listed it")
            self.early.append(received)
            return
        assert remote is not None
        if remote.identity != sender:
            return  # from an incarnation that has ended
        match frame:
            case f.AveragePart():
                assert isinstance(payload, Tensor)
                self.reducer.on_part(sender[0], frame, payload)
            case f.PartsLost():
                self.reducer.dissolve(sender[0])
            case f.AskMean():
                answer, mean = self.reducer.answer(frame)
                self.delivery.sent += 0 if mean is None else mean.numel()
                self._effects.append(Transmit(link, answer, mean))
            case f.Accepted(number):
                pending = self.delivery.pop_pending(sender, number)
                if pending is not None and isinstance(pending.frame, f.Inherit):
                    self._inherited = True
            case f.Declined(number):
                pending = self.delivery.pop_pending(sender, number)
                if pending is not None:
                    self._take_back(pending, frame)
            case f.Answer(number):
                if number in remote.pending:
                    self._visit_answer = number, self.forms.answer.unpack(payload, self.device)
                    del remote.pending[number]
                if self.forms.answer.is_large:
                    self._effects.append(Transmit(link, f.Settled(number)))
            case f.Settled(number):
                if remote.answer is not None and remote.answer[0] == number:
                    remote.answer = None
                    self._effects.append(Store(self.node.state))  # else it would refer to the answers of all visits
            case f.Mean(number):
                if number in remote.pending:
                    self.reducer.on_mean(frame, payload)
                    del remote.pending[number]
            case _:
                self._on_numbered_frame(link, sender, remote, frame, payload)

    def _on_numbered_frame(
        self, link: Link, sender: tuple[int, int], remote: Any, frame: Any, payload: Payload
    ) -> None:
        """Accept, decline or answer a frame. If it was sent again, only repeat the answer."""
        number = frame.number
        key = (*sender, number)
        if number <= remote.last_received:
            answer: f.Frame = f.Declined(number) if number in remote.declined else f.Accepted(number)
            if isinstance(frame, f.PeerVisit) and remote.answer is not None and remote.answer[0] == number:
                self.delivery.sent += self.forms.answer.bytes
                self._effects.append(Transmit(link, f.Answer(number), remote.answer[1]))
            else:
                self._effects.append(Transmit(link, answer))
            return
        form = self.forms.state if isinstance(frame, f.FirstState | f.Inherit) else self.forms.message
        message = form.unpack(payload, self.device)
        if not finite(message):
            raise f.Corrupt(f"worker {sender[0]} sent numbers that are not finite")
        answer = f.Accepted(number)
        match frame:
            case f.FirstState(_, step):
                if self.first_state is not None or sender != self.donor:  # it has another state, or another donor
                    answer = f.Declined(number)
                else:
                    self.first_state = message, step
                    self._log_operation("born", key)
            case f.Inherit() if self.node is not None and not self.closing:
                assert isinstance(self.method, GossipMethod)
                self.node.state = self.method.inherit(self.node.state, message)
                self._log_operation("heir", key)
            case f.PeerMessage(_, round) if not (self.closing or self._inbox_full(sender)):
                self.inbox.append(InboxEntry(key, round, message))
            case f.PeerVisit() if self.node is not None and not self.closing:
                assert isinstance(self.method, PairGossipMethod)
                self.node.state, reply = self.method.meet(self.node.state, message)
                self._log_operation("met", key)
                remote.last_received, remote.answer = number, (number, self.forms.answer.pack(reply, reusable=True))
                self.delivery.sent += self.forms.answer.bytes
                self._effects.append(Transmit(link, f.Answer(number), remote.answer[1]))
                return
            case _:
                answer = f.Declined(number)
        remote.last_received = number
        if isinstance(answer, f.Declined):
            remote.declined.append(number)
        self._effects.append(Transmit(link, answer))

    def _inbox_full(self, sender: tuple[int, int]) -> bool:
        """Whether the inbox has `MAX_INBOX` pushed messages of a peer."""
        return not self.has_rounds and sum(entry.key[:2] == sender for entry in self.inbox) >= MAX_INBOX

    def _retry_early(self) -> None:
        """Handle the frames in `early` again, after a `PeerList`, a `Donor` or the first state."""
        early, self.early = self.early, []
        for received in early:
            self._on_peer_frame(received)

    def _take_back(self, pending: PendingFrame, declined: f.Declined | None = None) -> None:
        """Handle a frame that its receiver will not take, and restore what this peer gave away with it."""
        frame, key = pending.frame, [self.worker, self.incarnation, pending.frame.number]
        match frame:
            case f.PeerMessage():
                take_back(self.node, pending.message)
                self._log_operation("kept", [key])
            case f.FirstState() if pending.message is not None:
                assert isinstance(self.method, GossipMethod)
                self.node.state = self.method.inherit(self.node.state, pending.message)
                self._log_operation("heir", key)
            case f.Inherit():
                self._inherited = False
            case f.PeerVisit():
                self._visit_answer = frame.number, None
            case f.AskMean() if declined is not None:
                self.reducer.holder_answer = declined

    def _absorb(self, entries: list[InboxEntry]) -> None:
        """Remove messages from the inbox, and add to the state what must not be lost with them."""
        self.inbox = [entry for entry in self.inbox if entry not in entries]
        for entry in entries:
            take_back(self.node, entry.message)
        self._log_operation("kept", [entry.key for entry in entries])

    def _next_number(self) -> int:
        self.delivery.number += 1
        return self.delivery.number

    def _deliver(self, to: int, frame: Any, form: Form, msg: Message, returnable: Any = None) -> None:
        """Send ``msg`` as the payload of a numbered frame.

        If the frame is not taken, ``returnable`` returns to this peer's state; for a `PeerMessage`, ``msg`` does.
        """
        payload = form.pack(msg, reusable=True)
        self.delivery.send(to, frame, payload, msg if isinstance(frame, f.PeerMessage) else returnable)

    def _log_operation(self, *operation: Any) -> None:
        """Record an operation for a replay: see `simulator.replay`."""
        self.operations.append(list(operation))
