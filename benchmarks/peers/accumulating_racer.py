"""As `racer`, with several micro-batches in a step. It trains with offbeat, or with ``--ddp`` by divided accumulation."""

import argparse
import time
from collections.abc import Callable
from contextlib import nullcontext

import torch
from torch import Tensor, nn

from benchmarks.peers.racer import race_parser, with_ballast
from benchmarks.peers.starting_line import RANK, SIZE, hand_in, wait_for_all
from benchmarks.support.divided import BACKWARD, share_of
from benchmarks.support.recipes import build

BUCKETS = 16
"""The pieces in which DDP sends a gradient."""


class Paced(nn.Module):
    """Maps the number of a micro-batch to its part of the loss. Its forward and backward passes are padded with sleep."""

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__()
        self.args = args
        self.recipe = build(args.recipe, args.seed)
        self.model = with_ballast(self.recipe, args.parameters)
        self.seconds = args.seconds / args.micro_batches / args.speeds[RANK]
        self.computed = 0.0
        self._began = 0.0
        first = next(p for p in self.model.parameters() if p.requires_grad)
        first.register_hook(lambda _: self._sleep_until(0.95))  # DDP sends the other gradients meanwhile

    def forward(self, number: int) -> Tensor:
        loss = self.recipe.loss_of(number, self.args.seed) / self.args.micro_batches
        self._sleep_until(1 - BACKWARD)
        return loss

    def accumulate(self, number: int, through: nn.Module) -> Tensor:
        """Add the gradient of a micro-batch, ``through`` this module or its wrapper. Returns its part of the loss."""
        self._began = time.perf_counter()
        (loss := through(number)).backward()
        self._sleep_until(1.0)
        self.computed += self.seconds
        return loss.detach()

    def _sleep_until(self, share: float) -> None:
        time.sleep(max(0.0, self._began + share * self.seconds - time.perf_counter()))


def with_offbeat(paced: Paced, args: argparse.Namespace) -> Callable[[], None]:
    import offbeat as ob

    size = args.micro_batches
    replica = ob.Replica(paced, optimizer=list(paced.recipe.optimizers), max_steps=args.steps)
    replica.share_steps()

    def train() -> None:
        for micro_batches in replica.shard(range(args.steps * size), accumulate=size):
            for number in micro_batches:
                micro_batches.record(loss=paced.accumulate(number, paced))
            paced.recipe.prepare(micro_batches.all[0] // size, args.steps)
            replica.step(micro_batches.total("loss"))
        replica.finish()

    return train


def with_ddp(paced: Paced, args: argparse.Namespace) -> Callable[[], None]:
    torch.distributed.init_process_group("gloo")
    megabytes = 4 * args.parameters / BUCKETS / 2**20
    wrapped = nn.parallel.DistributedDataParallel(paced, find_unused_parameters=True, bucket_cap_mb=megabytes)
    own = share_of(RANK, args.micro_batches, args.speeds)

    def train() -> None:
        for step in range(args.steps):
            for index in own:
                with nullcontext() if index == own[-1] else wrapped.no_sync():
                    paced.accumulate(step * args.micro_batches + index, wrapped)
            torch._foreach_mul_([p.grad for p in paced.parameters() if p.grad is not None], SIZE)  # DDP has averaged
            paced.recipe.prepare(step, args.steps)
            paced.recipe.step()
        torch.distributed.destroy_process_group()

    return train


def main() -> None:
    parser = race_parser()
    parser.add_argument("--micro-batches", type=int, required=True)
    parser.add_argument("--ddp", action="store_true")
    args = parser.parse_args()

    paced = Paced(args)
    train = (with_ddp if args.ddp else with_offbeat)(paced, args)
    began = wait_for_all()
    train()
    ended = time.perf_counter()
    loss = None if RANK else paced.recipe.evaluate()
    hand_in(steps=0 if RANK else args.steps, computed=paced.computed, began=began, ended=ended, loss=loss)


if __name__ == "__main__":
    main()
