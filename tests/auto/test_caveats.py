"""An automatic run with whole steps uses fewer workers, or refuses, where its model would be worse than that of one machine."""

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.errors import RunRefused
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import compute

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("short_runs")]


def timed(workers, link, steps):
    """A run without gradients, whose model takes as long on a ``link`` as this many steps."""
    cluster = ob.Cluster(workers, ob.Fixed(1.0), network=ob.Network(bandwidth=4e5 / link))
    return ob.simulate(ob.Automatic(), ob.tasks.TimeOnly(10**5), cluster, gradients=steps)


@pytest.mark.parametrize(
    ("workers", "link", "steps", "most"),
    [(4, 25, 1200, 2), (4, 1, 1200, 4), (4, 25, 5000, 4), (4, 0.01, 150, 1), (8, 0.01, 300, 3), (8, 0.01, 800, 8)],
)
def test_a_short_run_has_fewer_workers_and_on_a_slow_link_only_two(workers, link, steps, most):
    trace = timed(workers, link, steps).trace
    assert max(event.extra.get("planned", 0) for event in trace) == most


def steps_of_workers(clock, steps, is_counted=True, **options):
    """The run of four workers on the host's machine, and how many steps each has taken, the most first."""
    run = clock.serve(RunConfig(ob.Automatic(), workers=4))

    def script(worker):
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker, **options)) as replica:
            for _ in replica.steps(steps) if is_counted else replica.shard(range(steps)):
                compute(replica, 0.1)
                model(torch.randn(2)).square().sum().backward()
                replica.step()

    clock.map(script, range(4))
    run.join()
    assert run.state.gradients == steps
    return run, sorted(run.state.records.steps.values(), reverse=True)


@pytest.mark.parametrize("is_counted", [True, False], ids=["steps", "a pass"])
def test_workers_on_the_hosts_machine_stand_by_in_a_short_run_too(clock, is_counted):
    run, steps = steps_of_workers(clock, 100, is_counted)
    assert steps[0] > 90
    if is_counted:
        assert any(
            "a run of 100 steps would end with a worse model with more than one" in text for text in run.notices()
        )


@pytest.mark.parametrize("first", [0.1, 0.45, 1.0, 3.0])
def test_workers_that_will_stand_by_do_not_hurry_the_schedule(clock, first):
    """Their ``first`` step takes that long, so their first messages arrive within a round of the main worker."""
    run, positions = clock.serve(RunConfig(ob.Automatic(), workers=4)), []

    def script(worker):
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker)) as replica:
            for _ in replica.epochs(1):
                for position in replica.shard(range(100)):
                    compute(replica, first if worker else 0.1)
                    positions.extend([position] * replica.main)
                    model(torch.randn(2)).square().sum().backward()
                    replica.step()

    clock.map(script, range(4))
    assert max(position - taken for taken, position in enumerate(positions)) <= 12


@pytest.mark.parametrize(("length", "options"), [(400, {}), (100, {"use_all": True})])
def test_a_longer_run_uses_all_and_so_does_one_whose_user_insists(clock, length, options):
    assert steps_of_workers(clock, length, **options)[1][-1] > length / 5


@pytest.mark.parametrize(
    ("method", "workers", "nets", "is_refused"),
    [
        (ob.Automatic(), 2, 2, True),
        (ob.Automatic(), 1, 2, False),
        (ob.Automatic(), 2, 1, False),
        (ob.LocalSGD(period=2), 2, 2, False),
        (ob.AddedMoves(), 2, 2, False),
    ],
    ids=["rivals", "one worker", "one optimizer", "the recipe's method", "no rivals"],
)
def test_a_script_that_steps_several_optimizers_must_name_its_method(clock, method, workers, nets, is_refused):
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

    if is_refused:
        with pytest.raises(RunRefused, match=r"as in a GAN.*local-sgd\(period=2\).*--method added-moves"):
            clock.map(script, range(workers))
    else:
        clock.map(script, range(workers))
        run.join()
        assert run.state.gradients == 12
