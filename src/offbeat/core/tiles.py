"""The constants of the format of a tile, which `shared_steps.codecs` and its kernels share."""

from enum import IntEnum

GROUP = 320
"""Consecutive numbers that share a step."""
TERNARY_BITS = 2
"""Stands for three levels, which take 1.6 bits."""
ROUNDED_UP = 1 + 2**-7
"""A step is multiplied by this before it becomes a bfloat16, so that no number is clipped."""
OCTAVE, FINEST_SCALE = 4, 160
"""The code k of a row or column stands for the scale 2 ** (-k / OCTAVE), and is at most `FINEST_SCALE`."""


class Bits(IntEnum):
    """A codec, by the bits of a number."""

    TERNARY = TERNARY_BITS
    FOUR = 4
    EIGHT = 8
    SIXTEEN = 16
    DENSE = 32

    def __str__(self) -> str:
        return {Bits.TERNARY: "ternary", Bits.DENSE: "uncompressed"}.get(self, f"{self.value}-bit")
