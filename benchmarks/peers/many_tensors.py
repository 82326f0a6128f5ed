"""offbeat: a worker with 200 small tensors and a large one, whose optimizer does nothing. It writes the seconds of its steps."""

import json
import time
from pathlib import Path

import torch

import offbeat as ob


class Idle(torch.optim.SGD):
    def step(self, closure: None = None) -> None:
        pass


torch.set_num_threads(1)
model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(100)), torch.nn.Linear(1100, 1000, bias=False))
gradients = [(p, torch.randn_like(p)) for p in model[:-1].parameters()]
replica, loss, times = ob.Replica(model, optimizer=Idle(model.parameters(), lr=1e-3)), torch.tensor(1.0), []
began = time.perf_counter()
for _ in replica.steps(1500):
    times.append(time.perf_counter() - began)
    for p, gradient in gradients:
        p.grad = gradient
    began = time.perf_counter()
    replica.step(loss)
Path("times.json").write_text(json.dumps(times))
