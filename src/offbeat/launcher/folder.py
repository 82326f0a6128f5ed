"""Chooses and locks the folder of a run, and passes requests to pause through it.

A folder holds one run, and only one process at a time writes to it.
"""

import contextlib
import json
import os
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from .._base.log import LAUNCH

RESULTS = (
    "trace.jsonl",
    "model.pt",
    "best-model.pt",
    "summary.json",
    "comparison.json",
    "snapshots/*.snapshot",
    "shard-*/*",
)
"""Files that show that a folder holds a run. Logs do not: they may be of a run that never began."""
CURE = "name another folder with --out, or continue it with --resume"


class FolderInUse(ValueError):
    """Another process has locked the folder."""


class FolderLock:
    """Locks ``folder`` until `close`, or the end of this process. Raises `FolderInUse` if another process has locked it
    for the same ``user``, the kind of process, such as "server"."""

    def __init__(self, folder: Path, user: str) -> None:
        from filelock import FileLock, Timeout  # it takes long to import, and a simulation does not need it

        self._lock, holder = FileLock(folder / f".{user}.lock", thread_local=False), folder / f".{user}.pid"
        try:
            self._lock.acquire(blocking=False)
        except Timeout:
            process = ""
            with contextlib.suppress(OSError):
                process = f", process {holder.read_text('utf-8')}"
            raise FolderInUse(f"{folder} is in use by another offbeat {user}{process}: name another folder") from None
        except (OSError, NotImplementedError) as error:
            LAUNCH.warning(f"{folder} cannot be locked ({error}): make sure that no other run uses it")
        with contextlib.suppress(OSError):
            holder.write_text(str(os.getpid()), "utf-8")

    def close(self) -> None:
        """Release the folder."""
        self._lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def holds_run(folder: Path) -> bool:
    """Whether the folder has any results of a run."""
    return any(next(folder.glob(name), None) is not None for name in RESULTS)


def choose(
    named: Path | None,
    default: Path,
    resume: bool = False,
    same: Callable[[Path], bool] = lambda folder: False,
    cure: str = CURE,
    taken: Collection[Path] = (),
) -> Path:
    """The folder for a run: the one that the user has ``named``, or the first free one of ``default``, default-2,
    default-3, ...

    A folder is free if it holds no run or the ``same`` run, and is not in ``taken``. With ``resume``, the default is
    the last folder that holds a run. Raises ``ValueError`` with the ``cure`` if the named folder holds another run.
    """
    if named is not None:
        if holds_run(named) and not resume and not same(named):
            raise ValueError(f"{named} holds a run already: {cure}")
        return named
    folders = list(_numbered(default))
    if resume:
        return next((f for f in reversed(folders) if holds_run(f)), default)
    return next(f for f in folders if f not in taken and (not holds_run(f) or same(f)))


def claim(
    named: Path | None,
    default: Path,
    user: str,
    create: Callable[[Path], Path],
    resume: bool = False,
    same: Callable[[Path], bool] = lambda folder: False,
    cure: str = CURE,
) -> tuple[Path, FolderLock]:
    """The folder that `choose` returns, once created, and the lock on it. Skips default folders in use."""
    taken: set[Path] = set()
    while True:
        folder = choose(named, default, resume, same, cure, taken)
        try:
            return folder, FolderLock(create(folder), user)
        except FolderInUse:
            if named is not None or resume:
                raise
            taken.add(folder)


def check_shards(folder: Path, shards: int) -> None:
    """Raise ``ValueError`` if ``folder`` holds a run with another number of servers.

    Their snapshots are in other folders, so the run would begin again and overwrite its model.
    """
    traces = (folder / "trace.jsonl", folder / "shard-0" / "trace.jsonl")
    path = next((path for path in traces if path.exists()), None)
    if path is None:
        return
    with open(path, "rb") as file:
        try:
            _, before = json.loads(file.readline())["shard"]
        except ValueError, KeyError, TypeError:  # not the trace of a real run, or a damaged one
            return
    if before != shards:
        raise ValueError(
            f"{folder} holds a run with --shards {before} (or --ranks {before}), not {shards}: resume it with the same "
            "number, or name another folder with --out"
        )


def _numbered(default: Path) -> Iterator[Path]:
    """``default`` and the folders numbered after it, up to the first number after the highest that exists."""
    last = max((n for path in default.parent.glob(f"{default.name}-*") if (n := _number(path, default))), default=1)
    yield default
    yield from (default.with_name(f"{default.name}-{n}") for n in range(2, last + 2))


def _number(path: Path, default: Path) -> int:
    text = path.name[len(default.name) + 1 :]
    return int(text) if text.isdecimal() and path.is_dir() else 0


NAMES = {True: ".pause", False: ".unpause"}


@dataclass(frozen=True)
class PauseRequest:
    """Carries ``offbeat pause`` and ``offbeat unpause`` to a launcher, on any system and without a port.

    The request is an empty file in the launcher's ``folder``. The launcher answers by removing it.
    """

    folder: Path

    @property
    def is_pending(self) -> bool:
        return any((self.folder / name).exists() for name in NAMES.values())

    def make(self, pauses: bool) -> None:
        (self.folder / NAMES[pauses]).touch()

    def take(self) -> bool | None:
        """Remove a request. Returns whether it is to pause; None if there is none."""
        for pauses, name in NAMES.items():
            with contextlib.suppress(OSError):
                (self.folder / name).unlink()
                return pauses
        return None
