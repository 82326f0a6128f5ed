"""On a GPU: ResNet-20 on CIFAR-10 with 32 simulated workers, and exchanges beside plain copies.

The benchmark computes a few hundred gradients on random images of the same size, because the speed does not depend on
the images. Without a GPU, its only row reports this. ``python -m benchmarks.gpu --whole`` trains for 160 epochs on the
real images and prints the accuracy.
"""

from __future__ import annotations

import math
import sys
import time
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import offbeat as ob
from offbeat.tasks import Supervised
from offbeat.tasks.cifar import crop_and_flip
from offbeat.tasks.recipe import OnDevice
from offbeat.tasks.resnet import resnet20

from . import runtime
from .measure import Row, over, seconds

WORKERS, GRADIENTS, REPEATS = 32, 400, 5
IMAGES, EPOCHS = 50_000, 160
MODELS = {"1 M": 1_000_000, "25 M": 25_000_000, "350 M": 350_000_000}


def run() -> list[Row]:
    if not torch.cuda.is_available():
        return [Row("ResNet-20 on CIFAR-10, 32 workers", "images/s", (math.nan,), note="no GPU was found")]
    torch.backends.cudnn.benchmark = True
    return training(problem("cuda"), WORKERS, GRADIENTS, REPEATS) + exchanges("cuda", MODELS)


def problem(device: str, images: int = IMAGES, batch: int = 128) -> Supervised:
    """ResNet-20 on random images instead of those of CIFAR-10."""
    draw = torch.Generator().manual_seed(0)
    pixels = torch.randint(256, (images, 3, 32, 32), generator=draw, dtype=torch.uint8)
    data = pixels, torch.randint(10, (images,), generator=draw)
    test = data[0][:1000], data[1][:1000]
    return Supervised(partial(net, device), F.cross_entropy, data, test, batch=batch, augment=crop_and_flip)


def net(device: str) -> nn.Module:
    return resnet20(10, (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)).to(device)


def plain(problem: Supervised, gradients: int) -> None:
    """An ordinary training loop, with all data on the device."""
    module = problem.model()
    device = next(module.parameters()).device
    inputs, targets = (part.to(device) for part in problem.train)
    draw = torch.Generator(device)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9, nesterov=True, weight_decay=1e-4)
    for _ in range(gradients):
        chosen = torch.randint(len(targets), (problem.batch,), device=device)
        optimizer.zero_grad()
        problem.loss(module(crop_and_flip(inputs[chosen], draw)), targets[chosen]).backward()
        optimizer.step()
    synchronize(device)


def simulated(problem: Supervised, workers: int, gradients: int) -> None:
    """A simulated run with as many gradients."""
    method, cluster = ob.methods.DanaZero(lr=0.1 / workers), ob.Cluster(workers)
    run = ob.simulate(method, problem, cluster, gradients=gradients, batched="auto")
    synchronize(run.x.device)


def training(problem: Supervised, workers: int, gradients: int, repeats: int) -> list[Row]:
    """Images per second of simulated runs and of plain loops, which take turns."""
    both = partial(simulated, problem, workers, gradients), partial(plain, problem, gradients)
    for act in both:
        act()  # to warm up
    images = gradients * problem.batch
    ours, theirs = zip(*([images / seconds(act) for act in both] for _ in range(repeats)), strict=True)
    group = "ResNet-20, batches of 128, cropped and mirrored"
    rows = [
        Row(f"{workers} workers simulated", "images/s", ours, group),
        Row("plain PyTorch loop", "images/s", theirs, group, peer=True),
    ]
    hours = tuple(EPOCHS * IMAGES / rate / 3600 for rate in ours)
    return [
        *rows,
        over(*rows, "simulated / plain loop", group, aim=1.0),
        Row(f"{EPOCHS} epochs, {workers} workers, by this rate", "h", hours, group),
    ]


def exchanges(device: str, models: dict[str, int]) -> list[Row]:
    """Milliseconds of a push and pull of a model on ``device``, with a server on the CPU and on ``device``.

    They are compared with the bare transfer, to pinned memory of the host and back.
    """
    rows = []
    for name, size in models.items():
        group, count = f"an exchange of {name} parameters", max(3, min(100, 50_000_000 // size))
        host, x = torch.ones(size, pin_memory=device == "cuda"), torch.ones(size, device=device)

        def copies(host: Tensor = host, x: Tensor = x, count: int = count) -> None:
            for _ in range(count):
                host.copy_(x)
                x.copy_(host)
            synchronize(x.device)

        copies()
        bare = Row(
            "to the host and back", "ms", tuple(1e3 * seconds(copies) / count for _ in range(REPEATS)), group, peer=True
        )
        rows.append(bare)
        del host, x
        for server in dict.fromkeys(("cpu", device)):
            took = runtime.ours("shared", size, 1, count, device, server)
            row = Row(f"with a server on {server}", "ms", tuple(1e3 * s for s in took), group)
            rows += [row, over(row, bare, f"{row.what} / the bare transfer", group)]
    return rows


def synchronize(device: torch.device) -> None:
    """Wait until the device has finished all operations."""
    if device.type == "cuda":
        torch.cuda.synchronize()


def train_fully() -> None:
    """Train for 160 epochs on the real images, and print time and accuracy."""
    task = OnDevice(ob.tasks.Cifar10()).build()
    gradients = EPOCHS * (IMAGES // task.batch)
    method = ob.methods.DanaZero(lr=ob.Warmup(5 * IMAGES // task.batch) * (0.1 / WORKERS), weight_decay=1e-4)
    start = time.perf_counter()
    run = ob.simulate(method, task, ob.Cluster(WORKERS), gradients=gradients, batched="auto")
    took = time.perf_counter() - start
    print(f"{torch.cuda.get_device_name()}: {took / 3600:.2f} h, {gradients * task.batch / took:,.0f} images/s")
    print(run.summary())


if __name__ == "__main__":
    if sys.argv[1:] != ["--whole"]:
        raise SystemExit(
            "python -m benchmarks.gpu --whole trains 160 epochs; python -m benchmarks gpu is the benchmark"
        )
    if not torch.cuda.is_available():
        print("no GPU was found: 160 epochs would take days")
    else:
        train_fully()
