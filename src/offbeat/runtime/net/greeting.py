"""The beginning of a connection: TCP connects, TLS agrees on a key, and both ends prove that they know the token."""

import errno
import socket
import time
from typing import Any

from ..._base.security import offers_tls
from ..protocol.wire.handshake import ENCRYPTED, Handshake
from .outbox import Outbox
from .tls import NoAgreement, TlsSocket


class Greeting:
    """Carries out a `Handshake` on a socket that never blocks. A `Connection` has one until it is open.

    Args:
        handshake: The state machine that makes and checks the proofs.
        outbox: The connection's queue of outgoing bytes.
        name: What messages call the other end.
        dials: Whether this end has dialled.
        encrypted: Whether TLS is required. An accepting end also uses it if the other end begins with it.
        is_local: Whether the socket is a Unix socket, which is never encrypted.
    """

    def __init__(
        self, handshake: Handshake, outbox: Outbox, name: str, dials: bool, encrypted: bool, is_local: bool
    ) -> None:
        self.handshake = handshake
        self.is_connecting = dials  # whether the other machine has yet to accept the connection
        self.connect_seconds = 0.0  # how long that has taken
        self.is_tls_pending = encrypted  # whether a key exchange is due, and not complete
        self._outbox, self._name, self._dials, self._is_local = outbox, name, dials, is_local
        self._may_encrypt = not (encrypted or dials or is_local)  # until the first byte tells
        self._received = b""  # of the next message
        self._began = time.perf_counter()
        if dials:
            outbox.add_bytes(handshake.first)

    def finish_connecting(self, sock: socket.socket) -> int:
        """Note that a dialled socket has become writable. Returns its error number, which is 0 if it is connected."""
        self.is_connecting, self.connect_seconds = False, time.perf_counter() - self._began
        try:
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if not code and not self._is_local and sock.getsockname() == sock.getpeername():
                return errno.ECONNREFUSED  # a local port without a listener can get connected to itself
        except OSError:
            return errno.ECONNRESET
        return code

    def detect_tls(self, sock: Any) -> bool:
        """Return whether a key exchange is due. Raises ``BlockingIOError`` until the other end's first byte tells."""
        if self._may_encrypt:
            self.is_tls_pending, self._may_encrypt = offers_tls(sock), False
        return self.is_tls_pending

    def advance(self, sock: Any) -> None:
        """Continue the key exchange and the proofs. ``sock`` must be a `TlsSocket` if `detect_tls` has said so.

        Raises:
            BlockingIOError: The handshake is not complete yet.
            EOFError: The other end has closed the connection.
            PermissionError: The two ends have no common key or token. See `Handshake.receive` for other mistakes.
        """
        handshake = self.handshake
        if self.is_tls_pending:
            handshake.binding, self.is_tls_pending = self._agree_on_key(sock), False
        self._outbox.send(sock)
        while not handshake.done:
            if not (data := sock.recv(handshake.due - len(self._received))):
                raise EOFError
            self._received += data
            if len(self._received) == handshake.due:
                message, self._received = self._received, b""
                if answer := handshake.receive(message):
                    self._outbox.add_bytes(answer)
                    self._outbox.send(sock)

    def refuse(self, sock: Any) -> None:
        """Tell the other end why the handshake has failed. Raises ``OSError``."""
        last = ENCRYPTED if self.is_tls_pending and not self._dials else self.handshake.last_bytes
        if self.is_tls_pending and isinstance(sock, TlsSocket):
            sock.send_unencrypted(last)
        else:
            sock.send(last)

    def _agree_on_key(self, sock: TlsSocket) -> bytes:
        try:
            return sock.agree()
        except NoAgreement as error:
            cure = "check its address and its version" if self._dials else "it must use TLS"
            raise PermissionError(f"{self._name} and this process cannot agree on a key ({error}): {cure}") from None
