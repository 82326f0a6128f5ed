"""`CopyWriter`: writes a `RunCopy` into a folder from which ``offbeat launch --resume`` continues the run."""

from __future__ import annotations

import logging
import math
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from torch import Tensor

from ...kernels import background
from ...kernels.batch import export
from ...kernels.vector import Vector
from ..host import snapshot
from ..host.archive import SNAPSHOTS, STATE
from ..host.trace_writer import WriteReporter
from ..io.system import SYSTEM, System
from .run_copy import Moment, RunCopy

MAX_AGE = 540.0
"""Seconds of age at which the copy on the disk is replaced. That leaves a minute of ten to write the next one."""
RETRY_PAUSE = 30.0
"""Seconds before a failed write is repeated."""
TICK = 0.2
"""Seconds between two looks at the copy."""


class CopyWriter:
    """Writes ``copy`` into the run's ``folder``: when the last one is old, when the host is lost, and when the worker is
    ``stopped``. It has a thread of its own, because the script may be waiting for that host."""

    def __init__(
        self, copy: RunCopy, folder: Path, stopped: Callable[[], bool], log: logging.Logger, system: System = SYSTEM
    ) -> None:
        self.copy, self.folder, self.stopped = copy, folder / SNAPSHOTS, stopped
        self.reporter = WriteReporter("this machine's copy of the run", folder, log)
        self._written = self._retry_at = -math.inf  # the `Moment.time` of the copy on the disk
        self._joins: int | None = None  # and its `Moment.joins`
        self._system, self._closing = system, system.event()

    def start(self) -> None:
        self._system.at_exit(self._close, self._system.thread("offbeat's copy of the run", self._run))

    def _close(self, thread: threading.Thread) -> None:
        """Write what is due, and end the ``thread``."""
        self._closing.set()
        thread.join()

    def _run(self) -> None:
        while not (self._closing.wait(TICK) or self.copy.has_left()):
            self.write_if_due(self._system.now())
        self.write_if_due(self._system.now())
        self.copy.moment = None

    def write_if_due(self, now: float) -> None:
        if (moment := self.copy.moment) is None:
            return
        is_outdated = self._joins not in (None, moment.joins)  # the run may have gone back since that copy
        is_due = is_outdated or self.copy.is_cut_off or self.stopped() or now >= self._written + MAX_AGE
        if moment.time > self._written and is_due and now >= self._retry_at:
            try:
                self._write(moment, keep=1 if is_outdated else 2)
            except OSError as error:
                self.reporter.failed(error)
                self._retry_at = now + RETRY_PAUSE
                return
            self.reporter.succeeded()
            self._written, self._joins = moment.time, moment.joins

    def _write(self, moment: Moment, keep: int) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.copy.state is not None:
            snapshot.write_whole(self.folder / STATE, self.copy.state)
            self.copy.state = None
        number = max((int(path.stem) for path in snapshot.list_snapshots(self.folder)), default=0)
        content = moment.content | {"x": _computed(moment.content["x"])}
        path = snapshot.write(self.folder, number + 1, content, keep)
        made = self._system.time_of_day() - (self._system.now() - moment.time)
        os.utime(path, (made, made))  # terminals show this as the age of the copy


def _computed(x: Tensor) -> Tensor:
    """``x`` [d] in blocks that this thread may read. Those that are stored are not copied."""
    if not isinstance(x, Vector):
        return x
    parts, is_done = list[Tensor](), threading.Event()

    def steps() -> Iterator[None]:
        for block in x.blocks:
            parts.append(export(block))
            yield

    job = background.BackgroundJob(steps(), lambda: is_done.set() if job.is_done else None)
    background.submit(job)
    is_done.wait()
    if job.error is not None:
        raise job.error
    return Vector.stored(parts, x.dtype)
