"""Connections: sockets that carry frames. No call blocks: data that a socket does not take yet is queued until it is
ready."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import selectors
import socket
import time
from array import array
from collections import deque
from collections.abc import Callable, Hashable
from typing import Any

from torch import Tensor

from ...formats import OtherVersion
from ..protocol.events import Closed, Opened, PartReceived, Received
from ..protocol.frames import Corrupt, Frame, Refused, SharedMemory
from ..protocol.handshake import ENCRYPTED, NONCE, Handshake
from ..protocol.wire import AT_ONCE, Decoder, Place, checksum, encode, view
from .memory import Memory, receive_buffer
from .reactor import Owner, Reactor
from .tls import TlsSocket

READ, WRITE = selectors.EVENT_READ, selectors.EVENT_WRITE
PROOF_TIMEOUT = 10.0
"""Seconds within which a process that has dialled must prove that it knows the token."""
CLOSE_TIMEOUT = 5.0
"""Seconds for which a closing connection waits for a sign that the other end takes its last frames."""
PART_INTERVAL = 0.2
"""Seconds without a complete frame after which the owner gets `PartReceived` if a part of one has arrived."""
READ_BUDGET = 1 << 22
"""Bytes that are read from one connection before the others are served."""


class Connection:
    """One end of a connection between two processes that know ``token``. Its events go to ``owner``.

    The owner gets `Opened` after the handshake, and `Closed` if the connection ends without a call of `close`. If an
    accepted connection ends during the handshake, the owner gets `Closed` only for a mistake of the other end, such as
    a wrong token.
    """

    def __init__(
        self,
        reactor: Reactor,
        sock: Any,
        name: str,
        owner: Owner,
        token: str,
        timeout: float,
        dials: bool,
        key: Hashable = None,
        proven: Callable[[Connection], None] = lambda link: None,
        encrypted: bool = False,
    ) -> None:
        """``name`` names the other end in messages. After ``timeout`` seconds the handshake fails, and later the kernel
        closes a connection to a machine that does not respond. ``key`` is passed on in `Opened` and `Closed`.
        ``proven`` is called after the handshake. With ``encrypted`` the connection uses TLS."""
        self.reactor, self.sock, self.name, self.owner, self.key, self.proven = reactor, sock, name, owner, key, proven
        self.closed, self.open, self.dials = False, False, dials
        self.dialled_host = ""  # of a local socket: the host of the address that was dialled
        self.last_event = time.monotonic()  # when the owner last got `Received` or `PartReceived`
        self.sent_bytes = 0
        self.is_local = sock.family == getattr(socket, "AF_UNIX", None)
        self.memory: Memory | None = None
        self._descriptors = array("i")  # received file descriptors that are not mapped yet
        self._payloads_taken = 0  # payloads taken from shared memory so far, modulo 2**32
        self._decoder = Decoder(self._admit, self._shared_payload, receive_buffer)
        self._handshake: Handshake | None = Handshake(token, secrets.token_bytes(NONCE), dials, name)
        self._tls_pending = encrypted  # whether the TLS key exchange is not complete
        self._handshake_data = b""  # the received part of the next handshake message
        self._outgoing: deque[bytes | memoryview] = deque()
        self._payloads: deque[Tensor] = deque()  # keeps the memory alive that `_outgoing` refers to
        self._flush_scheduled = self._closing = False
        sock.setblocking(False)
        prepare(sock, timeout)
        self._events = READ | WRITE if dials else READ  # a dialled socket is connected once it is writable
        self._connecting = dials
        patience = timeout if dials else min(timeout, PROOF_TIMEOUT)
        self._cancel_timer = reactor.call_later(
            patience, lambda: self._disconnect(f"{name} did not answer within {patience:g} s")
        )
        reactor.selector.register(sock, self._events, self)

    @property
    def address(self) -> str:
        """This machine's address, at which other processes can reach it too."""
        return self.dialled_host or str(self.sock.getsockname()[0])

    # sending

    def send(self, frame: Frame, payload: Tensor | None = None) -> None:
        """Send a frame, if the connection is open. ``payload``, ``uint8 Tensor[n]``, must not change while `pending` is
        True."""
        if self.closed or self._closing:
            return
        length = 0 if payload is None else payload.numel()
        if payload is None or not length:
            self._outgoing.append(encode(frame, taken=self._payloads_taken))
        elif self.memory is not None and (shared_checksum := self.memory.put(payload)) is not None:
            self._outgoing.append(encode(frame, Place.SHARED, length, shared_checksum, self._payloads_taken))
        else:
            self._outgoing.append(encode(frame, Place.INLINE, length, checksum(payload), self._payloads_taken))
            self._outgoing.append(view(payload))
            self._payloads.append(payload)
        self.sent_bytes += length
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self.reactor.flush_later(self._flush)

    def payload_buffer(self, length: int) -> Tensor | None:
        """Free shared memory, ``uint8 Tensor[length]``; None if there is none. `send` does not copy a payload that was
        created there."""
        return None if self.memory is None else self.memory.payload_buffer(length)

    def create_shared_memory(self, sizes: tuple[int, int], places: int) -> None:
        """Create shared memory for payloads, if the other end is on this machine. The accepting end calls this before
        it sends a frame.

        ``sizes`` are the bytes of the largest payload that this end sends, and of the largest that it receives. Each
        direction has ``places`` slots. Raises ``OSError`` if there is not enough memory.
        """
        if not self.is_local or self.memory is not None:
            return
        self.memory = Memory.make(sizes, places)
        data = encode(SharedMemory(sizes, places))
        ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [self.memory.fd]))]
        with contextlib.suppress(OSError):  # the next read reports a broken connection
            self.sock.sendmsg([data], ancillary)
        self.memory.close_descriptor()

    @property
    def pending(self) -> bool:
        """Whether sent data is still queued, so that the memory of its payloads is in use."""
        return bool(self._outgoing)

    def close(self) -> None:
        """Send the queued frames, then close the connection. The owner gets no `Closed`."""
        if not self.closed and not self._closing:
            self._closing = True
            self.reactor.closing.add(self)
            self._restart_close_timer()
            if not self._flush_scheduled:
                self._flush()

    def _restart_close_timer(self) -> None:
        """Allow the other end another `CLOSE_TIMEOUT` seconds to take the last frames."""
        self._cancel_timer()
        self._cancel_timer = self.reactor.call_later(CLOSE_TIMEOUT, self.release)

    def abort(self) -> None:
        """Close the connection at once. The owner gets `Closed` if it has got `Opened`."""
        if self.open:
            self._disconnect(f"the connection to {self.name} was ended")
        else:
            self.release()

    # called by the reactor

    def ready(self, events: int) -> None:
        if self._connecting:
            self._connecting = False
            error = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if not error and not self.is_local and self.sock.getsockname() == self.sock.getpeername():
                error = errno.ECONNREFUSED  # a local port without a listener can get connected to itself
            if error:
                self._disconnect(f"cannot connect to {self.name.rpartition(' at ')[2]} ({os.strerror(error)})")
                return
            if not self._tls_pending:
                self._begin_handshake()
        if self._tls_pending and not self._continue_tls():
            return
        if events & WRITE:
            self._flush()
        if events & READ and not self.closed:
            try:
                self._read()
            except (Corrupt, PermissionError, OtherVersion) as error:
                self._refuse(error)

    def _begin_handshake(self) -> None:
        assert self._handshake is not None
        self._write(self._handshake.first)

    def _continue_tls(self) -> bool:
        """Continue the TLS key exchange. Returns whether it is complete."""
        assert self._handshake is not None
        if not isinstance(self.sock, TlsSocket):
            self.sock = TlsSocket(self.sock, self.dials)
            self._watch(READ)
        try:
            self._handshake.binding = self.sock.agree()
        except BlockingIOError:
            return False
        except OSError as error:
            cure = "write its address without tls://" if self.dials else "it must dial tls://"
            reason = f"{self.name} and this process cannot agree on a key ({error.strerror or error}): {cure}"
            if not self.dials:
                with contextlib.suppress(OSError):
                    os.write(self.sock.fileno(), ENCRYPTED)
            self._disconnect(reason, PermissionError(reason))
            return False
        self._tls_pending = False
        self._begin_handshake()
        return True

    def _read(self) -> None:
        if self._closing:  # received data is no longer needed, but shows that the other end is alive
            try:
                data = self.sock.recv(AT_ONCE)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if data:
                self._restart_close_timer()
            else:
                self.release()
            return
        if self._handshake is not None:
            self._continue_handshake()
            return
        budget = READ_BUDGET
        while budget > 0:
            space = self._decoder.free_space()
            try:
                count = self._receive(space)
            except OSError as error:
                self._on_read_error(error)
                return
            if not count:
                self._disconnect(f"{self.name} has closed the connection")
                return
            now = time.monotonic()
            for arrived in self._decoder.received(count):
                self.last_event = now
                if self.memory is not None:
                    self.memory.acknowledge(arrived.header.taken)
                if isinstance(arrived.frame, SharedMemory):
                    self._map_memory(arrived.frame)
                else:
                    self.owner.handle(Received(self, arrived.frame, arrived.payload))
                if self.closed or self._closing:
                    return
            if now - self.last_event > PART_INTERVAL:
                self.last_event = now
                self.owner.handle(PartReceived(self))
            if count < len(space) and not isinstance(self.sock, TlsSocket):  # it may hold more decrypted data
                return
            budget -= count

    def _receive(self, space: memoryview) -> int:
        """Read bytes into ``space``, and also the descriptor of shared memory if the accepting end may still send
        one."""
        if not self.is_local or not self.dials or self.memory is not None:
            return int(self.sock.recv_into(space))
        count, ancillary, _, _ = self.sock.recvmsg_into([space], socket.CMSG_SPACE(4))
        for level, kind, data in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                self._descriptors.frombytes(data[: len(data) // 4 * 4])
        if len(self._descriptors) > 1:
            raise Corrupt(f"{self.name} sends more than one file descriptor")
        return int(count)

    def _continue_handshake(self) -> None:
        """Read and answer the next messages of the handshake."""
        assert self._handshake is not None
        while self._handshake is not None and not self.closed:
            try:
                data = self.sock.recv(self._handshake.due - len(self._handshake_data))
            except OSError as error:
                self._on_read_error(error)
                return
            if not data:
                self._disconnect(f"{self.name} has closed the connection")
                return
            self._handshake_data += data
            if len(self._handshake_data) == self._handshake.due:
                message, self._handshake_data = self._handshake_data, b""
                self._write(self._handshake.receive(message))
                if self._handshake.done and not self.closed:
                    self._cancel_timer()
                    self._handshake, self.open = None, True
                    self.proven(self)
                    self.owner.handle(Opened(self, self.key, self.is_local))

    def _admit(self, frame: Frame, length: int) -> None:
        if not isinstance(frame, SharedMemory):
            self.owner.admit(self, frame, length)

    def _shared_payload(self, length: int) -> tuple[Tensor, int]:
        """The next payload in shared memory, and its checksum."""
        if self.memory is None:
            raise Corrupt("a payload in shared memory, which this connection does not have")
        self._payloads_taken = (self._payloads_taken + 1) & 0xFFFFFFFF
        return self.memory.take(length)

    def _map_memory(self, frame: SharedMemory) -> None:
        """Map the shared memory that the accepting end has created."""
        if self.memory is not None or not self._descriptors:
            raise Corrupt("shared memory that is sent twice or without its descriptor")
        self.owner.admit(self, frame, 0)
        fd = self._descriptors.pop()
        self._close_descriptors()
        received, sent = frame.sizes  # the accepting end puts first what it sends
        self.memory = Memory.join(fd, (sent, received), frame.places)

    def _close_descriptors(self) -> None:
        while self._descriptors:
            with contextlib.suppress(OSError):
                socket.close(self._descriptors.pop())

    def _write(self, data: bytes) -> None:
        if data:
            self._outgoing.append(data)
            self._flush()

    def _flush(self) -> None:
        """Send as much of the queued data as the socket takes."""
        self._flush_scheduled = False
        if self.closed or self._connecting:
            return
        try:
            while self._outgoing:
                chunks = [self._outgoing[k] for k in range(min(len(self._outgoing), 16))]
                sent = self.sock.sendmsg(chunks) if len(chunks) > 1 else self.sock.send(chunks[0])
                while self._outgoing and sent >= len(self._outgoing[0]):
                    done = self._outgoing.popleft()
                    sent -= len(done)
                    if isinstance(done, memoryview) and self._payloads:
                        self._payloads.popleft()
                if sent:
                    self._outgoing[0] = self._outgoing[0][sent:]
        except BlockingIOError:
            self._watch(READ | WRITE)
            if self._closing:
                self._restart_close_timer()
            return
        except OSError as error:
            self._outgoing.clear()
            if not self._closing and self._handshake is None:
                self.ready(READ)  # a `Refused` with the reason may have arrived
            self._disconnect(f"{self.name} is disconnected ({error.strerror or error})")
            return
        if self._closing:
            self._end_sending()
        else:
            self._watch(READ)

    def _end_sending(self) -> None:
        """Close the connection after its last frame.

        Over a network, this waits until the other end disconnects: it has read all frames then. If the socket was
        closed before and another heartbeat arrived, the kernel would drop what it has not sent yet.
        """
        if self.open and not self.is_local:
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_WR)
                self._watch(READ)
                self._restart_close_timer()
                return
        self.release()

    def _watch(self, events: int) -> None:
        if events != self._events:
            self._events = events
            self.reactor.selector.modify(self.sock, events, self)

    # closing

    def _refuse(self, error: Exception) -> None:
        """Disconnect because the other end has broken the protocol, and send it the reason."""
        with contextlib.suppress(OSError):  # the other end may have disconnected already
            self.sock.send(
                encode(Refused(str(error), "lost")) if self._handshake is None else self._handshake.last_bytes
            )
        self._disconnect(str(error), error)

    def _on_read_error(self, error: OSError) -> None:
        """Disconnect, unless the error only means that no data has arrived."""
        if not isinstance(error, BlockingIOError):
            self._disconnect(f"{self.name} is disconnected ({error.strerror or error})")

    def _disconnect(self, reason: str, error: Exception | None = None) -> None:
        """Close the socket, and send `Closed` to the owner in the cases that `Connection` names."""
        if not self.closed:
            notify = not self._closing
            self.release()
            if notify and (self._handshake is None or self.dials or error is not None):
                self.owner.handle(Closed(self, reason, self.key, error))

    def release(self) -> None:
        """Close the socket at once, and drop queued frames. The owner gets no `Closed`."""
        if self.closed:
            return
        self.closed, self.open = True, False
        self.reactor.closing.discard(self)
        self._cancel_timer()
        with contextlib.suppress(KeyError, ValueError):
            self.reactor.selector.unregister(self.sock)
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)
        self.sock.close()
        self._close_descriptors()
        self._outgoing.clear()
        self._payloads.clear()
        self._decoder.close()
        if self.memory is not None:
            self.memory.close()
            self.memory = None


def prepare(sock: socket.socket, timeout: float) -> None:
    """Send small frames without delay, and have the kernel notice a dead machine or a cut wire within ``timeout``
    seconds."""
    if sock.family == getattr(socket, "AF_UNIX", None):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (("TCP_KEEPIDLE", timeout / 2), ("TCP_KEEPINTVL", timeout / 8), ("TCP_KEEPCNT", 4)):
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), max(1, int(value)))
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * timeout))
