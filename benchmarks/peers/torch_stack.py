"""torch alone trains the stack: ``plain``, ``ddp``, ``post-local``, or ``gradients`` without an optimizer's state."""

import os
import sys

import torch
import torch.distributed as dist
from stack import LR, PERIOD, adamw, model, train
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

kind, net = sys.argv[1], model()
optimizer = torch.optim.SGD(net.parameters(), LR) if kind == "gradients" else adamw(net)
if kind in ("ddp", "post-local"):
    dist.init_process_group("gloo")
    if kind == "ddp":
        net = DistributedDataParallel(net, gradient_as_bucket_view=True)
    else:
        optimizer = PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(PERIOD, warmup_steps=PERIOD - 1))
train(net, optimizer)
if dist.is_initialized():
    dist.barrier()
    os._exit(0)  # on a busy machine, a process with DistributedDataParallel may hang when its group is destroyed
