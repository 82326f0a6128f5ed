"""Two uses of SIGTERM that let a worker leave its run cleanly when it is asked to stop. `exit` decides when.

`ScriptPause` holds the script still while another thread makes its worker leave. Apple's MPS crashes the process if two
threads use it at once. Leaving reads the weights and the optimizer's state, and a script that is stopped in a long step
or in an evaluation would go on computing meanwhile.

`DeferredSigterm` keeps the processes of a `DataLoader` alive until the worker has left. A scheduler such as SLURM sends
SIGTERM to all processes of a job. They would end at once, and the training loop would fail before it could finish its
step.
"""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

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
