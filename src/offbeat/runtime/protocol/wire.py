"""The format of frames and payloads on a connection, which docs/protocol.md specifies, and a decoder for a stream of
them."""

from __future__ import annotations

import ctypes
import struct
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from ...core.method import Message
from ...core.tree import leaves, rebuild
from . import frames
from .frames import Corrupt, Frame

NOTHING = torch.empty(0, dtype=torch.uint8)
"""An empty payload."""

CPU = torch.device("cpu")
"""The device of all payloads."""
DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
"""The dtypes that trainable parameters may have. Frames and snapshots contain an index into this tuple."""

MAGIC = b"obt2"
"""The first bytes of a header."""
_HEADER = struct.Struct("<4sBxxxIIIQQ")
SIZE = _HEADER.size + 4
"""Bytes of a header, including its own CRC-32."""
WORD_MASK = (1 << 64) - 1
"""A mask of 64 bits: sums are taken modulo 2**64."""
MAX_CRC = 1 << 12
"""Bytes of the largest payload whose checksum is a CRC-32."""
MAX_FRAME = 1 << 26
"""Bytes of the largest frame, without its payload. The names and shapes of 50,000 parameters need a tenth of it."""
AT_ONCE = 1 << 16
"""Bytes to read at once even if fewer are due, because several small frames often arrive together."""


class Place(IntEnum):
    """Where the payload of a frame is."""

    NONE = 0
    INLINE = 1  # after the frame
    SHARED = 2  # in memory that both ends map


class Header(NamedTuple):
    """What a header contains about payloads."""

    place: int  # a `Place`
    taken: int  # payloads that the sender has taken from shared memory so far, modulo 2**32
    length: int  # bytes of the frame's payload
    checksum: int  # of the frame's payload


def encode(
    frame: Frame, place: Place = Place.NONE, length: int = 0, checksum: int = 0, taken: int = 0, text: bytes = b""
) -> bytes:
    """The header and the frame as bytes, without the payload. The other parameters are as in `Header`, except ``text``,
    which is the frame in MessagePack if the caller has it already. Raises ``ValueError`` for a frame above `MAX_FRAME`
    bytes."""
    text = text or frames.encode(frame)
    if len(text) > MAX_FRAME:
        raise ValueError(f"a frame {type(frame).__name__} of {len(text):,} bytes: at most {MAX_FRAME:,} are allowed")
    head = _HEADER.pack(MAGIC, place, len(text), zlib.crc32(text), taken & 0xFFFFFFFF, length, checksum)
    return head + zlib.crc32(head).to_bytes(4, "little") + text


class Arrived(NamedTuple):
    """A frame that has arrived completely."""

    frame: Frame
    payload: Tensor
    """``uint8 Tensor[length]``. It is valid until two more payloads arrive on the connection; in shared memory with one
    place, until the next one arrives."""
    header: Header


class Decoder:
    """Decodes a stream of bytes. Read bytes into `free_space`, and pass their number to `received`, which yields
    frames.

    ``admit`` is called with each frame and the length of its payload before there is memory for the payload, and raises
    `Corrupt` if they are not due. ``take_shared`` returns a payload of a given length in shared memory, and its
    checksum. ``allocate`` returns new memory for payloads of a given length, ``uint8 Tensor[length]``.
    """

    def __init__(
        self,
        admit: Callable[[Frame, int], None],
        take_shared: Callable[[int], tuple[Tensor, int]],
        allocate: Callable[[int], Tensor] = lambda length: torch.empty(length, dtype=torch.uint8),
    ) -> None:
        self.admit, self.take_shared, self.allocate = admit, take_shared, allocate
        self.buffer = bytearray(AT_ONCE)
        self.begin = self.end = 0  # the bytes in `buffer` that are not decoded yet
        self.areas = [NOTHING, NOTHING]  # memory for payloads, used alternately
        self.frame: Frame | None = None  # a decoded frame whose payload is not complete
        self.header = Header(Place.NONE, 0, 0, 0)  # its header
        self.payload = NOTHING  # its payload
        self.missing = memoryview(b"")  # the part of `payload` that has not arrived

    def free_space(self) -> memoryview:
        """The memory for the next bytes."""
        return self.missing if self.frame is not None else memoryview(self.buffer)[self.end :]

    def received(self, count: int) -> Iterator[Arrived]:
        """Decode the ``count`` bytes that were read into `free_space`, and yield the frames that are complete now.
        Raises `Corrupt` if a frame is damaged, invalid or not due."""
        if self.frame is not None:
            self.missing = self.missing[count:]
        else:
            self.end += count
        while (arrived := self._next()) is not None:
            yield arrived

    def close(self) -> None:
        """Release the memory. The decoder cannot be used afterwards."""
        self.buffer, self.areas, self.payload, self.missing = bytearray(), [NOTHING, NOTHING], NOTHING, memoryview(b"")

    def _next(self) -> Arrived | None:
        """The next frame; None if it is not complete."""
        if self.frame is None and not self._decode_frame():
            return None
        if len(self.missing) and (count := min(len(self.missing), self.end - self.begin)):
            self.missing[:count] = memoryview(self.buffer)[self.begin : self.begin + count]
            self.missing, self.begin = self.missing[count:], self.begin + count
        if len(self.missing):
            return None
        frame, header, payload, self.frame = self.frame, self.header, self.payload, None
        assert frame is not None
        if header.place == Place.SHARED:
            payload, actual = self.take_shared(header.length)
        else:
            actual = checksum(payload) if header.length else 0
        if actual != header.checksum:
            raise Corrupt(f"{header.length:,} bytes of payload with {type(frame).__name__} do not match their checksum")
        return Arrived(frame, payload, header)

    def _decode_frame(self) -> bool:
        """Decode the next header and frame, and prepare for the payload. False if they are not complete."""
        available = self.end - self.begin
        if available < SIZE:
            self._make_room(SIZE)
            return False
        head = self.buffer[self.begin : self.begin + SIZE]
        magic, place, size, crc, taken, length, payload_checksum = _HEADER.unpack_from(head)
        if magic != MAGIC or zlib.crc32(head[:-4]) != int.from_bytes(head[-4:], "little"):
            raise Corrupt("bytes that are no header of a frame")
        if size > MAX_FRAME or place > Place.SHARED or bool(length) != bool(place):
            raise Corrupt(f"an invalid header: {size:,} bytes of frame, {length:,} bytes of payload at place {place}")
        if available < SIZE + size:
            self._make_room(SIZE + size)
            return False
        begin = self.begin + SIZE
        data = memoryview(self.buffer)[begin : begin + size]
        if zlib.crc32(data) != crc:
            raise Corrupt("a frame that does not match its checksum")
        frame = frames.decode(data)
        self.admit(frame, length)
        self.frame, self.header = frame, Header(place, taken, length, payload_checksum)
        self.begin = begin + size
        self.payload = NOTHING
        if place == Place.INLINE:
            self.payload = self._area(length)
            self.missing = view(self.payload)
        return True

    def _make_room(self, needed: int) -> None:
        """Make room in the buffer for ``needed`` bytes from `begin` on. It grows with the bytes that arrive: a header
        alone cannot make it large."""
        if self.begin and (self.begin == self.end or len(self.buffer) - self.begin < needed):
            rest = bytes(memoryview(self.buffer)[self.begin : self.end])
            self.begin, self.end = 0, len(rest)
            self.buffer[: len(rest)] = rest
        if len(self.buffer) < needed:
            self.buffer = self.buffer + bytearray(max(0, min(needed, 2 * max(self.end, AT_ONCE)) - len(self.buffer)))
        elif len(self.buffer) > AT_ONCE and not self.end:
            self.buffer = bytearray(AT_ONCE)

    def _area(self, length: int) -> Tensor:
        """Memory for a payload, ``uint8 Tensor[length]``. Two areas are used alternately, because new memory costs more
        time than receiving the payload."""
        self.areas.reverse()
        if self.areas[0].numel() < length:
            self.areas[0] = self.allocate(rounded_up(length))
        return self.areas[0][:length]


@dataclass(frozen=True)
class Form:
    """The structure, shapes and dtypes that all messages of one kind have."""

    like: Message  # with tensors on the meta device

    @classmethod
    def of(cls, message: Message) -> Form:
        """The form of ``message``."""
        return cls(rebuild(message, [torch.empty_like(t, device="meta") for t in leaves(message)]))

    @cached_property
    def parts(self) -> list[tuple[int, int, torch.dtype, torch.Size]]:
        """For each tensor: the offset of its first byte, which is a multiple of 8, the offset after its last byte, its
        dtype and its shape."""
        tensors = leaves(self.like)
        begins = accumulate((rounded_up(t.nbytes) for t in tensors), initial=0)
        return [(b, b + t.nbytes, t.dtype, t.shape) for b, t in zip(begins, tensors, strict=False)]

    @cached_property
    def bytes(self) -> int:
        """Bytes of a packed message, in which each tensor begins at a multiple of 8."""
        return sum(rounded_up(t.nbytes) for t in leaves(self.like))

    def pack(self, message: Message, out: Tensor | None = None) -> Tensor:
        """The message as ``uint8 Tensor[bytes]`` in main memory. Raises `Corrupt` if it has another form.

        With ``out`` it is written there, except tensors that are there already. Without ``out``, a message of one
        tensor in main memory is not copied if its size and position allow it.
        """
        parts = leaves(message)
        self.check(parts)
        if out is None and len(parts) == 1 and rounded_up(parts[0].nbytes) == parts[0].nbytes and parts[0].is_cpu:
            flat = parts[0] if parts[0].stride() == (1,) else parts[0].contiguous().reshape(-1)  # see `_views`
            if flat.storage_offset() * flat.element_size() % 8 == 0:  # `checksum` views it as words of 8 bytes
                return flat.view(torch.uint8)
        out = torch.zeros(self.bytes, dtype=torch.uint8) if out is None else out
        for t, target in zip(parts, self._views(out), strict=True):
            if t.data_ptr() != target.data_ptr():
                target.copy_(t.detach() if t.requires_grad else t)
        return out

    def unpack(self, data: Tensor, device: torch.device = CPU) -> Message:
        """The message in ``data``, ``uint8 Tensor[bytes]`` in main memory. Its tensors are views of ``data``, or of one
        copy of it on another ``device``."""
        views = self._views(data if device == CPU else data.to(device))
        return views[0] if isinstance(self.like, Tensor) else rebuild(self.like, views)

    def _views(self, data: Tensor) -> list[Tensor]:
        """The tensors in ``data``, as views. This uses as few tensor operations as possible, because each one may have
        to wait for another thread."""
        views = []
        for begin, end, dtype, shape in self.parts:
            part = (data if end - begin == data.numel() else data[begin:end]).view(dtype)
            views.append(part if part.shape == shape else part.view(shape))
        return views

    def check(self, parts: list[Tensor]) -> None:
        """Raise `Corrupt` unless the tensors have the shapes and dtypes of this form."""
        for t, (_, _, dtype, shape) in zip(parts, self.parts, strict=False):
            if t.shape != shape or t.dtype != dtype:
                raise Corrupt(f"a tensor {tuple(t.shape)} {t.dtype} where {tuple(shape)} {dtype} is due")
        if len(parts) != len(self.parts):
            raise Corrupt(f"{len(parts)} tensors where {len(self.parts)} are due")


def rounded_up(length: int) -> int:
    """``length`` bytes, rounded up to a multiple of 8."""
    return -(-length // 8) * 8


def view(data: Tensor) -> memoryview:
    """The memory of ``data``, ``uint8 Tensor[n]``, for reading and writing. Valid as long as the tensor exists."""
    return memoryview((ctypes.c_ubyte * data.numel()).from_address(data.data_ptr())).cast("B")


def checksum(data: Tensor) -> int:
    """A checksum of ``data``, ``uint8 Tensor[n]``, that reveals accidental damage, but no forgery.

    For up to `MAX_CRC` bytes it is the CRC-32. For more it is the sum of the 64-bit words and of the bytes after them,
    modulo 2**64. That is as fast as memory can be read, but two flipped bits can cancel out.
    """
    if data.numel() <= MAX_CRC:
        return zlib.crc32(view(data))
    words = data.numel() & -8
    rest: list[int] = data[words:].tolist()
    return (int(data[:words].view(torch.int64).sum()) + sum(rest)) & WORD_MASK
