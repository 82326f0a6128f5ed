"""Encrypted connections: TLS without certificates, since both ends know the run's token.

The key exchange is anonymous, so it does not authenticate the other end. The proofs of `protocol.handshake` do. They
include the channel binding ``tls-unique`` (RFC 5929), which differs between any two connections. This excludes a man in
the middle.
"""

from __future__ import annotations

import os
import socket
import ssl
import tempfile
from functools import cache
from typing import Any

CIPHERS = "ADH-AES128-GCM-SHA256:ADH-AES256-GCM-SHA384:AECDH-AES128-SHA:@SECLEVEL=0"
"""Anonymous key exchange and authenticated encryption. OpenSSL allows anonymous exchange at security level 0 only.
The last suite, with elliptic curves, CBC and HMAC, is for systems whose OpenSSL has no finite-field Diffie-Hellman."""
GROUP = """-----BEGIN DH PARAMETERS-----
MIIBCAKCAQEA//////////+t+FRYortKmq/cViAnPTzx2LnFg84tNpWp4TZBFGQz
+8yTnc4kmz75fS/jY2MMddj2gbICrsRhetPfHtXV/WVhJDP1H18GbtCFY2VVPe0a
87VXE15/V8k1mE8McODmi3fipona8+/och3xWKE2rec1MKzKT0g6eXq8CrGCsyT7
YdEIqUuyyOP7uWrat2DX9GgdT0Kj3jlN9K5W7edjcrsZCwenyO4KbXCeAvzhzffi
7MA0BM0oNC9hkXL+nOmFg/+OTxIy7vKBg8P+OxtMb61zO7X8vC7CIAXFjvGDfRaD
ssbzSibBsu/6iGtCOGEoXJf//////////wIBAg==
-----END DH PARAMETERS-----
"""
"""The Diffie-Hellman group ffdhe2048 of RFC 7919."""


@cache
def tls_context(accepts: bool) -> ssl.SSLContext:
    """The settings of the end that ``accepts`` or dials. Raises ``ValueError`` if this system allows no suite."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2  # 1.3 has no anonymous exchange
    try:
        context.set_ciphers(CIPHERS)
    except ssl.SSLError:
        raise ValueError(
            f"TLS needs one of the suites {CIPHERS.rpartition(':')[0]}, and {ssl.OPENSSL_VERSION} on this machine "
            "allows none: encrypt the network instead, for example with WireGuard"
        ) from None
    if accepts and any(cipher["kea"] == "kx-dhe" for cipher in context.get_ciphers()):
        with tempfile.NamedTemporaryFile("w", suffix=".pem", delete=False) as file:
            file.write(GROUP)
        try:
            context.load_dh_params(file.name)  # takes only a path
        finally:
            os.unlink(file.name)
    return context


class TlsSocket:
    """An encrypted socket with the methods that `Connection` uses. It raises ``BlockingIOError`` instead of
    blocking."""

    def __init__(self, sock: socket.socket, dials: bool) -> None:
        self.family = sock.family
        self._sock = tls_context(not dials).wrap_socket(sock, server_side=not dials, do_handshake_on_connect=False)

    def agree(self) -> bytes:
        """Continue the key exchange. Returns the channel binding once it is complete, and raises ``BlockingIOError``
        until then."""
        self._call(self._sock.do_handshake)
        binding = self._sock.get_channel_binding("tls-unique")
        assert binding is not None
        return binding

    def recv(self, count: int) -> bytes:
        return bytes(self._call(self._sock.recv, count))

    def recv_into(self, space: memoryview) -> int:
        return int(self._call(self._sock.recv_into, space))

    def sendmsg(self, pieces: list[Any]) -> int:
        return self.send(pieces[0])

    def send(self, data: Any) -> int:
        return int(self._call(self._sock.send, data))

    def _call(self, method: Any, *args: Any) -> Any:
        try:
            return method(*args)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise BlockingIOError from None
        except ssl.SSLError as error:  # also for a write to a closed connection; a read returns no bytes then
            raise ConnectionError(error.errno, f"no encrypted connection: {error.reason or error}") from None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)
