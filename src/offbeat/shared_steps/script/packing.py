"""The micro-batches of a step as bytes, for the jobs that carry them.

The format is MessagePack with a fixed set of nodes, and no pickle. The reader imports no module, and calls no code of
the classes that it makes: it finds them among those that its process has loaded, and only sets their contents.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections import OrderedDict, UserDict
from collections.abc import Iterable, Sequence
from enum import Enum
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple, cast

import msgspec
import torch
from msgspec import Meta
from torch import Tensor

from ...core.memory import is_out_of_memory
from ...runtime.protocol.accounts.jobs import MOST_PACKED
from ...runtime.protocol.tensors.tensor_bytes import as_bytes, view

DEEPEST = 32
"""The most containers that may lie inside of each other."""
MOST_UNPACKED = 8 * MOST_PACKED
"""The most bytes in the tensors of a step, whose integers travel with fewer bits."""
DTYPES = {str(dtype).removeprefix("torch."): dtype for dtype in (
    torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64, torch.uint16, torch.uint32, torch.uint64,
    torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128,
)}  # fmt: skip
NARROW = torch.int8, torch.int16, torch.int32
"""The dtypes in which wider integers travel if they fit. Tokens then take a quarter or a half of their bytes."""
HALVES = torch.float16, torch.bfloat16
COLLECTIONS: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset, "Size": torch.Size}
SCALARS = type(None), bool, int, float, str
IMAGE_MODES = {"L": 1, "LA": 2, "RGB": 3, "RGBA": 4, "CMYK": 4, "I": 4, "F": 4}
"""The bytes of a pixel in those modes of PIL that have no palette."""
Shape = Annotated[list[Annotated[int, Meta(ge=0, le=MOST_UNPACKED)]], Meta(max_length=16)]
ClassName = Annotated[str, Meta(max_length=400)]
"""A module and a class in it, with a colon between them."""


class CannotTravel(ValueError):
    """Micro-batches cannot be packed or unpacked. The text says what they have, and follows the word "have"."""


class TooLarge(CannotTravel):
    """They exceed `MOST_PACKED`."""


class Destination(NamedTuple):
    """What the receiver's model needs in the place of the sender's."""

    device: torch.device = torch.device("cpu")  # for tensors that were on a device
    half: torch.dtype | None = None  # for those with either 16-bit dtype; None: they keep theirs
    moves_all: bool = False  # whether tensors from main memory go to the device too


class PackedNode(msgspec.Struct, array_like=True, tag=True):
    """The base of all values that MessagePack does not have itself."""


class Scalars(PackedNode):
    """A list or a tuple of plain values, which needs no node for each."""

    kind: Literal["list", "tuple"]
    items: list[bool | int | float | str | None]


class ItemList(PackedNode):
    """A list, a tuple, a set or a ``torch.Size`` with any values."""

    kind: Literal["list", "tuple", "set", "frozenset", "Size"]
    items: list[Value]


class Dictionary(PackedNode):
    """A ``dict`` with any keys, in its order."""

    keys: list[Value]
    values: list[Value]


class Instance(PackedNode):
    """A named tuple, a dataclass, a ``SimpleNamespace``, or a subclass of ``dict`` or ``UserDict``."""

    kind: ClassName
    items: ItemList | Dictionary | None
    attributes: dict[str, Value]


class EnumMember(PackedNode):
    """A member of an ``Enum``, by its class and its name."""

    kind: ClassName
    name: str


class Spelled(PackedNode):
    """A value that its text describes. An ``Encoding`` of a fast tokenizer has JSON."""

    kind: Literal["int", "complex", "path", "encoding"]
    text: str


class Bytes(PackedNode):
    """A ``bytes`` object, as it is."""

    data: bytes


class DenseTensor(PackedNode):
    """A tensor with its elements in row-major order. Integers may be stored with fewer bits."""

    dtype: str
    stored: str  # the dtype of the data
    shape: Shape
    data: memoryview
    is_on_device: bool
    requires_grad: bool


class NumpyArray(PackedNode):
    """An array or a scalar of NumPy, without Python objects."""

    dtype: Annotated[str, Meta(pattern=r"\A[<>|][biufcSUMm][0-9]{1,7}(\[\w{1,8}\])?\Z")]
    shape: Shape
    data: bytes
    is_scalar: bool


class PilImage(PackedNode):
    """An image of PIL, in one of the `IMAGE_MODES`."""

    mode: str
    size: tuple[int, int]
    data: bytes


class Repeat(PackedNode):
    """A tensor or an array that has come before, by its number. Labels may be the very tensor of the inputs."""

    number: int


Value = (
    Scalars | ItemList | Dictionary | Instance | EnumMember | Spelled | Bytes | DenseTensor | NumpyArray | PilImage | Repeat
    | bool | int | float | str | None
)  # fmt: skip
_decoder = msgspec.msgpack.Decoder(list[Value])


def pack(micro_batches: Sequence[Any]) -> bytes:
    """Raises `CannotTravel` for an object of another kind than those of the `PackedNode` classes, and beyond the limits."""
    writer = _NodeWriter()
    try:
        data = msgspec.msgpack.encode(writer.nodes(micro_batches, 0))
    except UnicodeError:
        raise CannotTravel("a text that is not valid Unicode") from None
    writer.reserve(len(data) - writer.packed)
    return data


def unpack(data: bytes, destination: Destination | None = None) -> list[Any]:
    """The reverse of `pack`. Raises `CannotTravel`, whatever is wrong with the ``data``."""
    if len(data) > MOST_PACKED:
        raise TooLarge(f"more than {MOST_PACKED >> 20} MiB in a step")
    try:
        return _NodeReader(destination or Destination()).values(_decoder.decode(data), 0)
    except CannotTravel:
        raise
    except (msgspec.DecodeError, ValueError, TypeError, LookupError, OverflowError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise torch.OutOfMemoryError(str(error)) from error
        raise CannotTravel(f"invalid contents ({str(error)[:100]})") from None


def _check_depth(depth: int) -> None:
    if depth > DEEPEST:
        raise CannotTravel(f"containers that are nested more than {DEEPEST} deep")


def _loaded(module: str, name: str) -> Any:
    """A class of a module; None unless that is imported. Lazy modules would import more for ``getattr``."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None


def _is_container(kind: type) -> bool:
    """Whether items and attributes are all that an object of this class has."""
    if hasattr(kind, "__del__"):
        return False
    if issubclass(kind, tuple):
        return hasattr(kind, "_fields")
    if issubclass(kind, dict):
        return not hasattr(kind, "default_factory")
    is_plain = dataclasses.is_dataclass(kind) and kind.__new__ is object.__new__
    return is_plain or issubclass(kind, UserDict | SimpleNamespace)


class _NodeWriter:
    """Makes the nodes of one step's micro-batches, for one call of `pack`. It counts their bytes as it goes, and
    raises `TooLarge` before it copies more than the limit."""

    def __init__(self) -> None:
        self.packed = 0  # bytes so far
        self._numbers: dict[int, int] = {}  # for `Repeat`, by `id`

    def reserve(self, size: int) -> None:
        self.packed += size
        if self.packed > MOST_PACKED:
            raise TooLarge(f"more than {MOST_PACKED >> 20} MiB in a step")

    def nodes(self, items: Iterable[Any], depth: int) -> list[Value]:
        _check_depth(depth)
        return [self._node(item, depth + 1) for item in items]

    def _node(self, item: Any, depth: int) -> Value:
        kind = type(item)
        if _is_scalar(item):
            return cast(Value, item)
        if id(item) in self._numbers:
            return Repeat(self._numbers[id(item)])
        if kind is Tensor:
            return self._tensor(item)
        if kind in (list, tuple) and all(map(_is_scalar, item)):
            return Scalars(cast(Any, kind.__name__), item)
        if kind in COLLECTIONS.values():
            return ItemList(cast(Any, kind.__name__), self.nodes(item, depth))
        if kind is dict:
            return self._dictionary(item, depth)
        if kind is bytes:
            self.reserve(len(item))
            return Bytes(item)
        if kind is int:
            return Spelled("int", hex(item))
        if kind is complex:
            return Spelled("complex", repr(item))
        if isinstance(item, PurePath):
            return Spelled("path", item.as_posix())
        if isinstance(item, Enum) and kind.__members__.get(item.name) is item:
            return EnumMember(_name_of(kind), item.name)
        if _is_container(kind):
            return self._instance(item, depth)
        return self._foreign(item)

    def _dictionary(self, item: dict[Any, Any], depth: int) -> Dictionary:
        base = OrderedDict if isinstance(item, OrderedDict) else dict
        return Dictionary(self.nodes(base.keys(item), depth), self.nodes(base.values(item), depth))

    def _instance(self, item: Any, depth: int) -> Instance:
        items: ItemList | Dictionary | None = None
        if isinstance(item, tuple):
            items = ItemList("tuple", self.nodes(item, depth))
        elif isinstance(item, dict):
            items = self._dictionary(item, depth)
        attributes = dict(getattr(item, "__dict__", {}))
        if dataclasses.is_dataclass(item) and not hasattr(item, "__dict__"):
            attributes = {field.name: getattr(item, field.name) for field in dataclasses.fields(item)}
        values = self.nodes(attributes.values(), depth)
        return Instance(_name_of(type(item)), items, dict(zip(attributes, values, strict=True)))

    def _tensor(self, tensor: Tensor) -> DenseTensor:
        is_dense = tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_meta)
        if not is_dense or tensor.dtype not in DTYPES.values() or tensor.dim() > 16:
            raise CannotTravel(f"a tensor that is sparse, or has an unusual dtype ({tensor.dtype})")
        if tensor.grad_fn is not None:
            raise CannotTravel("a tensor that was computed from trained weights")
        self.reserve(tensor.numel())  # before any copy
        stored = _narrowed(tensor.detach().cpu())
        self.reserve(stored.nbytes - tensor.numel())
        self._numbers[id(tensor)] = len(self._numbers)
        dtype, narrow = (str(each.dtype).removeprefix("torch.") for each in (tensor, stored))
        data = view(as_bytes(stored)) if stored.numel() else memoryview(b"")
        return DenseTensor(dtype, narrow, list(tensor.shape), data, not tensor.is_cpu, tensor.requires_grad)

    def _foreign(self, item: Any) -> Value:
        """The objects of libraries that offbeat does not import."""
        numpy, kind = sys.modules.get("numpy"), type(item)
        is_array = numpy is not None and (kind is numpy.ndarray or isinstance(item, numpy.generic))
        if is_array and item.dtype.kind in "biufcSUMm" and item.dtype.itemsize and item.ndim <= 16:
            self.reserve(item.nbytes)
            self._numbers[id(item)] = len(self._numbers)
            return NumpyArray(item.dtype.str, list(item.shape), item.tobytes(), kind is not numpy.ndarray)  # type: ignore[union-attr]
        if isinstance(item, _loaded("PIL.Image", "Image") or ()) and item.mode in IMAGE_MODES:
            self.reserve(math.prod(item.size) * IMAGE_MODES[item.mode])
            return PilImage(item.mode, item.size, item.tobytes())
        if kind is _loaded("tokenizers", "Encoding"):
            return Spelled("encoding", item.__getstate__().decode())
        raise CannotTravel(f"an object of the class {kind.__qualname__}")


def _is_scalar(item: Any) -> bool:
    return type(item) in SCALARS and (type(item) is not int or -(1 << 63) <= item < 1 << 63)


def _name_of(kind: type) -> str:
    if _loaded(kind.__module__, kind.__qualname__) is not kind:
        raise CannotTravel(f"an object of the class {kind.__name__}, which is not defined at the top of a module")
    return f"{kind.__module__}:{kind.__qualname__}"


def _narrowed(tensor: Tensor) -> Tensor:
    if tensor.dtype not in (torch.int32, torch.int64) or not tensor.numel():
        return tensor
    least, most = map(int, torch.aminmax(tensor))
    fitting = (dtype for dtype in NARROW if torch.iinfo(dtype).min <= least and most <= torch.iinfo(dtype).max)
    return tensor.to(next(fitting, tensor.dtype))


class _NodeReader:
    """Makes the values of one step's nodes, for one call of `unpack`. Another machine may have written anything into
    them, so it checks each size, and calls no constructor of the script's classes."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._repeatable: list[Any] = []

    def values(self, nodes: Iterable[Value], depth: int) -> list[Any]:
        _check_depth(depth)
        return [self._value(node, depth + 1) for node in nodes]

    def _value(self, node: Value, depth: int) -> Any:
        match node:
            case Scalars(kind, items):
                return COLLECTIONS[kind](items)
            case ItemList(kind, items):
                return COLLECTIONS[kind](self.values(items, depth))
            case Dictionary(keys, values):
                return dict(zip(self.values(keys, depth), self.values(values, depth), strict=True))
            case Instance():
                return self._instance(node, depth)
            case EnumMember(kind, name):
                if not issubclass(enumeration := _class_of(kind), Enum):
                    raise ValueError(f"{kind} is no enumeration")
                return enumeration[name]
            case Spelled():
                return _parsed(node)
            case Bytes(data):
                return data
            case DenseTensor() | NumpyArray():
                self._repeatable.append(self._tensor(node) if isinstance(node, DenseTensor) else _array(node))
                return self._repeatable[-1]
            case PilImage(mode, size, data):
                if min(size) < 0 or math.prod(size) * IMAGE_MODES[mode] != len(data):
                    raise ValueError("an image of another size than its data")
                return _module("PIL.Image").frombytes(mode, size, data)
            case Repeat(number):
                return self._repeatable[number]
        return node

    def _instance(self, node: Instance, depth: int) -> Any:
        if not _is_container(kind := _class_of(node.kind)):
            raise ValueError(f"{node.kind} is no container")
        items = self._value(node.items, depth)
        made: Any
        if issubclass(kind, tuple):
            made = tuple.__new__(kind, items)
        elif issubclass(kind, dict):
            base: Any = OrderedDict if issubclass(kind, OrderedDict) else dict
            made = base.__new__(kind)
            for key, value in dict(items).items():
                base.__setitem__(made, key, value)
        else:
            made = (SimpleNamespace if issubclass(kind, SimpleNamespace) else object).__new__(kind)
        attributes = dict(zip(node.attributes, self.values(node.attributes.values(), depth), strict=True))
        if kind.__dictoffset__:
            object.__getattribute__(made, "__dict__").update(attributes)
        elif dataclasses.is_dataclass(kind):
            for field in dataclasses.fields(kind):
                object.__setattr__(made, field.name, attributes[field.name])
        return made

    def _tensor(self, node: DenseTensor) -> Tensor:
        dtype, stored, destination = DTYPES[node.dtype], DTYPES[node.stored], self._destination
        if math.prod(node.shape) * stored.itemsize != len(node.data) or stored not in (dtype, *NARROW):
            raise ValueError("a tensor of another size than its data")
        tensor = torch.empty(node.shape, dtype=stored, device="cpu")
        if node.data:
            view(as_bytes(tensor))[:] = node.data
        if dtype in HALVES:
            dtype = destination.half or dtype
        device = destination.device if node.is_on_device or destination.moves_all else tensor.device
        return tensor.to(device, dtype).requires_grad_(node.requires_grad)


def _module(name: str) -> Any:
    if (module := sys.modules.get(name)) is None:
        raise CannotTravel(f"an object of {name}, which the helper has not imported")
    return module


def _class_of(name: str) -> Any:
    module, _, inner = name.partition(":")
    if (kind := _loaded(module, inner)) is None:
        raise CannotTravel(f"an object of the class {inner[:100]!r}, which the helper has not imported")
    return kind


def _array(node: NumpyArray) -> Any:
    numpy = _module("numpy")
    array = numpy.frombuffer(bytearray(node.data), node.dtype).reshape(node.shape)
    return array[()] if node.is_scalar else array


def _parsed(node: Spelled) -> Any:
    if node.kind == "int":
        return int(node.text, 16)
    if node.kind == "complex":
        return complex(node.text)
    if node.kind == "path":
        return Path(node.text)
    encoding = _module("tokenizers").Encoding()
    try:
        encoding.__setstate__(node.text.encode())
    except Exception as error:  # the library raises this very class
        raise ValueError(str(error)) from None
    return encoding
