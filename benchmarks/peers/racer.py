"""A recipe with the size of a real model and the pace of a GPU, for `benchmarks.race`.

It trains with offbeat, or with ``--period`` as a plain loop that averages by torch's post-local SGD.
"""

import argparse
import math
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.peers.starting_line import RANK, hand_in, wait_for_all
from benchmarks.support.recipes import Recipe, build

TENSORS = 48


class Loop(NamedTuple):
    minibatches: Iterable[int]  # of this machine
    step: Callable[[Tensor], object]  # takes the loss
    finish: Callable[[], bool]  # gets the final model, and returns whether this machine is the one that evaluates it


def with_ballast(recipe: Recipe, parameters: int) -> nn.Module:
    """The recipe's model, and tensors without a gradient that bring it to a given number of trainable ``parameters``."""
    lacking = parameters - sum(p.numel() for p in recipe.model.parameters() if p.requires_grad)
    ballast = nn.ParameterList(1e-4 * torch.randn(lacking // TENSORS) for _ in range(TENSORS * (lacking >= TENSORS)))
    recipe.optimizers[-1].param_groups[-1]["params"].extend(ballast)
    return nn.ModuleList([recipe.model, ballast])


def with_offbeat(recipe: Recipe, model: nn.Module, steps: int) -> Loop:
    import offbeat as ob

    replica = ob.Replica(model, optimizer=list(recipe.optimizers))

    def finish() -> bool:
        replica.finish()
        return replica.main

    return Loop(replica.steps(steps), replica.step, finish)


def with_torch(recipe: Recipe, model: nn.Module, steps: int, speeds: list[float], period: int, factor: float) -> Loop:
    """The fastest machine takes about ``period`` steps in a round, and each other one as many as fit into that time."""
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

    torch.distributed.init_process_group("gloo")
    rounds = math.ceil(steps / (period * sum(speeds)))
    shares = [max(1, round(steps / rounds * speed / sum(speeds))) for speed in speeds]
    own, averager = shares[RANK], PeriodicModelAverager(shares[RANK], warmup_steps=shares[RANK] - 1)
    trainable = [p for p in model.parameters() if p.requires_grad]
    recipe.scale_rates(factor)

    def step(_: Tensor) -> None:
        recipe.step()
        for p in trainable:  # the averager passes over tensors without a gradient
            p.grad = p.detach()
        averager.average_parameters(trainable)
        model.zero_grad()

    def finish() -> bool:
        torch.distributed.destroy_process_group()
        return not RANK

    places = ((k + (RANK + 0.5) / len(speeds)) / (rounds * own) for k in range(rounds * own))  # in the schedule
    return Loop((int(place * steps) for place in places), step, finish)


def race_parser() -> argparse.ArgumentParser:
    """A parser for the arguments in `Race.script`."""
    parser = argparse.ArgumentParser()
    for name, kind in {"recipe": str, "steps": int, "seed": int, "parameters": int, "seconds": float}.items():
        parser.add_argument(name, type=kind)
    parser.add_argument("speeds", type=float, nargs="+")
    return parser


def main() -> None:
    parser = race_parser()
    parser.add_argument("--period", type=int)
    parser.add_argument("--factor", type=float, default=1.0)
    args = parser.parse_args()

    recipe, due, taken = build(args.recipe, args.seed), 0.0, 0
    model = with_ballast(recipe, args.parameters)
    recipe.optimizers[-1].register_step_post_hook(lambda *_: time.sleep(max(0.0, due - time.perf_counter())))
    if args.period:
        loop = with_torch(recipe, model, args.steps, args.speeds, args.period, args.factor)
    else:
        loop = with_offbeat(recipe, model, args.steps)
    began = wait_for_all()
    for minibatch in loop.minibatches:
        due, taken = time.perf_counter() + args.seconds / args.speeds[RANK], taken + 1
        loop.step(recipe.backward(minibatch, args.steps, args.seed))
    evaluates, ended = loop.finish(), time.perf_counter()
    loss = recipe.evaluate() if evaluates else None
    hand_in(steps=taken, computed=taken * args.seconds / args.speeds[RANK], began=began, ended=ended, loss=loss)


if __name__ == "__main__":
    main()
