"""Shared memory, through which two processes of one machine exchange payloads without a socket.

The accepting end of a connection creates it and passes its descriptor. The memory has no name, so it vanishes with the
last process that uses it. Its size is sealed, because a process that shrank it could make an access of the other one
fail.
"""

from __future__ import annotations

import errno
import os
from typing import Self

import torch
from torch import Tensor

from ...kernels import pages
from ..protocol.form import rounded_up
from ..protocol.frames import Corrupt
from ..protocol.parcel import view
from ..protocol.wire import WORD_MASK

try:
    import fcntl
except ImportError:  # without POSIX only the simulator works
    fcntl = None  # type: ignore[assignment]

ALIGNED = 64
"""Each slot begins at a multiple of this number of bytes, the size of a cache line."""
SEALS = "F_SEAL_SHRINK", "F_SEAL_GROW", "F_SEAL_SEAL"
WRITE_SEALS = 0x18
"""``F_SEAL_WRITE`` and ``F_SEAL_FUTURE_WRITE``, which the memory must not have: mapping it would fail, and torch would
leak a descriptor."""
AVAILABLE = hasattr(os, "memfd_create") and all(hasattr(fcntl, name) for name in SEALS)
"""Whether this system supports such memory."""


class _Slot:
    """A part of the shared memory that holds one payload at a time."""

    def __init__(self, memory: Tensor) -> None:
        self.bytes, self.size = view(memory), memory.numel()  # copies by torch take longer for a tiny model
        self._samples: dict[int, memoryview] = {}  # by length; few occur

    def checksum(self, length: int) -> int:
        """The sum of some 64-bit words of the first ``length`` bytes, a page or more apart, modulo 2**64. It need not find
        damage, as nothing is transmitted, but tells one payload from another."""
        if length not in self._samples:
            words = self.bytes[: rounded_up(length)].cast("Q")
            stride = max(512, len(words) // 1024)
            self._samples[length] = words[(len(words) - 1) % stride :: stride]
        return sum(self._samples[length]) & WORD_MASK


class Memory:
    """One end of the shared memory.

    ``sizes`` are the bytes of the largest payload that this end sends, and of the largest that it receives. Each
    direction has ``places`` slots, which are used in turn.
    """

    def __init__(self, fd: int, sizes: tuple[int, int], places: int, created: bool) -> None:
        """Map the memory behind the descriptor ``fd``. ``created``: this end has created it."""
        self.fd = fd if created else -1
        out, into = (_aligned(size) * places for size in sizes)
        path = f"/dev/fd/{fd}"
        memory = torch.from_file(path, shared=True, size=max(1, out + into), dtype=torch.uint8)
        parts = (memory[:out], memory[out : out + into]) if created else (memory[into : into + out], memory[:into])
        self.out, self.into = ([_Slot(p) for p in part.chunk(places)] if len(part) else [] for part in parts)
        self.sent = self.freed = self.received = 0  # payloads; the other end has taken the `freed` first ones of `sent`

    @classmethod
    def make(cls, sizes: tuple[int, int], places: int) -> Self:
        """Create the memory. Raises ``OSError`` if there is not enough."""
        total = max(1, sum(_aligned(size) * places for size in sizes))
        fd = os.memfd_create("offbeat", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        try:
            if total > _available_bytes() // 2:  # the kernel might kill other processes to get more
                raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
            os.posix_fallocate(fd, 0, total)  # reserve it now: without memory a later access would be a bus error
            fcntl.fcntl(fd, fcntl.F_ADD_SEALS, _seal_bits())
            return cls(fd, sizes, places, True)
        except (OSError, RuntimeError) as error:
            os.close(fd)
            why = error.strerror if isinstance(error, OSError) else str(error).splitlines()[0]
            raise OSError(f"there is no room for {total:,} bytes of shared memory ({why})") from None

    @classmethod
    def join(cls, fd: int, sizes: tuple[int, int], places: int) -> Self:
        """Map the memory that the other end has created, and close ``fd``. Raises `Corrupt` for a wrong size or wrong
        seals."""
        total = max(1, sum(_aligned(size) * places for size in sizes))
        try:
            sealed = fcntl.fcntl(fd, fcntl.F_GET_SEALS) & (_seal_bits() | WRITE_SEALS) == _seal_bits()
            if not sealed or os.fstat(fd).st_size != total:
                raise Corrupt(f"shared memory that is not sealed or not of {total:,} bytes: not touched")
            return cls(fd, sizes, places, False)
        except (OSError, RuntimeError) as error:
            raise Corrupt(f"shared memory that cannot be mapped ({error})") from None
        finally:
            os.close(fd)

    def put(self, data: Tensor) -> int | None:
        """Place a payload in the next slot. Returns its checksum, or None if it does not fit or no slot is free."""
        slot = self._free_slot(length := data.numel())
        if slot is None:
            return None
        slot.bytes[:length] = view(data)
        self.sent += 1
        return slot.checksum(length)

    def take(self, length: int) -> tuple[Tensor, int]:
        """Copy the next payload out of its slot. Returns it and its checksum."""
        if not self.into or length > self.into[0].size:
            raise Corrupt(f"a payload of {length:,} bytes, which is too large for the shared memory")
        slot = self.into[self.received % len(self.into)]
        self.received += 1
        data = pages.empty(length, torch.uint8)
        view(data)[:] = slot.bytes[:length]
        return data, slot.checksum(length)

    def acknowledge(self, taken: int) -> None:
        """Free the slots of payloads that the other end has taken: ``taken`` in all, modulo 2**32."""
        self.freed += (taken - self.freed) & 0xFFFFFFFF if (taken - self.freed) & 0xFFFFFFFF <= len(self.out) else 0

    def close_descriptor(self) -> None:
        """Close the descriptor. The memory stays mapped."""
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)

    def _free_slot(self, length: int) -> _Slot | None:
        if not self.out or self.sent - self.freed >= len(self.out) or length > self.out[0].size:
            return None
        return self.out[self.sent % len(self.out)]


def _available_bytes() -> int:
    """The bytes of memory that are available on this machine."""
    with open("/proc/meminfo") as file:
        return next(1024 * int(line.split()[1]) for line in file if line.startswith("MemAvailable"))


def _aligned(size: int) -> int:
    return -(-size // ALIGNED) * ALIGNED


def _seal_bits() -> int:
    return sum(getattr(fcntl, name) for name in SEALS)
