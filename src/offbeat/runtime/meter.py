"""Measures how much processor time a process of a real run gets. `offbeat.predict` needs these figures."""

from __future__ import annotations

import math
import os
import socket
import tempfile
import time
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from .._base.cpus import cpus, text_or_empty
from ..trace import Load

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
    """Measures the processor time of this process, and its part in exchanges: between `begin_exchange` and
    `end_exchange`."""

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
        now = time.monotonic()
        if now < self._due:
            return None
        self._due = now + EVERY
        processor = time.process_time() + self._children_growth.add(
            {child: _processor_seconds(child) for child in _descendants(os.getpid())}
        )
        queued = self._queue_growth.add(waits) if (waits := _queue_seconds()) else math.nan
        return Load(0.0, 0, gradients, now, processor, self.exchange, queued, _machine_seconds(), cpus(), self._machine)


def machine() -> str:
    """A name that all processes of one user on one machine, or in one container, have in common."""
    boot, space = Path("/proc/sys/kernel/random/boot_id"), Path("/proc/self/ns/pid")
    name = boot.read_text().strip() if boot.exists() else socket.gethostname()
    return f"{name} {os.stat(space if space.exists() else tempfile.gettempdir()).st_ino} {os.getuid()}"


def _descendants(process: int) -> list[int]:
    """The children of a process, their children, and so on. Empty if the system does not list them."""
    found: list[int] = []
    for file in Path(f"/proc/{process}/task").glob("*/children"):
        for child in map(int, text_or_empty(file).split()):
            found += [child, *_descendants(child)]
    return found


def _processor_seconds(process: int) -> float:
    """Processor seconds of a process and of its children that have ended."""
    fields = text_or_empty(Path(f"/proc/{process}/stat")).rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK") if len(fields) > 14 else 0.0


def _queue_seconds() -> dict[str, float]:
    """Seconds for which each thread of this process was ready to run and had no core. Empty if they are unknown."""
    threads = {file.parent.name: text_or_empty(file).split() for file in Path("/proc/self/task").glob("*/schedstat")}
    return {thread: int(fields[1]) / 1e9 for thread, fields in threads.items() if len(fields) == 3}


def _machine_seconds() -> float:
    """Seconds for which cores of this machine were busy: in proc_stat(5), user to steal, without idle and iowait."""
    fields = text_or_empty(Path("/proc/stat")).partition("\n")[0].split()
    return sum(int(fields[k]) for k in (1, 2, 3, 6, 7, 8)) / os.sysconf("SC_CLK_TCK") if len(fields) > 8 else math.nan
