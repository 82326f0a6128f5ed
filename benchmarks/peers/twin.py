"""A small GPT learns Python's source code on a device, alone or with shared steps, for `benchmarks.gpu`.

Worker 0 writes its first and last weights, and what it has timed, to ``result.pt`` in the current folder.
"""

import argparse
import inspect
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F

import offbeat as ob
from offbeat.tasks.transformer import LanguageModel

ROWS, CONTEXT, MICRO_BATCHES = 4, 32, 4


def weights(model: nn.Module) -> torch.Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu()


def main() -> None:
    parser = argparse.ArgumentParser()
    for name, kind in {"device": str, "workers": int, "steps": int, "seconds": float}.items():
        parser.add_argument(name, type=kind)
    args = parser.parse_args()

    torch.manual_seed(0)
    windows = torch.tensor(list(inspect.getsource(argparse).encode())).unfold(0, CONTEXT + 1, 1)
    batches = windows[torch.randint(len(windows), (args.steps * MICRO_BATCHES, ROWS))]
    model = LanguageModel(256, CONTEXT, dim=192, layers=4, heads=4, dropout=0.0).to(args.device)
    first = weights(model)
    # With the usual eps, Adam would turn the rounding errors of vanishing gradients into whole steps.
    replica = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 3e-4, eps=1e-5), max_steps=args.steps)
    replica.share_steps()
    Path(f"ready-{replica.id}").touch()
    while len(list(Path().glob("ready-*"))) < args.workers:  # the benchmark has the time-out
        time.sleep(0.02)
    ends, computed = list[float](), 0
    for micro_batches in replica.shard(range(len(batches)), accumulate=MICRO_BATCHES):
        for number in micro_batches:
            due, rows = time.perf_counter() + args.seconds, batches[number].to(args.device)
            loss = F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten()) / MICRO_BATCHES
            loss.backward()
            micro_batches.record(loss=loss.detach())
            computed += 1
            time.sleep(max(0.0, due - time.perf_counter()))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        replica.step(micro_batches.total("loss"))
        ends.append(time.perf_counter())
    replica.finish()
    if replica.id == 0:
        result = {"first": first, "last": weights(model), "ends": ends, "helped": 1 - computed / len(batches)}
        torch.save(result, "result.pt")


if __name__ == "__main__":
    main()
