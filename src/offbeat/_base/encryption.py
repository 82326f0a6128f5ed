"""Whether connections to other machines are encrypted, and the settings of TLS for a run and for its page."""

import os
import socket
import ssl
import tempfile
from functools import cache

from .switches import is_on

NO_TLS = "OFFBEAT_NO_TLS"
CIPHERS = "ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-ECDSA-AES256-GCM-SHA384"
"""Ephemeral key exchange and authenticated encryption."""
PLACEHOLDER = """\
-----BEGIN CERTIFICATE-----
MIIBPzCB5qADAgECAgEBMAoGCCqGSM49BAMCMBIxEDAOBgNVBAMMB29mZmJlYXQw
IBcNMjcwMTA1MjAxODQzWhgPMjEyNjEyMTIyMDE4NDNaMBIxEDAOBgNVBAMMB29m
ZmJlYXQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAARrF9Hy4SxCR/i85uVjpEDy
dwN9gS3rM6D0oTlF2JjClk/jQuL+Gn+bjufrSnwPnhYrzjNXazFezsu2QGg3v1H1
oyswKTASBgNVHREECzAJggdvZmZiZWF0MBMGA1UdJQQMMAoGCCsGAQUFBwMBMAoG
CCqGSM49BAMCA0gAMEUCIHmfior1AMSCkVYGxmNJ0oQYT71eNGtUkiBreH2JMA8w
AiEA6DOVTtCMCqeQGq7KgPi66/jZ/3ZFfFQc0S0LK7r+cOc=
-----END CERTIFICATE-----
-----BEGIN EC PRIVATE KEY-----
MDECAQEEIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAABoAoGCCqGSM49
AwEH
-----END EC PRIVATE KEY-----
"""
"""A certificate that nobody checks, and its key, which is the number 1. The suites need one, but only to sign the key
exchange: the keys of a connection do not depend on it."""
HANDSHAKE = b"\x16"
"""The first byte of every connection with TLS."""


def is_wanted() -> bool:
    """Whether connections beyond the loopback interface must be encrypted. Raises ``ValueError`` for a bad variable."""
    return not is_on(NO_TLS)


def offers_tls(accepted: socket.socket) -> bool:
    """Whether the other end of an ``accepted`` socket has begun with TLS. It raises as ``recv`` does, and takes no byte."""
    return accepted.recv(1, socket.MSG_PEEK) == HANDSHAKE


@cache
def tls_context(accepts: bool) -> ssl.SSLContext:
    """The settings of the end that ``accepts`` or dials. Raises ``ValueError`` if this system allows no suite."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2  # 1.3 has no tls-unique
    try:
        context.set_ciphers(CIPHERS)
    except ssl.SSLError:
        raise ValueError(
            f"TLS needs one of the suites {CIPHERS}, and {ssl.OPENSSL_VERSION} on this machine "
            f"allows none: encrypt the network instead, for example with WireGuard, and set {NO_TLS}=1"
        ) from None
    if accepts:
        with tempfile.NamedTemporaryFile("w", suffix=".pem", delete=False) as file:
            file.write(PLACEHOLDER)
        try:
            context.load_cert_chain(file.name)  # takes only a path
        finally:
            os.unlink(file.name)
    return context
