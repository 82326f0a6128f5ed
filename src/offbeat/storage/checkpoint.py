"""Writes and reads checkpoints: the main worker's state at one shared step, with the run's accounts of that step.

The main worker writes the file as a `container`, and its host reads it too. The first tensors are the weights. The
description has the host's outline, and the script's states by name, of which the host reads only two small ones.

A `CheckpointDraft` copies no tensor. It is written while the step is computed, during which the weights and the
optimizer's state stay as they are. A checksum of each tensor shows if they have not.

The *paged* state of an optimizer of bitsandbytes looks like main memory, but reading it pulls it off the card. Only the
optimizer's step changes it, so it has no checksum, and is read once. Each tensor is sent back as soon as it is written,
so main memory need not have room for the whole state.
"""

import io
import math
import pickle
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from .._base import formats
from .._base.machine import is_wsl
from ..kernels import blocks, pages
from ..kernels.devices import Fetch, are_single_threaded, beside_script, read_even_if_full
from ..kernels.home import views
from ..kernels.vector import Vector, is_large
from ..tensors.description import STATE_DTYPES
from ..tensors.tensor_bytes import view
from . import container
from .lineage import place_of
from .migrations import checkpoints, snapshots
from .migrations.snapshots import RunContext
from .snapshot import decode_changes, outline_of

CHECKPOINTS = "checkpoints"
"""The folder of the files, in that of the main worker."""
OF_RUN = Path("workers", "0", CHECKPOINTS)
"""The same, in the folder of the run, or of a guest's copy."""
SUFFIX = ".checkpoint"
AT_ONCE = 16 << 20
"""The most bytes of a tensor that are copied to or from the file at once."""
WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""By the size of an element: the integers as which a checksum reads it."""
PLACE = "offbeat tensor"
"""The only key of a dictionary that stands for a tensor in a state. Its value is the tensor's index."""
PACKED = "offbeat list"
"""The same for a long list of plain values, such as a Trainer's log. Its value is the index of a tensor with its
pickle."""
LONG_LIST = 100
"""The length from which a list is packed. ``torch.load`` reads a hundred times more slowly than ``pickle``."""
NUMBERS: dict[str, type] = {"bool": bool, "int": int, "float": float}
"""The types that the numbers of NumPy have in a packed list."""


class TornWrite(Exception):
    """Ends the writing of a checkpoint: a tensor has changed before it was read, or the file is no longer wanted."""


class StoredTensor(NamedTuple):
    """Describes a tensor of a checkpoint. The file has its elements in row-major order."""

    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]  # fused optimizers need those of the parameter
    device: str

    @property
    def bytes(self) -> int:
        return math.prod(self.shape) * STATE_DTYPES[self.dtype].itemsize


def path_of(folder: Path, name: str) -> Path:
    return folder / f"{name}{SUFFIX}"


def names_in(folder: Path, lineage: int | None = None) -> list[str]:
    """Return the names of the complete checkpoints in a folder, newest first; with a ``lineage``, only those of it."""
    places = {}
    for path in folder.glob(f"*{SUFFIX}"):
        with suppress(ValueError):
            places[path.stem] = place_of(path.stem)
    names = sorted(places, key=places.__getitem__, reverse=True)
    return names if lineage is None else [name for name in names if places[name][0] == lineage]


def prune(folder: Path, kept: Collection[str] = ()) -> None:
    """Delete all checkpoints but those ``kept``, and what is left of incomplete ones."""
    for path in set(folder.glob(f"*{SUFFIX}*")) - {path_of(folder, name) for name in kept}:
        with suppress(OSError):  # on Windows, the host may have it open: the next call tries again
            path.unlink()


class CheckpointDraft:
    """A checkpoint of these ``weights`` that is yet to be written. It refers to the script's tensors, and copies none.

    The script's thread calls `add` for each state, and then `seal`. After that, any one thread may call `write` once,
    unless the draft `needs_script_thread`. The tensors must not change from `seal` until `write` has read them. If one
    does, no file appears.
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self.is_wanted = True
        """Another thread may clear this, which ends `write`."""
        self._tensors = [t.detach() for t in weights]
        self._weights = len(self._tensors)
        self._states: dict[str, Tensor] = {}
        self._paged: dict[int, Tensor] = {}  # by index: the optimizer's own, whose attributes bitsandbytes reads
        self._checksums: dict[int, int] = {}  # by index, of all other tensors

    @property
    def size(self) -> int:
        """The bytes of its tensors."""
        return sum(t.nbytes for t in self._tensors)

    @property
    def needs_script_thread(self) -> bool:
        """Whether it must not be written while the script computes. Two threads may crash MPS, and Windows forbids the
        processor to read paged memory while a kernel runs."""
        is_on_windows = sys.platform == "win32" or is_wsl()
        return are_single_threaded(self._tensors) or (is_on_windows and bool(self._paged))

    def add(self, name: str, state: Any) -> None:
        """Add a ``state``. Raises ``ValueError`` unless it can be read back without running code."""
        tensors, paged = list(self._tensors), dict(self._paged)
        file = io.BytesIO()
        try:
            torch.save(_described(state, tensors, paged), file)
            torch.load(io.BytesIO(file.getbuffer()), "cpu", weights_only=True)
        except pickle.PickleError, AttributeError, TypeError, RuntimeError:
            raise ValueError("it has other things than numbers, text, tensors, and lists and dictionaries") from None
        self._tensors, self._paged, self._states[name] = tensors, paged, _as_tensor(file.getvalue())

    def seal(self) -> None:
        """Make the tensors as they are now those of the checkpoint. It waits for their devices."""
        self._checksums = read_even_if_full(self._take_checksums)

    def _take_checksums(self, fetch: Fetch) -> dict[int, int]:
        """All sums are launched before the first one is read, so that the device need not wait in between."""
        sums = {k: _checksum(fetch(t)) for k, t in enumerate(self._tensors) if k not in self._paged}
        return {k: int(total) for k, total in sums.items()}

    def write(self, path: Path, outline: bytes, position: int, on_read: Callable[[], None]) -> None:
        """Write the file, for the step after ``position``. ``on_read`` is called when the tensors may change again,
        before anything waits for the disk. Raises `TornWrite` and ``OSError``, and then leaves nothing behind."""
        stored = [
            (str(t.dtype), tuple(t.shape), torch.empty_like(t, device="meta").stride(), str(t.device))
            for t in self._tensors
        ]
        content = {"outline": _as_tensor(outline), "position": position, "weights": self._weights}
        content |= {"tensors": stored, "states": self._states, "snapshot": formats.number(formats.SNAPSHOT)}
        with container.writing(path, formats.CHECKPOINT, content) as file:
            for data in self._read():
                file.add(data)
            on_read()

    def _read(self) -> Iterator[memoryview]:
        """The bytes of all tensors, in one buffer that is used again."""
        tensors, self._tensors = self._tensors, []
        paged, self._paged = self._paged, {}
        buffer = torch.empty(AT_ONCE, dtype=torch.uint8, device="cpu")
        with beside_script({t.device for t in tensors}):
            for k, t in enumerate(tensors):
                found = 0
                for piece in _pieces(t):
                    if not self.is_wanted:
                        raise TornWrite
                    data = buffer[: piece.nbytes]
                    found += int(_checksum(data.view(t.dtype).view(piece.shape).copy_(piece)))
                    yield view(data)
                if k in paged:
                    _send_back(paged[k])
                elif (self._checksums[k] - found) % 256**t.itemsize:
                    raise TornWrite


class Checkpoint:
    """Reads the checkpoint at ``path``, for a host that goes back to it or a main worker that continues from it.

    The constructor checks the hash of the whole file. It raises `Damaged` unless that is intact, `OtherVersion` for an
    unknown version of the format, and ``OSError``. Tensors are read only on demand, so the file must stay while this
    object is in use. It keeps no file open, and never changes.
    """

    def __init__(self, path: Path) -> None:
        self.path, self.name = path, path.stem
        with open(path, "rb") as file:
            number, description = container.read_description(file, path, formats.CHECKPOINT)
            with container.damage_of(path):
                content = checkpoints.upgraded(description, number)
                self.position = int(content["position"])
                """The steps of the run that it has."""
                outline = outline_of(decode_changes(bytes(view(content["outline"]))))
                self.outline = snapshots.upgraded(outline, content["snapshot"], RunContext())
                """See `HostState.outline`."""
                self._states: dict[str, Tensor] = dict(content["states"])
                self._tensors = [StoredTensor(*each) for each in content["tensors"]]
                self.weights = self._tensors[: content["weights"]]
                self._offsets = [file.tell()]
                for stored in self._tensors:
                    self._offsets.append(self._offsets[-1] + stored.bytes)

    @property
    def interval(self) -> float:
        """The seconds after which the next checkpoint was due."""
        return float(self.state("own")["interval"])

    def has(self, name: str) -> bool:
        return name in self._states

    def state(self, name: str, devices: Collection[torch.device] = ()) -> Any:
        """What `CheckpointDraft.add` was given. A tensor is on its old device if that is one of these ``devices``, and
        otherwise in main memory."""
        state = torch.load(io.BytesIO(view(self._states[name])), "cpu", weights_only=True)
        places = set(map(str, devices))
        with open(self.path, "rb") as file:

            def filled(value: Any) -> Any:
                if not _is_place(value):
                    return value
                if PACKED in value:
                    file.seek(self._offsets[value[PACKED]])
                    return _ListUnpickler(io.BytesIO(file.read(self._tensors[value[PACKED]].bytes))).load()
                dtype, shape, strides, device = self._tensors[value[PLACE]]
                device = device if device in places else "cpu"
                t = torch.empty_strided(shape, strides, dtype=STATE_DTYPES[dtype], device=device)
                for piece, saved in self._paired(file, value[PLACE], t):
                    piece.copy_(saved)
                return t

            return tree_map(filled, state, is_leaf=_is_place)

    def load_weights(self, weights: Sequence[Tensor]) -> None:
        """Write the weights into these tensors of their shapes. One that has them already is not touched."""
        with open(self.path, "rb") as file:
            for k, t in enumerate(weights):
                for piece, saved in self._paired(file, k, t.detach()):
                    on_device = saved.to(piece.device)
                    if not torch.equal(piece, on_device):
                        piece.copy_(on_device)

    def vector(self, dtype: torch.dtype) -> Tensor:
        """The weights [d]; in blocks if they are many."""
        size, filled = sum(math.prod(stored.shape) for stored in self.weights), 0
        parts = [pages.empty(min(blocks.BLOCK, size - start), dtype) for start in range(0, size, blocks.BLOCK)]
        with open(self.path, "rb") as file:
            file.seek(self._offsets[0])
            for stored in self.weights:
                end = filled + math.prod(stored.shape)
                while filled < end:
                    block, offset = divmod(filled, blocks.BLOCK)
                    target = parts[block][offset : offset + end - filled]
                    target.copy_(self._next(file, len(target), STATE_DTYPES[stored.dtype]))
                    filled += len(target)
        return Vector.stored(parts, dtype) if is_large(size) else torch.cat(parts)

    def _paired(self, file: io.BufferedReader, k: int, t: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """The pieces of ``t``, each with the same piece of the stored tensor ``k``."""
        file.seek(self._offsets[k])
        for piece in _pieces(t):
            yield piece, self._next(file, piece.numel(), STATE_DTYPES[self._tensors[k].dtype]).view(piece.shape)

    def _next(self, file: io.BufferedReader, count: int, dtype: torch.dtype) -> Tensor:
        values = torch.empty(count, dtype=dtype, device="cpu")
        container.read_into(file, self.path, view(values.view(torch.uint8)))
        return values


def _described(state: Any, tensors: list[Tensor], paged: dict[int, Tensor]) -> Any:
    """``state`` with an index for each tensor and long list, which is appended to ``tensors``, and perhaps ``paged``."""

    def described(value: Any) -> Any:  # if it called itself, the tensors would stay until garbage is collected
        if _is_plain(value):
            if getattr(value, "is_paged", False):
                paged[len(tensors)] = value
            tensors.append(value.detach())
            return {PLACE: len(tensors) - 1}
        if _is_long(value):
            packed = _packed(value)
            if packed is None:
                return [_described(each, tensors, paged) for each in value]
            tensors.append(_as_tensor(packed))
            return {PACKED: len(tensors) - 1}
        return value.item() if _is_numpy_scalar(value) else value

    return tree_map(described, state, is_leaf=_is_long)


def _send_back(paged: Tensor) -> None:
    """Start moving a ``paged`` tensor to its card, as its optimizer does before a step."""
    if (functional := sys.modules.get("bitsandbytes.functional")) is not None:
        functional.prefetch_tensor(paged)


def _is_plain(value: Any) -> bool:
    """Whether this is a tensor that its elements describe."""
    if type(value) not in (Tensor, torch.nn.Parameter) or value.layout is not torch.strided or value.is_meta:
        return False
    return str(value.dtype) in STATE_DTYPES and value.itemsize in WORDS


def _is_numpy_scalar(value: Any) -> bool:
    return type(value).__module__ == "numpy" and getattr(value, "ndim", 1) == 0


def _is_place(value: Any) -> bool:
    return isinstance(value, dict) and value.keys() in ({PLACE}, {PACKED})


def _is_long(value: Any) -> bool:
    return type(value) is list and len(value) >= LONG_LIST


class _ListPickler(pickle.Pickler):
    """Pickles a list that has only numbers, texts and Python's own containers. `reducer_override` refuses all else."""

    def reducer_override(self, value: Any) -> Any:
        if any(value is kind for kind in NUMBERS.values()):
            return NotImplemented
        if _is_numpy_scalar(value) and type(value.item()) in NUMBERS.values():
            return type(value.item()), (value.item(),)
        raise pickle.PicklingError(f"{type(value).__name__} is not a plain value")


class _ListUnpickler(pickle.Unpickler):
    """Reads what `_ListPickler` writes. It finds no other class or function than `NUMBERS`."""

    def find_class(self, module: str, name: str) -> type:
        if module != "builtins" or name not in NUMBERS:
            raise pickle.UnpicklingError(f"it refers to {module}.{name}")
        return NUMBERS[name]


def _packed(values: list[Any]) -> bytes | None:
    """The pickle of a list; None unless it has only plain values."""
    file = io.BytesIO()
    try:
        _ListPickler(file, 4).dump(values)
    except pickle.PicklingError:
        return None
    return file.getvalue()


def _checksum(t: Tensor) -> Tensor:
    """The sum of the elements as integers, which wraps around.

    It needs no memory, and the parts of ``t`` add up to it.
    """
    return t.view(WORDS[t.itemsize]).sum(dtype=WORDS[t.itemsize])


def _pieces(t: Tensor) -> Iterator[Tensor]:
    """Views with all elements of ``t`` in row-major order, each of at most `AT_ONCE` bytes."""
    step = AT_ONCE // t.itemsize
    for start in range(0, t.numel(), step):
        yield from views(t, start, min(start + step, t.numel()))


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
