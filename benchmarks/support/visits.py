"""Times the exchanges of workers with a real server, which takes a plain ASGD step at each."""

import logging
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.multiprocessing as mp

import offbeat as ob
from offbeat._base.log import WORKER
from offbeat.entry import join_server
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.parameter_server.exchange import RemoteServer
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.dialing import Applicant, OwnModel

TOKEN, TIMEOUT, REPEATS = "bench", 120.0, 5


def exchange(address: str, me: int, d: int, count: int, barrier_and_queue: Any, device: str) -> None:
    """Run a worker that only exchanges. Its model is on ``device``.

    It waits at the barrier before each repeat, and puts the seconds of ``count`` exchanges into the queue after it.
    """
    torch.set_num_threads(1)
    rendezvous = Rendezvous((address,), TOKEN, me, repr(ob.methods.ASGD(lr=1e-6)), timeout=TIMEOUT)
    worker = join_server(RemoteServer(Applicant(rendezvous, OwnModel(torch.zeros(d, device=device)), {}, read)), WORKER)
    g = torch.full((d,), 1e-3, device=device)
    for _ in range(3):
        worker.step(g, 0.0)
    for _ in range(REPEATS):
        barrier_and_queue[0].wait()
        start = time.perf_counter()
        for _ in range(count):
            worker.step(g, 0.0)
        barrier_and_queue[1].put(time.perf_counter() - start)
    worker.leave(done=True)


def exchange_seconds(
    transport: str, d: int, workers: int, count: int, device: str = "cpu", server: str = "cpu"
) -> list[float]:
    """Seconds per exchange in each repeat, with ``workers`` workers that exchange at the same time.

    The workers' models are on ``device``, that of the server is on ``server``.
    """
    with tempfile.TemporaryDirectory() as folder:
        config = RunConfig(
            ob.methods.ASGD(lr=1e-6), None, workers, transport=transport, timeout=TIMEOUT, every=1e9, device=server
        )
        host = Host(config, TOKEN, Path(folder), read, logging.Logger("bench"))
        thread = threading.Thread(target=host.run)
        thread.start()
        context = mp.get_context("spawn")
        barrier_and_queue = context.Barrier(workers + 1), context.Queue()
        address = f"127.0.0.1:{host.port}"
        processes = [
            context.Process(target=exchange, args=(address, i, d, count, barrier_and_queue, device))
            for i in range(workers)
        ]
        for process in processes:
            process.start()
        try:
            seconds = []
            for _ in range(REPEATS):
                barrier_and_queue[0].wait(60)
                seconds.append(max(barrier_and_queue[1].get(timeout=120) for _ in processes))
        finally:
            for process in processes:
                process.join(30)
                process.kill()
            host.stop()
            thread.join()
    return [s / (count * workers) for s in seconds]
