"""Lossy summaries of vectors: codecs, which compress messages, and sketches, which only keep norms and angles.

Both work through a large vector one chunk after the other. `kernels.encoding` registers other forms of the
``singledispatch`` functions here, for vectors that are kept in blocks.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial, singledispatch
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

CHUNK = 1 << 18
"""The number of elements that `encoded` and `decoded` handle at once. Each such chunk is encoded separately."""
ENCODED_ON_CPU = {"mps"}
"""Device types whose ordinary tensors are encoded on the CPU. Depending on the versions of torch and macOS, Apple's
GPUs lack some integer operations, or compute them in 32 bits."""


class Malformed(ValueError):
    """Raised if encoded data has a length or a position that no encoder produces. No state has changed."""


class Entries(NamedTuple):
    """A batch of m sparse vectors, one in each row, as the positions and values of k elements. All others are 0."""

    places: Tensor  # no two in a row are equal, int64 [m, k]
    values: Tensor  # [m, k]


class Kernel(NamedTuple):
    """Names the compiled form of a codec in `kernels.encoding`, with its options.

    That module relies on the codec's decoded numbers being at most twice as large as its largest input.
    """

    name: str
    options: tuple[int, ...]


@dataclass(frozen=True)
class Codec(ABC):
    """A lossy compression scheme for vectors. Its functions are pure, and they keep a non-finite vector non-finite."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if "kernel" not in vars(cls) and vars(cls).keys() & {"size", "encode", "decode"}:
            cls.kernel = Codec.kernel  # type: ignore[method-assign]

    @abstractmethod
    def size(self, n: int) -> int:
        """The number of bytes for ``n`` numbers."""

    @abstractmethod
    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        """Encode ``x`` [n] as ``uint8 Tensor[size(n)]``. A codec that needs random numbers derives them from
        ``serial``, the number of the sender's earlier messages (0-dim, int64)."""

    @abstractmethod
    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        """Decode ``data`` to a vector [n] of ``dtype``."""

    def joins(self, n: int) -> bool:
        """Whether encoding several vectors [n] and concatenating the results equals encoding their concatenation."""
        return False

    @property
    def kernel(self) -> Kernel | None:
        """The compiled kernels that do what `encode` and `decode` do, if the library has them. A subclass that
        overrides one of these does not inherit them."""
        return None

    def entries(self, data: Tensor, n: int, dtype: torch.dtype) -> Entries:
        """Decode each row of ``data`` [m, size(n)] to a sparse vector. A codec may omit the elements that it drops."""
        values = torch.stack([self.decode(row, n, dtype) for row in data])
        return Entries(torch.arange(n, device=data.device).expand_as(values), values)


def chunks(n: int) -> list[tuple[int, int]]:
    """Where each chunk of a vector [n] starts and stops."""
    return [(start, min(start + CHUNK, n)) for start in range(0, n, CHUNK)]


@singledispatch
def by_chunks(like: Tensor, chunk: Callable[[int, int], Tensor]) -> Tensor:
    """A vector like ``like`` [n] that has the numbers ``chunk(start, stop)`` in each of its `chunks`.

    If an engine keeps ``like`` in blocks, ``chunk`` is called whenever these numbers are needed, and they take no
    memory.
    """
    return torch.cat([like[:0], *(chunk(start, stop) for start, stop in chunks(len(like)))])


@singledispatch
def chunk_of(x: Tensor, start: int, stop: int) -> Tensor:
    """``x[start:stop]`` as an ordinary tensor, which must not be changed."""
    return x[start:stop]


def encoded_size(codec: Codec, n: int) -> int:
    """The number of bytes that `encoded` makes of ``n`` numbers."""
    whole, rest = divmod(n, CHUNK)
    return whole * codec.size(CHUNK) + (codec.size(rest) if rest else 0)


def encoded(codec: Codec, x: Tensor, serial: Tensor | int = 0) -> Tensor:
    """``x`` [n] as ``uint8 Tensor[encoded_size(codec, n)]``, without a copy of ``x``. For ``serial`` see
    `Codec.encode`."""
    return encode_chunks(x, codec, serial)


def decoded(codec: Codec, data: Tensor, like: Tensor) -> Tensor:
    """The vector like ``like`` [n] that was `encoded` as ``data``: see `by_chunks`. It may raise `Malformed`."""
    if len(data) != (due := encoded_size(codec, len(like))):
        raise Malformed(f"{len(data):,} bytes for {len(like):,} numbers, where {due:,} are due")
    return decode_chunks(like, codec, data)


@singledispatch
def encode_chunks(x: Tensor, codec: Codec, serial: Tensor | int) -> Tensor:
    """`encoded`, in the form that an engine replaces for its own kind of vector."""
    data, at = torch.empty(encoded_size(codec, len(x)), dtype=torch.uint8, device=x.device), 0
    for start, stop in chunks(len(x)):
        packed = codec.encode(x[start:stop].cpu() if x.device.type in ENCODED_ON_CPU else x[start:stop], serial)
        data[at : at + len(packed)] = packed
        at += len(packed)
    return data


@singledispatch
def decode_chunks(like: Tensor, codec: Codec, data: Tensor) -> Tensor:
    """`decoded`, in the form that an engine replaces for its own kind of vector."""
    return by_chunks(like, partial(_decoded_chunk, codec, data, like.dtype))


def chunk_entries(codec: Codec, messages: Sequence[Tensor], dtype: torch.dtype, start: int, stop: int) -> Entries:
    """One of the `chunks` of the vectors that were `encoded` as ``messages``, with places from 0 on."""
    first, end = encoded_size(codec, start), encoded_size(codec, stop)
    return codec.entries(torch.stack([chunk_of(data, first, end) for data in messages]), stop - start, dtype)


def _decoded_chunk(codec: Codec, data: Tensor, dtype: torch.dtype, start: int, stop: int) -> Tensor:
    return codec.decode(chunk_of(data, encoded_size(codec, start), encoded_size(codec, stop)), stop - start, dtype)


SKETCH = 4093
"""The length of a sketch. It is prime, so that no matrix's rows line up."""


@singledispatch
def sketch(x: Tensor) -> Tensor:
    """Summarise ``x`` [d] by sums with pseudo-random signs, which roughly preserve norms and angles. float64 [1,
    SKETCH]"""
    total = no_sketch(x)
    for start, stop in chunks(len(x)):
        total += folded(x[start:stop], start).to(total)
    return total


def no_sketch(x: Tensor) -> Tensor:
    """The sketch of 0, on the device of ``x``."""
    return torch.zeros(1, SKETCH, dtype=torch.float64, device=x.device)


def folded(chunk: Tensor, start: int) -> Tensor:
    """Return what the ``chunk`` [n] at ``start`` adds to a sketch: the sum of its rows, each with a sign. [SKETCH]"""
    rows = pad(chunk, (0, -len(chunk) % SKETCH)).view(-1, SKETCH)
    return signs(start, len(rows)).to(rows) @ rows


@lru_cache(maxsize=1 << 15)
def signs(start: int, n: int) -> Tensor:
    """n signs without a pattern, for the rows of the chunk at ``start``. float32 [n]"""
    numbers = [1.0 - 2 * (pow(start + k + 2, 65537, 2**31 - 1) & 1) for k in range(n)]
    return torch.tensor(numbers, dtype=torch.float32, device="cpu")
