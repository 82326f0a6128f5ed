"""Workers on machines with slow connections. One worker is slow, and another is lost and restarted."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import offbeat as ob
from tests.support.runs import wait_until
from tests.system.clusters.namespaces import Machines, missing

TRAIN = """
import sys, time, torch
import offbeat as ob
torch.set_num_threads(1)
torch.manual_seed(0)
data = list(torch.randn(200, 8, 64))
model = torch.nn.Sequential(torch.nn.Linear(64, 470), torch.nn.ReLU(), torch.nn.Linear(470, 470))
method = ob.methods.DecoupledDiLoCo()
replica = ob.Replica(model, method, optimizer=torch.optim.AdamW(model.parameters()))
for _ in replica.epochs(3):
    for x in replica.shard(data):
        (model(x)[:, :64] - x).square().mean().backward()
        time.sleep(float(sys.argv[1]))
        replica.step()
"""


@pytest.mark.skipif(bool(missing("tc")), reason=missing("tc") or "nothing is missing")
def test_slow_connections_and_workers_do_not_delay_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The model has a quarter of a million parameters, the connections 20 Mbit/s. Each minibatch is used once."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("OFFBEAT_TOKEN", "a secret of the learners")
    Path("train.py").write_text(TRAIN)
    offbeat = [sys.executable, "-m", "offbeat"]
    machines = Machines(tmp_path, "server", "slow", "fast", "lost", "other")
    try:
        machines.limit("20mbit")
        options = [
            "--host",
            "0.0.0.0",
            "--address-file",
            "where",
            "--workers",
            "4",
            "--idle-timeout",
            "5",
            "--out",
            "run",
        ]
        server = machines.start("server", *offbeat, "server", *options, "--advertise", machines.address("server"))

        def start_worker(name: str) -> subprocess.Popen[str]:
            pause = "0.4" if name == "slow" else "0.1"
            number = str(machines.names.index(name) - 1)
            return machines.start(
                name, sys.executable, "train.py", pause, OFFBEAT_SERVER="file:where", OFFBEAT_WORKER=number
            )

        workers = [start_worker(name) for name in ("slow", "fast", "lost", "other")]
        trace = Path("run/trace.jsonl")
        wait_until(lambda: trace.exists() and trace.read_text().count('"worker": 2') > 20, "20 steps of worker 2")
        machines.crash("lost")
        machines.boot("lost")
        workers[2] = start_worker("lost")
        for process in (*workers, server):
            output, _ = process.communicate(timeout=240)
            assert process.returncode == 0, output
    finally:
        machines.remove()
    run = ob.Trace.read(trace)
    assert len(run) == 600
    assert sorted(Counter(run.column("worker").tolist()).values())[0] < 100
    assert [incident.worker for incident in run.incidents if incident.what == "crashed"] == [2]
