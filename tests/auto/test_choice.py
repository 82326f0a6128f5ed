"""The automatic choice as a function, and in simulated runs."""

import re

import pytest
import torch

import offbeat as ob
from offbeat.auto.choice import Conditions, choose, safer
from offbeat.core.rates import rate_of
from offbeat.core.values import brief
from offbeat.names import method_of

ADAM, MOMENTUM = ob.AdamW(), ob.SGD(0.05, momentum=0.9)
EVEN, UNEVEN = ([1.0] * 4, 1.02), ([1.0, 1.0, 1.0, 4.0], 4.0)
DISTANT = Conditions(*EVEN, 130.0, ADAM, parameters=82_000_000)
DENSE = "DiLoCo(seconds=260.0, outer_lr=0.7, outer_momentum=0.8)"
CASES = [
    (Conditions(*EVEN, 0.01, ADAM), "AllReduce()"),
    (Conditions([1.0], 1.0, 0.0, ADAM), "AllReduce()"),
    (Conditions(*EVEN, 0.01, ADAM, own_steps=True), "LocalSGD(period=1)"),
    (Conditions(*UNEVEN, 0.01, ADAM), "ServerOptimizer(method=DanaGA(), gain=ByWorkers(1.0, 64), warmup=32)"),
    (Conditions(*UNEVEN, 0.01, MOMENTUM), "ServerOptimizer(method=DanaGA(), gain=ByWorkers(1.0, 8), warmup=4)"),
    (Conditions(*UNEVEN, 0.01, ob.SGD()), "ServerOptimizer(method=GapAware(), gain=ByWorkers(1.0, 8), warmup=4)"),
    (Conditions(*UNEVEN, 0.01, None), "DiLoCo(seconds=12.0, outer_lr=1.0, outer_momentum=0.0)"),
    (Conditions(*UNEVEN, 0.01, MOMENTUM, own_steps=True), "DiLoCo(seconds=12.0, outer_lr=1.0, outer_momentum=0.0)"),
    (Conditions(*UNEVEN, 0.01, ADAM, server_fits=False), "DiLoCo(seconds=24.0, outer_lr=0.7, outer_momentum=0.8)"),
    (Conditions(*EVEN, 100.0, ADAM), "DiLoCo(seconds=200.0, outer_lr=0.7, outer_momentum=0.8)"),
    (Conditions([1.0] * 99 + [4.0], 4.0, 0.1, ADAM), "DiLoCo(seconds=24.0, outer_lr=0.7, outer_momentum=0.8)"),
    (DISTANT, "SparseLoCo(period=27, overtime=24, seconds=27.0)"),
    (DISTANT._replace(rule=None), "SparseLoCo(period=27, overtime=24, seconds=27.0, merge=WeightedMean())"),
    (DISTANT._replace(steps=[1.0, 1.0, 1.0, 4.0], lockstep=4.0), "SparseLoCo(period=27, overtime=27, seconds=27.0)"),
    (DISTANT._replace(exchange=40.0, parameters=10**6), "SparseLoCo(period=24, overtime=8, seconds=24.0)"),
    (DISTANT._replace(exchange=35.0, parameters=10**6), "DiLoCo(seconds=70.0, outer_lr=0.7, outer_momentum=0.8)"),
    (DISTANT._replace(sparse_fits=False), DENSE),
    (DISTANT._replace(steps=[1.0] * 16), DENSE),  # the host's link would carry 256 messages
    (DISTANT._replace(parameters=10**9), DENSE),  # encoding would take longer than it saves
    (DISTANT._replace(parameters=100), DENSE),  # a message would keep every number
    (
        Conditions([0.001] * 4, 0.001, 0.5, ADAM, False, parameters=10**5),  # the exchange may be round trips
        "DiLoCo(seconds=1.0, outer_lr=0.7, outer_momentum=0.8)",
    ),
]


@pytest.mark.parametrize(("conditions", "text"), CASES)
def test_the_choice_follows_from_speeds_link_and_optimizer_and_its_text_repeats_it(conditions, text):
    method = choose(conditions).method
    assert brief(method) == text
    for _ in range(3):
        assert repr(method_of(brief(method))) == repr(method)
        method, before = safer(method), method
        assert gain(method) <= gain(before) / 2


def gain(method):
    if isinstance(method, ob.DiLoCo):
        return method.outer_lr / (1 - method.outer_momentum)
    return getattr(method, "gain", getattr(method, "outer_lr", 1.0))


PROBLEM = ob.tasks.Quadratic(d=50, noise=0.1)
SLOW = ob.Network(bandwidth=400 / 5)
CLUSTERS = {
    "AllReduce": ob.Cluster(4, ob.Fixed(1.0)),
    "ServerOptimizer": ob.Cluster(4, ob.Fixed(1.0), faults=(ob.Straggler(0, 4.0),)),
    "DiLoCo": ob.Cluster(4, network=SLOW),
}


@pytest.mark.parametrize("name", CLUSTERS)
@pytest.mark.parametrize("crashes", [(), (ob.Crashes(0.05, 3.0),)], ids=["steady", "crashes"])
def test_a_simulated_run_measures_chooses_and_takes_each_gradient_once(name, crashes):
    cluster = CLUSTERS[name]
    cluster = ob.Cluster(4, cluster.speed, network=cluster.network, faults=cluster.faults + crashes)
    run, again = (ob.simulate(ob.Automatic(MOMENTUM), PROBLEM, cluster, gradients=600, seed=1) for _ in range(2))
    (notice,) = run.trace.notices
    why, what = notice.text.split("\n")
    assert notice.gradients < 60
    assert re.match(r"a step takes [\d.]+ m?s", why)
    assert what.startswith(f"the run goes on with --method '{name}(")
    assert len(run.trace) == len({(event.worker, event.step) for event in run.trace}) == 600
    assert run.figures["loss"] < run.trace[0].loss / 20
    assert run.trace == again.trace
    if name != "AllReduce":
        assert run.seconds < ob.simulate(ob.AllReduce(MOMENTUM), PROBLEM, cluster, gradients=600, seed=1).seconds / 2


@pytest.mark.parametrize("problem", [ob.tasks.Quadratic(d=8192, noise=0.1), ob.tasks.TimeOnly(10**7)], ids=["", "time"])
def test_on_a_very_slow_link_a_simulated_run_sends_each_worker_the_model_and_then_computes(problem):
    model = 4 * getattr(problem, "parameters", 8192)
    cluster = ob.Cluster(2, ob.Fixed(1.0), network=ob.Network(bandwidth=model / 100, dtype="float32"))
    run = ob.simulate(ob.Automatic(ob.SGD(0.05)), problem, cluster, gradients=200)
    (notice,) = run.trace.notices
    assert "--method 'SparseLoCo(" in notice.text
    assert len(run.trace) == len({(event.worker, event.step) for event in run.trace}) == 200
    replies = [note.received for note in run.trace.traffic if note.received]
    assert [round(size / model) for size in replies] == [1, 1]
    assert sum(event.waited for event in list(run.trace)[-80:]) == 0
    assert not run.figures or run.figures["loss"] < run.trace[0].loss


def test_one_worker_only_takes_the_steps_of_its_rule():
    alone, plain = (ob.simulate(kind(ADAM), PROBLEM, ob.Cluster(1), gradients=30) for kind in (ob.Automatic, ob.Local))
    assert torch.equal(alone.x, plain.x)


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_schedule_goes_on_with_the_gradients_of_the_run(name):
    automatic = ob.Automatic(ob.SGD(ob.Table(tuple(map(float, range(100))))))
    chosen = {"AllReduce": ob.AllReduce(), "DiLoCo": ob.DiLoCo(), "ServerOptimizer": ob.ServerOptimizer(ob.ASGD())}[
        name
    ]
    assert rate_of(automatic.running(chosen, 20, 4))(3) == (23 if name == "ServerOptimizer" else 32)


@pytest.mark.parametrize("lr", [0.9, 30.0])
def test_after_an_alarm_the_run_goes_back_with_a_smaller_gain_and_ends_well(lr):
    rule, cluster = ob.SGD(lr), ob.Cluster(8, faults=(ob.Straggler(0, 4.0),))
    run = ob.simulate(ob.Automatic(rule), PROBLEM, cluster, gradients=2000)
    assert any("goes back to its last good model" in notice.text for notice in run.trace.notices)
    assert not run.trace.verdict
    assert run.figures["loss"] < run.trace[0].loss / 5


def test_a_run_that_diverges_at_every_gain_gives_up():
    with pytest.raises(ob.Diverged, match="not finite") as failure:
        ob.simulate(ob.Automatic(ob.SGD(1e100)), PROBLEM, ob.Cluster(4), gradients=2000)
    assert sum("training has diverged" in notice.text for notice in failure.value.trace.notices) == 4


@pytest.mark.parametrize("at", [0.5, 1.5, 4.5])
def test_a_crash_while_it_measures_neither_delays_nor_spoils_the_choice(at):
    cluster = ob.Cluster(4, ob.Fixed((1, 1, 1, 3)), events=(ob.Crash(1, at=at), ob.Join(1, at=at + 3)))
    (notice,) = ob.simulate(ob.Automatic(MOMENTUM), PROBLEM, cluster, gradients=100).trace.notices
    assert "an exchange 0 ms" in notice.text
    assert notice.seconds <= 13
