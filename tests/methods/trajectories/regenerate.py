"""Computes stored trajectories again with the public programs that gave them. See ``README.md`` beside this file.

    python tests/methods/trajectories/regenerate.py {gem,gap-aware} CHECKOUT [--out FOLDER]

It takes the start, the workers' order, the learning rates and the gradients from the stored files. The replies come from
the program, which it imports from CHECKOUT. It uses nothing of offbeat, and fails if a reply differs from the stored one.
"""

import argparse
import importlib.util
import json
import sys
import warnings
from collections.abc import Iterator
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from torch import Tensor, nn

FOLDER = Path(__file__).resolve().parent
TOLERANCE = 1e-12
"""The largest difference that another processor or version of torch may cause. The parameters are of the order of 1."""

Line = dict[str, Any]


def vector(values: list[float]) -> Tensor:
    return torch.tensor(values, dtype=torch.float64)


def load(name: str, path: Path) -> ModuleType:
    """Import one file or package of a checkout, without the packages around it."""
    if not path.is_file():
        sys.exit(f"{path} does not exist: give the root of the checkout that {FOLDER / 'README.md'} names")
    spec = importlib.util.spec_from_file_location(name, path)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def gem(checkout: Path, header: Line, visits: list[Line], kappa: float) -> Iterator[Tensor]:
    """The parameters of the authors' ``Worker`` after each ``step``. A tensor stands in for their server's process."""
    sys.modules.update({f"torchvision{part}": MagicMock() for part in ("", ".datasets", ".models", ".transforms")})
    load("utils", checkout / "code/utils.py")
    program = load("gem", checkout / "code/gem.py")
    central = vector(header["start"])

    # Their workers get our parameters, and neither data nor a network.
    program.allocate_model = lambda: nn.ParameterList([torch.zeros_like(central)])
    program.allocate_data_loader = program.total_training_batches = program.socket = MagicMock()
    program.Worker.queue_parameter_server = MagicMock()
    program.D = MagicMock(recv=lambda into, src: into.copy_(central), send=lambda update, dst: central.add_(update))

    (lr,) = {visit["lr"] for visit in visits}  # the program has no schedule
    flags = f"gem.py --world-size {header['workers'] + 1} --learning-rate {lr} --momentum 0.9 --kappa {kappa}".split()
    workers = []
    for number in range(header["workers"]):
        with patch.object(sys, "argv", [*flags, "--rank", str(number + 1)]):
            worker = program.Worker()
            worker.initialize()
        worker.pull()
        workers.append(worker)
    for visit in visits:
        worker = workers[visit["worker"]]
        (parameters,) = worker._model.parameters()
        parameters.grad = vector(visit["gradient"])
        worker.step()
        yield parameters.detach().clone()


def gap_aware(checkout: Path, header: Line, visits: list[Line], momentum: float | None) -> Iterator[Tensor]:
    """The parameters after each step of SGD with this ``momentum``, or else of Adam, behind FTPipe's penalty.

    FTPipe is a pipeline, which stashes the weights of each forward pass. Here those are the worker's last reply.
    """
    program = load("gap_aware", checkout / "pipe/pipeline/gap_aware/__init__.py")
    theta = nn.Parameter(vector(header["start"]))
    if momentum is None:
        adam = load("adam_record", checkout / "pipe/optimizers/adam_record.py").Adam
        optimizer, make_penalty = adam([theta], lr=1.0, weight_decay=0.01), program.AdamGapAware
    else:
        optimizer = torch.optim.SGD([theta], lr=1.0, momentum=momentum, weight_decay=0.01)
        make_penalty = program.GapAware
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: visits[min(step, len(visits) - 1)]["lr"])
    penalty = make_penalty(optimizer)
    with redirect_stdout(None):
        penalty.patch_scheduler(scheduler)  # by which it follows the largest learning rate

    sent = [theta.detach().clone()] * header["workers"]
    for visit in visits:
        theta.grad = vector(visit["gradient"])
        penalty.update_running_stats()
        penalty.apply_on_stashed([[sent[visit["worker"]]]])
        optimizer.step()
        scheduler.step()
        sent[visit["worker"]] = theta.detach().clone()
        yield sent[visit["worker"]]


PROGRAMS = {
    "gem": {"gem": partial(gem, kappa=1.0), "gem-kappa-2": partial(gem, kappa=2.0)},
    "gap-aware": {
        "gap-aware": partial(gap_aware, momentum=0.9),
        "gap-aware-no-momentum": partial(gap_aware, momentum=0.0),
        "gap-aware-adam": partial(gap_aware, momentum=None),
    },
}
"""For each program, the files that it has given, and what computes their replies."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("program", choices=PROGRAMS)
    parser.add_argument("checkout", type=Path, help="the folder of that program's repository")
    parser.add_argument("--out", type=Path, help="a folder for the new files; without it they are only compared")
    args = parser.parse_args()
    if args.out and args.out.resolve() == FOLDER:
        parser.error("the stored files never change: give --out another folder")
    warnings.filterwarnings("ignore", "This overload of .* is deprecated")  # FTPipe's Adam is that of torch 1.4

    differing = []
    for name, compute in PROGRAMS[args.program].items():
        stored = (FOLDER / f"{name}.jsonl").read_text("utf-8")
        header, *visits = map(json.loads, stored.splitlines())
        replies = torch.stack(list(compute(args.checkout, header, visits)))
        lines = [header, *(visit | {"reply": reply} for visit, reply in zip(visits, replies.tolist(), strict=True))]
        text = "".join(json.dumps(line) + "\n" for line in lines)
        if args.out:
            args.out.mkdir(parents=True, exist_ok=True)
            (args.out / f"{name}.jsonl").write_text(text, "utf-8", newline="\n")
        error = float((replies - torch.stack([vector(visit["reply"]) for visit in visits])).abs().max())
        print(f"{name}.jsonl:", "identical" if text == stored else f"the replies differ by up to {error:.1e}")
        if not error <= TOLERANCE:
            differing.append(name)
    if differing:
        sys.exit(f"the program does not give the stored replies of {', '.join(differing)}")


if __name__ == "__main__":
    main()
