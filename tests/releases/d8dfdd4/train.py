"""The script of the stored runs: python train.py EPOCHS."""

import sys
from pathlib import Path

import torch
from torch import nn

import offbeat as ob

epochs = int(sys.argv[1])
inputs = torch.sin(torch.arange(96 * 8.0) ** 2 % 101).view(96, 8)
data = torch.utils.data.TensorDataset(inputs, (inputs.sum(1) > 0).long())

# A resumed run starts with other weights, which those of the stored run must replace.
torch.manual_seed(any(Path("run").glob("snapshots/*")))
model = nn.Sequential(nn.Linear(8, 4), nn.Tanh(), nn.Linear(4, 2))

replica = ob.Replica(model)
for _ in range(epochs):
    for x, y in replica.shard(torch.utils.data.DataLoader(data, batch_size=12)):
        nn.functional.cross_entropy(model(x), y).backward()
        replica.step()
