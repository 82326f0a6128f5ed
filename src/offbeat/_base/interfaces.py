"""The addresses of this machine's network interfaces. They are read from the system, so nothing is sent."""

from __future__ import annotations

import ctypes
import socket
import sys
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address

INTERNAL = ("docker", "br-", "veth", "virbr", "vmnet", "vboxnet", "cni", "podman")
"""Name prefixes of interfaces that lead only to the machine's own containers and virtual machines."""
MAX_IPV6 = 2
"""How many addresses of IPv6 are listed. An interface has many temporary ones."""
_UP, _LOOPBACK = 0x1, 0x8


class _Entry(ctypes.Structure):
    """The beginning of ``struct ifaddrs``, which is the same on Linux and macOS: see getifaddrs(3)."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def addresses() -> list[str]:
    """The addresses at which other machines may reach this one, those of IPv4 first."""
    found = dict.fromkeys(a for name, a in _interfaces() if not (name.startswith(INTERNAL) or a.is_link_local))
    return [str(a) for a in found if a.version == 4] + [str(a) for a in found if a.version == 6][:MAX_IPV6]


def _interfaces() -> Iterator[tuple[str, IPv4Address | IPv6Address]]:
    """The name and each address of the interfaces that are up, except loopback."""
    libc, first = ctypes.CDLL(None), ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)):
        return
    try:
        place = first.value
        while place:
            entry = _Entry.from_address(place)
            place = entry.next
            if entry.address and entry.flags & (_UP | _LOOPBACK) == _UP:
                head = ctypes.string_at(entry.address, 2)  # BSD has the length before the family
                family = int.from_bytes(head, sys.byteorder) if sys.platform == "linux" else head[1]
                if family in (socket.AF_INET, socket.AF_INET6):
                    start, size = (4, 4) if family == socket.AF_INET else (8, 16)
                    yield entry.name.decode(errors="replace"), ip_address(ctypes.string_at(entry.address + start, size))
    finally:
        libc.freeifaddrs(first)
