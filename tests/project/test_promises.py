"""What earlier releases have stored opens, and goes on as it did there. `promises.py` describes the folders."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat import cli
from offbeat.experiment import Comparison, rerun
from offbeat.experiment.script_comparison import ScriptComparison
from offbeat.names import read
from tests.project.promises import RELEASES, Stored, stored_by
from tests.support.cases import matrix_except
from tests.support.runs import Processes

STORED = [stored for release in RELEASES for stored in stored_by(release)]
LAUNCHED = [stored for stored in STORED if stored.command[0] == "launch"]
OF_SCRIPTS = [stored for stored in LAUNCHED if "--task" not in stored.command and not stored.is_stopped]
STOPPED = [stored for stored in LAUNCHED if stored.is_stopped and "--share-steps" in stored.command]
STOPPED_PEERS = [stored for stored in LAUNCHED if stored.is_stopped and "slowmo" in stored.command]
OF_TASKS = [stored for stored in LAUNCHED if "--task" in stored.command]
RULE_IS_GONE = [stored for stored in OF_TASKS if str(stored) == "f8fe510-task-automatic"]


def quick(runs: list[Stored], *names: str) -> list[Any]:
    """Parameters for ``runs``. Of the first release, `make test` resumes only those with these ``names`` in processes:
    `tests/host/test_snapshot_format_1.py` resumes the others in its own."""
    return matrix_except(runs, *(run for run in runs if run.release.name != "d8dfdd4" or run.name in names))


def copy_of(stored: Stored, folder: Path) -> Path:
    """Copy a stored run and its script into ``folder``. Returns the run's folder."""
    shutil.copy(stored.release / "train.py", folder)
    return Path(shutil.copytree(stored.folder, folder / "run"))


def resume(processes: Processes, stored: Stored, words: tuple[str, ...]) -> Path:
    """Resume a copy of a stored run whose model is deleted. Returns its folder."""
    run = copy_of(stored, processes.folder)
    (run / "model.pt").unlink()
    process = processes.offbeat(*stored.words("--resume", *words))
    assert processes.wait(process) == 0, processes.output(process)
    return run


def load(path: Path) -> dict[str, Tensor]:
    model: dict[str, Tensor] = torch.load(path, weights_only=True)
    return model


def joined(model: dict[str, Tensor]) -> Tensor:
    return torch.cat([t.reshape(-1).double() for t in model.values()])


@pytest.mark.parametrize("stored", quick(OF_SCRIPTS), ids=str)
def test_the_last_snapshot_gives_the_stored_model(stored: Stored, processes: Processes) -> None:
    run = resume(processes, stored, stored.first)
    assert len(ob.Trace.read(run / "trace.jsonl")) == len(ob.Trace.read(stored.folder / "trace.jsonl"))
    now, then = load(run / "model.pt"), load(stored.folder / "model.pt")
    assert list(now) == list(then)
    trained = [name for name in then if not re.search("running_|num_batches", name)]  # snapshots hold no statistics
    torch.testing.assert_close({n: now[n] for n in trained}, {n: then[n] for n in trained}, rtol=0, atol=0)


@pytest.mark.parametrize("stored", quick(OF_SCRIPTS, "nag-asgd"), ids=str)
def test_the_run_of_a_script_goes_on_as_it_did_in_its_release(stored: Stored, processes: Processes) -> None:
    run = resume(processes, stored, stored.then)
    assert len(ob.Trace.read(run / "trace.jsonl")) == stored.gradients
    now, then, before = load(run / "model.pt"), load(stored.resumed), load(stored.folder / "model.pt")
    assert [(n, t.dtype, t.shape) for n, t in now.items()] == [(n, t.dtype, t.shape) for n, t in then.items()]
    assert stored.tolerance is not None
    if "1.num_batches_tracked" in then:  # its release began to count anew
        then["1.num_batches_tracked"] += before["1.num_batches_tracked"]
    assert (joined(now) - joined(then)).norm() < stored.tolerance * (joined(then) - joined(before)).norm()


def test_a_run_of_format_10_keeps_its_gain_and_its_adaptation_without_their_flags(processes: Processes) -> None:
    (stored,) = (stored for stored in STORED if stored.name == "adapted")
    run = resume(processes, replace(stored, command=["launch", "--workers", "2"]), stored.then)
    now, then, before = (joined(load(p)) for p in (run / "model.pt", stored.resumed, stored.folder / "model.pt"))
    assert (now - then).norm() < stored.tolerance * (then - before).norm()


@pytest.mark.parametrize("stored", STOPPED, ids=str)
def test_a_shared_run_that_was_stopped_halfway_ends_as_without_the_stop(stored: Stored, processes: Processes) -> None:
    """Its optimizer has moments and a schedule, and its data are shuffled."""
    before = ob.Trace.read(stored.folder / "trace.jsonl")
    assert 0.4 < len(before) / stored.gradients < 0.6
    assert any(event.extra.get("share_1", 0) > 0 for event in before)
    assert (list(before)[-1].extra.get("early", 0) > 0) == ("--ahead" in stored.command)
    run = resume(processes, stored, stored.then)
    after = ob.Trace.read(run / "trace.jsonl")
    assert len(after) == stored.gradients
    assert after.column("seconds")[: len(before)].tolist() == before.column("seconds").tolist(), "steps were repeated"
    now, then, stopped = (joined(load(path)) for path in (run / "model.pt", stored.resumed, stored.folder / "model.pt"))
    assert (now - then).norm() < stored.tolerance * (then - stopped).norm()


@pytest.mark.parametrize("stored", STOPPED_PEERS, ids=str)
def test_a_stopped_run_of_slowmo_goes_on_and_says_what_its_snapshot_lacks(stored: Stored, processes: Processes) -> None:
    before, run = ob.Trace.read(stored.folder / "trace.jsonl"), copy_of(stored, processes.folder)
    (run / "model.pt").unlink()
    process = processes.offbeat(*stored.words("--resume", *stored.then))
    assert processes.wait(process) == 0, processes.output(process)
    assert re.search("is of an earlier release and has only the model, so .*momentum.* anew", processes.output(process))
    after = ob.Trace.read(run / "trace.jsonl")
    assert (len(before), len(after)) == (stored.gradients / 2, stored.gradients)
    assert after.column("seconds")[: len(before)].tolist() == before.column("seconds").tolist(), "steps were repeated"
    now, then, stopped = (joined(load(path)) for path in (run / "model.pt", stored.resumed, stored.folder / "model.pt"))
    assert (now - then).norm() < stored.tolerance * (then - stopped).norm()


@pytest.mark.matrix(shown="base/test_formats.py::test_resume_refuses_a_snapshot_of_another_version")
def test_a_run_that_cannot_be_resumed_keeps_its_results_and_gets_no_advice_to_resume(processes: Processes) -> None:
    stored = OF_SCRIPTS[0]
    run = copy_of(stored, processes.folder)
    for path in run.glob("snapshots/*.snapshot"):
        path.write_bytes(b"offbeat snapshot 99" + path.read_bytes()[18:])
    process = processes.offbeat(*stored.words("--resume", *stored.then))
    assert processes.wait(process) == 3
    assert "install a newer offbeat" in processes.output(process)
    assert "--resume" not in processes.output(process)
    assert (run / "summary.json").read_bytes() == (stored.folder / "summary.json").read_bytes()


@pytest.mark.parametrize("stored", quick(OF_TASKS), ids=str)
def test_the_run_of_a_task_is_resumed_and_replayed(stored: Stored, processes: Processes) -> None:
    """The replay is of a trace that the release has begun and today's code has continued. Peers resume from a model
    that the trace does not have, so their runs have none."""
    run = resume(processes, stored, stored.then)
    trace = ob.Trace.read(run / "trace.jsonl")
    assert len(trace) == stored.gradients
    if isinstance(read(trace.header["method"]), ob.ServerMethod) and stored not in RULE_IS_GONE:
        torch.testing.assert_close(rerun(trace).x, joined(load(run / "model.pt")), rtol=1e-9, atol=0)


@pytest.mark.parametrize("stored", RULE_IS_GONE, ids=str)
def test_the_replay_of_a_run_whose_rule_is_gone_names_its_release(stored: Stored, processes: Processes) -> None:
    process = processes.offbeat("replay", str(stored.folder))
    assert processes.wait(process) == 2
    assert "replay it with offbeat 0.5.0" in processes.output(process)


@pytest.mark.parametrize("stored", [s for s in OF_TASKS if s not in RULE_IS_GONE], ids=str)
def test_the_stored_run_of_a_task_is_replayed(stored: Stored) -> None:
    replayed = rerun(ob.Trace.read(stored.folder / "trace.jsonl")).x
    torch.testing.assert_close(replayed, joined(load(stored.folder / "model.pt")), rtol=1e-9, atol=0)


@pytest.mark.parametrize("stored", [s for s in STORED if s.command[0] == "simulate"], ids=str)
def test_a_simulated_run_is_repeated(stored: Stored) -> None:
    figures = json.loads((stored.folder / "summary.json").read_text("utf-8"))["figures"]
    summary = rerun(ob.Trace.read(stored.folder / "trace.jsonl")).summary()
    assert {name: summary[name] for name in figures} == pytest.approx(figures, rel=1e-9)
    assert cli.main(["replay", str(stored.folder)]) == 0


@pytest.mark.parametrize("stored", [s for s in STORED if s.command[0] == "compare" and not s.first], ids=str)
def test_the_runs_of_a_comparison_are_repeated(stored: Stored) -> None:
    cells = Comparison.read(stored.folder).cells
    assert cells
    for cell in cells:
        assert rerun(cell.trace).figures["loss"] == pytest.approx(cell.figures["loss"], rel=1e-9)


@pytest.mark.parametrize("stored", [s for s in STORED if s.command[0] == "compare" and s.first], ids=str)
def test_the_comparison_of_a_script_has_its_scores_and_gets_its_page(stored: Stored, tmp_path: Path) -> None:
    run, score = copy_of(stored, tmp_path), {"83f92e9c": 0.6355, "82a630ff": 0.6363}[stored.release.name]
    assert [(row.label, round(row.mean["score"], 4)) for row in ScriptComparison.read(run).rows()] == [
        ("alone", 0.5589),
        ("gem", score),
    ]
    assert cli.main(["report", str(run)]) == 0
    assert str(score) in (run / "index.html").read_text("utf-8")


@pytest.mark.parametrize(
    "stored", [s for s in STORED if s.name in ("diloco", "local-sgd", "simulated", "compared")], ids=str
)
def test_a_stored_folder_gets_its_page(stored: Stored, tmp_path: Path) -> None:
    run = copy_of(stored, tmp_path)
    assert cli.main(["report", str(run)]) == 0
    assert "<img" in (run / "index.html").read_text("utf-8")


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_no_stored_file_names_a_folder_of_the_machine_that_made_it(release: Path) -> None:
    files = [path for path in release.rglob("*") if path.is_file() and path.suffix != ".pyc"]
    assert [path for path in files if re.search(rb"/(tmp|home|root|work|Users|usr|opt)/", path.read_bytes())] == []
