"""Codes that compress vectors for messages, and their use on large vectors, one chunk after the other."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, singledispatch
from typing import NamedTuple

import torch
from torch import Tensor

CHUNK = 1 << 18
"""The number of elements that `encoded` and `decoded` handle at once. Each such chunk is encoded separately."""
ENCODED_ON_CPU = {"mps"}
"""Device types whose chunks are encoded on the CPU. Depending on the versions of torch and macOS, Apple's GPUs lack
some integer operations, or compute them in 32 bits."""


class Malformed(ValueError):
    """Encoded data has a length or a position that no encoder produces. No state has changed."""


class Entries(NamedTuple):
    """m sparse vectors, one in each row. Their other numbers are 0."""

    places: Tensor  # no two in a row are equal, int64 [m, k]
    values: Tensor  # [m, k]


@dataclass(frozen=True)
class Code(ABC):
    """A lossy compression scheme for vectors. Its functions are pure, and they keep a non-finite vector non-finite."""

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

    def joins(self, n: int) -> bool:
        """Whether encoding several vectors [n] and concatenating the results equals encoding their concatenation. A GPU
        can then encode many chunks at once."""
        return False

    def entries(self, data: Tensor, n: int, dtype: torch.dtype) -> Entries:
        """Decode each row of ``data`` [m, size(n)] to a sparse vector. A code may omit the elements that it drops."""
        values = torch.stack([self.decode(row, n, dtype) for row in data])
        return Entries(torch.arange(n, device=data.device).expand_as(values), values)


def chunks(n: int) -> list[tuple[int, int]]:
    """Where each chunk of a vector [n] starts and stops."""
    return [(start, min(start + CHUNK, n)) for start in range(0, n, CHUNK)]


@singledispatch
def by_chunks(like: Tensor, chunk: Callable[[int, int], Tensor]) -> Tensor:
    """A vector like ``like`` [n] that has the numbers ``chunk(start, stop)`` in each of its `chunks`.

    If an engine keeps ``like`` in blocks, ``chunk`` is called whenever these numbers are needed, and they take no memory.
    """
    return torch.cat([like[:0], *(chunk(start, stop) for start, stop in chunks(len(like)))])


@singledispatch
def chunk_of(x: Tensor, start: int, stop: int) -> Tensor:
    """``x[start:stop]`` as an ordinary tensor, which must not be changed."""
    return x[start:stop]


@singledispatch
def each_chunk(x: Tensor, work: Callable[[Tensor], Tensor], joins: bool) -> Iterator[Tensor]:
    """The result of ``work``, a pure function, for each of the `chunks` of ``x`` [n].

    If ``joins`` is True (see `Code.joins`), an engine may pass several chunks as one, on the device of ``x``'s source.
    """
    for start, stop in chunks(len(x)):
        yield work(x[start:stop].cpu() if x.device.type in ENCODED_ON_CPU else x[start:stop])


def encoded_size(code: Code, n: int) -> int:
    """The number of bytes that `encoded` makes of ``n`` numbers."""
    whole, rest = divmod(n, CHUNK)
    return whole * code.size(CHUNK) + (code.size(rest) if rest else 0)


def encoded(code: Code, x: Tensor, serial: Tensor | int = 0) -> Tensor:
    """``x`` [n] as ``uint8 Tensor[encoded_size(code, n)]``, without a copy of ``x``. For ``serial`` see `Code.encode`."""
    data, at = torch.empty(encoded_size(code, len(x)), dtype=torch.uint8, device=x.device), 0
    for packed in each_chunk(x, lambda chunk: code.encode(chunk, serial), code.joins(CHUNK)):
        data[at : at + len(packed)] = packed
        at += len(packed)
    return data


def decoded(code: Code, data: Tensor, like: Tensor) -> Tensor:
    """The vector like ``like`` [n] that was `encoded` as ``data``: see `by_chunks`. It may raise `Malformed`."""
    if len(data) != (due := encoded_size(code, len(like))):
        raise Malformed(f"{len(data):,} bytes for {len(like):,} numbers, where {due:,} are due")
    return by_chunks(like, partial(_decoded_chunk, code, data, like.dtype))


def chunk_entries(code: Code, messages: Sequence[Tensor], dtype: torch.dtype, start: int, stop: int) -> Entries:
    """One of the `chunks` of the vectors that were `encoded` as ``messages``, with places from 0 on."""
    first, end = encoded_size(code, start), encoded_size(code, stop)
    return code.entries(torch.stack([chunk_of(data, first, end) for data in messages]), stop - start, dtype)


def _decoded_chunk(code: Code, data: Tensor, dtype: torch.dtype, start: int, stop: int) -> Tensor:
    return code.decode(chunk_of(data, encoded_size(code, start), encoded_size(code, stop)), stop - start, dtype)
