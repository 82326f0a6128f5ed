"""The bytes on a connection, as docs/protocol.md specifies them: the handshake, and then frames and payloads.

In the handshake, both ends prove that they know the run's token, and compare their protocol versions:

    dialling end                       accepting end
    greeting, 32 random bytes   ->
                                <-     greeting, 32 random bytes
    proof, lane                 ->
                                <-     proof, or `REFUSAL`

A decoder turns the bytes that follow back into frames and payloads.
"""

import hashlib
import hmac
import struct
import zlib
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor

from ...._base import formats
from ...._base.formats import Corrupt
from ...._base.security import key
from ....kernels import blocks, pages
from ....tensors.parcel import Chunk, Parcel, Payload
from ....tensors.tensor_bytes import view
from . import frames
from .frames import Frame

NOTHING = torch.empty(0, dtype=torch.uint8)
"""An empty payload."""

DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
"""The dtypes that the vector of a model may have. Frames and snapshots contain an index into this tuple."""

MAGIC = b"obt5"
"""The first bytes of a header."""
_HEADER = struct.Struct("<4sBxxxIIQQ")
SIZE = _HEADER.size + 4
"""Bytes of a header, including its own CRC-32."""
WORD_MASK = (1 << 64) - 1
"""A mask of 64 bits: sums are taken modulo 2**64."""
MAX_CRC = 1 << 12
"""Bytes of the largest payload whose checksum is a CRC-32."""
MAX_FRAME = 1 << 26
"""Bytes of the largest frame, without its payload. The names and shapes of 50,000 parameters need a tenth of it."""
MAX_TENSORS = 1 << 12
"""The most tensors in a message. Each may end with a short chunk."""
AT_ONCE = 1 << 16
"""Bytes to read at once even if fewer are due, because several small frames often arrive together."""
WITH_MESSAGES = (
    frames.Model, frames.SetValues, frames.Push, frames.Reply, frames.PeerMessage, frames.FirstState, frames.Inherit,
    frames.PeerVisit, frames.Answer, frames.Mean, frames.CommonState,
)  # fmt: skip
"""The frames whose payload has a `Form`, and so may come in chunks."""
Data = bytes | memoryview
"""Bytes to be sent."""


class PayloadPlace(IntEnum):
    """Where the payload of a frame is."""

    NONE = 0
    INLINE = 1  # after the frame
    CHUNKS = 2  # in the chunks that follow
    # headers without a frame
    CHUNK = 3  # the next chunk follows this header
    KNOWN = 4  # the next chunk is left out, because the receiver has it
    BUSY = 5  # no payload: the sender is alive, but does not read at present


class Header(NamedTuple):
    """What the header of a frame or a chunk says about its payload."""

    place: int  # a `PayloadPlace`
    length: int  # bytes of the frame's payload
    checksum: int  # of the frame's payload


def encode(
    frame: Frame | None,
    place: PayloadPlace = PayloadPlace.NONE,
    length: int = 0,
    checksum: int = 0,
    text: bytes = b"",
) -> bytes:
    """The header and the frame, if any, as bytes, without the payload. The other parameters are as in `Header`, except
    ``text``, which is the frame in MessagePack if the caller has it already. Raises ``ValueError`` for a frame above
    `MAX_FRAME` bytes."""
    text = text or (b"" if frame is None else frames.encode(frame))
    if len(text) > MAX_FRAME:
        raise ValueError(f"a frame {type(frame).__name__} of {len(text):,} bytes: at most {MAX_FRAME:,} are allowed")
    head = _HEADER.pack(MAGIC, place, len(text), zlib.crc32(text), length, checksum)
    return head + zlib.crc32(head).to_bytes(4, "little") + text


def encode_chunk(chunk: Chunk) -> list[Data]:
    """The header of a chunk, and its bytes."""
    if isinstance(chunk, int):
        return [encode(None, PayloadPlace.KNOWN, chunk)]
    return [encode(None, PayloadPlace.CHUNK, chunk.numel(), checksum(chunk)), view(chunk)]


class Arrived(NamedTuple):
    """A frame that has arrived completely, with its payload."""

    frame: Frame
    payload: Payload


Sink = Callable[[int, Tensor], bool]
"""Is offered the index and the bytes of each chunk of a payload.

If it takes them, the payload only keeps their length.
"""


class Decoder:
    """Decodes a stream of bytes. Read bytes into `free_space`, and pass their number to `received`, which yields
    frames. Each payload has memory of its own.

    ``admit`` is called with each frame and the length of its payload before there is memory for the payload, and raises
    `Corrupt` if they are not due. ``may_begin`` is asked with the length of a payload in chunks before it is read, and
    ``may_end`` before it is yielded. While they return False the decoder is `blocked`, and each call of `received` asks
    again.
    """

    def __init__(
        self,
        admit: Callable[[Frame, int], None],
        may_begin: Callable[[int], bool] = lambda length: True,
        may_end: Callable[[], bool] = lambda: True,
    ) -> None:
        self.admit, self.may_begin, self.may_end = admit, may_begin, may_end
        self.sinks: dict[type[Frame], Sink] = {}
        """Where the chunks that follow a kind of frame go, instead of being kept."""
        self.blocked = False
        self.sender_is_busy = False  # whether the last header said so
        self.buffer = bytearray(AT_ONCE)
        self.begin = self.end = 0  # the bytes in `buffer` that are not decoded yet
        self.frame: Frame | None = None  # a decoded frame whose payload is not complete
        self.header = Header(PayloadPlace.NONE, 0, 0)  # its header
        self.chunks: list[Chunk] | None = None  # those of its payload so far; None: it has none, or may not begin yet
        self.due = 0  # bytes of its chunks that have not arrived
        self.reading: Header | None = None  # the header of the payload or chunk that is being read
        self.data = NOTHING  # the memory for that
        self.missing = memoryview(b"")  # the part of `data` that has not arrived

    def free_space(self) -> memoryview:
        """The memory for the next bytes."""
        if self.reading is not None:
            return self.missing
        # the bytes of a chunk that were read together with its header would have to be copied
        return memoryview(self.buffer)[self.end : self.begin + SIZE if self.due else None]

    def received(self, count: int) -> Iterator[Arrived]:
        """Decode the ``count`` bytes that were read into `free_space`, and yield the frames that are complete now.
        Raises `Corrupt` if a frame is damaged, invalid or not due."""
        if self.reading is not None:
            self.missing = self.missing[count:]
        else:
            self.end += count
        while (arrived := self._next()) is not None:
            yield arrived

    def close(self) -> None:
        """Release the memory. The decoder cannot be used afterwards."""
        self.buffer, self.chunks, self.data, self.missing = bytearray(), None, NOTHING, memoryview(b"")

    def _next(self) -> Arrived | None:
        """The next frame; None if it is not complete."""
        while True:
            if self.reading is not None:
                if (data := self._read(self.reading)) is None:
                    return None
                if self.chunks is None:
                    return self._arrived(data)
                self._add_chunk(self.chunks, data)
            elif self.frame is not None and self.chunks is None:
                self.blocked = not self.may_begin(self.due)
                if self.blocked:
                    return None
                self.chunks = []
            elif self.chunks is not None and not self.due:
                self.blocked = not self.may_end()
                return None if self.blocked else self._arrived(Parcel(self.chunks, self.header.length))
            elif not self._decode_header():
                return None

    def _arrived(self, payload: Payload) -> Arrived:
        frame, self.frame, self.chunks = self.frame, None, None
        assert frame is not None
        return Arrived(frame, payload)

    def _read(self, header: Header) -> Tensor | None:
        """The payload or chunk of ``header``; None if it is not complete."""
        if len(self.missing) and (count := min(len(self.missing), self.end - self.begin)):
            self.missing[:count] = memoryview(self.buffer)[self.begin : self.begin + count]
            self.missing, self.begin = self.missing[count:], self.begin + count
        if len(self.missing):
            return None
        data, self.data, self.missing, self.reading = self.data, NOTHING, memoryview(b""), None
        if (checksum(data) if header.length else 0) != header.checksum:
            name = type(self.frame).__name__
            raise Corrupt(f"{header.length:,} bytes of payload with {name} do not match their checksum")
        return data

    def _add_chunk(self, chunks: list[Chunk], chunk: Chunk) -> None:
        sink = self.sinks.get(type(self.frame))  # type: ignore[arg-type]
        if isinstance(chunk, Tensor) and sink is not None and sink(len(chunks), chunk):
            chunk = chunk.numel()
        chunks.append(chunk)
        self.due -= chunk if isinstance(chunk, int) else chunk.numel()

    def _decode_header(self) -> bool:
        """Decode the next header and its frame, and prepare for what follows. False if they are not complete."""
        available = self.end - self.begin
        if available < SIZE:
            self._make_room(SIZE)
            return False
        head = self.buffer[self.begin : self.begin + SIZE]
        magic, place, size, crc, length, payload_checksum = _HEADER.unpack_from(head)
        if magic != MAGIC or zlib.crc32(head[:-4]) != int.from_bytes(head[-4:], "little"):
            raise Corrupt("bytes that are not the header of a frame")
        has_payload = place not in (PayloadPlace.NONE, PayloadPlace.BUSY)
        if (
            size > (MAX_FRAME if place < PayloadPlace.CHUNK else 0)
            or place > PayloadPlace.BUSY
            or bool(length) != has_payload
        ):
            raise Corrupt(f"an invalid header: {size:,} bytes of frame, {length:,} bytes of payload at place {place}")
        if self.due and place < PayloadPlace.CHUNK:
            raise Corrupt(f"a frame where {self.due:,} bytes of chunks are due")
        if available < SIZE + size:
            self._make_room(SIZE + size)
            return False
        header, begin = Header(place, length, payload_checksum), self.begin + SIZE
        self.sender_is_busy = place == PayloadPlace.BUSY
        if place < PayloadPlace.CHUNK:
            self._begin_frame(header, memoryview(self.buffer)[begin : begin + size], crc)
        elif has_payload:
            self._begin_chunk(header)
        self.begin = begin + size
        return True

    def _begin_frame(self, header: Header, text: memoryview, crc: int) -> None:
        if zlib.crc32(text) != crc:
            raise Corrupt("a frame that does not match its checksum")
        frame = frames.decode(text)
        self.admit(frame, header.length)
        self.frame, self.header = frame, header
        if header.place != PayloadPlace.CHUNKS:
            self._begin_reading(header)
        elif isinstance(frame, WITH_MESSAGES):
            self.due = header.length
        else:
            raise Corrupt(f"{type(frame).__name__} with a payload in chunks")

    def _begin_chunk(self, header: Header) -> None:
        chunks = self.chunks
        if chunks is None or header.length > (most := min(self.due, 8 * max(blocks.BLOCK, MAX_TENSORS))):
            raise Corrupt(f"a chunk of {header.length:,} bytes where {0 if chunks is None else most:,} are due")
        if len(chunks) > MAX_TENSORS + self.header.length // blocks.BLOCK:
            raise Corrupt(f"more than {len(chunks):,} chunks for {self.header.length:,} bytes")
        if header.place == PayloadPlace.KNOWN:
            self._add_chunk(chunks, header.length)
        else:
            self._begin_reading(header)

    def _begin_reading(self, header: Header) -> None:
        self.reading = header
        if header.place in (PayloadPlace.INLINE, PayloadPlace.CHUNK):
            self.data = pages.empty(header.length, torch.uint8)
            self.missing = view(self.data)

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


def checksum(data: Tensor) -> int:
    """A checksum of ``data``, ``uint8 Tensor[n]``, that reveals accidental damage, but no forgery.

    For up to `MAX_CRC` bytes it is the CRC-32. For more it is the sum of the 64-bit words and of the bytes after them,
    modulo 2**64. That is as fast as memory can be read, but two flipped bits can cancel out.
    """
    if data.numel() <= MAX_CRC:
        return zlib.crc32(view(data))
    words = data.numel() & -8
    if words == data.numel():
        return int(data.view(torch.int64).sum()) & WORD_MASK
    return (int(data[:words].view(torch.int64).sum()) + sum(view(data)[words:])) & WORD_MASK


GREETING = f"{formats.PROTOCOL:<23}\n".encode()
"""The first bytes from each end. Their length is the same in all versions, so that each can recognise the others."""
NONCE = 32
"""The number of random bytes after the greeting."""
ENCRYPTED = f"{'offbeat needs tls://':<23}\n".encode() + bytes(NONCE)
"""The answer to an unencrypted connection from an end that accepts only encrypted ones."""
REFUSAL = bytes(32)
"""The answer to a wrong proof. It distinguishes a wrong token from a process that has ended."""
STREAM_NAME = 16
"""The number of random bytes that name a stream."""
_LANE = struct.Struct(f"<{STREAM_NAME}sIB")


class Lane(NamedTuple):
    """Which lane of which stream a TCP connection is: see `net.stream`. Lane 0 of generation 0 begins a stream."""

    stream: bytes = bytes(STREAM_NAME)
    generation: int = 0  # rises each time all lanes are replaced
    number: int = 0


class Handshake:
    """One end of a handshake. Send `first`. Then pass `due` bytes at a time to `receive`, and send what it returns,
    until `done`."""

    def __init__(
        self, token: str, nonce: bytes, dials: bool, name: str, binding: bytes = b"", lane: Lane | None = None
    ) -> None:
        """``nonce`` are `NONCE` random bytes. ``dials`` is whether this end has dialled. ``name`` is the other end's,
        for messages. ``binding`` is the channel binding of an encrypted connection (RFC 5929): only its two ends have
        the same. The accepting end learns the ``lane`` from the dialling one."""
        self.lane = lane or Lane()
        self.key, self.binding, self.nonce, self.dials, self.name = key(token), binding, nonce, dials, name
        self.other_nonce = b""
        self.first = GREETING + nonce if dials else b""
        self.due = len(GREETING) + NONCE
        self.done = False

    def receive(self, data: bytes) -> bytes:
        """The answer to ``data``, which are `due` bytes.

        Raises ``PermissionError`` if the tokens differ or the other end requires encryption, `OtherVersion` for another
        version of the protocol, and `Corrupt` for anything else. The caller then sends `last_bytes` and disconnects.
        """
        if data == ENCRYPTED:
            raise PermissionError(
                f"{self.name} accepts only encrypted connections: unset OFFBEAT_NO_TLS here, or write tls:// before its address"
            )
        if not self.other_nonce:
            text = data[: len(GREETING) - 1].decode("latin-1") if data[len(GREETING) - 1 :][:1] == b"\n" else ""
            if not formats.check(text, formats.PROTOCOL, self.name):
                raise Corrupt(f"{self.name} does not speak offbeat's protocol")
            self.other_nonce, self.due = data[len(GREETING) :], len(REFUSAL) + (0 if self.dials else _LANE.size)
            return self._proof(b"dials") + _LANE.pack(*self.lane) if self.dials else GREETING + self.nonce
        if not self.dials:
            data, self.lane = data[: len(REFUSAL)], Lane(*_LANE.unpack_from(data, len(REFUSAL)))
        if data == REFUSAL and self.dials:
            raise PermissionError(f"{self.name} refuses the token: set OFFBEAT_TOKEN to the same secret at both ends")
        if not hmac.compare_digest(data, self._proof(b"accepts" if self.dials else b"dials")):
            if self.dials:
                raise PermissionError(f"{self.name} does not know this run's token: check OFFBEAT_TOKEN")
            raise PermissionError(f"{self.name} does not know the token")
        self.done = True
        return b"" if self.dials else self._proof(b"accepts")

    @property
    def last_bytes(self) -> bytes:
        """The last bytes to send after `receive` has raised. From them the dialling end learns the reason."""
        if self.dials:
            return b""
        return REFUSAL if self.other_nonce else GREETING + self.nonce

    def _proof(self, side: bytes) -> bytes:
        """The proof that one end knows the token. It is valid only for this connection, its lane, and this ``side``."""
        nonces = (self.nonce, self.other_nonce) if self.dials else (self.other_nonce, self.nonce)
        return hmac.new(
            self.key, b"".join((side, *nonces, _LANE.pack(*self.lane), self.binding)), hashlib.sha256
        ).digest()
