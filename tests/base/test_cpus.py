"""The CPUs and the memory that a process may use, which a container or the affinity can limit."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from offbeat._base.cpus import cpus, memory


@pytest.fixture
def _eight_cpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)


def machine(root: Path, groups: str, **files: str) -> Path:
    """Write the files of a machine whose process is in the control groups ``groups``. Returns its root folder."""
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
    monkeypatch.setattr(os, "sysconf", {"SC_PAGE_SIZE": 4096, "SC_PHYS_PAGES": 1000}.__getitem__)
    assert memory(machine(tmp_path, groups, **files)) == limit
