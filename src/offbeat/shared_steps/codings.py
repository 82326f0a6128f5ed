"""The pairs of codecs that a shared step can use for its gradients and its weight delta."""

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
"""The finest first. The rounding of a gradient changes the result more than that of a weight delta, so the weight delta
gives way first."""
LEAST_COMPRESSED = 256
"""A model with fewer parameters is never compressed."""


class Coding(NamedTuple):
    """The quantization of a shared step: a codec for gradients, one for weight deltas, and the sizes of both messages
    in bytes."""

    gradient: Bits
    weight_delta: Bits
    gradient_bytes: float
    weight_delta_bytes: float
    pieces: int  # in a message

    @property
    def bytes(self) -> float:
        return self.gradient_bytes + self.weight_delta_bytes

    def __str__(self) -> str:
        if self.gradient is self.weight_delta:
            return f"{self.weight_delta} messages"
        return f"{self.gradient} gradients and {self.weight_delta} weight deltas"


class PackerPair(NamedTuple):
    """The two `Packer` objects of a model, for its weight deltas and for its gradients. They are all that a process
    needs to encode and decode its messages."""

    weight_deltas: Packer
    gradients: Packer

    @classmethod
    def of(cls, buckets: BucketLayout) -> PackerPair:
        return cls(Packer(buckets, is_gradient=False), Packer(buckets, is_gradient=True))

    @property
    def buckets(self) -> BucketLayout:
        return self.weight_deltas.buckets

    def codings(self, bits: float | None = None) -> list[Coding]:
        """Return the codings that a run can choose from, the finest first. Each has shorter messages than the one
        before. If the user has limited the ``bits`` per number, only one is returned."""
        found: list[Coding] = []
        pairs = PAIRS if self.buckets.size >= LEAST_COMPRESSED else PAIRS[:1]
        for up, down in pairs:
            coding = Coding(up, down, self.gradients.bytes(up), self.weight_deltas.bytes(down), len(self.buckets))
            if not found or coding.bytes < found[-1].bytes:
                found.append(coding)
        if bits is None:
            return found
        dense_bits = 8 * found[0].weight_delta_bytes / self.buckets.size
        if bits >= min(dense_bits, 32):
            return found[:1]
        fitting = [coding for coding in found if coding.gradient <= bits]
        return fitting[:1] or found[-1:]
