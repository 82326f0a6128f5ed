"""Finds the files of the built-in data sets, and checks that they are the published ones. A task downloads nothing.

A data set is looked for in the folder that the environment variable ``OFFBEAT_DATA`` names, else in the user's cache
folder (on Linux ``~/.cache/offbeat``). Each file's content, after decompression, is compared with the published one:

- The file is missing: `DataMissing` says what to get and where to put it.
- The content is not valid (cut short, damaged, impossible values): `DataCorrupt`.
- It is valid, but not the published content: the warning `DataDiffers`, and a note in the set's ``provenance``, so that
  a result shows from which data it was computed.
- No hash of the published content is known here: the note is ``unchecked`` with the file's hash.

`Recipe.data` and `Source.where` look for a task's files without reading them.
"""

import codecs
import gzip
import hashlib
import os
import warnings
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from torch import Tensor


class DataMissing(FileNotFoundError):
    """A file of a data set is missing. The message says which, where it was looked for, and how to get it."""


class DataCorrupt(ValueError):
    """A file's content is not valid. The message names the file, both hashes and the cure."""


class DataDiffers(UserWarning):
    """A file is valid, but its content is not the published one."""


class Loaded(NamedTuple):
    """A data set in memory."""

    train: tuple[Tensor, Tensor]
    """Inputs and targets, one row per example."""
    test: tuple[Tensor, Tensor]
    """The same for the test set."""
    provenance: dict[str, str]
    """File name -> ``"official"``, ``"differs: sha256 ..."`` or ``"unchecked: sha256 ..."``."""


class Where(NamedTuple):
    """Where the files of a data set were looked for, and which of them exist. None was read."""

    title: str
    """The set's official name."""
    publisher: str
    """Who published it, and a common way to fetch it."""
    folders: tuple[Path, ...]
    """The folders where it was looked for; put it in the first."""
    found: dict[str, Path]
    """The files that exist, by name."""
    missing: tuple[str, ...]
    """The names of the missing files."""
    download: str = ""
    """Its name for ``offbeat tasks --download``; empty if that cannot fetch it."""

    @property
    def present(self) -> bool:
        """Whether all files exist."""
        return not self.missing


def algorithm_of(checksum: str) -> str:
    """The hash function that has made a hexadecimal ``checksum``."""
    return "md5" if len(checksum) == 32 else "sha256"


@dataclass(frozen=True)
class File:
    """One file's content and the hash of the published content."""

    path: str
    """Where it was found."""
    content: bytes = field(repr=False)
    """Its bytes, after decompression."""
    official: str
    """The sha256 or md5 of the published content, in hexadecimal (64 or 32 digits), or "" if none is known."""

    @cached_property
    def sha256(self) -> str:
        """The sha256 of the content, in hexadecimal."""
        return hashlib.sha256(self.content).hexdigest()

    @property
    def algorithm(self) -> str:
        """The hash function of ``official``: ``"sha256"`` or ``"md5"``."""
        return algorithm_of(self.official)

    @cached_property
    def digest(self) -> str:
        """The content's hash, to compare with ``official``."""
        if self.algorithm == "sha256":
            return self.sha256
        return hashlib.md5(self.content, usedforsecurity=False).hexdigest()

    @property
    def note(self) -> str:
        """Its note in the provenance."""
        if self.official == self.digest:
            return "official"
        return f"{'differs' if self.official else 'unchecked'}: sha256 {self.sha256}"

    def text(self) -> str:
        """The content as UTF-8 text with Unix line ends. Raises `DataCorrupt` if it is not UTF-8, or is blank."""
        try:
            text = _without_windows_marks(self.content).decode("utf-8")
        except UnicodeDecodeError as error:
            raise self.corrupt(f"it is not UTF-8 text ({error})") from None
        if not text.strip():
            raise self.corrupt("it has no words")
        return text

    def lines(self) -> list[str]:
        """The lines of the `text`, without their ends."""
        lines = self.text().split("\n")  # not ``splitlines``: lines contain other separators
        return lines if lines[-1] else lines[:-1]

    def corrupt(self, reason: str) -> DataCorrupt:
        """The error to raise if the content is not valid."""
        return DataCorrupt(
            f"{self.path}: {reason}. Its {self.algorithm} is {self.digest}, the official content's is "
            f"{self.official or 'not known here'}. "
            "Delete the file and fetch it again"
        )


@dataclass(frozen=True)
class Source:
    """A published data set: its files, their hashes, and how to get them."""

    title: str
    """Its official name."""
    publisher: str
    """Who published it, and a common way to fetch it."""
    folders: tuple[str, ...]
    """Where its files may be in the data folder; the first is recommended."""
    files: Mapping[str, str]
    """File name (without ``.gz``) -> sha256 or md5 of the published content, or "" if none is known."""
    name: str = ""
    """Its name for ``offbeat tasks --download``; empty if that cannot fetch it."""
    addresses: tuple[str, ...] = ()
    """Folders on the web that have it, in the order in which they are tried."""
    archive: str = "{}"
    """The name of the file there that has one of ``files``, whose name takes the place of ``{}``."""

    @property
    def downloads(self) -> dict[str, list[str]]:
        """The files at its addresses, each with those of ``files`` that it contains."""
        found: dict[str, list[str]] = {}
        for name in self.files:
            found.setdefault(self.archive.format(name), []).append(name)
        return found

    def where(self, folder: Path) -> Where:
        """Which files of the set are under ``folder``, without reading any."""
        paths = {name: self._find(folder, name) for name in self.files}
        return Where(
            title=self.title,
            publisher=self.publisher,
            folders=tuple(folder / inside for inside in self.folders),
            found={name: path for name, path in paths.items() if path is not None},
            missing=tuple(name for name, path in paths.items() if path is None),
            download=self.name,
        )

    def read(self, folder: Path) -> dict[str, File]:
        """Every file of the set under ``folder``, plain or with ``.gz``, by name, decompressed."""
        return {name: self._read(folder, name) for name in self.files}

    def vouch(self, files: Mapping[str, File]) -> dict[str, str]:
        """The provenance of ``files``, by name. Warns once if any is valid, but not the published one."""
        notes = {name: file.note for name, file in files.items()}
        if odd := [files[name].path for name, note in notes.items() if note.startswith("differs")]:
            message = f"{self.title}: not the published content, results will differ: {', '.join(odd)}"
            warnings.warn(message, DataDiffers, stacklevel=2)
        return notes

    def _places(self, folder: Path, name: str) -> list[Path]:
        return [folder / inside / (name + end) for inside in self.folders for end in ("", ".gz")]

    def _find(self, folder: Path, name: str) -> Path | None:
        return next((p for p in self._places(folder, name) if p.is_file()), None)

    def _read(self, folder: Path, name: str) -> File:
        path = self._find(folder, name)
        if path is None:
            looked = ", ".join(map(str, self._places(folder, name)))
            first = f"Run: offbeat tasks --download {self.name}\nOr" if self.name else "Nothing is downloaded:"
            raise DataMissing(
                f"{self.title}: {name} is missing. {first} get {', '.join(self.files)} (plain or .gz; "
                f"{self.publisher}) and put them in {folder / self.folders[0]}, or set OFFBEAT_DATA to the folder "
                f"that has {self.folders[0]}/ in it. Looked for {looked}"
            )
        stored = path.read_bytes()
        if path.suffix != ".gz":
            return self._file(path, stored, name)
        try:
            return self._file(path, gzip.decompress(stored), name)
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            damaged = File(str(path), stored, self.files[name])
            raise damaged.corrupt(f"cannot be decompressed ({error}), so it was hashed as it is stored") from None

    def _file(self, path: Path, content: bytes, name: str) -> File:
        """The file with this ``content``, or with the published one if only a checkout on Windows has changed it."""
        file = File(str(path), content, self.files[name])
        if not file.note.startswith("differs"):
            return file
        plain = File(file.path, _without_windows_marks(content), file.official)
        return plain if plain.note == "official" else file


def _without_windows_marks(text: bytes) -> bytes:
    """``text`` without a byte order mark, and without the carriage returns of line ends."""
    return text.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n")


def folder() -> Path:
    """The folder of all data sets: ``OFFBEAT_DATA`` if it is set, else the user's cache folder for offbeat."""
    if chosen := os.environ.get("OFFBEAT_DATA"):
        return Path(chosen).expanduser()
    from platformdirs import user_cache_path  # it takes long to import

    return user_cache_path("offbeat", appauthor=False)
