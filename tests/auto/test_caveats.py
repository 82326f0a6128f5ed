"""An automatic run with whole steps says when its model may be worse than that of one machine."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import compute

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("steps", "latency", "is_told"), [(300, 0.7, True), (300, 0.0, False), (1200, 0.7, False)])
def test_a_short_run_with_delays_says_that_its_loss_will_be_higher(steps, latency, is_told):
    cluster = ob.Cluster(2, network=ob.Network(latency=latency))
    run = ob.simulate(ob.Automatic(ob.SGD(0.01)), ob.tasks.Quadratic(), cluster, gradients=steps)
    words = f"expect a higher loss than on one machine, since the run has only {steps:,} steps"
    assert any(words in notice.text for notice in run.trace.notices) == is_told


@pytest.mark.parametrize(
    ("method", "workers", "nets", "warnings"),
    [(ob.Automatic(), 2, 2, 1), (ob.Automatic(), 1, 2, 0), (ob.Automatic(), 2, 1, 0), (ob.LocalSGD(period=2), 2, 2, 0)],
    ids=["rivals", "one worker", "one optimizer", "the recipe's method"],
)
def test_a_script_that_steps_several_optimizers_is_told_of_the_method_for_gans(clock, method, workers, nets, warnings):
    run = clock.serve(RunConfig(method, workers=workers))

    def script(worker):
        models = [nn.Linear(2, 1) for _ in range(nets)]
        optimizers = [torch.optim.SGD(model.parameters(), 0.01) for model in models]
        with ob.Replica(models, optimizer=optimizers, rendezvous=run.rendezvous(worker)) as replica:
            for _ in replica.steps(12):
                compute(replica, 0.1)
                for model, optimizer in zip(models, optimizers, strict=True):
                    optimizer.zero_grad()
                    model(torch.randn(2)).square().sum().backward()
                    optimizer.step()
                replica.exchange()

    clock.map(script, range(workers))
    run.join()
    assert sum("as in a GAN" in text and "local-sgd(period=2)" in text for text in run.notices()) == warnings
