"""A rate that a script computes from the number which `Replica.steps` yields is the run's, wherever the run has come to."""

from itertools import accumulate, cycle, islice

import torch

import offbeat as ob
from offbeat.replica.data.leased_pass import LeasedPass
from offbeat.runtime.protocol.config import RunConfig


def test_a_worker_that_takes_over_old_numbers_is_not_refused_for_its_rate(clock, monkeypatch):
    """It gets consecutive numbers, as those of a worker that was killed, while the run moves on by uneven jumps."""
    fronts, front = accumulate(cycle([1, 4]), initial=100), [0]
    monkeypatch.setattr(LeasedPass, "_position_of", lambda *_: front[0])
    run, model, taken = clock.serve(RunConfig(ob.LocalSGD(period=2), workers=2)), torch.nn.Linear(1, 1), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    replica = ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(0))
    for number in islice(replica.steps(1000), 12):
        optimizer.param_groups[0]["lr"] = 1e-4 * (number + 1)
        model(torch.ones(1)).sum().backward()
        replica.step()
        taken.append(number)
        front[0] = next(fronts)
    assert taken == list(range(12))
    replica.leave(done=False)
