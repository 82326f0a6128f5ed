"""Which cases belong to the matrix without a marker of their own, and which `make test` leaves to `make test-system`."""

from __future__ import annotations

import re
import zlib
from collections import defaultdict
from collections.abc import Iterable

SWEEPS = (
    "tests/simulator/",
    "tests/core/test_topology.py",
    "tests/methods/test_conformance.py",
    "tests/methods/test_async_local.py",
    "tests/methods/test_edges.py",
    "tests/methods/test_fragments.py",
    "tests/methods/test_peer_laws.py",
    "tests/methods/test_timed_rounds.py",
    "tests/methods/added_moves/test_method.py",
    "tests/methods/added_moves/test_plan.py",
    "tests/reproduce/",
    "tests/runtime/protocol/hosting/test_checks.py",
    "tests/runtime/protocol/test_peer_weights.py",
    "tests/auto/test_watchdog.py",
    "tests/replica/test_devices.py::test_a_fused_rule",
    "tests/replica/test_devices.py::test_each_method",
    "tests/system/test_counts.py::test_a_method_holds",
    "tests/system/test_device_counts.py",
    "tests/system/test_differential.py::test_a_ported_script",
    "tests/system/test_disaster.py::test_every_promise_is_kept",
    "tests/system/test_ledger.py",
)
"""Where the cases of a test show one fact for many methods, fleets or seeds, and each takes a whole run."""
EVERY = 5
"""One in so many of these cases stays out of the matrix. It is a prime, so that it does not fall in step with a parameter."""
SLOW = (
    "tests/kernels/",
    "tests/core/test_membership.py::TestMembership",
    "tests/replica/test_exit.py::test_a_replica_does_not_import_the_compiler",
    "tests/replica/test_exit.py::test_the_end_of_python_waits",
    "tests/runtime/protocol/test_coordinator.py::TestAnyOrder",
    "tests/runtime/protocol/hosting/test_needs.py::test_a_launch_ends",
    "tests/runtime/protocol/hosting/test_state_transfers.py",
    "tests/system/test_ledger.py::test_the_ledger_holds_on_real_processes",
)
"""Tests that `make test` leaves out whole, because they compile kernels, start processes or search at random."""
DEFAULT_METHOD = re.compile(r"added-?moves|automatic", re.IGNORECASE)


def in_matrix(cases: Iterable[str]) -> set[str]:
    """Those of these IDs that belong to the matrix. A case of each test does not, nor any that names the default method.

    Each test begins at another place in its list, so that each method is in some of them.
    """
    tests = defaultdict[str, list[str]](list)
    for case in cases:
        test, _, parameters = case.partition("[")
        if test.startswith(SWEEPS) and not DEFAULT_METHOD.search(parameters):
            tests[test].append(case)
    left_out = set[str]()
    for test, own in tests.items():
        first = zlib.crc32(test.encode()) % min(EVERY, len(own))
        left_out |= set(own) - set(own[first::EVERY])
    return left_out
