"""Outlines: snapshots without their vectors, which are small enough to be sent to guests again and again.

A guest's worker makes a snapshot from an outline and the model that it holds anyway. An outline travels as the entries
that differ from those of the last one.
"""

import io
import pickle
from collections.abc import Sequence
from typing import Any, NoReturn

from torch import Tensor

from .._base.formats import Corrupt

OLD_COPY = 480.0
"""Seconds after its last outline at which a worker without work fetches the model, if it keeps a copy of the run."""
Entries = dict[tuple[str, ...], Any]
"""The entries of an outline, by their path. Those of the minibatches are apart, since the notes seldom change."""
MOST_NUMBERS = 1 << 16
"""The largest tensor of a server's state that an outline has."""


def entries_of(outline: dict[str, Any]) -> Entries:
    entries: Entries = {(name,): value for name, value in outline.items() if name != "leases"}
    return entries | {("leases", name): value for name, value in outline["leases"].items()}


def outline_of(entries: Entries) -> dict[str, Any]:
    outline = {path[0]: value for path, value in entries.items() if len(path) == 1}
    return outline | {"leases": {path[1]: value for path, value in entries.items() if len(path) == 2}}


def encode_changes(old: Entries, new: Entries) -> bytes:
    """`Outline.data` for a worker that has the entries ``old``. MessagePack would lose sets and tuples."""
    return pickle.dumps({path: value for path, value in new.items() if path not in old or old[path] != value}, 4)


class _PlainUnpickler(pickle.Unpickler):
    """Reads numbers, texts and Python's own containers. It finds no class or function, so it runs no code."""

    def find_class(self, module: str, name: str) -> NoReturn:
        raise pickle.UnpicklingError(f"it refers to {module}.{name}")


def decode_changes(data: bytes) -> Entries:
    """The entries in `Outline.data`. Raises `Corrupt`."""
    try:
        entries = _PlainUnpickler(io.BytesIO(data)).load()
    except Exception as error:  # pickle documents no complete list
        raise Corrupt(f"an invalid outline ({str(error)[:200]})") from None
    if not isinstance(entries, dict) or not all(isinstance(path, tuple) for path in entries):
        raise Corrupt("an invalid outline")
    return entries


def numbers_of(state: Sequence[Tensor]) -> dict[int, Any]:
    """The tensors of a server's ``state`` that are no vectors, such as its place in a schedule, by index."""
    small = ((k, t) for k, t in enumerate(state) if t.dim() != 1 and t.numel() <= MOST_NUMBERS)
    return {k: t.tolist() for k, t in small if not t.dim() or t.any()}


def with_numbers(state: Sequence[Tensor], numbers: dict[int, Any]) -> list[Tensor]:
    """The tensors of a first ``state``, with the `numbers_of` a later one."""
    return [t.new_tensor(numbers[k]) if k in numbers else t for k, t in enumerate(state)]
