"""The settings with which worker 0 begins are the run's. A worker with others takes them or is refused, and the host says so."""

import math
from dataclasses import replace
from functools import partial
from itertools import islice

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR, MultiStepLR, StepLR

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig

METHOD = ob.methods.AsyncLocalSGD(period=1)
CONFIG = RunConfig(METHOD, workers=2, beat=0.05)
DATA = list(range(10))


class Script:
    def __init__(self, run, worker, schedule=None, is_given=True, steps_done=0, kind=torch.optim.AdamW, **settings):
        model = nn.ParameterDict({"w": torch.zeros(3)})
        self.optimizer = kind(model.parameters(), **{"lr": 0.1} | settings)
        self.scheduler = schedule and schedule(self.optimizer)
        self.optimizer.step()
        for _ in range(steps_done):
            self.scheduler.step()
        given = self.scheduler if is_given else None
        self.replica = ob.Replica(model, optimizer=self.optimizer, scheduler=given, rendezvous=run.rendezvous(worker))

    @property
    def group(self):
        return self.optimizer.param_groups[0]

    def step(self):
        self.replica.model["w"].sum().backward()
        self.replica.step()

    def one_step(self, first_epoch=0, end=9):
        """Take the first step of the run's present epoch, and stay in the loop."""
        self.epochs = self.replica.epochs(first_epoch, end)
        next(self.epochs)
        self.loop = iter(self.replica.shard(DATA))
        next(self.loop)
        self.step()
        return self

    def train(self, *epochs, only=None):
        for _ in islice(self.replica.epochs(*epochs), only):
            for _ in self.replica.shard(DATA):
                self.step()
            self.scheduler.step()


def said(run, text):
    run.clock.wait_until(lambda: any(text in notice for notice in run.notices()), f"the host to say {text!r}")


def test_a_worker_takes_the_rate_and_the_other_numbers(clock):
    run = clock.serve(CONFIG)
    main = Script(run, 0).one_step()
    guest = Script(run, 1, lr=0.5, betas=(0.5, 0.9), weight_decay=0.3).one_step()
    assert {key: guest.group[key] for key in main.group if key != "params"}.items() <= main.group.items()
    said(run, "worker 1: its settings differ from those that worker 0 began with, so it takes these: lr=0.1 for lr=0.5")


def test_a_worker_that_is_there_before_the_main_one_takes_them_soon(clock):
    run = clock.serve(replace(CONFIG, linger=1.0))  # it begins when it has waited so long
    guest = Script(run, 1, lr=0.5).one_step()
    main = Script(run, 0).one_step()
    next(guest.loop)
    assert guest.group["lr"] == main.group["lr"] == 0.1


def test_equal_settings_are_not_mentioned(clock):
    run = clock.serve(CONFIG)
    for worker in range(2):
        Script(run, worker, lambda optimizer: StepLR(optimizer, 2)).train(3, only=2)
    assert not run.notices()


def test_a_worker_without_the_checkpoint_takes_the_position_of_the_scheduler(clock):
    run, schedule = clock.serve(CONFIG), lambda optimizer: StepLR(optimizer, 2, 0.5)
    main = Script(run, 0, schedule, steps_done=4).one_step(4)
    guest = Script(run, 1, schedule).one_step()
    assert (guest.scheduler.last_epoch, guest.group["lr"]) == (4, main.group["lr"])
    said(run, "step 4 of its StepLR for step 0")


def test_a_worker_with_another_schedule_is_refused(clock):
    run, schedule = clock.serve(CONFIG), lambda optimizer: StepLR(optimizer, 2)
    main, guest = Script(run, 0, schedule).one_step(), Script(run, 1, schedule, lr=0.5)
    with pytest.raises(ValueError, match=r"it begins at lr=0\.5, and not at 0\.1"):
        guest.one_step()
    guest.replica.leave(done=False)
    said(run, "worker 1: it is refused, because its learning rate schedule differs")
    main.replica.leave()


@pytest.mark.parametrize(
    ("name", "other", "text"),
    [
        ("optimizer", {"kind": torch.optim.Adam}, "its optimizer is Adam with 1 groups, and that of worker 0 is AdamW"),
        ("length", {"schedule": lambda optimizer: StepLR(optimizer, 3)}, "its schedule has step_size = 3, and that of"),
    ],
)
def test_a_worker_with_another_optimizer_or_length_is_refused_unless_that_may_differ(clock, name, other, text):
    run, usual = clock.serve(CONFIG), {"schedule": lambda optimizer: StepLR(optimizer, 2)}
    main, guest = Script(run, 0, **usual).one_step(), Script(run, 1, **usual | other)
    with pytest.raises(ValueError, match=f"{text}.*--may-differ {name}"):
        guest.one_step()
    guest.replica.leave(done=False)
    said(run, f"worker 1: it is refused, because {text}")
    run.rendezvous = partial(run.rendezvous, may_differ=(name,))
    assert Script(run, 1, **usual | other).one_step().replica.global_step > 0
    main.replica.leave()


def test_a_run_that_is_started_again_may_have_other_settings(clock):
    run = clock.serve(CONFIG)
    Script(run, 0).one_step().replica.leave(done=False)
    run.stop()
    run = clock.serve(CONFIG, resume=True, restarted=True)
    assert [Script(run, worker, lr=0.01).one_step().group["lr"] for worker in range(2)] == [0.01, 0.01]


def test_a_late_worker_with_an_unregistered_scheduler_has_the_rate_of_the_run(clock):
    run, schedule = clock.serve(CONFIG), lambda optimizer: MultiStepLR(optimizer, [1, 2])
    Script(run, 0, schedule, is_given=False).train(9, only=4)
    late = Script(run, 1, schedule, is_given=False).one_step()
    assert late.group["lr"] == pytest.approx(0.001)
    assert late.scheduler.last_epoch == 4


@pytest.mark.parametrize(("epochs", "takes_all"), [(4, False), (6, True), (6, False)])
def test_a_scheduler_past_its_end_is_refused_if_the_script_may_have_miscounted(clock, epochs, takes_all):
    run = clock.serve(CONFIG)
    script = Script(run, 0, lambda optimizer: LambdaLR(optimizer, lambda k: (1 + math.cos(math.pi * k / 40)) / 2))

    def train():
        for epoch in script.replica.epochs(epochs):
            if epoch == 1 and not takes_all:
                other = Script(run, 1).one_step(end=epochs)
                for _ in islice(other.loop, 4):
                    other.step()
                other.loop.close()
                other.replica.leave(done=False)
            for _ in script.replica.shard(DATA):
                script.step()
                script.scheduler.step()

    if epochs == 4 or takes_all:
        train()
    else:
        with pytest.raises(ob.RunRefused, match=r"use replica\.global_step"):
            train()
