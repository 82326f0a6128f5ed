"""The program of a worker, and what ``--trainer`` does to it."""

import os
import random
import subprocess
import sys
from pathlib import Path

import numpy
import pytest
import torch

from offbeat._base import seeds
from offbeat.cli import main
from offbeat.cli.flags import parse
from offbeat.cli.join import JoinCommand
from offbeat.cli.launch import LaunchCommand
from offbeat.cli.machine import introduce
from offbeat.cli.program import trainer_variables
from tests.support.runs import Processes


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder on the ``PATH`` with the commands tune and csv."""
    for name in "tune", "csv":
        (file := tmp_path / (name + ".bat" * (sys.platform == "win32"))).write_text(str(tmp_path))
        file.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    return tmp_path


def test_an_installed_command_begins_the_program_unless_it_is_the_value_of_a_flag(commands: Path) -> None:
    launch = parse(LaunchCommand, "launch", ["--track", "wandb", "csv", "--trainer", "tune", "sft", "--workers", "9"])
    assert (launch.track, launch.workers, launch.script) == (("wandb", "csv"), 2, ("tune", "sft", "--workers", "9"))
    for name in "tune", "absent":
        assert parse(JoinCommand, "join", ["--trainer", name, "sft"]).script == (name, "sft")


def test_machines_may_have_a_command_in_different_files(commands: Path) -> None:
    first = introduce("a", 1, ["tune", "sft"]).program
    next(commands.glob("tune*")).write_text("#!another/python")
    assert not introduce("b", 1, ["tune", "sft"]).program.differences(first, "a")
    assert introduce("b", 1, ["tune", "dpo"]).program.differences(first, "a")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("tune sft", "for the installed command, add --trainer before it"),
        ("--trainer", "--trainer: give a program"),
        ("--trainer absent sft --config a.yaml", "absent: there is no such file or command"),
        ("--trainer --on ray tune", "not supported"),
        ("--trainer --ranks 2 tune", "not supported"),
    ],
)
def test_bad_input_is_named(commands: Path, words: str, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["launch", *words.split()]) == 2
    assert text in " ".join(capsys.readouterr().err.split())


def test_an_old_transformers_is_refused_before_the_program_starts(commands, monkeypatch, capsys):
    monkeypatch.setattr("importlib.metadata.version", lambda name: "4.56.2")
    assert main(["launch", "--trainer", "tune"]) == 2
    assert "transformers 4.56.2 is too old" in capsys.readouterr().err


def test_the_hook_imports_nothing_and_runs_the_users_own_sitecustomize(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('own')")
    code = "import sys; print(type(sys.meta_path[0]).__name__, {'torch', 'offbeat'} & set(sys.modules))"
    variables = os.environ | trainer_variables({"PYTHONPATH": str(tmp_path)})
    output = subprocess.run([sys.executable, "-c", code], env=variables, capture_output=True, text=True, timeout=120)
    assert output.stdout.split() == ["own", "ImportHookFinder", "set()"]


DRAWS = """
import multiprocessing, random, numpy, torch

def draw():
    print(random.random(), numpy.random.rand(), float(torch.rand(1)), flush=True)

if __name__ == "__main__":
    draw()
    (child := multiprocessing.get_context("spawn").Process(target=draw)).start(), child.join()
"""


def test_a_program_begins_with_the_seed_of_its_run_and_its_pool_does_not(tmp_path: Path) -> None:
    (script := tmp_path / "draws.py").write_text(DRAWS)
    seed = seeds.settle_start_seed(tmp_path)
    variables = os.environ | trainer_variables({}) | {seeds.START_VARIABLE: str(seed)}
    output = subprocess.run([sys.executable, script], env=variables, capture_output=True, text=True, timeout=120)
    main, child = ([float(word) for word in line.split()] for line in output.stdout.splitlines())
    of_torch = float(torch.rand(1, generator=torch.Generator().manual_seed(seed)))
    assert main == [random.Random(seed).random(), numpy.random.RandomState(seed).rand(), of_torch]
    assert not set(main) & set(child)
    assert seeds.settle_start_seed(tmp_path) == seed  # for a resume


FINISHED = """
import torch, offbeat as ob
model = torch.nn.Linear(1, 1)
replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1))
for step in replica.steps(10, 10):
    raise SystemExit(1)
"""


@pytest.mark.parametrize(
    ("script", "status", "text"),
    [(FINISHED, 0, "nothing was left to train"), ("print('trained')", 3, "have ended without joining the run")],
    ids=["a finished job", "a script without offbeat"],
)
def test_a_launch_without_a_step_says_why(processes: Processes, script: str, status: int, text: str) -> None:
    (processes.folder / "train.py").write_text(script)
    process = processes.offbeat("launch", "train.py")
    assert (processes.wait(process), text in " ".join(processes.output(process).split())) == (status, True)
