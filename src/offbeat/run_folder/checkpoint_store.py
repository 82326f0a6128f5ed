"""How a host reads the main worker's checkpoints: to take the run back to one, and to pass them on to its guests."""

import logging
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor

from ..runtime.protocol.accounts.notes import TABLE, Lifetime
from ..runtime.protocol.hosting.save_schedule import download_interval
from ..storage.checkpoint import OF_RUN, Checkpoint, names_in, path_of
from ..storage.container import Damaged
from ..storage.lineage import CheckpointLineage, Setback, saved_state, setback

OF_HOST = "incarnation", "joins", "finished", "kept", "choices"
"""The entries of a snapshot that are about processes, files and flags, and so do not go back."""


class CheckpointStore:
    """Reads the checkpoints in the ``folder`` of a run, or of a guest's copy, for the host.

    Only one thread may use it. The main worker may add and delete files at any time: a file that is missing or damaged
    is passed over, and one that `part` has begun to read stays readable until `close`.
    """

    def __init__(self, folder: Path, log: logging.Logger) -> None:
        self.folder, self.log = folder / OF_RUN, log
        self._open: dict[str, BinaryIO] = {}  # so that the main worker may delete one that is under way

    def newest(self, lineage: int) -> Checkpoint | None:
        """Return the newest intact checkpoint of a ``lineage``, and log damaged ones. Raises as `snapshot.newest`."""
        for name in names_in(self.folder, lineage):
            try:
                checkpoint = Checkpoint(path_of(self.folder, name))
                if lineage_of(checkpoint.outline).number != lineage:
                    raise Damaged(f"{checkpoint.path} is of another run")
                return checkpoint
            except Damaged as damaged:
                self.log.warning(f"{damaged}; trying the previous one")
            except OSError as error:
                self.log.warning(f"{path_of(self.folder, name)} cannot be read ({error}); trying the previous one")
        return None

    def for_run(self, present: dict[str, Any]) -> Checkpoint | None:
        """Return the checkpoint from which a run continues, if any, given its snapshot's ``present`` content."""
        lineage = lineage_of(present).number
        return self.newest(lineage) if lineage else None

    def latest(self, lineage: int) -> tuple[str, int]:
        """Return name and size of a ``lineage``'s newest checkpoint, which is not read; no name if there is none."""
        with suppress(OSError):
            for name in names_in(self.folder, lineage):
                return name, path_of(self.folder, name).stat().st_size
        return "", 0

    def part(self, name: str, offset: int, size: int) -> Tensor:
        """Some bytes of a checkpoint, ``uint8 Tensor[size]``. Raises ``OSError``."""
        if name not in self._open:
            self._open[name] = open(path_of(self.folder, name), "rb")  # noqa: SIM115
        self._open[name].seek(offset)
        data = self._open[name].read(size)
        if len(data) != size:
            raise OSError(f"{name} has changed")
        return torch.frombuffer(bytearray(data), dtype=torch.uint8)

    def close(self, kept: Collection[str] = ()) -> None:
        """Close the files that `part` has opened, except those ``kept``."""
        for name in self._open.keys() - kept:
            self._open.pop(name).close()


def is_copy(content: dict[str, Any]) -> bool:
    """Whether a snapshot's ``content`` is that of a guest's copy."""
    return content.get("trace") == 0


def lineage_of(content: dict[str, Any]) -> CheckpointLineage:
    """Return the lineage of checkpoints that a snapshot's ``content`` names."""
    return CheckpointLineage(*content["leases"]["line"])


def gone_back(present: dict[str, Any], checkpoint: Checkpoint, x: Tensor) -> dict[str, Any]:
    """Return the content of a snapshot that takes the run back to a ``checkpoint``, whose weights are ``x`` [d].

    ``present`` is the content of the run's current snapshot, which must be of the same lineage.
    """
    content = checkpoint.outline | {name: present[name] for name in OF_HOST if name in present}
    content |= {"x": x, "seconds": max(content["seconds"], present["seconds"])}
    if present["inherited"] != content["inherited"]:  # this machine has taken the run over since
        content |= {"inherited": dict(content["steps"]), "helped": {}}

    staying = {note.key for note in TABLE if note.lifetime is not Lifetime.RUN}
    notes = {key: text for key, text in content["leases"]["notes"].items() if key not in staying}
    notes |= {key: text for key, text in present["leases"]["notes"].items() if key in staying}
    content["leases"] = content["leases"] | {"notes": notes, "line": (lineage_of(present).number, checkpoint.name)}

    earlier = (each for each in present["changed"] if each[0][0] in content["changed"])  # the outline has their names
    later = checkpoint.state("changed") if checkpoint.has("changed") else ()
    content["changed"] = list({each[0][0]: each for each in (*earlier, *later)}.values())
    return content


def setback_to(checkpoint: Checkpoint, present: dict[str, Any]) -> Setback:
    """The `setback` of a run whose snapshot has the ``present`` content."""
    interval = checkpoint.interval
    if is_copy(present):
        interval = max(interval, download_interval(checkpoint.path.stat().st_size))
    return setback(saved_state(present), saved_state(checkpoint.outline), interval)


def described(checkpoint: Checkpoint, repeated: int | None) -> str:
    """The end of a sentence about a run that continues from a ``checkpoint``. The run has had ``repeated`` steps after
    it. Pass None for a guest's copy, which cannot know how far the run has come."""
    named = {None: "all later steps", 0: "no step", 1: "1 step"}
    steps = named.get(repeated) or f"{repeated:,} steps"
    return f"the checkpoint of step {checkpoint.position:,}, and repeats {steps}"
