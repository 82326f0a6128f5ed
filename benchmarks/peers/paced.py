"""A training loop with the size of a real model and the pace of a GPU, for `benchmarks.pace`.

It trains with offbeat, or with ``--period`` as a plain loop that averages by torch's post-local SGD. With ``--spins``,
the steps of the last machine keep the interpreter busy instead of sleeping.
"""

import argparse
import time
from collections.abc import Callable, Iterable

import torch
from torch import nn

from benchmarks.peers.starting_line import RANK, SIZE, hand_in, wait_for_all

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
    """Run Python code for a given number of seconds of this thread. It takes longer if other threads hold the interpreter."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        for _ in range(1000):
            pass


def main() -> None:
    parser = argparse.ArgumentParser()
    for name, kind in {"parameters": int, "seconds": float, "steps": int}.items():
        parser.add_argument(name, type=kind)
    parser.add_argument("--period", type=int)
    parser.add_argument("--spins", action="store_true")
    args = parser.parse_args()
    card = spin if args.spins and RANK == SIZE - 1 else time.sleep

    torch.manual_seed(0)
    size = args.parameters // TENSORS
    model = nn.ParameterList(torch.randn(size) for _ in range(TENSORS))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    noise = torch.randn(size + SHIFTS, generator=torch.Generator().manual_seed(1 + RANK))
    if args.period:
        minibatches, step = with_torch(model, optimizer, args.steps, args.period)
    else:
        minibatches, step = with_offbeat(model, optimizer, args.steps * SIZE)

    began = stepped = wait_for_all()
    taken = 0
    for _ in minibatches:
        due = time.perf_counter() + args.seconds
        model[taken % TENSORS].grad = noise[37 * taken % SHIFTS :][:size].clone()
        card(max(0.0, due - time.perf_counter()))
        step()
        stepped, taken = time.perf_counter(), taken + 1
    hand_in(steps=taken, began=began, stepped=stepped, ended=time.perf_counter())
    if args.period:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
