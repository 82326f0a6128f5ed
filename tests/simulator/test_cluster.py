"""Presets of clusters, clusters made from the trace of a run, and clusters of chips that fail."""

from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest

import offbeat as ob
from offbeat.cli import main
from offbeat.names import read
from offbeat.simulator.presets import PRESETS

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

TIME_ONLY = ob.tasks.TimeOnly(1_000_000)  # messages of 4 MB
TRUE_CLUSTER = ob.Cluster(8, ob.Gamma(0.25, 0.1), network=ob.Network(1e-3, 125e6))
METHODS = [ob.ASGD(), ob.AllReduce(), ob.PushGossip(), ob.SGP(), ob.PullGossip(), ob.EASGD(), ob.LocalSGD()]  # type: ignore[attr-defined]


def simulate(method: ob.Method, cluster: ob.Cluster, gradients: int = 1600, seed: int = 0) -> ob.Run:
    return ob.simulate(method, TIME_ONLY, cluster, gradients=gradients, seed=seed)


@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_a_trace_predicts_the_time_with_other_numbers_of_workers(method: ob.Method) -> None:
    """Within 10 % of the true cluster's time, although 32 workers saturate the server's network card and 8 do not."""
    trace = simulate(method, TRUE_CLUSTER).trace
    for n in (2, 16, 32):
        true = simulate(method, replace(TRUE_CLUSTER, workers=n), seed=1).seconds
        assert simulate(method, ob.Cluster.from_trace(trace, n), seed=2).seconds == pytest.approx(true, rel=0.1)


def test_latency_and_bandwidth_can_be_found_from_a_servers_trace(tmp_path: Path) -> None:
    run = simulate(ob.methods.ASGD(), TRUE_CLUSTER)
    run.trace.write(tmp_path / "trace.jsonl")
    cluster = ob.Cluster.from_trace(tmp_path / "trace.jsonl")
    assert cluster == ob.Cluster.from_trace(run.trace)
    assert cluster.workers == 8
    assert cluster.network.latency == pytest.approx(1e-3, rel=1e-6)
    assert cluster.network.bandwidth == pytest.approx(125e6, rel=1e-6)
    again = simulate(ob.methods.ASGD(), cluster)
    assert again.trace.column("seconds").allclose(run.trace.column("seconds"))
    assert read(repr(cluster)) == cluster


def test_a_temporary_slowdown_can_be_found_from_a_trace() -> None:
    """A worker that was slow for some time is slow for the same time in the cluster that is made from the trace."""
    stalled = replace(TRUE_CLUSTER, faults=(ob.Straggler(3, 10.0, start=5.0, end=20.0),))
    cluster = ob.Cluster.from_trace(simulate(ob.methods.ASGD(), stalled).trace)
    again = simulate(ob.methods.ASGD(), cluster).trace
    slow = [event.seconds for event in again if event.compute > 1.5]
    assert slow
    assert {event.worker for event in again if event.compute > 1.5} == {3}
    assert all(5.0 < at < 25.0 for at in slow)


def test_crashes_and_lost_messages_become_rates() -> None:
    faulty = replace(TRUE_CLUSTER, faults=(ob.Crashes(1 / 50, 7.0), ob.Loss(0.05)))
    trace = simulate(ob.methods.PushGossip(), faulty, 4000).trace
    rates = {type(fault): fault for fault in ob.Cluster.from_trace(trace).faults}
    crashes, loss = rates[ob.Crashes], rates[ob.Loss]
    assert isinstance(crashes, ob.Crashes)
    assert isinstance(loss, ob.Loss)
    assert crashes.rate == pytest.approx(1 / 50, rel=0.25)
    assert crashes.downtime == pytest.approx(7.0)
    assert loss.rate == pytest.approx(0.05, rel=0.25)


def test_a_trace_without_delays_and_faults_gives_a_cluster_without_them() -> None:
    cluster = ob.Cluster.from_trace(simulate(ob.methods.ASGD(), ob.Cluster(4)).trace)
    assert cluster.network == ob.Network()
    assert cluster.faults == ()


def test_workers_that_share_a_record_of_times_start_at_different_places() -> None:
    speed = ob.Recorded((tuple(float(k) for k in range(1, 100)), (5.0,)))
    first, second = (next(iter(speed.stream(0, worker))) for worker in (2, 4))
    assert first != second
    assert next(iter(speed.stream(0, 0))) == 1.0
    assert next(iter(speed.stream(0, 3))) == 5.0


def test_an_unsuitable_trace_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "other.jsonl"
    path.write_text('{"format": "somebody else 1"}\n')
    with pytest.raises(ValueError, match=r"line 1 is not a line of an 'offbeat trace 4' file.*give a file"):
        ob.Cluster.from_trace(path)
    with pytest.raises(ValueError, match=r"no seconds per gradient.*record the run again"):
        ob.Cluster.from_trace(ob.Trace({"method": "ASGD()"}))
    old = ob.Trace()
    old.add(ob.Event(1.0, 0, 0, 0, 0.0, 0.0, 1.0))
    with pytest.raises(ValueError, match="no seconds per gradient"):
        ob.Cluster.from_trace(old)


@pytest.mark.parametrize("name", PRESETS)
def test_presets_are_plain_clusters(name: str) -> None:
    cluster = PRESETS[name](workers=4, seconds=2.0)
    assert cluster.workers == 4
    assert read(repr(cluster)) == cluster
    run = simulate(ob.methods.EASGD(), cluster, 100)
    assert run.seconds > 100 * 2.0 / 4 * 0.3
    assert "http" not in (PRESETS[name].__doc__ or "http")
    assert len(PRESETS[name].__doc__ or "") > 200


def test_all_reduce_on_slowmos_cluster_takes_as_long_as_published() -> None:
    """In table 2 of arXiv:1910.00643 (ResNet-50, 32 nodes, 10 Gb/s) a step of all-reduce takes 420 ms, and one of
    overlap SGP, which hides its messages, 271 ms. From the latter the preset predicts the former within 10 %."""
    cluster = PRESETS["ethernet-10g"](32, 0.271)
    steady = replace(cluster, speed=ob.Fixed(0.271))
    run = ob.simulate(ob.methods.AllReduce(), ob.tasks.TimeOnly(25_557_032), steady, gradients=320)
    assert run.seconds / 10 == pytest.approx(0.420, rel=0.1)


def goodput(speed: ob.Chips, seed: int = 0, gradients: int = 3000) -> float:
    """The share of its time in which a learner trains."""
    return gradients * speed.seconds / sum(islice(speed.stream(seed, 0), gradients))


def test_the_share_of_time_that_interruptions_leave_to_a_learner() -> None:
    """One that is not elastic trains for 1 / rate, then stands still for the cost: a share of 1 / (1 + rate * cost)."""
    for chips in (10_000, 300_000, 3_000_000):
        cost = chips / ob.Chips.between * (ob.Chips.shrink + ob.Chips.away + ob.Chips.grow)
        assert goodput(ob.Chips(chips, elastic=False)) == pytest.approx(1 / (1 + cost), rel=0.05)


def test_an_elastic_learner_loses_less_time() -> None:
    for chips in (1, 1_000_000, 10_000_000):
        assert goodput(ob.Chips(chips, elastic=False), gradients=300) <= goodput(ob.Chips(chips), gradients=300) <= 1
    rare = ob.Chips(4, 1.0, between=40.0, shrink=0.0, away=10.0, grow=0.0)  # one of four is away on average
    assert goodput(rare) == pytest.approx(1 - 10 / 40, rel=0.05)


def test_each_of_many_learners_is_as_fast_as_one_learner_with_as_many_chips() -> None:
    """The rule of thumb of the paper on Decoupled DiLoCo, arXiv:2604.21428."""
    time, method = ob.tasks.TimeOnly(), ob.methods.ASGD()
    rates = [
        ob.simulate(method, time, ob.Cluster(learners, ob.Chips(200_000)), gradients=2000 * learners).summary()[
            "gradients_per_second"
        ]
        / learners
        for learners in (1, 8)
    ]
    assert rates[0] == pytest.approx(rates[1], rel=0.03)
    assert rates[1] == pytest.approx(goodput(ob.Chips(200_000)) / ob.Chips.seconds, rel=0.03)


@pytest.mark.further
def test_a_preset_can_have_arguments_on_the_command_line(tmp_path: Path) -> None:
    line = "simulate --preset chips(chips=2400000,workers=4) --task timeonly --method async-local-sgd --gradients 400 --out"
    assert main([*line.split(), str(tmp_path)]) == 0
    header = ob.Trace.read(tmp_path / "trace.jsonl").header
    assert "workers=4, speed=Chips(chips=600000, seconds=10.0" in header["cluster"]
    flags = line.replace("chips(chips=2400000,workers=4)", "chips --chips 2400000 --workers 4")
    assert main([*flags.split(), str(tmp_path / "flags")]) == 0
    assert ob.Trace.read(tmp_path / "flags/trace.jsonl").header["cluster"] == repr(ob.presets.chips(4, chips=2_400_000))
    assert main(["simulate", "--chips", "100"]) == 2
    assert main(["simulate", "--preset", "chips(chip=3)", "--task", "timeonly"]) == 2
