"""The CPUs and the memory that a process may use, which can be less than those of the machine."""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path


def cpus(root: Path = Path("/")) -> int:
    """The number of CPUs that this process may use, at least 1.

    It is limited by the process's affinity and by the quotas of its control groups, rounded up. ``root`` is the folder
    that contains ``proc`` and ``sys``.
    """
    affinity = getattr(os, "sched_getaffinity", None)  # exists on Linux
    count = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([count, *map(math.ceil, _quotas(root))]))


class IdleCpus:
    """Tells how many CPUs a thread may use now without taking one from another: its own, and the idle ones.

    Linux counts the threads that are running. Elsewhere the load of the last minute stands for them.
    """

    EVERY = 0.02
    """Seconds between two readings."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root, self._most = root, cpus(root)
        self._readings, self._due = [1], 0.0

    def __call__(self) -> int:
        if self._most > 1 and (now := time.monotonic()) >= self._due:
            self._readings, self._due = [*self._readings[-1:], self._read()], now + self.EVERY
        return max(self._readings)  # one reading may have met a thread that was about to sleep

    def _read(self) -> int:
        fields = text_or_empty(self._root / "proc/loadavg").split()
        running = fields[3].partition("/")[0] if len(fields) > 3 else ""
        others = int(running) - 1 if running.isdigit() else math.inf
        if others == math.inf:
            with contextlib.suppress(AttributeError, OSError):  # a system without this figure
                others = round(os.getloadavg()[0]) - 1
        return int(max(1, min(self._most, (os.cpu_count() or 1) - others)))


def memory(root: Path = Path("/")) -> float:
    """The bytes of main memory that this process may use; infinite if the system does not tell.

    They are limited by the machine and by the process's control groups. For ``root`` see `cpus`.
    """
    limits = [math.inf]
    with contextlib.suppress(AttributeError, ValueError, OSError):  # a system without these figures
        limits.append(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
    for folder, version in _groups(root, "memory"):
        text = text_or_empty(folder / ("memory.limit_in_bytes" if version == 1 else "memory.max")).strip()
        if text.isdigit():  # otherwise "max" or empty: no limit
            limits.append(int(text))
    return min(limit for limit in limits if limit > 0)


def memory_in_use(root: Path = Path("/")) -> int:
    """The bytes of main memory that this process has, without files that the system can drop; 0 if it does not tell."""
    found = re.search(r"^RssAnon:\s*(\d+) kB", text_or_empty(root / "proc/self/status"), re.MULTILINE)
    return 1024 * int(found[1]) if found else 0


def _quotas(root: Path) -> Iterator[float]:
    """The CPU quota of each control group that contains this process, if it has one."""
    for folder, version in _groups(root, "cpu"):
        if version == 1:
            quota, period = (text_or_empty(folder / f"cpu.cfs_{name}_us").strip() for name in ("quota", "period"))
        else:
            quota, _, period = text_or_empty(folder / "cpu.max").strip().partition(" ")
        if quota.isdigit() and period.isdigit() and int(period):  # otherwise "max", -1 or empty: no quota
            yield int(quota) / int(period)


def _groups(root: Path, controller: str) -> Iterator[tuple[Path, int]]:
    """The folder of each control group that contains this process and may have the ``controller``, with its version
    of cgroups(7): 1 or 2."""
    for line in text_or_empty(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        top = root / "sys/fs/cgroup" / controllers
        group = top / path.strip("/")
        for folder in [group, *group.parents]:
            if folder.is_relative_to(top):
                yield folder, 1 if controllers else 2


def text_or_empty(path: Path) -> str:
    """The content of a file; empty if it cannot be read."""
    try:
        return path.read_text("utf-8")
    except OSError:
        return ""
