"""A trace has what the planner of its run has known."""

import pytest

import offbeat as ob
from offbeat.core.clocked import Costs

pytestmark = [pytest.mark.quick, pytest.mark.sweep]


def test_a_new_trace_has_the_costs_of_each_message():
    network = ob.Network(latency=0.1, bandwidth=1e4, server=1e15)
    machines = ob.Machines(cores=8, handling=0.02, service=0.03)
    cluster = ob.Cluster(2, ob.Fixed(1.0), network=network, machines=machines)
    trace = ob.simulate(ob.Automatic(), ob.tasks.Quadratic(d=400), cluster, gradients=100).trace
    costs = [Costs.of(event.extra) for event in trace if event.extra["size"] > 0]
    assert len(costs) > 10
    assert costs == [pytest.approx(Costs(each.bytes, each.bytes / 1e4, 0.02, 0.06, 100, 0)) for each in costs]
