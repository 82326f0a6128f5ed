"""torchft's DiLoCo trains the stack."""

import os

import torch
from stack import PERIOD, adamw, model, train
from torchft.local_sgd import DiLoCo
from torchft_manager import manager_of

net = model()
inner, manager = adamw(net), manager_of(net, patience=120)
outer = torch.optim.SGD(net.parameters(), lr=0.4, momentum=0.6, nesterov=True)
with DiLoCo(manager, [net], inner, outer, sync_every=PERIOD, pin_memory=False):
    train(net, inner)
manager.shutdown(wait=False)
os._exit(0)  # torchft's threads would keep the process alive
