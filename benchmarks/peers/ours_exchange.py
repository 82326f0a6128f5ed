"""offbeat: exchanges of a worker with ``offbeat server``, over the transport that is the script's argument."""

import os
import sys
from dataclasses import replace

import torch
from work import LR, SIZE, mode, timed

import offbeat as ob
from offbeat._base.log import WORKER
from offbeat.kernels.home import Home
from offbeat.names import read
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.entry import enter

torch.set_num_threads(1)
method, port = f"ASGD(lr={LR})", os.environ["MASTER_PORT"]
os.environ["OFFBEAT_TOKEN"] = "bench"
if os.environ["RANK"] == "0":
    flags = ["--port", port, "--transport", mode(), "--method", method, "--out", os.environ["OFFBEAT_OUT"], "--status"]
    os.execv(sys.executable, [sys.executable, "-m", "offbeat", "server", *flags, "--every", "1000000"])

rendezvous = replace(Rendezvous.read(), servers=(f"127.0.0.1:{port}",), worker=0, job=None)
model, gradient = torch.zeros(SIZE), torch.full((SIZE,), 1e-3)
homes = [Home([t].__getitem__, [SIZE], t.dtype) for t in (model, gradient)]  # as a `Replica` lends its tensors
worker = enter(rendezvous, homes[0], read(method), {}, read, WORKER)
g = homes[1].lend()
timed(lambda: worker.step(g, 0.0), 0, ob.__version__, warm=5, count=20)
worker.leave(done=True)
