"""Real runs, as on Linux, so on macOS and Windows. Nothing here needs a fork or a signal."""

import sys
import urllib.request
from pathlib import Path

import psutil
import pytest
import torch

import offbeat as ob
from offbeat.cli.command import INTERRUPTED
from offbeat.storage import snapshot
from tests.support.gate import Gate
from tests.support.runs import is_alive, wait_until
from tests.support.terminals import Terminal

pytestmark = pytest.mark.portable

MINIBATCHES = 60
SCRIPT = f"""
import os, sys
import torch
from gate import Gate
from torch.utils.data import DataLoader
import offbeat as ob

if __name__ == "__main__":
    model = torch.nn.Embedding({MINIBATCHES}, int(sys.argv[1]))  # minibatch i moves row i alone
    torch.nn.init.zeros_(model.weight)
    replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 1.0))
    print("worker", replica.id, "is process", os.getpid(), "\\u2603")
    for rows in replica.shard(DataLoader(range({MINIBATCHES}), num_workers=int(sys.argv[2]))):
        Gate().wait(replica.id, replica.passes.guard.terminating)
        (-model(rows).sum()).backward()
        replica.step()
"""
LAUNCH = [sys.executable, "-m", "offbeat", "launch"]


@pytest.fixture
def gate(tmp_path: Path) -> Gate:
    (tmp_path / "train.py").write_text(SCRIPT)
    (gate := Gate(str(tmp_path))).install()
    return gate


def moved_rows(folder: Path) -> int:
    return int((torch.load(folder / "runs/launch/model.pt")["weight"].mean(1) > 0.1).sum())


def test_ctrl_c_saves_every_step_and_the_run_resumes(gate: Gate, tmp_path: Path) -> None:
    """The model is large enough for the compiled kernels. On a busy machine, Python can take 10 s to exit."""
    variables = {"OFFBEAT_GRACE": "60", "OFFBEAT_USE_ALL": "1"}  # a worker that stood by would not take its five steps
    with Terminal([*LAUNCH, "--page", "0", "train.py", "20000", "0"], tmp_path, **variables) as terminal:
        with urllib.request.urlopen(terminal.wait_for(r"the page is at (\S+)\s")[1], timeout=120) as page:
            assert b"offbeat" in page.read()
        terminal.wait_for(r"worker 0 is process")
        gate.allow(5, range(2))
        wait_until(lambda: gate.passed() == 10, "five steps of each worker", 300)
        with Terminal([*LAUNCH, "--resume", "train.py", "20000", "0"], tmp_path) as second:
            second.wait_for(r"is in use by another offbeat launch, process \d+")
            second.process.wait(120)  # to kill it would go by process numbers, which Windows soon gives to others
        terminal.press_ctrl_c()
        assert "it is killed" not in terminal.wait(INTERRUPTED)
    assert 10 <= moved_rows(tmp_path) == gate.passed() == len(ob.Trace.read(tmp_path / "runs/launch/trace.jsonl"))
    assert "\u2603" in (tmp_path / "runs/launch/logs/worker-0.log").read_text("utf-8")
    gate.open()
    with Terminal([*LAUNCH, "--resume", "train.py", "20000", "0"], tmp_path) as terminal:
        terminal.wait()
    assert moved_rows(tmp_path) == gate.passed() == MINIBATCHES


def test_a_killed_worker_returns_and_a_killed_launcher_leaves_only_a_checkpoint(gate: Gate, tmp_path: Path) -> None:
    """The worker's loader has a process of its own."""
    with Terminal([*LAUNCH, "--workers", "1", "train.py", "4", "1"], tmp_path) as terminal:
        psutil.Process(int(terminal.wait_for(r"is process (\d+) ")[1])).kill()
        terminal.wait_for(r"(?s)starting it again.*is process \d+ ")
        gate.allow(5, [0])
        wait_until(lambda: gate.passed() == 5, "five steps", 300)
        family = psutil.Process(terminal.process.pid).children(recursive=True)
        assert len(family) >= 3
        psutil.Process(int((tmp_path / "runs/launch/.launch.pid").read_text())).kill()
        wait_until(lambda: not any(is_alive(process.pid) for process in family), "the end of all processes")
    assert 5 <= moved_rows(tmp_path) == gate.passed()
    assert snapshot.list_snapshots(tmp_path / "runs/launch/snapshots")
