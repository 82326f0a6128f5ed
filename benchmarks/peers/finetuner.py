"""A learner of `internet`: it trains all weights of a pretrained model. Its argument is a `Job` as JSON.

It prints a line when it is ready, waits for the file ``go``, and then prints the times of each step. Learner 0 saves the
models that are to be evaluated, each under the number of its step.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

import offbeat as ob

BATCH, LR = 2, 1e-4
ALONE, DDP = "alone", "ddp"


class Job(NamedTuple):
    system: str  # `ALONE`, `DDP`, or "": the method of the run that it joins
    model: str  # a folder
    tokens: str  # a file with the pieces of the text
    steps: int = 0  # 0: until it is killed
    every: int = 0  # steps between two saved models; 0: after each round of the server, if there is one
    slowdown: float = 1.0  # it sleeps so that a step takes so many times as long


def load(folder: str) -> nn.Module:
    """The model, in the mode of evaluation: it has no dropout."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def main(job: Job) -> None:
    torch.manual_seed(0)
    model = trained = load(job.model)
    loader = torch.utils.data.DataLoader(torch.load(job.tokens), BATCH, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), LR, fused=True)
    x = loader.dataset[:BATCH]
    model(x, labels=x).loss.backward()  # the first gradient of a process is slow
    model.zero_grad()
    moments = [0.0, 0.0]  # of the optimizer's last step, which a replica calls
    optimizer.register_step_pre_hook(lambda *_: moments.__setitem__(0, time.monotonic()))
    optimizer.register_step_post_hook(lambda *_: moments.__setitem__(1, time.monotonic()))

    rank, stepper = 0, optimizer
    batches: Iterable[Tensor] = loader
    rounds: Callable[[], int] = int
    if job.system == DDP:
        torch.distributed.init_process_group("gloo")
        rank, count = torch.distributed.get_rank(), torch.distributed.get_world_size()
        trained = nn.parallel.DistributedDataParallel(model, init_sync=False, broadcast_buffers=False)
        batches = itertools.islice(loader, rank, None, count)
    elif job.system != ALONE:
        stepper = replica = ob.Replica(model, optimizer=optimizer)
        rank, batches = replica.id, replica.shard(loader)
        if isinstance(method := replica.worker.terms.method, ob.SparseLoCo):
            rounds = lambda: method.held(replica.worker.node.state)[0]  # noqa: E731

    print(flush=True)
    while not Path("go").exists():
        time.sleep(0.01)
    for step, x in enumerate(itertools.islice(batches, job.steps or None), 1):
        began, before = time.monotonic(), rounds()
        trained(x, labels=x).loss.backward()
        gradient = time.monotonic() - began
        time.sleep((job.slowdown - 1) * (gradient + moments[1] - moments[0]))
        gradient = time.monotonic() - began
        stepper.step()
        stepper.zero_grad()
        end = time.monotonic()
        if not rank and (not step % job.every if job.every else rounds() > before):
            torch.save(model.state_dict(), f"{step}.part")
            os.rename(f"{step}.part", f"{step}.pt")
        print(end, gradient + moments[1] - moments[0], time.monotonic() - end, flush=True)
    signal.pause()  # the benchmark ends all processes together


if __name__ == "__main__":
    main(Job(*json.loads(sys.argv[1])))
