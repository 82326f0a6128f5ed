"""On a GPU: ResNet-20 on CIFAR-10 with 32 simulated workers, and exchanges beside plain copies.

The benchmark computes a few hundred gradients on random images of the same size, because the speed does not depend on
the images. Without a GPU, its only row reports this. ``python -m benchmarks.gpu --whole`` trains for 160 epochs on the
real images and prints the accuracy. With ``--report`` it runs the tests for a GPU and the benchmark, and ends with a table
in Markdown.

That report includes a run in which two workers share the steps of a small GPT, with dense messages and with 4 bits. It fails
if the helper does no work, or if the weights are not those of the same script alone: up to rounding with dense messages, and
roughly with 4 bits. ``--shared`` runs only this check, on the device in ``OFFBEAT_DEVICE``, which may be ``cpu``.
"""

from __future__ import annotations

import math
import os
import platform
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import offbeat as ob
from offbeat.tasks import Supervised
from offbeat.tasks.cifar import crop_and_flip
from offbeat.tasks.recipe import OnDevice
from offbeat.tasks.resnet import resnet20

from .support.measure import Row, over, seconds
from .support.systems import Failed
from .support.twins import shared_steps
from .support.visits import exchange_seconds

WORKERS, GRADIENTS, REPEATS = 32, 400, 5
IMAGES, EPOCHS = 50_000, 160
MODELS = {"1 M": 1_000_000, "25 M": 25_000_000, "350 M": 350_000_000}
LAYERS, WIDTH = 24, 2048
"""The model whose steps are timed: 100 M parameters."""
TESTS = "tests/replica/test_devices.py", "tests/runtime/io/test_collectives.py"


def run() -> list[Row]:
    if not torch.cuda.is_available():
        return [Row("ResNet-20 on CIFAR-10, 32 workers", "images/s", (math.nan,), note="no GPU was found")]
    torch.backends.cudnn.benchmark = True
    return [row for part in parts("cuda").values() for row in part()]


def parts(device: str) -> dict[str, Callable[[], list[Row]]]:
    return {
        "steps": lambda: steps(device, LAYERS, WIDTH),
        "exchanges": lambda: exchanges(device, MODELS),
        "training": lambda: training(problem(device), WORKERS, GRADIENTS, REPEATS),
    }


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


def steps(device: str, layers: int, width: int) -> list[Row]:
    """Milliseconds of a step after its gradient, of torch's fused AdamW and of a worker that is alone."""
    methods = {
        "torch's fused AdamW": None,
        "a method's own AdamW": ob.DiLoCo(period=1000),
        "the same with an outer step of DiLoCo": ob.DiLoCo(period=1),
        "the same with an exchange of SparseLoCo, and its server's work": ob.SparseLoCo(period=1, overlap=0),
    }
    group, rows = f"a step of {layers * width**2 / 1e6:.3g} M parameters", []
    for name, method in methods.items():
        model = nn.ParameterList(torch.randn(width, width, device=device) for _ in range(layers))
        optimizer = ob.Replica(model, method) if method else torch.optim.AdamW(model.parameters(), fused=True)
        times = []
        for _ in range(2 + REPEATS):
            for p in model:
                p.grad = torch.randn_like(p)
            synchronize(p.device)
            times.append(1e3 * seconds(lambda: (optimizer.step(), synchronize(p.device))))  # noqa: B023
        if isinstance(optimizer, ob.Replica):
            optimizer.leave()
        rows.append(Row(name, "ms", tuple(times[2:]), group, less=True, peer=method is None))
    return rows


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
            took = exchange_seconds("shared", size, 1, count, device, server)
            row = Row(f"with a server on {server}", "ms", tuple(1e3 * s for s in took), group)
            rows += [row, over(row, bare, f"{row.what} / the bare transfer", group)]
    return rows


def synchronize(device: torch.device) -> None:
    """Wait until the device has finished all operations."""
    if device.type == "cuda":
        torch.cuda.synchronize()


def tested() -> tuple[bool, str]:
    """Run the `TESTS`. Returns whether they have passed, and the last line of their output."""
    command, last = [sys.executable, "-m", "pytest", "-m", "not matrix", "-o", "addopts=", "-q", *TESTS], ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            last = line.strip() or last
    return not process.returncode, last


def check_sharing(device: str) -> tuple[bool, list[str]]:
    """Compare shared steps with the script alone. Returns whether they have passed, and their lines of the `table`."""
    try:
        return True, [line_of(row) for row in shared_steps(device)]
    except Failed as error:
        return False, [line_of_error("shared steps", error)]


def line_of(row: Row) -> str:
    return f"| {row.group}: {row.what} | {row.median:,.2f} {row.unit} |"


def line_of_error(name: str, error: Exception) -> str:
    return f"| {name} | {type(error).__name__}: {' '.join(str(error).replace('|', '/').split())[:200]} |"


def table(machine: str, tests: str, measurements: dict[str, Callable[[], list[Row]]]) -> Iterator[str]:
    """The lines of a report in Markdown. A measurement that fails, as on a small card, has its error in the table."""
    yield from ("| what | result |", "|---|---|", f"| machine | {machine} |")
    yield f"| versions | offbeat {ob.__version__}, torch {torch.__version__}, Python {platform.python_version()} |"
    yield f"| tests | {tests} |"
    for name, measure in measurements.items():
        try:
            yield from map(line_of, measure())
        except Exception as error:
            yield line_of_error(name, error)


def report() -> int:
    """Test and measure the GPU, and print a table to paste. Returns the exit status."""
    has_passed, summary = tested()
    torch.backends.cudnn.benchmark = True
    card = torch.cuda.get_device_properties(0)
    machine = f"{torch.cuda.device_count()} x {card.name}, {card.total_memory / 2**30:.0f} GiB; {platform.platform()}"
    print("measuring, which takes a few minutes", flush=True)
    has_shared, shared = check_sharing(chosen_device())
    print("\nPlease paste this table into your report:\n", *table(machine, summary, parts("cuda")), *shared, sep="\n")
    return int(not (has_passed and has_shared))


def chosen_device() -> str:
    return os.environ.get("OFFBEAT_DEVICE") or "cuda"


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
    if sys.argv[1:] not in (["--whole"], ["--report"], ["--shared"]):
        raise SystemExit("give --whole for 160 epochs, --report or --shared; python -m benchmarks gpu is the benchmark")
    if sys.argv[1] == "--shared":
        has_passed, lines = check_sharing(chosen_device())
        print(*lines, sep="\n")
        sys.exit(int(not has_passed))
    elif not torch.cuda.is_available():
        print("no GPU was found")
    elif sys.argv[1] == "--report":
        sys.exit(report())
    else:
        train_fully()
