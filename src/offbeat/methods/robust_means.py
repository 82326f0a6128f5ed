"""Robust merges of the workers' updates, so that a minority of workers cannot corrupt the model.

clipped mean:  at each offer:  sum <- sum + w min(1, m / |Delta|) Delta;   m <- 1.1 m if |Delta| > m, else m / 1.1
               merge:          Delta = sum / sum of w
trimmed mean:  merge:          Delta[i] = mean of Delta_1[i], ..., Delta_M[i], without a share t of them at each end
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.fragments import Merge, Offers
from ..core.values import require, require_count


@dataclass(frozen=True)
class ClippedMean(Merge):
    """The weighted mean of updates that are clipped to a running median of their norms (m).

    Karimireddy, He, Jaggi. Learning from History for Byzantine Robust Optimization. ICML 2021. arXiv:2012.10333, where
    the radius is a constant. The estimate of the median starts at the norm of the first update, and changes by a tenth
    with each update.
    """

    def add(self, offers: Offers, delta: Tensor, weight: Tensor) -> Offers:
        norm = torch.linalg.vector_norm(delta)
        radius = torch.where(offers.length > 0, offers.length, norm)
        scale = torch.where(norm > radius, radius / norm, 1.0)
        length = torch.where(norm > radius, 1.1 * radius, radius / 1.1)
        return offers._replace(
            sum=axpy(scale * weight, delta, offers.sum),
            weight=offers.weight + weight,
            length=length.to(offers.length.dtype),
        )

    def mean(self, offers: Offers) -> Tensor:
        return offers.sum / offers.weight

    def clear(self, offers: Offers) -> Offers:
        return super().clear(offers)._replace(length=offers.length)


@dataclass(frozen=True)
class TrimmedMean(Merge):
    """The mean of the workers' updates without the extremes of each parameter, so that a minority cannot corrupt it.

    Yin, Chen, Ramchandran, Bartlett. Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates. ICML
    2018. arXiv:1803.01498. All workers have the same weight, however many steps they have taken.
    """

    trim: float = 0.5
    """Fraction of the updates that is dropped at each end (t), in [0, 0.5]; 0.5 leaves only the median."""
    among: int = 16
    """How many of the latest updates the server keeps for a merge, at least 1. Each takes the memory of a model."""

    def __post_init__(self) -> None:
        require(self, "trim", 0 <= self.trim <= 0.5, "must be in [0, 0.5]")
        require_count(self, "among")

    def begin(self, x: Tensor, sizes: Tensor) -> Offers:
        return super().begin(x, sizes)._replace(sum=x.new_zeros(self.among, *x.shape))

    def add(self, offers: Offers, delta: Tensor, weight: Tensor) -> Offers:
        return offers._replace(sum=torch.cat([offers.sum[1:], delta[None]]), weight=offers.weight + 1)

    def mean(self, offers: Offers) -> Tensor:
        place = torch.arange(self.among, device=offers.sum.device)[:, None]
        count = offers.weight.clamp(max=self.among)
        ordered = torch.where(place >= self.among - count, offers.sum, torch.inf).sort(0).values
        cut = torch.minimum((self.trim * count).floor(), ((count - 1) / 2).floor())
        middle = (place >= cut) & (place < count - cut)
        return torch.where(middle, ordered, 0.0).sum(0) / (count - 2 * cut)
