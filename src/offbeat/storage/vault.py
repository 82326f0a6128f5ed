"""The files in which a host keeps large frozen parameters and buffers, so that they need none of its memory."""

import contextlib
import errno
import shutil
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor

from .._base import files
from ..tensors.tensor_bytes import view


class FileVault:
    """Keeps a host's large frozen parameters and buffers on the disk, so that they need none of its memory.

    It is a `Vault` with one file in ``folder`` for each entry, which has the entry's bytes.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def free(self) -> int:
        try:
            return shutil.disk_usage(self.folder.parent).free
        except OSError:
            return 0

    def write(self, number: int, offset: int, part: Tensor) -> None:
        path = self._path(number).with_suffix(".part")
        try:
            self.folder.mkdir(exist_ok=True)
            with open(path, "ab" if offset else "wb") as file:
                file.write(view(part) if len(part) else b"")
        except OSError:
            with contextlib.suppress(OSError):
                path.unlink()
            raise

    def finish(self, number: int, size: int) -> Tensor:
        files.replace(self._path(number).with_suffix(".part"), self._path(number))
        return self.mapped(number, size)

    def read(self, number: int, offset: int, size: int) -> Tensor:
        part = torch.empty(size, dtype=torch.uint8)
        with open(self._path(number), "rb") as file:
            file.seek(offset)
            if size and file.readinto(view(part)) != size:
                raise OSError(errno.EIO, "the file is too short", file.name)
        return part

    def mapped(self, number: int, size: int) -> Tensor:
        """The complete entry, ``uint8 Tensor[size]``, which needs no memory until it is read. Raises ``OSError``."""
        path = self._path(number)
        if (actual := path.stat().st_size) != size:
            raise OSError(errno.EIO, f"the file has {actual:,} bytes instead of {size:,}", str(path))
        try:
            return torch.from_file(str(path), shared=False, size=size, dtype=torch.uint8)
        except RuntimeError as error:
            raise OSError(errno.EIO, str(error).splitlines()[0], str(path)) from None

    def sync(self, numbers: Iterable[int]) -> None:
        """Make these entries survive a power cut. One whose file was deleted is skipped. Raises ``OSError``."""
        paths = [self._path(number) for number in numbers]
        for path in [*paths, self.folder] if paths else ():
            with contextlib.suppress(FileNotFoundError):
                files.sync(path)

    def _path(self, number: int) -> Path:
        return self.folder / f"{number}.bin"
