"""No command writes a value of a script's arguments where other people can read it."""

import signal
import sys

import pytest

from tests.support.runs import Processes, wait_until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it reads the modes of files")
SECRET = "hf_NotARealToken"
SCRIPT = """
import sys, torch, offbeat as ob
if "--print" in sys.argv:
    print(sys.argv)
model = torch.nn.Linear(4, 1)
replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.01))
for step in replica.steps(10**6 if "--long" in sys.argv else 20):
    (loss := model(torch.randn(8, 4)).square().mean()).backward()
    replica.step(loss)
"""


def leaks(processes: Processes) -> list[str]:
    files = (path for path in processes.folder.rglob("*") if path.is_file() and path.stat().st_mode & 0o044)
    return [path.name for path in files if SECRET.encode() in path.read_bytes()]


def test_a_run_that_is_stopped(processes: Processes) -> None:
    """Its output goes to a file, and has the commands to join it and to resume it."""
    (processes.folder / "train.py").write_text(SCRIPT)
    flags = "--invite", "--advertise", "127.0.0.1", "--show-worker", "none", "--track", "csv", "--out", "run"
    host = processes.offbeat("launch", *flags, "train.py", "--long", "--print", "--key", SECRET)
    trace = processes.folder / "run/trace.jsonl"
    wait_until(lambda: trace.exists() and '"step"' in trace.read_text(), "a gradient")
    host.send_signal(signal.SIGINT)
    assert processes.wait(host) == 130
    assert processes.output(host).count("train.py --long --print --key ...") == 2
    assert SECRET in (processes.folder / "run/logs/worker-0.log").read_text()
    assert leaks(processes) == []


def test_simulations_and_comparisons_still_tell_values_apart(processes: Processes) -> None:
    (processes.folder / "train.py").write_text(SCRIPT)

    def run(command: str, key: str) -> tuple[int, str]:
        process = processes.offbeat(*command.split(), "--workers", "2", "--out", command[0], "train.py", "--key", key)
        return processes.wait(process), processes.output(process)

    for command in "simulate --track csv", "compare --methods local-sgd":
        assert run(command, SECRET)[0] == 0
        assert leaks(processes) == []
        assert run(command, "another")[0] == 2
    assert "2 of 2 runs are kept" in run("compare --methods local-sgd", SECRET)[1]
