"""`Parcel`: a large payload, which is computed, checked and sent one chunk at a time."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping

from torch import Tensor

from ...kernels import blocks
from ...kernels.blocks import Block
from ...kernels.cores import together
from ...kernels.vector import Vector, peeked
from .digests import block_digest
from .tensor_bytes import aligned_bytes

Chunk = Tensor | int
"""The bytes of one block, ``uint8 Tensor[n]``; or only their number, if the receiver has them already."""


class Parcel:
    """A payload of ``length`` bytes that consists of ``parts``: blocks that are yet to be sent, or received chunks.

    It can be taken once, unless it is ``reusable``. It then no longer refers to its parts, so that the memory of each
    is free as soon as it is sent or used. ``known`` has the digests of parts that the receiver may have, by index.
    """

    def __init__(
        self, parts: Iterable[Block | Chunk], length: int, known: Mapping[int, int] = {}, reusable: bool = False
    ) -> None:
        self.parts, self.length, self.known, self.reusable = deque(parts), length, known, reusable

    def numel(self) -> int:
        """The number of bytes, as for a payload that is a tensor."""
        return self.length

    def take(self) -> Iterator[Chunk]:
        """The chunks. Each is computed when it is asked for, or with a few before it."""
        parts, known = dict(enumerate(self.parts)), self.known
        if not self.reusable:
            self.parts = deque()
        if not any(isinstance(part, Block) for part in parts.values()):  # it was received
            return (_chunk(parts.pop(k), None) for k in range(len(parts)))
        return together(lambda k: _chunk(parts.pop(k), known.get(k)), len(parts))


Payload = Tensor | Parcel
"""What follows a frame: ``uint8 Tensor[n]``, or a parcel. It belongs to its receiver."""


def _chunk(part: Block | Chunk, known: int | None) -> Chunk:
    if not isinstance(part, Block):
        return part
    values = part.export()
    return values.nbytes if known is not None and known == block_digest(values) else aligned_bytes(values)


def max_whole() -> int:
    """Bytes of the largest message that is sent as a whole."""
    return 4 * blocks.LARGE


def block_digests(x: Tensor, always: bool = False) -> list[int]:
    """The `block_digest` of each block of a model ``x`` [d]; none if it is sent as a whole, unless ``always``."""
    return list(peeked(block_digest, Vector.of(x))) if always or x.nbytes > max_whole() else []
