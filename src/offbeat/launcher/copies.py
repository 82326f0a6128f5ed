"""Manages the copies from which a run can continue after its host's machine is lost.

A guest has a copy in its own folder. Its first worker writes that (see `RunCopy`), and the functions here let launchers
recognise it, describe it, take it over and delete it. A run on Ray whose nodes share no file system keeps its copy in a
`RemoteFolder`, such as ``s3://bucket/run``.
"""

import contextlib
import hashlib
import shutil
import time
from pathlib import Path
from typing import Any

from .._base.files import replace_text
from .._base.formats import OtherVersion
from .._base.log import LAUNCH
from ..run_folder.archive import SNAPSHOTS, STATE
from ..run_folder.checkpoint_store import CheckpointStore, described, lineage_of
from ..run_folder.model_file import FILES, MODEL
from ..runtime.rendezvous import OTHER_DATA_MARK
from ..storage import snapshot
from ..storage.checkpoint import OF_RUN
from .folder import FolderInUse, FolderLock

MARK = "copy-of.txt"
"""The file with a digest of the token of the run that a guest's folder belongs to."""


def _digest(token: str) -> str:
    return hashlib.sha256(f"a copy of {token}".encode()).hexdigest()


def mark(folder: Path, token: str) -> None:
    """Record that ``folder`` is that of a guest of the run with this ``token``. Raises ``OSError``."""
    replace_text(folder / MARK, _digest(token))
    (folder / OTHER_DATA_MARK).unlink(missing_ok=True)  # its worker compares the data again


def is_copy_of(token: str, folder: Path) -> bool:
    """Whether ``folder`` has nothing but a copy of the run with this ``token``, so that a guest may write to it again."""
    with contextlib.suppress(OSError):
        return (folder / MARK).read_text("utf-8") == _digest(token) and not (folder / MODEL).exists()
    return False


def summary(folder: Path) -> str:
    """When the copy in ``folder`` was saved, and where a takeover would continue; empty if there is no intact one."""
    try:
        found = snapshot.newest(folder / SNAPSHOTS, LAUNCH, device="meta")
        if found is None:
            return ""
        path, content = found
        checkpoint = CheckpointStore(folder, LAUNCH).for_run(content)
        saved = time.strftime("%a %H:%M:%S", time.localtime(path.stat().st_mtime))
    except (OSError, OtherVersion) as error:
        LAUNCH.warning(f"this machine's copy of the run cannot be read ({error})")
        return ""
    text = f"it has a copy of the run, saved {saved}"
    if checkpoint is not None:
        return f"{text}. A takeover continues from {described(checkpoint, None)}"
    if lineage_of(content).number:
        return f"{text}. No checkpoint has arrived, so after a takeover the optimizer is reset"
    return text


def discard(folder: Path) -> None:
    """Delete the copy of a run that is over."""
    shutil.rmtree(folder / OF_RUN, ignore_errors=True)
    with contextlib.suppress(OSError):
        for path in *snapshot.list_snapshots(folder / SNAPSHOTS), folder / SNAPSHOTS / STATE:
            path.unlink(missing_ok=True)
        (folder / SNAPSHOTS).rmdir()


def take_over(folder: Path, data_may_differ: bool = False) -> None:
    """If ``folder`` is a guest's, make it that of a run of its own, to which no guest of the old run writes again.

    Raises ``ValueError`` while that guest is running, and if it has had other data, unless these ``may_differ``.
    """
    if (folder / OTHER_DATA_MARK).exists() and not data_may_differ:
        raise ValueError(
            f"the training data of this machine differed from the run's when it helped, so the run would go on with other "
            f"data. To accept that, add --data-may-differ. If you have copied the run's data since, delete "
            f"{folder / OTHER_DATA_MARK}"
        )
    if (folder / MARK).exists():
        try:
            with FolderLock(folder, "join"):
                (folder / MARK).unlink()
                (folder / OTHER_DATA_MARK).unlink(missing_ok=True)
        except FolderInUse:
            raise ValueError(f"offbeat join is still using {folder}: press Ctrl-C there first") from None


STARTED = "ray.txt"
"""A file that a run has from its start. After a move to another node, it shows that this node has the same folder."""
KEPT = (STARTED, "trace.jsonl", "frozen/*.bin", "snapshots/*", "model.pt", *FILES)
"""Files that a run resumes from, and its results. The trace precedes the snapshots, which refer to positions in it."""


class RemoteFolder:
    """Copies the folder of a run to and from a store, at an ``address`` that fsspec understands."""

    def __init__(self, address: str) -> None:
        """Raises ``ImportError`` if fsspec, or its package for this kind of store, is not installed."""
        from fsspec.core import url_to_fs

        location: tuple[Any, str] = url_to_fs(address)
        self.files, self.root = location
        self.stored = dict[str, int]()  # modification times of the files that were copied to the store

    def fetch(self, folder: Path) -> bool:
        """Copy the store into ``folder``. Returns whether it has any files."""
        if not self.files.exists(self.root):
            return False
        folder.mkdir(parents=True, exist_ok=True)
        self.files.get(f"{self.root}/", f"{folder}/", recursive=True)
        return True

    def put(self, folder: Path) -> None:
        """Copy new and changed files of ``folder`` to the store, and delete those that it no longer has."""
        paths = [path for pattern in KEPT for path in sorted(folder.glob(pattern)) if not path.name.startswith(".")]
        for path in paths:
            name = path.relative_to(folder).as_posix()
            with contextlib.suppress(FileNotFoundError):  # an old snapshot that was deleted meanwhile
                if self.stored.get(name) != (time := path.stat().st_mtime_ns):
                    self.files.makedirs(f"{self.root}/{name}".rpartition("/")[0], exist_ok=True)
                    self.files.put_file(str(path), f"{self.root}/{name}")
                    self.stored[name] = time
        for name in self.stored.keys() - {path.relative_to(folder).as_posix() for path in paths}:
            del self.stored[name]
            with contextlib.suppress(FileNotFoundError):
                self.files.rm_file(f"{self.root}/{name}")
