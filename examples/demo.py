"""Three unequal PCs share the steps of one script, and race the fastest of them alone.

    python examples/demo.py --out runs/demo

Both runs use `train`, an ordinary loop with gradient accumulation. One PC is killed after a quarter of the run, and the
launcher starts it again. The picture demo.png shows that both runs have the same loss at each step, and that the three
PCs get there sooner.

Processes stand for the PCs, but share the few cores of this machine. So a micro-batch lasts at least ``--seconds`` on the
fastest one, mostly by sleeping. All stay on the CPU, because a GPU would not shorten their sleep.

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
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import offbeat as ob
from offbeat.tasks.digits import load as load_digits

SPEEDS = 1.0, 0.9, 0.7
"""Of the PCs."""
KILLED = 1
"""The PC that is killed."""
BATCH, ACCUMULATION, LR, WARM_UP = 16, 10, 0.01, 0.05
ALONE, SHARED = "alone", "shared"
LABELS = {SHARED: f"{len(SPEEDS)} PCs with offbeat", ALONE: "the fastest PC alone"}
LINE_EVERY, BAR = 4.0, 24
"""The seconds between two lines about the race, and the characters of a bar in them."""


def dataset(part: str) -> TensorDataset:
    """The ``part`` "train" or "test", with each image as a vector."""
    images, labels = getattr(load_digits(), part)
    images = (images - images.min()).float().view(-1, 8, 8)
    placed = [F.pad(images, (left, 4 - left, top, 4 - top)) for left in range(5) for top in range(5)]
    return TensorDataset(torch.cat(placed).flatten(1), labels.repeat(25))


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(144, 128), nn.GELU(), nn.Linear(128, 128), nn.GELU(), nn.Linear(128, 10))


def train(args: argparse.Namespace) -> None:
    """The script. Started by itself, it takes the steps of a plain loop."""
    torch.manual_seed(0)
    model, data, steps = network(), dataset("train"), args.steps
    loader = DataLoader(data, BATCH, sampler=RandomSampler(data, num_samples=steps * ACCUMULATION * BATCH))
    optimizer = torch.optim.AdamW(model.parameters(), LR)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(1.0, (k + 1) / (WARM_UP * steps), (steps - k) / ((1 - WARM_UP) * steps))
    )
    replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler)
    replica.share_steps()
    pc = PC(args, replica)
    for _ in replica.epochs(1):
        for micro_batches in replica.shard(loader, accumulate=ACCUMULATION):
            for x, y in micro_batches:
                loss = F.cross_entropy(model(x), y) / len(micro_batches)
                pc.compute()
                loss.backward()
                micro_batches.record(loss=loss)
            replica.step(micro_batches.total("loss"))
            scheduler.step()
            pc.after_step()
    replica.finish()
    pc.finish()


class PC:
    """Makes the process of a ``replica`` as slow as the PC that it stands for, and keeps a record of its training."""

    def __init__(self, args: argparse.Namespace, replica: ob.Replica) -> None:
        self.args, self.replica = args, replica
        self.weights: list[tuple[float, torch.Tensor]] = []  # at the start and after each step, with the time
        if args.role == SHARED:
            (args.out / f"ready-{replica.id}").touch()
        while not has_started(args.out):
            time.sleep(0.02)
        self._record()

    def compute(self) -> None:
        time.sleep(self.args.seconds / SPEEDS[self.replica.id])

    def after_step(self) -> None:
        self._record()
        killed = self.args.out / "killed"
        if self.replica.id == KILLED and self.replica.global_step >= self.args.steps / 4 and not killed.exists():
            killed.touch()
            psutil.Process().kill()

    def _record(self) -> None:
        """The size of a file tells the race how many steps are done."""
        if self.replica.main:
            weights = nn.utils.parameters_to_vector(self.replica.model.parameters()).detach()
            self.weights.append((time.perf_counter(), weights))
            os.truncate(self.args.out / f"{self.args.role}.done", len(self.weights) - 1)

    def finish(self) -> None:
        if self.replica.main:
            torch.save(self.weights, self.args.out / f"{self.args.role}.pt")


def has_started(out: Path) -> bool:
    return all((out / f"ready-{k}").exists() for k in range(len(SPEEDS)))


def race(args: argparse.Namespace) -> None:
    """Do both runs at the same time, which they can because they mostly sleep, and show how far they are."""
    own = [f"--{name}={value}" for name, value in (vars(args) | {"role": SHARED}).items()]
    launch = [
        sys.executable,
        "-m",
        "offbeat",
        "launch",
        "--exact",
        "--workers",
        str(len(SPEEDS)),
        "--out",
        str(args.out),
    ]
    context = multiprocessing.get_context("fork" if sys.platform == "linux" else "spawn")  # a fork has PyTorch loaded
    alone = context.Process(target=train, args=[argparse.Namespace(**vars(args) | {"role": ALONE})])
    with ExitStack() as stack:
        output = stack.enter_context(open(log := args.out / "launch.txt", "wb"))
        launcher = stack.enter_context(subprocess.Popen([*launch, __file__, *own], stdout=output, stderr=output))
        stack.callback(launcher.terminate)
        alone.start()
        stack.callback(alone.join)
        stack.callback(alone.kill)
        for line in commentary(args):
            if status := launcher.poll():
                raise SystemExit(f"{log.read_text(errors='replace')}offbeat has ended with status {status}")
            if alone.exitcode:
                raise SystemExit(f"the run alone has ended with status {alone.exitcode}")
            if launcher.returncode == 0 and not alone.is_alive():
                return
            if line:
                print(line, flush=True)
            time.sleep(0.1)


def commentary(args: argparse.Namespace) -> Iterator[str]:
    """Whenever it is asked, a line about the race, or none."""
    yield f"Starting offbeat's host and its {len(SPEEDS)} workers, each of which loads PyTorch ..."
    while not has_started(args.out):
        yield ""
    yield "\nseconds  " + "".join(f"{label:{BAR + 8}}" for label in LABELS.values())
    began, lines, has_told = time.perf_counter(), 0, False
    while True:
        if not has_told and (has_told := (args.out / "killed").exists()):
            yield "         a PC is killed; the others go on, and the launcher starts it again"
        elif (seconds := time.perf_counter() - began) >= LINE_EVERY * (lines + 1):
            shares, lines = [(args.out / f"{role}.done").stat().st_size / args.steps for role in LABELS], lines + 1
            yield f"{seconds:7.0f}  " + "".join(f"{'#' * round(BAR * done):.<{BAR}} {done:4.0%}   " for done in shares)
        else:
            yield ""


class Result(NamedTuple):
    """A run, at its start and after each step."""

    seconds: list[float]
    losses: list[float]  # on the test set
    accuracy: float  # at the end


@torch.no_grad()
def result_of(file: Path) -> Result:
    """Evaluate the weights that a run has left in a ``file``, and delete that."""
    record, model, (images, labels), losses = torch.load(file), network(), dataset("test").tensors, []
    for _, weights in record:
        nn.utils.vector_to_parameters(weights, model.parameters())
        losses.append(float(F.cross_entropy(scores := model(images), labels)))
    file.unlink()
    seconds = [moment - record[0][0] for moment, _ in record]
    return Result(seconds, losses, float((scores.argmax(1) == labels).float().mean()))


def absence(trace: ob.Trace) -> range:
    """The steps that the killed PC has missed."""
    helped = [step for step, event in enumerate(trace, 1) if event.extra.get(f"share_{KILLED}", 0) > 0]
    ends = [*helped, len(trace) + 1]
    return max((range(last + 1, back) for last, back in zip(helped, ends[1:], strict=True)), key=len, default=range(0))


def report(results: dict[str, Result], out: Path) -> None:
    """Print the table, and write the picture."""
    from matplotlib.ticker import FormatStrFormatter, LogLocator, NullLocator  # the runs need none of these
    from rich.console import Console
    from rich.table import Table

    from offbeat.report import COLOURS, canvas, png

    table = Table("", "steps", "seconds", "test loss", "accuracy")
    for role, (seconds, losses, accuracy) in results.items():
        table.add_row(LABELS[role], str(len(losses) - 1), f"{seconds[-1]:.1f}", f"{losses[-1]:.4f}", f"{accuracy:.1%}")
    Console(width=None if sys.stdout.isatty() else 120).print(table)
    shared, alone, away = results[SHARED], results[ALONE], absence(ob.Trace.read(out / "trace.jsonl"))

    def draw():
        figure = canvas(9.0, 3.6)
        by_step, by_time = figure.subplots(1, 2, sharey=True)
        for role, colour, width in (ALONE, COLOURS[7], 5), (SHARED, COLOURS[0], 1.8):
            seconds, losses, _ = results[role]
            by_step.plot(losses, color=colour, lw=width, alpha=0.5 if role == ALONE else 1, label=LABELS[role])
            label = f"{losses[-1]:.3f} after {seconds[-1]:.0f} s"
            by_time.plot(seconds, losses, "o-", markevery=[-1], color=colour, lw=1.8, label=label)
        if away:
            shade = {"color": COLOURS[1], "alpha": 0.15, "lw": 0}
            by_step.axvspan(away[0] - 1, away[-1], label="one PC is dead", **shade)
            by_time.axvspan(shared.seconds[away[0] - 1], shared.seconds[away[-1]], **shade)
        by_step.set(ylabel="test loss", yscale="log")
        by_step.yaxis.set(major_locator=LogLocator(subs=(1, 2, 3, 5)), minor_locator=NullLocator())
        by_step.yaxis.set_major_formatter(FormatStrFormatter("%g"))
        for axes, unit, title in (by_step, "steps", "The same model"), (by_time, "seconds", "Sooner"):
            axes.set(xlabel=unit, xlim=(0, None))
            axes.set_title(title, loc="left")
            axes.grid(axis="y")
            axes.legend(frameon=False)
        return figure

    (out / "demo.png").write_bytes(png(draw))
    apart = max(abs(ours - theirs) for ours, theirs in zip(shared.losses, alone.losses, strict=True))
    print(
        f"The {len(SPEEDS)} PCs are {alone.seconds[-1] / shared.seconds[-1]:.1f} times as fast as the fastest one alone, "
        f"although one has missed {len(away)} steps.\nAt no step do the test losses differ by more than {apart:.1g}.\n"
        f"picture: {out / 'demo.png'}; page of the run: {out / 'index.html'}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("runs/demo"), help="a folder that holds no run yet")
    parser.add_argument("--steps", type=int, default=120, help="of each run")
    parser.add_argument("--seconds", type=float, default=0.04, help="of a micro-batch on the fastest PC")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role:
        train(args)
        return
    if args.steps < 1:
        parser.error(f"--steps {args.steps}: must be at least 1")
    if (args.out / "ready-0").exists() or (args.out / "trace.jsonl").exists():
        parser.error(f"--out {args.out}: it holds a run already; delete it, or choose another folder")
    print(
        f"A race: {len(SPEEDS)} PCs share the {ACCUMULATION} micro-batches of each step, against the fastest one alone.\n"
        f"Processes stand for the PCs: they sleep so that a micro-batch takes "
        f"{', '.join(f'{1000 * args.seconds / speed:.3g}' for speed in SPEEDS)} ms.\n",
        flush=True,
    )
    os.environ.update(OMP_NUM_THREADS="1", OFFBEAT_ALLOW_CPU="1")
    torch.set_num_threads(1)
    torch.optim.AdamW(network().parameters())  # after an installation, each process would compile what this imports
    dataset("train")
    args.out.mkdir(parents=True, exist_ok=True)
    for role in LABELS:
        (args.out / f"{role}.done").touch()
    race(args)
    report({role: result_of(args.out / f"{role}.pt") for role in LABELS}, args.out)


if __name__ == "__main__":
    main()
