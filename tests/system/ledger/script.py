"""The training script of a run on real processes. Its argument is a `real.Plan` as JSON.

It runs in a folder with copies of `accounts` and `gate`, and notes each step in a file before the run can have it.
"""

import json
import os
import random
import sys
import time
from pathlib import Path

import torch
from accounts import SIZE, STRIDE, direction, loss_of
from gate import Gate

import offbeat as ob

plan, gate, worker = json.loads(sys.argv[1]), Gate(), int(os.environ["OFFBEAT_WORKER"])
dtype, habits = getattr(torch, plan["dtype"]), random.Random(f"{plan['seed']}, {worker}")
model = torch.nn.ParameterList(torch.zeros(SIZE, dtype=dtype).split(STRIDE // 2 * 3))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)


def note(optimizer: torch.optim.Optimizer, *_: object) -> None:
    length = 1.0 if is_edit else optimizer.param_groups[0]["lr"]
    with open(f"steps-{worker}", "a") as file:
        print(json.dumps([minibatch, length, is_edit]), file=file)


optimizer.register_step_post_hook(note)
while worker in plan["late"] and not Path(f"join-{worker}").exists():
    time.sleep(0.005)
replica, length = ob.Replica(model, optimizer=optimizer, watchdog=False), plan["minibatches"] // plan["epochs"]
try:
    for _ in replica.epochs(plan["epochs"]):
        for index in replica.steps(length):
            gate.wait(worker)
            minibatch = replica.worker.begun_leases[-1].number * length + index  # it may be of another epoch
            is_edit = habits.random() < plan["edits"] and replica.worker.node.step > replica.worker.terms.step
            for p, move in zip(model, direction(minibatch, plan["moving"], dtype).split(len(model[0])), strict=True):
                p.grad = 0 * move if is_edit else -move
                if is_edit:
                    with torch.no_grad():
                        p += move
            time.sleep(plan["step"])
            replica.step(loss_of(minibatch))
            if habits.random() < plan["evaluations"]:
                with replica.shipped():
                    time.sleep(10 * plan["step"])
except SystemExit:  # after SIGTERM; with a status of 0 the launcher would not start the worker again
    sys.exit(3)
