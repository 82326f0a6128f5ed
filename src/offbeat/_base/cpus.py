"""Facts about this PC, read from the operating system, and a way to keep it awake during a run.

- `cpus` and `memory` say what this process may use. In a container or a batch job, that is less than the PC has.
- `addresses` lists the PC's network addresses. Nothing is sent to find them.
- `is_wsl` tells whether this Linux runs inside Windows, whose driver then owns the GPUs.
- `kept_awake` keeps the PC from sleeping while nobody uses it. The screen may still turn off, and the lid still works.
"""

import math
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil


def cpus(root: Path = Path("/")) -> int:
    """The number of CPUs that this process may use, at least 1.

    It is limited by the process's affinity and by the quotas of its control groups, rounded up. ``root`` is the folder
    that contains ``proc`` and ``sys``.
    """
    affinity = getattr(os, "sched_getaffinity", None)  # exists on Linux
    count = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([count, *map(math.ceil, _quotas(root))]))


class IdleCpus:
    """A callable that returns how many CPUs the calling thread may use now without taking one from another thread.

    That is the thread's own CPU plus the idle ones. On Linux it counts the running threads. Other systems have no such
    count, so it uses the idle time since the last reading.
    """

    EVERY = 0.02 if sys.platform == "linux" else 0.25
    """Seconds between two readings. Idle time grows in ticks of 10 to 16 ms."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root, self._most = root, cpus(root)
        self._readings, self._due = [1], 0.0
        self._idle = math.nan, math.nan  # the time of the last reading, and the idle seconds of all CPUs until then

    def __call__(self) -> int:
        if self._most > 1 and (now := time.perf_counter()) >= self._due:
            self._readings, self._due = [*self._readings[-1:], self._read(now)], now + self.EVERY
        return max(self._readings)  # one reading may have met a thread that was about to sleep

    def _read(self, now: float) -> int:
        fields = kernel_text(self._root / "proc/loadavg").split()
        if len(fields) > 3 and (running := fields[3].partition("/")[0]).isdigit():
            idle: float = (os.cpu_count() or 1) - int(running)
        else:
            (then, before), self._idle = self._idle, (now, psutil.cpu_times().idle)
            idle = (self._idle[1] - before) / (now - then)
        return min(self._most, 1 + round(idle)) if idle > 0 else 1


def memory(root: Path = Path("/")) -> float:
    """The bytes of main memory that this process may use.

    They are limited by the machine and by the process's control groups. For ``root`` see `cpus`.
    """
    limits: list[float] = [psutil.virtual_memory().total]
    for folder, version in _groups(root, "memory"):
        text = kernel_text(folder / ("memory.limit_in_bytes" if version == 1 else "memory.max")).strip()
        if text.isdigit():  # otherwise "max" or empty: no limit
            limits.append(int(text))
    return min(limit for limit in limits if limit > 0)


def memory_in_use() -> int:
    """The bytes of main memory that this process has. On Linux, they exclude files that the system can drop."""
    used = psutil.Process().memory_info()
    return int(used.rss - getattr(used, "shared", 0))


def _quotas(root: Path) -> Iterator[float]:
    """The CPU quota of each control group that contains this process, if it has one."""
    for folder, version in _groups(root, "cpu"):
        if version == 1:
            quota, period = (kernel_text(folder / f"cpu.cfs_{name}_us").strip() for name in ("quota", "period"))
        else:
            quota, _, period = kernel_text(folder / "cpu.max").strip().partition(" ")
        if quota.isdigit() and period.isdigit() and int(period):  # otherwise "max", -1 or empty: no quota
            yield int(quota) / int(period)


def _groups(root: Path, controller: str) -> Iterator[tuple[Path, int]]:
    """The folder of each control group that contains this process and may have the ``controller``, with its version
    of cgroups(7): 1 or 2."""
    for line in kernel_text(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        top = root / "sys/fs/cgroup" / controllers
        group = top / path.strip("/")
        for folder in [group, *group.parents]:
            if folder.is_relative_to(top):
                yield folder, 1 if controllers else 2


def kernel_text(path: Path) -> str:
    """The content of a file in which Linux describes itself; empty if it cannot be read, and on other systems."""
    try:
        return path.read_text("utf-8") if sys.platform == "linux" else ""
    except OSError:
        return ""
