"""`CopyWriter`: writes a `RunCopy` into a folder from which ``offbeat launch --resume`` continues the run."""

import errno
import logging
import math
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from torch import Tensor
from torch.utils._pytree import tree_map_only

from .._base import files, formats
from ..kernels import background
from ..kernels.batch import export
from ..kernels.vector import Vector
from ..runtime.net.system import SYSTEM, System
from ..runtime.protocol.hosting.save_schedule import COPY_INTERVAL, SaveSchedule
from ..runtime.protocol.wire import frames as f
from ..runtime.worker.run_copy import RunCopy, TimedSnapshot
from ..storage import snapshot
from ..storage.checkpoint import OF_RUN, names_in, path_of, prune
from ..storage.container import require_intact
from ..tensors.tensor_bytes import view
from .archive import SNAPSHOTS, STATE, WriteReporter

TICK = 0.2
"""Seconds between two looks at the copy."""


class CopyWriter:
    """Writes a guest's ``copy`` of the run into its ``folder``, with the checkpoints that the host sends.

    It writes when the last copy is old, when the host is lost, and when the worker is ``stopped``. After `start`, all
    of that happens in a thread of its own, because the script may be waiting for the lost host. A write that fails is
    logged and tried again, and leaves the earlier copy intact. The thread ends when the worker has left, or at the
    process's exit.
    """

    def __init__(
        self, copy: RunCopy, folder: Path, stopped: Callable[[], bool], log: logging.Logger, system: System = SYSTEM
    ) -> None:
        self.copy, self.folder, self.stopped = copy, folder / SNAPSHOTS, stopped
        self.reporter = WriteReporter("this machine's copy of the run", folder, log)
        self._schedule = SaveSchedule()
        self._written = -math.inf  # the `TimedSnapshot.time` of the copy on the disk
        self._joins: int | None = None  # and its `TimedSnapshot.joins`
        self._checkpoint = CheckpointAssembler(folder, log)
        self._system, self._attention, self._is_closing = system, system.event(), False
        copy.on_part = self._attention.set

    def start(self) -> None:
        self._system.at_exit(self._close, self._system.thread("offbeat's copy of the run", self._run))

    def _close(self, thread: threading.Thread) -> None:
        """Write what is due, and end the ``thread``."""
        self._is_closing = True
        self._attention.set()
        thread.join()

    def _run(self) -> None:
        while not (self._is_closing or self.copy.has_left()):
            self._attention.wait(TICK)
            self._attention.clear()
            self.write_if_due(self._system.now())
            if self.copy.parts:
                host, frame, data = self.copy.parts.popleft()
                wants_more = self._checkpoint.add(frame, data)
                if host.lost is None:
                    host.send(f.PartTaken(wants_more))
        self.write_if_due(self._system.now())
        self._checkpoint.abort()
        self.copy.moment = None

    def write_if_due(self, now: float) -> None:
        moment = self.copy.moment
        if moment is None:
            return
        is_outdated = self._joins not in (None, moment.joins)  # the run may have gone back since that copy
        is_urgent = is_outdated or self.copy.is_cut_off or self.stopped()
        is_due = now >= self._schedule.due or (is_urgent and not self._schedule.is_retrying)
        if moment.time <= self._written or not is_due:
            return
        began = self._system.now()
        try:
            self._write(moment, keep=1 if is_outdated else 2)
        except OSError as error:
            self.reporter.failed(error)
            self._schedule.note_failed(now)
            return
        self.reporter.succeeded()
        self._written, self._joins = moment.time, moment.joins
        self._schedule.note_saved(self._system.now() - began)
        self._schedule.plan(moment.time, COPY_INTERVAL, is_fixed=True)

    def _write(self, moment: TimedSnapshot, keep: int) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.copy.state is not None:
            snapshot.write_whole(self.folder / STATE, self.copy.state)
            self.copy.state = None
        number = max((int(path.stem) for path in snapshot.list_snapshots(self.folder)), default=0)
        vectors = {name: moment.content[name] for name in ("x", "common") if name in moment.content}
        content = moment.content | tree_map_only(Tensor, _computed, vectors)
        path = snapshot.write(self.folder, number + 1, content, keep)
        made = self._system.time_of_day() - (self._system.now() - moment.time)
        os.utime(path, (made, made))  # terminals show this as the age of the copy


class CheckpointAssembler:
    """Puts a checkpoint together from its parts in the run's ``folder``, where a takeover finds it.

    Only the thread of a `CopyWriter` uses it. The file gets its final name once it is complete and matches its hash,
    and only then is the previous one deleted. A failure is logged, and ends the transfer of that checkpoint.
    """

    def __init__(self, folder: Path, log: logging.Logger) -> None:
        self._folder = folder / OF_RUN
        self._reporter = WriteReporter("this machine's copy of a checkpoint", folder, log)
        self._path: Path | None = None  # of the incomplete file
        self._size = 0  # its bytes

    def add(self, frame: f.CheckpointPart, data: Tensor) -> bool:
        """Write a part. Returns whether the rest of its checkpoint is wanted."""
        path = path_of(self._folder, frame.name)
        part = path.with_name(f"{path.name}.part")
        try:
            if not frame.offset:
                self._begin(part, frame.size)
            if (part, frame.offset) != (self._path, self._size):
                return False
            with open(part, "ab") as file:
                self._size += file.write(view(data))
            if self._size == frame.size:
                self._complete(part, path)
        except (OSError, ValueError) as error:
            self._reporter.failed(error if isinstance(error, OSError) else OSError(str(error)))
            self.abort()
            return False
        return True

    def _begin(self, part: Path, size: int) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        prune(self._folder, names_in(self._folder))
        if shutil.disk_usage(self._folder).free < size:
            raise OSError(errno.ENOSPC, f"it needs {size / 1e6:,.0f} MB of free space")
        self._path, self._size = part, 0

    def _complete(self, part: Path, path: Path) -> None:
        with open(part, "rb") as file:
            require_intact(file, part, formats.CHECKPOINT)
        files.sync(part)
        files.replace(part, path)
        files.sync(self._folder)
        prune(self._folder, [path.stem])
        self._path = None
        self._reporter.succeeded()

    def abort(self) -> None:
        """Delete the incomplete file, if there is one."""
        path, self._path = self._path, None
        if path is not None:
            with suppress(OSError):
                path.unlink()


def _computed(x: Tensor) -> Tensor:
    """``x`` [d] in blocks that this thread may read. Those that are stored are not copied."""
    if not isinstance(x, Vector):
        return x
    parts, is_done = list[Tensor](), threading.Event()

    def steps() -> Iterator[None]:
        for block in x.blocks:
            parts.append(export(block))
            yield

    def notify() -> None:
        if job.is_done:
            is_done.set()

    job = background.BackgroundJob(steps(), notify)
    background.submit(job)
    is_done.wait()
    if job.error is not None:
        raise job.error
    return Vector.stored(parts, x.dtype)
