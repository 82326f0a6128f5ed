"""A codec with three levels: each number becomes 0, or plus or minus a magnitude that its group shares."""

from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor
from torch.nn.functional import pad

from ..core.compression import Codec, Kernel
from ..core.values import require, require_count

DIGITS = 5
"""Numbers in a byte: 3 ** 5 is at most 256."""


@dataclass(frozen=True)
class Ternary(Codec):
    """Keeps the signs of the larger numbers in each group, and their mean magnitude: 1.65 bits per number by default.

    Li, Zhang, Liu. Ternary Weight Networks. arXiv:1605.04711, applied to messages.
    A number is kept if it exceeds three quarters of its group's mean magnitude. Of normally distributed numbers the
    codec keeps four fifths of the energy, and 0 stays 0. It needs no sorting, so it encodes much faster than
    `SparseBins`.
    """

    block: int = 320
    """Size of a group of consecutive numbers, a multiple of 5. Each group takes 2 extra bytes."""

    def __post_init__(self) -> None:
        require_count(self, "block", DIGITS)
        require(self, "block", self.block % DIGITS == 0, f"must be a multiple of {DIGITS}")

    def size(self, n: int) -> int:
        return -(-n // DIGITS) + 2 * -(-n // self.block)

    @property
    def kernel(self) -> Kernel | None:
        return Kernel("ternary", (self.block,))

    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        groups = pad(x.float(), (0, -len(x) % self.block)).view(-1, self.block)
        sizes = groups.abs()
        mean = sizes.sum(1, keepdim=True) / sizes.sign().sum(1, keepdim=True).clamp_(
            min=1
        )  # frozen weights do not count
        kept = sizes.sub(mean, alpha=0.75).sign_().clamp_(min=0)
        size = sizes.mul_(kept).sum(1) / kept.sum(1).clamp_(min=1)
        digits = kept.mul_(groups.sign()).add_(1).nan_to_num_().view(-1, DIGITS)[: -(-len(x) // DIGITS)]
        codes = digits @ _tables(x.device)[0]  # exact also in bfloat16, which has all whole numbers up to 256
        return torch.cat((codes.to(torch.uint8), size.to(torch.bfloat16).view(torch.uint8)))

    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        length = -(-n // DIGITS)
        codes, size = pad(data[:length], (0, -length % (self.block // DIGITS))), data[length:].clone()
        signs = _tables(data.device)[1].index_select(0, codes.int()).view(-1, self.block)
        return signs.mul_(size.view(torch.bfloat16).float()[:, None]).view(-1)[:n].to(dtype)


@lru_cache(maxsize=8)
def _tables(device: torch.device) -> tuple[Tensor, Tensor]:
    """The value of each digit of a byte [DIGITS], and the signs that each byte stands for [256, DIGITS]."""
    powers = 3 ** torch.arange(DIGITS, device=device)
    return powers.float(), (torch.arange(256, device=device)[:, None] // powers % 3 - 1).float()
