"""One script with two workers, on Ray and by offbeat's own launcher: gradients per second, and time to the first one.

Both take turns on this machine. Ray's services run during both, and its start is not counted.
"""

from __future__ import annotations

import importlib.util
import math
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import offbeat as ob

from .measure import Row, over

REPEATS, STEPS = 5, 8000
ENGINES = {"ray": "on Ray", "here": "offbeat launch"}
SCRIPT = f"""
import time, torch
from pathlib import Path
import offbeat as ob
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
x, y = torch.rand(32, 64), torch.randint(10, (32,))
replica = ob.Replica(model, ob.methods.DanaZero(0.01))
for k in replica.steps({STEPS}):
    torch.nn.functional.cross_entropy(model(x), y).backward()
    replica.step()
    if k == 0:
        Path("first").write_text(str(time.time()))
"""


def run() -> list[Row]:
    if importlib.util.find_spec("ray") is None:
        return [Row("on Ray", "gradients/s", (math.nan,), note="Ray is not installed")]
    import ray

    with ray.init(address="local", num_cpus=3, include_dashboard=False) as cluster:
        turns = [[launched(on, cluster.address_info["address"]) for on in ENGINES] for _ in range(REPEATS)]
    rates, starts = (
        [
            Row(name, unit, tuple(turn[e][k] for turn in turns), group, less=k == 1)
            for e, name in enumerate(ENGINES.values())
        ]
        for k, (unit, group) in enumerate([("gradients/s", "speed"), ("s", "from the command to the first gradient")])
    )
    return [*rates, over(*rates, "on Ray / offbeat launch", "speed", aim=0.95), *starts]


def launched(on: str, address: str) -> tuple[float, float]:
    """Gradients per second in the second half of one run, and seconds until its first gradient."""
    with tempfile.TemporaryDirectory() as name:
        folder, began = Path(name), time.time()
        (folder / "train.py").write_text(SCRIPT)
        command = [sys.executable, "-m", "offbeat", "launch", "--on", on, "--out", "run", "train.py"]
        variables = {**os.environ, "RAY_ADDRESS": address}
        subprocess.run(command, cwd=folder, env=variables, check=True, capture_output=True, timeout=600)
        seconds = ob.Trace.read(folder / "run/trace.jsonl").column("seconds")[STEPS // 2 :]
        return (len(seconds) - 1) / float(seconds[-1] - seconds[0]), float((folder / "first").read_text()) - began
