"""Runs that ``mpirun`` starts, with Open MPI and MPICH."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import offbeat as ob
from tests.system.clusters.namespaces import Machines, missing

LAUNCHERS = {
    "mpirun.openmpi": ["--allow-run-as-root", "--oversubscribe"],
    "mpirun.mpich": [],
}
TRAIN = """
import torch
from torch import nn
import offbeat as ob
torch.set_num_threads(1)
torch.manual_seed(0)
data = list(torch.randn(90, 4, 5))
model = nn.Linear(5, 1)
replica = ob.Replica(model, ob.methods.SGP(ob.SGD(0.02)))
for x in replica.shard(data):
    (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
    replica.step()
print(f"worker {replica.id} of {replica.workers}", flush=True)
"""


@pytest.fixture(autouse=True)
def _working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    Path("train.py").write_text(TRAIN)


@pytest.mark.parametrize("program", LAUNCHERS)
def test_processes_on_one_machine_form_a_run(program: str) -> None:
    """Without any settings."""
    if reason := missing(program):
        pytest.skip(reason)
    command = [program, *LAUNCHERS[program], "-n", "3", sys.executable, "train.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr
    assert sorted(re.findall(r"worker \d of 3", done.stdout)) == [f"worker {i} of 3" for i in range(3)]
    assert len(ob.Trace.read(Path("runs/job/trace.jsonl"))) == 90


def test_processes_on_several_machines_need_an_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without ``MASTER_ADDR`` the run is refused, because each machine would train a model of its own."""
    if reason := missing("mpirun.openmpi"):
        pytest.skip(reason)
    machines = Machines(tmp_path, "n1", "n2")
    first, second = (machines.address(name) for name in machines.names)

    def on(name: str) -> str:
        """A command prefix that enters the network of a machine, but keeps access to all processes.

        So mpirun can use it in place of ssh to reach the other machine.
        """
        return f"nsenter -t {machines.inits[name]} --net --uts --wd={os.getcwd()}"

    def run(*options: str) -> subprocess.CompletedProcess[str]:
        hosts = ["--host", f"{first},{second}", "--mca", "plm_rsh_agent", str(shell), "-n", "2", *options]
        command = [
            *on("n1").split(),
            "mpirun.openmpi",
            *LAUNCHERS["mpirun.openmpi"],
            *hosts,
            sys.executable,
            "train.py",
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=180)

    try:
        shell = tmp_path / "shell"
        shell.write_text(f'#!/bin/bash\nshift\nexec {on("n2")} bash -c "$*"\n')
        shell.chmod(0o755)
        refused = run()
        assert "mpirun -x MASTER_ADDR=HOST" in refused.stderr, refused.stdout + refused.stderr
        done = run("-x", f"MASTER_ADDR={first}")  # the nodes share the user's home, and so the token
        assert done.returncode == 0, done.stdout + done.stderr
        assert done.stdout.count("of 2") == 2
    finally:
        machines.remove()
