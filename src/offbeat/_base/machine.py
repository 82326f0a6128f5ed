"""Facts about this PC, read from the operating system, and a way to keep it awake during a run.

- `cpus` and `memory` say what this process may use. In a container or a batch job, that is less than the PC has.
- `addresses` lists the PC's network addresses. Nothing is sent to find them.
- `is_wsl` tells whether this Linux runs inside Windows, whose driver then owns the GPUs.
- `kept_awake` keeps the PC from sleeping while nobody uses it. The screen may still turn off, and the lid still works.
"""

import contextlib
import ctypes
import math
import os
import platform
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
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


INTERNAL = (
    *("docker", "br-", "veth", "virbr", "vmnet", "vboxnet", "cni", "podman", "lxdbr"),
    *("vEthernet (WSL", "vEthernet (Default Switch", "VMware Network Adapter", "VirtualBox Host-Only"),
)
"""Name prefixes of interfaces that lead only to the machine's own containers and virtual machines."""
MAX_IPV6 = 2
"""How many addresses of IPv6 are listed. An interface has many temporary ones."""
UNIQUE_LOCAL = ip_network("fc00::/7")
_TEMPORARY, _EXPIRING = 0x01, 0x20


def addresses() -> list[str]:
    """The addresses at which other machines may reach this one, those of IPv4 first.

    Of IPv6, stable addresses are preferred, since a router's rule names one of them, and then global ones.
    """
    found = dict.fromkeys(a for a in _interfaces() if not (a.is_loopback or a.is_link_local))
    passing = _passing()
    sixes = sorted((a for a in found if a.version == 6), key=lambda a: (a in passing, a in UNIQUE_LOCAL))
    return [str(a) for a in (*(a for a in found if a.version == 4), *sixes[:MAX_IPV6])]


def _interfaces() -> Iterator[IPv4Address | IPv6Address]:
    """Each address of the interfaces that are up, and not `INTERNAL`."""
    down = set[str]()
    with contextlib.suppress(OSError):  # it also asks for their speeds, which some refuse, as in Docker on a Mac
        down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
    for name, entries in psutil.net_if_addrs().items():
        if name not in down and name != "lo" and not name.startswith(INTERNAL):
            for entry in entries:
                if entry.family in (socket.AF_INET, socket.AF_INET6):
                    yield ip_address(entry.address.partition("%")[0])


def _passing() -> set[IPv6Address]:
    """The temporary and expiring addresses on Linux, which lists the newest address first, unlike other systems."""
    lines = []
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # IPv6 is turned off
            lines = [line.split() for line in Path("/proc/net/if_inet6").read_text("utf-8").splitlines()]
    return {IPv6Address(int(words[0], 16)) for words in lines if int(words[4], 16) & (_TEMPORARY | _EXPIRING)}


def is_wsl() -> bool:
    """Return whether this Linux runs inside Windows (WSL)."""
    return sys.platform == "linux" and "microsoft" in platform.release().lower()


ES_CONTINUOUS, ES_SYSTEM_REQUIRED = 0x8000_0000, 1
"""Flags of Windows: the state lasts until it is set again, and the system must not sleep."""
SYSTEMD = Path("/run/systemd/system")
"""Exists if systemd has started this machine."""
INHIBIT = (
    'for what in idle:sleep idle; do systemd-inhibit --what=$what --who=offbeat --why="It trains" cat && break; done'
)
"""Holds the lock until its input ends. A remote session may be denied the first kind."""
GNOME = ["gnome-session-inhibit", "--inhibit", "suspend", "--app-id", "offbeat", "--reason", "It trains", "cat"]
"""Older versions of logind ignore their lock if the desktop of the same user asks for the suspend."""


@contextlib.contextmanager
def kept_awake() -> Iterator[None]:
    """Inside of ``with``, or until this process ends, the machine stays awake, if its system has a way to ask for that."""
    if sys.platform == "win32":
        set_state = ctypes.windll.kernel32.SetThreadExecutionState
        set_state(ctypes.c_uint32(ES_CONTINUOUS | ES_SYSTEM_REQUIRED))
        try:
            yield
        finally:
            set_state(ctypes.c_uint32(ES_CONTINUOUS))
    else:
        with _holding(_command()), _holding(GNOME if shutil.which(GNOME[0]) else []):
            yield


def may_fall_asleep() -> str:
    """A warning if `kept_awake` cannot keep this machine awake; else empty."""
    if is_wsl():
        return "in WSL, offbeat cannot keep Windows awake: for a long run, set Sleep to Never in its power settings"
    return ""


def _command() -> list[str]:
    """A program that keeps the machine awake until its input ends; none on a machine that is not known to sleep."""
    if sys.platform == "darwin":
        return ["caffeinate", "-i", "cat"]
    return ["/bin/sh", "-c", INHIBIT] if SYSTEMD.is_dir() else []


@contextlib.contextmanager
def _holding(command: list[str]) -> Iterator[None]:
    holder = None
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OFFBEAT_")}
    with contextlib.suppress(OSError):
        if command:  # in a session of its own, where it gets no Ctrl-C and cannot ask for a password
            streams = subprocess.PIPE, subprocess.DEVNULL, subprocess.DEVNULL
            holder = subprocess.Popen(command, -1, None, *streams, env=environment, start_new_session=True)
    try:
        yield
    finally:
        if holder is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                holder.communicate(timeout=1.0)
