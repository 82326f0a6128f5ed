"""The script of the benchmark `commands`: a few steps of a stack of linear layers. It does not import offbeat.

The time of each gradient is appended to a file in the folder ``BENCH_NOTES``, if that is set.
"""

import os
import time
from pathlib import Path

import torch
from stack import adamw, model, parameters, shape

STEPS, ACCUMULATE, BATCH = 8, 4, 4
NOTES = os.environ.get("BENCH_NOTES", "")
net = model()
optimizer = adamw(net)
rows = torch.randn(64, shape(parameters())[1])


def loader(steps: int = STEPS) -> torch.utils.data.DataLoader:
    return torch.utils.data.DataLoader(range(BATCH * ACCUMULATE * steps), batch_size=BATCH)


def backward(indices: torch.Tensor, worker: str = "main") -> None:
    x = rows[indices % len(rows)]
    ((net(x) - x).square().mean() / ACCUMULATE).backward()
    if NOTES:
        with Path(NOTES, worker).open("a") as file:
            print(time.time(), file=file)


if __name__ == "__main__":
    for k, indices in enumerate(loader(), 1):
        backward(indices)
        if k % ACCUMULATE == 0:
            optimizer.step()
            optimizer.zero_grad()
