"""The script of the stored runs: python train.py SECONDS EPOCHS. A micro-batch takes so many seconds."""

import sys
import time
from pathlib import Path

import torch
from torch import nn

import offbeat as ob

pause, epochs = float(sys.argv[1]), int(sys.argv[2])
inputs = torch.sin(torch.arange(384 * 8.0) ** 2 % 101).view(384, 8)
data = torch.utils.data.TensorDataset(inputs, (inputs.sum(1) > 0).long())

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 4), nn.Tanh(), nn.Linear(4, 2))
optimizer = torch.optim.AdamW(model.parameters(), 0.005)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)

replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler)
replica.share_steps()
loader = torch.utils.data.DataLoader(data, batch_size=6, shuffle=True)
for _ in replica.epochs(epochs):
    for micro_batches in replica.shard(loader, accumulate=4):
        for x, y in micro_batches:
            (nn.functional.cross_entropy(model(x), y) / len(micro_batches)).backward()
            time.sleep(pause)
        replica.step()
        scheduler.step()
        if scheduler.last_epoch == 22:
            Path("halfway").touch()
replica.finish()
if replica.main:
    print(f"loss {nn.functional.cross_entropy(model(inputs), data.tensors[1]):.6f}")
