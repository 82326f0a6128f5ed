"""The speed-up of a run over its fastest machine alone."""

import json
import math
import re
from pathlib import Path
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat import cli
from offbeat.simulator.speedup import Speedup, fastest_step, recipe_of, speedup_at, stretched
from tests.support.sentences import sentences

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

BOWL = ob.tasks.Quadratic()
RULE = ob.SGD(0.004 * ob.Cosine(160))


@pytest.mark.parametrize(
    ("needed", "due", "asked"),
    [
        (100, Speedup(10.0, False), {10, 20, 40, 80, 160}),
        (30, Speedup(3.0, False), {10, 20, 40}),
        (5, Speedup(0.5, True), {10, 20}),
        (500, Speedup(50.0, True), {10, 20, 40, 80, 160, 320}),
        (5000, Speedup(64.0, True), {10, 20, 40, 80, 160, 320}),
    ],
)
def test_only_the_needed_lone_runs_are_asked_for(needed: int, due: Speedup, asked: set[int]) -> None:
    seen = set()
    found = speedup_at(-math.log(needed), 20.0, 2.0, 160, lambda n: seen.add(n) or -math.log(n))
    assert (found, seen) == (pytest.approx(due), asked)


def test_lone_runs_that_diverge_or_stop_learning_give_no_wild_figure() -> None:
    assert speedup_at(0.5, 160.0, 1.0, 160, lambda n: 1.0) == (2.0, True)
    assert speedup_at(2.0, 160.0, 1.0, 160, lambda n: 1.0) == (1 / 16, True)
    assert speedup_at(2.0, 160.0, 1.0, 160, lambda n: 1.0 if n >= 80 else math.inf) == (0.5, False)
    assert "one machine alone diverges" in str(speedup_at(2.0, 160.0, 1.0, 160, lambda n: math.inf))


def test_a_failed_run_has_no_speedup(monkeypatch) -> None:
    monkeypatch.setattr(ob.Trace, "verdict", "the model has collapsed")
    assert ob.simulate(ob.Automatic(RULE), BOWL, ob.Cluster(1), gradients=16, speedup=True).summary()["speedup"] == 0


def test_one_machine_is_as_fast_as_itself() -> None:
    run = ob.simulate(ob.Automatic(RULE), BOWL, ob.Cluster(1, ob.Fixed(3.0)), gradients=160, speedup=True)
    assert run.summary()["speedup"] == pytest.approx(1.0, abs=1e-9)
    assert "speedup_extrapolated" not in run.summary()
    assert "speedup" not in ob.simulate(ob.Automatic(RULE), BOWL, ob.Cluster(1), gradients=10).summary()


def test_the_fastest_machine_counts() -> None:
    assert fastest_step(ob.Cluster(3, ob.Fixed((4.0, 1.0, 2.0)), faults=(ob.Straggler(1, 3.0),)), 0) == 2.0


def test_each_length_has_the_whole_schedule() -> None:
    rule = stretched(ob.Grouped(groups=(ob.SGD(ob.Table((4.0, 3.0, 2.0, 1.0))),)), 4, 8)
    assert [float(rule.groups[0].lr(step)) for step in range(8)] == [4, 4, 3, 3, 2, 2, 1, 1]
    recipe = recipe_of(ob.DiLoCo(ob.Local(ob.SGD(ob.MultiStep((5,), 0.5)))), 40, 4)  # 10 steps of each worker
    assert type(recipe) is ob.Local
    assert [float(recipe.rule.lr(step)) for step in (19, 20)] == [1.0, 0.5]


def test_methods_and_clusters_share_the_lone_runs_of_an_optimizer() -> None:
    events: list[ob.Event] = []
    alone = ob.Alone(events.append)
    optimizer = torch.optim.SGD([torch.zeros(20, requires_grad=True)], 0.004)
    recipe: dict[str, Any] = {"optimizer": optimizer, "gradients": 160, "speedup": alone}
    recipe["scheduler"] = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 160)
    added = ob.simulate(ob.AddedMoves(use_all=True), BOWL, ob.Cluster(4), **recipe).summary()["speedup"]
    before = len(events)
    averaged = ob.simulate(ob.AllReduce(), ob.tasks.Quadratic(), ob.Cluster(8), **recipe).summary()["speedup"]
    assert len(events) == before > 0
    assert added > 2 > averaged
    rule = ob.SGD(ob.Table(tuple(float(RULE.lr(step)) for step in range(160))))
    assert added == pytest.approx(
        ob.simulate(ob.AddedMoves(rule, use_all=True), BOWL, ob.Cluster(4), gradients=160, speedup=True).summary()[
            "speedup"
        ]
    )
    ob.simulate(ob.AllReduce(), ob.tasks.Quadratic(seed=1), ob.Cluster(8), **recipe)
    assert len(events) > before


def test_bad_requests_are_refused_before_the_run() -> None:
    with pytest.raises(ValueError, match="the metrics of TimeOnly are"):
        ob.simulate(ob.ASGD(), ob.tasks.TimeOnly(), gradients=10, speedup=True, watch=pytest.fail)
    with pytest.raises(ValueError, match="speedup = 4: must be True, False, or an Alone"):
        ob.simulate(ob.ASGD(), BOWL, gradients=10, speedup=4)


@pytest.mark.further
def test_the_command_prints_and_stores_the_speedup(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = "--method asgd --lr 0.002 --task quadratic --workers 4 --gradients 160 --speedup"
    assert cli.main(["simulate", *flags.split(), "--out", str(tmp_path)]) == 0
    speedup = json.loads((tmp_path / "summary.json").read_text())["figures"]["speedup"]
    assert speedup == pytest.approx(4, rel=0.1)
    assert f"alone, at the same loss: {speedup:.2f}\n" in capsys.readouterr().out


def verdict(flags: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> tuple[float, str]:
    """The speed-up that the command prints, and the line that says why it is below 1, if there is one."""
    assert cli.main(["simulate", *flags.split(), "--speedup", "--evaluations", "1", "--out", str(folder)]) == 0
    found = re.search(r"at the same loss: ([\d.]+).*\n(this run is slower.*)?", capsys.readouterr().out)
    assert found
    return float(found[1]), found[2] or ""


@pytest.mark.further
@pytest.mark.parametrize(
    ("flags", "cause", "advice", "followed"),
    [
        ("--method asgd --workers 2 --network.latency 2", "workers wait", "a faster network", "--network.latency 0"),
        ("--method all-reduce --workers 4", "only about 40 of its 160", "--method auto", "--method auto"),
        ("--method auto --workers 2 --lr 0.05 --gradients 800", "longer than", "--gradients 200", "--gradients 200"),
    ],
    ids=["waiting", "averaging", "too long"],
)
def test_the_command_says_why_a_run_is_slower_and_its_advice_helps(
    flags: str, cause: str, advice: str, followed: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = f"--task quadratic --lr 0.002 --gradients 160 {flags}"
    speedup, text = verdict(flags, tmp_path / "first", capsys)
    assert speedup < 1
    assert cause in text
    assert advice in text
    assert sentences(text) <= 3
    speedup, text = verdict(f"{flags} {followed}", tmp_path / "second", capsys)
    assert speedup > 1
    assert not text
