"""A script for DDP that does not know offbeat. Its arguments name habits. Each rank writes what it has seen to a file."""

import contextlib
import importlib
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

HABITS = set(sys.argv[1:])
EPOCHS = 3


class Codebook(nn.Module):
    """Has a buffer that training changes."""

    def __init__(self):
        super().__init__()
        self.register_buffer("code", torch.zeros(16))

    def forward(self, x):
        self.seen = self.code.clone()
        if self.training:
            self.code.lerp_(x.detach().mean(0), 0.5)
        return x


def make_model():
    middle = nn.BatchNorm1d(16) if "norm" in HABITS else Codebook() if "codebook" in HABITS else nn.Identity()
    model = nn.Sequential(nn.Linear(6, 16), middle, nn.Tanh(), nn.Linear(16, 3))
    if "sum-in-forward" in HABITS:
        model[2].register_forward_hook(
            lambda layer, _, y: dist.all_reduce(y.detach().clone()) if layer.training else None
        )
    return model.to(torch.bfloat16 if "bfloat16" in HABITS else torch.float32)


def make_optimizer(model):
    if "zero" in HABITS:
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    if "masters" in HABITS:
        return torch.optim.SGD([p.detach().clone().requires_grad_() for p in model.parameters()], 0.1)
    if HABITS & {"adam", "decay"}:
        return torch.optim.AdamW(model.parameters(), 0.02, weight_decay=1.0 if "decay" in HABITS else 0.01)
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.0 if "plain" in HABITS else 0.5)


def read_store_late():
    """As on a busy machine, this rank still reads rank 0's store when that has made a group."""
    gloo = importlib.import_module("offbeat.runtime.net.collectives").Gloo
    create = gloo.create

    def create_late(self, store, *more):
        group = create(self, store, *more)
        time.sleep(5)
        store.num_keys()
        return group

    gloo.create = create_late


def wrap(model):
    if "fsdp" in HABITS:
        from torch.distributed.fsdp import fully_shard

        return fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    if "late-read" in HABITS and dist.get_rank():
        read_store_late()
    options = dict.fromkeys(HABITS & {"static_graph", "find_unused_parameters", "gradient_as_bucket_view"}, True)
    wrapper = DistributedDataParallel(model, **options)
    if "hook" in HABITS:
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

        wrapper.register_comm_hook(None, allreduce_hook)
    return torch.compile(wrapper, backend="eager") if "compile" in HABITS else wrapper


def vector(model):
    return torch.cat([t.detach().float().flatten() for t in model.state_dict().values() if t.is_floating_point()])


def disturb(rank, step):
    if rank == 1 and "slow" in HABITS:
        time.sleep(0.01)
    if step == 20 and os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
        if f"raise-{rank}" in HABITS:
            raise KeyError("the script has a bug")
        if f"exit-{rank}" in HABITS:
            raise SystemExit(1)
        if f"kill-{rank}" in HABITS:
            os.kill(os.getpid(), signal.SIGKILL)


def train(rank, size=None):
    if size is None:
        dist.init_process_group("gloo")
    else:
        dist.init_process_group("gloo", f"file://{os.getcwd()}/group", rank=rank, world_size=size)
    torch.manual_seed(0)
    model = make_model()
    x = torch.randn(13 * 8 * dist.get_world_size(), 6)
    x, y = x.to(model[0].weight.dtype), x[:, :3].argmax(1)
    loader = DataLoader(
        TensorDataset(x, y), 8, sampler=DistributedSampler(range(len(x))), num_workers=int("workers" in HABITS)
    )
    first, wrapper = vector(model), wrap(model)
    optimizer = make_optimizer(model)
    if "zero" not in HABITS:
        optimizer.load_state_dict(optimizer.state_dict())  # as accelerate does, which is no resume
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.2, EPOCHS * len(loader))
    scaler = torch.GradScaler("cpu", enabled="scaler" in HABITS)
    seen = {"first": first, "evaluated": [], "losses": [], "rates": [], "codes": [], "start": 0}
    if os.path.exists("checkpoint.pt"):
        seen["start"], *states = torch.load("checkpoint.pt")
        for part, state in zip((model, optimizer, scheduler), states, strict=True):
            part.load_state_dict(state)
    if "ported" in HABITS:
        __import__("offbeat").Replica(model, optimizer=optimizer)

    def backward(inputs, labels, step):
        loss = nn.functional.cross_entropy(wrapper(inputs), labels)
        loss = 1e-3 * (rank + 1) * model[3].bias.sum() + 0 * loss if "constant" in HABITS else loss
        if "sum-each-step" in HABITS:
            dist.all_reduce(loss.detach().clone())
        is_overflowing = "scaler" in HABITS and (rank, step) == (1, 11)
        scaler.scale(loss * 1e38 if is_overflowing else loss).backward()

    def take_step(inputs, labels, step):
        disturb(rank, step)
        optimizer.zero_grad()
        if "accumulate" in HABITS:
            with wrapper.no_sync():
                backward(inputs.flip(1), labels, step)
        backward(inputs, labels, step)
        if "clip" in HABITS:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        before = model[0].weight.detach().clone()
        if not ("skip" in HABITS and rank == 1 and step in (5, 6)):
            scaler.step(optimizer)
        if "resume" in HABITS:
            seen.setdefault("first move", float((model[0].weight.detach() - before).abs().max()))
        scaler.update()
        scheduler.step()
        seen["rates"].append(optimizer.param_groups[0]["lr"])
        seen["codes"].append(getattr(model[1], "seen", None))

    for epoch in range(seen["start"], EPOCHS):
        loader.sampler.set_epoch(epoch)
        wrapper = wrap(model) if "wrap-again" in HABITS else wrapper
        wrapper.train()
        with wrapper.join() if "uneven" in HABITS else contextlib.nullcontext():
            batches = list(loader) if HABITS & {"uneven", "only-rank-0"} else loader
            for k, batch in enumerate(batches[: 9 if rank else None] if "uneven" in HABITS else batches):
                take_step(*batch, epoch * len(loader) + k)
        if "only-rank-0" not in HABITS or not rank:
            model.eval()
            with torch.no_grad():
                seen["losses"].append(nn.functional.cross_entropy(model(x), y).item())
            seen["evaluated"].append(vector(model))
        if not rank and "resume" in HABITS:
            torch.save((epoch + 1, model.state_dict(), optimizer.state_dict(), scheduler.state_dict()), "checkpoint.pt")
        if "only-rank-0" not in HABITS:
            dist.barrier()
    dist.destroy_process_group()
    seen |= {"last": [p.detach().clone() for p in model.parameters()], "random": torch.rand(())}
    torch.save(seen, f"rank-{rank}.pt")


if __name__ == "__main__":
    if "spawn" in HABITS:
        torch.multiprocessing.spawn(train, (2,), 2)
    else:
        train(int(os.environ["RANK"]))
