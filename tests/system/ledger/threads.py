"""A run of `training.Script` in the threads of this process, which takes about a second."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import offbeat as ob
from offbeat.replica.exit import _process
from offbeat.runtime.protocol.config import RunConfig
from tests.support import fake_device
from tests.support.runs import ServerThread

from .accounts import IN_BLOCKS
from .books import Books
from .plan import Plan
from .training import Accident, Script


def violations(plan: Plan, folder: Path) -> list[str]:
    """Run a plan, and return what is wrong with its ledger."""
    method = ob.AddedMoves(bits=plan.bits, seconds=plan.seconds, overlap=plan.overlap)
    fake_device.install()
    _process.done.clear()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in IN_BLOCKS.items() if plan.in_blocks else ():
            patch.setattr(name, value)
        run = ServerThread(RunConfig(method, workers=plan.workers, beat=0.05), folder / "run")
        pool = ThreadPoolExecutor(plan.workers)
        try:
            list(pool.map(lambda worker: _keep_running(plan, worker, folder, run), range(plan.workers)))
            run.join()
        finally:
            run.stop()  # first, because workers that hang end when their host does
            pool.shutdown()
    races, fake_device.races[:] = fake_device.races[:], []
    # A thread that makes a worker leave reads the weights while the script goes on, and then checks what it has read.
    return Books(plan, folder).violations() + sorted({race for race in races if "(_leave)" not in race})


def _keep_running(plan: Plan, worker: int, folder: Path, run: ServerThread) -> None:
    """Start a worker's script until it is done, as a launcher does."""
    while True:
        stops: list[threading.Thread] = []

        def stop(replica: ob.Replica, stops: list[threading.Thread] = stops) -> None:
            stops.append(threading.Thread(target=_process._leave, args=(replica._manager.guard, 0.0)))
            stops[-1].start()

        try:
            with fake_device.stream() if plan.device == "fake" else contextlib.nullcontext():
                Script(plan, worker, folder, run.rendezvous(worker), stop=stop).train()
        except Accident:
            continue
        except RuntimeError as error:
            if not (stops and "has left its run" in str(error)):
                raise
        finally:
            for thread in stops:
                thread.join()
        if not stops or worker in run.state.lifecycle.finished:
            return
