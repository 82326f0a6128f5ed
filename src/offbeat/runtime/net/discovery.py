"""Finds the host of a run on the local network after its address has changed.

A guest broadcasts a question to the run's port, by UDP, and the host answers it. Both prove that they know the token,
and neither reveals it. An answer only names an address to dial: the handshake there decides whom the guest trusts.
"""

import contextlib
import hmac
import secrets
import socket
import threading
import time
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network

import psutil

from ..._base.machine import INTERNAL
from ..._base.security import key

NONCE = 16
"""Random bytes at the beginning of a question."""
PATIENCE = 0.5
"""Seconds for which a guest waits for an answer."""


def _proof(token: str, kind: bytes, nonce: bytes) -> bytes:
    return hmac.digest(key(token), b"offbeat discovery " + kind + nonce, "sha256")


class Beacon:
    """Answers the questions of a run's guests, until `close`. The constructor raises ``OSError`` if the port is taken."""

    def __init__(self, host: str, port: int, token: str) -> None:
        self._token, self._socket = token, socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            self._socket.bind((host, port))
        except OSError:
            self._socket.close()
            raise
        self.port = self._socket.getsockname()[1]
        self._socket.settimeout(PATIENCE)
        self._is_closed = False
        threading.Thread(target=self._answer, name="offbeat's beacon", daemon=True).start()

    def _answer(self) -> None:
        with self._socket:
            while not self._is_closed:
                with contextlib.suppress(OSError):
                    question, asker = self._socket.recvfrom(256)
                    if hmac.compare_digest(question[NONCE:], _proof(self._token, b"question", question[:NONCE])):
                        self._socket.sendto(_proof(self._token, b"answer", question[:NONCE]), asker)

    def close(self) -> None:
        self._is_closed = True


def search(targets: Iterable[str], port: int, token: str) -> str | None:
    """Ask at these addresses, which may be those of broadcasts. Returns the host's address; None if it does not answer."""
    nonce, end = secrets.token_bytes(NONCE), time.perf_counter() + PATIENCE
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        asking.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        for target in targets:
            with contextlib.suppress(OSError):  # its network is down
                asking.sendto(nonce + _proof(token, b"question", nonce), (target, port))
        while (rest := end - time.perf_counter()) > 0:
            asking.settimeout(rest)
            try:
                answer, (address, _) = asking.recvfrom(256)
            except OSError:
                break
            if hmac.compare_digest(answer, _proof(token, b"answer", nonce)):
                return str(address)
    return None


def local_networks() -> list[IPv4Network]:
    """The networks of this machine that have broadcasts. They are read from the system, so nothing is sent."""
    found = (
        IPv4Network(f"{entry.address}/{entry.netmask}", strict=False)
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family == socket.AF_INET and entry.netmask and not name.startswith(INTERNAL)
    )
    return [network for network in found if network.prefixlen < 31 and not network.is_loopback]


def is_nearby(hosts: Iterable[str]) -> bool:
    """Whether one of these addresses or names is an address in one of the `local_networks`."""
    networks = local_networks()
    for host in hosts:
        with contextlib.suppress(ValueError):
            if any(IPv4Address(host) in network for network in networks):
                return True
    return False
