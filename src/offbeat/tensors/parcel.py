"""`Parcel`: a large payload, which is computed, checked and sent one chunk at a time."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from torch import Tensor

from ..core.method import Message
from ..kernels import blocks
from ..kernels.batch import export
from ..kernels.blocks import Block
from ..kernels.cores import together
from ..kernels.vector import Vector, peeked
from .tensor_bytes import aligned_bytes, block_digest

Chunk = Tensor | int
"""The bytes of one block, ``uint8 Tensor[n]``; or only their number, if the receiver has them already."""


class Parcel:
    """A large payload of ``length`` bytes, which is kept in ``parts`` so that it never needs one piece of memory.

    The parts are blocks that are yet to be computed and sent, or chunks that were received. A parcel can be opened
    once, unless it is ``reusable``. It then no longer refers to its parts, so that the memory of each is free as soon
    as it is sent or used. ``known`` has the digests of parts that the receiver may have, by index.
    """

    def __init__(
        self, parts: Iterable[Block | Chunk], length: int, known: Mapping[int, int] = {}, reusable: bool = False
    ) -> None:
        self.parts, self.length, self.known, self.reusable = list(parts), length, known, reusable
        self.on_taken: Callable[[Chunk], None] = lambda chunk: None
        """Is called with each chunk that is taken."""
        self._unpacked: Message = None
        self.seconds = 0.0
        """For how long a thread has computed its chunks or unpacked them, if the driver measures that."""

    def numel(self) -> int:
        """The number of bytes, as for a payload that is a tensor."""
        return self.length

    def set_unpacked(self, message: Message) -> None:
        """Replace the parts of a worker's message by the result of `HostMode.unpacking`."""
        self._unpacked, self.parts = message, []

    def take_unpacked(self) -> Message:
        """The message of `set_unpacked`, or None. The parcel gives it up: another thread makes the reply in the
        message's memory, and may begin while the thread that has received the parcel still refers to it."""
        message, self._unpacked = self._unpacked, None
        return message

    def open(self) -> Chunks:
        chunks = Chunks(self.parts, self.known, self.on_taken)
        self.parts = self.parts if self.reusable else []
        return chunks

    def take(self) -> Iterator[Chunk]:
        """The chunks, each of which is computed when it is asked for."""
        return _computed(self.open())


class Chunks:
    """The chunks of an open `Parcel` that are not taken yet.

    One thread may `pop` them while another is `computing` them.
    """

    def __init__(
        self, parts: Iterable[Block | Chunk], known: Mapping[int, int], on_taken: Callable[[Chunk], None]
    ) -> None:
        self._parts: list[Block | Chunk] = list(parts)
        self._known, self._on_taken, self._next = known, on_taken, 0

    @property
    def left(self) -> int:
        return len(self._parts) - self._next

    def has(self, count: int) -> bool:
        """Whether the next ``count`` chunks, or all that are left, need no computation."""
        return not self._lacking(count)

    def pop(self) -> Chunk | None:
        """The next chunk; None if it is not computed yet, or if none is left."""
        if not self.left or not self.has(1):
            return None
        index, self._next = self._next, self._next + 1
        part, self._parts[index] = self._parts[index], 0
        chunk = aligned_bytes(export(part)) if isinstance(part, Block) else part
        self._on_taken(chunk)
        return chunk

    def computing(self, count: int) -> Iterator[None]:
        """Compute chunks, a few in each step, until it `has` the next ``count``."""
        while lacking := self._lacking(count):
            yield from together(lambda k: self._compute(*lacking.pop(k)), len(lacking))

    def _lacking(self, count: int) -> dict[int, tuple[int, Block]]:
        """The blocks among the next ``count`` parts that need computation, with their indices, numbered from 0."""
        first = self._next
        parts = enumerate(self._parts[first : first + count], first)
        blocks = ((k, part) for k, part in parts if isinstance(part, Block) and (k in self._known or not part.is_plain))
        return dict(enumerate(blocks))

    def _compute(self, index: int, block: Block) -> None:
        values = export(block)
        chunk = (
            values.nbytes
            if index in self._known and self._known[index] == block_digest(values)
            else aligned_bytes(values)
        )
        if index >= self._next:  # else another job has stored the block, and it is sent
            self._parts[index] = chunk


Payload = Tensor | Parcel
"""What follows a frame: ``uint8 Tensor[n]``, or a parcel. It belongs to its receiver."""


def _computed(chunks: Chunks) -> Iterator[Chunk]:
    while chunks.left:
        for _ in chunks.computing(1):
            pass
        chunk = chunks.pop()
        assert chunk is not None
        yield chunk
        del chunk


def max_whole() -> int:
    """Bytes of the largest message that is sent as a whole."""
    return 4 * blocks.LARGE


def block_digests(x: Tensor, always: bool = False) -> list[int]:
    """The `block_digest` of each block of a model ``x`` [d]; none if it is sent as a whole, unless ``always``."""
    return list(peeked(block_digest, Vector.of(x))) if always or x.nbytes > max_whole() else []
