"""A worker that names no method, for `benchmarks.automatic`: ``ours_automatic.py SECONDS``, the time of a step."""

import sys
import time

import torch
from torch import nn

import offbeat as ob
from offbeat.tasks.digits import load

images, labels = load().train
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(images.float(), labels), 16, shuffle=True)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
replica = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), lr=3e-4))
for _ in replica.epochs(1000):
    for x, y in replica.shard(loader):
        end = time.monotonic() + float(sys.argv[1])
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        time.sleep(max(0.0, end - time.monotonic()))
        replica.step(loss)
