"""Turns tensors into the payload of a frame, and back.

Both ends know the `Form` of a method's message, so its payload has only the numbers. The state that peers have in
`Common` has no fixed form, so its frame lists the names, dtypes and shapes.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import accumulate
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from ...._base.formats import Corrupt
from ....core.membership import Named
from ....core.method import Message
from ....core.tree import leaves, rebuild
from ....kernels import blocks
from ....kernels.blocks import CPU, Block, Formula
from ....kernels.vector import Vector, dense, in_blocks
from ....tensors.description import STATE_DTYPES
from ....tensors.parcel import Chunk, Parcel, Payload, max_whole
from ....tensors.tensor_bytes import aligned_bytes
from . import frames as f

_PADDING = [torch.zeros(size, dtype=torch.uint8, device=CPU) for size in range(8)]


class TensorPart(NamedTuple):
    """Where one tensor of a message lies in the payload, and the dtype in which it is sent."""

    begin: int  # the offset of its first byte in a payload that is sent as a whole, a multiple of 8
    end: int  # the offset after its last byte
    dtype: torch.dtype
    sent_as: torch.dtype
    shape: torch.Size

    @property
    def is_vector(self) -> bool:
        return len(self.shape) == 1

    @property
    def is_long(self) -> bool:
        """Whether it is a vector of several chunks."""
        return self.is_vector and self.shape.numel() > blocks.BLOCK

    def chunk_sizes(self) -> Iterator[int]:
        """The number of elements in each of its chunks."""
        size = self.shape.numel()
        return (min(blocks.BLOCK, size - start) for start in range(0, size, blocks.BLOCK))


@dataclass(frozen=True)
class Form:
    """The structure, shapes and dtypes that all messages of one kind have. It packs and unpacks their payloads.

    A large message is sent in chunks, as a `Parcel`.
    """

    like: Message  # with tensors on the meta device
    narrow: bool = False
    """Whether vectors of float32 travel as bfloat16."""
    in_chunks: bool = False
    """Whether messages are sent in chunks even if they are short, because computing them takes long."""

    @classmethod
    def of(cls, message: Message) -> Form:
        """The form of ``message``."""
        return cls(rebuild(message, [torch.empty(t.shape, dtype=t.dtype, device="meta") for t in leaves(message)]))

    def with_lengths(self, lengths: Sequence[int]) -> Form:
        """The form whose vectors have these ``lengths``. Raises `Corrupt` unless there is one for each."""
        tensors, rest = leaves(self.like), iter(lengths)
        if len(lengths) != (due := sum(t.dim() for t in tensors)):
            raise Corrupt(f"the lengths of {len(lengths)} vectors where {due} are due")
        tensors = [torch.empty(next(rest), dtype=t.dtype, device="meta") if t.dim() else t for t in tensors]
        return Form(rebuild(self.like, tensors), self.narrow, self.is_large)

    @cached_property
    def parts(self) -> list[TensorPart]:
        """Its tensors, in order."""
        return _parts(leaves(self.like), self.narrow)

    @cached_property
    def is_large(self) -> bool:
        """Whether messages are sent in chunks."""
        return self.in_chunks or sum(t.nbytes for t in leaves(self.like)) > max_whole()

    @cached_property
    def _head(self) -> list[TensorPart]:
        """The 0-dim tensors. In a parcel they make up the first chunk, since they say what the others mean."""
        return _parts([t for t in leaves(self.like) if not t.dim()], False)

    @cached_property
    def _first_chunks(self) -> dict[int, int]:
        """For each other part, by index, the number of chunks before it.

        They are sent in this order, short ones first.
        """
        order = sorted((k for k, part in enumerate(self.parts) if part.shape), key=lambda k: self.parts[k].is_long)
        counts = (len(list(self.parts[k].chunk_sizes())) for k in order)
        return dict(zip(order, accumulate(counts, initial=int(bool(self._head))), strict=False))

    @cached_property
    def _first_vector(self) -> int | None:
        return next((k for k, part in enumerate(self.parts) if part.is_vector), None)

    @cached_property
    def bytes(self) -> int:
        """Bytes of a payload. Where tensors are sent together, each begins at a multiple of 8."""
        if self.is_large:
            return _length(self._head) + sum(part.end - part.begin for part in self.parts if part.shape)
        return _length(self.parts)

    def pack(self, message: Message, known: Sequence[int] = (), reusable: bool = False) -> Payload:
        """The payload of ``message``, in whose memory it may be. Raises `Corrupt` for a message of another form.

        ``known`` are the `block_digests` of a model that the receiver has: equal blocks of the message's first vector
        are left out. For ``reusable`` see `Parcel`.
        """
        tensors = leaves(message)
        self.check(tensors)
        if not self.is_large:
            return _together(tensors, self.parts)
        chunks: list[Block | Chunk] = []
        if self._head:
            chunks.append(_together([t for t in tensors if not t.dim()], self._head))
        offered = dict[int, int]()
        for k in self._first_chunks:
            t, part = tensors[k], self.parts[k]
            if k == self._first_vector:
                offered = dict(enumerate(known[: len(list(part.chunk_sizes()))], len(chunks)))
            if t.numel():
                chunks += Vector.of(Vector.of(t if part.is_vector else t.reshape(-1)).to(part.sent_as)).blocks
        return Parcel(chunks, self.bytes, offered, reusable)

    def unpack(self, data: Payload, device: torch.device | None = CPU, own: Tensor | None = None) -> Message:
        """The message in ``data``, in its memory if possible. Raises `Corrupt` if the chunks do not fit this form.

        With a ``device`` all tensors are ordinary ones there. With None, large vectors stay in blocks. ``own`` [d] has
        the blocks that the sender has left out.
        """
        if isinstance(data, Parcel) != self.is_large:
            raise Corrupt(f"a payload of {data.numel():,} bytes that {'is not' if self.is_large else 'is'} in chunks")
        if isinstance(data, Parcel):
            chunks = data.take()
            head = next(chunks, 0) if self._head else None
            parts = {
                k: _vector(self.parts[k], chunks, own if k == self._first_vector else None) for k in self._first_chunks
            }
            tensors = self._assembled(head, parts, device)
            if next(chunks, None) is not None:
                raise Corrupt("a payload with more chunks than are due")
        else:
            tensors = _views(data if device is None or device == CPU else data.to(device), self.parts)
            if self.narrow:
                tensors = [t.to(part.dtype) for t, part in zip(tensors, self.parts, strict=True)]
        return tensors[0] if isinstance(self.like, Tensor) else rebuild(self.like, tensors)

    def unpack_arriving(self, fetch: Callable[[int], Tensor]) -> Message:
        """`unpack` into blocks, while the chunks arrive. ``fetch`` waits for the chunk with an index, and returns it.

        It is called for the chunks of long vectors only when their numbers are needed.
        """

        def arriving(part: TensorPart, index: int, size: int) -> Block:
            return Block(Formula(lambda: _numbers(fetch(index), size, part), ()), size)

        vectors = {}
        for k, first in self._first_chunks.items():
            part = self.parts[k]
            arrivals = [arriving(part, index, size) for index, size in enumerate(part.chunk_sizes(), first)]
            vectors[k] = Vector(arrivals, part.shape.numel(), part.dtype)
        return rebuild(self.like, self._assembled(fetch(0) if self._head else None, vectors, None))

    def _assembled(self, head: Chunk | None, vectors: dict[int, Vector], device: torch.device | None) -> list[Tensor]:
        """The tensors of a parcel with this ``head``, and these numbers for its other parts.

        For ``device`` see `unpack`.
        """
        if head is not None and (isinstance(head, int) or head.numel() != _length(self._head)):
            raise Corrupt(f"a first chunk that does not have {_length(self._head):,} bytes")
        scalars, tensors = iter(() if head is None else _views(head.to(device or CPU), self._head)), []
        for k, part in enumerate(self.parts):
            if not part.shape:
                tensors.append(next(scalars))
            else:
                is_in_blocks = device is None and part.is_long
                tensors.append(vectors[k] if is_in_blocks else dense(vectors[k], device or CPU).view(part.shape))
        return tensors

    def sink(self, put: Callable[[int, Tensor], None]) -> Callable[[int, Tensor], bool]:
        """A `framing.Sink` that checks each chunk of the first tensor, a vector, and passes its numbers on to ``put``."""
        part, first = self.parts[0], self._first_chunks[0]
        sizes = list(part.chunk_sizes())

        def receive(index: int, chunk: Tensor) -> bool:
            if not 0 <= (index := index - first) < len(sizes):
                return False
            _require_size(chunk, sizes[index], part)
            put(index, chunk.view(part.sent_as))
            return True

        return receive

    def check(self, tensors: list[Tensor]) -> None:
        """Raise `Corrupt` unless the tensors have the shapes and dtypes of this form."""
        for t, (_, _, dtype, _, shape) in zip(tensors, self.parts, strict=False):
            if t.shape != shape or t.dtype != dtype:
                raise Corrupt(f"a tensor {tuple(t.shape)} {t.dtype} where {tuple(shape)} {dtype} is due")
        if len(tensors) != len(self.parts):
            raise Corrupt(f"{len(tensors)} tensors where {len(self.parts)} are due")


def _parts(tensors: list[Tensor], narrow: bool) -> list[TensorPart]:
    dtypes = [torch.bfloat16 if narrow and t.dim() and t.dtype is torch.float32 else t.dtype for t in tensors]
    lengths = [t.numel() * dtype.itemsize for t, dtype in zip(tensors, dtypes, strict=True)]
    rows = zip(accumulate(map(rounded_up, lengths), initial=0), lengths, tensors, dtypes, strict=False)
    return [TensorPart(begin, begin + length, t.dtype, dtype, t.shape) for begin, length, t, dtype in rows]


def _length(parts: list[TensorPart]) -> int:
    return parts[-1].end if parts else 0


def _together(tensors: list[Tensor], parts: list[TensorPart]) -> Tensor:
    """The bytes of ``tensors`` in one piece."""
    pieces, end = [], 0
    for t, part in zip(tensors, parts, strict=True):
        pieces += [_PADDING[part.begin - end]] if end < part.begin else []
        pieces.append(_bytes_of(t, part))
        end = part.end
    return pieces[0] if len(pieces) == 1 else torch.cat(pieces or _PADDING[:1])


def _views(data: Tensor, parts: list[TensorPart]) -> list[Tensor]:
    """The reverse of `_together`, as views. This uses as few tensor operations as possible, because each one may have
    to wait for another thread."""
    views = []
    for begin, end, _, dtype, shape in parts:
        part = (data if end - begin == data.numel() else data[begin:end]).view(dtype)
        views.append(part if part.shape == shape else part.view(shape))
    return views


def _bytes_of(t: Tensor, part: TensorPart) -> Tensor:
    """The bytes in which ``t`` is sent. Operations without effect are left out, since each counts for a tiny model."""
    if type(t) is not Tensor or t.requires_grad or not t.is_cpu or t.dtype is not part.sent_as:
        t = torch.empty(part.shape, dtype=part.sent_as, device=CPU).copy_(t.detach())
    return aligned_bytes(t if part.is_vector else t.reshape(-1))


def _vector(part: TensorPart, chunks: Iterator[Chunk], own: Tensor | None) -> Vector:
    """The elements of ``part``, from the next ``chunks``."""
    result: list[Block] = []
    own_blocks: list[Block] = []
    for k, size in enumerate(part.chunk_sizes()):
        chunk = next(chunks, 0)
        _require_size(chunk, size, part)
        if isinstance(chunk, Tensor):
            block = Block(chunk.view(part.sent_as), size)
            widen = partial(_widened, dtype=part.dtype)
            result.append(block if part.sent_as is part.dtype else Block(Formula(widen, (block,)), size))
        elif own is None or own.shape != part.shape:
            raise Corrupt("a payload that leaves out a chunk which its receiver does not have")
        else:
            own_blocks = own_blocks or Vector.of(own.to(part.dtype)).blocks
            result.append(own_blocks[k])
    return Vector(result, part.shape.numel(), part.dtype)


def _numbers(chunk: Tensor, size: int, part: TensorPart) -> Tensor:
    """The ``size`` numbers of ``part`` in one of its chunks."""
    _require_size(chunk, size, part)
    values = chunk.view(part.sent_as)
    return values if part.sent_as is part.dtype else _widened(values, part.dtype)


def _widened(values: Tensor, dtype: torch.dtype) -> Tensor:
    return blocks.concatenated([values], dtype)


def _require_size(chunk: Chunk, size: int, part: TensorPart) -> None:
    length, due = chunk if isinstance(chunk, int) else chunk.numel(), size * part.sent_as.itemsize
    if length != due:
        raise Corrupt(f"a chunk of {length:,} bytes where {due:,} are due")


def rounded_up(length: int) -> int:
    """``length`` bytes, rounded up to a multiple of 8."""
    return -(-length // 8) * 8


MAX_SLOTS, MAX_FRAMING = 32, 1 << 26
"""An optimizer's state may be `MAX_SLOTS` times as large as the method's, and `MAX_FRAMING` bytes more."""
OPTIMIZER = "the script's optimizer"
"""The name of `Lockstep.state` among the tensors."""


class Common(NamedTuple):
    """What peers have in common beside the model before a ``step``, such as an outer momentum.

    It is the `membership.common_part` of a peer's state. A coordinator keeps it without looking into it.
    """

    step: int
    tensors: Named

    def pack(self, own: int = 0) -> tuple[f.CommonState, Payload]:
        """The frame and its payload. ``own``: see `CommonState`."""
        entries = [(name, str(t.dtype), list(t.shape)) for name, t in self.tensors.items()]
        message = tuple(self.tensors.values())
        return f.CommonState(self.step, entries, own), Form.of(message).pack(message)

    @classmethod
    def unpack(cls, frame: f.CommonState, payload: Payload, device: torch.device | None) -> Self:
        """The reverse of `pack`, for a frame that has a `payload_size`. For ``device`` see `Form.unpack`."""
        message = _form(frame).unpack(payload, device)
        tensors = message if device is not None else in_blocks(message)
        return cls(frame.step, dict(zip((name for name, _, _ in frame.tensors), tensors, strict=True)))

    def state_dict(self) -> dict[str, Any]:
        """The state as a snapshot stores it. Its tensors are `detached`, because a snapshot uses up what it writes."""
        return {"step": self.step, "tensors": detached(self.tensors)}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> Self:
        return cls(state["step"], in_blocks(state["tensors"]))


def detached(tensors: Named) -> Named:
    """``tensors`` in main memory. Large vectors are not copied: they are other objects with the same blocks."""
    return {name: t.alias() if isinstance(t, Vector) else t.to("cpu", copy=True) for name, t in tensors.items()}


def payload_size(frame: f.CommonState, model: int) -> int:
    """The bytes that are due with ``frame``; -1 if it describes no state of a ``model`` with this many bytes."""
    if any(dtype not in STATE_DTYPES for _, dtype, _ in frame.tensors):
        return -1
    size = sum(math.prod(max(n, 1) for n in shape) * STATE_DTYPES[dtype].itemsize for _, dtype, shape in frame.tensors)
    return _form(frame).bytes if size <= MAX_SLOTS * model + MAX_FRAMING else -1


def _form(frame: f.CommonState) -> Form:
    like: list[Tensor] = [torch.empty(shape, dtype=STATE_DTYPES[d], device="meta") for _, d, shape in frame.tensors]
    return Form(tuple(like))
