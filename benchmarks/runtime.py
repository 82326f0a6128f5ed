"""Real exchanges: a worker's push and pull through the server, against the bare transport of as many bytes.

A ratio is the time of the bare transport over that of an exchange, so 1 means that an exchange costs nothing else. The
bare transport for TCP is a ping-pong between two processes over one connection. For shared memory, each way consists of
a copy into memory that both processes map, one byte over a connection as a signal, and a copy out of the memory.

The server takes a plain ASGD step at each visit.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.multiprocessing as mp
from torch import Tensor

import offbeat as ob
from offbeat._base.log import WORKER
from offbeat.names import read
from offbeat.runtime.host.host import Host
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.parcel import view
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.exchange import RemoteServer
from offbeat.runtime.worker.joining import Applicant
from offbeat.runtime.worker.own_model import OwnModel
from offbeat.runtime.worker.worker import Worker

from .measure import Row

SIZES = {"6 k": 6_000, "1 M": 1_000_000, "25 M": 25_000_000}
WORKERS = (1, 2, 4)
TOKEN, TIMEOUT, REPEATS = "bench", 120.0, 5
Put, Take = Callable[[Tensor], None], Callable[[], Tensor]


def exchange(address: str, me: int, d: int, count: int, barrier_and_queue: Any, device: str) -> None:
    """Run a worker that only exchanges. Its model is on ``device``.

    It waits at the barrier before each repeat, and puts the seconds of ``count`` exchanges into the queue after it.
    """
    torch.set_num_threads(1)
    rendezvous = Rendezvous((address,), TOKEN, me, repr(ob.methods.ASGD(lr=1e-6)), timeout=TIMEOUT)
    worker = Worker(RemoteServer(Applicant(rendezvous, OwnModel(torch.zeros(d, device=device)), {}, read)), WORKER)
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


def ours(transport: str, d: int, workers: int, count: int, device: str = "cpu", server: str = "cpu") -> list[float]:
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


def echo(port: int, memory: Tensor | None, size: int) -> None:
    """Run the other end of a bare transport, which sends everything back."""
    torch.set_num_threads(1)
    with socket.create_connection(("127.0.0.1", port)) as sock:
        put, take = bare(sock, memory, size, 1)
        with contextlib.suppress(ConnectionError):
            while True:
                put(take())


def bare(sock: socket.socket, memory: Tensor | None, size: int, end: int) -> tuple[Put, Take]:
    """Functions that send and receive a payload of ``size`` bytes, without frames, checksums, a server or a handler.

    ``memory`` is mapped by both processes, ``uint8 Tensor[2, size]``; None: payloads use the connection. ``end`` is 0
    in one process and 1 in the other.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def read(data: memoryview) -> None:
        while len(data):
            count = sock.recv_into(data)
            if not count:
                raise ConnectionError
            data = data[count:]

    def put(data: Tensor) -> None:
        if memory is None:
            sock.sendall(view(data))
        else:
            memory[end].copy_(data)
            sock.sendall(b"!")

    def take() -> Tensor:
        if memory is not None:
            read(memoryview(bytearray(1)))
            return memory[1 - end].clone()
        data = torch.empty(size, dtype=torch.uint8)
        read(view(data))
        return data

    return put, take


def theirs(transport: str, d: int, count: int) -> list[float]:
    """Seconds of one round trip over the bare transport, in each repeat."""
    size = 4 * d
    memory = torch.zeros(2, size, dtype=torch.uint8).share_memory_() if transport == "shared" else None
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = mp.get_context("spawn").Process(target=echo, args=(listener.getsockname()[1], memory, size))
        process.start()
        sock, _ = listener.accept()
    data, seconds = torch.full((size,), 1, dtype=torch.uint8), []
    try:
        with sock:
            put, take = bare(sock, memory, size, 0)
            for repeat in range(REPEATS + 1):
                start = time.perf_counter()
                for _ in range(count if repeat else 3):
                    put(data)
                    take()
                seconds.append((time.perf_counter() - start) / count)
    finally:
        process.join(30)
        process.kill()
    return seconds[1:]


def run() -> list[Row]:
    rows = []
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    for transport in ("shared", "tcp"):
        for name, d in SIZES.items():
            count = max(3, min(400, 100_000_000 // d))
            alone = theirs(transport, d, count)
            group = f"{transport}, {name} parameters"
            rows.append(Row("the bare transport", "round trips/s", tuple(1 / s for s in alone), group, peer=True))
            for workers in WORKERS:
                each = ours(transport, d, workers, max(2, count // workers))
                crowd = f"{workers} worker{'s' * (workers > 1)}"
                rows.append(Row(crowd, "exchanges/s", tuple(1 / s for s in each), group))
                pairs = zip(sorted(alone), sorted(each), strict=True)
                rows.append(Row(f"{crowd} / bare", "x", tuple(a / s for a, s in pairs), group))
    torch.set_num_threads(threads)
    return rows


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    for row in run():
        print(row.what, row.unit, row.median)
