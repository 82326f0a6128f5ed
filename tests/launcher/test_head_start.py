"""What a launcher and its server do before the first worker is ready, so that the start does not wait for it."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from offbeat._base.last_words import PACKAGE
from offbeat.launcher import head_start
from offbeat.launcher.processes import Process
from tests.support.runs import is_alive, wait_until

SERVER = [sys.executable, "-m", "offbeat", "server"]
SPY = """
import json, os, sys

def note(what):
    with open(os.environ["NOTES"], "a") as file:
        file.write(json.dumps([sys.orig_argv[3], what]) + "\\n")

def audit(event, args):
    if event == "subprocess.Popen" and "server" in args[1]:
        note(f"starts a server {'after' if 'torch' in sys.modules else 'before'} torch")
    elif event == "import" and args[0] == "torch.distributed.tensor":
        frame = sys._getframe()
        while frame and frame.f_code.co_name != "handle":
            frame = frame.f_back
        if frame:
            note("imports while a worker waits")

if sys.orig_argv[1:3] == ["-m", "offbeat"]:
    sys.addaudithook(audit)
"""
TRAIN = """
import torch, offbeat as ob
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with ob.Replica(model, optimizer=optimizer) as replica:
    for x in replica.shard(torch.utils.data.DataLoader(torch.ones(4, 3))):
        model(x).sum().backward()
        replica.step()
"""


@pytest.fixture(autouse=True)
def _with_offbeat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), str(PACKAGE.parent)]))


def waiting_pid() -> int:
    return head_start._early[0][0].pid


def test_a_launch_starts_its_only_server_before_torch_and_no_worker_waits_for_its_imports(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SPY)
    (tmp_path / "train.py").write_text(TRAIN)
    command = [sys.executable, "-m", "offbeat", "launch", "--workers", "1", "--out", "run", "train.py"]
    variables = os.environ | {"NOTES": str(notes := tmp_path / "notes.txt")}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "run/model.pt").exists()
    assert list(map(json.loads, notes.read_text().splitlines())) == [["launch", "starts a server before torch"]]


def test_an_early_server_gets_its_flags_its_variables_and_its_log(tmp_path: Path) -> None:
    process = Process(tmp_path / "server.log")
    with head_start.early_server():
        pid = waiting_pid()
        process.start([*SERVER, "--out", "run"], os.environ | {"OFFBEAT_STOP_STATUS": "nonsense"}, structured=True)
    try:
        assert process.writer.pid == pid
        assert process.writer.wait(240) == 2
        assert "OFFBEAT_STOP_STATUS" in "".join(process.tail())
    finally:
        process.kill()
        process.close()


@pytest.mark.parametrize("command", [[*SERVER, "--import", "mine"], [sys.executable, "server.py"], None])
def test_an_early_server_that_is_not_needed_is_ended(command: list[str] | None, tmp_path: Path) -> None:
    with head_start.early_server():
        pid = waiting_pid()
        if command:
            assert head_start.take(command, os.environ, tmp_path / "log") is None
    assert not is_alive(pid)


def test_an_early_server_that_has_died_is_not_taken(tmp_path: Path) -> None:
    with head_start.early_server():
        head_start._early[0][0].kill()
        wait_until(lambda: not is_alive(waiting_pid()), "its end")
        assert head_start.take(SERVER, os.environ, tmp_path / "log") is None


def test_an_early_server_ends_if_its_launcher_has_gone_without_a_command() -> None:
    command = [sys.executable, "-m", "offbeat", *head_start.WAITING]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=240, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, b"", b"")
