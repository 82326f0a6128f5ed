"""How a peer reaches another one: directly, or through the coordinator. Its protocol does not notice the difference."""

import logging
from collections.abc import Callable, Hashable
from functools import partial
from math import inf
from typing import Any, cast

from msgspec.structs import replace

from ..._base.formats import Corrupt
from ...runtime.net.actor import Actor
from ...runtime.net.network import ProcessNetwork
from ...runtime.net.reactor import Owner
from ...runtime.protocol.hosting.calls import detour
from ...runtime.protocol.wire import frames as f
from ...runtime.protocol.wire.events import Closed, Connect, Effect, Event, Link, Opened, Received
from ...runtime.protocol.wire.handshake import Lane
from ..protocol.delivery import Identity
from ..protocol.peer import PeerProtocol

CONNECT_TIMEOUT = 4.0
"""Seconds within which another peer's machine must accept a connection. TCP has tried three times by then."""
MAX_CALLS = 256
"""The most calls that a peer takes at once. The coordinator repeats the others."""


class Router(Actor[PeerProtocol]):
    """Runs a peer's `PeerProtocol` on the network, and chooses the route of each connection that it asks for.

    After a direct dial has failed, the next one to that peer goes through the coordinator. With `Welcome.relay` all do.
    ``process`` is the peer's `Hello.process`.
    """

    def __init__(self, network: ProcessNetwork, log: logging.Logger, process: str) -> None:
        super().__init__(network, log)
        self.process = process
        self.coordinator = ""  # its address, as the present incarnation has dialled it
        self._failures: dict[int, tuple[Identity, str]] = {}  # of the last direct dial to each worker
        self._taking: set[int] = set()  # the numbers of calls for which the coordinator is being dialled

    def perform_other(self, effect: Effect) -> None:
        if isinstance(effect, Connect):
            self._connect(effect)
        else:
            super().perform_other(effect)

    def _connect(self, effect: Connect) -> None:
        assert self.protocol is not None
        callee = cast(Identity, effect.key)
        failed, failure = self._failures.pop(callee[0], (None, ""))
        if self.protocol.welcome.relay or failed == callee:
            ask = f.AskRelay(self.protocol.worker, self.process, *callee, failure)
            self._dial_coordinator(ask, partial(self._on_asked, ask))
        else:
            local = self.protocol.welcome.transport != "tcp"
            self.network.dial(effect.address, effect.name, _Direct(self), callee, local=local, patience=CONNECT_TIMEOUT)

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        if length or not self._is_call(link, frame):
            super().admit(link, frame, length)

    def handle(self, event: Event) -> None:
        if isinstance(event, Received) and self._is_call(event.link, event.frame):
            self._take(cast(f.Call, event.frame))
        else:
            super().handle(event)

    def note_failure(self, closed: Closed) -> None:
        """Remember that a direct dial has failed."""
        callee = cast(Identity, closed.key)
        self._failures[callee[0]] = callee, closed.reason

    def _is_call(self, link: Link, frame: f.Frame) -> bool:
        return isinstance(frame, f.Call) and self.protocol is not None and link is self.protocol.link

    def _take(self, call: f.Call) -> None:
        assert self.protocol is not None
        if call.number not in self._taking and len(self._taking) < MAX_CALLS:
            self._taking.add(call.number)
            take = f.TakeCall(self.protocol.worker, self.process, call.caller, call.number)
            self._dial_coordinator(take, partial(self._on_taken, call))

    def _dial_coordinator(self, request: f.Frame, then: Callable[[Link | Closed], None]) -> None:
        # not by a local socket: both ends of a relayed connection must speak a `Stream`
        self.network.dial(self.coordinator, "the coordinator", _Leg(request, then), local=False)

    def _on_asked(self, ask: f.AskRelay, result: Link | Closed) -> None:
        key = ask.callee, ask.incarnation
        if isinstance(result, Closed):
            self.handle(Closed(None, result.reason, key, result.error))
            return
        if ask.failure:
            self.log.warning(detour(ask.worker, ask.callee, ask.failure))
        self._begin(result, ask.callee, self, key, redial=partial(self._redial, replace(ask, failure="")))

    def _redial(self, ask: f.AskRelay, owner: Owner, lane: Lane) -> None:
        """A `Redial` through the coordinator, which keeps only one connection from this peer to the other one."""

        def on_asked(result: Link | Closed) -> None:
            if isinstance(result, Closed):
                owner.handle(replace(result, key=lane))
            else:
                self._begin(result, ask.callee, owner, lane, lane=lane)

        if not lane.number:
            self._dial_coordinator(ask, on_asked)

    def _on_taken(self, call: f.Call, result: Link | Closed) -> None:
        self._taking.remove(call.number)
        if not isinstance(result, Closed):
            self._begin(result, call.caller, self, None)

    def _begin(self, link: Link, worker: int, owner: Owner, key: Hashable, **options: Any) -> None:
        """Begin the handshake with ``worker`` on a connection that the coordinator has spliced."""
        name = f"worker {worker} through the host at {self.coordinator}"
        self.network.begin_anew(link, name, owner, key, **options)


class _Direct:
    """Owns a connection to another peer while it is dialled directly, so that the `Router` learns if that fails."""

    deadline = inf

    def __init__(self, router: Router) -> None:
        self.router, self.admit = router, router.admit

    def handle(self, event: Event) -> None:
        if isinstance(event, Opened):
            event.link.owner = self.router
        elif isinstance(event, Closed):
            self.router.note_failure(event)
        self.router.handle(event)


class _Leg:
    """Asks the coordinator to relay a connection to another peer, by sending ``request`` over a separate connection.

    It calls ``then`` once: with that connection when it leads to the other peer, or with the reason why it will not.
    """

    deadline = inf

    def __init__(self, request: f.Frame, then: Callable[[Link | Closed], None]) -> None:
        self.request, self.then = request, then

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        if length or not isinstance(frame, f.Heartbeat | f.Refused | f.Relayed):
            raise Corrupt(f"{link.name} sends {type(frame).__name__} with {length:,} bytes, where Relayed is due")

    def handle(self, event: Event) -> None:
        match event:
            case Opened(link):
                link.send(self.request)
            case Received(link, f.Relayed()):
                self.then(link)
            case Received(link, f.Refused(reason)):
                link.close()
                self.then(Closed(link, reason))
            case Closed():
                self.then(event)
