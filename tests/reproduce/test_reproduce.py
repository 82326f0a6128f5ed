"""Studies: no run is repeated, even after an interruption, and small versions show what the papers claim."""

import json
import math
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch

import offbeat as ob
from offbeat.cli import main
from offbeat.experiment import Cell, Grid, Key
from offbeat.report import canvas, png
from offbeat.reproduce import STUDIES, Finding, Published, Scale, Study, auto
from offbeat.reproduce.auto import RECIPES, Training
from offbeat.reproduce.study import TITLES, by_workers, over_seeds, seconds_until
from offbeat.simulator.speedup import stretched
from offbeat.tasks import Digits, MnistMLP
from offbeat.tasks.recipe import OnDevice
from offbeat.trace import Evaluation
from tests.reproduce.runs import made_up, reproduce
from tests.support.cases import matrix_except

pytestmark = pytest.mark.sweep

SMALL = Digits(hidden=4)


class Tiny(Study):
    name = "tiny"
    paper, claim = "Nobody, 'Nothing'", "more is less"
    setting: ClassVar[dict[Scale, str]] = {"laptop": "digits", "paper": "digits"}

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        return [Grid(("asgd", "asgd(lr=1e40)"), SMALL, (n,), tuple(seeds), 24, evaluations=1) for n in (1, 2)]

    def rows(self, results: dict[Key, Cell]) -> list[Finding]:
        return over_seeds(results, "accuracy", {("asgd", 2): Published(0.5, "table 1")})

    def draw(self, results: dict[Key, Cell]) -> Any:
        figure = canvas(4, 3)
        by_workers(figure.subplots(), self.rows(results), 0.0)
        return figure


def test_the_command_shows_our_results_beside_the_published_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(STUDIES, "tiny", Tiny())
    assert main(["reproduce"]) == 0
    assert "dana" in capsys.readouterr().out
    assert main(["reproduce", "tiny", "--seeds", "2", "--jobs", "1", "--out", str(tmp_path)]) == 0
    output, progress = capsys.readouterr()
    assert "tiny: 8 runs" in progress
    for text in ("more is less", "table 1", "50.0 %", "2 of 2 failed"):
        assert text in output
    assert (tmp_path / "tiny-laptop.png").read_bytes().startswith(b"\x89PNG")
    rows = json.loads((tmp_path / "tiny-laptop.json").read_text())["rows"]
    assert [row["workers"] for row in rows] == [1, 1, 2, 2]
    assert main(["reproduce", "dane"]) == 2
    assert "did you mean dana" in capsys.readouterr().err


def test_a_study_without_its_data_does_not_stop_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    monkeypatch.setattr("offbeat.cli.reproduce.STUDIES", {"gem": STUDIES["gem"], "tiny": Tiny()})
    assert main(["reproduce", "all", "--jobs", "1", "--out", str(tmp_path)]) == 3
    errors = capsys.readouterr().err
    assert "gem: MNIST" in errors
    assert errors.endswith("for the reasons above: gem\n")
    assert (tmp_path / "tiny-laptop.json").exists()


@pytest.mark.parametrize("study", STUDIES.values(), ids=lambda study: study.name)
@pytest.mark.parametrize("scale", ["laptop", "paper"])
def test_a_study_has_each_run_once(study: Study, scale: Scale) -> None:
    keys = [key for grid in study.grids(scale, (0, 1, 2)) for key in grid.keys]
    assert len(set(keys)) == len(keys)


def invented_outcome(key: Key, failed: bool) -> Cell:
    """An invented outcome of a run."""
    if failed:
        return made_up({}, "Diverged", {"seconds": [1.0], "loss": [math.inf], "gap": [0.5]}, [])
    value = 1 / (2 + len(key.label) % 7 + key.seed)
    figures = ("accuracy", "loss", "train_loss", "mean_gap", "seconds", "gradients_per_second", "wire_megabytes")
    curve = [value + 1 / (1 + i) for i in range(100)]
    evaluations = [{"seconds": float(i), "loss": 1 / (1 + i), "accuracy": 1 - value / (1 + i)} for i in range(5)]
    curves = {"seconds": [float(i) for i in range(100)], "loss": curve, "gap": curve}
    evaluations = [each | {"validation_loss": each["loss"]} for each in evaluations]
    controls = {"validation_loss": value, "trivial_loss": 2.0, "trivial_accuracy": 0.1}
    return made_up(dict.fromkeys(figures, value) | controls, "", curves, evaluations)


@pytest.mark.parametrize("failed", [(), (1,), (0, 1, 2)], ids=["none failed", "one seed failed", "all failed"])
@pytest.mark.parametrize("study", STUDIES.values(), ids=lambda study: study.name)
def test_a_study_has_a_table_and_a_picture_even_if_runs_failed(study: Study, failed: tuple[int, ...]) -> None:
    if study.name == "contention" and failed:
        pytest.skip("time alone cannot diverge")
    results = study.complete(
        "laptop", (0, 1, 2), lambda grids: {k: invented_outcome(k, k.seed in failed) for g in grids for k in g.keys}
    )
    assert not failed or {claim.verdict for claim in study.claims(results)} <= {"undecided"}
    rows = study.rows(results)
    assert rows
    assert all(len(row.texts()) == len(TITLES) for row in rows)
    titles, *lines = study.table(results)
    assert {len(line) for line in lines} == {len(titles)}
    assert png(lambda: study.draw(results)).startswith(b"\x89PNG")


def test_seconds_to_a_figure_are_interpolated_between_evaluations() -> None:
    def seconds(figure: str, goal: float, *values: float) -> float:
        return seconds_until([Evaluation(10.0 * k, k, {figure: v}) for k, v in enumerate(values, 1)], figure, goal)

    assert seconds("accuracy", 0.7, 0.5, 0.9, 0.8) == pytest.approx(15.0)
    assert seconds("loss", 0.75, 2.0, 1.0, 0.5) == pytest.approx(25.0)
    assert seconds("loss", 0.75, 0.5) == 10.0
    assert seconds("loss", 0.75, math.inf, 0.5) == 20.0
    assert seconds("accuracy", 0.7, 0.5, 0.6) == math.inf
    assert seconds("accuracy", 0.7) == math.inf


def test_the_rates_under_contention_equal_the_calculated_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    study = STUDIES["contention"]
    grids = [grid for grid in study.grids("laptop", (0,)) if grid.workers[0] in (1, 64)]
    monkeypatch.setattr(type(study), "grids", lambda *_: grids)
    rows = study.rows(reproduce(study.grids("laptop", (0,)), tmp_path))
    assert len(rows) == 12
    for row in rows:
        assert row.published is not None
        assert row.mean == pytest.approx(row.published.value, rel=1e-3), row


def test_the_study_of_the_automatic_mode_measures_as_simulate_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bowl = Training(ob.tasks.Quadratic(), 20, ob.SGD(0.004 * ob.Cosine(128), momentum=0.5), 128, "")
    cases = auto.Case(auto.AUTO, auto.UNEVEN, 2), auto.Case("all-reduce", auto.EQUAL, 8)
    monkeypatch.setattr(auto, "RECIPES", {"bowl": bowl})
    monkeypatch.setattr(auto, "CASES", cases)
    results = reproduce(STUDIES["auto"].grids("laptop", (1,)), tmp_path)
    methods = ob.Automatic(bowl.rule), ob.AllReduce(stretched(bowl.rule, 128, 16))
    task = replace(bowl.task, seed=1)
    runs = [
        ob.simulate(method, task, case.cluster(20), gradients=128, seed=1, speedup=True)
        for method, case in zip(methods, cases, strict=True)
    ]
    ours, lockstep = (auto.findings(results, case)["bowl"].mean for case in cases)
    assert ours == pytest.approx(runs[0].summary()["speedup"])
    assert lockstep == pytest.approx(runs[1].summary()["speedup"], rel=0.1)  # its own schedule has only 16 steps


def test_the_study_of_the_automatic_mode_says_where_another_method_wins() -> None:
    def outcome(key: Key) -> Cell:
        if key.label == "SlowMo, equal: plays":
            return made_up({}, "Diverged", {}, [])
        steps = RECIPES[key.label.rpartition(" ")[2]].gradients
        length = int(key.label.split()[1]) if key.workers == 1 else steps
        faster = {"GEM, equal: digits": 6, "automatic, equal: plays": 32}.get(key.label, 4)
        loss = 0.0 if key.label == "automatic, crashes: images" else 1 / length
        return made_up({"loss": loss, "seconds": steps / faster}, "", {}, [])

    study = STUDIES["auto"]
    for scale in ("paper", "laptop"):
        results = {key: outcome(key) for grid in study.grids(scale, (0,)) for key in grid.keys}
        assert len(study.table(results)) == 1 + len(auto.CASES)
    table = {(line[0], line[1]): line[2:] for line in study.table(results)}
    assert float(table["automatic, equal", "8"][-1]) == pytest.approx((32 * 4**6) ** (1 / 7), rel=0.01)
    assert table["SlowMo, equal", "8"][2] == table["SlowMo, equal", "8"][-1] == "1 of 1 failed"
    assert [cell.endswith("†") for cell in table["automatic, crashes", "8"]] == [False, True, *[False] * 5, True]
    slower, behind, _, win, *_ = study.remarks(results)
    assert slower == "Of 168 cells, 0 are below 0.95."
    assert behind == "Of 168 cells, 0 are below 0.9 of a smaller fleet."
    results[Key("automatic, equal, link 35: digits", 8, 0)] = made_up({"loss": 1 / 1536, "seconds": 3072}, "", {}, [])
    slower, behind, *_ = study.remarks(results)
    assert slower.endswith("1 are below 0.95: digits with 8 equal at link 35 (0.50).")
    assert behind.endswith("smaller fleet: digits with 8 equal at link 35 (0.12).")
    assert re.fullmatch(r"With 8 equal workers, GEM beats the automatic mode on digits \([\d.]+ against [\d.]+\).", win)


@pytest.mark.filterwarnings("ignore::offbeat.tasks.DataDiffers")
@pytest.mark.parametrize("name", matrix_except(list(RECIPES), "plays"))
def test_a_recipe_knows_the_size_of_its_model(name: str) -> None:
    try:
        assert len(RECIPES[name].task.x0()) == RECIPES[name].parameters
    except ob.tasks.DataMissing:
        pytest.skip("its files were not found: set OFFBEAT_DATA")


def test_every_gradient_of_the_recurrent_recipe_is_clipped() -> None:
    task = replace(RECIPES["recurrent"].task, clip=0.01)
    try:
        x = task.x0()
    except ob.tasks.DataMissing:
        pytest.skip("its files were not found: set OFFBEAT_DATA")
    whole, clipped = task.problem.grad(x, 0, 0)[0], task.grad(x, 0, 0)[0]
    assert whole.norm() > 0.02
    torch.testing.assert_close(clipped, 0.01 * whole / whole.norm())


def test_the_evidence_page_matches_the_stored_findings() -> None:
    from docs import evidence

    papers = (evidence.DOCS / "papers").glob("*.md")
    paths = [*evidence.RESULTS.glob("*.md"), *(p for p in papers if "there is no verdict" not in p.read_text("utf-8"))]
    assert {path: path.read_text("utf-8") for path in paths} == evidence.pages(), "run python -m docs.evidence"
    for path in evidence.RESULTS.glob("*.md"):
        text = evidence.home_of(path).read_text("utf-8")
        assert f"evidence/{path.name})" in text
        if path.stem != evidence.CIFAR.stem:
            assert f"images/evidence-{path.stem}.png)" in text + path.read_text("utf-8")
    for name in evidence.PAPERS:
        assert f"images/cifar-{name}.png)" in (evidence.DOCS / "papers" / f"{name}.md").read_text("utf-8")


def test_dana_learns_but_momentum_at_the_server_fails() -> None:
    """The order that the paper claims, with 16 workers and a short run."""
    if not MnistMLP.data().present:
        pytest.skip("MNIST's files were not found: set OFFBEAT_DATA")
    from offbeat.core.lr import with_lr
    from offbeat.reproduce.dana import METHODS

    torch.set_num_threads(1)
    lr = 0.1 * (ob.Warmup(31, start=1 / 16) * ob.MultiStep((500, 750)))
    accuracy = {
        name: ob.simulate(with_lr(METHODS[name], lr), MnistMLP(), ob.Cluster(16), gradients=1000).figures["accuracy"]
        for name in ("NAG-ASGD", "DANA-Zero")
    }
    assert accuracy["NAG-ASGD"] < 0.5
    assert accuracy["DANA-Zero"] > 0.85


def test_a_study_runs_on_the_device_that_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert next(OnDevice(SMALL, "meta").build().model().parameters()).is_meta
    monkeypatch.setitem(STUDIES, "tiny", Tiny())
    command, rows = ["reproduce", "tiny", "--seeds", "2", "--jobs", "1", "--out", str(tmp_path), "--device"], []
    for device in ("cpu", "cpu:0"):
        assert main([*command, device]) == 0
        rows.append(json.loads((tmp_path / "tiny-laptop.json").read_text())["rows"])
    assert rows[0] == rows[1]
    assert len(list((tmp_path / "results").iterdir())) == 2 * 4
    assert main([*command, "cuda:99"]) == 2
    assert "choose one that this machine has" in capsys.readouterr().err
