"""Fragments, the parts of a model that are exchanged in turn: how they are cut, and how their updates are merged.

A fragment is a vector that consists of pieces of tensors. A model that is not exchanged in fragments counts as one
fragment. If the model is divided among several servers, each holds a *share* of it: a slice of every fragment.

A server method declares the number of its ``fragments``, and whether its workers train on until a reply arrives
(``late``). If its merges are due at certain times, the time is an argument of its handlers, so they stay pure. The
default fragmentation is `Contiguous`, because it fits every model.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor

from .compression import Entries
from .descent import count
from .problem import Shapes


class Piece(NamedTuple):
    """A tensor of the model, or a contiguous part of one."""

    name: str  # of the tensor
    start: int  # position in the flat vector
    size: int  # number of elements


def tensors_of(shapes: Shapes, d: int) -> list[Piece]:
    """The tensors of a vector [d]. If ``shapes`` do not describe that vector, it is one tensor with the name "x"."""
    tensors, start = [], 0
    for name, shape in shapes.items():
        tensors.append(Piece(name, start, math.prod(shape)))
        start += tensors[-1].size
    return tensors if start == d else [Piece("x", 0, d)]


@dataclass(frozen=True)
class Fragmentation(ABC):
    """A rule that divides a model into fragments."""

    @abstractmethod
    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        """Divide ``tensors`` into ``count`` fragments that together contain each element exactly once.

        Workers and servers call this independently, so the result must depend only on the arguments. Raises
        ``ValueError`` if the model cannot be divided in this way.
        """


@dataclass(frozen=True)
class Contiguous(Fragmentation):
    """Consecutive slices of the flat vector, of equal length except at its end. A tensor may span several slices.

    Examples:
        >>> ob.StreamingDiLoCo(fragments=2, fragmentation=ob.Contiguous()).divide(10).sizes
        [5, 5]
    """

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        length = -(-sum(tensor.size for tensor in tensors) // count)
        return Fragments.of(_within(tensors, slice(k * length, (k + 1) * length)) for k in range(count))


@dataclass(frozen=True, repr=False)
class Fragments(Fragmentation):
    """The P fragments of one model with d parameters. Used as a `Fragmentation`, it returns these same fragments.

    Examples:
        >>> fragments = ob.Fragments.of([[("bias", 4, 2)], [("weight", 0, 4)]])
        >>> fragments.cut(torch.arange(6), 0)
        tensor([4, 5])
    """

    pieces: tuple[tuple[Piece, ...], ...]
    """The pieces of each fragment, in their order in its vector. A fragment may have none."""

    @classmethod
    def of(cls, fragments: Iterable[Iterable[tuple[str, int, int]]]) -> Fragments:
        """The fragments with these pieces, without the empty ones."""
        return cls(tuple(tuple(Piece(*piece) for piece in pieces if piece[2]) for pieces in fragments))

    def __repr__(self) -> str:
        return f"<fragments of {', '.join(map(str, self.sizes))} parameters>"

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        return self

    @cached_property
    def sizes(self) -> list[int]:
        """The length of each fragment."""
        return [sum(piece.size for piece in pieces) for pieces in self.pieces]

    def cover(self, d: int) -> bool:
        """Whether the fragments have each element of a vector [d] exactly once."""
        ranges = sorted(span for spans in self._spans for span in spans if span[0] != span[1])
        return [0, *(stop for _, stop in ranges)] == [*(start for start, _ in ranges), d]

    def cut(self, x: Tensor, k: int) -> Tensor:
        """Fragment ``k`` of ``x`` [d]; a view if its pieces are adjacent. [sizes[k]]"""
        return _concatenated([x[start:stop] for start, stop in self._spans[k]])

    def paste(self, x: Tensor, k: int, part: Tensor) -> Tensor:
        """A copy of ``x`` [d] with ``part`` [sizes[k]] as its fragment ``k``."""
        pieces, end = [], 0
        for start, values in sorted(self._placed(k, part), key=lambda entry: entry[0]):
            pieces += [x[end:start], values.to(x.dtype)]
            end = start + len(values)
        return torch.cat([*pieces, x[end:]])

    def join(self, parts: Sequence[Tensor]) -> Tensor:
        """The vector [d] whose fragments are ``parts``."""
        placed = [entry for k, part in enumerate(parts) for entry in self._placed(k, part)]
        return _concatenated([values for _, values in sorted(placed, key=lambda entry: entry[0])])

    # several servers

    def slices(self, server: int, servers: int) -> list[slice]:
        """The slice of each fragment that is held by the server with index ``server``, out of ``servers``."""
        return [slice(*boundaries(size, servers)[server : server + 2]) for size in self.sizes]

    def share(self, x: Tensor, server: int, servers: int) -> Tensor:
        """A server's share of ``x`` [d]: its `slices`, concatenated."""
        return _concatenated([self.cut(x, k)[part] for k, part in enumerate(self.slices(server, servers))])

    def of_share(self, server: int, servers: int) -> Fragments:
        """The fragments of the vector that `share` returns."""
        fragments, start = list[list[Piece]](), 0
        for pieces, part in zip(self.pieces, self.slices(server, servers), strict=True):
            fragments.append([])
            for piece in _within(pieces, part):
                fragments[-1].append(piece._replace(start=start))
                start += piece.size
        return Fragments.of(fragments)

    def join_shares(self, shares: Sequence[Tensor]) -> Tensor:
        """The vector [d] of which each server has a `share`, in new memory."""
        parts = [torch.split(share, self.of_share(i, len(shares)).sizes) for i, share in enumerate(shares)]
        return self.join([torch.cat(slices) for slices in zip(*parts, strict=True)])

    @cached_property
    def _spans(self) -> list[list[tuple[int, int]]]:
        """Where the pieces of each fragment start and stop. Adjacent ones are united, to save tensor operations."""
        fragments = []
        for pieces in self.pieces:
            spans: list[tuple[int, int]] = []
            for _, start, size in pieces:
                adjacent = spans and spans[-1][1] == start
                spans.append((spans.pop()[0] if adjacent else start, start + size))
            fragments.append(spans or [(0, 0)])
        return fragments

    def _placed(self, k: int, part: Tensor) -> Iterable[tuple[int, Tensor]]:
        """The spans of ``part``, which is fragment ``k``: the position of each in the flat vector, and its values."""
        spans = self._spans[k]
        values = torch.split(part, [stop - start for start, stop in spans]) if len(spans) > 1 else (part,)
        return zip((start for start, _ in spans), values, strict=True)


def boundaries(size: int, parts: int) -> list[int]:
    """The positions, from 0 to ``size``, at which a vector is divided into ``parts`` for several servers or ranks."""
    return [round(i * size / parts) for i in range(parts + 1)]


def _within(pieces: Sequence[Piece], part: slice) -> list[Piece]:
    """What lies in the slice ``part`` of the vector that consists of ``pieces``."""
    inside, offset = [], 0
    for name, start, size in pieces:
        first, stop = max(part.start - offset, 0), min(part.stop - offset, size)
        if first < stop:
            inside.append(Piece(name, start + first, stop - first))
        offset += size
    return inside


def _concatenated(parts: list[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)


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
