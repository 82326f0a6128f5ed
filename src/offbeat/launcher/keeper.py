"""Keeps one worker running, for launchers that do not restart processes, such as srun and mpirun."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import threading
import time
from collections.abc import Sequence
from types import FrameType

from .._base.log import LAUNCH
from .records import ProcessRecord


def keep(command: Sequence[str], restarts: int) -> int:
    """Run a worker until it ends with status 0, and restart it if it dies, at most ``restarts`` times an hour.

    Returns the last exit status. SIGTERM is passed on to the worker, which is then not restarted. Only the main thread
    can call this, because it handles signals.
    """
    record, terminated = ProcessRecord("the worker", 0, False, ""), threading.Event()
    process: subprocess.Popen[bytes] | None = None

    def pass_on(number: int, frame: FrameType | None) -> None:
        terminated.set()
        if process is not None:
            with contextlib.suppress(OSError):
                process.send_signal(number)

    before = signal.signal(signal.SIGTERM, pass_on)
    try:
        while True:
            record.started = time.monotonic()
            process = subprocess.Popen(command)
            if terminated.is_set():
                process.terminate()
            record.code, record.ended = process.wait(), time.monotonic()
            if not record.code or terminated.is_set():
                return record.code
            if not record.count_restart(restarts):
                LAUNCH.warning(
                    f"{record.name} {record.outcome}, more than {restarts} times in an hour: it is not restarted again"
                )
                return record.code
            pause = record.back_off()
            LAUNCH.warning(f"{record.name} {record.outcome}: it is started again in {pause:g} s")
            terminated.wait(pause)
            if terminated.is_set():
                return record.code
    finally:
        signal.signal(signal.SIGTERM, before)
