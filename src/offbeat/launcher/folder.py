"""Chooses and locks the folder of a run. A folder holds one run, and only one process at a time writes to it."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import IO, Any

from ..runtime.rendezvous import require_posix

try:
    import fcntl
except ImportError:  # on Windows folders are not locked
    fcntl = None  # type: ignore[assignment]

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
) -> tuple[Path, IO[Any]]:
    """The folder that `choose` returns, once created, and the `lock` on it. Skips default folders in use."""
    require_posix()
    taken: set[Path] = set()
    while True:
        folder = choose(named, default, resume, same, cure, taken)
        try:
            return folder, lock(create(folder), user)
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
        except (ValueError, KeyError, TypeError):  # not the trace of a real run, or a damaged one
            return
    if before != shards:
        raise ValueError(
            f"{folder} holds a run with --shards {before} (or --ranks {before}), not {shards}: resume it with the same "
            "number, or name another folder with --out"
        )


def lock(folder: Path, user: str) -> IO[Any]:
    """Lock the folder until the returned file is closed. Raises `FolderInUse` if another process has locked it for the
    same ``user``, the kind of process, such as "server"."""
    file = open(folder / f".{user}.lock", "a+")  # noqa: SIM115
    if fcntl is not None:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            number = file.read().strip()
            file.close()
            raise FolderInUse(
                f"{folder} is in use by another offbeat {user}, process {number}: name another folder"
            ) from None
        except OSError:
            pass  # the file system has no locks
    file.truncate(0)
    file.write(str(os.getpid()))
    file.flush()
    return file


def _numbered(default: Path) -> Iterator[Path]:
    """``default`` and the folders numbered after it, up to the first number after the highest that exists."""
    last = max((n for path in default.parent.glob(f"{default.name}-*") if (n := _number(path, default))), default=1)
    yield default
    yield from (default.with_name(f"{default.name}-{n}") for n in range(2, last + 2))


def _number(path: Path, default: Path) -> int:
    text = path.name[len(default.name) + 1 :]
    return int(text) if text.isdecimal() and path.is_dir() else 0
