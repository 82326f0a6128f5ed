"""The optimizer of a script as text, and its way into the header of the trace."""

from functools import partial
from typing import Any

import pytest
import torch
from torch import optim

import offbeat as ob
from offbeat._base.throughput import method_text
from offbeat.replica.optim.inspection import LONGEST, CombinedOptimizer, name_of
from offbeat.replica.optim.optimizer import OptionalOptimizer
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import Clock


def weights() -> list[torch.Tensor]:
    return [torch.zeros(2, requires_grad=True)]


def test_a_name_has_the_rate_and_the_settings_that_are_not_defaults() -> None:
    assert name_of(optim.Adadelta(weights())) == "Adadelta(lr=1.0)"
    adam = optim.AdamW(weights(), torch.tensor(3e-4), betas=(0.9, 0.95), weight_decay=0.0, foreach=False)
    assert name_of(adam) == "AdamW(lr=0.0003, betas=(0.9, 0.95), weight_decay=0)"
    sgd = optim.SGD([{"params": weights()}, {"params": weights(), "lr": 0.01}], 0.1, 0.9, nesterov=True)
    optim.lr_scheduler.LambdaLR(sgd, lambda step: step / 10)
    assert name_of(sgd) == "SGD(lr=0.1 or 0.01, momentum=0.9, nesterov=True)"


def test_several_optimizers_and_other_objects_have_short_names() -> None:
    class Mine:
        pass

    pair = [optim.Adam(weights()), optim.SGD(weights(), lr=0.5)]
    assert name_of(CombinedOptimizer(pair)) == "Adam(lr=0.001) + SGD(lr=0.5)"
    assert len(name_of(CombinedOptimizer(pair * 100))) == LONGEST
    assert (name_of(Mine()), name_of(None)) == ("Mine()", "")


@pytest.mark.parametrize(
    ("method", "kind", "name", "shown"),
    [
        (None, optim.Adadelta, "Adadelta(lr=0.5)", "Automatic(rule=Adadelta(lr=0.5))"),
        (ob.methods.LocalSGD(), optim.Adadelta, "Adadelta(lr=0.5)", "rule=Adadelta(lr=0.5)"),
        (ob.methods.DanaZero(), partial(optim.SGD, momentum=0.8), "SGD(lr=0.5, momentum=0.8)", "lr=0.5"),
        (ob.methods.DanaZero(), optim.SGD, None, "DanaZero("),  # it takes only the rate
    ],
)
def test_the_trace_names_the_optimizer_if_it_decides_the_steps(
    clock: Clock, method: ob.Method | None, kind: Any, name: str | None, shown: str
) -> None:
    run, model = clock.serve(RunConfig(method, workers=1)), torch.nn.Linear(2, 1)
    optimizer = OptionalOptimizer(kind(model.parameters(), lr=0.5))
    with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(0)) as replica:
        for _ in replica.steps(3):
            model(torch.ones(2)).sum().backward()
            replica.step()
    run.join()
    header = run.trace().header
    assert header.get("optimizer") == name
    assert shown in method_text(header)
    assert run.server.status()["work"] == run.trace().throughput().figures()
