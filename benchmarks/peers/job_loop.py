"""A job of `benchmarks.support.jobs` on several machines over gloo: with DDP, or with ``--period`` by torch's post-local SGD.

Each machine takes a whole step of the job, which does not accumulate.
"""

import argparse
import time

import torch
from torch import distributed, nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.utils.data import DataLoader

from benchmarks.peers.gradient_clock import GradientClock
from benchmarks.peers.starting_line import RANK, SIZE, hand_in, wait_for_all
from benchmarks.support.jobs import CLIP, JOBS


def main() -> None:
    parser = argparse.ArgumentParser()
    for name, kind in {"job": str, "steps": int, "seed": int, "factor": float}.items():
        parser.add_argument(name, type=kind)
    parser.add_argument("--period", type=int)
    args = parser.parse_args()

    job = JOBS[args.job]
    own = args.steps // SIZE
    model, train, test = job.build(args.seed)
    clock = GradientClock(model)
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(trained, betas=job.betas, weight_decay=0.0, fused=True)
    distributed.init_process_group("gloo")
    if args.period:  # the last average is that of the last step
        averager, wrapped = PeriodicModelAverager(args.period, warmup_steps=(own - 1) % args.period), model
    else:  # all machines have the same weights already
        averager, wrapped = None, nn.parallel.DistributedDataParallel(model, init_sync=False)
    order = [job.rows(len(train), args.seed, number) for number in range(RANK, own * SIZE, SIZE)]
    minibatches = iter(DataLoader(train, batch_sampler=order))
    torch.manual_seed(SIZE * args.seed + RANK)
    wrapped.train()
    began = wait_for_all()
    for step in range(own):
        optimizer.param_groups[0]["lr"] = args.factor * job.rate_at(step * SIZE, args.steps)
        wrapped(**next(minibatches)).loss.backward()
        nn.utils.clip_grad_norm_(trained, CLIP)
        optimizer.step()
        if averager is not None:
            averager.average_parameters(trained)
        optimizer.zero_grad()
    ended = time.perf_counter()
    distributed.destroy_process_group()
    loss = None if RANK else job.held_out(model, test)
    hand_in(steps=own * SIZE, began=began, ended=ended, computed=clock.seconds, loss=loss)


if __name__ == "__main__":
    main()
