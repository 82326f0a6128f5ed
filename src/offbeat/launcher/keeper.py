"""Keeps one worker running, for launchers that do not restart processes, such as srun and mpirun."""

import contextlib
import os
import signal
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from .._base.children import TICK, Child
from .._base.last_words import VARIABLE, LastWords, Status
from .._base.log import LAUNCH
from ..runtime.shutdown import SAME_SIGNAL
from .records import ProcessRecord


def keep(command: Sequence[str], restarts: int) -> int:
    """Run a worker until it ends with status 0, and restart it if it dies, at most ``restarts`` times an hour.

    Returns the last exit status. After SIGTERM the worker is asked to stop, and Ctrl-C reaches it directly. It is then
    not restarted, and neither if its run is refused. Only the main thread can call this, because it handles signals.
    """
    record, signals = ProcessRecord("the worker", 0, False, ""), list[int]()
    with contextlib.ExitStack() as handlers:
        for number in signal.SIGINT, signal.SIGTERM:
            handlers.callback(signal.signal, number, signal.signal(number, lambda number, _: signals.append(number)))
        words = Path(handlers.enter_context(tempfile.TemporaryDirectory(prefix="offbeat-")), "worker.exit")
        while True:
            record.started = time.perf_counter()
            record.code, record.ended = _run(command, words, signals), time.perf_counter()
            record.words = LastWords.take(words)
            if not (record.code and restarts) or signals or record.status == Status.RUN_REFUSED:
                return record.code
            if not record.count_restart(restarts):
                LAUNCH.warning(
                    f"{record.name} {record.outcome}, more than {restarts} times in an hour: it is not restarted again"
                )
                return record.code
            pause = record.back_off()
            LAUNCH.warning(f"{record.name} {record.outcome}: it is started again in {pause:g} s")
            while not signals and time.perf_counter() < record.ended + pause:
                time.sleep(TICK)
            if signals:
                return record.code


def _run(command: Sequence[str], words: Path, signals: Sequence[int]) -> int:
    """Run the worker once, and return its exit status. The first SIGTERM asks it to stop, and a later one kills it."""
    child, asked, seen = Child(command, {**os.environ, VARIABLE: str(words)}, shares_terminal=True), 0.0, 0
    while (code := child.wait(TICK)) is None:
        if (count := signals.count(signal.SIGTERM)) > seen:
            if not seen:
                child.ask()
                asked = time.perf_counter()
            elif time.perf_counter() - asked >= SAME_SIGNAL:
                child.kill()
            seen = count
    return code
