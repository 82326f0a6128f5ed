"""The job of `benchmarks.cuts`: a loop without accumulation, in which a net with batch norm learns CIFAR-10."""

import argparse
import json
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import offbeat as ob
from offbeat.tasks import cifar
from offbeat.tasks.data import folder

RATE = 0.05


def block(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "batch", "epochs", "seed":
        parser.add_argument(name, type=int)
    parser.add_argument("result", type=Path)
    args = parser.parse_args()

    torch.manual_seed(args.seed)
    data = cifar.load10(folder())
    train, test = (TensorDataset(x / 64 - 2, y) for x, y in (data.train, data.test))
    model = nn.Sequential(block(3, 16), block(16, 32), block(32, 64), nn.Flatten(), nn.Linear(1024, 10))
    optimizer = torch.optim.SGD(model.parameters(), RATE, momentum=0.9, weight_decay=5e-4)
    loader = DataLoader(train, args.batch, shuffle=True)
    steps = args.epochs * len(loader)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, RATE, steps, pct_start=0.15, cycle_momentum=False)
    replica = ob.Replica(model, optimizer=optimizer, scheduler=schedule)
    replica.share_steps()
    for _ in replica.epochs(args.epochs):
        for step in replica.shard(loader, accumulate=1):
            optimizer.zero_grad()
            for x, y in step:
                cross_entropy(model(x), y).backward()
            replica.step()
            schedule.step()
    replica.finish()
    if replica.main:
        model.eval()
        with torch.no_grad():
            right = sum(int((model(x).argmax(1) == y).sum()) for x, y in DataLoader(test, 250))
        args.result.write_text(json.dumps({"accuracy": 100 * right / len(test)}), "utf-8")


if __name__ == "__main__":
    main()
