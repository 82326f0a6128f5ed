"""Trains one recipe three times: on one machine alone, on four uneven workers, and with DistributedDataParallel.

    python examples/demo.py --out runs/demo

The workers run the README's lines, and name no method. One of them is killed after a quarter of the run, and the launcher
starts it again. DistributedDataParallel would not survive that, so it loses none. It averages four gradients in a step,
and gets twice the learning rate (square-root scaling, as is usual for Adam). All three start from the same weights, with
AdamW, a warm-up and a linear decay. A gradient is worth less on four machines than on one, so those two runs get a third
more of them. The picture demo.png shows the test losses over time: those of a fast worker's own model, and at the end
that of the run's result.

The processes stand for four machines, but share the few cores of this one. So each gradient lasts at least
``--seconds``, mostly by sleeping, and ``--slow`` times as long at worker 0. The machine alone is a fast one. All stay on
the CPU, because a GPU would not shorten their sleep.

The data are scikit-learn's digits, each at all 25 places of a larger image, which makes them slow to learn.
"""

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import psutil
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import offbeat as ob
from offbeat.tasks.data import folder
from offbeat.tasks.digits import load as load_digits
from offbeat.tasks.mnist import load as load_mnist

WORKERS, BATCH, LR, WARM_UP = 4, 32, 0.005, 0.05
MORE = 4 / 3
"""The gradients of four machines, for each one of the machine alone."""
EVERY = 0.4
"""Seconds between two copies of the model, which are evaluated afterwards."""
KILLED = 1
"""The worker that is killed."""
ALONE, OURS, THEIRS = "alone", "offbeat", "ddp"


def dataset(task: str, part: str) -> TensorDataset:
    """The ``part`` "train" or "test", with each image as a vector."""
    if task == "mnist":
        images, labels = getattr(load_mnist(folder()), part)
        return TensorDataset((images.flatten(1) / 255 - 0.1307) / 0.3081, labels)
    images, labels = getattr(load_digits(), part)
    images = (images - images.min()).float().view(-1, 8, 8)
    placed = [F.pad(images, (left, 4 - left, top, 4 - top)) for left in range(5) for top in range(5)]
    return TensorDataset(torch.cat(placed).flatten(1), labels.repeat(25))


def network(data: TensorDataset) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(len(data[0][0]), 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))


def recipe(task: str, steps: int, lr: float) -> tuple[nn.Module, torch.optim.Optimizer, object, DataLoader]:
    """The model, the optimizer, its scheduler, and a loader with ``steps`` minibatches."""
    model = network(data := dataset(task, "train"))
    optimizer = torch.optim.AdamW(model.parameters(), lr)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(1.0, (k + 1) / (WARM_UP * steps), (steps - k) / ((1 - WARM_UP) * steps))
    )
    return model, optimizer, scheduler, DataLoader(data, BATCH, sampler=RandomSampler(data, num_samples=steps * BATCH))


class Machine:
    """Makes a process as slow as the machine that it stands for, and keeps a record of its training."""

    def __init__(self, args: argparse.Namespace, rank: int, is_slow: bool) -> None:
        self.seconds, self.file = args.seconds * (args.slow if is_slow else 1), args.out / f"{args.role}-{rank}.pt"
        self.began = self.copied = time.perf_counter()
        self.gradients, self.models = 0, []

    def loss(self, model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        """The loss of a minibatch. It sleeps here, because the backward pass of DistributedDataParallel communicates."""
        end, loss = time.perf_counter() + self.seconds, F.cross_entropy(model(x), y)
        time.sleep(max(0.0, end - time.perf_counter()))
        self.gradients += 1
        return loss

    def is_due(self) -> bool:
        return time.perf_counter() > self.copied + EVERY

    def copy(self, state: dict[str, Tensor]) -> None:
        self.copied = time.perf_counter()
        self.models.append((self.copied, {name: value.clone() for name, value in state.items()}))

    def finish(self, model: nn.Module) -> None:
        self.copy(model.state_dict())
        torch.save((self.began, self.gradients, self.models), self.file)


def script(args: argparse.Namespace) -> None:
    """The README's lines with a scheduler. Started by itself, this takes the steps of a plain loop."""
    model, optimizer, scheduler, loader = recipe(args.task, args.gradients, LR)
    replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler)
    machine = Machine(args, replica.id, is_slow=replica.id == 0 and replica.workers > 1)
    is_doomed = replica.id == KILLED and not (args.out / "killed").exists()
    for x, y in replica.shard(loader):
        loss = machine.loss(model, x, y)
        loss.backward()
        replica.step(loss)
        scheduler.step()
        if is_doomed and replica.global_step >= args.gradients / 4:
            (args.out / "killed").touch()
            psutil.Process().kill()
        if replica.id == replica.workers - 1 and machine.is_due():
            machine.copy(model.state_dict())  # replica.model_state() would end the round early
    replica.finish()
    machine.finish(model)


def rank(args: argparse.Namespace) -> None:
    """Be one process of DistributedDataParallel."""
    store = (args.out / "store").resolve()
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=args.rank, world_size=WORKERS)
    # The model must be freed before the group. Otherwise its destructor holds the GIL while it waits for gloo's
    # threads, and these may need the GIL to free their last operation.
    in_lockstep(args)
    dist.barrier()
    dist.destroy_process_group()


def in_lockstep(args: argparse.Namespace) -> None:
    model, optimizer, scheduler, loader = recipe(args.task, args.gradients // WORKERS, LR * WORKERS**0.5)
    wrapped = DistributedDataParallel(model)
    torch.manual_seed(1 + args.rank)  # each rank draws other minibatches
    dist.barrier()
    machine = Machine(args, args.rank, is_slow=args.rank == 0)
    for x, y in loader:
        optimizer.zero_grad()
        machine.loss(wrapped, x, y).backward()
        optimizer.step()
        scheduler.step()
        if args.rank == WORKERS - 1 and machine.is_due():
            machine.copy(model.state_dict())
    machine.finish(model)


class Result(NamedTuple):
    """A run. Its seconds count from the first step."""

    seconds: list[float]
    losses: list[float]  # on the test set, at these seconds
    accuracy: float  # at the end
    gradients: list[int]  # of each process
    absence: tuple[float, float] | None  # from the kill of a worker to its next gradient, or to the end


def train(role: str, args: argparse.Namespace) -> Result:
    """Start the processes of one of the three runs, and evaluate their copies of the model when they have ended."""
    length = args.gradients if role == ALONE else WORKERS * round(MORE * args.gradients / WORKERS)
    own = [__file__, "--role", role, "--gradients", str(length)]
    for name in "out", "task", "seconds", "slow":
        own += [f"--{name}", str(getattr(args, name))]
    commands = {
        ALONE: [own],
        OURS: [["-m", "offbeat", "launch", "--workers", str(WORKERS), "--out", str(args.out), *own]],
        THEIRS: [[*own, "--rank", str(k)] for k in range(WORKERS)],
    }[role]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "OFFBEAT_ALLOW_CPU": "1"}
    processes = [subprocess.Popen([sys.executable, *c], env=environment, stdout=subprocess.DEVNULL) for c in commands]
    try:
        for process in processes:
            if process.wait():
                raise SystemExit(f"a process of the run {role!r} has ended with status {process.returncode}")
    finally:
        for process in processes:
            process.terminate()
            process.wait()
    files = sorted(args.out.glob(f"{role}-*.pt"))
    began, gradients, copies = zip(*map(torch.load, files), strict=True)
    model = network(test := dataset(args.task, "test"))
    (images, labels), seconds, losses = test.tensors, [], []
    for moment, state in (min(began), model.state_dict()), *copies[-1]:
        model.load_state_dict(state)
        scores = model(images).detach()
        seconds.append(moment - min(began))
        losses.append(float(F.cross_entropy(scores, labels)))
    for file in files:
        file.unlink()
    result = Result(seconds, losses, float((scores.argmax(1) == labels).float().mean()), list(gradients), None)
    return with_trace(result, ob.Trace.read(args.out / "trace.jsonl")) if role == OURS else result


def with_trace(result: Result, trace: ob.Trace) -> Result:
    """Add what a killed worker could not record itself."""
    gradients, absence = [sum(event.worker == k for event in trace) for k in range(WORKERS)], None
    for crash in (incident.seconds for incident in trace.incidents if incident.what == "crashed"):
        end, shift = trace[-1].seconds, result.seconds[-1] - trace[-1].seconds  # the host's clock began earlier
        back = next((event.seconds for event in trace if event.worker == KILLED and event.seconds > crash), end)
        absence = crash + shift, back + shift
    return result._replace(gradients=gradients, absence=absence)


def report(results: dict[str, Result], args: argparse.Namespace) -> None:
    """Print the table, and write the picture."""
    from matplotlib.ticker import FormatStrFormatter, LogLocator, NullLocator  # the runs need none of these
    from rich.console import Console
    from rich.table import Table

    from offbeat.report import COLOURS, canvas, png

    looks = {
        ALONE: ("one machine alone", COLOURS[7]),
        THEIRS: ("DistributedDataParallel, scaled rate", COLOURS[1]),
        OURS: ("offbeat", COLOURS[0]),
    }
    table = Table("", "seconds", "test loss", "accuracy", "gradients of each worker")
    for role, (label, _) in looks.items():
        r = results[role]
        taken = " ".join(map(str, r.gradients))
        table.add_row(label, f"{r.seconds[-1]:.1f}", f"{r.losses[-1]:.3f}", f"{r.accuracy:.1%}", taken)
    Console(width=None if sys.stdout.isatty() else 120).print(table)

    def draw():
        figure = canvas(8.0, 3.8)
        axes = figure.subplots()
        for role, (label, colour) in looks.items():
            seconds, losses, *_ = results[role]
            label = f"{label}: {losses[-1]:.3f} after {seconds[-1]:.1f} s"
            axes.plot(seconds, losses, "o-", markevery=[-1], color=colour, lw=2, label=label)
        if absence := results[OURS].absence:
            axes.axvspan(
                *absence, color=COLOURS[0], alpha=0.12, lw=0, label="a worker of offbeat is killed, and returns"
            )
        axes.set(xlabel="seconds", ylabel="test loss", yscale="log", xlim=(0, None))
        axes.yaxis.set(major_locator=LogLocator(subs=(1, 2, 3, 5)), minor_locator=NullLocator())
        axes.yaxis.set_major_formatter(FormatStrFormatter("%g"))
        axes.grid(axis="y")
        axes.legend(frameon=False)
        axes.set_title(f"One machine, and {WORKERS} of which one is {args.slow:g} times slower", loc="left")
        return figure

    (args.out / "demo.png").write_bytes(png(draw))
    ours, alone = results[OURS], results[ALONE]
    print(
        f"offbeat is done {alone.seconds[-1] / ours.seconds[-1]:.1f} times sooner than one machine alone, "
        f"and ends with a test loss of {ours.losses[-1]:.3f} against {alone.losses[-1]:.3f}.\n"
        f"picture: {args.out / 'demo.png'}; page of offbeat's run: {args.out / 'index.html'}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("runs/demo"), help="a folder that holds no run yet")
    parser.add_argument("--task", choices=["digits", "mnist"], default="digits", help="mnist needs its files")
    parser.add_argument("--gradients", type=int, default=2400, help="gradients of the machine alone")
    parser.add_argument("--seconds", type=float, default=0.02, help="minimum seconds of a gradient")
    parser.add_argument("--slow", type=float, default=3.0, help="how many times slower worker 0 is")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role:
        (rank if args.role == THEIRS else script)(args)
        return
    if args.gradients < WORKERS:
        parser.error(f"--gradients {args.gradients}: must be at least {WORKERS}, one for each worker")
    print(
        f"{args.task}: offbeat on {WORKERS} workers, then one machine alone and "
        f"DistributedDataParallel.\nThe processes stand for machines: they sleep so that a gradient takes "
        f"{1000 * args.seconds:g} ms, and {args.slow:g} times as long at one worker.\n"
        "Another worker of offbeat is killed on the way.",
        flush=True,
    )
    results = {OURS: train(OURS, args)}
    with ThreadPoolExecutor(1) as pool:  # these two runs mostly sleep, so they can share the cores
        theirs = pool.submit(train, THEIRS, args)
        while not (theirs.done() or (args.out / "store").exists()):  # until its processes have imported torch
            time.sleep(0.1)
        results |= {ALONE: train(ALONE, args), THEIRS: theirs.result()}
    report(results, args)


if __name__ == "__main__":
    main()
