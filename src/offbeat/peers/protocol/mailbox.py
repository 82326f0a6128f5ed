"""Gossip between peers: sends this peer's messages to others, and answers theirs at once, whatever it is doing."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..._base.formats import Corrupt
from ...core.gossip import GossipMethod, PairGossipMethod, PushGossipMethod, RoundGossipMethod
from ...core.loops import Node, take_back
from ...core.method import Message, Method
from ...core.periodic import OuterMethod, PeriodicMethod
from ...core.tree import finite
from ...kernels.vector import Vector, is_large
from ...runtime.protocol.lockstep import Lockstep
from ...runtime.protocol.wire import frames as f
from ...runtime.protocol.wire.events import Effect, Link, Received, Steps, Store, Transmit
from ...runtime.protocol.wire.form import MAX_FRAMING, MAX_SLOTS, Form
from ...tensors.parcel import Payload
from .delivery import Delivery, Identity, PendingFrame, RemotePeer
from .reduce import Reducer

Offer = f.PeerMessage | f.FirstState | f.Inherit | f.PeerVisit
"""The frames that a peer accepts, declines or answers, once each."""
MAX_INBOX = 4
"""Pushed messages of one peer that may wait to be used. Further ones are declined and return to their sender."""
MAX_EARLY = 64
"""Frames of one connection that may wait for the `PeerList` or `Donor` that they depend on."""


class Forms(NamedTuple):
    """The shapes and dtypes of what peers send: a method's messages, answers to visits, and a whole state."""

    message: Form
    answer: Form
    state: Form
    average: int
    """The most bytes that are averaged at once."""

    @classmethod
    def of(cls, method: Method, x: Tensor, lockstep: Lockstep | None = None) -> Forms:
        """The forms for a method and a model like ``x`` [d]."""
        x = Vector.full(len(x), 0.0, x.dtype) if is_large(len(x)) else torch.zeros(len(x), dtype=x.dtype)
        inner, state = method, method.init(x)
        w, average = state, 0
        while isinstance(inner, PeriodicMethod):
            contribution = inner.contribute(w)
            if lockstep is not None:
                contribution = contribution, lockstep.settings(x)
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

    def of_first_state(self, frame: f.FirstState) -> Form:
        """The form of the frame's payload: the method's state, and the bytes of the optimizer's if there are any."""
        extra = [torch.empty(frame.optimizer, dtype=torch.uint8, device="meta")] if frame.optimizer else []
        return Form((self.state.like, *extra))


class InboxEntry(NamedTuple):
    """A message that has arrived and is not used yet."""

    key: tuple[int, int, int]  # the sender's worker number and incarnation, and the frame's number
    round: int | None
    message: Message


class Mailbox:
    """Sends and receives the messages, visits and states that pass between one incarnation of a peer and the others.

    A *visit* is a message whose sender waits for an answer. ``device`` is that of the peer's state; None: it is in
    blocks. ``emit`` takes effects, and ``log_operation`` records what a replay must know.
    """

    def __init__(
        self,
        welcome: f.Welcome,
        method: Method,
        forms: Forms,
        device: torch.device | None,
        delivery: Delivery,
        reducer: Reducer,
        emit: Callable[[Effect], None],
        log_operation: Callable[..., None],
    ) -> None:
        self.worker, self.incarnation, self.method = welcome.worker, welcome.incarnation, method
        self.forms, self.device, self.delivery, self.reducer = forms, device, delivery, reducer
        self._emit, self._log_operation = emit, log_operation
        self.has_rounds = not isinstance(method, PushGossipMethod | PairGossipMethod)
        self.closing = False  # whether the peer is leaving, and so declines further messages
        self.is_heir = True  # whether it takes the states of peers that leave; one that is about to stop does not
        self.node: Node  # once it `has_begun`
        self.has_begun = False
        self.first_state: tuple[Any, int] | None = None  # the method's first state, and the round in which it begins
        self.optimizer_state: Tensor | None = None  # the `Lockstep.state` that has come with it
        self.donor: Identity | None = None  # the peer that sends that state: worker and incarnation
        self.donor_lost = False  # whether the donor has left, and the coordinator has not named another one
        self.inbox: list[InboxEntry] = []
        self.is_about_to_pull = False
        """Whether visits wait for this peer's own. Its small request would otherwise be queued behind a whole model,
        and two peers would take turns on a link that can carry both answers at once."""
        self.early: list[Received] = []  # frames that arrived before the `PeerList` or `Donor` that they depend on
        self._visit_answer: tuple[int, Message] | None = None  # to its own visit, with its number; None in it: declined
        self._inherited: bool | None = None  # whether another peer has accepted its state; None: not answered yet

    def begin(self, node: Node) -> None:
        """Let ``node`` have the first state. It absorbs the messages of rounds in which it does not take part."""
        self.node, self.has_begun, self.first_state = node, True, (None, node.step)
        if early := [entry for entry in self.inbox if entry.round is not None and entry.round < node.step]:
            self._absorb(early)

    # frames of other peers

    def payload_size(self, frame: f.Frame, length: int) -> int:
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
            case f.FirstState() if frame.optimizer <= MAX_SLOTS * self.forms.state.bytes + MAX_FRAMING:
                return self.forms.of_first_state(frame).bytes
            case f.Inherit() if isinstance(self.method, GossipMethod):
                return self.forms.state.bytes
            case f.AveragePart() | f.Mean():
                return min(length, self.forms.average)
            case f.Accepted() | f.Declined() | f.AskMean() | f.PartsLost() | f.AnswerTaken():
                return 0
        return -1

    def on_frame(self, received: Received) -> None:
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
            ready = ready and (self.has_begun or self.donor_lost)
            ready = ready and not (self.is_about_to_pull and isinstance(frame, f.PeerVisit))
        if isinstance(frame, Offer):
            # in order, because a number below the last one is taken for a repetition
            ready = ready and all(self.delivery.identities.get(other.link) != sender for other in self.early)
        if not ready:
            if sum(other.link is link for other in self.early) >= MAX_EARLY:
                raise Corrupt(f"worker {sender[0]} sends too much before the coordinator has listed it")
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
                self._emit(Transmit(link, answer, mean))
            case f.Accepted(number):
                pending = self.delivery.pop_pending(sender, number)
                if pending is not None and isinstance(pending.frame, f.Inherit):
                    self._inherited = True
            case f.Declined(number):
                pending = self.delivery.pop_pending(sender, number)
                if pending is not None:
                    self.take_back(pending, frame)
            case f.Answer(number):
                if number in remote.pending:
                    self._visit_answer = number, self.forms.answer.unpack(payload, self.device)
                    del remote.pending[number]
                if self.forms.answer.is_large:
                    self._emit(Transmit(link, f.AnswerTaken(number)))
            case f.AnswerTaken(number):
                if remote.answer is not None and remote.answer[0] == number:
                    remote.answer = None
                    self._emit(Store(self.node.state))  # else it would refer to the answers of all visits
            case f.Mean(number):
                if number in remote.pending:
                    self.reducer.on_mean(frame, payload)
                    del remote.pending[number]
            case f.PeerMessage() | f.FirstState() | f.Inherit() | f.PeerVisit():
                self._on_numbered_frame(link, sender, remote, frame, payload)

    def _on_numbered_frame(
        self, link: Link, sender: Identity, remote: RemotePeer, frame: Offer, payload: Payload
    ) -> None:
        """Accept, decline or answer a frame. If it was sent again, only repeat the answer."""
        number = frame.number
        key = (*sender, number)
        if number <= remote.last_received:
            answer: f.Frame = f.Declined(number) if number in remote.declined else f.Accepted(number)
            if isinstance(frame, f.PeerVisit) and remote.answer is not None and remote.answer[0] == number:
                self.delivery.sent += self.forms.answer.bytes
                self._emit(Transmit(link, f.Answer(number), remote.answer[1]))
            else:
                self._emit(Transmit(link, answer))
            return
        form = self.forms.state if isinstance(frame, f.Inherit) else self.forms.message
        if isinstance(frame, f.FirstState):
            form = self.forms.of_first_state(frame)
        message = form.unpack(payload, self.device)
        if not finite(message):
            raise Corrupt(f"worker {sender[0]} sent numbers that are not finite")
        answer = f.Accepted(number)
        match frame:
            case f.FirstState(_, step):
                if self.first_state is not None or sender != self.donor:  # it has another state, or another donor
                    answer = f.Declined(number)
                else:
                    self.first_state = message[0], step
                    self.optimizer_state = message[1] if frame.optimizer else torch.empty(0, dtype=torch.uint8)
                    self._log_operation("born", key)
            case f.Inherit() if self.has_begun and self.is_heir and not self.closing:
                assert isinstance(self.method, GossipMethod)
                self.node.state = self.method.inherit(self.node.state, message)
                self._log_operation("heir", key)
            case f.PeerMessage(_, round) if not (self.closing or self._inbox_full(sender)):
                self.inbox.append(InboxEntry(key, round, message))
            case f.PeerVisit() if self.has_begun and not self.closing:
                assert isinstance(self.method, PairGossipMethod)
                self.node.state, reply = self.method.meet(self.node.state, message)
                self._log_operation("met", key)
                remote.last_received, remote.answer = number, (number, self.forms.answer.pack(reply, reusable=True))
                self.delivery.sent += self.forms.answer.bytes
                self._emit(Transmit(link, f.Answer(number), remote.answer[1]))
                return
            case _:
                answer = f.Declined(number)
        remote.last_received = number
        if isinstance(answer, f.Declined):
            remote.declined.append(number)
        self._emit(Transmit(link, answer))

    def _inbox_full(self, sender: Identity) -> bool:
        """Whether the inbox has `MAX_INBOX` pushed messages of a peer."""
        return not self.has_rounds and sum(entry.key[:2] == sender for entry in self.inbox) >= MAX_INBOX

    def retry_early(self) -> None:
        """Handle the frames in `early` again, after a `PeerList`, a `Donor` or the first state."""
        early, self.early = self.early, []
        for received in early:
            self.on_frame(received)

    def take_back(self, pending: PendingFrame, declined: f.Declined | None = None) -> None:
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

    # frames to other peers

    def send(self, to: int, msg: Message, round: int | None) -> bool:
        """Send a message. Returns False, and sends nothing, if the receiver has left or ended its loop.

        A method without rounds also gets False while the receiver has not answered an earlier frame.
        """
        remote = self.delivery.alive.get(to)
        sends = remote is not None and remote.info.status != "done" and (self.has_rounds or not remote.pending)
        number = self._next_number()
        self._log_operation("sent", number, sends)
        if sends:
            self._deliver(to, f.PeerMessage(number, round), self.forms.message, msg)
        return sends

    def visit(self, to: int, msg: Message) -> Steps[Message]:
        """Send a message and wait for the answer. Returns None if the receiver declines or has left."""
        number = self._next_number()
        answer = yield from self._visit(to, msg, number)
        self._log_operation("asked", number, answer is not None)  # after the visits that came before the answer
        return answer

    def _visit(self, to: int, msg: Message, number: int) -> Steps[Message]:
        remote = self.delivery.alive.get(to)
        if remote is None:
            return None
        identity = remote.identity
        self._deliver(to, f.PeerVisit(number), self.forms.message, msg)
        self.answer_visits()
        while self._visit_answer is None or self._visit_answer[0] != number:
            if self.delivery.find(identity) is None:
                return None
            yield
        answer, self._visit_answer = self._visit_answer[1], None
        return answer

    def answer_visits(self) -> None:
        """Answer those that have waited since this peer `is_about_to_pull`."""
        if self.is_about_to_pull:
            self.is_about_to_pull = False
            self.retry_early()

    def receive(self, sources: tuple[int, ...], round: int | None) -> Steps[dict[int, Message]]:
        """Wait for a message of ``round`` from each source that can still send one. Returns the messages by source."""
        while True:
            arrived = {entry.key[0]: entry for entry in self.inbox if entry.round == round and entry.key[0] in sources}
            if all(source in arrived or not self._may_send(source, round) for source in sources):
                break
            yield
        taken = [arrived[source] for source in sources if source in arrived]
        self.inbox = [entry for entry in self.inbox if entry not in taken]
        self._log_operation("took", [entry.key for entry in taken])
        return {entry.key[0]: entry.message for entry in taken}

    def take_all(self) -> list[tuple[int, Message]]:
        """Empty the inbox. Returns each message with its sender."""
        taken, self.inbox = self.inbox, []
        self._log_operation("took", [entry.key for entry in taken])
        return [(entry.key[0], entry.message) for entry in taken]

    def _may_send(self, source: int, round: int | None) -> bool:
        """Whether a message of ``round`` may still arrive from a worker."""
        remote = self.delivery.alive.get(source)
        return remote is not None and remote.info.status == "in" and (round is None or remote.info.first_round <= round)

    def send_first_state(self, worker: int, incarnation: int, lockstep: Lockstep | None) -> None:
        """Send a newcomer its first state.

        If the newcomer has left or has another state already, what this peer gave away returns to its own state.
        """
        if self.delivery.find((worker, incarnation)) is None:
            return  # it has left, and nothing was given away yet
        before = self.node.state
        self.node.state, state = self.method.welcome(before)
        gave_away = not self.has_rounds and self.node.state is not before  # else nothing has to return
        number = self._next_number()
        self._log_operation("welcomed", number)
        optimizer = () if lockstep is None else lockstep.state()
        frame = f.FirstState(number, self.node.step, len(optimizer))
        message = (state, optimizer) if frame.optimizer else (state,)
        self._deliver(worker, frame, self.forms.of_first_state(frame), message, state if gave_away else None)

    def hand_over(self) -> Steps[bool]:
        """Merge unused messages into the state, and hand it over to the first peer that accepts it. Returns whether
        one has.

        A method that does not override `GossipMethod.inherit` has nothing to hand over.
        """
        rest, self.inbox = self.inbox, []
        for entry in rest:
            take_back(self.node, entry.message)
        self._log_operation("left", [entry.key for entry in rest], self.delivery.number + 1)
        if not isinstance(self.method, GossipMethod) or type(self.method).inherit is GossipMethod.inherit:
            return False
        asked, number = set[int](), self._next_number()
        while heirs := self.delivery.participants - asked:
            heir = min(heirs)
            asked.add(heir)
            self._deliver(heir, f.Inherit(number), self.forms.state, self.node.state, self.node.state)
            while self._inherited is None:
                yield
            if self._inherited:
                return True
            self._inherited = None
        return False

    def _next_number(self) -> int:
        self.delivery.number += 1
        return self.delivery.number

    def _deliver(self, to: int, frame: Offer, form: Form, msg: Message, returnable: Message = None) -> None:
        """Send ``msg`` as the payload of a numbered frame.

        If the frame is not taken, ``returnable`` returns to this peer's state; for a `PeerMessage`, ``msg`` does.
        """
        payload = form.pack(msg, reusable=True)
        self.delivery.send(to, frame, payload, msg if isinstance(frame, f.PeerMessage) else returnable)
