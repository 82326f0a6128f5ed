"""The pairs of codecs that a shared step can use for its gradients and its move."""

from typing import NamedTuple

from ..core.tiles import Bits
from .buckets import BucketLayout
from .pieces import Packer

PAIRS = (
    (Bits.DENSE, Bits.DENSE),
    (Bits.SIXTEEN, Bits.SIXTEEN),
    (Bits.EIGHT, Bits.EIGHT),
    (Bits.EIGHT, Bits.FOUR),
    (Bits.FOUR, Bits.FOUR),
    (Bits.FOUR, Bits.TERNARY),
)
"""The finest first. The rounding of a gradient changes the result more than that of a move, so the move gives way first."""
SMALLEST = 256
"""A model with fewer parameters is never compressed."""


class Coding(NamedTuple):
    """The codecs of a shared step, and the bytes of their messages."""

    gradient: Bits
    move: Bits
    gradient_bytes: float
    move_bytes: float
    pieces: int  # in a message

    @property
    def bytes(self) -> float:
        return self.gradient_bytes + self.move_bytes

    def __str__(self) -> str:
        if self.gradient is self.move:
            return f"{self.move} messages"
        return f"{self.gradient} gradients and {self.move} weight deltas"


class PackerPair(NamedTuple):
    """The packers of a model's moves and of its gradients: all that a process needs to code its messages."""

    moves: Packer
    gradients: Packer

    @classmethod
    def of(cls, buckets: BucketLayout) -> PackerPair:
        return cls(Packer(buckets, is_gradient=False), Packer(buckets, is_gradient=True))

    @property
    def buckets(self) -> BucketLayout:
        return self.moves.buckets

    def codings(self, bits: float | None = None) -> list[Coding]:
        """Those that are shorter than all finer ones, the finest first. ``bits`` is a user's limit, and leaves one."""
        found: list[Coding] = []
        pairs = PAIRS if self.buckets.size >= SMALLEST else PAIRS[:1]
        for up, down in pairs:
            coding = Coding(up, down, self.gradients.bytes(up), self.moves.bytes(down), len(self.buckets))
            if not found or coding.bytes < found[-1].bytes:
                found.append(coding)
        if bits is None:
            return found
        dense_bits = 8 * found[0].move_bytes / self.buckets.size
        if bits >= min(dense_bits, 32):
            return found[:1]
        fitting = [coding for coding in found if coding.gradient <= bits]
        return fitting[:1] or found[-1:]
