"""For a `runs.ForkServer`: all its processes keep the ledger's model in blocks, one for each copy of a weight."""

from offbeat.kernels import blocks

from .accounts import STRIDE

blocks.BLOCK, blocks.LARGE = STRIDE, STRIDE
