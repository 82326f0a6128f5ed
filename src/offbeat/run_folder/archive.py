"""The files from which a run resumes, as its host writes them: the trace, the snapshots, and the frozen tensors.

The entries of the trace wait in memory, so that recording does not delay the training. A write that fails is retried,
and does not stop the training.
"""

import contextlib
import errno
import json
import logging
import pickle
import shutil
import threading
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor

from .._base import files
from .._base.files import flush_to_disk
from ..runtime.protocol.hosting.admission import Parse
from ..storage import snapshot
from ..storage.container import Damaged
from ..storage.migrations import unnumbered
from ..tensors.model_state import ModelState
from ..tensors.tensor_bytes import digest, view
from ..trace import Event, Note, line

MAX_PENDING = 1_000_000
"""Unwritten entries that are kept in memory. Later ones are dropped."""
RECENT = 16 << 20
"""Bytes at the end of a trace that may not have reached the disk: more than a run writes between two snapshots."""


class WriteReporter:
    """Logs once that something cannot be written, and once that it can be written again."""

    def __init__(self, name: str, folder: Path, log: logging.Logger, consequence: str = "") -> None:
        self.name, self.folder, self.log, self.consequence = name, folder, log, consequence
        self.error: str | None = None  # of the last attempt; None if it succeeded

    def failed(self, error: OSError) -> None:
        text = error.strerror or str(error)
        if text != self.error:
            self.log.warning(
                f"{self.name} cannot be written to {self.folder} ({text}): writing is retried, and training continues"
                + self.consequence
            )
        self.error = text

    def succeeded(self) -> None:
        if self.error is not None:
            self.log.info(f"{self.name} is written to {self.folder} again")
        self.error = None


class TraceWriter:
    """Appends to a trace file, after its first ``size`` bytes. These must be whole lines: see `intact_length`.

    New entries wait in memory until `flush`. The host flushes five times a second and before each snapshot, so a host
    that is killed loses only the lines of its last moment. While the disk is full or does not respond, up to
    `MAX_PENDING` entries wait. `add` may be called during another method; no other calls may overlap.
    """

    def __init__(self, path: Path, size: int, log: logging.Logger) -> None:
        self.path, self.size, self.log = path, size, log
        self.reporter = WriteReporter("the trace", path.parent, log, ". Until then the host saves no snapshot")
        self.closed = False
        self.pending: deque[Event | Note | dict[str, Any]] = deque()
        self._dropped = self._reported = 0  # entries for which there was no room, and how many of them the log has
        self._file: BinaryIO | None = None
        self._lines = bytearray()  # of earlier entries, as far as they are not in the file

    def add(self, entry: Event | Note | dict[str, Any]) -> None:
        """Record a gradient, a note or the header. Entries after `close` are ignored: they are not part of the run."""
        if len(self.pending) < MAX_PENDING:
            self.pending.append(entry)
            return
        if self._dropped == self._reported:
            self.log.warning(
                f"the part of the trace that is kept in memory has reached its limit of {MAX_PENDING:,} entries: new "
                "ones are dropped until it can be written"
            )
        self._dropped += 1

    def flush(self, count: int | None = None) -> bool:
        """Write the first ``count`` `pending` entries (None: all) to the file, where they survive the end of this
        process. Returns whether that succeeded."""
        if self.closed:
            return True
        try:
            self._write_lines()  # first, so that entries stay within their limit while writing fails
            for _ in range(len(self.pending) if count is None else count):
                self._lines += line(self.pending.popleft()).encode("utf-8", "surrogateescape") + b"\n"
            self._write_lines()
        except OSError as error:
            self.reporter.failed(error)
            return False
        self.reporter.succeeded()
        if missing := self._dropped - self._reported:
            self.log.warning(
                f"{missing:,} entries are missing in the trace at this point: there was no memory left for them"
            )
            self._reported += missing
        return True

    def cut(self, size: int) -> None:
        """Drop what was flushed after the first ``size`` bytes, which must be whole lines."""
        if self._file is not None:
            self._file.close()
        self._file, self.size = None, min(size, self.size)
        if self.size:  # else they have the header
            self._lines.clear()

    def sync(self) -> None:
        """Make flushed lines survive a power cut. Raises ``OSError``."""
        if self._file is not None and not self.closed:
            flush_to_disk(self._file.fileno())

    def close(self) -> bool:
        """Flush for the last time and close the file. Returns whether it has all lines."""
        flushed = self.flush()
        self.closed = True
        if self._file is not None:
            self._file.close()
        return flushed

    def _write_lines(self) -> None:
        file = self._file = self._file or self._open()
        while self._lines:
            written = file.write(self._lines)
            del self._lines[:written]
            self.size += written

    def _open(self) -> BinaryIO:
        file = open(self.path, "r+b" if self.path.exists() else "wb", buffering=0)  # noqa: SIM115
        file.seek(self.size)
        file.truncate()
        return file


def intact_length(path: Path, size: int) -> int:
    """How many of the first ``size`` bytes of a trace are whole lines.

    These are all, unless a power cut has removed the end of the file or replaced it by NUL bytes. Only the last
    `RECENT` ones are read, or as many more as are damaged.
    """
    if not path.exists():
        return 0
    with open(path, "rb") as file:
        size = min(size, path.stat().st_size)
        while size:
            file.seek(start := max(0, size - RECENT))
            if whole := file.read(size - start).partition(b"\0")[0].rfind(b"\n") + 1:
                return start + whole
            size = start
    return 0


def length_before(path: Path, worker: int, step: int) -> int:
    """The bytes of a trace before the gradients of a ``worker`` from its ``step`` on. It is read from its end."""
    length = end = intact_length(path, path.stat().st_size) if path.exists() else 0
    while end:
        start = intact_length(path, end - RECENT) if end > RECENT else 0
        with open(path, "rb") as file:
            file.seek(start)
            lines = file.read(end - start).splitlines(keepends=True)
        for text in reversed(lines):
            end -= len(text)
            with contextlib.suppress(ValueError, TypeError, KeyError):  # a line that is damaged, or is not a gradient
                if (entry := json.loads(text))["worker"] == worker:
                    if entry["step"] < step:
                        return length
                    length = end
    return length


def gradients_after(path: Path, size: int) -> tuple[int, float]:
    """The number of gradients after the first ``size`` bytes of a trace, and the run's seconds at the last of them."""
    count, seconds = 0, 0.0
    if path.exists():
        with open(path, "rb") as file:
            file.seek(size)
            for text in file:
                with contextlib.suppress(ValueError, TypeError, KeyError):  # a line that is cut, or is not a gradient
                    entry = json.loads(text)
                    seconds, count = float(entry["seconds"]), count + ("step" in entry)
    return count, seconds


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


SNAPSHOTS = "snapshots"
"""The folder of the snapshots, in that of the run."""
STATE = "shared-state.pt"
"""The file, in the folder of the snapshots, with the digests of the run's frozen parameters and buffers, and the small
ones themselves."""
FROZEN = "frozen"
"""The folder, beside that of the snapshots, with the large ones that the host has."""


class Archive:
    """Writes and reads the trace and the snapshots of one run in ``folder``, and keeps the two consistent."""

    def __init__(self, folder: Path, log: logging.Logger) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.log = folder, log
        self.snapshots = folder / SNAPSHOTS
        self.number = 0  # of the last snapshot
        self.trace: Any = None  # a `TraceWriter`, once the run has begun
        self.writing = threading.RLock()
        """Held while files are written. A disk may block, so the network's lock must not be held when it is taken."""
        self.reporter = WriteReporter("a snapshot", folder, log)
        self.vault = FileVault(folder / FROZEN)
        self._state_written: tuple[list[int], list[int], list[int]] | None = None  # the `_summary` of that file

    def open(self, size: int, header: dict[str, Any]) -> tuple[int, float]:
        """Open the trace, and drop what follows its first ``size`` bytes. An empty trace gets the ``header``.

        Returns how many gradients are dropped, and at which second of the run the last of them was recorded.
        """
        path = self.folder / "trace.jsonl"
        lost = gradients_after(path, size) if size else (0, 0.0)
        intact = intact_length(path, size)
        if intact < size:
            self.log.warning(
                f"the last {size - intact:,} of {size:,} bytes of the trace are missing, as after a power cut: it "
                "continues after its last whole line, and cannot be replayed"
            )
        self.trace = TraceWriter(path, intact, self.log)
        if not intact:
            self.trace.add(header)
        return lost

    def save(
        self,
        content: dict[str, Any],
        model: Callable[[], dict[str, Any]],
        state: ModelState,
        released: Callable[[], None] = lambda: None,
    ) -> bool:
        """Write a snapshot of ``content`` and the entries of ``model()``, which belong to the present end of the trace
        file. Returns whether it is written; logs errors. The caller holds `writing`. ``released`` is called as soon
        as the memory of the model is no longer needed."""

        def before_publishing() -> None:
            released()
            self._write_state(state)
            self.trace.sync()  # otherwise a power cut could leave a trace that is too short for the snapshot

        content |= model() | {"trace": self.trace.size}
        spare = content["kept"]["best"], content["kept"]["candidate"] or 0
        try:
            snapshot.write(self.snapshots, self.number + 1, content, written=before_publishing, spare=spare)
        except OSError as error:
            self.reporter.failed(error)
            return False
        self.reporter.succeeded()
        self.number += 1
        return True

    def newest(self, check: snapshot.Check, parse: Parse) -> tuple[Path, dict[str, Any]] | None:
        """The path and the content of the newest intact snapshot, after its ``check``. None if there is none."""
        found = snapshot.newest(self.snapshots, self.log, check, parse=parse)
        if found is not None:
            self.number = int(found[0].stem)
        return found

    def read(self, number: int, parse: Parse) -> dict[str, Any] | None:
        """The content of the snapshot ``number``. None for 0, and if it cannot be read."""
        try:
            return snapshot.read(snapshot.path_of(self.snapshots, number), parse=parse) if number else None
        except (OSError, Damaged) as error:
            self.log.warning(f"snapshot {number} cannot be read ({error})")
            return None

    def _write_state(self, state: ModelState) -> None:
        """Write the run's frozen parameters and buffers, unless the file has all that the host has."""
        if not state.entries:
            return
        content, written = state.state_dict(), self._state_written
        if _summary(content) != written:
            self.vault.sync(set(content["vault"]).difference(written[1] if written else ()))
            self.snapshots.mkdir(parents=True, exist_ok=True)
            snapshot.write_whole(self.snapshots / STATE, content)
            self._state_written = _summary(content)

    def read_state(self) -> ModelState:
        """The state that `_write_state` has written. If there is none, an empty one, so that the next worker sends its
        own."""
        try:
            content = unnumbered.model_state(torch.load(self.snapshots / STATE, weights_only=True), digest)
            state = ModelState.from_state_dict(content)
            self._map_vault(state, content["vault"])
            self._state_written = _summary(state.state_dict())
            return state
        except FileNotFoundError:
            pass
        except (OSError, RuntimeError, pickle.UnpicklingError) as error:
            self.log.warning(
                f"{self.snapshots / STATE} cannot be read ({str(error).splitlines()[0]}): the frozen "
                "parameters of the next worker are used"
            )
        return ModelState()

    def _map_vault(self, state: ModelState, numbers: list[int]) -> None:
        """Give ``state`` the entries that the vault had when the state was written."""
        errors = []
        for k in numbers:
            try:
                state.data[k] = self.vault.mapped(k, state.entries[k].bytes)
                state.in_vault.add(k)
            except OSError as error:
                errors.append(error)
        if errors:
            self.log.warning(
                f"{len(errors)} of the files in {self.vault.folder} cannot be read ({errors[0]}): these frozen "
                "parameters must come from a worker that has them"
            )


def _summary(content: dict[str, Any]) -> tuple[list[int], list[int], list[int]]:
    """What can change in a `ModelState.state_dict`: the entries with data, those in the vault, and those with sums."""
    return list(content["data"]), content["vault"], list(content["sums"])
