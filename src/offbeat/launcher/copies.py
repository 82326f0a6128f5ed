"""The copy of a run in a guest's folder, as the launchers see it. The guest's first worker writes it: see `RunCopy`."""

from __future__ import annotations

import contextlib
import hashlib
import shutil
from pathlib import Path

from .._base.files import replace_text
from ..runtime.host.archive import SNAPSHOTS, STATE
from ..runtime.host.checkpoint_file import OF_RUN
from ..runtime.host.model_file import MODEL
from ..runtime.host.snapshot import list_snapshots
from .folder import FolderInUse, FolderLock

MARK = "copy-of.txt"
"""The file with a digest of the token of the run that a guest's folder belongs to."""


def _digest(token: str) -> str:
    return hashlib.sha256(f"a copy of {token}".encode()).hexdigest()


def mark(folder: Path, token: str) -> None:
    """Record that ``folder`` is that of a guest of the run with this ``token``. Raises ``OSError``."""
    replace_text(folder / MARK, _digest(token))


def is_copy_of(token: str, folder: Path) -> bool:
    """Whether ``folder`` has nothing but a copy of the run with this ``token``, so that a guest may write to it again."""
    with contextlib.suppress(OSError):
        return (folder / MARK).read_text("utf-8") == _digest(token) and not (folder / MODEL).exists()
    return False


def saved_at(folder: Path) -> float | None:
    """The time of day at which the newest copy was written, as from ``time.time``; None if there is none."""
    return next((path.stat().st_mtime for path in list_snapshots(folder / SNAPSHOTS)), None)


def discard(folder: Path) -> None:
    """Delete the copy of a run that is over."""
    shutil.rmtree(folder / OF_RUN, ignore_errors=True)
    with contextlib.suppress(OSError):
        for path in *list_snapshots(folder / SNAPSHOTS), folder / SNAPSHOTS / STATE:
            path.unlink(missing_ok=True)
        (folder / SNAPSHOTS).rmdir()


def take_over(folder: Path) -> None:
    """If ``folder`` is a guest's, make it that of a run of its own, to which no guest of the old run writes again.

    Raises ``ValueError`` while that guest is running.
    """
    if (folder / MARK).exists():
        try:
            with FolderLock(folder, "join"):
                (folder / MARK).unlink()
        except FolderInUse:
            raise ValueError(f"offbeat join is still using {folder}: press Ctrl-C there first") from None
