"""One process that trains with FairScale's SlowMo: ``python -m tests.methods.fairscale_worker FOLDER RANK``."""

import os
import sys
from pathlib import Path
from typing import Literal, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import offbeat as ob

WORKERS, PERIOD, STEPS = 2, 6, 48
LR, SLOW_LR, BETA = 0.02, 0.8, 0.6


class Case(NamedTuple):
    is_adam: bool = False
    buffering: Literal["maintain", "reset"] = "maintain"
    drop: int = STEPS
    """The step from which the learning rate is a tenth."""
    notes_start: bool = True
    """Whether FairScale is told its starting point. By itself, it takes the parameters after the first step."""


CASES = {
    "Nesterov": Case(),
    "Nesterov with a reset": Case(buffering="reset"),
    "Adam": Case(is_adam=True),
    "a drop between periods": Case(drop=4 * PERIOD),
    "a drop within a period": Case(drop=4 * PERIOD + 3),
    "its own start": Case(notes_start=False),
}


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2))


def problem() -> ob.Supervised:
    numbers = torch.arange(128 * 7, dtype=torch.float64).square().sin().view(128, 7).float()
    examples = numbers[:, :5], numbers[:, 5:]
    return ob.Supervised(network, nn.functional.mse_loss, examples, examples, batch=8)


def train(case: Case, rank: int) -> torch.Tensor:
    torch.jit.script = lambda function: function  # FairScale's batch norm calls it on import, and PyTorch 2.16 has none
    from fairscale.experimental.nn.data_parallel import SlowMoDistributedDataParallel

    task, module = problem(), network()
    vector_to_parameters(task.x0(), module.parameters())
    if case.is_adam:
        optimizer = torch.optim.Adam(module.parameters(), LR)
    else:
        optimizer = torch.optim.SGD(module.parameters(), LR, momentum=0.9, nesterov=True)
    schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [case.drop])
    wrapped = SlowMoDistributedDataParallel(
        module,
        nprocs_per_node=1,
        slowmo_momentum=BETA,
        slowmo_lr=SLOW_LR,
        slowmo_frequency=PERIOD,
        localsgd_frequency=PERIOD,
    )
    if case.notes_start:
        with torch.no_grad():
            wrapped._init_global_momentum_buffers(optimizer)
    for step in range(1, STEPS + 1):
        inputs, targets = task.minibatch(rank, step - 1)
        optimizer.zero_grad()
        task.loss(wrapped(inputs), targets).backward()
        optimizer.step()
        wrapped.perform_slowmo(optimizer)
        schedule.step()
        if case.buffering == "reset" and step % PERIOD == 0:  # the paper does so, and FairScale leaves it to its user
            optimizer.state.clear()
    return parameters_to_vector(module.parameters()).detach()


def main(folder: Path, rank: int) -> None:
    torch.set_num_threads(1)
    torch.cuda.synchronize = lambda: None  # FairScale's only use of a GPU here
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", (folder / "store").as_uri(), rank=rank, world_size=WORKERS)
    parameters = {name: train(case, rank) for name, case in CASES.items()}
    if rank == 0:
        torch.save(parameters, folder / "parameters.pt")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
