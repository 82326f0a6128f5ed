"""Parameters of tests, of which `make test` runs some and `make test-all` the others."""

import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

COLLECTED: pytest.StashKey[list[pytest.Item]] = pytest.StashKey()
"""All collected cases, including those that `-m` deselects later."""
STABLE = (
    *("auto", "core", "experiment", "kernels", "methods", "predict", "report", "reproduce", "simulator", "tasks"),
    *("tracking", "watch", "cli/test_cli.py", "project/test_benchmarks.py", "project/test_size_benchmark.py"),
    *("replica/test_papers.py", "runtime/worker/test_ranks.py", "system/test_age.py", "system/test_counts.py"),
    *("system/test_disaster.py", "system/test_ledger.py", "system/test_peer_kills.py"),
    *("shared_steps/test_speed.py", "shared_steps/test_findings.py", "shared_steps/test_inputs.py"),
    *("shared_steps/test_ahead.py", "shared_steps/test_audits.py", "replica/test_checkpoints.py"),
    *("system/test_habits.py", "system/test_home.py", "system/test_home_shared.py", "system/test_example_launchers.py"),
    *("cli/test_scripts.py", "cli/test_join.py", "cli/test_unblocked.py", "ddp/test_command.py", "ddp/test_laws.py"),
    *("overlay", "project/test_types.py", "unchanged/test_commands.py", "replica/simulated/test_laws.py"),
    *("replica/test_devices.py", "replica/test_last_values.py", "replica/test_local_files.py"),
    *("shared_steps/test_script.py", "shared_steps/test_overlap.py", "shared_steps/test_advice.py"),
    *("shared_steps/test_expiry.py", "shared_steps/test_claims.py", "shared_steps/test_dtypes.py"),
    *("system/test_every_system.py", "system/test_ports.py", "system/test_imports.py", "system/test_kills.py"),
)
"""The tests of what seldom changes, and the longest files. Of their cases beyond `make test`, each commit runs a share."""


def is_stable(path: Path) -> bool:
    """Whether a ``path`` below ``tests`` is in one of the `STABLE` areas."""
    return any(map(path.is_relative_to, STABLE))


def share_of(commit: str, cases: list[Any], shares: int) -> list[Any]:
    """The one of this many ``shares`` of the ``cases`` that a ``commit`` tests.

    No share is empty if there are any cases, because pytest fails when it has nothing to run.
    """
    return cases[zlib.crc32(commit.encode()) % min(shares, len(cases) or 1) :: shares]


def matrix_except(cases: Iterable[Any], *kept: Any) -> list[Any]:
    """Parameters for all cases. All have the marker `matrix`, which `make test` skips, except those in ``kept``."""
    cases = list(cases)
    assert all(case in cases for case in kept), f"{kept} of {cases}"
    return [
        case if case in kept else pytest.param(*(case if type(case) is tuple else (case,)), marks=pytest.mark.matrix)
        for case in cases
    ]


def matrix_except_every(n: int, cases: Iterable[Any]) -> list[Any]:
    """Parameters for all cases. All have the marker `matrix`, except the first and every ``n``-th after it."""
    return [case if i % n == 0 else pytest.param(case, marks=pytest.mark.matrix) for i, case in enumerate(cases)]


def case_id(value: Any) -> str:
    """The part of a test's ID that stands for this value."""
    if isinstance(value, tuple):
        return "-".join(map(case_id, value))
    return str(getattr(value, "name", None) or getattr(value, "__name__", value))


def matrix_pairs(cases: Iterable[Any], others: Iterable[Any], every: int | None = None) -> list[Any]:
    """Parameters for all pairs of a case and one of ``others``. One of ``every`` pairs lacks the marker `matrix`.

    Which one that is differs from case to case. By default, each case has one pair without the marker.
    """
    cases, others = list(cases), list(others)
    every = every or len(others)
    return [
        pytest.param(
            case,
            other,
            marks=[] if (j - i) % every == 0 else [pytest.mark.matrix],
            id=f"{case_id(case)}-{case_id(other)}",
        )
        for i, case in enumerate(cases)
        for j, other in enumerate(others)
    ]
