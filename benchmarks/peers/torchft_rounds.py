"""torchft's LocalSGD and DiLoCo. Each worker is a replica group of one; a lighthouse decides which groups take part."""

import importlib.metadata
import os

import torch
from torchft.local_sgd import DiLoCo, LocalSGD
from torchft_manager import manager_of
from work import PERIOD, batches, loss, mode, model, optimizer, timed

kind, rank = mode(), int(os.environ["RANK"])
net, batch = model(), batches(rank)
sgd = optimizer(net)
manager = manager_of(net, patience=20)
outer = torch.optim.SGD(net.parameters(), lr=0.7, momentum=0.9, nesterov=True)


def step() -> None:
    sgd.zero_grad()
    loss(net, batch()).backward()
    sgd.step()


rounds = {
    "LocalSGD": lambda: LocalSGD(manager, net, sgd, sync_every=PERIOD),
    "DiLoCo": lambda: DiLoCo(manager, [net], sgd, outer, sync_every=PERIOD, pin_memory=False),
}
with rounds[kind]():
    timed(step, rank, importlib.metadata.version("torchft-nightly"))
manager.shutdown(wait=False)
os._exit(0)  # torchft's threads would keep the process alive
