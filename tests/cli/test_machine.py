"""What a machine says about itself, and what each of its workers gets."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from offbeat.cli import machine
from offbeat.cli.flags import parse
from offbeat.cli.join import JoinCommand
from offbeat.cli.launch import LaunchCommand
from offbeat.watch.status import RunStatus
from tests.support.fake_gpus import pretend_cuda


@pytest.fixture(autouse=True)
def _plain_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name in "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "OMP_NUM_THREADS":
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(("gpus", "workers"), [(0, 1), (1, 1), (3, 3)])
def test_each_gpu_gets_a_worker_only_with_an_invitation(
    gpus: int, workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_cuda(monkeypatch, gpus)
    assert parse(LaunchCommand, "launch", ["--invite", "train.py"]).workers == workers
    assert parse(JoinCommand, "join", ["train.py"]).workers == workers
    assert parse(LaunchCommand, "launch", ["--invite", "--workers", "5", "train.py"]).workers == 5
    assert parse(LaunchCommand, "launch", ["train.py", "--invite"]).workers == 2


@pytest.mark.parametrize("variable", ["CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"])
def test_workers_get_the_visible_gpus_in_turn_and_share_the_cores(
    variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "cpus", lambda: 7)
    pretend_cuda(monkeypatch, 0)
    assert machine.worker_variables(1) == [{"OMP_NUM_THREADS": "7"}]
    pretend_cuda(monkeypatch, 2)
    assert [each["CUDA_VISIBLE_DEVICES"] for each in machine.worker_variables(2)] == ["0", "1"]
    monkeypatch.setenv(variable, "3, GPU-8f")
    assert machine.worker_variables(3) == [{"OMP_NUM_THREADS": "2", variable: gpu} for gpu in ("3", "GPU-8f", "3")]


@pytest.mark.parametrize(
    ("flags", "seen"),
    [
        ("--workers 4", []),
        ("--workers 3 --gpus 1", ["0", "1", "2"]),
        ("--workers 2 --gpus 2", ["0,1", "2,3"]),
        ("--workers 6 --gpus 0.5", ["0", "1", "2", "3", "0", "1"]),
        ("--workers 1 --gpus 3 --invite", ["0,1,2"]),
    ],
)
def test_a_launch_assigns_gpus_only_on_request(flags: str, seen: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_cuda(monkeypatch, 4)
    variables = parse(LaunchCommand, "launch", [*flags.split(), "train.py"])._worker_variables()
    assert [each["CUDA_VISIBLE_DEVICES"] for each in variables] == seen


@pytest.mark.parametrize(
    ("count", "workers", "gpus", "cure"),
    [
        (0, 2, 1, "--gpus 1: torch can use no GPU"),
        (4, 2, 1.5, "--gpus 1.5: use a whole number"),
        (4, 2, 3, "enough for 1 of 2 workers; use fewer workers, or --gpus 2$"),
        (2, 5, 0.5, "enough for 4 of 5 workers; use fewer workers, or --gpus 0.333$"),
    ],
)
def test_more_gpus_than_the_machine_has_are_refused(
    count: int, workers: int, gpus: float, cure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_cuda(monkeypatch, count)
    with pytest.raises(ValueError, match=cure) as refusal:
        machine.gpu_variables(workers, gpus)
    if "enough" in cure:
        assert len(machine.gpu_variables(workers, float(str(refusal.value).split()[-1]))) == workers


@pytest.mark.parametrize(
    ("count", "devices", "gpus"),
    [
        (4, ["cuda:0, T4"] * 2, "1"),
        (2, ["cuda:0, T4"] * 4, "0.5"),
        (4, ["cuda:0, T4 + cuda:1, T4"] * 2, "2"),
        (1, ["cuda:0, T4"] * 4, ""),
        (4, ["cuda:0, T4", "cuda:1, T4"], ""),
        (2, ["cuda:0, T4", "cuda:1, T4"] * 2, ""),
        (2, ["cpu"] * 2, ""),
    ],
)
def test_workers_that_share_a_gpu_beside_an_idle_one_are_told_once(
    count: int, devices: list[str], gpus: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_cuda(monkeypatch, count)
    crowded, sizes = machine.CrowdedGpu(len(devices)), (len(devices) - 1, len(devices), len(devices))
    said = [crowded.check(RunStatus({"devices": dict(enumerate(devices[:size]))})) for size in sizes]
    assert [text.rpartition("launch with --gpus ")[2] for text in said] == ["", gpus, ""]


def test_a_program_is_known_by_its_text_in_any_place_and_with_any_line_ends() -> None:
    Path("package").mkdir()
    Path("package/__init__.py").write_text("raise SystemExit('imported')")
    Path("package/train.py").write_bytes(b"x = 1\r\n")
    Path("package/__main__.py").write_bytes(b"x = 2\n")
    Path("train.py").write_bytes(b"x = 1\n")
    script, module, package = (
        machine.introduce(None, 1, [*words, "--lr", "1"]).program
        for words in (["train.py"], ["-m", "package.train"], ["-m", "package"])
    )
    assert not module.differences(script, "pc")
    assert ([each.label for each in module.options], len(package.differences(script, "pc"))) == (["--lr"], 1)
    with pytest.raises(ValueError, match=r"-m package\.other: there is no such module"):
        machine.introduce(None, 1, ["-m", "package.other"])


def test_a_guest_gives_a_worker_several_gpus_and_keeps_them_in_a_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_cuda(monkeypatch, 2)
    command = replace(parse(JoinCommand, "join", ["--workers", "1", "--gpus", "2", "train.py"]), script=("train.py",))
    assert machine.worker_variables(command.workers, command.gpus)[0]["CUDA_VISIBLE_DEVICES"] == "0,1"
    assert "--workers 1 --gpus 2 train.py" in command._takeover(Path("runs/join"))
