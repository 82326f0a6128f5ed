"""The constants of the quantized format in which shared steps send gradients and weight deltas, one tile at a time.

`shared_steps.pieces` defines the format, and `kernels.tiles` has its compiled form. This module does not import torch.
"""

from enum import IntEnum

GROUP = 320
"""The number of consecutive elements that share a quantization step."""
TERNARY_BITS = 2
"""The value that stands for three levels in place of a number of bits. They really take 1.6 bits."""
ROUNDED_UP = 1 + 2**-7
"""A quantization step is multiplied by this before it is rounded to bfloat16, so that no number is clipped."""
OCTAVE, FINEST_SCALE = 4, 160
"""The code k of a row or column stands for the scale 2 ** (-k / OCTAVE), and is at most `FINEST_SCALE`."""


class Bits(IntEnum):
    """The codecs of shared steps, each named by the bits that it takes for a number."""

    TERNARY = TERNARY_BITS
    FOUR = 4
    EIGHT = 8
    SIXTEEN = 16
    DENSE = 32

    def __str__(self) -> str:
        return {Bits.TERNARY: "ternary", Bits.DENSE: "uncompressed"}.get(self, f"{self.value}-bit")
