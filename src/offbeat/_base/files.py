"""Files that are written completely or not at all."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO


@contextmanager
def whole_file(path: Path, durable: bool = True, mode: int = 0o666) -> Iterator[BinaryIO]:
    """A file to write to and read back, with the permissions ``mode``. After ``with``, its name is ``path``.

    After an error nothing is left of it, and an earlier file of that name is unchanged. ``durable``: it is on the disk
    by then, and survives a power cut.
    """
    part = path.with_name(f"{path.name}.part")
    try:
        part.unlink(missing_ok=True)  # an earlier one would keep its permissions
        with open(part, "x+b", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            if durable:
                file.flush()
                os.fsync(file.fileno())
        os.replace(part, path)
    except BaseException:
        part.unlink(missing_ok=True)
        raise
    if durable and os.name == "posix":  # the new name is in the folder
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def replace_text(path: Path, text: str, mode: int = 0o666) -> None:
    """Write a `whole_file` of text, without waiting for the disk."""
    with whole_file(path, durable=False, mode=mode) as file:
        file.write(text.encode())
