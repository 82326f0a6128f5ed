"""After a crash or a stop, a shuffled script with shared steps goes on in the order that it has alone."""

from itertools import product

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import offbeat as ob
from tests.support.cases import matrix_except
from tests.support.restarts import Restarts

DATA = torch.randn(24, 20, generator=torch.Generator().manual_seed(0))
CASES = list(product(["global", "own", "shared"], ["kill", "cut_power", "stop"], [12, 13, 29]))


@pytest.mark.parametrize(
    ("generator", "event", "at"),
    matrix_except(CASES, *CASES[::5]),
)
@pytest.mark.usefixtures("pcs")
def test_the_order_is_the_lone_one_after_a_restart(clock, event, at, generator):
    """An epoch has 12 micro-batches. A ``shared`` generator also serves the validation."""

    def script(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        model = paced(nn.Linear(20, 20))
        own = None if generator == "global" else torch.Generator().manual_seed(1)
        loader = DataLoader(DATA, 2, shuffle=True, generator=own)
        validation = DataLoader(DATA, 24, generator=own if generator == "shared" else None)
        replica = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 0.01), rendezvous=rendezvous)
        replica.share_steps()
        for _ in replica.epochs(4):
            for micro_batches in replica.shard(loader, accumulate=4):
                for x in micro_batches:
                    (model(x) - x).square().mean().backward()
                replica.step()
            list(validation)
        replica.finish()
        return dict(model.state_dict())

    run = Restarts(clock, guests=0)
    run.events[at] = getattr(run, event)
    torch.testing.assert_close(run.train(script), script(None), atol=1e-5, rtol=0)
    assert run.starts == 2


@pytest.mark.usefixtures("pcs")
def test_an_exact_run_keeps_its_finding_against_the_script_after_a_restart(clock):
    def script(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        model, context = paced(nn.Linear(20, 20)), 0.0
        replica = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 0.01), rendezvous=rendezvous)
        replica.share_steps()
        for micro_batches in replica.shard(DATA.repeat(8, 1), accumulate=4):
            for x in micro_batches:
                model(x + context).square().mean().backward()
                context = x * (replica.global_step < 5)
            replica.step()
        replica.finish()

    run = Restarts(clock, is_exact=True, every=5.0)
    run.events[60] = run.kill
    run.train(script)
    assert run.starts == 2
    assert not run.run.state.records.helped.get(1)
