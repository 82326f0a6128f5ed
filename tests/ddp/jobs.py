"""Starts the ranks of a script for DDP with the variables that torchrun would set."""

import socket
from pathlib import Path
from typing import NamedTuple

import torch

from tests.support.runs import wait_until

TRAIN, LIBRARIES = (str(Path(__file__).with_name(name)) for name in ("train.py", "libraries.py"))


class Ended(NamedTuple):
    statuses: list[int]
    output: str
    seen: list[dict]  # by rank


def command(method, *words, script=TRAIN):
    """The arguments of Python for a script with a ``method``, or for None with DDP itself."""
    return [*(("-m", "offbeat.ddp", "--method", method) if method else ()), script, *words]


def seen_in(folder, ranks=2):
    files = [folder / f"rank-{rank}.pt" for rank in range(ranks)]
    seen = [torch.load(file) for file in files if file.exists()]
    for file in files:
        file.unlink(missing_ok=True)
    return seen


def run_job(processes, method, *words, ranks=2, script=TRAIN, **variables):
    with socket.create_server(("127.0.0.1", 0)) as free:
        job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1]), "OMP_NUM_THREADS": "1"}
    job |= {"WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": str(ranks), "TORCHELASTIC_RUN_ID": "none"} | variables
    started = [
        processes.start(*command(method, *words, script=script), RANK=str(rank), LOCAL_RANK=str(rank), **job)
        for rank in range(ranks)
    ]
    statuses = [processes.wait(process) for process in started]
    return Ended(statuses, "".join(map(processes.output, started)), seen_in(processes.folder, ranks))


def trained(processes, method, *words, **options):
    """`run_job`, which must succeed."""
    ended = run_job(processes, method, *words, **options)
    assert not any(ended.statuses), ended.output
    assert "Traceback" not in ended.output, ended.output
    return ended


def await_end_of_host(processes):
    assert any(name == "server" for _, name, *_ in processes.children())
    wait_until(lambda: not processes.running("server"), "the end of the host", 30)
