"""DistributedDataParallel for `benchmarks.straggler`: ``ddp_straggler.py SEED STEPS SECONDS``, those of a gradient.

Each rank writes the seconds of its steps and its final accuracy to a file with its number.
"""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import offbeat as ob

LR, MOMENTUM, WARM_UP = 0.02, 0.9, 0.05


def main(seed: int, steps: int, seconds: float) -> None:
    dist.init_process_group("gloo")
    # The model must be freed before the group. Otherwise its destructor holds the GIL while it waits for gloo's
    # threads, and these may need the GIL to free their last operation.
    train(ob.tasks.Digits(seed=seed), dist.get_rank(), steps, seconds)
    dist.barrier()
    dist.destroy_process_group()


def train(task: ob.tasks.Digits, rank: int, steps: int, seconds: float) -> None:
    """Take the steps of one rank.

    It sleeps before the backward pass, because that waits for the other processes. The backward pass takes about twice
    as long as the forward pass, so three times the time of the forward pass is part of ``seconds``.
    """
    problem = task.problem
    module = problem.model()
    vector_to_parameters(problem.x0(), module.parameters())
    net = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(net.parameters(), lr=LR, momentum=MOMENTUM, nesterov=True)
    rise = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: min(1.0, (k + 1) / max(1, round(WARM_UP * steps))))
    dist.barrier()
    began = time.perf_counter()
    for step in range(steps):
        start = time.perf_counter()
        inputs, targets = problem.minibatch(rank, step)
        optimizer.zero_grad()
        loss = problem.loss(net(inputs), targets)
        time.sleep(max(0.0, seconds - 3 * (time.perf_counter() - start)))
        loss.backward()
        optimizer.step()
        rise.step()
    took = time.perf_counter() - began
    accuracy = task.evaluate(parameters_to_vector(module.parameters()).detach())["accuracy"]
    Path(f"{rank}.json").write_text(json.dumps([took, accuracy]))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
