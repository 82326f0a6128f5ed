"""The part of `peer.PeerMachine` that answers requests of the method's loop, with the help of other peers."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from torch import Tensor

from ...core.loops import Ask, Begin, Gradient, Inbox, Loop, Recv, Reduce, Request, Send
from ...core.method import Message, Method
from ...core.tree import finite
from . import frames as f
from .incoming import IncomingMessages

Steps = Generator[None, None, Any]
"""A procedure that may have to wait: each ``yield`` waits for an event."""


class PeerDiverged(Exception):
    """This peer has values that are not finite. It leaves without sending them."""


class OutgoingMessages(IncomingMessages):
    """Answers the requests of the method's loop. ``cut``: see `PeerMachine`."""

    def __init__(
        self, welcome: f.Welcome, method: Method, x0: Tensor, cut: Callable[[Message], Message] | None = None
    ) -> None:
        super().__init__(welcome, method, x0)
        self.cut = cut
        self.loop: Loop
        self.known_finite: Callable[[], Tensor | None] = lambda: None  # the last gradient, as long as it exists
        self.members: tuple[int, ...] = ()  # the workers that take part in the current block
        self.average_part: Message | None = None  # this rank's part of an average, until the whole is known
        self._joined_average: Any = None  # the whole average, once the driver has joined the parts of all ranks

    def _run_to_gradient(self, request: Request) -> Steps:
        """Answer ``request`` and the following ones. Returns the first that is a `Gradient` or a `Begin`."""
        while not isinstance(request, Gradient | Begin):
            request = self.loop.send((yield from self._answer_request(request)))
        return request

    def _answer_request(self, request: Request) -> Steps:
        """Carry out a request of the method's loop. Returns the answer."""
        match request:
            case Send(to, msg, round):
                return self._send(to, msg, round)
            case Ask(to, msg):
                number = self._next_number()
                answer = yield from self._visit(to, msg, number)
                self._log_operation("asked", number, answer is not None)  # after the visits that came before the answer
                return answer
            case Recv(sources, round):
                return (yield from self._receive(sources, round))
            case Inbox():
                taken, self.inbox = self.inbox, []
                self._log_operation("took", [entry.key for entry in taken])
                return [(entry.key[0], entry.message) for entry in taken]
            case Reduce(msg, members, round):
                part = msg if self.cut is None else self.cut(msg)
                self._check_finite(part, "its contribution to an average")
                mean = yield from self.reducer.mean(part, members, round or 0)
                self._log_operation("averaged", mean.group, mean.workers)
                if self.cut is None:
                    return mean.message
                self._joined_average, self.average_part = None, mean.message
                while self._joined_average is None:
                    yield
                self.average_part = None
                return self._joined_average
        raise TypeError(f"{request!r} cannot be answered")

    def _send(self, to: int, msg: Message, round: int | None) -> bool:
        """Send a message. Returns False, and sends nothing, if the receiver has left or ended its loop.

        A method without rounds also gets False while the receiver has not answered an earlier frame.
        """
        self._check_finite(msg, f"its message to worker {to}")
        remote = self.delivery.alive.get(to)
        sends = remote is not None and remote.info.status != "done" and (self.has_rounds or not remote.pending)
        number = self._next_number()
        self._log_operation("sent", number, sends)
        if sends:
            self._deliver(to, f.PeerMessage(number, round), self.forms.message, msg)
        return sends

    def _visit(self, to: int, msg: Message, number: int) -> Steps:
        """Send a message and wait for the answer. Returns None if the receiver declines or has left."""
        self._check_finite(msg, f"its message to worker {to}")
        remote = self.delivery.alive.get(to)
        if remote is None:
            return None
        identity, self._visit_answer = remote.identity, None
        self._deliver(to, f.PeerVisit(number), self.forms.message, msg)
        while self._visit_answer is None or self._visit_answer[0] != number:
            if self.delivery.find(identity) is None:
                return None
            yield
        answer, self._visit_answer = self._visit_answer[1], None
        return answer

    def _receive(self, sources: tuple[int, ...], round: int | None) -> Steps:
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

    def _may_send(self, source: int, round: int | None) -> bool:
        """Whether a message of ``round`` may still arrive from a worker."""
        remote = self.delivery.alive.get(source)
        return remote is not None and remote.info.status == "in" and (round is None or remote.info.first_round <= round)

    def _check_finite(self, msg: Message, name: str) -> None:
        if msg is not self.known_finite() and not finite(msg):
            raise PeerDiverged(f"{name} is not finite")

    def _view(self, step: int) -> tuple[int, ...]:
        """The members that take part in round ``step`` of the current block."""
        if not self.has_rounds:
            self._set_members(tuple(sorted({*self.delivery.participants, self.worker})))
        return self.members

    def _set_members(self, members: tuple[int, ...]) -> None:
        if members != self.members:
            self.members = members
            self._log_operation("view", -1, list(members))
