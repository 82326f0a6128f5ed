"""The script of `benchmarks.automatic`: ``ours_automatic.py alone|worker SEED MINIBATCHES``, those of an epoch.

It writes when its training began and ended to a file with the ID of its process. Alone it also saves the model.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import offbeat as ob
from offbeat.tasks.data import folder
from offbeat.tasks.mnist import load

EPOCHS, BATCH = 5, 64


def network() -> nn.Module:
    """The net of PyTorch's MNIST example, with half its widths."""
    convolutions = nn.Conv2d(1, 16, 3), nn.ReLU(), nn.Conv2d(16, 32, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25)
    return nn.Sequential(
        *convolutions, nn.Flatten(), nn.Linear(4608, 64), nn.ReLU(), nn.Dropout(0.5), nn.Linear(64, 10)
    )


def normalised(pixels: Tensor) -> Tensor:
    return (pixels / 255 - 0.1307) / 0.3081


def main(is_alone: bool, seed: int, minibatches: int) -> None:
    torch.manual_seed(seed)
    data = TensorDataset(*load(folder()).train)
    loader = DataLoader(data, BATCH, sampler=RandomSampler(data, num_samples=minibatches * BATCH))
    model = network()
    optimizer = torch.optim.Adadelta(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.7)
    replica = None if is_alone else ob.Replica(model, optimizer=optimizer, scheduler=scheduler)
    began = time.perf_counter()
    for _ in range(EPOCHS):
        for x, y in loader if is_alone else replica.shard(loader):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(normalised(x)), y)
            loss.backward()
            optimizer.step() if is_alone else replica.step(loss)
        scheduler.step()
    if not is_alone:
        replica.finish()
    Path(f"{os.getpid()}.times").write_text(json.dumps([began, time.perf_counter()]))
    if is_alone:
        torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main(sys.argv[1] == "alone", int(sys.argv[2]), int(sys.argv[3]))
