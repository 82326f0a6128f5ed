"""Late dealing: portions and claims, forecasts of speeds, and what both gain in the simulator and in real replicas."""

import statistics
from itertools import accumulate, pairwise
from random import Random

import pytest
import torch

import offbeat as ob
from offbeat.integrations.trainers import expect_library_loop
from offbeat.runtime.protocol.accounts.jobs import JobExtent
from offbeat.runtime.protocol.wire import frames as f
from offbeat.shared_steps import plan
from offbeat.shared_steps.plan import JobCourse, WorkerSpeed, portion, seconds_in_lockstep, split
from offbeat.shared_steps.times import ComputeTimes, forecast
from tests.shared_steps.test_script import Team
from tests.shared_steps.test_simulated import Wide, small_buckets  # noqa: F401
from tests.support.virtual_runs import compute
from tests.support.world import ByteLink

FAST_LINK, SLOW_LINK = WorkerSpeed(1.0, up=0.01, backward=2 / 3), WorkerSpeed(1.0, up=2.0, backward=2 / 3)


@pytest.mark.parametrize(
    ("share", "speed", "answer_time", "needs_notice", "expected"),
    [
        ([1, 1, 1], FAST_LINK, 0.08, False, (1, True)),
        ([1, 1, 1], FAST_LINK, 0.08, True, (2, True)),
        ([1, 1, 1], FAST_LINK._replace(held=1), 0.08, True, (1, True)),
        ([1, 1, 1], SLOW_LINK, 1.5, False, (2, True)),
        ([1, 1, 1], SLOW_LINK, 4.0, False, (3, False)),
        ([1], FAST_LINK, 0.5, False, (1, True)),
        ([1], SLOW_LINK, 0.5, False, (1, False)),  # its gradient would have to wait for the answer
        ([1], FAST_LINK, 0.0, True, (1, False)),
        ([0.01] * 8, FAST_LINK, 0.0, False, (5, True)),
        ([], FAST_LINK, 0.0, False, (0, False)),
    ],
)
def test_a_portion_lasts_until_the_next_answer(share, speed, answer_time, needs_notice, expected):
    assert portion(share, speed, answer_time, 1, needs_notice) == expected


def test_a_job_claims_once_for_each_portion_and_ignores_old_answers():
    course = JobCourse(JobExtent([5], is_open=True))
    assert course.begin(0)
    assert (course.has_more(0), course.is_last(0)) == (False, False)
    course.extend(JobExtent([5, 6, 7], is_open=True))
    course.extend(JobExtent([5], is_open=True))
    assert [course.begin(1), course.begin(2)] == [True, False]
    course.extend(JobExtent([]))
    course.extend(JobExtent([5, 6, 7, 8]))
    assert course.extent == JobExtent([5, 6, 7])
    assert course.is_last(2)


def test_a_script_that_needs_notice_gets_nothing_after_what_was_announced_as_its_last():
    course = JobCourse(JobExtent([1, 2], is_open=True), needs_notice=True)
    assert course.begin(0)
    course.extend(JobExtent([1, 2, 3], is_open=True))
    assert [course.begin(1), course.begin(2)] == [True, False]
    course.extend(JobExtent([1, 2, 3, 4], is_open=True))
    assert course.is_last(2)


def test_a_forecast_does_not_chase_noise_or_a_stall():
    rng = Random(0)
    times = [rng.uniform(0.18, 0.28) for _ in range(300)]
    assert statistics.stdev(forecast(times[k : k + 32])[0] for k in range(268)) < statistics.stdev(times) / 4
    assert forecast([1.0] * 31 + [30.0]) == (1.0, 0.0)
    assert forecast([30.0, 1.0, 1.0]) == (1.0, 0.0)


@pytest.mark.parametrize("factor", [3.0, 1 / 3])
def test_a_forecast_follows_a_lasting_change(factor):
    def progress(count):
        return (forecast([1.0] * (32 - count) + [factor] * count)[0] - 1) / (factor - 1)

    assert progress(6) > 0.5
    assert progress(12) == pytest.approx(1)


@pytest.mark.parametrize(("usual", "spell"), [(1.0, 2.0), (2.0, 1.0)])
def test_a_worker_that_has_had_a_long_spell_is_believed_at_the_start_of_the_next(usual, spell):
    times = ComputeTimes()
    for seconds in [spell] * 30 + [usual] * 30 + [spell]:
        times.add(1.0, seconds)
    assert times.speed(WorkerSpeed(1.0)).computing(1.0) == pytest.approx(spell, abs=0.15)


def test_a_plan_for_the_rest_of_a_step_counts_what_each_worker_has():
    main, helper = WorkerSpeed(1.0).starting_at(1.0, held=1.0), WorkerSpeed(1.0).starting_at(0.2, held=1.0)
    assert split({3: 1.0}, {0: main, 1: helper}) == ({0: [], 1: [3]}, 1.2)
    assert split({3: 1.0}, {0: main, 1: helper}, kept={3}) == ({0: [3]}, 2.0)
    assert split({3: 1.0}, {0: main, 1: helper._replace(start=2.5)}) == ({0: [3]}, 2.5)


def test_lockstep_is_expected_to_lose_time_if_speeds_vary():
    steady, varying = (dict.fromkeys(range(4), WorkerSpeed(1.0, spread=spread)) for spread in (0.0, 0.3))
    assert seconds_in_lockstep([[1.0] * 8], steady) == 2.0
    assert 2.3 < seconds_in_lockstep([[1.0] * 8], varying) < 2.6


def spells(workers, factor, length):
    """Each worker is slower by a ``factor`` for half of the time, in spells of 1 to 4 times this ``length``."""
    rng = Random(0)
    edges = [list(accumulate(length * rng.uniform(1, 4) for _ in range(int(200 / length)))) for _ in range(workers)]
    windows = ((worker, window) for worker in range(workers) for window in list(pairwise(edges[worker]))[::2])
    return tuple(ob.Straggler(worker, factor, start=start, end=end) for worker, (start, end) in windows)


def efficiency(faults, workers=2, latency=0.001, link=0.02, **options):
    """The speed of a simulated run, as a fraction of the sum of its workers' speeds."""
    network = ob.Network(latency=latency, bandwidth=280_000 / link)
    cluster, steps = ob.Cluster(workers, ob.Fixed(2.0), network=network, faults=faults), 30
    run = ob.simulate(ob.Automatic(ob.SGD(0.002)), ob.Accumulated(Wide(), 8), cluster, gradients=steps, **options)
    lost = sum(max(0.0, min(each.end, run.seconds) - each.start) * (1 - 1 / each.factor) for each in faults)
    return 2.0 * steps / (workers * run.seconds - lost)


def fix_shares(monkeypatch):
    """Each job then has its whole share from the start."""
    monkeypatch.setattr(plan, "SHORTEST_PORTION", 1e9)


@pytest.mark.parametrize(("factor", "length", "latency"), [(2, 1, 0.001), (3, 5, 0.001), (3, 1, 0.04)])
@pytest.mark.parametrize(("ahead", "least"), [("never", 0.7), ("always", 0.8)])
def test_claims_beat_fixed_shares_if_speeds_vary(monkeypatch, factor, length, latency, ahead, least):
    late = efficiency(spells(2, factor, length), latency=latency, ahead=ahead)
    fix_shares(monkeypatch)
    assert late > max(least, 1.03 * efficiency(spells(2, factor, length), latency=latency, ahead=ahead))


@pytest.mark.parametrize("link", [1.0, 4.0, 8.0])
@pytest.mark.parametrize("ahead", ["never", "always"])
def test_claims_cost_nothing_behind_a_full_queue(monkeypatch, link, ahead):
    late = efficiency((), latency=0.04, link=link, ahead=ahead)
    fix_shares(monkeypatch)
    assert late > 0.97 * efficiency((), latency=0.04, link=link, ahead=ahead)


def test_a_game_on_a_guest_costs_little_more_than_its_share():
    assert efficiency((ob.Straggler(1, 4.0, start=10.0, end=1000.0),), workers=3) > 0.85


class Varying(Team):
    """The guest is slow in every third step and the main worker in the next, which no plan can foresee."""

    needs_notice = False

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.notices = []  # for each step of a worker: what it was told before each micro-batch

    def train(self, worker):
        replica = self.replica(worker)
        replica.share_steps()
        if self.needs_notice:
            expect_library_loop(replica).sharing.settings.needs_notice = True
        for micro_batches in replica.shard(torch.linspace(-1, 1, 192 * 40).sin().view(192, 1, 40), accumulate=8):
            self.notices.append((worker, queued := []))
            for x in micro_batches:
                queued.append(micro_batches.part.has_queued)
                seconds = 3.0 if replica.passes.position % 3 == worker else 1.0
                compute(replica, seconds / 3)
                (replica.model(x).square().mean() / 8).backward()
                compute(replica, 2 * seconds / 3)
            replica.step()
        replica.finish()
        return replica.model.weight.detach()


def seconds_of(clock, name):
    clock.folder, began = clock.folder / name, clock.now()
    team = Varying(clock, wish="always", latency=0.04)
    main, _ = clock.map(team.train, range(2))
    seconds = clock.now() - began
    torch.testing.assert_close(main, team.train(None))
    team.run.join()
    return seconds


def test_replicas_gain_by_claims_with_a_delay_of_40_ms(clock, monkeypatch):
    late = seconds_of(clock, "late")
    fix_shares(monkeypatch)
    assert late < 0.9 * seconds_of(clock, "fixed")


def test_the_gradient_of_a_job_that_has_grown_leaves_during_its_last_backward_pass(clock, monkeypatch):
    def send(link, frame, payload=None, send=ByteLink.send):
        if link.process.machine == "guest":
            if isinstance(frame, f.GradientPiece):
                left[frame.number] = clock.now()
            elif (
                isinstance(frame, f.JobDone)
                and frame.finding is None
                and len(frame.timing.computed) > 1
                and frame.number > 2
            ):
                leads.append(clock.now() - left[frame.number])
        send(link, frame, payload)

    left, leads = {}, []
    monkeypatch.setattr(ByteLink, "send", send)
    seconds_of(clock, "run")
    assert len(leads) > 15
    assert min(leads) > 0.6


@pytest.mark.parametrize("lost", [f.JobClaim, f.ExtendJob])
def test_nobody_waits_for_an_answer_that_is_lost(clock, monkeypatch, lost):
    def send(link, frame, payload=None, send=ByteLink.send):
        if isinstance(frame, lost):
            dropped.append(frame)
        else:
            send(link, frame, payload)

    dropped = []
    monkeypatch.setattr(ByteLink, "send", send)
    alone = 8 * (8 * 3.0 + 16 * 1.0)
    assert seconds_of(clock, "run") < alone
    assert len(dropped) > 15


@pytest.mark.parametrize("latency", [0.04, 0.6])
def test_a_script_that_needs_notice_is_told_of_its_last_micro_batch_before_it(clock, latency):
    team = Varying(clock, wish="always", latency=latency)
    team.needs_notice = True
    main, _ = clock.map(team.train, range(2))
    torch.testing.assert_close(main, team.train(None))
    jobs = [queued for worker, queued in team.notices if worker == 1]
    assert all(queued == [True] * (len(queued) - 1) + [False] for queued in jobs)
    assert len({len(queued) for queued in jobs}) > 2
