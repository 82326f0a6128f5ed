"""Two uses of SIGTERM that let a worker leave its run cleanly when it is asked to stop. `exit` decides when.

`ScriptPause` holds the script still while another thread makes its worker leave. Apple's MPS crashes the process if two
threads use it at once. Leaving reads the weights and the optimizer's state, and a script that is stopped in a long step
or in an evaluation would go on computing meanwhile.

`DeferredSigterm` keeps the processes of a `DataLoader` alive until the worker has left. A scheduler such as SLURM sends
SIGTERM to all processes of a job. They would end at once, and the training loop would fail before it could finish its
step.

`end_by_signal` is the last resort, for a script that does not end by itself.
"""

import _thread
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

LONGEST = 120.0
"""The most seconds for which a script is held. It may have a lock that the other thread needs."""


class ScriptPause:
    """Holds Python's main thread inside of its handler for SIGTERM, which must call `on_signal` first.

    Python runs a handler only between two calls of native code, so that thread is then in no operation of torch and in
    no backward pass. Any other thread may ask for a pause. They get theirs one after the other.
    """

    def __init__(self) -> None:
        self._turn = threading.Lock()
        self._requests: list[tuple[threading.Event, threading.Event]] = []  # whether each has begun, and has ended

    @contextmanager
    def holding(self, patience: float) -> Iterator[bool]:
        """Inside of ``with``, the main thread waits.

        Yields False if it has not begun to within ``patience`` seconds.
        """
        has_begun, has_ended = threading.Event(), threading.Event()
        with self._turn:
            self._requests.append((has_begun, has_ended))
            try:
                signal.pthread_kill(
                    threading.main_thread().ident or 0, signal.SIGTERM
                )  # this also ends a blocking call
                yield has_begun.wait(patience)
            finally:
                has_ended.set()

    def on_signal(self) -> bool:
        """Wait until the pauses that were asked for have ended. Returns False if the signal has another cause."""
        requests, self._requests = self._requests, []
        for has_begun, has_ended in requests:
            has_begun.set()
            has_ended.wait(LONGEST)
        return bool(requests)


def end_by_signal(number: int) -> None:
    """End this process by a signal that has no handler, and its daemonic children as Python's own exit would.

    The processes of a `DataLoader` would not notice the end: they watch their parent, which is Python's fork server.
    """
    for child in multiprocessing.active_children():
        if child.daemon:
            child.terminate()
    os.kill(os.getpid(), number)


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
