"""Which addresses other machines can reach, and how long the secret of a run must then be."""

SECRET = 16
"""Least number of bytes of a secret that protects a port which other machines can reach."""


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach an address."""
    return host.strip("[]") in ("localhost", "::1") or host.startswith("127.")


def require_secret(host: str, token: str) -> None:
    """Raise ``ValueError`` if other machines can reach ``host`` and ``token`` is too short to keep them out."""
    if is_exposed(host, token):
        raise ValueError(
            f"host {host!r} can be reached from other machines: set OFFBEAT_TOKEN to a secret of {SECRET} bytes or "
            "more (openssl rand -hex 32 makes one) first"
        )


def is_exposed(host: str, token: str) -> bool:
    """Whether other machines can reach ``host`` and ``token`` is too short to keep them out."""
    return not is_loopback(host) and len(token.encode()) < SECRET
