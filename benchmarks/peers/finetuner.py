"""A learner of `internet`: it trains all weights of a pretrained model. Its argument is a `Job` as JSON.

It prints the times of each step. Alone it saves the model at the end.
"""

import json
import sys
import time
from typing import NamedTuple

import torch
from torch import nn

import offbeat as ob

BATCH, LR, WARM_UP = 2, 1e-4, 0.1


class Job(NamedTuple):
    model: str  # a folder
    tokens: str  # a file with the pieces of the text
    minibatches: int  # of all learners
    is_alone: bool = False  # whether it is a plain loop
    slowdown: float = 1.0  # it sleeps so that a step takes this many times as long


def load(folder: str) -> nn.Module:
    """The model, in the mode of evaluation: it has no dropout."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def main(job: Job) -> None:
    torch.manual_seed(0)
    model, count = load(job.model), job.minibatches
    loader = torch.utils.data.DataLoader(torch.load(job.tokens)[: count * BATCH], BATCH, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), LR, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(1.0, (k + 1) / (WARM_UP * count), (count - k) / ((1 - WARM_UP) * count))
    )
    x = loader.dataset[:BATCH]
    model(x, labels=x).loss.backward()  # the first gradient of a process is slow
    model.zero_grad()
    moments = [0.0, 0.0]  # of the optimizer's last step, which a replica calls
    optimizer.register_step_pre_hook(lambda *_: moments.__setitem__(0, time.perf_counter()))
    optimizer.register_step_post_hook(lambda *_: moments.__setitem__(1, time.perf_counter()))

    replica = None if job.is_alone else ob.Replica(model, optimizer=optimizer, scheduler=scheduler)
    for x in loader if job.is_alone else replica.shard(loader):
        began = time.perf_counter()
        loss = model(x, labels=x).loss
        loss.backward()
        time.sleep((job.slowdown - 1) * (time.perf_counter() - began + moments[1] - moments[0]))
        gradient = time.perf_counter() - began
        optimizer.step() if job.is_alone else replica.step(loss)
        optimizer.zero_grad()
        scheduler.step()
        print(began, time.perf_counter(), gradient + moments[1] - moments[0], flush=True)
    if job.is_alone:
        torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main(Job(*json.loads(sys.argv[1])))
