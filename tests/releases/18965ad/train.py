"""The script of the stored runs: python train.py SECONDS EPOCHS. A step takes so many seconds, at worker 1 four times."""

import sys
import time

import torch
from torch import nn

import offbeat as ob

pause, epochs = float(sys.argv[1]), int(sys.argv[2])
inputs = torch.sin(torch.arange(384 * 8.0) ** 2 % 101).view(384, 8)
data = torch.utils.data.TensorDataset(inputs, (inputs.sum(1) > 0).long())

torch.manual_seed(epochs)  # a resumed run starts with other weights, which those of the stored run must replace
model = nn.Sequential(nn.Linear(8, 4), nn.Tanh(), nn.Linear(4, 2))

replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.02, momentum=0.5))
for _ in range(epochs):
    for x, y in replica.shard(torch.utils.data.DataLoader(data, batch_size=12)):
        nn.functional.cross_entropy(model(x), y).backward()
        time.sleep(pause * (1 + 3 * replica.id))
        replica.step()
