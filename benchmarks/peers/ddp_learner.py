"""torch's DistributedDataParallel over slow links. It averages gradients in each step."""

import torch
import torch.distributed as dist
from learner import net, train
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = DistributedDataParallel(net(), gradient_as_bucket_view=True)
optimizer = torch.optim.AdamW(model.parameters())


def step() -> None:
    optimizer.step()
    optimizer.zero_grad()


train(model, step, dist.get_rank())
