"""The file format of snapshots and checkpoints. A file is written completely or not at all, and is checked by a hash.

It has a line with the name of its format, a line with the 128-bit XXH3 of the rest, the length of a description in 8
bytes, the description as ``torch.save`` writes it, and then the bytes of large tensors. These are written and read
piece by piece, so that neither takes memory for a copy of them.
"""

import hashlib
import io
import os
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import torch
from xxhash import xxh3_128

from .._base import formats
from .._base.files import whole_file
from .migrations.snapshots import IN_ONE_PIECE, WITH_SHA

LONGEST_LINE = 65
"""Bytes of the longest line in the head of any format."""


class Damaged(ValueError):
    """A file is not of the expected kind, or is incomplete or changed."""


def head_size(format: str) -> int:
    """The bytes of the first two lines."""
    return len(format) + 34


class ContainerWriter:
    """Appends bytes to a container, and to its hash."""

    def __init__(self, file: BinaryIO) -> None:
        self._file, self.digest = file, xxh3_128()

    def add(self, data: bytes | memoryview) -> None:
        self._file.write(data)
        self.digest.update(data)

    def add_zeros(self, size: int) -> None:
        """Skip ``size`` bytes, which then take no room on the disk."""
        self._file.seek(size, os.SEEK_CUR)
        self.digest.update(bytes(size))


@contextmanager
def writing(path: Path, format: str, description: dict[str, Any]) -> Iterator[ContainerWriter]:
    """Write a container, to which the block adds the bytes of its tensors. Nothing waits for the disk until it ends.

    The file gets its name only when it is complete and synced, so a kill at any moment leaves no damaged one. Raises
    ``OSError``. After any error, nothing is left behind.
    """
    torch.save(description, described := io.BytesIO())
    with whole_file(path) as file:
        file.write(bytes(head_size(format)))
        writer = ContainerWriter(file)
        writer.add(described.tell().to_bytes(8, "little"))
        writer.add(described.getbuffer())
        yield writer
        file.truncate()  # its end may have been skipped
        file.seek(0)
        file.write(f"{format}\n{writer.digest.hexdigest()}\n".encode())


def format_in(file: BinaryIO) -> str:
    """Read the first line."""
    return file.readline(LONGEST_LINE).removesuffix(b"\n").decode("latin-1")


def require_intact(file: BinaryIO, path: Path, format: str) -> str:
    """Check a whole ``file``, and leave it after its head. Returns its format, which is ``format`` or an earlier one.

    Raises `Damaged`, and `OtherVersion` for an unknown version of the format.
    """
    found, digest, start = format_in(file), file.readline(LONGEST_LINE), file.tell()
    if formats.readable(found, format, str(path)) is None:
        raise Damaged(f"{path} is not a {format.split()[1]}")
    algorithm: Any = "sha256" if found in WITH_SHA else xxh3_128
    if hashlib.file_digest(file, algorithm).hexdigest().encode() + b"\n" != digest:  # type: ignore[call-overload]
        raise Damaged(f"{path} does not match its hash: it was cut short or changed")
    file.seek(start)
    return found


def read_description(file: BinaryIO, path: Path, format: str) -> tuple[int, Any]:
    """The number of a ``file``'s format, and its description. The file is left at the bytes of its tensors. Raises as
    `require_intact`."""
    found = require_intact(file, path, format)
    with damage_of(path):
        if found not in IN_ONE_PIECE:
            length = min(int.from_bytes(file.read(8), "little"), os.fstat(file.fileno()).st_size)
            file = io.BytesIO(file.read(length))
        return formats.number(found), torch.load(file, "cpu" if found in IN_ONE_PIECE else None, weights_only=True)


def read_into(file: io.BufferedReader, path: Path, buffer: memoryview) -> None:
    """Fill a ``buffer`` with the next bytes. Raises `Damaged` if there are too few."""
    if file.readinto(buffer) != len(buffer):
        raise Damaged(f"{path} ends inside of a tensor")


@contextmanager
def damage_of(path: Path) -> Iterator[None]:
    """Raise `Damaged` if the block finds a description that it cannot use."""
    try:
        yield
    except (pickle.UnpicklingError, RuntimeError, EOFError, LookupError, TypeError, ValueError) as error:
        reason = str(error).partition("\n")[0][:200]
        raise Damaged(f"{path} cannot be read ({reason})") from None
