"""BMUF: local SGD with block momentum. Each average of the models moves the global model G by a filtered step S.

classic:   S <- BM S + block_lr (G - mean_i W_i);   G <- G - S
Nesterov:  the same, then  G <- G - BM S
"""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.periodic import OuterMethod
from ..core.values import require


class BMUFState(NamedTuple):
    """The outer state of BMUF, which is the same at all workers."""

    x: Tensor  # where the block began (G) [d]
    s: Tensor  # block momentum, in units of a step (S) [d]


@dataclass(frozen=True)
class BMUF(OuterMethod):
    """Blockwise model-update filtering with classic block momentum (CBM).

    Chen, Huo. Scalable training of deep learning machines by incremental block training with intra-block parallel
    optimization and blockwise model-update filtering. ICASSP 2016.
    Differences from the paper: its text was not available. The form is fairseq's, which uses the mean over workers.
    CNTK's form, S <- eta S + (1 - eta) zeta sum_i (G - W_i), corresponds to block_momentum = eta and block_lr = (1 -
    eta) zeta n for n workers. BMUF differs from `SlowMo` in two ways: S is not rescaled when the inner learning rate
    changes, and the workers keep their momentum at the end of a block. (CNTK resets it, as ``buffering="reset"`` does.)
    Weight decay is part of the rule. Evaluation uses the mean of all models. S is the same at all workers, and a
    newcomer gets it.
    """

    block_lr: float = 1.0
    """Block learning rate (zeta), above 0."""
    block_momentum: float = 0.5
    """Block momentum (BM, eta), in [0, 1). With 1 - 1/n, G moves in the long run as far as n workers do together."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "block_lr", 0 < self.block_lr < math.inf, "must be a finite number above 0")
        require(self, "block_momentum", 0 <= self.block_momentum < 1, "must be in [0, 1)")

    def begin(self, x: Tensor, inner: Any) -> BMUFState:
        return BMUFState(x, torch.zeros_like(x))

    def outer(self, slow: BMUFState, inner: Any, x: Tensor) -> tuple[BMUFState, Tensor]:
        s = self.block_momentum * slow.s + self.block_lr * (slow.x - x)
        x = self.look_ahead(slow.x - s, s)
        return BMUFState(x, s), x

    def look_ahead(self, x: Tensor, s: Tensor) -> Tensor:
        """Where the next block begins, after the momentum step ``s`` [d] has led to ``x``. [d]"""
        return x

    def rebase(self, slow: BMUFState, x: Tensor) -> BMUFState:
        return slow._replace(x=x)


@dataclass(frozen=True)
class NesterovBMUF(BMUF, name="nesterov-bmuf"):
    """BMUF with Nesterov block momentum (NBM): the next block begins one momentum step further.

    Chen, Huo. ICASSP 2016, in the form of fairseq and CNTK, which both keep the look-ahead as the new reference.
    Differences from the paper: those of `BMUF`. This is not the usual, re-parametrised form of Nesterov momentum.
    Weight decay is part of the rule. Evaluation uses the mean of all models.
    """

    def look_ahead(self, x: Tensor, s: Tensor) -> Tensor:
        return x - self.block_momentum * s
