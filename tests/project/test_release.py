"""Versions, pinned packages, make targets and metadata agree in all files of a release."""

import re
import sys
import tomllib
from typing import Any

import pytest

import offbeat as ob
from offbeat import __version__
from tests import ROOT
from tests.project.lowest import lowest

PROJECT: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
PINS = dict(
    line.split("==") for line in (ROOT / "constraints.txt").read_text("utf-8").splitlines() if not line.startswith("#")
)


def normalised(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def read_text(name: str) -> str:
    return (ROOT / name).read_text("utf-8")


@pytest.mark.parametrize("extra", PROJECT["optional-dependencies"])
def test_the_packages_of_an_extra_are_pinned(extra: str) -> None:
    names = {
        normalised(re.match(r"[\w.-]+", requirement)[0])  # type: ignore[index]
        for requirement in PROJECT["optional-dependencies"][extra]
    }
    assert names - {"offbeat"} <= {normalised(name) for name in PINS}


def test_the_citation_and_the_changelog_name_this_version() -> None:
    assert f"\nversion: {ob.__version__}\n" in read_text("CITATION.cff")
    headings = re.findall(r"^## (\S+)", read_text("CHANGELOG.md"), re.M)
    assert headings[headings[0] == "Unreleased"] == ob.__version__


def test_pre_commit_hooks_use_the_pinned_versions() -> None:
    hooks = re.findall(r"([\w-]+)==([\d.]+)", read_text(".pre-commit-config.yaml"))
    assert {name for name, _ in hooks} == {"ruff", "pre-commit-hooks"}
    assert {version for name, version in hooks if name == "ruff"} == {PINS["ruff"]}


def test_the_full_matrix_runs_once_a_day_and_on_request() -> None:
    """A push runs what `make test` and `make test-system` run. The Makefile and the workflow must spell the marker ``matrix`` alike."""
    workflow, makefile = read_text(".github/workflows/ci.yml"), read_text("Makefile")
    assert re.search(r'^  schedule:\n    - cron: "\d+ \d+ \* \* \*"', workflow, re.M)
    assert re.search(r"^  workflow_dispatch:", workflow, re.M)
    assert "&& 'matrix or not matrix' || 'not matrix'" in workflow
    assert re.search(r'^test: .venv/test\n\t.*-m "quick and not further and not matrix"$', makefile, re.M)
    assert re.search(r'^test-system: install\n\t.*-m "\(further or not quick\) and not matrix"$', makefile, re.M)
    assert re.search(r"^test-all: install\n\t.*pytest \$\(PARALLEL\) --hypothesis-profile fresh$", makefile, re.M)


def test_the_workflow_uses_targets_files_and_versions_that_exist() -> None:
    """The make targets, the test files for other systems, and the lowest supported versions."""
    workflow = read_text(".github/workflows/ci.yml")
    targets = set(re.findall(r"^([a-z-]+):", read_text("Makefile"), re.M))
    called = set(re.findall(r"run: make (\w+)", workflow))
    assert called == {"lint", "docs", "dist"}
    assert called <= targets
    files = re.findall(r"tests/[\w/]+\.py", workflow)
    assert len(files) >= 5
    assert all((ROOT / name).is_file() for name in files)
    oldest = PROJECT["dependencies"][0].removeprefix("torch>=")
    assert f'python: "{PROJECT["requires-python"].removeprefix(">=")}", torch: "=={oldest}.*"' in workflow
    for version in re.findall(r'python: "(3\.\d+)"', workflow):
        assert f"Programming Language :: Python :: {version}" in PROJECT["classifiers"]


def test_each_dependency_is_tested_at_its_lower_bound() -> None:
    assert len(lowest()) == len(PROJECT["dependencies"]) - 1
    assert all(re.fullmatch(r"[\w-]+==[\d.]+(;.*)?", pin) for pin in lowest())
    assert all("python tests/project/lowest.py" in read_text(name) for name in ("Makefile", ".github/workflows/ci.yml"))


def test_no_hint_asks_an_index_for_offbeat() -> None:
    files = [*ROOT.glob("src/**/*.py"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py"), ROOT / "README.md"]
    hint = re.compile(r"(?<![/\w])offbeat\[|pip install '?offbeat")
    assert [path.name for path in files if hint.search(path.read_text("utf-8"))] == []


def test_the_command_line_imports_only_dependencies() -> None:
    """A real run needs it, so it must work without extras."""
    source = "".join(path.read_text("utf-8") for path in ROOT.glob("src/offbeat/cli/*.py"))
    imported = set(re.findall(r"(?m)^(?:from (?=\S+ import )|import )(\w+)", source)) - sys.stdlib_module_names
    assert "rich" in imported
    assert imported <= {re.split("[<>=]", requirement)[0] for requirement in PROJECT["dependencies"]}


def test_the_ci_script_lints_and_tests() -> None:
    assert {"make lint", "make test", "make test-system", "make test-matrix"} <= set(
        re.findall(r"make [\w-]+", read_text(".ci/run"))
    )


def test_the_manifests_name_the_image_of_this_version() -> None:
    """Kubernetes would pull an image with the tag ``latest`` from a registry, even if the node has it."""
    text = "".join(path.read_text("utf-8") for path in ROOT.glob("examples/kubernetes/*"))
    assert set(re.findall(r"image: (\S+)", text)) == {f"offbeat:{__version__}"}
