"""What a server says when it begins to listen: how a worker joins, and whether strangers could read along."""

from __future__ import annotations

import contextlib
import ipaddress
import shlex
import socket
from pathlib import Path

from .._base.token import is_loopback


def invitation(address: str, has_token: bool, where: Path | None = None) -> str:
    """The command with which a worker joins the server at ``address``. It names the token, and does not contain it.

    ``where`` is the file to which the server has written the token.
    """
    host = address.removeprefix("tls://").rpartition(":")[0]
    place = "this machine (others need --host)" if is_loopback(host) else "another machine"
    command = f"offbeat worker --server {shlex.quote(address)} SCRIPT"
    if not has_token:
        return f"to join from {place}, run\n  {command}"
    source = "this server's OFFBEAT_TOKEN" if where is None else f"the token in {where}"
    return f"to join from {place}, run this with {source} for TOKEN\n  OFFBEAT_TOKEN=TOKEN {command}"


def plain_text_warning(*hosts: str) -> str:
    """The warning for a server without TLS that is reached at these ``hosts``; empty if none is a public address."""
    for host in filter(None, hosts):
        with contextlib.suppress(OSError, UnicodeError):  # a name that only the workers' machines know
            for *_, address in socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM):
                if ipaddress.ip_address(address[0]).is_global:
                    return (
                        f"{host} is a public address, and connections are not encrypted: whoever is on their path can "
                        "read and change the model. Start the server with --tls"
                    )
    return ""
