"""A training loop with the size of a real model and the pace of a GPU, for `benchmarks.pace`.

It trains with offbeat, or with ``--period`` as a plain loop that averages by torch's post-local SGD. The environment has
the machine's ``PACE_RANK``, and ``PACE_SPINS`` if its steps keep the interpreter busy instead of sleeping.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
from torch import nn

TENSORS, SHIFTS = 48, 4096
Loop = tuple[Iterable[int], Callable[[], object]]
"""The minibatches of a machine, and the function that takes its step."""


def with_offbeat(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> Loop:
    import offbeat as ob

    replica = ob.Replica(model, optimizer=optimizer, watchdog=False)
    return replica.steps(steps), replica.step


def with_torch(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int, period: int) -> Loop:
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

    torch.distributed.init_process_group("gloo")
    averager = PeriodicModelAverager(period, warmup_steps=period - 1)

    def step() -> None:
        optimizer.step()
        for p in model.parameters():  # the averager passes over tensors without a gradient
            p.grad = p.detach()
        averager.average_parameters(model.parameters())
        optimizer.zero_grad()

    return range(steps), step


def spin(seconds: float) -> None:
    """Run Python code for so many seconds of this thread. It takes longer if other threads hold the interpreter."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        for _ in range(1000):
            pass


def main() -> None:
    parser = argparse.ArgumentParser()
    for name, kind in {"parameters": int, "seconds": float, "steps": int, "machines": int, "folder": Path}.items():
        parser.add_argument(name, type=kind)
    parser.add_argument("--period", type=int)
    args, rank = parser.parse_args(), int(os.environ["PACE_RANK"])
    card = spin if os.environ.get("PACE_SPINS") else time.sleep

    torch.manual_seed(0)
    size = args.parameters // TENSORS
    model = nn.ParameterList(torch.randn(size) for _ in range(TENSORS))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    noise = torch.randn(size + SHIFTS, generator=torch.Generator().manual_seed(1 + rank))
    if args.period:
        minibatches, step = with_torch(model, optimizer, args.steps, args.period)
    else:
        minibatches, step = with_offbeat(model, optimizer, args.steps * args.machines)
    (args.folder / f"ready-{rank}").touch()
    while len(list(args.folder.glob("ready-*"))) < args.machines:
        time.sleep(0.02)

    starts = []
    for k, _ in enumerate(minibatches):
        starts.append(time.perf_counter())
        model[k % TENSORS].grad = noise[37 * k % SHIFTS :][:size].clone()
        card(max(0.0, starts[-1] + args.seconds - time.perf_counter()))
        step()
    times = {"steps": len(starts), "began": min(starts, default=time.perf_counter()), "ended": time.perf_counter()}
    (args.folder / f"times-{rank}.json").write_text(json.dumps(times))
    if args.period:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
