"""Runs commands to their end, and samples the memory of all their processes. It needs Linux.

The memory of a process is its anonymous and shared memory. Mapped files do not count: the system can drop their pages.
"""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from .systems import Failed, Start, last_line

INTERVAL = 0.02
"""Seconds between two samples."""
TIMEOUT = 900.0
"""Seconds after which a command counts as hanging."""
RESERVE = 500 << 20
"""If fewer bytes are available, the processes are killed, before the system kills processes of its own choice."""


@dataclass
class Footprint:
    """The peaks of the processes of some commands, in bytes."""

    each: dict[int, int] = field(default_factory=dict)
    """The peak of each process, by its ID."""
    together: int = 0
    """The peak of their sum. Shared memory counts in each process that has used it, so this errs on the high side."""

    def sample(self, processes: Collection[int]) -> None:
        now = {pid: memory(pid) for pid in processes}
        self.each |= {pid: max(size, self.each.get(pid, 0)) for pid, size in now.items()}
        self.together = max(self.together, sum(now.values()))


def watch(
    starts: Sequence[Start],
    folder: Path,
    helpers: Sequence[Start] = (),
    meanwhile: Callable[[list[int]], None] = lambda processes: None,
) -> Footprint:
    """Run ``starts`` in ``folder`` until all have ended, and ``helpers`` as long. Raises `Failed` if one fails.

    ``meanwhile`` is called with the IDs of all processes at each sample.
    """
    footprint, started, limit = Footprint(), list[subprocess.Popen[bytes]](), time.perf_counter() + TIMEOUT
    room, log = available(), folder / "output"
    try:
        with open(log, "ab") as out:
            for command, variables in (*helpers, *starts):
                environment = {**os.environ, "OMP_NUM_THREADS": "1", **variables}
                streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
                started.append(subprocess.Popen(command, cwd=folder, env=environment, **streams))
        while True:
            statuses = [process.poll() for process in started[len(helpers) :]]
            if any(statuses):
                raise Failed(last_line(log.read_text(errors="replace")))
            if None not in statuses:
                return footprint
            processes = [pid for process in started if process.poll() is None for pid in family(process.pid)]
            footprint.sample(processes)
            if available() < RESERVE:
                raise Failed(f"it needs more than the {room / 1e9:.1f} GB of memory that are available")
            if time.perf_counter() > limit:
                raise Failed(f"it was not done within {TIMEOUT:g} s")
            meanwhile(processes)
            time.sleep(INTERVAL)
    finally:
        for process in started:
            for pid in family(process.pid) if process.poll() is None else ():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()


def family(pid: int) -> list[int]:
    """A process and all that descend from it."""
    children = list[int]()
    with contextlib.suppress(OSError):  # it has just ended
        for thread in os.listdir(f"/proc/{pid}/task"):
            children += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return [pid, *(descendant for child in children for descendant in family(child))]


def memory(pid: int) -> int:
    """The bytes that a process has now; 0 if it has ended."""
    return sum(_fields(f"/proc/{pid}/status", "RssAnon", "RssShmem"))


def available() -> int:
    """The bytes that the machine can still give to processes."""
    return sum(_fields("/proc/meminfo", "MemAvailable"))


def _fields(path: str, *names: str) -> list[int]:
    """The bytes of the lines ``NAME: ... kB`` of a file of the kernel; none if its process has ended."""
    try:
        lines = [line.split() for line in Path(path).read_text().splitlines()]
    except OSError:
        return []
    return [1024 * int(words[1]) for words in lines if words and words[0].removesuffix(":") in names]
