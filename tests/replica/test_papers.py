"""Each method in the README's table of papers trains an ordinary script, although one worker crashes and restarts."""

import re
from collections import defaultdict
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.names import method_of
from offbeat.replica.optim.optimizer import _pieces
from offbeat.runtime.protocol.config import RunConfig
from tests import ROOT
from tests.system.disaster.schedule import small_blocks

TABLE = re.findall(r"(?m)^\| \[[^|]*\(docs/papers/[^|]*\|([^|]*)\|", (ROOT / "README.md").read_text("utf-8"))
NAMES = re.findall(r"`([\w-]+)`", "".join(TABLE))
OPTIMIZERS = {"sgd": partial(torch.optim.SGD, lr=0.03, momentum=0.9), "adamw": partial(torch.optim.AdamW, lr=0.1)}
STEPS = 120
LINEAR = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda k: max(0.0, 1 - k / STEPS))
CYCLE = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.05, total_steps=2 * STEPS)  # which also sets momenta


class Job:
    """A linear regression on two workers. The second one crashes in its step ``crash``, and is started again."""

    def __init__(self, clock, method, optimizer, scheduler=None, crash=13, width=4):
        self.clock, self.optimizer, self.scheduler, self.width = clock, optimizer, scheduler, width
        self.inputs = torch.randn(STEPS, 16, width, generator=torch.Generator().manual_seed(0))
        self.run = clock.serve(RunConfig(method, workers=2))
        self.weights = defaultdict(list)  # of each worker, after each round
        self.steps = []  # of each process
        self.start(0)
        second = self.start(1, crash)
        if crash is not None:
            clock.wait_until(lambda: self.steps, "the crash")
            second.kill()
            self.start(1)
        self.run.join()

    def start(self, worker, crash=None):
        rendezvous = self.run.rendezvous(worker)
        rendezvous.system.thread("main", partial(self.script, rendezvous, crash))
        return rendezvous.system

    def script(self, rendezvous, crash):
        model = nn.Linear(self.width, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = self.optimizer and self.optimizer(model.parameters())
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=rendezvous)
        scheduler = self.scheduler and self.scheduler(optimizer or replica)
        if scheduler:
            replica.schedule(scheduler)
        for k, number in enumerate(replica.shard(range(STEPS))):
            if k == crash:
                self.steps.append(k)
            rendezvous.system.sleep(1000 if k == crash else 0.1)
            x = self.inputs[number]
            loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
            loss.backward()
            replica.step(loss)
            if scheduler:
                scheduler.step()
            self.weights[replica.worker.node.step].append(model.weight.detach().clone())
        self.steps.append(k)
        replica.finish()


def test_the_table_has_five_papers():
    assert len(TABLE) == 5


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("name", NAMES)
def test_a_method_trains_a_script_through_a_restart(clock, name, optimizer):
    job = Job(clock, method_of(name), OPTIMIZERS[optimizer], LINEAR)
    assert job.run.succeeded
    assert not job.run.trace().verdict
    assert len(job.steps) == 3
    assert min(job.steps) > 10
    assert float((job.run.x() - 1).square().mean()) < 0.05  # it begins at 1


LOCKSTEP = {
    "a restart": {"optimizer": OPTIMIZERS["adamw"]},
    "a restart in blocks": {"optimizer": OPTIMIZERS["adamw"], "scheduler": LINEAR, "width": 600},
    "a scheduler": {"optimizer": OPTIMIZERS["sgd"], "scheduler": CYCLE, "crash": None},
    "a rate in a tensor": {"optimizer": lambda p: torch.optim.Adam(p, torch.tensor(0.1)), "scheduler": LINEAR},
    "a scheduler without an optimizer": {"optimizer": None, "scheduler": LINEAR},
}


@pytest.mark.parametrize("case", LOCKSTEP)
def test_the_peers_of_all_reduce_have_the_same_bits_after_each_round(clock, case):
    with small_blocks(128) if "blocks" in case else nullcontext():
        job = Job(clock, ob.AllReduce(), **LOCKSTEP[case])
    pairs = [pair for pair in job.weights.values() if len(pair) == 2]
    assert len(pairs) > 40
    assert all(torch.equal(*pair) for pair in pairs)


@pytest.mark.parametrize("peers", [1, 3, 1000])
def test_the_mean_of_equal_settings_is_exact(peers):
    for value in (0.0, 0.1, 0.999, 3e-9):
        mean = sum([torch.tensor(_pieces(value), dtype=torch.float32)] * peers) / peers
        assert sum(mean.tolist()) == value


@pytest.mark.parametrize(
    ("optimizer", "buffering", "is_kept"), [("adamw", None, True), ("sgd", None, False), ("adamw", "reset", False)]
)
def test_slowmo_keeps_the_state_of_adam_and_resets_that_of_sgd(optimizer, buffering, is_kept):
    model = nn.Linear(2, 1)
    own = OPTIMIZERS[optimizer](model.parameters())
    replica = ob.Replica(model, ob.SlowMo(period=2, buffering=buffering), optimizer=own)
    for _ in range(2):
        model(torch.ones(2)).backward()
        replica.step()
    assert bool(own.state) == is_kept
    replica.finish()
