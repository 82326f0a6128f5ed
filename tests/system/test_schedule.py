"""The schedule of a launched script runs once, and a cut at worker 0 reaches all processes."""

import json
from pathlib import Path

import pytest

from tests.support.runs import Processes

SCRIPT = """
import json, pathlib, sys, time, torch
import offbeat as ob

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
replica = ob.Replica(model, ob.methods.LocalSGD(period=2), optimizer=optimizer, scheduler=scheduler)
pathlib.Path(sys.argv[1], f"joined-{replica.id}").touch()
while len(list(pathlib.Path(sys.argv[1]).glob("joined-*"))) < 2:
    time.sleep(0.01)
for epoch in replica.epochs(6):
    for _ in replica.steps(40):
        model(torch.ones(1)).square().sum().backward()
        replica.step()
        scheduler.step()
    if replica.main and epoch < 2:
        plateau.step(1.0)
end = [scheduler.last_epoch, optimizer.param_groups[0]["lr"]]
pathlib.Path(sys.argv[1], f"end-{replica.id}.json").write_text(json.dumps(end))
"""


def test_two_processes_share_one_schedule_and_one_cut(processes: Processes, tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(SCRIPT)
    launch = processes.offbeat("launch", "--workers", "2", "--out", str(tmp_path / "run"), str(script), str(tmp_path))
    assert processes.wait(launch) == 0, processes.output(launch)
    ends = [json.loads((tmp_path / f"end-{worker}.json").read_text()) for worker in range(2)]
    assert max(steps for steps, _ in ends) == 240
    for steps, rate in ends:
        assert rate == pytest.approx(0.01 * 0.5 * 0.99**steps)
