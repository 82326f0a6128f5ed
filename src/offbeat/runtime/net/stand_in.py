"""`StandIn`: the thread that takes over the connections while the thread with the reactor's lock computes."""

import contextlib
import threading
import time
from collections.abc import Callable, Collection
from typing import Protocol

BRISK = 1e-3
"""Seconds between two attempts to send while data are queued."""


class Sender(Protocol):
    """The part of a connection that a `StandIn` uses."""

    @property
    def pending(self) -> bool: ...

    def keep_alive(self) -> None: ...


class StandIn:
    """Keeps the connections alive while the thread that holds the reactor's lock computes.

    That thread enters it as a context manager, and must not touch a connection inside. Meanwhile a second thread lets the
    ``links`` send what is queued, or signs of life, at least every ``interval`` seconds. It handles no event, and passes
    any error to ``fail``. Short work does not even wake it.
    """

    def __init__(self, links: Collection[Sender], interval: float, fail: Callable[[BaseException], None]) -> None:
        self._links, self._interval, self._fail = links, interval, fail
        self._turn = threading.Lock()  # held while the thread uses the links
        self._is_needed = threading.Event()
        self._depth, self._is_closed = 0, False
        self._began = self.ended = 0.0  # of the last work, on the monotonic clock
        self.seconds = 0.0  # of all work
        self._thread: threading.Thread | None = None

    def __enter__(self) -> None:
        if self._thread is None and not self._is_closed:
            thread = threading.Thread(target=self._run, name="offbeat's stand-in", daemon=True)
            with contextlib.suppress(RuntimeError):  # Python may start no thread while it exits
                thread.start()
                self._thread = thread
        has_queued = any(link.pending for link in self._links)
        self._began = self._began if self._depth else time.perf_counter()
        self._depth += 1
        if has_queued:
            self._is_needed.set()

    def __exit__(self, *error: object) -> None:
        with self._turn:
            self._depth, self.ended = self._depth - 1, time.perf_counter()
        self.seconds += 0.0 if self._depth else self.ended - self._began

    def close(self) -> None:
        """End the thread."""
        self._is_closed = True
        self._is_needed.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        has_queued = False
        while not self._is_closed:
            if self._is_needed.wait(BRISK if has_queued else self._interval):
                self._is_needed.clear()
            with self._turn:
                links = list(self._links) if self._depth else []
                try:
                    for link in links:
                        link.keep_alive()
                except BaseException as error:
                    self._fail(error)
                has_queued = any(link.pending for link in links)
