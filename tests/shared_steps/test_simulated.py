"""Shared steps in the simulator."""

import re

import pytest
import torch

import offbeat as ob
from offbeat.cli.predict import _with_shared_steps
from offbeat.errors import WorkerLost
from offbeat.predict.fit import fit
from offbeat.shared_steps import buckets

SMALL = ob.Accumulated(ob.tasks.Quadratic(), 8, clip=1.0)
METHOD = ob.Automatic(ob.SGD(0.05, momentum=0.9))


class Wide:
    """A bowl whose dense messages are not short, and have several pieces."""

    def __init__(self):
        self.shapes = {f"layer{k}": (50, 100) for k in range(14)}

    def x0(self):
        return torch.linspace(1, 200, 70_000).sin()

    def grad(self, x, worker, step):
        return x.clone(), x.square().mean()

    def evaluate(self, x):
        return {"loss": float(x.square().mean())}


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "SMALLEST", 5000)


def on_link(steps, gradients=12, **options):
    """A run of two workers whose dense model takes this many ``steps`` on the link."""
    cluster = ob.Cluster(2, ob.Fixed(1.0), network=ob.Network(bandwidth=280_000 / steps))
    return ob.simulate(ob.Automatic(ob.SGD(0.05)), ob.Accumulated(Wide(), 8), cluster, gradients=gradients, **options)


@pytest.mark.parametrize(
    "trouble",
    [
        {},
        {"events": (ob.Crash(1, 2.1), ob.Leave(2, 3.0), ob.Crash(3, 3.3), ob.Join(1, 6.5))},
        {"faults": (ob.Crashes(0.1, 1.0),)},
        {"speed": ob.Gamma(cv=0.8)},
    ],
    ids=["calm", "events", "crashes", "stalls"],
)
def test_the_weights_are_those_of_one_machine(trouble):
    alone = ob.simulate(METHOD, SMALL, ob.Cluster(1), gradients=40)
    run = ob.simulate(METHOD, SMALL, ob.Cluster(4, **trouble), gradients=40, ahead="never")
    torch.testing.assert_close(run.x, alone.x, rtol=0, atol=1e-9)
    torch.testing.assert_close(run.trace.column("loss"), alone.trace.column("loss"))
    assert run.seconds < 0.7 * alone.seconds


@pytest.mark.parametrize(
    ("link", "words"),
    [(0.002, "uncompressed messages"), (0.06, "16-bit"), (0.12, "8-bit"), (0.5, "ternary weight deltas")],
)
def test_the_link_decides_the_coding(link, words):
    run = on_link(link)
    assert words in run.trace.notices[0].text
    assert 1 not in run.trace.column("worker")
    assert run.figures["loss"] == pytest.approx(0.5 * 0.95**24, rel=0.02)
    assert run.summary()["relative_work"] == pytest.approx(12 / run.seconds, rel=0.03)


@pytest.mark.parametrize("steps", [60, 200])
def test_a_run_on_a_bad_link_keeps_its_way_and_names_the_other(short_runs, steps):
    run = on_link(7, gradients=steps)
    assert 1 not in run.trace.column("worker")
    assert sum("--share-steps never" in n.text for n in run.trace.notices) == (steps > 100)
    assert run.seconds < 1.05 * steps


def test_a_user_can_force_either_way():
    assert 1 in on_link(0.002, share_steps="never").trace.column("worker")
    forced = on_link(7, share_steps="always")
    assert 1 not in forced.trace.column("worker")
    assert forced.seconds < 1.1 * 12
    with pytest.raises(ValueError, match="share_steps = True: must be auto, always or never"):
        on_link(1, share_steps=True)
    with pytest.raises(ValueError, match="use Automatic or AddedMoves"):
        ob.simulate(ob.ASGD(), SMALL, gradients=8, share_steps="always")


def test_the_others_wait_while_worker_0_is_gone():
    alone = ob.simulate(METHOD, SMALL, ob.Cluster(1), gradients=80)
    cluster = ob.Cluster(3, events=(ob.Crash(0, 3.0), ob.Leave(2, 5.0), ob.Join(0, 8.0)))
    run = ob.simulate(METHOD, SMALL, cluster, gradients=80, ahead="never")
    torch.testing.assert_close(run.x, alone.x, rtol=0, atol=1e-9)
    seconds = run.trace.column("seconds")
    assert not ((seconds > 3) & (seconds < 8)).any()
    assert run.trace.column("share_1")[seconds > 8].nansum() > 20
    assert not run.trace.column("share_2")[seconds > 8].nansum()
    with pytest.raises(WorkerLost, match=r"worker 0 has the optimizer of the shared steps.*add a Join"):
        ob.simulate(METHOD, SMALL, ob.Cluster(3, events=(ob.Crash(0, 3.0),)), gradients=80)


def test_advise_knows_what_working_ahead_gains():
    record = fit(on_link(1.5, gradients=32, ahead="never").trace)
    run = on_link(1.5, gradients=120, ahead="always")
    found = re.search(r"or (\S+) times if helpers work one step ahead", _with_shared_steps(record, 8, [2], None))
    assert float(found[1]) == pytest.approx(120 / run.seconds, rel=0.1)


def test_advise_counts_on_cut_batches():
    record = fit(on_link(0.01, gradients=32).trace)
    assert "are cut, you get the model of one machine up to\n  2.0 times" in _with_shared_steps(record, 1, [2], None)


def test_advise_repeats_the_speed_up_of_a_record_with_shared_steps():
    run = on_link(0.5, gradients=32)
    record = fit(run.trace)
    text = _with_shared_steps(record, record.micro_batches, [2], None)
    assert f"{32 / run.seconds:.1f} times as fast with 2 machines" in text
