"""Trains one recipe three times at once: on one machine alone, on four uneven workers, and with DistributedDataParallel.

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
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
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
LABELS = {OURS: "offbeat", THEIRS: "DistributedDataParallel", ALONE: "one machine alone"}
LINE_EVERY, BAR = 4.0, 16
"""The seconds between two lines about the race, and the characters of a bar in them."""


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
        self.progress, started = args.out / f"{args.role}.done", args.out / "started"
        if args.role == OURS:
            started.touch()
        while not started.exists():  # the others wait for offbeat's first worker
            time.sleep(0.02)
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

    def copy(self, state: dict[str, Tensor], done: float) -> None:
        """Keep the model's ``state``, and publish the share of the run that is ``done``, as the size of a file."""
        os.truncate(self.progress, round(100 * done))
        self.copied = time.perf_counter()
        self.models.append((self.copied, {name: value.clone() for name, value in state.items()}))

    def finish(self, model: nn.Module) -> None:
        self.copy(model.state_dict(), 1.0)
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
            state = model.state_dict()  # replica.model_state() would end the round early
            machine.copy(state, replica.global_step / args.gradients)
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
            machine.copy(model.state_dict(), machine.gradients / len(loader))
    machine.finish(model)


class Result(NamedTuple):
    """A run. Its seconds count from the first step."""

    seconds: list[float]
    losses: list[float]  # on the test set, at these seconds
    accuracy: float  # at the end
    gradients: list[int]  # of each process
    absence: tuple[float, float] | None  # from the kill of a worker to its next gradient, or to the end


def of_run(role: str, args: argparse.Namespace, rank: int = 0) -> argparse.Namespace:
    """The arguments for a process of one of the three runs."""
    gradients = args.gradients if role == ALONE else WORKERS * round(MORE * args.gradients / WORKERS)
    return argparse.Namespace(**vars(args) | {"role": role, "gradients": gradients, "rank": rank})


def race(args: argparse.Namespace) -> None:
    """Run all three at the same time, which they can because they mostly sleep, and show how far they are."""
    own = [f"--{name}={value}" for name, value in vars(of_run(OURS, args)).items()]
    launch = [sys.executable, "-m", "offbeat", "launch", "--workers", str(WORKERS), "--out", str(args.out), __file__]
    context = multiprocessing.get_context("fork" if sys.platform == "linux" else "spawn")  # a fork has PyTorch loaded
    rivals = [context.Process(target=script, args=[of_run(ALONE, args)])]
    rivals += [context.Process(target=rank, args=[of_run(THEIRS, args, k)]) for k in range(WORKERS)]
    with ExitStack() as stack:
        output = stack.enter_context(open(log := args.out / "launch.txt", "wb"))
        launcher = stack.enter_context(subprocess.Popen([*launch, *own], stdout=output, stderr=output))
        stack.callback(launcher.terminate)
        for process in rivals:
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        for line in commentary(args.out):
            if launcher.poll():
                raise SystemExit(
                    f"{log.read_text(errors='replace')}offbeat has ended with status {launcher.returncode}"
                )
            if status := next(filter(None, (process.exitcode for process in rivals)), None):
                raise SystemExit(f"a process of the other two runs has ended with status {status}")
            if launcher.returncode == 0 and not any(process.is_alive() for process in rivals):
                return
            if line:
                print(line, flush=True)
            time.sleep(0.1)


def commentary(out: Path) -> Iterator[str]:
    """Whenever it is asked, a line about the race, or none."""
    yield f"Starting offbeat's host and its {WORKERS} workers, each of which loads PyTorch ..."
    while not (out / "started").exists():
        yield ""
    yield "\nseconds  " + "".join(f"{label:{BAR + 8}}" for label in LABELS.values())
    began, lines, has_told = time.perf_counter(), 0, False
    while True:
        if not has_told and (has_told := (out / "killed").exists()):
            yield f"         worker {KILLED} of offbeat is killed; the others go on, and the launcher starts it again"
        elif (seconds := time.perf_counter() - began) >= LINE_EVERY * (lines + 1):
            shares, lines = [(out / f"{role}.done").stat().st_size / 100 for role in LABELS], lines + 1
            yield f"{seconds:7.0f}  " + "".join(f"{'#' * round(BAR * done):.<{BAR}} {done:4.0%}   " for done in shares)
        else:
            yield ""


def result_of(role: str, args: argparse.Namespace) -> Result:
    """Evaluate the copies of the model that a run has left."""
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
        axes.set_title(f"{WORKERS} emulated machines, one of them slow, against one alone", loc="left")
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
    parser.add_argument("--gradients", type=int, default=1600, help="gradients of the machine alone")
    parser.add_argument("--seconds", type=float, default=0.025, help="minimum seconds of a gradient")
    parser.add_argument("--slow", type=float, default=3.0, help="how many times slower worker 0 is")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    parser.add_argument("--rank", type=int, default=0, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role:
        script(args)
        return
    if args.gradients < WORKERS:
        parser.error(f"--gradients {args.gradients}: must be at least {WORKERS}, one for each worker")
    if (args.out / "started").exists() or (args.out / "trace.jsonl").exists():
        parser.error(f"--out {args.out}: it holds a run already; delete it, or choose another folder")
    print(
        f"A race on {args.task}: offbeat and DistributedDataParallel on {WORKERS} machines each, and one machine alone.\n"
        f"Processes stand for the machines: they sleep so that a gradient takes {1000 * args.seconds:g} ms, and "
        f"{args.slow:g} times as long on one of the {WORKERS}.\n\nLoading the data and PyTorch's optimizers ...",
        flush=True,
    )
    os.environ.update(OMP_NUM_THREADS="1", OFFBEAT_ALLOW_CPU="1")
    torch.set_num_threads(1)
    recipe(args.task, 1, LR)  # after an installation, each process would compile the modules that this imports
    args.out.mkdir(parents=True, exist_ok=True)
    for role in LABELS:
        (args.out / f"{role}.done").touch()
    race(args)
    report({role: result_of(role, args) for role in LABELS}, args)


if __name__ == "__main__":
    main()
