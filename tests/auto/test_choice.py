"""The automatic mode in the simulator: what it says, and what it does after an alarm."""

import re
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

import offbeat as ob
from offbeat.auto.outlook import Outlook
from offbeat.core.lr import lr_of
from offbeat.methods.added_moves.plan import Bottleneck
from tests.support.sentences import sentences

MOMENTUM, ADAM = ob.SGD(0.05, momentum=0.9), ob.Adam(0.01)
PROBLEM = ob.tasks.Quadratic(d=50, noise=0.1)
MODEL = 4 * 10**7


def timed(cluster, gradients):
    """An automatic run without gradients, whose workers all take part."""
    with mock.patch.object(ob.Automatic, "adding", lambda method: ob.AddedMoves(method.rule, use_all=True)):
        return ob.simulate(ob.Automatic(), ob.tasks.TimeOnly(MODEL // 4), cluster, gradients=gradients)


def said(cluster, gradients=2000):
    return timed(cluster, gradients).trace.notices


def last_forecast(notices):
    """The texts of the notices that came last, after one gradient."""
    return "\n".join(notice.text for notice in notices if notice.seconds == notices[-1].seconds)


def forecast(outlook, events):
    return "\n".join(text for event in events for text in outlook.observe(event, None, None))


def linked(seconds, *faults, speeds=(1.0,) * 2):
    """Workers to which the model takes this many ``seconds``."""
    return ob.Cluster(len(speeds), ob.Fixed(speeds), network=ob.Network(bandwidth=MODEL / seconds), faults=faults)


@pytest.mark.parametrize(
    ("cluster", "gradients", "text"),
    [
        (linked(0.01), 400, "the 2 workers have 2.0 times the throughput of the fastest one. The speed-up at"),
        (linked(0.01, speeds=(1.0, 30.0)), 400, "no faster than the fastest one alone: the others add only 3 %"),
        (linked(330, speeds=(0.1, 0.1)), 5000, "no faster than the fastest one alone: exchanges take too long"),
        (linked(120), 20, "no faster than the fastest one alone: a run of 20 steps is too short"),
    ],
    ids=["gain", "machine", "link", "length"],
)
def test_a_run_says_early_what_its_machines_are_worth_and_the_cure(cluster, gradients, text):
    notice = said(cluster, gradients)[0]
    assert text in notice.text
    assert ("To fix it, " in notice.text) == ("no faster" in text)
    assert notice.seconds <= 65


@pytest.mark.parametrize(
    "cluster", [linked(0.01, speeds=(1.0, 1.0, 3.0)), linked(4, speeds=(1.0,) * 8)], ids=["uneven", "slow"]
)
def test_the_throughput_that_a_run_announces_is_the_one_that_it_has(cluster):
    run = timed(cluster, 1200)
    announced = re.search(r"have (\S+) times the throughput", run.trace.notices[0].text)
    assert float(announced[1]) == pytest.approx(800 / (run.trace[1000].seconds - run.trace[200].seconds), rel=0.05)
    assert "times faster" not in run.trace.notices[0].text


def test_the_first_notice_has_the_measured_exchange():
    """A ternary message takes 1.03 s each way. The run would be about as fast with a sparser one."""
    assert re.search(r"An exchange takes [1-5](\.\d+)? s", said(linked(20))[0].text)


@pytest.mark.parametrize("far", [0, 1])
def test_the_notice_has_the_exchange_of_the_slowest_link(far):
    """The other worker stands for that of the host's own machine."""
    cluster = ob.Cluster(2, ob.Fixed(1.0), network=ob.Network(links=(ob.Link(far, bandwidth=MODEL / 20),)))
    assert re.search(r"An exchange takes (\d{3} ms|[1-5](\.\d+)? s)", last_forecast(said(cluster, 200)))


@pytest.mark.parametrize(
    ("network", "machines", "cause", "cure"),
    [
        ({"bandwidth": 125_000, "server": 1e9}, {}, "the link's bandwidth (1 Mbit/s for a worker)", "a faster link"),
        ({"latency": 5.0}, {}, "the link's latency", "closer to each other"),
        ({}, {"service": 5.0}, "the host's processor", "give the host more"),
        ({}, {"handling": 10.0}, "a worker's processor", "give the workers more"),
    ],
    ids=["bandwidth", "latency", "host", "worker"],
)
def test_the_advice_names_the_bottleneck_and_its_cure(network, machines, cause, cure):
    network, machines = ob.Network(**{"bandwidth": 1e8} | network), ob.Machines(workers=1, **machines)
    text = last_forecast(said(ob.Cluster(2, ob.Fixed(0.2), network=network, machines=machines), 1500))
    assert f"mostly because of {cause}" in text
    assert cure in text


def test_a_fast_link_that_is_timed_first_does_not_send_a_dense_message_over_a_slow_one():
    cluster = ob.Cluster(2, ob.Fixed(1.0), network=ob.Network(links=(ob.Link(1, bandwidth=MODEL / 80),)))
    trace = ob.simulate(ob.Automatic(), ob.tasks.TimeOnly(MODEL // 4), cluster, gradients=200).trace
    assert max(event.sent for event in trace) < MODEL / 4


@pytest.mark.parametrize("gradients", range(200, 240, 6))
def test_a_run_does_not_end_during_an_exchange(gradients):
    """Its workers would wait for that exchange, and then for their last one."""
    network = ob.Network(latency=3.0)
    method, cluster = ob.AddedMoves(overlap=True, use_all=True), ob.Cluster(2, ob.Fixed(1.0), network=network)
    run = ob.simulate(method, ob.tasks.Quadratic(), cluster, gradients=gradients)
    assert run.seconds < gradients / 2 + 2 * 3.0 + 1.5  # the first reply and the last message are not hidden


def test_a_run_speaks_again_when_its_gain_is_gone():
    first, why_whole, second = said(linked(0.01, ob.Straggler(1, 30.0, start=100.0)), 1500)
    assert "take whole steps" in why_whole.text
    assert "times the throughput" in first.text
    assert "no faster" in second.text


def test_a_verdict_that_wavers_does_not_put_off_the_first_notice():
    outlook, figures = Outlook(2), {"planned": 2, "size": 2.0, "exchange": 0.01, "round": 0.1, "bits": 32}
    figures |= {"throughput": 2.0}
    events = (
        SimpleNamespace(worker=0, seconds=k / 10, compute=0.01, extra=figures | {"worth": 1.0 + k % 2})
        for k in range(20)
    )
    assert sum(bool(outlook.observe(event, None, None)) for event in events) == 1


@pytest.mark.parametrize("crowding", [0.1, 0.75])
def test_a_run_says_if_its_workers_share_cores(crowding):
    figures = {"planned": 2, "size": 2.0, "exchange": 0.01, "round": 0.1, "bits": 32, "throughput": 2.0, "worth": 1.9}
    outlook, extras = Outlook(2), (figures | {"cost_crowding": crowding * (k == 0)} for k in range(20))
    text = forecast(outlook, (SimpleNamespace(worker=0, seconds=0, compute=0.01, extra=e) for e in extras))
    assert "times the throughput" in text
    assert ("the workers share cores" in text) == (crowding > 0.5)


@pytest.mark.parametrize(
    ("crowding", "cure"), [(0.1, "use machines that are closer"), (0.75, "give each worker a core")]
)
def test_waits_for_a_core_are_not_taken_for_distance(crowding, cure):
    figures = {"planned": 2, "size": 2.0, "exchange": 0.1, "round": 0.2, "bits": 32, "throughput": 1.0, "worth": 0.8}
    figures |= {"bottleneck": Bottleneck.LATENCY, "cost_crowding": crowding}
    outlook, event = Outlook(2), SimpleNamespace(worker=0, seconds=0, compute=0.01, extra=figures)
    assert f"To fix it, {cure}" in forecast(outlook, [event] * 20)


@pytest.mark.parametrize("crowding", [0.1, 0.75])
@pytest.mark.parametrize("worth", [0.8, 1.4])
def test_a_forecast_with_much_to_say_has_the_result_first_and_is_split_into_short_notices(worth, crowding):
    figures = {"planned": 2, "size": 2.0, "exchange": 0.02, "round": 0.1, "bits": 32, "throughput": 2.0, "batch": 8}
    figures |= {"worth": worth, "bottleneck": Bottleneck.HOST, "cost_crowding": crowding}
    outlook, event = Outlook(2), SimpleNamespace(worker=0, seconds=0, compute=0.019, extra=figures)
    texts = [text for _ in range(20) for text in outlook.observe(event, 500, None)]
    assert texts[0].startswith("the 2 workers")
    assert len(texts) == (3 if worth > 1 else 2)
    assert max(map(sentences, texts)) == 3


def test_a_worker_that_joins_late_is_not_judged_by_its_first_step():
    joins, warms_up = ob.Join(1, at=30.0), ob.Straggler(1, 20.0, start=30.0, end=30.1)
    network = ob.Network(bandwidth=MODEL / 0.001)
    notice, why_whole = said(ob.Cluster(1, ob.Fixed(0.1), network=network, events=(joins,), faults=(warms_up,)), 1000)
    assert "take whole steps" in why_whole.text
    assert "the 2 workers have 2.0 times the throughput" in notice.text


def test_an_automatic_run_is_one_of_added_moves():
    cluster = ob.Cluster(4, faults=(ob.Crashes(0.02, 3.0),))
    automatic, named = (
        ob.simulate(kind(ADAM), PROBLEM, cluster, gradients=300) for kind in (ob.Automatic, ob.AddedMoves)
    )
    assert torch.equal(automatic.x, named.x)
    assert len(automatic.trace) == len({(event.worker, event.step) for event in automatic.trace}) == 300


def test_one_worker_only_takes_the_steps_of_its_rule():
    alone, plain = (ob.simulate(kind(ADAM), PROBLEM, ob.Cluster(1), gradients=30) for kind in (ob.Automatic, ob.Local))
    assert torch.equal(alone.x, plain.x)


@pytest.mark.parametrize("name", ["AllReduce", "DiLoCo", "ServerOptimizer"])
def test_a_schedule_goes_on_with_the_gradients_of_the_run(name):
    automatic = ob.Automatic(ob.SGD(ob.Table(tuple(map(float, range(100))))))
    chosen = {"AllReduce": ob.AllReduce(), "DiLoCo": ob.DiLoCo(), "ServerOptimizer": ob.ServerOptimizer(ob.ASGD())}[
        name
    ]
    assert lr_of(automatic.running(chosen, 20, 4))(3) == (23 if name == "ServerOptimizer" else 32)


@pytest.mark.parametrize("lr", [3.2, 30.0])
def test_after_an_alarm_the_run_goes_back_with_a_smaller_rate_and_ends_well(lr):
    rule, cluster = ob.SGD(lr), ob.Cluster(8, faults=(ob.Straggler(0, 4.0),))
    run = ob.simulate(ob.Automatic(rule), PROBLEM, cluster, gradients=2000)
    assert any("goes back to its last good model" in notice.text for notice in run.trace.notices)
    assert not run.trace.verdict
    assert run.figures["loss"] < run.trace[0].loss / 5


def test_a_run_that_diverges_at_every_gain_gives_up():
    with pytest.raises(ob.Diverged, match="not finite") as failure:
        ob.simulate(ob.Automatic(ob.SGD(1e100)), PROBLEM, ob.Cluster(4), gradients=2000)
    assert sum("training has diverged" in notice.text for notice in failure.value.trace.notices) == 4


@dataclass(frozen=True)
class Switch(ob.Problem):
    """A bowl whose centre jumps after a given number of steps of a worker, and whose loss then has a higher floor."""

    centre: float
    at: int = 300

    def x0(self):
        return torch.full((8,), 2.0, dtype=torch.float64)

    def grad(self, x, worker, step):
        centre, floor = (1.0, 0.01) if step < self.at else (self.centre, 5.0)
        return x - centre, float((x - centre).square().mean()) + floor

    def evaluate(self, x):
        return {"x": float(x.mean())}


def test_a_loss_that_rises_on_purpose_is_a_notice_and_the_training_stays():
    run = ob.simulate(ob.Automatic(ob.SGD(0.05)), Switch(1.05), ob.Cluster(2), gradients=1500)
    assert [notice.what for notice in run.trace.notices if notice.what != "choice"] == ["rise", "rise"]
    assert not any("goes back" in notice.text for notice in run.trace.notices)
    assert (run.trace.verdict, run.figures["x"]) == ("", pytest.approx(1.05))


def test_going_back_is_undone_if_the_earlier_model_is_no_better():
    """The weights jump to the new centre, as they would in a collapse."""
    run = ob.simulate(ob.Automatic(ob.SGD(0.05)), Switch(4.0), ob.Cluster(2), gradients=1500)
    back, undone = (notice for notice in run.trace.notices if "\nthe run " in notice.text)
    assert "goes back to its last good model" in back.text
    assert run.trace.rollbacks == [back]
    assert "has not helped" in undone.text
    assert max(event.loss for event in list(run.trace)[undone.gradients :]) < 5.01
    assert run.trace[-1].extra["gain"] >= 1
    assert not run.trace.verdict
