"""The table of patches: each target exists, a missing one is named, and the manual has the same table."""

import pkgutil
import re
import sys
from pathlib import Path

import pytest

from offbeat import patches

pytestmark = pytest.mark.quick
ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("patch", patches.PATCHES, ids=lambda patch: patch.target)
def test_each_target_exists_and_the_manual_lists_it(patch):
    names = ", ".join(f"`{name}`" for entry in patch.names for name in entry.split("|"))
    row = f"| `{patch.target.replace(':', '.')}` | {names} | {patch.versions} | {patch.purpose} |"
    assert row in (ROOT / "docs/guide/environment.md").read_text("utf-8")
    pytest.importorskip(patch.target.partition(":")[0])
    owner = pkgutil.resolve_name(patch.target)
    assert patch.is_optional or all(any(hasattr(owner, name) for name in entry.split("|")) for entry in patch.names)


@pytest.mark.parametrize(("target", "count"), [("sys", 1), ("sys:Renamed", 0), ("renamed.module", 0)])
def test_a_renamed_target_is_named_and_the_others_are_replaced(monkeypatch, caplog, target, count):
    patch = patches.EXIT._replace(target=target, names=("renamed|also_renamed", "exit"))
    monkeypatch.setattr(patches, "PATCHES", [patch])
    original = sys.exit
    replaced = patches.replace(patch, lambda name, own: name)
    assert (sys.exit == "exit") == bool(count)
    assert [each.undo() for each in replaced] == [True] * count
    assert sys.exit is original
    assert f"has no {target.replace(':', '.')}.renamed, which offbeat replaces so that the run learns" in caplog.text


def test_no_other_file_assigns_to_a_class_of_another_library():
    assignment = re.compile(
        r"(?m)^\s*(?:(?:torch|dist|transformers|accelerate)(?:\.\w+)+|\w+\.__init__) = |setattr\((?:kind|[A-Z])"
    )
    assert [path.name for path in (ROOT / "src").rglob("*.py") if assignment.search(path.read_text("utf-8"))] == []
