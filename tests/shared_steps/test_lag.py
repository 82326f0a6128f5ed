"""When helpers work ahead, and what that gains: the guard, the plan, and both in the simulator."""

import math
from random import Random

import pytest
import torch

import offbeat as ob
from offbeat.core.descent import look_ahead
from offbeat.shared_steps.lag import (
    FIRST_INTERVAL,
    HUGE,
    LIMIT,
    GradientErrorGuard,
    Lag,
    gradient_error_between,
    lag_wish,
)
from offbeat.shared_steps.plan import MAIN, WorkerSpeed, seconds_ahead, split, split_ahead
from tests.shared_steps.test_simulated import Wide, small_buckets  # noqa: F401

SMALL = LIMIT / 3


def guarded(error, steps=1000, lr=lambda step: 1.0):
    """The steps that a guard measures, and those in which it allows a lag, if a step has this ``error``."""
    guard, measured, allowed = GradientErrorGuard(), [], []
    for step in range(1, steps + 1):
        guard.note_lrs([1.0, lr(step)])
        allowed += [step] * guard.allows(step)
        if guard.is_due(step):
            guard.order(step)
            guard.add(step, error(step))
            measured.append(step)
    return measured, allowed


@pytest.mark.parametrize(("share", "needed"), [(0.01, 2), (0.4, 2), (0.9, 3)])
def test_a_small_gradient_error_needs_several_measurements_and_then_few(share, needed):
    measured, allowed = guarded(lambda step: share * LIMIT)
    assert allowed[0] == measured[needed - 1] + 1
    assert len(measured) <= 12
    assert len(allowed) > 980
    assert any(step - 1 not in allowed and step - 2 not in allowed for step in measured[3:]), "none follows lockstep"


def test_a_large_gradient_error_allows_nothing_and_is_rarely_measured():
    measured, allowed = guarded(lambda step: 1.2 * LIMIT)
    assert allowed == []
    assert len(measured) <= 16


@pytest.mark.parametrize(("factor", "ends"), [(1.5, False), (3, True), (math.nan, True)])
def test_one_outlier_ends_the_lag_only_if_it_is_gross(factor, ends):
    fifth = guarded(lambda step: SMALL)[0][4]
    allowed = guarded(lambda step: factor * LIMIT if step == fifth else SMALL)[1]
    assert (fifth + 5 not in allowed) == ends
    assert 900 in allowed


def test_a_rising_rate_is_measured_often():
    measured, _ = guarded(lambda step: SMALL, lr=lambda step: 1.1 ** min(max(0, step - 500), 50))
    assert len([step for step in measured if 500 < step <= 550]) >= 9


def test_a_warm_up_does_not_lengthen_the_intervals_after_it():
    measured, _ = guarded(lambda step: LIMIT / 2, lr=lambda step: min(step, 20))
    after = [step for step in measured if step >= 14]
    assert after[1] - after[0] == FIRST_INTERVAL


def test_after_a_large_gradient_error_two_small_ones_do_not_suffice():
    measured, allowed = guarded(lambda step: SMALL if step > 5 else 3 * LIMIT)
    assert allowed[0] == measured[3] + 1


def test_one_odd_review_does_not_end_the_lag(monkeypatch):
    lag, pays = Lag("auto"), []
    monkeypatch.setattr("offbeat.shared_steps.lag.gain_ahead", float)
    for step, gain in enumerate([1.1, 1.1, 1.1, 0.9, 1.1, 0.9, 0.9]):
        lag.review(gain, step)
        pays.append(lag.pays)
    assert pays == [True] * 6 + [False]


def test_the_gradient_error_is_relative_to_the_true_gradient():
    assert gradient_error_between([3.0, 5.0], [3.0, 4.0]) == 0.2
    assert gradient_error_between([math.nan, 0.0], [3.0, 4.0]) == HUGE
    assert gradient_error_between([1.0], [0.0]) is None


def test_the_estimate_is_exact_for_momentum_without_a_gradient():
    weights = torch.nn.Parameter(torch.zeros(3))
    optimizer, path = torch.optim.SGD([weights], 0.1, momentum=0.9), []
    for gradient in 1.0, -3.0, 0.0:
        weights.grad = torch.full((3,), gradient)
        optimizer.step()
        path.append(weights.detach().clone())
    torch.testing.assert_close(look_ahead(path[1], path[1] - path[0]), path[2])


def test_forced_sharing_and_fixed_bits_mean_lockstep_unless_the_user_says_otherwise():
    assert (lag_wish(None, "always", None), lag_wish(None, "auto", 8)) == ("never", "never")
    assert (lag_wish(None, "auto", None), lag_wish("auto", "always", 8)) == ("auto", "auto")


def test_a_helper_that_begins_sooner_gets_more():
    sizes, speed = dict.fromkeys(range(6), 1.0), WorkerSpeed(1.0)
    counts = [len(split_ahead(sizes, {MAIN: speed, 1: speed.starting_at(-head)}).shares[1]) for head in (0, 2, 9)]
    assert counts == [3, 4, 5]


def test_a_helper_that_would_go_on_with_the_next_step_is_not_kept_busy_to_the_last_moment():
    """The step is shortest if the helper gets 2.0, but the main worker then waits, and nobody does otherwise."""
    speeds = {MAIN: WorkerSpeed(1.0), 1: WorkerSpeed(1.0, delay=0.5).starting_at(-0.7)}
    assert split_ahead({0: 1.5, 1: 2.0}, speeds) == ({MAIN: [1], 1: [0]}, 2.0)


def test_a_plan_for_a_step_ahead_takes_about_as_much_work_as_one_for_lockstep(monkeypatch):
    def seconds(*args, seconds=WorkerSpeed.seconds):
        calls.append(args)
        return seconds(*args)

    rng, calls = Random(0), []
    monkeypatch.setattr(WorkerSpeed, "seconds", seconds)
    sizes = {index: rng.uniform(1, 5) for index in range(12)}
    speeds = {worker: WorkerSpeed(rng.uniform(1, 2), up=0.1 * bool(worker)) for worker in range(6)}
    split(sizes, speeds)
    lockstep = len(calls)
    split_ahead(
        sizes, {worker: speed.starting_at(-rng.random()) if worker else speed for worker, speed in speeds.items()}
    )
    assert len(calls) - lockstep < 2 * lockstep


def test_working_ahead_hides_the_optimizer():
    speeds = {MAIN: WorkerSpeed(1.0), 1: WorkerSpeed(1.0)}
    assert seconds_ahead([[1.0] * 6], speeds, 2.0, keeps_last=True) == pytest.approx(4.0)
    assert seconds_ahead([[1.0]], speeds, 0.0, keeps_last=False) == pytest.approx(1.0)
    assert seconds_ahead([[1.0]], speeds, 0.0, keeps_last=True) == pytest.approx(1.0)


def simulated(ahead, micro_batches=8, link=1.5, rate=0.002, workers=2, **trouble):
    """A run whose dense model takes ``link`` steps on a link."""
    cluster = ob.Cluster(workers, ob.Fixed(1.0), network=ob.Network(bandwidth=280_000 / link), **trouble)
    method = ob.Automatic(ob.SGD(rate, momentum=0.9))
    return ob.simulate(method, ob.Accumulated(Wide(), micro_batches), cluster, gradients=60, ahead=ahead)


def test_a_slow_link_no_longer_holds_a_simulated_run_back():
    lockstep, ahead = simulated("never"), simulated(None)
    assert ahead.seconds < 0.9 * lockstep.seconds
    assert ahead.figures["loss"] == pytest.approx(lockstep.figures["loss"], rel=0.03)
    assert (lockstep.trace.column("lag").max(), ahead.trace.column("lag").max()) == (0, 1)
    assert "which changes a gradient by" in ahead.trace.notices[-1].text
    assert torch.equal(ahead.x, simulated("auto").x)


@pytest.mark.parametrize("options", [{"link": 0.01}, {"rate": 1.5}], ids=["no gain", "a large error"])
def test_a_simulated_run_stays_in_lockstep_without_a_gain_or_with_a_large_gradient_error(options):
    assert simulated("auto", **options).trace.column("lag").max() == 0


def test_each_micro_batch_counts_once_beside_crashes():
    class Counting(Wide):
        def grad(self, x, worker, step):
            return -torch.eye(1, len(x))[0].roll(step), x.new_zeros(())

        def x0(self):
            return torch.zeros(400, dtype=torch.float64)

    problem = Counting()
    problem.shapes = {"counts": (400,)}
    cluster = ob.Cluster(4, ob.Gamma(cv=0.5), faults=(ob.Crashes(0.05, 1.0),))
    run = ob.simulate(ob.Automatic(ob.SGD(8.0)), ob.Accumulated(problem, 8), cluster, gradients=50, ahead="always")
    assert run.x.tolist() == [1.0] * 400
    assert run.trace.column("lag").sum() > 25


def test_a_bad_wish_is_named():
    with pytest.raises(ValueError, match="ahead = True: must be auto, always or never"):
        simulated(True)
