"""How a server merges the updates of several workers into one."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from .compression import Entries
from .descent import count


class Offers(NamedTuple):
    """What a `Merge` has accumulated of the workers' updates to one fragment since it last merged them."""

    sum: Tensor  # sum of the offers since the last merge [d / P]
    weight: Tensor  # sum of their weights, 0-dim
    length: Tensor  # what the merge keeps of their norms: 0-dim, or for each tensor [T]
    sizes: Tensor  # number of elements of each tensor in the fragment [T]


@dataclass(frozen=True)
class Merge(ABC):
    """How the updates of several workers are merged into one. Each of the model's P fragments is merged separately.

    An *offer* is one worker's update [d / P]: the parameters that it last received, minus its current ones.
    """

    def begin(self, x: Tensor, sizes: Tensor) -> Offers:
        """The empty state for a fragment ``x`` [d / P] whose T tensors have ``sizes`` elements [T]."""
        return Offers(torch.zeros_like(x), count(x), count(x), sizes)

    @abstractmethod
    def add(self, offers: Offers, delta: Tensor, weight: Tensor) -> Offers:
        """Add the offer ``delta`` [d / P] to ``offers``. Its ``weight`` (0-dim) counts the steps that led to it."""

    @abstractmethod
    def mean(self, offers: Offers) -> Tensor:
        """The merged update [d / P] of all ``offers``."""

    def of_entries(self, offers: Entries, n: int) -> Tensor:
        """The `mean` [n] of sparse ``offers`` of equal weight, for one tensor [n]. An override may be faster."""
        zeros = offers.values.new_zeros(n)
        merged = self.begin(zeros, count(zeros)[None] + n)
        for places, values in zip(*offers, strict=True):
            merged = self.add(merged, zeros.scatter(0, places, values), count(zeros) + 1)
        return self.mean(merged)

    def clear(self, offers: Offers) -> Offers:
        """The empty state after a merge. An override may keep statistics such as ``length``."""
        zeros = torch.zeros_like
        return Offers(zeros(offers.sum), zeros(offers.weight), zeros(offers.length), offers.sizes)
