"""The network of a process: it listens, dials, waits for events and tells the time.

Tests on the virtual clock replace `ProcessNetwork` by a simulated network with the same methods.

`Strangers` are the connections that a listener has accepted, and that have not proven yet that they know the token.
Anybody can open one, and a public port is probed all day. So their number is limited, and so are their lines in the
log.

By its `Relay`, a host passes bytes between two peers that cannot dial each other. It neither decodes nor stores them.
"""

import contextlib
import errno
import ipaddress
import math
import os
import socket
import struct
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable
from functools import cached_property, partial
from selectors import EVENT_READ, EVENT_WRITE
from typing import Any

import torch

from ..._base import security
from ..._base.security import is_loopback, users_token
from ..protocol.wire.events import Closed, Event, Opened
from ..protocol.wire.framing import Lane
from .collectives import Collectives, join
from .connection import CLOSE_TIMEOUT, Connection
from .lanes import REDIAL_PATIENCE, Redial
from .reactor import Owner, Reactor
from .sockets import connect, is_local, limit_silence

MAX_STRANGERS = 128
"""The most strangers of a listener. A further one replaces the oldest from the address that has the most."""
MAX_LINES = 5
"""Complaints about strangers that are logged one by one. Later ones are counted."""
FIRST_COUNT = 60.0
"""Seconds over which complaints are counted for one line. They double with each such line."""


class Strangers:
    """The unauthenticated connections of one listener, and the complaints about them, which ``warn`` logs."""

    def __init__(self, reactor: Reactor, warn: Callable[[str], None]) -> None:
        self.reactor, self.warn = reactor, warn
        self.links: dict[Connection, str] = {}  # with the address that each comes from, the oldest first
        self._logged = self._counted = 0  # complaints
        self._last_complaint = ""
        self._interval = FIRST_COUNT

    def add(self, link: Connection, address: str) -> None:
        """Add a connection from ``address``. A machine that opens many displaces its own, and not those of a worker."""
        self.links[link] = address
        if len(self.links) > MAX_STRANGERS:
            counts = Counter(self.links.values())
            max(self.links, key=lambda link: counts[self.links[link]]).release()

    def remove(self, link: Connection, mistake: Exception | None) -> None:
        """Forget a connection whose handshake is over. It may have failed by a ``mistake`` of the other end."""
        self.links.pop(link, None)
        if mistake is not None:
            self.complain(f"refused: {mistake}: the connection is closed")

    def complain(self, text: str) -> None:
        """Log something that strangers can cause any number of times, or count it for a later line."""
        if self._logged < MAX_LINES:
            self._logged += 1
            self.warn(text)
            return
        if not self._counted:
            self.reactor.call_later(self._interval, self._log_count)
        self._counted, self._last_complaint = self._counted + 1, text

    def _log_count(self) -> None:
        self.warn(
            f"{self._counted:,} more connections have failed before proving the token in {self._interval:,.0f} s;"
            f" the last one: {self._last_complaint}"
        )
        self._counted, self._interval = 0, 2 * self._interval

    def close(self) -> None:
        """Close all these connections."""
        for link in list(self.links):
            link.release()


BUFFER = 1 << 18
"""Bytes of the one buffer through which all relayed connections pass."""


class Relay:
    """The relayed connections of a host, at most one from each worker to each other one.

    Bytes leave a socket only when the other one has taken them. So a slow receiver slows its sender, and nothing is
    queued in this process.
    """

    def __init__(self, reactor: Reactor) -> None:
        self.reactor = reactor
        self.splices: dict[tuple[int, int], _End] = {}  # an end of each, by caller and callee

    @cached_property
    def buffer(self) -> memoryview:
        return memoryview(bytearray(BUFFER))

    def splice(self, first: socket.socket, second: socket.socket, workers: tuple[int, int]) -> None:
        """Join two sockets, which belong to the relay from now on. They replace earlier ones of these ``workers``."""
        if workers in self.splices:
            self.splices[workers].release()
        a, b = _End(self, first, workers), _End(self, second, workers)
        a.other, b.other, self.splices[workers] = b, a, a
        a.watch()
        b.watch()

    def unsplice(self, worker: int) -> None:
        """End the connections of a worker that has left, after a while in which its last frames can pass."""
        for workers, end in self.splices.items():
            if worker in workers:
                self.reactor.call_later(CLOSE_TIMEOUT, end.release)


class _End:
    """One of two spliced sockets."""

    other: _End

    def __init__(self, relay: Relay, sock: socket.socket, workers: tuple[int, int]) -> None:
        self.relay, self.sock, self.workers = relay, sock, workers
        self.closed = False
        self.is_full = False  # whether it has not taken all bytes of the other end
        self.has_ended = False  # whether its peer has sent all
        self._events = 0
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            limit_silence(sock, 0.0)  # no limit: a peer may not read for long, and only the other one learns why

    def ready(self, events: int) -> None:
        try:
            if events & self._events & EVENT_WRITE:
                self.other.pass_on()
            if events & self._events & EVENT_READ:
                self.pass_on()
        except OSError:  # both peers notice it
            self.release()
            return
        if self.has_ended and self.other.has_ended:
            self.release()
        else:
            self.watch()
            self.other.watch()

    def pass_on(self) -> None:
        """Move as many bytes to the other end as that takes. Raises ``OSError``."""
        buffer, sink, sent = self.relay.buffer, self.other, 0
        sink.is_full = False
        try:
            count = self.sock.recv_into(buffer, 0, socket.MSG_PEEK)
        except BlockingIOError:
            return
        if not count:
            self.has_ended = True
            sink.sock.shutdown(socket.SHUT_WR)
            return
        with contextlib.suppress(BlockingIOError):
            sent = sink.sock.send(buffer[:count])
        sink.is_full = sent < count
        if sent and self.sock.recv_into(buffer, sent) != sent:
            raise ConnectionError("bytes that had arrived are gone")

    def watch(self) -> None:
        """Have the reactor report what this end waits for."""
        events = (0 if self.has_ended or self.other.is_full else EVENT_READ) | (EVENT_WRITE if self.is_full else 0)
        self.relay.reactor.watch(self.sock, self, self._events, events)
        self._events = events

    def release(self) -> None:
        """Close both sockets."""
        if not self.closed:
            del self.relay.splices[self.workers]
            for end in self, self.other:
                end.closed = True
                self.relay.reactor.watch(end.sock, end, end._events, 0)
                end.sock.close()


TLS = "tls://"
"""The prefix of an address whose connections are encrypted even on the loopback interface, where a port may be forwarded."""
ACCEPT_AT_ONCE = 16
"""Connections that a socket accepts before the others are served, also those in the handshake."""
ACCEPT_PAUSE = 0.1
"""Seconds without accepting connections after the system has refused one, for example because of too many open
files."""
LOCAL = sys.platform == "linux"
"""Whether processes of one machine can connect through local sockets. Only Linux has names for them without a file."""


class Listener:
    """Listens at ``host`` and ``port`` (0: any free port), and accepts connections from processes that know ``token``.

    The connections belong to ``owner``. With ``local``, processes of this machine and user connect through a local
    socket, if the system has those. Otherwise they are known by their loopback address. With ``encrypted``, connections
    from beyond the loopback interface must use TLS. ``warn`` logs connections that fail: see `Strangers`.
    Raises ``OSError`` if it cannot listen.
    """

    closed = False

    def __init__(
        self,
        reactor: Reactor,
        host: str,
        port: int,
        token: str,
        owner: Owner,
        timeout: float,
        local: bool = True,
        warn: Callable[[str], None] = lambda message: None,
        encrypted: bool = False,
    ) -> None:
        self.reactor, self.token, self.owner, self.timeout, self.encrypted = reactor, token, owner, timeout, encrypted
        self.strangers = Strangers(reactor, warn)
        sock = listen(host, port)
        self.host, self.port = sock.getsockname()[:2]
        self._sockets, self._is_loopback_near = [sock], not (local and LOCAL)
        if local and LOCAL:
            local_socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                local_socket.bind(_local_name(self.host, self.port))
                local_socket.listen(256)
                self._sockets.append(local_socket)
            except OSError:  # another process has the name: those of this machine connect through the network
                local_socket.close()
        for sock in self._sockets:
            sock.setblocking(False)
        with reactor.lock:
            self._listen()

    def ready(self, events: int) -> None:
        if self._paused:  # both sockets were ready, and the system has refused a connection of the first
            return
        for listening in self._sockets:
            for _ in range(ACCEPT_AT_ONCE):
                try:
                    self._accept(*listening.accept())
                except BlockingIOError:
                    break
                except OSError as error:
                    if isinstance(error, ConnectionError) or error.errno == errno.ENOTCONN:
                        continue  # it has ended while it waited
                    self.strangers.complain(f"a connection could not be accepted ({error.strerror or error})")
                    self._pause()
                    return

    def _accept(self, sock: socket.socket, address: Any) -> None:
        local = is_local(sock)
        is_unwanted = _peer_user(sock) != os.getuid() if local else not address  # macOS has none after a reset
        if is_unwanted:
            sock.close()
            return
        machine = "" if local else address[0].removeprefix("::ffff:")
        name = "a process of this machine" if local else f"the process at {machine}:{address[1]}"
        link = Connection(
            self.reactor, sock, name, self.owner, self.token, self.timeout, False,
            decided=self.strangers.remove, encrypted=self.encrypted and not (local or is_loopback(machine)),
        )  # fmt: skip
        # where a local socket was possible and was not used, a loopback address belongs to a tunnel
        link.is_near = local or (self._is_loopback_near and is_loopback(machine))
        self.strangers.add(link, machine)

    def _listen(self) -> None:
        self._paused = False
        for sock in self._sockets:
            self.reactor.selector.register(sock, EVENT_READ, self)

    def _pause(self) -> None:
        """Accept no connections for `ACCEPT_PAUSE` seconds."""
        self._paused = True
        for sock in self._sockets:
            self.reactor.selector.unregister(sock)
        self.reactor.call_later(ACCEPT_PAUSE, lambda: None if self.closed else self._listen())

    def close(self) -> None:
        """Stop listening, and close the connections that are still in the handshake."""
        if self.closed:
            return
        self.closed = True
        for sock in self._sockets:
            with contextlib.suppress(KeyError, ValueError):
                self.reactor.selector.unregister(sock)
            sock.close()
        self.strangers.close()

    def release(self) -> None:
        self.close()


def any_host() -> str:
    """The host at which a listener is reached by all addresses of this machine, of IPv4 and IPv6."""
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"


def listen(host: str, port: int = 0) -> socket.socket:
    """A socket that listens at ``port`` (0: any free port) and at the first address of ``host`` that this machine has.
    Raises ``OSError`` if that fails."""
    try:
        found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        while True:
            family, _, _, _, address = found.pop(0)
            both = address[0] == "::" and socket.has_dualstack_ipv6()
            try:
                return socket.create_server(address[:2], family=family, backlog=256, dualstack_ipv6=both)
            except OSError as error:
                if not found or error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    raise
    except OSError as error:
        raise OSError(
            f"cannot listen at {host}:{port} ({error.strerror or error}): choose another host or port"
        ) from None


class ProcessNetwork(Reactor):
    """The connections of a process to others that know ``token``, or without one the `users_token`.

    A machine that does not respond for ``timeout`` seconds counts as dead. With ``local``, processes of one machine
    connect through local sockets. All connections beyond the loopback interface are encrypted, unless the user has turned
    that off.
    """

    def __init__(self, token: str, timeout: float, urgent: bool = False, local: bool = True) -> None:
        self.token, self.timeout, self.local = token or users_token(), timeout, local
        self.encrypted = security.is_wanted()
        super().__init__(urgent)
        self.relay = Relay(self)
        self._backend_threads: list[threading.Thread] = []

    def now(self) -> float:
        """The time in seconds, on a monotonic clock."""
        return time.perf_counter()

    def sleep(self, seconds: float) -> None:
        """Wait for ``seconds``, and handle events meanwhile."""
        self.wait(lambda: False, self.now() + seconds)

    def listen(
        self, host: str, port: int, owner: Owner, warn: Callable[[str], None] = lambda message: None
    ) -> Listener:
        """Accept connections for ``owner``: see `Listener`. Raises ``OSError`` if it cannot listen, and ``ValueError`` if
        it must not."""
        if not is_loopback(host):
            self._prepare_for_other_machines()
        return Listener(self, host, port, self.token, owner, self.timeout, self.local, warn, self.encrypted)

    def _prepare_for_other_machines(self) -> None:
        """Raise ``ValueError`` now for what would fail or be unsafe once another machine has answered."""
        if self.encrypted:
            security.tls_context(True)

    def collectives(
        self, backend: str, device: torch.device, host: str, owner: Owner, is_open: bool = False
    ) -> Collectives:
        """Process groups for ``owner``, whose members reach this process at ``host``. Raises ``ValueError`` if
        ``backend`` cannot be used. The model ``is_open`` if the script sends it through such a group itself."""
        if self.encrypted and not is_open:
            raise ValueError(
                f"OFFBEAT_BACKEND = {backend!r} opens ports that neither encrypt nor ask for the token. Unset it, or set "
                f"{security.NO_TLS}=1 for all processes if you trust everybody who can reach these machines"
            )
        try:
            sock = listen(host)
        except OSError:
            raise ValueError(
                f"OFFBEAT_BACKEND = {backend!r}: it does not work behind a router, and this machine cannot listen at "
                f"its address {host}; unset it"
            ) from None
        with sock:
            return Collectives(self, owner, backend, device, sock, self._backend_threads)

    def close(self) -> None:
        super().close()
        join(self._backend_threads, self.timeout)

    def splice(self, links: tuple[Connection, Connection], workers: tuple[int, int]) -> None:
        """Carry out a `Splice`."""
        self.relay.splice(links[0].detach(), links[1].detach(), workers)

    def unsplice(self, worker: int) -> None:
        """Carry out an `Unsplice`."""
        self.relay.unsplice(worker)

    def begin_anew(
        self,
        link: Connection,
        name: str,
        owner: Owner,
        key: Hashable,
        lane: Lane | None = None,
        redial: Redial | None = None,
    ) -> None:
        """Make a new connection for ``owner`` on the socket of ``link``, which leads to the process ``name`` from now
        on. With a ``key`` this is the dialling end, as after `dial`. For ``lane`` and ``redial`` see `Connection`."""
        Connection(
            self, link.detach(), name, owner, self.token, self.timeout, key is not None, key,
            encrypted=self.encrypted, lane=lane, redial=redial,
        )  # fmt: skip

    def dial(
        self,
        address: str,
        name: str,
        owner: Owner,
        key: Hashable = None,
        local: bool = True,
        patience: float = math.inf,
    ) -> None:
        """Connect to the process at ``address`` (HOST:PORT or tls://HOST:PORT), which messages call ``name``.

        The addresses of a name are tried in turn. ``owner`` gets `Opened` or `Closed` with ``key``. Without
        ``local``, no local socket is used. ``patience``: see `Connection.limit_connecting`. Raises ``ValueError`` for a
        malformed address, and for another machine's if that is unsafe.
        """
        host, _, port = address.removeprefix(TLS).rpartition(":")
        if not host or not port.isdecimal() or not 0 < int(port) < 65536:
            raise ValueError(
                f"OFFBEAT_SERVER = {address!r}: must be HOST:PORT or tls://HOST:PORT, with a port from 1 to 65535"
            )
        dialling = _Dialling(
            self, address, f"{name} at {address}", owner, key, local and self.local and LOCAL, patience
        )
        try:
            found = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
        except OSError as error:
            dialling.fail(error)
            return
        dialling.targets = list(dict.fromkeys((family, target) for family, _, _, _, target in found))
        if not all(is_loopback(str(target[0])) for _, target in dialling.targets):
            self._prepare_for_other_machines()
        dialling.try_next()


class _Dialling:
    """Dials the ``targets`` of an address in turn. It owns each connection until that is open, or the last has failed."""

    deadline = math.inf

    def __init__(
        self,
        network: ProcessNetwork,
        address: str,
        name: str,
        owner: Owner,
        key: Hashable,
        local: bool,
        patience: float,
    ) -> None:
        self.network, self.address, self.name, self.owner, self.key = network, address, name, owner, key
        self.local, self.patience = local, patience
        self.admit = owner.admit
        self.targets: list[tuple[int, tuple[Any, ...]]] = []  # each with its family

    def try_next(self) -> None:
        network, (family, target) = self.network, self.targets.pop(0)
        try:
            sock = (_connect_locally(family, target) if self.local else None) or connect(family, target)
        except OSError as error:
            self.fail(error)
            return
        with network.locked():
            is_wanted = self.address.startswith(TLS) or (network.encrypted and not is_loopback(str(target[0])))
            encrypted = is_wanted and not is_local(sock)
            link = Connection(
                network, sock, self.name, self, network.token, network.timeout, True, self.key,
                encrypted=encrypted, redial=partial(_dial_lane, network, family, target, self.name, encrypted),
            )  # fmt: skip
            link.dialled_host = str(target[0]) if link.is_local else ""
            if self.patience < network.timeout:
                link.limit_connecting(self.patience)

    def fail(self, error: OSError) -> None:
        reason = f"cannot connect to {self.address} ({error.strerror or error})"
        closed = Closed(None, reason, self.key, is_unanswered=error.errno != errno.ECONNREFUSED)
        with self.network.lock:
            self.network.call_later(0.0, lambda: self.handle(closed))

    def handle(self, event: Event) -> None:
        if isinstance(event, Closed) and event.error is None and self.targets:  # an error is the answer of a process
            self.try_next()
            return
        if isinstance(event, Opened):
            event.link.owner = self.owner
        self.owner.handle(event)


def _dial_lane(
    network: ProcessNetwork, family: int, target: tuple[Any, ...], name: str, encrypted: bool, owner: Owner, lane: Lane
) -> None:
    """A `Redial` to the ``target`` that has accepted the connection. Its name is not resolved again, which may block."""
    try:
        sock = connect(family, target)
    except OSError as error:
        owner.handle(Closed(None, str(error), lane, is_unanswered=error.errno != errno.ECONNREFUSED))
        return
    link = Connection(
        network, sock, name, owner, network.token, network.timeout, True, lane, encrypted=encrypted, lane=lane
    )
    link.limit_connecting(REDIAL_PATIENCE)


def _connect_locally(family: int, target: tuple[object, ...]) -> socket.socket | None:
    """A local socket that is connected to the listener at ``target``; None if that is on another machine or of another
    user."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)  # sends nothing, but chooses the address to send from
        if probe.getsockname()[0] != target[0]:
            return None
    wildcards = ("::",) if family == socket.AF_INET6 else ("0.0.0.0", any_host())
    for host in (str(target[0]), *wildcards):
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.setblocking(False)  # it connects at once, or fails because the listener's queue is full
        try:
            sock.connect(_local_name(host, int(str(target[1]))))
            if _peer_user(sock) == os.getuid():
                return sock
        except OSError:
            pass
        sock.close()
    return None


def _local_name(host: str, port: int) -> str:
    """The name of a listener's local socket. It begins with a zero byte, so it is no file."""
    return f"\0offbeat {ipaddress.ip_address(host.partition('%')[0])} {port}"


def _peer_user(sock: socket.socket) -> int:
    """The ID of the user at the other end of a local socket."""
    return int(struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1])
