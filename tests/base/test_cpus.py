"""The CPUs and the memory that a process may use, which a container or the affinity can limit."""

import math
import mmap
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from offbeat._base.machine import IdleCpus, cpus, memory, memory_in_use

pytestmark = [pytest.mark.quick, pytest.mark.portable]

MB = 1 << 20


@pytest.fixture
def _eight_cpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)


def machine(root: Path, groups: str, **files: str) -> Path:
    """Write the files of a machine whose process is in the control groups ``groups``. Returns its root folder."""
    if groups and sys.platform != "linux":
        pytest.skip("only Linux has control groups")
    for name, text in {"proc/self/cgroup": groups, **files}.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root


@pytest.mark.usefixtures("_eight_cpus")
@pytest.mark.parametrize(
    ("groups", "files", "count"),
    [
        ("", {}, 8),
        ("0::/\n", {"sys/fs/cgroup/cpu.max": "max 100000\n"}, 8),
        ("0::/\n", {"sys/fs/cgroup/cpu.max": "200000 100000\n"}, 2),
        ("0::/\n", {"sys/fs/cgroup/cpu.max": "150000 100000\n"}, 2),
        ("0::/\n", {"sys/fs/cgroup/cpu.max": "20000 100000\n"}, 1),
        ("0::/\n", {"sys/fs/cgroup/cpu.max": "6400000 100000\n"}, 8),
        ("0::/a/b\n", {"sys/fs/cgroup/a/cpu.max": "300000 100000\n", "sys/fs/cgroup/a/b/cpu.max": "max 100000\n"}, 3),
        ("0::/a/b\n", {"sys/fs/cgroup/a/cpu.max": "max 100000\n", "sys/fs/cgroup/a/b/cpu.max": "400000 100000\n"}, 4),
        (
            "2:cpuset:/\n1:cpu,cpuacct:/pod\n0::/\n",
            {
                "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "200000\n",
                "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us": "100000\n",
            },
            2,
        ),
        (
            "1:cpu:/\n",
            {"sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1\n", "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n"},
            8,
        ),
    ],
    ids=[
        "no groups",
        "max",
        "quota",
        "rounded up",
        "at least one",
        "more than there are",
        "outer",
        "inner",
        "v1",
        "v1 max",
    ],
)
def test_the_quota_of_a_control_group_limits_the_number(
    groups: str, files: dict[str, str], count: int, tmp_path: Path
) -> None:
    assert cpus(machine(tmp_path, groups, **files)) == count


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="no affinity on this system")
def test_the_affinity_limits_the_number() -> None:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(before)})
    try:
        assert cpus() == 1
    finally:
        os.sched_setaffinity(0, before)


def test_a_system_without_affinity_uses_all_cpus_of_the_machine(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delattr(os, "sched_getaffinity", raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 6)
    assert cpus(tmp_path) == 6


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        ("", {}, 4096 * 1000),
        ("0::/\n", {"sys/fs/cgroup/memory.max": "max\n"}, 4096 * 1000),
        ("0::/\n", {"sys/fs/cgroup/memory.max": "5000\n"}, 5000),
        ("0::/a/b\n", {"sys/fs/cgroup/a/memory.max": "3000\n", "sys/fs/cgroup/a/b/memory.max": "7000\n"}, 3000),
        ("2:cpu:/\n1:memory:/pod\n0::/\n", {"sys/fs/cgroup/memory/pod/memory.limit_in_bytes": "6000\n"}, 6000),
        ("1:memory:/\n", {"sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n"}, 4096 * 1000),
    ],
    ids=["no groups", "max", "limit", "outer", "v1", "v1 max"],
)
def test_the_machine_and_its_control_groups_limit_the_memory(
    groups: str, files: dict[str, str], limit: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=4096 * 1000))
    assert memory(machine(tmp_path, groups, **files)) == limit


def test_every_system_tells_its_memory_and_what_this_process_uses() -> None:
    before, data = memory_in_use(), b"x" * (64 * MB)
    assert before + 48 * MB < memory_in_use() < memory() < math.inf
    del data


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not tell them apart")
def test_memory_in_use_leaves_out_mapped_files(tmp_path: Path) -> None:
    (path := tmp_path / "weights").write_bytes(b"x" * (64 * MB))
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapping:
        before = memory_in_use()
        assert mapping.find(b"y") == -1  # reads each page
        assert memory_in_use() < before + 16 * MB


@pytest.mark.usefixtures("_eight_cpus")
def test_without_a_count_of_running_threads_the_idle_time_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = SimpleNamespace(seconds=0.0, idle=1000.0)
    monkeypatch.setattr("offbeat._base.machine.time", SimpleNamespace(perf_counter=lambda: now.seconds))
    monkeypatch.setattr(psutil, "cpu_times", lambda: now)
    available, seen = IdleCpus(tmp_path), []
    for idle in 0.0, 3.1, 0.0, 0.0, 8.0:
        now.seconds, now.idle = now.seconds + 1, now.idle + idle
        seen.append(available())
    assert seen == [1, 4, 4, 1, 8]
