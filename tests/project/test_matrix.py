"""`make test` skips cases that are marked `matrix`, but still covers every test and every file."""

from collections import defaultdict

import pytest

from tests import ROOT
from tests.support.cases import COLLECTED, STABLE, is_stable, share_of
from tests.support.sweeps import in_matrix

TESTS = ROOT / "tests"


def uncovered(cases: dict[str, list[pytest.Mark | None]], covered: set[str]) -> list[str]:
    """The tests and files that `make test` does not cover, with the cure. ``cases`` has the `matrix` marker, or None,
    of each case of each test; ``covered`` names the tests of which `make test` runs a case."""
    problems = []
    for name, marks in cases.items():
        if all(marks):
            substitutes = {mark.kwargs.get("shown") for mark in marks if mark}
            if substitutes == {None}:
                problems.append(
                    f"{name}: make test runs none of its cases; unmark one, or name the test that covers it in shown="
                )
            elif not substitutes <= covered:
                problems.append(f"{name}: shown= names {substitutes - covered}, which make test does not run")
    for file in {name.partition("::")[0] for name in cases}:
        if all(mark for name, marks in cases.items() for mark in marks if name.partition("::")[0] == file):
            problems.append(f"{file}: make test runs none of its tests")
    return sorted(problems)


def test_make_test_covers_every_test_and_file(request: pytest.FixtureRequest) -> None:
    """Checks the test files that this run has collected: all of them, if the whole suite runs."""
    if any("::" in word for word in request.config.args):
        pytest.skip("single tests were selected, and all of their cases may be marked matrix")
    cases: dict[str, list[pytest.Mark | None]] = defaultdict(list)
    for item in request.config.stash[COLLECTED]:
        name = item.nodeid.partition("[")[0]
        cases[f"{item.path.relative_to(TESTS).as_posix()}::{name.partition('::')[2]}"].append(
            item.get_closest_marker("matrix")
        )
    covered = {name for name, marks in cases.items() if not all(marks)}
    for name in {mark.kwargs["shown"] for marks in cases.values() for mark in marks if mark and "shown" in mark.kwargs}:
        file, _, test = name.partition("::")  # its file was not collected
        if (TESTS / file).is_file() and not any(n.startswith(f"{file}::") for n in cases):
            covered |= {name} if f"def {test}(" in (TESTS / file).read_text() else set()
    assert uncovered(cases, covered) == []


def test_uncovered_tests_and_files_are_reported() -> None:
    plain, shown = pytest.mark.matrix.mark, pytest.mark.matrix(shown="a.py::x").mark
    assert uncovered({"a.py::x": [None, plain], "b.py::y": [None], "b.py::z": [shown]}, {"a.py::x"}) == []
    assert uncovered({"a.py::x": [plain, plain], "a.py::y": [None]}, {"a.py::y"}) == [
        "a.py::x: make test runs none of its cases; unmark one, or name the test that covers it in shown="
    ]
    assert uncovered({"b.py::y": [None], "b.py::z": [shown]}, {"b.py::y"}) == [
        "b.py::z: shown= names {'a.py::x'}, which make test does not run"
    ]
    assert uncovered({"b.py::z": [shown]}, {"a.py::x"}) == ["b.py: make test runs none of its tests"]


def test_of_a_sweep_make_test_keeps_one_case_in_five_and_those_of_the_default_method() -> None:
    sweep, pair = ([f"tests/simulator/test_a.py::test_{n}[{k}]" for k in range(n)] for n in (20, 2))
    kept = ["tests/simulator/test_a.py::test_20[3-AddedMoves]", "tests/simulator/test_a.py::test_single"]
    left_out = in_matrix([*sweep, *pair, *kept])
    assert [len(left_out.intersection(cases)) for cases in (sweep, pair, kept)] == [16, 1, 0]


def test_the_stable_areas_exist() -> None:
    assert [area for area in STABLE if not (TESTS / area).exists()] == []


def test_the_promises_the_twins_and_each_way_in_run_for_every_commit() -> None:
    ways_in = "integrations/*.py", "system/test_programs.py", "system/test_readme.py", "system/test_tutorial.py"
    for pattern in "project/test_promises.py", "system/twins/*.py", *ways_in:
        assert {is_stable(file.relative_to(TESTS)) for file in TESTS.glob(pattern)} == {False}, pattern


def test_each_commit_tests_a_share_of_the_matrix_and_each_case_is_in_one_share() -> None:
    cases = [f"tests/a.py::test_b[{k}]" for k in range(1600)]
    shares = {tuple(share_of(f"{commit:040x}", cases, 16)) for commit in range(200)}
    assert sorted(case for share in shares for case in share) == sorted(cases)
    assert all(len(share) == 100 for share in shares)


def test_no_share_is_empty_if_there_are_fewer_cases_than_shares() -> None:
    assert {tuple(share_of(f"{commit:040x}", ["a", "b", "c"], 6)) for commit in range(50)} == {("a",), ("b",), ("c",)}
