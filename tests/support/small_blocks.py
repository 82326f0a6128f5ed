"""For a `runs.ForkServer`: all its processes keep models of more than 8 parameters in blocks of 4."""

from offbeat.kernels import blocks

blocks.BLOCK, blocks.LARGE = 4, 8
