"""A block that one worker of each machine runs first: `main_process_first`. It needs no replica, and no host.

Workers meet at two lock files. One is held during the first worker's block. That worker also holds the other until it
ends, which tells the rest that they are not the first. The system frees both if it dies.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.log import WORKER, show_by_default
from ..runtime.rendezvous import Rendezvous

if TYPE_CHECKING:
    from filelock import FileLock

REMINDER = 60.0
"""Seconds between two lines in the log of a worker that waits."""

_blocks = itertools.count(1)
_held: list[FileLock] = []


@contextlib.contextmanager
def main_process_first(timeout: float = 3600.0) -> Iterator[bool]:
    """A context manager whose block one worker of each machine runs first, while the others on that machine wait.

    Use it to download or prepare data. The others run the block afterwards, and find the files. It yields True at the
    first worker, which is the one that arrives first. If that one fails, the next takes its place. All workers must
    enter their blocks in the same order. It works before and after a `Replica` is created, and does nothing in a
    script that runs alone.

    Args:
        timeout: The most seconds for which a worker waits.

    Raises:
        TimeoutError: If the first worker needs longer than that.

    Examples:
        >>> with ob.main_process_first() as is_first:
        ...     print(is_first)
        True
    """
    run, number = Rendezvous.read(), next(_blocks)
    if not run.servers:
        yield True
        return
    # runs in different folders may share a cache, but each has its own files too
    busy, done = machine_lock(run.token, number), machine_lock(run.token, number, os.getcwd())
    _acquire(busy, number, timeout)
    try:
        done.acquire(blocking=False)
    except TimeoutError:
        busy.release()
    else:
        try:
            yield True
            _held.append(done)
        except BaseException:
            done.release()
            raise
        finally:
            busy.release()
        return
    yield False


def machine_lock(*key: object) -> FileLock:
    """The lock that all of this user's processes on this machine get for a ``key``."""
    from filelock import FileLock  # it takes long to import, and few scripts need it

    name = hashlib.sha256(repr((Path.home(), *key)).encode()).hexdigest()[:32]
    return FileLock(Path(tempfile.gettempdir(), f"offbeat-{name}.lock"), thread_local=False)


def _acquire(lock: FileLock, number: int, timeout: float) -> None:
    began, whom = time.perf_counter(), f"another worker of this machine in block {number} of main_process_first"
    while True:
        with contextlib.suppress(TimeoutError):
            lock.acquire(max(0.0, min(REMINDER, began + timeout - time.perf_counter())))
            return
        if (waited := time.perf_counter() - began) >= timeout:
            raise TimeoutError(
                f"this worker has waited {timeout:g} s for {whom}: see its log, or pass a longer timeout"
            )
        show_by_default()
        WORKER.info(f"this worker has waited {waited:.0f} s for {whom}")
