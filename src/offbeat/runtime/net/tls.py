"""Encrypted connections: TLS without an authority, since both ends know the run's token.

The key exchange is ephemeral and does not authenticate the other end. The proofs of `protocol.wire.framing` do. They
include the channel binding ``tls-unique`` (RFC 5929), which differs between any two connections. This excludes a man in
the middle.
"""

import contextlib
import socket
import ssl
from collections.abc import Callable
from itertools import accumulate
from typing import Any, cast

from ..._base.security import tls_context
from ..protocol.wire.framing import Data

RECORD = 1 << 14
"""Bytes that TLS encrypts, sends and receives in one call."""


class NoAgreement(Exception):
    """The other end has answered the key exchange, but with no TLS or with another kind."""


class TlsSocket:
    """An encrypted socket with the methods that `Connection` uses. It raises ``BlockingIOError`` instead of
    blocking."""

    def __init__(self, sock: socket.socket, dials: bool) -> None:
        """Raises ``OSError`` if the connection of ``sock`` has ended."""
        sock.getpeername()  # `ssl` fails on such a socket too, but leaves its descriptor to the garbage collector
        self.family = sock.family
        self._unfinished = 0  # bytes in a record that the socket has not taken completely
        self._sock = tls_context(not dials).wrap_socket(sock, server_side=not dials, do_handshake_on_connect=False)

    def agree(self) -> bytes:
        """Continue the key exchange. Returns the channel binding once it is complete, and raises ``BlockingIOError``
        until then. Raises `NoAgreement`, or an ``OSError`` if the connection has merely ended."""
        try:
            self._sock.do_handshake()
        except OSError as error:
            if type(error) is ssl.SSLError:  # its subclasses are for a socket that blocks or has ended
                raise NoAgreement(error.reason or error) from None
            raise _as_of_a_socket(error) from None
        binding = self._sock.get_channel_binding("tls-unique")
        assert binding is not None
        return binding

    def recv(self, count: int) -> bytes:
        try:
            return _twice(self._sock.recv, count)
        except OSError as error:
            raise _as_of_a_socket(error) from None

    def recv_into(self, space: memoryview) -> int:
        """Read as many records as have arrived and fit."""
        count, size, read = 0, len(space), self._sock.read
        try:
            while count < size and (more := cast(int, _twice(read, size - count, space[count:]))):
                count += more
        except OSError as error:
            if not count:  # else the next call reports it
                raise _as_of_a_socket(error) from None
        return count

    def send(self, data: Data) -> int:
        return self.sendmsg([data])

    def sendmsg(self, pieces: list[Data]) -> int:
        """Send as many records as the socket takes. The next call must begin with the bytes that were not sent."""
        # a call of OpenSSL that completes one record and fails in the next does not report the first, so each has one
        small = sum(end <= (self._unfinished or RECORD) for end in accumulate(map(len, pieces)))
        count, write, is_long = 0, self._sock.write, small < len(pieces)
        try:
            self._cork(is_long, True)
            for piece in b"".join(pieces[:small]), *pieces[small:]:
                whole = memoryview(piece)
                for start in range(0, len(whole), RECORD):
                    count += _twice(write, record := whole[start : start + RECORD])
        except OSError as error:
            self._unfinished = len(record)
            if not count:
                raise _as_of_a_socket(error) from None
        else:
            self._unfinished = 0
        finally:
            self._cork(is_long, False)
        return count

    def send_unencrypted(self, data: bytes) -> None:
        """Send a few bytes to a process with which no key was agreed."""
        socket.socket.send(self._sock, data)

    def _cork(self, is_long: bool, on: bool) -> None:
        """Let Linux join the records of a long write into full packets. Each would wake the receiver otherwise."""
        if is_long and hasattr(socket, "TCP_CORK"):
            with contextlib.suppress(OSError):  # the write reports a connection that has ended
                self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, on)

    def shutdown(self, how: int) -> None:
        socket.socket.shutdown(self._sock, how)  # that of `ssl` would end the encryption

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)


def _twice[T](call: Callable[..., T], *args: Any) -> T:
    """Read or write, and after an error once more, since that may be another connection's.

    Python leaves some errors in OpenSSL's queue for the thread, and raises them again when any connection would block
    (cpython#148594). So a stranger who breaks off could end a worker's connection.
    """
    try:
        return call(*args)
    except ssl.SSLWantReadError, ssl.SSLWantWriteError:
        raise
    except OSError:
        with contextlib.suppress(ssl.SSLError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")  # this error empties the queue
        if result := call(*args):
            return result
        raise


def _as_of_a_socket(error: OSError) -> OSError:
    """The error that a plain socket raises in the same situation."""
    if isinstance(error, ssl.SSLWantReadError | ssl.SSLWantWriteError):
        return BlockingIOError()
    if isinstance(error, ssl.SSLError):  # also for a write to a closed connection; a read returns no bytes then
        return ConnectionError(error.errno, f"no encrypted connection: {error.reason or error}")
    return error
