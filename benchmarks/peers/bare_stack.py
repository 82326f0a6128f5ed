"""The least that an exchange of the stack can cost, between two processes.

- ``gloo``: one sends a vector and receives it again, and nothing is computed.
- ``diloco``: both send their model over one TCP connection, a block at a time. When all has arrived and is finite, they
  take the outer step in place.
"""

import os
import socket
import sys
import threading

import torch
import torch.distributed as dist
from stack import parameters, report, size

BLOCK = 1 << 20
OUTER_LR, MOMENTUM = 0.4, 0.6


def round_trips(x: torch.Tensor) -> None:
    def trip() -> None:
        for move in (dist.recv, dist.send) if rank else (dist.send, dist.recv):
            move(x, 1 - rank)

    report(trip, dist.barrier)


def connect() -> socket.socket:
    address = "127.0.0.1", int(os.environ["MASTER_PORT"]) + 1
    if rank:
        dist.barrier()
        return socket.create_connection(address)
    with socket.create_server(address) as listener:
        dist.barrier()
        return listener.accept()[0]


def outer_steps(x: torch.Tensor) -> None:
    link, vectors = connect(), (x, torch.zeros_like(x), x.clone(), torch.zeros_like(x))
    blocks = list(zip(*(vector.split(BLOCK) for vector in vectors), strict=True))

    def exchange() -> None:
        sender = threading.Thread(target=link.sendall, args=(x.numpy().data.cast("B"),))
        sender.start()
        for own, mean, _, _ in blocks:
            link.recv_into(mean.numpy().data.cast("B"), mean.nbytes, socket.MSG_WAITALL)
            if not mean.lerp_(own, 0.5).sum().isfinite():
                raise FloatingPointError("the mean is not finite")
        sender.join()
        for own, mean, slow, velocity in blocks:
            change = mean.sub_(slow)
            torch.add(change, velocity, alpha=MOMENTUM, out=velocity)
            own.copy_(slow.add_(change.add_(velocity, alpha=MOMENTUM), alpha=OUTER_LR))

    with link:
        report(exchange, dist.barrier)


torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = dist.get_rank()
{"gloo": round_trips, "diloco": outer_steps}[sys.argv[1]](torch.full((size(parameters()),), 1.0 + rank))
dist.barrier()
dist.destroy_process_group()
