"""The laws of Ringmaster."""

import math

import pytest
import torch

import offbeat as ob

PROBLEM = ob.tasks.Quadratic(d=5, noise=0.3)
UNEVEN = ob.Cluster(4, faults=(ob.Straggler(0, 9.0),))


@pytest.mark.parametrize("method", [ob.ASGD(0.02), ob.DanaGA(0.02), ob.AsyncLocalSGD(period=2)], ids=lambda m: m.name)
def test_without_a_bound_it_is_the_inner_method(method):
    bounded, plain = (
        ob.simulate(m, PROBLEM, UNEVEN, gradients=90) for m in (ob.Ringmaster(method, bound=math.inf), method)
    )
    assert torch.equal(bounded.x, plain.x)


def test_with_a_bound_of_one_it_is_serial_descent_on_the_accepted_minibatches():
    run = ob.simulate(ob.Ringmaster(ob.ASGD(0.1), bound=1), PROBLEM, ob.Cluster(3), gradients=60)
    x, accepted = PROBLEM.x0(), [event for event in run.trace if not event.extra["dropped"]]
    for event in accepted:
        x = x - 0.1 * PROBLEM.grad(x, event.worker, event.step)[0]
    assert 15 < len(accepted) < 45
    torch.testing.assert_close(run.x, x, rtol=0, atol=1e-9)


@pytest.mark.parametrize(("bound", "effective"), [(6, 6), (None, 16)])
def test_exactly_the_messages_at_the_bound_are_dropped(bound, effective):
    run = ob.simulate(ob.Ringmaster(bound=bound), PROBLEM, UNEVEN, gradients=200)
    accepted, read = 0, dict.fromkeys(range(4), 0)
    for event in run.trace:
        assert event.extra["dropped"] == (accepted - read[event.worker] >= effective)
        accepted += not event.extra["dropped"]
        read[event.worker] = accepted
    assert accepted < 200


def test_a_method_that_waits_or_sends_models_is_refused():
    for inner in ob.SSP(), ob.EASGD(), ob.StreamingDiLoCo():
        with pytest.raises(ValueError, match="must be gradients or updates that are applied at once"):
            ob.Ringmaster(inner)
