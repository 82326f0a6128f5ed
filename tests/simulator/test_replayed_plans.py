"""A replay plans the rounds of a run with the planner that has planned them."""

from pathlib import Path

import pytest

import offbeat as ob
from offbeat.core.clocked import Costs
from offbeat.simulator.replay import replay

pytestmark = [pytest.mark.quick, pytest.mark.sweep]


def test_an_automatic_run_of_release_0_4_replays_to_its_model():
    """Three workers ran over TCP. The run has tried other codecs, with and without overlap."""
    trace = ob.Trace.read(Path(__file__).with_name("earlier_automatic.jsonl"))
    x = replay(trace, ob.Automatic(ob.SGD(0.02, momentum=0.5)), ob.tasks.Quadratic(d=400)).x
    assert [float(x[0]), float(x.norm())] == pytest.approx([2.0366398824992515, 15.323432394593812], rel=1e-9)


def test_a_new_trace_has_the_costs_of_each_message():
    network = ob.Network(latency=0.1, bandwidth=1e4, server=1e15)
    machines = ob.Machines(cores=8, handling=0.02, service=0.03)
    cluster = ob.Cluster(2, ob.Fixed(1.0), network=network, machines=machines)
    trace = ob.simulate(ob.Automatic(), ob.tasks.Quadratic(d=400), cluster, gradients=100).trace
    costs = [Costs.of(event.extra) for event in trace if event.extra["size"] > 0]
    assert len(costs) > 10
    assert costs == [pytest.approx(Costs(each.bytes, each.bytes / 1e4, 0.02, 0.06, 100, 0)) for each in costs]
