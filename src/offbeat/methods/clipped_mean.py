"""Robust merges of the workers' updates, so that a minority of workers cannot corrupt the model.

clipped mean:  at each offer:  sum <- sum + w min(1, m / |Delta|) Delta;   m <- 1.1 m if |Delta| > m, else m / 1.1
               merge:          Delta = sum / sum of w
trimmed mean:  merge:          Delta[i] = mean of Delta_1[i], ..., Delta_M[i], without a share t of them at each end
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.merge import Merge, Offers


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
