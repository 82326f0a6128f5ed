"""Snapshots: files that are written completely or not at all, and are read only if their hash is right.

A snapshot has a line with the name of its format, and a line with the hash of the rest. From format 3 on, the rest is
the length of a description in 8 bytes, the description, and the bytes of the large vectors. The description is the content
as ``torch.save`` writes it, with a tensor on the meta device in the place of each large vector. In formats 1 and 2 the
rest is the whole content as ``torch.save`` writes it. The content of format 1 has other entries: see `snapshot_format_1`.
Format 4 has each tensor that a script has changed, and a longer description of the model: see `ModelState.restore_changes`.
Format 5 has the `RunValues`, and more numbers at the end of the automatic mode's state: see `ServerMachine.restore`.
Format 6 may be a guest's copy, which has the model and some numbers in the place of a server's state: see `RunCopy`.
Format 7 has the 128-bit XXH3 as its hash. Earlier ones have SHA-256, which takes longer than writing the file.
Format 8 has the `CheckpointLine`, the `Origins`, and the helpers' shares of the work.
Format 9 has the time for which the run has trained: see `Records.trained`.
Format 10 has what peers have in common beside the model, and which of them have stopped: see `CoordinatorMachine.restore`.
Format 11 has the flags that change the result, and among its notes the findings of shared steps: see `choices_of`.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
import pickle
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only
from xxhash import xxh3_128

from ..._base import formats
from ..._base.files import whole_file
from ...kernels import blocks, pages
from ...kernels.batch import export
from ...kernels.blocks import Block
from ...kernels.vector import Vector, is_large
from ..protocol.tensors.tensor_bytes import aligned_bytes, view

MAGIC = formats.SNAPSHOT.encode() + b"\n"
IN_ONE_PIECE = b"offbeat snapshot 1\n", b"offbeat snapshot 2\n"
WITH_SHA = *IN_ONE_PIECE, *(b"offbeat snapshot %d\n" % number for number in (3, 4, 5, 6))
EARLIER = *WITH_SHA, *(b"offbeat snapshot %d\n" % number for number in (7, 8, 9, 10))
HEAD = len(MAGIC) + 33
"""Bytes before a snapshot's content: the name of the format, and the content's hash."""
LONGEST_LINE = 65
"""Bytes of the longest line in the head of any format."""
Check = Callable[[Path, dict[str, Any]], None]
"""May refuse a snapshot by an error, before it takes memory. It gets the content with large tensors on the meta device."""


class Damaged(ValueError):
    """A file is not a snapshot, or is incomplete or changed."""


class _WatchedFile:
    """Remembers the error of a write, of which torch would make another exception."""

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
    then, before anything waits for the disk. The file gets its name only when it is complete and synced to the disk, so
    a kill at any moment leaves no damaged snapshot. The newest ``keep`` snapshots are kept, those numbered in ``spare``, and the newest of an
    earlier format, from which its release can still resume. Raises ``OSError``, and leaves nothing behind, if writing
    fails.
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

    torch.save(tree_map_only(Tensor, described, content), description := io.BytesIO())
    with whole_file(path) as file:
        digest = begin_file(file, HEAD, description)
        for rest in large:
            while rest:
                digest.update(_write_block(file, rest.pop()))
        file.truncate()  # the last block may have been skipped
        written()
        file.seek(0)
        file.write(MAGIC + digest.hexdigest().encode() + b"\n")
    paths = list_snapshots(folder)
    for old in set(paths[keep:]) - {*(path_of(folder, n) for n in spare), next(filter(_is_earlier, paths), None)}:
        with suppress(PermissionError):  # on Windows, another program has it open: the next snapshot tries again
            old.unlink(missing_ok=True)
    return path


def begin_file(file: BinaryIO, head: int, description: io.BytesIO) -> xxh3_128:
    """Leave ``head`` bytes free, and write the ``description`` after its length. Returns the checksum so far."""
    file.write(bytes(head))
    digest = xxh3_128()
    for data in description.tell().to_bytes(8, "little"), description.getbuffer():
        file.write(data)
        digest.update(data)
    return digest


def _write_block(file: BinaryIO, block: Block) -> bytes | memoryview:
    """Append a block, and return its bytes. One that is known to be 0, as most of a new state is, is skipped, and takes
    no room on the disk."""
    known = block.content
    if isinstance(known, Tensor) and blocks.is_constant(known) and not aligned_bytes(known[:1].clone()).any():
        file.seek(known.nbytes, os.SEEK_CUR)
        return bytes(known.nbytes)
    file.write(data := view(aligned_bytes(export(block))))
    return data


def path_of(folder: Path, number: int) -> Path:
    """The path of the snapshot ``number``."""
    return folder / f"{number:012d}.snapshot"


def _is_earlier(path: Path) -> bool:
    with suppress(FileNotFoundError), open(path, "rb") as file:
        return file.readline(LONGEST_LINE) in EARLIER
    return False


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


def read(path: Path, check: Check | None = None, device: str = "cpu") -> dict[str, Any]:
    """The content of a snapshot. On the ``device`` "meta", its large tensors take no memory.

    Raises `Damaged` for a file that is not an intact snapshot, and `OtherVersion` for an unknown version of the format.
    """
    with open(path, "rb") as file:
        name, digest, start = file.readline(LONGEST_LINE), file.readline(LONGEST_LINE), file.tell()
        if name not in EARLIER:
            formats.check(name.removesuffix(b"\n").decode("latin-1"), formats.SNAPSHOT, str(path))
        if name not in (*EARLIER, MAGIC) or not file.peek(1):
            raise Damaged(f"{path} is not a snapshot")
        algorithm: Any = "sha256" if name in WITH_SHA else xxh3_128
        if hashlib.file_digest(file, algorithm).hexdigest().encode() + b"\n" != digest:
            raise Damaged(f"{path} does not match its hash: it was cut short or changed")

        def load(device: str) -> Any:
            file.seek(start)
            try:
                if name in IN_ONE_PIECE:
                    return torch.load(file, device, weights_only=True)
                return _load(file, device == "meta")
            except (pickle.UnpicklingError, RuntimeError, EOFError) as error:
                raise Damaged(f"{path} cannot be read ({str(error).splitlines()[0]})") from None

        if check is not None:
            check(path, load("meta"))
        content: dict[str, Any] = load(device)
    return content


def _load(file: io.BufferedReader, outline: bool) -> Any:
    """The content in a file of format 3 or later, from its description on. An ``outline`` is the description alone."""

    def block(size: int, dtype: torch.dtype) -> Tensor:
        values = pages.empty(size, dtype)
        if file.readinto(view(values.view(torch.uint8))) != values.nbytes:
            raise EOFError("it ends inside of a vector")
        return values

    def filled(t: Tensor) -> Tensor:
        if outline or not t.is_meta:
            return t
        sizes = (min(blocks.BLOCK, len(t) - start) for start in range(0, len(t), blocks.BLOCK))
        return Vector.stored((block(size, t.dtype) for size in sizes), t.dtype)

    length = min(int.from_bytes(file.read(8), "little"), os.fstat(file.fileno()).st_size)
    return tree_map_only(Tensor, filled, torch.load(io.BytesIO(file.read(length)), weights_only=True))


def vector(path: Path) -> Tensor:
    """The tensors in a model's file, such as ``model.pt``, joined into one vector."""
    return torch.cat([t.reshape(-1) for t in torch.load(path, weights_only=True).values()])


def list_snapshots(folder: Path) -> list[Path]:
    """The paths of the snapshots in a folder, newest first."""
    return sorted(folder.glob("*.snapshot"), reverse=True)


def newest(
    folder: Path, log: logging.Logger, check: Check | None = None, device: str = "cpu"
) -> tuple[Path, dict[str, Any]] | None:
    """The path and the content of the newest intact snapshot, or None. Damaged ones are logged.

    Raises `OtherVersion` for a snapshot of an unknown version: to take an older one instead would lose a part of the run.
    """
    for path in list_snapshots(folder):
        try:
            return path, read(path, check, device)
        except Damaged as damaged:
            log.warning(f"{damaged}; trying the previous one")
    return None
