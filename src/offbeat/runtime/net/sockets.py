"""The calls and options of sockets that differ between systems."""

import contextlib
import errno
import math
import os
import socket
import sys
from typing import Any

from ..protocol.wire.framing import Data

MAX_KEEPALIVE = 32_767
"""The most seconds that Linux accepts in the options of keepalive."""
LOCAL_BUFFER = 1 << 22
"""Bytes that a local socket is asked to buffer, so that its ends need not take turns several times for each chunk."""
MAX_JOINED = 1 << 16
"""The most bytes that are copied to send several pieces at once, where the system cannot gather them."""
TCP_MAXRT = 5
"""The option of Windows for the seconds after which it stops retransmitting; -1: never."""


def is_local(sock: Any) -> bool:
    """Whether ``sock`` is a local socket, which Windows lacks."""
    return bool(sock.family == getattr(socket, "AF_UNIX", None))


def connect(family: int, target: tuple[Any, ...]) -> socket.socket:
    """A socket that has begun to connect to ``target``. Raises ``OSError``."""
    sock = socket.socket(family, socket.SOCK_STREAM)
    sock.setblocking(False)
    under_way = errno.EWOULDBLOCK if sys.platform == "win32" else errno.EINPROGRESS
    if (code := sock.connect_ex(target)) not in (0, under_way):
        sock.close()
        raise OSError(code, error_text(code))
    return sock


def error_text(code: int) -> str:
    """What the error number of a socket means."""
    if sys.platform == "win32":
        import ctypes

        return ctypes.FormatError(code).rstrip(". ")
    return os.strerror(code)


def send_pieces(sock: Any, pieces: list[Data]) -> int:
    """Send some bytes of ``pieces``, and return their number. Raises ``BlockingIOError`` if ``sock`` takes none."""
    if len(pieces) > 1 and hasattr(sock, "sendmsg"):
        return int(sock.sendmsg(pieces))
    if len(pieces) == 1 or len(pieces[0]) >= MAX_JOINED:
        return int(sock.send(pieces[0]))
    return int(sock.send(b"".join(first_bytes(pieces, MAX_JOINED))))


def first_bytes(pieces: list[Data], count: int) -> list[Data]:
    """The first ``count`` bytes of ``pieces``, without a copy."""
    result: list[Data] = []
    for piece in pieces:
        if count <= 0:
            break
        result.append(piece if len(piece) <= count else memoryview(piece)[:count])
        count -= len(piece)
    return result


def prepare(sock: socket.socket, timeout: float) -> None:
    """Send small frames without delay, and have the kernel notice a dead machine or a cut wire within ``timeout``
    seconds."""
    if is_local(sock):
        _set_option(sock, socket.SOL_SOCKET, "SO_SNDBUF", LOCAL_BUFFER)
        return
    _set_option(sock, socket.IPPROTO_TCP, "TCP_NODELAY", 1)
    _set_option(sock, socket.SOL_SOCKET, "SO_KEEPALIVE", 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # its name on macOS
    for option, value in (idle, timeout / 2), ("TCP_KEEPINTVL", timeout / 8), ("TCP_KEEPCNT", 4):
        _set_option(sock, socket.IPPROTO_TCP, option, min(max(1, int(value)), MAX_KEEPALIVE))
    limit_silence(sock, timeout)


def limit_silence(sock: socket.socket, seconds: float) -> None:
    """Have the kernel close a connection whose other end has taken no data for ``seconds``; 0: never."""
    if sys.platform == "win32":
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, TCP_MAXRT, min(math.ceil(seconds), 2**31 - 1) or -1)
    else:
        _set_option(sock, socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", min(int(1000 * seconds), 2**31 - 1))


def _set_option(sock: socket.socket, level: int, name: str, value: int) -> None:
    """Set an option, if the system has it. macOS refuses all options of a socket whose connection has ended already.
    The next read reports why it has."""
    if hasattr(socket, name):
        with contextlib.suppress(OSError):
            sock.setsockopt(level, getattr(socket, name), value)
