"""The addresses of this machine's network interfaces. They are read from the system, so nothing is sent."""

import contextlib
import socket
import sys
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path

import psutil

INTERNAL = (
    *("docker", "br-", "veth", "virbr", "vmnet", "vboxnet", "cni", "podman", "lxdbr"),
    *("vEthernet (WSL", "vEthernet (Default Switch", "VMware Network Adapter", "VirtualBox Host-Only"),
)
"""Name prefixes of interfaces that lead only to the machine's own containers and virtual machines."""
MAX_IPV6 = 2
"""How many addresses of IPv6 are listed. An interface has many temporary ones."""
UNIQUE_LOCAL = ip_network("fc00::/7")
_TEMPORARY, _EXPIRING = 0x01, 0x20


def addresses() -> list[str]:
    """The addresses at which other machines may reach this one, those of IPv4 first.

    Of IPv6, stable addresses are preferred, since a router's rule names one of them, and then global ones.
    """
    found = dict.fromkeys(a for a in _interfaces() if not (a.is_loopback or a.is_link_local))
    passing = _passing()
    sixes = sorted((a for a in found if a.version == 6), key=lambda a: (a in passing, a in UNIQUE_LOCAL))
    return [str(a) for a in (*(a for a in found if a.version == 4), *sixes[:MAX_IPV6])]


def _interfaces() -> Iterator[IPv4Address | IPv6Address]:
    """Each address of the interfaces that are up, and not `INTERNAL`."""
    down = set[str]()
    with contextlib.suppress(OSError):  # it also asks for their speeds, which some refuse, as in Docker on a Mac
        down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
    for name, entries in psutil.net_if_addrs().items():
        if name not in down and name != "lo" and not name.startswith(INTERNAL):
            for entry in entries:
                if entry.family in (socket.AF_INET, socket.AF_INET6):
                    yield ip_address(entry.address.partition("%")[0])


def _passing() -> set[IPv6Address]:
    """The temporary and expiring addresses on Linux, which lists the newest address first, unlike other systems."""
    lines = []
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # IPv6 is turned off
            lines = [line.split() for line in Path("/proc/net/if_inet6").read_text("utf-8").splitlines()]
    return {IPv6Address(int(words[0], 16)) for words in lines if int(words[4], 16) & (_TEMPORARY | _EXPIRING)}
