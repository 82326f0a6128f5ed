"""What protects the connections of a run and of its live page: the token and TLS.

The *token* is the secret that all processes of a run share. It comes from ``OFFBEAT_TOKEN`` or from a private file, and
must be long enough if other machines can reach the port. Connections to other machines are encrypted with TLS, unless
``OFFBEAT_NO_TLS`` is set. No certificate is checked: the other end proves who it is with the token.
"""

import contextlib
import os
import secrets
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from .files import create_private, private_temporary_folder, state_folder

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
