"""Copies the folder of a run to and from a store such as ``s3://bucket/run``, if machines share no file system."""

import contextlib
from pathlib import Path
from typing import Any

from ..run_folder.export import FILES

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
