"""The secret of a run: how it is read, and how long it must be at an address that other machines can reach."""

import os
from collections.abc import Mapping

SECRET = 16
"""Least number of bytes of a secret that protects a port which other machines can reach."""


def unpadded(text: str) -> str:
    """``text`` without what pasting and editors put around it: spaces, line ends, and a byte order mark."""
    return text.strip().removeprefix("\ufeff").strip()


def read_token(environment: Mapping[str, str] = os.environ) -> str:
    """The token in ``OFFBEAT_TOKEN``; empty if there is none."""
    return unpadded(environment.get("OFFBEAT_TOKEN", ""))


def key(token: str) -> bytes:
    """The bytes of a token that count. The environment may have some that are no UTF-8."""
    return unpadded(token).encode(errors="surrogateescape")


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach an address."""
    return host.strip("[]") in ("localhost", "::1") or host.startswith("127.")


def require_secret(host: str, token: str) -> None:
    """Raise ``ValueError`` if other machines can reach ``host`` and ``token`` is too short to keep them out."""
    if is_exposed(host, token):
        raise ValueError(
            f"host {host!r} can be reached from other machines: set OFFBEAT_TOKEN to a secret of {SECRET} bytes or "
            "more (openssl rand -hex 32 generates one)"
        )


def is_exposed(host: str, token: str) -> bool:
    """Whether other machines can reach ``host`` and ``token`` is too short to keep them out."""
    return not is_loopback(host) and len(key(token)) < SECRET
