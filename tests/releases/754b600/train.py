"""The script of the stored runs: python train.py MODEL EPOCHS."""

import sys

import torch
from torch import nn

import offbeat as ob

kind, epochs = sys.argv[1], int(sys.argv[2])
dtype = torch.bfloat16 if kind == "bfloat16" else torch.float32
inputs = torch.sin(torch.arange(96 * 8.0) ** 2 % 101).view(96, 8)
data = torch.utils.data.TensorDataset(inputs.to(dtype), (inputs.sum(1) > 0).long())

torch.manual_seed(epochs)  # a resumed run starts with other weights, which those of the stored run must replace
if kind == "frozen":
    model = nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.BatchNorm1d(8), nn.Linear(8, 2))
    model.register_buffer("scale", 1 + torch.rand(2))
else:
    model = nn.Sequential(nn.Linear(8, 4), nn.Tanh(), nn.Linear(4, 2)).to(dtype)

replica = ob.Replica(model)
for _ in range(epochs):
    for x, y in replica.shard(torch.utils.data.DataLoader(data, batch_size=12)):
        nn.functional.cross_entropy(model(x) * getattr(model, "scale", 1), y).backward()
        replica.step()
