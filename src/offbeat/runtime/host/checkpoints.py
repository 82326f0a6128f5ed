"""`CheckpointStore`: the main worker's checkpoints, as its host goes back to them, and reads them for its guests."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor

from ..protocol.accounts.checkpoint_line import CheckpointLine
from ..protocol.accounts.note_table import TABLE
from ..protocol.accounts.notes import Lifetime
from .checkpoint_file import OF_RUN, Checkpoint, names_in, path_of
from .snapshot import Damaged

OF_HOST = "incarnation", "joins", "finished", "kept", "members"
"""The entries of a snapshot that are about processes and files, and so do not go back."""


class CheckpointStore:
    """The checkpoints of the run in ``folder``."""

    def __init__(self, folder: Path, log: logging.Logger) -> None:
        self.folder, self.log = folder / OF_RUN, log
        self._open: dict[str, BinaryIO] = {}  # so that the main worker may delete one that is under way

    def newest(self, line: int) -> Checkpoint | None:
        """The newest intact one of a ``line``. Damaged ones are logged. Raises `OtherVersion` as `snapshot.newest`."""
        for name in names_in(self.folder, line):
            try:
                checkpoint = Checkpoint(path_of(self.folder, name))
                if line_of(checkpoint.outline).number != line:
                    raise Damaged(f"{checkpoint.path} is of another run")
                return checkpoint
            except Damaged as damaged:
                self.log.warning(f"{damaged}; trying the previous one")
            except OSError as error:
                self.log.warning(f"{path_of(self.folder, name)} cannot be read ({error}); trying the previous one")
        return None

    def latest(self, line: int) -> tuple[str, int]:
        """The name and the size of the newest one of a ``line``, which is not read; no name if there is none."""
        with suppress(OSError):
            for name in names_in(self.folder, line):
                return name, path_of(self.folder, name).stat().st_size
        return "", 0

    def part(self, name: str, offset: int, size: int) -> Tensor:
        """Some bytes of a checkpoint, ``uint8 Tensor[size]``. Raises ``OSError``."""
        if name not in self._open:
            self._open[name] = open(path_of(self.folder, name), "rb")  # noqa: SIM115
        self._open[name].seek(offset)
        if len(data := self._open[name].read(size)) != size:
            raise OSError(f"{name} has changed")
        return torch.frombuffer(bytearray(data), dtype=torch.uint8)

    def close(self, kept: Collection[str] = ()) -> None:
        """Close the files that `part` has opened, except those ``kept``."""
        for name in self._open.keys() - kept:
            self._open.pop(name).close()

    def discard(self) -> None:
        self.close()
        shutil.rmtree(self.folder, ignore_errors=True)


def line_of(content: dict[str, Any]) -> CheckpointLine:
    """That of a snapshot's ``content``. Up to format 7 there is none."""
    return CheckpointLine(*content.get("leases", {}).get("line", ()))


def gone_back(present: dict[str, Any], checkpoint: Checkpoint, dtype: torch.dtype) -> dict[str, Any]:
    """The content of a snapshot for the run at a ``checkpoint``, whose ``present`` one is of the same line."""
    content = checkpoint.outline | {name: present[name] for name in OF_HOST if name in present}
    content |= {"x": checkpoint.vector(dtype), "seconds": max(content["seconds"], present["seconds"])}
    if present["inherited"] != content["inherited"]:  # this machine has taken the run over since
        content |= {"inherited": dict(content["steps"]), "helped": {}}

    of_launch = {note.key for note in TABLE if note.lifetime is Lifetime.LAUNCH}
    notes = {key: text for key, text in content["leases"]["notes"].items() if key not in of_launch}
    notes |= {key: text for key, text in present["leases"]["notes"].items() if key in of_launch}
    content["leases"] = content["leases"] | {"notes": notes, "line": (line_of(present).number, checkpoint.name)}

    earlier = (each for each in present["changed"] if each[0][0] in content["changed"])  # the outline has their names
    later = checkpoint.state("changed") if checkpoint.has("changed") else ()
    content["changed"] = list({each[0][0]: each for each in (*earlier, *later)}.values())
    return content
