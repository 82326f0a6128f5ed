"""What a machine says about itself, and what each of its workers gets."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from offbeat.cli import machine
from offbeat.cli.flags import parse
from offbeat.cli.join import Join
from offbeat.cli.launch import LaunchCommand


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
    monkeypatch.setattr("torch.cuda.device_count", lambda: gpus)
    assert parse(LaunchCommand, "launch", ["--invite", "train.py"]).workers == workers
    assert parse(Join, "join", ["word", "train.py"]).workers == workers
    assert parse(LaunchCommand, "launch", ["--invite", "--workers", "5", "train.py"]).workers == 5
    assert parse(LaunchCommand, "launch", ["train.py", "--invite"]).workers == 2


@pytest.mark.parametrize("variable", ["CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"])
def test_workers_get_the_visible_gpus_in_turn_and_share_the_cores(
    variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "cpus", lambda: 7)
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    assert machine.worker_variables(1) == [{"OMP_NUM_THREADS": "7"}]
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    assert [each["CUDA_VISIBLE_DEVICES"] for each in machine.worker_variables(2)] == ["0", "1"]
    monkeypatch.setenv(variable, "3, GPU-8f")
    assert machine.worker_variables(3) == [{"OMP_NUM_THREADS": "2", variable: gpu} for gpu in ("3", "GPU-8f", "3")]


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
