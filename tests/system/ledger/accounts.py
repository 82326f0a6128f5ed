"""Which weights belong to a minibatch, and how a trace names it."""

import torch
from torch import Tensor

COPIES, STRIDE = 3, 1024
"""A minibatch moves `COPIES` weights alike, which are `STRIDE` apart: a part of a message would make them differ."""
SIZE = COPIES * STRIDE
BITS = (None, 32, 5, 2, 1, 0.31)
"""`AddedMoves.bits` for the run's own choice, and for each codec."""
ORIGIN = 1.5
"""Where the weights begin if steps are as small as their dtype allows. Else they begin at 0."""
IN_BLOCKS = {
    "offbeat.kernels.blocks.BLOCK": STRIDE,
    "offbeat.kernels.blocks.LARGE": STRIDE,
    "offbeat.model.vitals.WHOLE": 0,
    "offbeat.model.vitals.SAMPLE": SIZE // 3,
}
"""Makes the model a large one: it has a block for each copy of a weight, and only a sample of it is read after a step."""


def direction(minibatch: int, moving: int, dtype: torch.dtype) -> Tensor:
    """What a minibatch adds to the model [SIZE] at a learning rate of 1.

    Only the first ``moving`` ones add anything. In the rounds of the others, a codec sends what it has held back.
    """
    move = torch.zeros(SIZE, dtype=dtype)
    move[minibatch::STRIDE] = float(minibatch < moving)
    return move


def loss_of(minibatch: int) -> float:
    """The loss by which the trace names a minibatch. It falls slowly, so that the watchdog has no complaint."""
    return 2 - minibatch / 2**16


def minibatch_of(loss: float) -> int:
    return round((2 - loss) * 2**16)
