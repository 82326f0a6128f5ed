"""SlowMo takes the steps of its authors' implementation in FairScale, which runs here in two processes on the CPU."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

import offbeat as ob
from tests import ROOT
from tests.methods.fairscale_worker import BETA, CASES, LR, PERIOD, SLOW_LR, STEPS, WORKERS, Case, problem

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it names the loopback interface of Linux")


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, torch.Tensor]:
    """FairScale's final parameters in each case."""
    folder: Path = tmp_path_factory.mktemp("fairscale")
    command = [sys.executable, "-m", "tests.methods.fairscale_worker", str(folder)]
    processes = [subprocess.Popen([*command, str(rank)], cwd=ROOT) for rank in range(WORKERS)]
    try:
        assert [process.wait(300) for process in processes] == [0] * WORKERS
    finally:
        for process in processes:
            process.kill()
            process.wait()
    return torch.load(folder / "parameters.pt")


def apart(case: Case, theirs: torch.Tensor, beta: float = BETA) -> float:
    """The distance between our final parameters and ``theirs``, relative to how far those have moved."""
    lr = LR * ob.MultiStep((case.drop,))
    rule = ob.Adam(lr) if case.is_adam else ob.SGD(lr, momentum=0.9, nesterov=True)
    method = ob.SlowMo(ob.Local(rule), period=PERIOD, alpha=SLOW_LR, beta=beta, buffering=case.buffering)
    ours = ob.simulate(method, problem(), ob.Cluster(WORKERS), gradients=WORKERS * STEPS).x
    return float((ours - theirs).norm() / (theirs - problem().x0()).norm())


@pytest.mark.parametrize("name", ["Nesterov", "Nesterov with a reset", "Adam", "a drop between periods"])
def test_slowmo_equals_fairscale(name: str, theirs: dict[str, torch.Tensor]) -> None:
    assert apart(CASES[name], theirs[name]) < 1e-5  # FairScale accepts only float32
    assert apart(CASES[name], theirs[name], beta=BETA - 0.1) > 1e-2


@pytest.mark.parametrize("name", ["a drop within a period", "its own start"])
def test_the_two_documented_differences_exist(name: str, theirs: dict[str, torch.Tensor]) -> None:
    assert apart(CASES[name], theirs[name]) > 1e-3
