"""The background thread that computes lazy vectors while a script trains, or while a host serves its connections.

It does one `BackgroundJob` after the other, each in short steps. Between two steps it can be `paused`, because a
script's tensors must not change while a step reads them.
"""

import atexit
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice, takewhile
from typing import Any

import torch

from . import batch, blocks, pages
from .vector import evaluating, vectors

LINGER = 0.02
"""Seconds without a job after which the thread ends."""


class BackgroundJob:
    """A piece of work for the background thread. `is_done` and `error` tell how it has ended.

    Args:
        steps: An iterator that does a short part of the work each time it is advanced.
        notify: Called from the background thread when the job has ended, and while it is queued after each step of any
            job. It must not block.
        can_wait: Whether all other jobs go first.
    """

    def __init__(
        self, steps: Iterator[object], notify: Callable[[], None] = lambda: None, can_wait: bool = False
    ) -> None:
        self._steps, self.notify, self.can_wait = steps, notify, can_wait
        self.is_done = False
        self.error: BaseException | None = None
        self.seconds = 0.0
        """The time that its steps have taken so far."""

    def step(self) -> None:
        began = time.perf_counter()
        try:
            is_last = next(self._steps, self) is self
        except BaseException as error:  # it belongs to whoever waits for the job
            self.error, is_last = error, True
        self.seconds += time.perf_counter() - began
        if is_last:
            self._steps, self.is_done = iter(()), True

    def run(self) -> None:
        """Do all of the job in this thread."""
        while not self.is_done:
            self.step()
        self.notify()


class _Queue:
    """The background jobs of this process. Its thread starts with the first job, and ends when it has been idle for a
    while."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.jobs: deque[BackgroundJob] = deque()
        self.pauses, self.is_stepping = set[object](), False
        self.has_thread = False

    def serve(self) -> None:
        while self._step():
            pass

    def _step(self) -> bool:
        """Take the next step. False if no job has come for `LINGER` seconds."""
        with self.changed:
            if not self.changed.wait_for(lambda: self.jobs, LINGER):
                self.has_thread = False
                return False
            self.changed.wait_for(lambda: not self.pauses)
            job, self.is_stepping = min(self.jobs, key=lambda each: each.can_wait), True
        job.step()
        with self.changed:
            queued, self.is_stepping = list(self.jobs), False
            if job.is_done:
                self.jobs.remove(job)
            self.changed.notify_all()
        for each in queued:
            each.notify()
        return True


_queue = _Queue()
_wants_warmth = threading.Event()


def submit(job: BackgroundJob) -> BackgroundJob:
    """Queue ``job`` behind all earlier ones, and return it."""
    with _queue.changed:
        if not _queue.has_thread:
            try:
                threading.Thread(target=_queue.serve, name="offbeat's computations", daemon=True).start()
            except RuntimeError:  # Python may start no thread while it exits
                job.run()
                return job
            _queue.has_thread = True
        _queue.jobs.append(job)
        _queue.changed.notify_all()
    return job


def evaluate(tree: Any, notify: Callable[[], None] = lambda: None) -> BackgroundJob:
    """Compute the vectors of ``tree`` in the background, and return the job.

    Until it ends, `vector.evaluate` in another thread skips these vectors. A thread that needs their numbers computes
    them.
    """
    # each step of the job computes a whole batch, since each step wakes another thread
    steps = islice(evaluating(tree), batch.ROWS - 1, None, batch.ROWS)
    for vector in vectors(tree):
        vector.is_deferred = bool(vector.depth)
    return submit(BackgroundJob(steps, notify))


def warm(size: int, dtype: torch.dtype) -> BackgroundJob:
    """Pre-fault the memory for blocks with ``size`` numbers in all, those in use included, while no other job waits.

    On a virtual machine, the first write to a page can take ten times as long as computing its numbers.
    """
    _wants_warmth.set()
    steps = pages.warming(blocks.BLOCK * dtype.itemsize, size // blocks.BLOCK)
    return submit(BackgroundJob(takewhile(lambda _: _wants_warmth.is_set(), steps), can_wait=True))


def stop_warming() -> None:
    """End each `warm` after its next block, because that memory will not be needed."""
    _wants_warmth.clear()


@contextmanager
def paused() -> Iterator[None]:
    """Inside of ``with``, no step of a job runs. The block must not wait for one."""
    token = object()  # a count would go wrong if an exception came before it has grown
    try:
        _pause(token)
        yield
    finally:
        with _queue.changed:
            _queue.pauses.discard(token)
            _queue.changed.notify_all()


@atexit.register  # at import, so after the worker has left. Python aborts at its exit if a thread is inside torch.
def _pause(token: object = None) -> None:
    with _queue.changed:
        _queue.pauses.add(token)
        _queue.changed.wait_for(lambda: not _queue.is_stepping)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_queue.__init__)  # type: ignore[misc]
