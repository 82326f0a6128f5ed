"""Serializes the micro-batches of a step, for the jobs that carry them.

The format is MessagePack with a fixed set of node types, and no pickle. The reader creates plain values, tensors and
arrays. Beyond those it creates only the classes that its own micro-batches have, with their attributes: see
`KnownClasses`. It imports no module, and calls no code of such a class.
"""

import dataclasses
import math
import sys
from collections import OrderedDict, UserDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple, cast

import msgspec
import torch
from msgspec import Meta
from torch import Tensor, nn

from ...kernels.devices import is_out_of_memory
from ...runtime.protocol.accounts.jobs import MOST_PACKED
from ...tensors.tensor_bytes import as_bytes, view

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
IMAGE, ENCODING = "PIL.Image:Image", "tokenizers:Encoding"
Shape = Annotated[list[Annotated[int, Meta(ge=0, le=MOST_UNPACKED)]], Meta(max_length=16)]
ClassName = Annotated[str, Meta(max_length=400)]
"""A module and a class in it, with a colon between them."""


class CannotTravel(ValueError):
    """Micro-batches cannot be packed or unpacked. The text says what they have, and follows the word "have"."""


class TooLarge(CannotTravel):
    """The micro-batches of a step take more than `MOST_PACKED` bytes."""


class UnknownClass(CannotTravel):
    """Packed micro-batches have a class or an attribute that is not among the reader's `KnownClasses`."""


class Destination(NamedTuple):
    """Says how to adapt unpacked tensors to the receiver, whose model may have another device or 16-bit dtype than the
    sender's."""

    device: torch.device = torch.device("cpu")  # for tensors that were on a device
    halves: tuple[torch.dtype, torch.dtype] | None = None
    """The sender's 16-bit dtype and the receiver's, if they differ."""
    moves_all: bool = False  # whether tensors from main memory go to the device too


def half_of(model: nn.Module) -> torch.dtype | None:
    """The 16-bit dtype of a ``model``'s parameters, if they have exactly one."""
    halves = {p.dtype for p in model.parameters()}.intersection(HALVES)
    return halves.pop() if len(halves) == 1 else None


class KnownClasses:
    """The allowlist for `unpack`: the classes that occur in a worker's own micro-batches, each with its attributes.
    Only `pack` adds to it, so bytes from another machine cannot."""

    def __init__(self) -> None:
        self.has_lacked = False
        """Whether a job has had another one. The worker then learns from all steps that it loads."""
        self._classes: dict[str, tuple[type, set[str]]] = {}  # by `ClassName`

    def add(self, name: str, kind: type, attributes: Iterable[str] = ()) -> None:
        self._classes.setdefault(name, (kind, set()))[1].update(attributes)

    def learn(self, micro_batches: Iterable[Any]) -> None:
        """Add those of some ``micro_batches``, as far as these could travel."""
        for each in micro_batches:
            with suppress(CannotTravel):
                pack([each], self)

    def find(self, name: str, attributes: Iterable[str] = ()) -> Any:
        """The class with this ``name``. Raises `UnknownClass` unless it is known with these ``attributes``."""
        shown = repr(name.partition(":")[2][:100])
        if name not in self._classes:
            raise UnknownClass(f"an object of the class {shown}, which that worker's own ones lack")
        kind, known = self._classes[name]
        if unknown := set(attributes) - known:
            raise UnknownClass(
                f"a {shown} with the attribute {min(unknown)[:100]!r}, which that worker's own ones lack"
            )
        return kind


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
    """A huge integer, a complex number or a path, written as text."""

    kind: Literal["int", "complex", "path"]
    text: str


class TokenEncoding(PackedNode):
    """An ``Encoding`` of a fast tokenizer, as JSON."""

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
    Scalars | ItemList | Dictionary | Instance | EnumMember | Spelled | TokenEncoding | Bytes | DenseTensor | NumpyArray
    | PilImage | Repeat | bool | int | float | str | None
)  # fmt: skip
_decoder = msgspec.msgpack.Decoder(list[Value])


def pack(micro_batches: Sequence[Any], classes: KnownClasses | None = None) -> bytes:
    """Adds what it meets to the ``classes``. Raises `CannotTravel` for an object of another kind than those of the
    `PackedNode` classes, and beyond the limits."""
    writer = _NodeWriter(classes or KnownClasses())
    try:
        data = msgspec.msgpack.encode(writer.nodes(micro_batches, 0))
    except UnicodeError:
        raise CannotTravel("a text that is not valid Unicode") from None
    writer.reserve(len(data) - writer.packed)
    return data


def unpack(data: bytes, classes: KnownClasses | None = None, destination: Destination | None = None) -> list[Any]:
    """The reverse of `pack`, for micro-batches with these ``classes``. Raises `CannotTravel`, whatever is wrong with
    the ``data``."""
    if len(data) > MOST_PACKED:
        raise TooLarge(f"more than {MOST_PACKED >> 20} MiB in a step")
    try:
        return _NodeReader(classes or KnownClasses(), destination or Destination()).values(_decoder.decode(data), 0)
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

    def __init__(self, classes: KnownClasses) -> None:
        self.packed = 0  # bytes so far
        self._classes = classes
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
        if kind in (set, frozenset):
            return ItemList(cast(Any, kind.__name__), _as_keys(self.nodes(item, depth)))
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
            return EnumMember(self._name_of(kind), item.name)
        if _is_container(kind):
            return self._instance(item, depth)
        return self._foreign(item)

    def _dictionary(self, item: dict[Any, Any], depth: int) -> Dictionary:
        base = OrderedDict if isinstance(item, OrderedDict) else dict
        return Dictionary(_as_keys(self.nodes(base.keys(item), depth)), self.nodes(base.values(item), depth))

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
        return Instance(self._name_of(type(item), attributes), items, dict(zip(attributes, values, strict=True)))

    def _name_of(self, kind: type, attributes: Iterable[str] = ()) -> str:
        if _loaded(kind.__module__, kind.__qualname__) is not kind:  # else two classes could have one name
            raise CannotTravel(f"an object of the class {kind.__name__}, which is not defined at the top of a module")
        name = f"{kind.__module__}:{kind.__qualname__}"
        self._classes.add(name, kind, attributes)
        return name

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
            self._classes.add(IMAGE, kind)
            return PilImage(item.mode, item.size, item.tobytes())
        if kind is _loaded("tokenizers", "Encoding"):
            self._classes.add(ENCODING, kind)
            return TokenEncoding(item.__getstate__().decode())
        raise CannotTravel(f"an object of the class {kind.__qualname__}")


def _is_scalar(item: Any) -> bool:
    return type(item) in SCALARS and (type(item) is not int or -(1 << 63) <= item < 1 << 63)


def _as_keys(nodes: list[Value]) -> list[Value]:
    """These ``nodes``, which are to be hashed or to serve as indices. That would run the code of any class but those of
    plain values."""
    for node in nodes:
        if isinstance(node, ItemList):
            _as_keys(node.items)
        elif isinstance(node, PackedNode) and not isinstance(node, Scalars | Bytes | EnumMember | Spelled):
            raise CannotTravel("a key or a member of a set that is no plain value")
    return nodes


def _narrowed(tensor: Tensor) -> Tensor:
    if tensor.dtype not in (torch.int32, torch.int64) or not tensor.numel():
        return tensor
    least, most = map(int, torch.aminmax(tensor))
    fitting = (dtype for dtype in NARROW if torch.iinfo(dtype).min <= least and most <= torch.iinfo(dtype).max)
    return tensor.to(next(fitting, tensor.dtype))


class _NodeReader:
    """Makes the values of one step's nodes, for one call of `unpack`. Another machine may have written anything into
    them, so it checks each size, and calls no constructor of the script's classes."""

    def __init__(self, classes: KnownClasses, destination: Destination) -> None:
        self._classes = classes
        self._destination = destination
        self._repeatable: list[Any] = []

    def values(self, nodes: Iterable[Value], depth: int) -> list[Any]:
        _check_depth(depth)
        return [self._value(node, depth + 1) for node in nodes]

    def _value(self, node: Value, depth: int) -> Any:
        match node:
            case Scalars(kind, items):
                return COLLECTIONS[kind](items)
            case ItemList("set" | "frozenset" | "Size" as kind, items):
                return COLLECTIONS[kind](self.values(_as_keys(items), depth))
            case ItemList(kind, items):
                return COLLECTIONS[kind](self.values(items, depth))
            case Dictionary(keys, values):
                return dict(zip(self.values(_as_keys(keys), depth), self.values(values, depth), strict=True))
            case Instance():
                return self._instance(node, depth)
            case EnumMember(kind, name):
                if not issubclass(enumeration := self._classes.find(kind), Enum):
                    raise ValueError(f"{kind} is no enumeration")
                return enumeration[name]
            case Spelled(kind, text):
                return int(text, 16) if kind == "int" else complex(text) if kind == "complex" else Path(text)
            case TokenEncoding(text):
                return _encoding(self._classes.find(ENCODING), text)
            case Bytes(data):
                return data
            case DenseTensor() | NumpyArray():
                self._repeatable.append(self._tensor(node) if isinstance(node, DenseTensor) else _array(node))
                return self._repeatable[-1]
            case PilImage(mode, size, data):
                if min(size) < 0 or math.prod(size) * IMAGE_MODES[mode] != len(data):
                    raise ValueError("an image of another size than its data")
                self._classes.find(IMAGE)
                return _module("PIL.Image").frombytes(mode, size, data)
            case Repeat(number):
                return self._repeatable[number]
        return node

    def _instance(self, node: Instance, depth: int) -> Any:
        if not _is_container(kind := self._classes.find(node.kind, node.attributes)):
            raise ValueError(f"{node.kind} is no container")
        items = self._value(node.items, depth)
        made: Any
        if issubclass(kind, tuple):
            if type(items) is not tuple or len(items) != len(cast(Any, kind)._fields):
                raise ValueError(f"{node.kind} has other fields")
            made = tuple.__new__(kind, items)
        elif issubclass(kind, dict):
            if type(items) is not dict:
                raise ValueError(f"{node.kind} lacks its items")
            base: Any = OrderedDict if issubclass(kind, OrderedDict) else dict
            made = base.__new__(kind)
            for key, value in items.items():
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
        if destination.halves is not None and dtype is destination.halves[0]:
            dtype = destination.halves[1]
        device = destination.device if node.is_on_device or destination.moves_all else tensor.device
        return tensor.to(device, dtype).requires_grad_(node.requires_grad)


def _module(name: str) -> Any:
    if (module := sys.modules.get(name)) is None:
        raise CannotTravel(f"an object of {name}, which the helper has not imported")
    return module


def _array(node: NumpyArray) -> Any:
    numpy = _module("numpy")
    array = numpy.frombuffer(bytearray(node.data), node.dtype).reshape(node.shape)
    return array[()] if node.is_scalar else array


def _encoding(kind: Any, text: str) -> Any:
    encoding = kind()
    try:
        encoding.__setstate__(text.encode())
    except Exception as error:  # the library raises this very class
        raise ValueError(str(error)) from None
    return encoding
