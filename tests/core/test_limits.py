"""Each size has a limit, which the manual states. A larger one is refused before it takes memory."""

import dataclasses
import re
from typing import Any

import pytest

import offbeat as ob
from offbeat.core.values import LIMITS, OTHER_LIMIT, limit_of
from offbeat.methods.added_moves.timetable import Row
from offbeat.names import names
from tests import ROOT

pytestmark = pytest.mark.quick

NO_SIZES = {"seed", "worker"}
SIZES = [
    (cls, field.name)
    for cls in names().values()
    if dataclasses.is_dataclass(cls) and cls.__module__.startswith("offbeat.")
    if all(field.default is not dataclasses.MISSING for field in dataclasses.fields(cls) if field.init)
    for field in dataclasses.fields(cls)
    if field.init and type(field.default) is int and "int" in str(field.type) and field.name not in NO_SIZES
]


@pytest.mark.parametrize(("cls", "name"), SIZES, ids=lambda value: getattr(value, "__name__", value))
def test_every_size_of_a_method_a_task_or_a_cluster_is_limited(cls: type[Any], name: str) -> None:
    with pytest.raises(ValueError, match=rf"\.{name} = {limit_of(name) + 1}: "):
        cls(**{name: limit_of(name) + 1})


@pytest.mark.parametrize("name", ["gradients", "batched", "threaded"])
def test_so_are_those_of_a_simulation(name: str) -> None:
    with pytest.raises(ValueError, match=f"{name} = {limit_of(name) + 1}: must be at most {limit_of(name):,}"):
        ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), **{"gradients": 4, name: limit_of(name) + 1})


def test_the_limit_itself_is_allowed() -> None:
    assert ob.Cluster(10_000).workers == limit_of("workers")


def test_the_manual_states_each_limit() -> None:
    text = (
        (ROOT / "docs/guide/resources.md").read_text("utf-8").partition("## Limits of sizes")[2].partition("\n## ")[0]
    )
    rows = re.findall(r"(?m)^\| (.*) \| ([\d,]+) \|$", text)
    stated = {int(limit.replace(",", "")): tuple(re.findall(r"`([a-z_]+)`", sizes)) for sizes, limit in rows}
    assert stated == LIMITS | {OTHER_LIMIT: ("gradients", "steps", "period")}


def test_the_work_for_idle_workers_grows_no_faster_than_their_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is counted as the times that anything asks whether a worker stands by."""
    asked, stands_by = [], Row.stands_by.fget
    monkeypatch.setattr(Row, "stands_by", property(lambda row: asked.append(None) or stands_by(row)))

    def work(workers: int) -> int:
        asked.clear()
        ob.simulate(ob.Automatic(), ob.tasks.Quadratic(), ob.Cluster(workers), gradients=200)
        return len(asked)

    assert work(96) < 5 * work(24)
