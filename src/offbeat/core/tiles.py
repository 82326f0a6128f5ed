"""The constants of the format of a tile, which `shared_steps.codecs` and its kernels share."""

GROUP = 320
"""Consecutive numbers that share a step."""
TERNARY_BITS = 2
"""Stands for three levels, which take 1.6 bits."""
ROUNDED_UP = 1 + 2**-7
"""A step is multiplied by this before it becomes a bfloat16, so that no number is clipped."""
OCTAVE, FINEST_SCALE = 4, 160
"""The code k of a row or column stands for the scale 2 ** (-k / OCTAVE), and is at most `FINEST_SCALE`."""
