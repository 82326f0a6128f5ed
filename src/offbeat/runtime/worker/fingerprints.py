"""Fingerprints of data, by which two machines find out whether they have the same examples.

An example, a micro-batch or a whole data set may be of any class. `contents_of` reads all that it holds. Tokens,
labels, texts, keys and shapes must be equal. Floats and pixels may differ by rounding, and a file may be in another
folder.
"""

import math
import os
import re
from array import array
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import cache, lru_cache
from numbers import Number
from pathlib import PurePath
from types import ModuleType
from typing import Any, NamedTuple

import torch
from torch import Tensor
from xxhash import xxh3_64_intdigest

from ...tensors.tensor_bytes import as_bytes, view
from ..protocol.accounts.jobs import MOST_FIELDS, SUMS, Fingerprint, StepFingerprints

FINE, COARSE = 1e-3, 0.04
"""The relative difference that machines may have in floats: in general, and in images and 16-bit dtypes. Decoders of
JPEG differ by up to 2 %."""
PIECE, PIECES = 1 << 14, 1 << 10
"""Arrays are read in pieces of this many elements. Of an array with more pieces, such as a corpus on disk, only this
many are read, evenly spread."""
SHIFTS = 4093
"""How many pieces get different signs in the sums, before the signs repeat."""
DEEPEST = 64
"""The most containers and objects inside of each other that are read."""
PATH = re.compile(r"(?P<root>[\\/]|[A-Za-z]:[\\/])?[^\n]{0,1000}\.\w{1,8}")
"""A text that ends like the name of a file."""


class NamedFile(NamedTuple):
    """A file that an example names by its path."""

    excerpt: bytes | None  # its size and some of its bytes; None if this machine does not have it


Content = bytes | Tensor | NamedFile
"""Bytes must be equal on all machines. A tensor has floats or pixels."""


def fingerprint_of(item: Any) -> Fingerprint:
    """Return the fingerprint of an example, or of any part or collection of examples.

    Its sums weigh the floats with fixed random signs. So they change with the order of the elements, as a mean does
    not. Each tensor is divided by its norm, so that large values do not hide small ones beside them.
    """
    digest, count, variance = 0, 0, 0.0
    excerpts: list[bytes | None] = []
    sums = torch.zeros(SUMS, dtype=torch.float64, device="cpu")
    for content in contents_of(item):
        if isinstance(content, bytes):
            digest = _digest(content, digest)
        elif isinstance(content, NamedFile):
            excerpts.append(content.excerpt)
        else:
            own, squares = torch.zeros_like(sums), 0.0
            for piece in torch.split(content.flatten().cpu(), PIECE):
                count += 1
                values = piece.double().nan_to_num(1e30).clamp_(-1e31, 1e31)
                own += _signs()[:, count % SHIFTS :][:, : len(values)] @ values
                squares += float(values @ values)
            if norm := math.sqrt(squares):
                sums += own / norm + math.log(norm) * _signs()[:, count % SHIFTS - 1]
            variance += (COARSE if content.dim() > 2 or content.itemsize < 4 else FINE) ** 2
    files = _digest(repr(excerpts).encode()) if excerpts and None not in excerpts else None
    return Fingerprint(digest, files, sums.tolist(), math.sqrt(variance))


def digests_of(item: Any) -> tuple[int, int]:
    """Return the digest of a `fingerprint_of` the item, and one of the exact bits of its floats.

    This is much quicker.
    """
    exact = rounded = 0
    for content in contents_of(item):
        if isinstance(content, bytes):
            exact = _digest(content, exact)
        elif isinstance(content, Tensor):
            rounded = _digest(view(as_bytes(content.cpu())), rounded)
    return exact, rounded


def fields_of(item: Any, most: int) -> list[Any]:
    """Split an example or a micro-batch into its *fields*: the entries of a dictionary, a tuple or an object.

    Fields are compared separately, since one may be random and the others not. The last of ``most`` has all further
    ones.
    """
    is_sequence = isinstance(item, list | tuple) and not all(isinstance(entry, Number) for entry in item[:most])
    is_record = isinstance(item, Mapping) or not (_is_value(item) or isinstance(item, list | tuple))
    fields = _entries(item) if is_sequence or is_record else []
    return [*fields[: most - 1], fields[most - 1 :]] if len(fields) > most else fields or [item]


def step_fingerprints(micro_batches: Sequence[Any]) -> StepFingerprints:
    """Return a fingerprint for each field of each micro-batch."""
    return [[fingerprint_of(field) for field in fields_of(each, MOST_FIELDS)] for each in micro_batches]


def differing_fields(expected: StepFingerprints, found: StepFingerprints) -> list[int]:
    """Return the numbers of the fields that differ in any micro-batch.

    One that is ``expected`` as None may be anything.
    """
    if [len(fields) for fields in expected] != [len(fields) for fields in found]:
        return list(range(MOST_FIELDS))
    differing = set()
    for our_fields, their_fields in zip(expected, found, strict=True):
        for number, (ours, theirs) in enumerate(zip(our_fields, their_fields, strict=True)):
            if ours is not None and (theirs is None or not ours.matches(theirs)):
                differing.add(number)
    return sorted(differing)


def contents_of(item: Any, outer: tuple[int, ...] = (), seen: dict[int, Any] | None = None) -> Iterator[Content]:
    """Yield all that ``item`` holds, in an order that is the same on all machines.

    Args:
        item: What is read.
        outer: The ids of the containers around it.
        seen: The objects with attributes that have been read, by their ids. They may refer to each other.
    """
    seen = {} if seen is None else seen
    if _is_value(item):
        yield from _of_value(item)
    elif isinstance(item, (list, tuple)) and (numbers := _packed(item)) is not None:
        yield repr(len(item)).encode()
        yield numbers
    elif not (id(item) in outer or id(item) in seen or len(outer) == DEEPEST):
        if not isinstance(item, (list, tuple, dict, Mapping)):
            seen[id(item)] = item
        entries = _entries(item)
        yield repr(len(entries)).encode()
        outer = *outer, id(item)
        for entry in entries:
            yield from contents_of(entry, outer, seen)


def _is_value(item: Any) -> bool:
    """Whether ``item`` is read as a whole."""
    kind: type = type(item)
    return _is_class_of_values(kind)


@lru_cache(1024)
def _is_class_of_values(kind: type) -> bool:
    values = Tensor | str | PurePath | bytes | Number | Enum | type | ModuleType | None
    return issubclass(kind, values) or hasattr(kind, "__array_interface__")  # also an image of PIL


def _of_value(item: Any) -> Iterator[Content]:
    if isinstance(item, (str, PurePath)):
        yield from _of_text(str(item))
    elif isinstance(item, Tensor):
        yield from _of_tensor(item)
    elif isinstance(item, bytes):
        yield item
    elif isinstance(item, float):
        yield torch.tensor(item, dtype=torch.float64, device="cpu")
    elif isinstance(item, type | ModuleType):
        yield item.__name__.encode()
    elif hasattr(item, "__array_interface__"):
        yield from _of_array(item)
    else:
        yield repr(item).encode()


def _packed(items: Sequence[Any]) -> bytes | Tensor | None:
    """A list of numbers as one piece; None if it has anything else."""
    first = type(items[0]) if items else None
    if first is int:
        with suppress(TypeError, OverflowError):
            return array("q", items).tobytes()
    if first is float and all(type(item) is float for item in items):
        return torch.frombuffer(array("d", items), dtype=torch.float64)
    return None


def _entries(item: Any) -> list[Any]:
    """What a container or an object holds directly. An entry with a name is a pair."""
    if isinstance(item, (list, tuple)):
        return list(item)
    if isinstance(item, (set, frozenset)):
        return sorted(item, key=repr)
    if isinstance(item, Mapping):
        return [(key, item[key]) for key in sorted(item, key=str)]
    slots = (name for kind in type(item).__mro__ for name in vars(kind).get("__slots__", ()) if name[:2] != "__")
    if attributes := {name: getattr(item, name, None) for name in slots} | getattr(item, "__dict__", {}):
        return _entries(attributes)
    with suppress(Exception):  # a class written in C, such as a date or a deque, shows its contents only to pickle
        state = item.__reduce_ex__(4)
        return [state] if isinstance(state, str) else [list(x) if isinstance(x, Iterator) else x for x in state[1:]]
    return []


def _of_array(item: Any) -> Iterator[Content]:
    import numpy  # whoever has made the array has imported it

    values = numpy.asarray(item)
    if values.dtype.kind not in "biufc":
        yield from contents_of(values.tolist())
        return
    shape, native = values.shape, values.dtype.newbyteorder("=")
    if values.size > PIECE * PIECES:
        values = numpy.stack(_spread_pieces(values.reshape(-1)))
    yield from _of_tensor(torch.from_numpy(values.astype(native, order="C")), shape)


def _of_tensor(tensor: Tensor, shape: tuple[int, ...] | None = None) -> Iterator[Content]:
    """``shape`` is that of the whole array, if the tensor has only pieces of it."""
    tensor = tensor.detach()
    if tensor.is_nested:
        yield from contents_of(tensor.unbind())
        return
    shape = tuple(tensor.shape) if shape is None else shape
    yield repr(shape).encode()
    if tensor.is_meta or not tensor.numel():
        return
    if tensor.layout is not torch.strided:
        sparse = tensor.to_sparse().coalesce()
        yield from contents_of((sparse.indices(), sparse.values()))
        return
    if tensor.numel() > PIECE * PIECES:
        tensor = torch.stack(_spread_pieces(tensor.reshape(-1)))
    tensor = tensor.reshape(-1, *[1] * (len(shape) - 1))  # the number of dimensions tells an image
    if tensor.is_complex():
        yield torch.view_as_real(tensor.resolve_conj())
    elif tensor.is_floating_point() or (tensor.dtype is torch.uint8 and len(shape) > 1):
        yield tensor
    else:
        yield bytes(view(as_bytes(tensor.cpu().long())))  # NumPy's integers have had 32 bits on Windows


def _spread_pieces(flat: Any) -> list[Any]:
    starts = (k * (len(flat) - PIECE) // (PIECES - 1) for k in range(PIECES))
    return [flat[start : start + PIECE] for start in starts]


def _of_text(text: str) -> Iterator[Content]:
    """Each machine keeps its files in a folder of its own.

    So a path counts by its last part, and by the file itself.
    """
    if "/" not in text and "\\" not in text:
        yield text.encode(errors="surrogatepass")
        return
    path = PATH.fullmatch(text)
    is_folder = len(text) < 1000 and os.path.isabs(text) and os.path.isdir(text)
    if path and (path["root"] or os.path.isfile(text)):
        yield NamedFile(_excerpt(text))
        text = re.split(r"[\\/]", text)[-1]
    elif path:
        text = text.replace("\\", "/")
    elif is_folder:
        text = PurePath(text).name
    yield text.encode(errors="surrogatepass")


def _excerpt(path: str) -> bytes | None:
    with suppress(OSError):
        if os.path.isfile(path):
            with open(path, "rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, size // 2 - 2048))
                return b"%d %d" % (size, _digest(file.read(4096)))
    return None


def _digest(content: bytes | memoryview, before: int = 0) -> int:
    """A hash that continues from the one ``before``. It has 52 bits, so that a float holds it exactly."""
    return xxh3_64_intdigest(content, before) >> 12


@cache
def _signs() -> Tensor:
    """[SUMS, PIECE + SHIFTS]"""
    generator = torch.Generator().manual_seed(0)
    return 2.0 * torch.randint(2, (SUMS, PIECE + SHIFTS), generator=generator, device="cpu", dtype=torch.float64) - 1
