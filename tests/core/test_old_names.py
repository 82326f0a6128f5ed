"""Old names warn, and name their successors. The programs in `releases/d8dfdd4` show that they give the old results."""

from __future__ import annotations

import importlib
import inspect
import re
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import offbeat as ob
from offbeat import cli
from offbeat.core.old_names import CLASSES, MEMBERS, MODULES, PROPERTIES, present_flags
from offbeat.names import read
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.admission import Admission, Refusal
from offbeat.runtime.protocol.wire.frames import Hello

pytestmark = pytest.mark.quick

OWNERS = {
    base.__name__: base
    for module in (ob, ob.methods, ob.tasks)
    for name in module.__all__
    for base in getattr(getattr(module, name), "__mro__", ())
}


@pytest.mark.parametrize(("owner", "old"), [(owner, old) for owner, members in MEMBERS.items() for old in members])
def test_an_old_override_is_called_by_the_new_name(owner: str, old: str) -> None:
    base, new, calls = OWNERS[owner], MEMBERS[owner][old].name, []

    class Override:
        grad = print

        def record(self, *args: Any) -> Any:
            calls.append(len(args))
            return self

    with pytest.warns(DeprecationWarning, match=rf"^Mine\.{old} is deprecated: use {new}$") as caught:
        mine = type("Mine", (base,), {old: Override.record, "grad": Override.grad})
    assert [warning.filename for warning in caught] == [__file__]
    mine.__abstractmethods__ = frozenset()
    point = ob.core.problem.Point(None, None, 0, 0)
    new_count, old_count = (len(inspect.signature(getattr(base, name)).parameters) - 1 for name in (new, old))
    getattr(object.__new__(mine), new)(*[point] * new_count)
    assert calls == [old_count]


@pytest.mark.parametrize(("old", "new"), PROPERTIES["ServerMethod"].items())
def test_an_old_property_can_be_read_and_overridden(old: str, new: str) -> None:
    with pytest.warns(DeprecationWarning, match=rf"^ASGD\.{old} is deprecated: use {new}$"):
        assert getattr(ob.methods.ASGD(), old) is True
    negated = property(lambda self: not getattr(super(type(self), self), old))
    for override in (False, negated):
        with pytest.warns(DeprecationWarning, match=rf"^Mine\.{old} is deprecated: use {new}$"):
            assert getattr(type("Mine", (ob.methods.ASGD,), {old: override})(), new) is False
    with pytest.warns(DeprecationWarning, match=rf"use {new}$"):
        assert getattr(type("Mine", (ob.methods.ASGD,), {new: False})(), old) is False


def test_a_class_with_both_names_keeps_both() -> None:
    @dataclass(frozen=True)
    class Both(ob.methods.DPSGD):
        def talks(self) -> str:
            return "something else"

        def exchanges(self, step: int, draw: float) -> bool:
            return False

    assert (Both().talks(), Both().exchanges(0, 0.0)) == ("something else", False)


def test_the_old_name_calls_a_new_override() -> None:
    class Never(ob.methods.DPSGD):
        def exchanges(self, step: int, draw: float) -> bool:
            return False

    with pytest.warns(DeprecationWarning, match=r"Never\.talks is deprecated: use exchanges"):
        assert (Never().talks(0, draw=0.0), ob.methods.DPSGD().exchanges(0, 0.0)) == (False, True)


def test_an_argument_under_both_names_is_refused() -> None:
    with pytest.raises(TypeError, match=re.escape("simulate(lanes=2, batched=4): give only batched")):
        ob.simulate(ob.methods.ASGD(), ob.tasks.Quadratic(), gradients=1, lanes=2, batched=4)


@pytest.mark.parametrize("old", MODULES)
def test_an_old_module_has_the_objects_of_its_successors(old: str) -> None:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        module = importlib.import_module(f"offbeat.{old}")
    with pytest.warns(DeprecationWarning, match=rf"offbeat\.{old} is deprecated: use offbeat\.{MODULES[old][0]}"):
        importlib.reload(module)
    for new in MODULES[old]:
        objects = {n: v for n, v in vars(importlib.import_module(f"offbeat.{new}")).items() if inspect.isclass(v)}
        assert all(getattr(module, name) is value for name, value in objects.items() if not name.startswith("_"))
    with pytest.raises(AttributeError, match="has no attribute 'nothing'"):
        _ = module.nothing


@pytest.mark.parametrize(("old", "new"), CLASSES.items())
def test_an_old_class_is_its_successor(old: str, new: str) -> None:
    home, _, name = old.rpartition(".")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        module = importlib.import_module(f"offbeat.{home}")
    with pytest.warns(DeprecationWarning, match=rf"use offbeat\.{new}$"):
        value = getattr(module, name)
    assert f"{value.__module__}.{value.__name__}" == f"offbeat.{new}"


def test_old_flags_and_values_become_the_present_ones() -> None:
    with pytest.warns(DeprecationWarning, match="is deprecated: use --") as caught:
        words = present_flags(
            ["--lanes=2", "--abreast", "None", "--transport", "gloo", "--out", "gloo"], {"--batched", "--threaded"}
        )
    assert words == ["--batched=2", "--threaded", "1", "--transport", "tcp", "--out", "gloo"]
    assert len(caught) == 4
    assert present_flags(["--lanes", "2"], {"--workers"}) == ["--lanes", "2"]


def test_a_command_takes_its_old_flags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat.report.page", lambda result, folder: folder)
    with pytest.warns(DeprecationWarning, match="--lanes is deprecated: use --batched"):
        assert cli.main(["simulate", "--workers", "2", "--gradients", "4", "--lanes", "2", "--out", str(tmp_path)]) == 0
    assert ob.Trace.read(tmp_path / "trace.jsonl").header["batched"] == 2


@pytest.mark.parametrize("named_by", ["the launcher", "the script"])
def test_a_stored_run_resumes_with_the_default_that_it_had(named_by):
    earlier, present = ob.methods.DecoupledDiLoCo(alpha=0.0), ob.methods.DecoupledDiLoCo()
    stored = Admission(RunConfig(earlier), read, ob.ServerMethod)
    hello = Hello("process", 24, 0, None, False, (0, 1), method=repr(present))
    with pytest.raises(Refusal, match="name it in one place only"):
        stored.agree(hello)
    resumed = Admission(RunConfig(present if named_by == "the launcher" else None), read, ob.ServerMethod)
    assert resumed.resume(stored.content() | {"seed": 0}, "the snapshot") == earlier
    assert "keeps the defaults with which it has begun" in resumed.agree(hello)
    assert resumed.method == earlier
