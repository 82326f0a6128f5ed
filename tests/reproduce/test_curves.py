"""The two studies of all five papers: on CIFAR-10, and as an illustration."""

import json
import shutil
from dataclasses import replace

import pytest
import torch

import offbeat as ob
from offbeat.cli import main
from offbeat.core.lr import lr_of
from offbeat.reproduce import STUDIES, cifar
from offbeat.reproduce.arms import Arm
from offbeat.reproduce.study import name_of
from offbeat.reproduce.tasks import HeldOut, ShiftedDigits
from offbeat.tasks.cifar import MODELS, SHADES10
from tests.reproduce.runs import reproduce
from tests.reproduce.test_reproduce import Tiny, invented_outcome

CIFAR = STUDIES["cifar"]


@pytest.mark.parametrize(("scale", "epochs"), [("laptop", 60), ("paper", 160)])
def test_dana_warms_up_for_five_epochs_and_lowers_its_rate_twice(scale, epochs):
    arm = CIFAR.at(scale).arms({})[0]
    rates = [lr_of(arm.scheduled())(391 * epoch) for epoch in (0, 5, epochs // 2, epochs * 3 // 4)]
    assert (arm.label, arm.gradients) == ("DANA", 391 * epochs)
    assert rates == pytest.approx([0.1 / 16, 0.1, 0.01, 0.001], rel=0.01)


def test_the_messages_of_jin_have_the_size_of_its_network():
    for name, size in cifar.PARAMETERS.items():
        assert sum(p.numel() for p in MODELS[name](10, *SHADES10).parameters()) == size


@pytest.mark.parametrize(("study", "runs"), [("dana-cifar", 6 + cifar.CONTROL_SEEDS), ("jin-cifar", 11)])
def test_the_study_of_one_paper_shares_its_runs_with_the_whole_study(study, runs):
    part, whole = (
        {name_of(grid, key) for grid in STUDIES[name].grids("laptop", [100]) for key in grid.keys}
        for name in (study, "cifar")
    )
    assert len(part) == runs
    assert part < whole


def test_the_residual_network_runs_once_with_what_the_convnet_has_chosen():
    stages = []

    def run(grids):
        stages.append(grids)
        outcomes = {key: invented_outcome(key, False) for grid in grids for key in grid.keys}
        for key, outcome in outcomes.items():
            outcome.figures["validation_loss"] = abs(float(key.label.split()[-1]) - 3.2) + ("beta 0.4" in key.label)
        return outcomes

    CIFAR.complete("laptop", [100], run)
    final = [m for grids in stages for g in grids if not isinstance(g.task, HeldOut) for m in g.lineup.values()]
    assert [(m.beta, lr_of(m).peak) for m in final if type(m) is ob.SlowMo] == [(0.7, 3.2)]
    assert [len(CIFAR.awaited([key for g in stages[k] for key in g.keys])) for k in (0, -1)] == [3, 0]


def test_tuning_sees_neither_the_test_set_nor_what_it_trains_on():
    whole, tuning = ob.tasks.Digits().problem, HeldOut(ob.tasks.Digits()).problem
    assert torch.equal(torch.cat([tuning.train[0], tuning.validation[0]]), whole.train[0])
    assert tuning.test is tuning.validation


def test_no_shifted_digit_is_both_tested_and_tuned_on():
    originals = ob.tasks.digits.load().test[1]
    assert torch.equal(ShiftedDigits().problem.test[1], originals[::2].repeat(9))


@pytest.mark.parametrize(("lr", "failure", "evaluations"), [(1e-9, "Collapsed", 6), (0.1, "", 20)])
def test_a_run_that_learns_nothing_is_ended_and_keeps_its_curve(tmp_path, lr, failure, evaluations):
    arm = Arm("a", ob.ASGD(), ob.tasks.Digits(), ob.Cluster(2), 200, lr, evaluations=20, floor=0.3)
    (grid,) = arm.missing({}, [0])
    (stored,) = reproduce([grid], tmp_path).values()
    assert (stored.failure, len(stored.trace.evaluations)) == (failure, evaluations)
    assert stored.trace.header["processor_seconds"] > 0


def test_a_study_at_paper_scale_first_says_how_long_its_missing_runs_take(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(STUDIES, "tiny", Tiny())
    monkeypatch.setattr(
        "offbeat.reproduce.study.median", lambda times: 150.0
    )  # so that a run of 24 gradients takes an hour
    for seeds, expected in ("1", "4 runs to do. Expect about 4 hours"), ("3", "8 runs to do. Expect about 8 hours"):
        assert (
            main(["reproduce", "tiny", "--scale", "paper", "--seeds", seeds, "--jobs", "1", "--out", str(tmp_path)])
            == 0
        )
        assert expected in capsys.readouterr().err.splitlines()[0]


@pytest.mark.parametrize("name", [name for name, study in STUDIES.items() if study.data])
def test_missing_data_get_one_message_that_names_the_download(tmp_path, monkeypatch, capsys, name):
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    study = STUDIES.get(name, STUDIES["jin"])
    for grid in study.grids("laptop", [0]):  # another test may have built a task
        monkeypatch.delitem(vars(grid.task), "problem", raising=False)
    assert main(["reproduce", name, "--jobs", "2", "--out", str(tmp_path)]) == 2
    first, _ = capsys.readouterr().err.splitlines()
    assert first.endswith(f"is missing. Run: offbeat tasks --download {study.data[0]}")


def test_the_list_has_times_and_data_and_the_other_studies_need_no_file(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    assert main(["reproduce"]) == 0
    assert "jin 11 minutes tinyshakespeare (missing)" in " ".join(capsys.readouterr().out.split())
    for task in {g.task for study in STUDIES.values() if not study.data for g in study.grids("laptop", [0])}:
        assert len(replace(task).x0())


def test_the_illustration_shows_what_the_manual_says(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    assert main(["reproduce", "papers", "--out", str(tmp_path)]) == 0
    output, progress = capsys.readouterr()
    record = json.loads((tmp_path / "papers-laptop.json").read_text())
    end = {(panel["paper"], line["label"]): line["y"][-1] for panel in record["curves"] for line in panel["lines"]}
    assert end["dana", "DANA"] > 0.95 > 0.8 > max(end["dana", "NAG-ASGD"], end["dana", "DANA with 64 workers"])
    assert end["gap-aware", "Gap-Aware"] < 0.2
    assert end["gem", "GEM"] > 0.85 > 0.7 > end["gem", "Downpour"]
    assert end["slowmo", "all-reduce"] < end["slowmo", "SlowMo"] < end["slowmo", "local SGD"]
    assert end["jin", "all-reduce"] < end["jin", "elastic averaging"]
    assert f"GEM: with 100 workers it reaches an accuracy of {100 * record['rows'][6]['values'][0]:.1f} %" in output
    assert "an illustration" in output
    assert "gradients" in progress


def test_a_record_names_the_machines_of_its_runs_and_not_the_one_that_reads_them(tmp_path, monkeypatch):
    def processor_in_record():
        assert main(["reproduce", "tiny", "--jobs", "1", "--out", str(tmp_path)]) == 0
        return json.loads((tmp_path / "tiny-laptop.json").read_text())["machine"]["processor"]

    monkeypatch.setitem(STUDIES, "tiny", Tiny())
    for name in "first", "second":
        monkeypatch.setattr("offbeat.reproduce.study.hardware", lambda name=name: {"processor": name})
        assert processor_in_record() == "first"
    shutil.rmtree(next((tmp_path / "results").iterdir()))
    assert processor_in_record() == "first and second"
