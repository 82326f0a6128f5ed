"""Codes that compress vectors for messages."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class Code(ABC):
    """A lossy code for vectors, as pure functions. A vector that is not finite is still not finite after decoding."""

    @abstractmethod
    def size(self, n: int) -> int:
        """The number of bytes for ``n`` numbers."""

    @abstractmethod
    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        """Encode ``x`` [n] as ``uint8 Tensor[size(n)]``. A code that needs random numbers derives them from ``serial``,
        the number of the sender's earlier messages (0-dim, int64)."""

    @abstractmethod
    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        """Decode ``data`` to a vector [n] of ``dtype``."""
