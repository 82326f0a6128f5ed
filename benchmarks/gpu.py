"""On a GPU: ResNet-20 on CIFAR-10 with 32 simulated workers, and exchanges beside plain copies.

The benchmark computes a few hundred gradients on random images of the same size, because the speed does not depend on
the images. Without a GPU, its only row reports this. ``python -m benchmarks.gpu --whole`` trains for 160 epochs on the
real images and prints the accuracy.

``--report`` is `make test-gpu`. It runs the tests with the marker ``gpu``, lets two launched workers share the steps of a small
GPT, and times the coding of a 7 B model's adapters. It ends with a table in Markdown, and fails if any row does. ``--shared`` runs
only the launched workers. Both use the device in ``OFFBEAT_DEVICE``, which may be ``cpu``.
"""

import math
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from pathlib import Path
from statistics import median
from typing import NamedTuple
from xml.etree import ElementTree

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import offbeat as ob
from offbeat.core.tiles import Bits
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.pieces import Packer, PackerPair
from offbeat.tasks import Supervised
from offbeat.tasks.cifar import crop_and_flip
from offbeat.tasks.recipe import OnDevice
from offbeat.tasks.resnet import resnet20

from .support import twins
from .support.measure import Row, over, seconds
from .support.visits import exchange_seconds

WORKERS, GRADIENTS, REPEATS = 32, 400, 5
IMAGES, EPOCHS = 50_000, 160
MODELS = {"1 M": 1_000_000, "25 M": 25_000_000, "350 M": 350_000_000}
LAYERS, WIDTH = 24, 2048
"""The model whose steps are timed: 100 M parameters."""
PROJECTIONS = (4096, 4096), (4096, 1024), (4096, 1024), (4096, 4096), (4096, 14336), (4096, 14336), (14336, 4096)
ADAPTERS = [shape for inputs, outputs in PROJECTIONS * 32 for shape in ((16, inputs), (outputs, 16))]
"""The shapes of LoRA with rank 16 for a 7 B model: 42 M parameters."""


def run() -> list[Row]:
    if not torch.cuda.is_available():
        return [Row("ResNet-20 on CIFAR-10, 32 workers", "images/s", (math.nan,), note="no GPU was found")]
    torch.backends.cudnn.benchmark = True
    trained = training(problem("cuda"), WORKERS, GRADIENTS, REPEATS)
    return [*steps("cuda", LAYERS, WIDTH), *exchanges("cuda", MODELS), *trained]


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


class Check(NamedTuple):
    """A row of the report."""

    what: str
    result: str
    has_passed: bool = True

    def __str__(self) -> str:
        result = " ".join(self.result.replace("|", "/").split())[:200]
        return f"| {self.what} | {result if self.has_passed else '**FAILED**: ' + result} |"


def attempt(what: str, measure: Callable[[], str]) -> Check:
    """An error, as on a small card, fails its row and no other."""
    try:
        return Check(what, measure())
    except Exception as error:
        return Check(what, f"{type(error).__name__}: {error}", has_passed=False)


def tested(device: str) -> list[Check]:
    """Run the tests with the marker ``gpu`` on a ``device``."""
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "results.xml")
        command = [sys.executable, "-m", "pytest", "-m", "gpu and not matrix", f"--junitxml={results}"]
        environment = os.environ | {"OFFBEAT_DEVICE": device}
        status = subprocess.run(command, cwd=Path(__file__).parents[1], env=environment, check=False).returncode
        checks = list(by_marker(results)) if results.exists() else []
    if status and all(check.has_passed for check in checks):
        checks.append(Check("tests", f"pytest has ended with the status {status}", has_passed=False))
    return checks


def by_marker(results: Path) -> Iterator[Check]:
    """A row for each label that the markers of the tests in a JUnit file have."""
    counts, failures = defaultdict[str, Counter[str]](Counter), dict[str, str]()
    for case in ElementTree.parse(results).iter("testcase"):
        label = next((each.attrib["value"] for each in case.iterfind(".//property[@name='gpu']")), "other tests")
        if problems := [*case.iter("failure"), *case.iter("error")]:
            counts[label]["failed"] += 1
            failures.setdefault(label, f"; {case.get('name')}: {problems[0].get('message')}")
        else:
            counts[label]["passed" if case.find("skipped") is None else "skipped"] += 1
    for label, count in counts.items():
        result = ", ".join(f"{number} {outcome}" for outcome, number in sorted(count.items()))
        yield Check(label, result + failures.get(label, ""), label not in failures)


def launched(device: str) -> list[Check]:
    """Compare each of the `twins.RUNS` with the script alone."""
    alone = cache(partial(twins.train, device))

    def compare(run: twins.Run) -> str:
        return twins.compare(run, twins.train(device, run.launcher), alone())

    return [attempt(f"two launched workers, {name}", partial(compare, run)) for name, run in twins.RUNS.items()]


def coding(device: str, shapes: list[tuple[int, int]]) -> str:
    """The time for which a helper or a main worker makes the pieces of one message with 4 bits."""
    packers = PackerPair.of(BucketLayout(shapes, [torch.float32] * len(shapes)))
    tensors = [torch.randn(shape, device=device) for shape in shapes]
    states = [torch.zeros(bucket.size, device=device) for bucket in packers.buckets]

    def pack(packer: Packer) -> None:
        for index, state in enumerate(states):
            packer.pack(index, Bits.FOUR, tensors, state)

    move, gradient = (1e3 * median(seconds(partial(pack, packer)) for _ in range(REPEATS)) for packer in packers)
    return f"{move:.0f} ms for a move, {gradient:.0f} ms for a gradient"


def machine(device: str) -> list[Check]:
    name = device
    if torch.device(device).type == "cuda":
        card = torch.cuda.get_device_properties(device)
        name = f"{torch.cuda.device_count()} x {card.name}, {card.total_memory / 2**30:.0f} GiB"
    versions = f"offbeat {ob.__version__}, torch {torch.__version__}, Python {platform.python_version()}"
    return [Check("machine", f"{name}; {platform.platform()}"), Check("versions", versions)]


def report(device: str) -> Iterator[Check]:
    yield from machine(device)
    yield from tested(device)
    print("measuring, which takes a few minutes", flush=True)
    yield from launched(device)
    yield attempt("coding 42 M parameters with 4 bits", partial(coding, device, ADAPTERS))


def show(checks: Iterable[Check]) -> int:
    """Print a table to paste. Returns the exit status."""
    checks = list(checks)
    print("\nPlease paste this table into your report:\n", "| what | result |", "|---|---|", *checks, sep="\n")
    return 0 if all(check.has_passed for check in checks) else 1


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
    chosen = os.environ.get("OFFBEAT_DEVICE") or "cuda"
    if not torch.cuda.is_available() and (chosen.startswith("cuda") or sys.argv[1] == "--whole"):
        sys.exit("torch finds no GPU")
    if sys.argv[1] == "--whole":
        train_fully()
    else:
        sys.exit(show(report(chosen) if sys.argv[1] == "--report" else launched(chosen)))
