"""How a server merges the changes of several workers into one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from .compression import Entries
from .descent import count


class Offers(NamedTuple):
    sum: Tensor  # sum of the offers since the last merge [d / P]
    weight: Tensor  # sum of their weights, 0-dim
    length: Tensor  # what the merge keeps of their norms: 0-dim, or for each tensor [T]
    sizes: Tensor  # number of elements of each tensor in the fragment [T]


@dataclass(frozen=True)
class Merge(ABC):
    """How the changes that workers offer become one. Each of the model's P fragments is merged by itself.

    An offer is a vector [d / P]: the parameters that the worker last received, minus its present ones.
    """

    def begin(self, x: Tensor, sizes: Tensor) -> Offers:
        """No offers, for a fragment ``x`` [d / P] whose T tensors have ``sizes`` elements [T]."""
        return Offers(torch.zeros_like(x), count(x), count(x), sizes)

    @abstractmethod
    def add(self, offers: Offers, delta: Tensor, weight: Tensor) -> Offers:
        """``offers`` with one more, ``delta`` [d / P]. Its ``weight`` (0-dim) counts the steps that led to it."""

    @abstractmethod
    def mean(self, offers: Offers) -> Tensor:
        """The one offer [d / P] that replaces all of ``offers``."""

    def of_entries(self, offers: Entries, n: int) -> Tensor:
        """The `mean` [n] of sparse ``offers`` of equal weight, for one tensor [n]. An override may be faster."""
        zeros = offers.values.new_zeros(n)
        merged = self.begin(zeros, count(zeros)[None] + n)
        for places, values in zip(*offers, strict=True):
            merged = self.add(merged, zeros.scatter(0, places, values), count(zeros) + 1)
        return self.mean(merged)

    def clear(self, offers: Offers) -> Offers:
        """No offers, after a merge. An override may keep figures such as ``length``."""
        zeros = torch.zeros_like
        return Offers(zeros(offers.sum), zeros(offers.weight), zeros(offers.length), offers.sizes)
