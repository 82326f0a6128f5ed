"""Rounds by the clock in the simulator."""

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.methods import BMUF, SGP, DiLoCo, GroupSGD, LocalSGD, NesterovBMUF, PostLocalSGD, SlowMo, SlowMoNoAverage
from offbeat.names import method_of, read
from tests.methods.test_conformance import checked
from tests.support.bowl import Bowl, same

pytestmark = pytest.mark.sweep

BOWL = Bowl()
SCHEDULED = ob.Local(ob.SGD(0.02 * ob.Warmup(6) * ob.Cosine(60), momentum=0.5))
KINDS = LocalSGD, SlowMo, BMUF, NesterovBMUF, DiLoCo, GroupSGD


def simulate(method: ob.Method, seconds: tuple[float, ...], gradients: int, **cluster: Any) -> ob.Run:
    return ob.simulate(method, BOWL, ob.Cluster(len(seconds), ob.Fixed(seconds), **cluster), gradients=gradients)


def steps(run: ob.Run) -> list[int]:
    return [count for _, count in sorted(Counter(event.worker for event in run.trace).items())]


def left_out(run: ob.Run) -> list[tuple[int, float]]:
    return [(incident.worker, incident.seconds) for incident in run.trace.incidents if incident.what == "left out"]


@pytest.mark.parametrize("buffering", ["maintain", "reset", "average"])
@pytest.mark.parametrize("cls", KINDS)
def test_equal_speeds_give_the_method_with_that_period_in_steps(cls: Any, buffering: str) -> None:
    timed, counted, longer = (
        simulate(cls(SCHEDULED, buffering=buffering, **length), (0.1,) * 3, 100)
        for length in ({"seconds": 0.4}, {"period": 4}, {"period": 5})
    )
    assert same(timed.x, counted.x)
    assert not same(timed.x, longer.x)
    assert timed.seconds == pytest.approx(counted.seconds)


def test_slowmo_with_unequal_speeds_follows_its_equations() -> None:
    """Moves have equal weights, gamma is the mean rate of all gradients, and the schedule counts the mean of the steps."""
    rate, counts = lambda step: 0.05 * (1 + step) / 100, (8, 8, 2)
    x, u, step = BOWL.x0(), torch.zeros(BOWL.d, dtype=torch.float64), 0
    for round in range(5):
        models = []
        for worker, count in enumerate(counts):
            y = x
            for k in range(count):
                y = y - rate(step + k) * BOWL.grad(y, worker, round * count + k)[0]
            models.append(y)
        gamma = sum(rate(step + k) for count in counts for k in range(count)) / sum(counts)
        u = 0.6 * u + (x - sum(models) / 3) / gamma
        x, step = x - gamma * u, step + sum(counts) // 3
    run = simulate(SlowMo(ob.Local(ob.SGD(0.05 * ob.Warmup(100))), seconds=8), (1, 1, 4), 90)
    assert same(run.x, x)
    assert (run.seconds, steps(run)) == (40, [40, 40, 10])


def test_a_peer_takes_no_step_that_would_make_the_others_wait() -> None:
    run = simulate(LocalSGD(seconds=8), (1, 3), 50)
    assert steps(run) == [40, 10]
    assert max(event.waited for event in run.trace if event.worker == 0) == 0


@pytest.mark.parametrize(("grace", "expected"), [(None, [(2, 10.0)]), (0.5, [(2, 8.5)]), (20, [])])
def test_a_peer_that_is_later_than_the_grace_is_left_out(grace: float | None, expected: list[Any]) -> None:
    stall = ob.Straggler(2, 15, start=5, end=5.5)
    run = simulate(DiLoCo(seconds=4, grace=grace), (1, 1, 1), 120, faults=(stall,))
    assert left_out(run) == expected
    assert len(run.trace.incidents) == len(expected), "it does not count as dead"
    assert [event.step for event in run.trace if event.worker == 2] == list(range(steps(run)[2]))
    assert len(run.trace) == 120
    assert 2 in [event.worker for event in run.trace][-3:]


def test_the_steps_of_a_late_peer_have_no_effect() -> None:
    """The result is as if it had crashed. The run ends with the round in which its long step does."""
    method = DiLoCo(seconds=4, grace=0.5)
    late = simulate(method, (1, 1, 1), 46, faults=(ob.Straggler(2, 13, start=5, end=5.5),))
    crashed = simulate(method, (1, 1, 1), 45, events=(ob.Crash(2, 5.5),))
    assert (steps(late), steps(crashed)) == ([20, 20, 6], [20, 20, 5])
    assert same(late.x, crashed.x)


def test_a_pause_of_all_peers_makes_none_of_them_late() -> None:
    pauses = tuple(ob.Straggler(worker, 30 + worker, start=5, end=5.5) for worker in range(2))
    assert not left_out(simulate(LocalSGD(seconds=4), (1, 1), 60, faults=pauses))


@pytest.mark.parametrize("grace", [None, 0])
def test_a_peer_whose_step_is_longer_than_a_round_contributes_once_that_is_known(grace: float | None) -> None:
    run = simulate(LocalSGD(seconds=2, grace=grace), (1, 1, 10), 300)
    assert [worker for worker, _ in left_out(run)] == [2, 2]
    assert steps(run)[2] >= 13
    assert all(event.waited == 0 for event in run.trace if event.seconds > 40)


@pytest.mark.parametrize("seed", range(10))
def test_a_run_with_all_faults_is_pure_repeatable_and_converges(seed: int) -> None:
    events = ob.Join(4, 5.5), ob.Leave(1, 10.0), ob.Join(1, 12.0), ob.Crash(2, 20.0), ob.Leave(0, 30.0)
    changes: Any = {"events": events} if seed < 5 else {"faults": (ob.Crashes(0.03),)}
    cluster = ob.Cluster(4, ob.LogNormal(cv=1.5, machine_cv=0.6), network=ob.Network(latency=0.05), **changes)
    method = KINDS[seed % 5](ob.Local(ob.SGD(0.1)), seconds=3, grace=seed % 2 or 0.0)
    run, again = (ob.simulate(m, BOWL, cluster, gradients=300, seed=seed) for m in (method, checked(method, [])))
    assert torch.equal(run.x, again.x)
    assert run.trace.incidents == again.trace.incidents
    assert left_out(run)
    assert len(run.trace) == 300
    assert run.figures["loss"] < 0.1 * BOWL.evaluate(BOWL.x0())["loss"]


def test_a_late_peer_goes_on_if_all_others_have_crashed() -> None:
    stall = ob.Straggler(1, 15, start=5, end=5.5)
    run = simulate(SlowMo(seconds=4), (1, 1), 40, events=(ob.Crash(0, 15.0),), faults=(stall,))
    assert (left_out(run), len(run.trace)) == ([(1, 10.0)], 40)


def test_a_run_that_only_measures_time_has_the_same_times() -> None:
    cluster, method = ob.Cluster(4, ob.LogNormal(cv=1.0)), DiLoCo(seconds=3)
    trained, timed = (ob.simulate(method, p, cluster, gradients=200) for p in (BOWL, ob.tasks.TimeOnly(1000)))
    assert [event[:3] for event in timed.trace] == [event[:3] for event in trained.trace]
    assert left_out(timed) == left_out(trained) != []


def test_the_text_of_a_method_has_the_clock_only_if_it_is_used() -> None:
    method = method_of("diloco(seconds=30, grace=2.5)")
    assert read(repr(method)) == method == DiLoCo(seconds=30, grace=2.5)
    assert "seconds" not in repr(replace(method, seconds=None, grace=None))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: LocalSGD(seconds=0), "seconds = 0: must be a finite number above 0"),
        (lambda: LocalSGD(seconds="30"), "seconds = '30': must be a finite number above 0"),
        (lambda: LocalSGD(grace=1), "grace = 1: .* set seconds too"),
        (lambda: SlowMo(SGP(), seconds=5), r"workers of SGP must take equal numbers of steps: give period"),
        (lambda: SlowMo(LocalSGD(seconds=5)), "give seconds to the outer method"),
        (lambda: PostLocalSGD(seconds=5), "give period, or take LocalSGD"),
        (lambda: SlowMoNoAverage(seconds=5), "give period, or take LocalSGD"),
        (lambda: ob.methods.Overlap(LocalSGD(seconds=5)), "must be a GradientServer such as"),
    ],
)
def test_a_clock_without_meaning_is_refused_with_the_cure(make: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make()
