"""What hosts and workers take from the operating system: the clock, the network, threads and processor time.

`Meter` measures how much processor time a process of a real run gets. `offbeat.predict` needs these figures.
"""

import atexit
import contextlib
import math
import multiprocessing
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Any

import psutil

from ..._base.machine import cpus, kernel_text
from ...trace import Load
from .network import ProcessNetwork

EVERY = 1.0
"""Seconds between two readings."""


class Growth:
    """The total growth of a set of counters. Each counter has a key, and may appear or disappear at any time."""

    def __init__(self) -> None:
        self.total = 0.0
        self._last: dict[Any, float] = {}

    def add(self, now: Mapping[Any, float]) -> float:
        """Add the growth since the last call, and return the total. A new counter has grown from 0."""
        self.total += sum(max(0.0, value - self._last.get(key, 0.0)) for key, value in now.items())
        self._last = dict(now)
        return self.total


class Meter:
    """Measures the processor time of this process, and how much of it goes into exchanging messages.

    An exchange lasts from `begin_exchange` to `end_exchange`.
    """

    def __init__(self) -> None:
        self.exchange = self._from = 0.0
        self._due = 0.0
        self._children_growth, self._queue_growth = Growth(), Growth()
        self._machine = sha256(machine().encode()).hexdigest()[:12]

    def begin_exchange(self) -> None:
        """Mark the end of a gradient and the beginning of an exchange."""
        self._from = time.process_time()

    def end_exchange(self) -> None:
        """Mark the end of the exchange."""
        self.exchange += time.process_time() - self._from

    def read(self, gradients: int) -> Load | None:
        """The present `Load` at the count ``gradients``, or None if the last one is less than `EVERY` seconds old.

        The host fills in the first two fields.
        """
        now = time.perf_counter()
        if now < self._due:
            return None
        self._due = now + EVERY
        processor = time.process_time() + self._children_growth.add(_children_seconds())
        queued = self._queue_growth.add(waits) if (waits := _queue_seconds()) else math.nan
        return Load(0.0, 0, gradients, now, processor, self.exchange, queued, _machine_seconds(), cpus(), self._machine)


def machine() -> str:
    """A name that all processes of one user on one machine, or in one container, have in common."""
    if boot := kernel_text(Path("/proc/sys/kernel/random/boot_id")).strip():
        return f"{boot} {os.stat('/proc/self/ns/pid').st_ino} {os.getuid()}"
    return f"{socket.gethostname()} {Path.home()}"


def _children_seconds() -> dict[int, float]:
    """The processor seconds of each process that ``multiprocessing`` has started, such as those of a ``DataLoader``.

    To list all children, the system would have to list all its processes, which takes as long as a step.
    """
    seconds = {}
    for child in multiprocessing.active_children():
        with contextlib.suppress(psutil.Error, ValueError):  # it has just ended
            seconds[child.pid or 0] = sum(psutil.Process(child.pid).cpu_times()[:4])
    return seconds


def _queue_seconds() -> dict[str, float]:
    """Seconds for which each thread of this process was ready to run and had no core. Empty if they are unknown."""
    files = Path("/proc/self/task").glob("*/schedstat") if sys.platform == "linux" else ()
    threads = {file.parent.name: kernel_text(file).split() for file in files}
    return {thread: int(fields[1]) / 1e9 for thread, fields in threads.items() if len(fields) == 3}


def _machine_seconds() -> float:
    """Seconds for which cores of this machine were busy, or stolen from it."""
    times = psutil.cpu_times()
    return float(sum(getattr(times, name, 0.0) for name in ("user", "nice", "system", "irq", "softirq", "steal")))


class System:
    """Gives access to the real clock, network and threads. Tests pass a virtual one in its place, to run repeatably."""

    now, time_of_day, sleep = staticmethod(time.perf_counter), staticmethod(time.time), staticmethod(time.sleep)
    network, event, meter = ProcessNetwork, threading.Event, Meter

    def thread(self, name: str, run: Callable[[], object]) -> threading.Thread:
        """Call ``run`` in a new thread, which does not keep the process alive."""
        (thread := threading.Thread(target=run, name=name, daemon=True)).start()
        return thread

    def executor(self, name: str) -> Executor:
        """Return an executor that makes its calls in their order, in a thread of its own."""
        return ThreadPoolExecutor(1, name)

    def at_exit(self, function: Callable[..., object], *args: object) -> None:
        atexit.register(function, *args)

    def is_stopped(self) -> bool:
        """Whether the process is asked to stop otherwise than by a signal or its parent."""
        return False


SYSTEM: System = System()
