"""What protects the connections of a run and of its live page: the token and TLS.

The *token* is the secret that all processes of a run share. It comes from ``OFFBEAT_TOKEN`` or from a private file, and
must be long enough if other machines can reach the port. Connections to other machines are encrypted with TLS, unless
``OFFBEAT_NO_TLS`` is set. No certificate is checked: the other end proves who it is with the token.
"""

import contextlib
import os
import secrets
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from .files import create_private, private_temporary_folder, state_folder
from .switches import is_on

SECRET = 16
"""Least number of bytes of a secret that protects a port which other machines can reach."""
PATIENCE = 5.0
"""Seconds to wait for a secret whose file another process has just created."""


def unpadded(text: str) -> str:
    """``text`` without what pasting and editors put around it: spaces, line ends, and a byte order mark."""
    return text.strip().removeprefix("\ufeff").strip()


def read_token(environment: Mapping[str, str] = os.environ) -> str:
    """The token in ``OFFBEAT_TOKEN``; empty if there is none."""
    return unpadded(environment.get("OFFBEAT_TOKEN", ""))


def users_token() -> str:
    """The token of this user's runs that are given none. All machines that share the home folder have the same one.

    If it cannot be kept private there, it is among the temporary files. Raises ``ValueError`` if that fails too.
    """
    with contextlib.suppress(OSError, ValueError, RuntimeError):  # the last: this user has no home
        return secret_in(state_folder() / "token")
    try:
        return secret_in(private_temporary_folder("state") / "token")
    except (OSError, ValueError) as error:
        raise ValueError(f"there is no private place for a token, so set OFFBEAT_TOKEN to a secret ({error})") from None


def secret_in(path: Path) -> str:
    """The secret in the file ``path``. If there is no such file, it is created with a random one.

    Raises ``OSError``, and ``ValueError`` if another user may know the secret, or if it is too short.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.exists():
        with contextlib.suppress(FileExistsError), open(path, "x", encoding="utf-8", opener=create_private) as file:
            file.write(f"{secrets.token_hex(32)}\n")
    found, until = path.stat(), time.perf_counter() + PATIENCE
    if sys.platform != "win32" and (found.st_uid != os.geteuid() or found.st_mode & 0o077):
        raise ValueError(f"other users may know the token in {path}: delete that file, and a new one is drawn")
    while not (secret := unpadded(path.read_text("utf-8"))) and time.perf_counter() < until:
        time.sleep(0.05)
    if len(key(secret)) < SECRET:
        raise ValueError(f"the token in {path} has fewer than {SECRET} bytes: delete that file, and a new one is drawn")
    return secret


def key(token: str) -> bytes:
    """Return the bytes of a token, without padding around it. A token from the environment need not be valid UTF-8."""
    return unpadded(token).encode(errors="surrogateescape")


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach an address."""
    return host.strip("[]") in ("localhost", "::1") or host.startswith("127.")


def require_secret(host: str, token: str) -> None:
    """Raise ``ValueError`` if other machines can reach ``host``, and a ``token`` is given that is too short to keep them out."""
    if token and not is_loopback(host) and len(key(token)) < SECRET:
        raise ValueError(
            f"host {host!r} can be reached from other machines: set OFFBEAT_TOKEN to a secret of {SECRET} bytes or "
            "more (openssl rand -hex 32 generates one)"
        )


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
