"""Writes and reads snapshots: the files with the model and the accounts of a run, from which it can resume.

A snapshot's *content* is a dictionary. It is stored as the description of a `container`, with a tensor on the meta
device in the place of each large vector, and the bytes of those vectors follow. A guest's copy has the model and some
numbers in the place of a server's state: see `RunCopy`.

An *outline* is a snapshot without its vectors, which is small enough to be sent to guests again and again. A guest's
worker makes a snapshot from an outline and the model that it holds anyway. An outline travels as the entries that
differ from those of the last one.
"""

import io
import logging
import pickle
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NoReturn

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from .._base import formats
from .._base.files import whole_file
from .._base.formats import Corrupt
from ..kernels import blocks, pages
from ..kernels.batch import export
from ..kernels.blocks import Block
from ..kernels.vector import Vector, is_large
from ..tensors.tensor_bytes import aligned_bytes, view
from . import container
from .container import Damaged
from .migrations.snapshots import Parse, RunContext, upgraded

Check = Callable[[Path, dict[str, Any]], None]
"""May refuse a snapshot by an error, before it takes memory. It gets the content with large tensors on the meta
device."""


class _WatchedFile:
    """Wraps a file to remember the ``OSError`` of a write, which ``torch.save`` would turn into another exception."""

    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.error: OSError | None = None

    def write(self, data: Any) -> int:
        try:
            return self.file.write(data)
        except OSError as error:
            self.error = error
            raise

    def flush(self) -> None:
        self.file.flush()


def write(
    folder: Path,
    number: int,
    content: dict[str, Any],
    keep: int = 3,
    written: Callable[[], None] = lambda: None,
    spare: Collection[int] = (),
) -> Path:
    """Write ``content`` (tensors, numbers, text, and lists and dicts of them) as the snapshot ``number`` of ``folder``.

    Each `Vector` in it gives up its blocks as they are written, and cannot be used afterwards. ``written`` is called
    then, before anything waits for the disk. The newest ``keep`` snapshots are kept, those numbered in ``spare``, and
    the newest of an earlier format, from which its release can still resume. Raises ``OSError``, and leaves nothing
    behind, if writing fails.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path, large = path_of(folder, number), list[list[Block]]()

    def described(t: Tensor) -> Tensor:
        if not (isinstance(t, Vector) or (t.dim() == 1 and is_large(len(t)))):
            return t
        vector = Vector.of(t)
        large.append(vector.blocks[::-1])
        vector.rebind([])
        return torch.empty(len(vector), dtype=vector.dtype, device="meta")

    with container.writing(path, formats.SNAPSHOT, tree_map_only(Tensor, described, content)) as file:
        for rest in large:
            while rest:
                _write_block(file, rest.pop())
        written()
    paths = list_snapshots(folder)
    for old in set(paths[keep:]) - {*(path_of(folder, n) for n in spare), next(filter(_is_earlier, paths), None)}:
        with suppress(PermissionError):  # on Windows, another program has it open: the next snapshot tries again
            old.unlink(missing_ok=True)
    return path


def _write_block(file: container.ContainerWriter, block: Block) -> None:
    """Append a block. One that is known to be 0, as most of a new state is, takes no room on the disk."""
    known = block.content
    if isinstance(known, Tensor) and blocks.is_constant(known) and not aligned_bytes(known[:1].clone()).any():
        file.add_zeros(known.nbytes)
    else:
        file.add(view(aligned_bytes(export(block))))


def _is_earlier(path: Path) -> bool:
    with suppress(FileNotFoundError, formats.OtherVersion), open(path, "rb") as file:
        found = container.format_in(file)
        return found != formats.SNAPSHOT and formats.readable(found, formats.SNAPSHOT, str(path)) is not None
    return False


def path_of(folder: Path, number: int) -> Path:
    """The path of the snapshot ``number``."""
    return folder / f"{number:012d}.snapshot"


def write_whole(path: Path, content: dict[str, Any]) -> None:
    """Write ``content`` to the file ``path``, for ``torch.load``. The file is never left incomplete. Raises
    ``OSError``."""
    with whole_file(path) as file:
        watched = _WatchedFile(file)
        try:
            torch.save(content, watched)  # type: ignore[arg-type]
        except Exception:
            if watched.error is not None:
                raise watched.error from None
            raise


def read(path: Path, check: Check | None = None, device: str = "cpu", parse: Parse | None = None) -> dict[str, Any]:
    """The content of a snapshot, in the present format. On the ``device`` "meta", its large tensors take no memory.

    ``parse`` makes a method from its ``repr``: see `RunContext`. Raises `Damaged` for a file that is not an intact
    snapshot, and `OtherVersion` for an unknown version of the format.
    """
    with open(path, "rb") as file:
        number, stored = container.read_description(file, path, formats.SNAPSHOT)
        content = upgraded(stored, number, RunContext.of(path, number, parse))
        if check is not None:
            check(path, content)
        return content if device == "meta" else _filled(content, stored, file, path)


def read_as_written(path: Path) -> dict[str, Any]:
    """As `read`, for a file to which `write` has written other content than that of a run."""
    with open(path, "rb") as file:
        _, stored = container.read_description(file, path, formats.SNAPSHOT)
        return _filled(stored, stored, file, path)


def _filled(content: dict[str, Any], stored: dict[str, Any], file: io.BufferedReader, path: Path) -> dict[str, Any]:
    """``content`` with its large vectors.

    They come next in the ``file``, in the order of its description, ``stored``.
    """

    def block(size: int, dtype: torch.dtype) -> Tensor:
        values = pages.empty(size, dtype)
        container.read_into(file, path, view(values.view(torch.uint8)))
        return values

    def large(t: Tensor) -> Tensor:
        sizes = (min(blocks.BLOCK, len(t) - start) for start in range(0, len(t), blocks.BLOCK))
        return Vector.stored((block(size, t.dtype) for size in sizes), t.dtype)

    vectors = {id(t): large(t) for t in tree_leaves(stored) if isinstance(t, Tensor) and t.is_meta}
    return dict(tree_map_only(Tensor, lambda t: vectors.get(id(t), t), content))


def vector(path: Path) -> Tensor:
    """The tensors in a model's file, such as ``model.pt``, joined into one vector."""
    return torch.cat([t.reshape(-1) for t in torch.load(path, weights_only=True).values()])


def list_snapshots(folder: Path) -> list[Path]:
    """The paths of the snapshots in a folder, newest first."""
    return sorted(folder.glob("*.snapshot"), reverse=True)


def newest(
    folder: Path, log: logging.Logger, check: Check | None = None, device: str = "cpu", parse: Parse | None = None
) -> tuple[Path, dict[str, Any]] | None:
    """The path and the content of the newest intact snapshot, or None. Damaged ones are logged.

    Raises `OtherVersion` for a snapshot of an unknown version: to take an older one instead would lose a part of the
    run.
    """
    for path in list_snapshots(folder):
        try:
            return path, read(path, check, device, parse)
        except Damaged as damaged:
            log.warning(f"{damaged}; trying the previous one")
    return None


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
