"""What a worker asks of its device in a step with an exchange: counted at two small sizes, and scaled to a billion."""

import threading
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat.kernels import devices
from tests.support import fake_device
from tests.support.peer_runs import Run

DEVICE, M = fake_device.install(), ob.methods
pytestmark = [pytest.mark.sweep, pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)]
PIECES = len(devices.ranges(10**9))
BLOCK, PIECE, PERIOD = 256, 16, 2
CASES = {  # the method, whether the script has an optimizer, and the dtype
    "AllReduce": (M.AllReduce(), True, torch.float32),
    "DanaZero": (M.DanaZero(), False, torch.float32),
    "DiLoCo, own rule": (M.DiLoCo(period=PERIOD), False, torch.float32),
    "DiLoCo, own rule, bfloat16": (M.DiLoCo(period=PERIOD), False, torch.bfloat16),
    "SparseLoCo": (M.SparseLoCo(period=PERIOD, overtime=0, code=M.SparseBins(8, block=BLOCK)), True, torch.float32),
}
MORE = {
    "AllReduce, bfloat16": (M.AllReduce(), True, torch.bfloat16),
    "AllReduce, own rule": (M.AllReduce(), False, torch.float32),
    "DiLoCo": (M.DiLoCo(period=PERIOD), True, torch.float32),
    "DecoupledDiLoCo": (M.DecoupledDiLoCo(period=PERIOD, fragments=2, overtime=0), True, torch.float32),
    "SlowMo": (M.SlowMo(period=PERIOD), True, torch.float32),
    "SGP": (M.SGP(), True, torch.float32),
    "DPSGD": (M.DPSGD(), True, torch.float32),
    "ADPSGD": (M.ADPSGD(), True, torch.float32),
}


def steps(folder: Path, method: ob.Method, has_optimizer: bool, dtype: torch.dtype, pieces: int) -> list[Counter[str]]:
    """The launches and waits in the steps of one period. The other worker is on the CPU."""
    run, joined, counts = Run(folder, method, 2, None, timeout=60.0), threading.Barrier(2), []

    def work(worker: int) -> None:
        device = torch.device("cpu") if worker else DEVICE
        model = torch.nn.Sequential(*(torch.nn.Linear(BLOCK, pieces * PIECE // 2, bias=False) for _ in range(2)))
        model.to(device, dtype)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False) if has_optimizer else None
        replica = ob.Replica(model, method, optimizer=optimizer, rendezvous=replace(run.rendezvous, worker=worker))
        joined.wait()
        for _ in range(3 * PERIOD):
            for p in model.parameters():
                p.grad = torch.randn(p.shape).to(device, dtype)
            before = fake_device.asked.copy()
            replica.step()
            counts.extend([] if worker else [fake_device.asked - before])
        replica.leave()

    for worker in range(2):
        run.start_thread(work, worker)
    run.wait()
    return counts[PERIOD : 2 * PERIOD]


@pytest.mark.parametrize("name", [*CASES, *(pytest.param(name, marks=pytest.mark.matrix) for name in MORE)])
def test_waits_and_launches_follow_the_pieces(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", BLOCK)
    monkeypatch.setattr("offbeat.kernels.blocks.LARGE", BLOCK)
    monkeypatch.setattr("offbeat.core.compression.CHUNK", BLOCK)
    monkeypatch.setattr(devices, "PIECE", PIECE)
    few, many = (steps(tmp_path / str(pieces), *(CASES | MORE)[name], pieces) for pieces in (4, 12))
    waits, launches = (
        [small[kind] + (large[kind] - small[kind]) / 8 * (PIECES - 4) for small, large in zip(few, many, strict=True)]
        for kind in ("waits", "launches")
    )
    print(f"{name}: waits {waits}, launches {launches}")
    assert sum(waits) <= 300 if name == "SparseLoCo" else max(waits) <= 300  # its exchange takes two steps
    assert max(launches) <= (80 if name == "SparseLoCo" else 15) * PIECES
    if name.startswith("DiLoCo, own rule"):
        assert waits[0] <= 2
