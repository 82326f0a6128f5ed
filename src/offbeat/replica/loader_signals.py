"""Keeps the processes of a `DataLoader` alive after SIGTERM, until their worker has left its run.

A scheduler such as SLURM sends SIGTERM to all processes of a job. Loader processes would end at once, and the training
loop would fail before it could finish its step and leave.
"""

import _thread
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Any


class DeferredSigterm:
    """A ``worker_init_fn`` after which SIGTERM ends the process only when the parent has left its run or has ended, or
    after a grace period. SIGTERM is not ignored for good, because PyTorch ends hanging loader processes by it.
    """

    def __init__(self, init: Callable[[int], None] | None, left: Any, grace: float) -> None:
        """``init`` is the loader's own ``worker_init_fn``, ``left`` a shared byte that the parent sets when it leaves,
        ``grace`` in seconds."""
        self.init, self.left, self.grace = init, left, grace

    def __call__(self, number: int) -> None:
        if sys.platform != "win32":  # where no handler can defer it
            self._defer()
        if self.init is not None:
            self.init(number)

    def _defer(self) -> None:
        read, write = os.pipe()
        os.set_blocking(write, False)
        self.parent = os.getppid()
        signal.set_wakeup_fd(write, warn_on_full_buffer=False)  # works even while the main thread runs native code
        signal.signal(signal.SIGTERM, lambda *_: None)
        _thread.start_new_thread(self._exit_later, (read,))

    def _exit_later(self, signals: int) -> None:
        while signal.SIGTERM not in os.read(signals, 64):
            pass
        until = time.perf_counter() + self.grace
        while time.perf_counter() < until and not self.left.value and os.getppid() == self.parent:
            time.sleep(0.02)
        os._exit(0)  # any other status would raise an error in the loader
