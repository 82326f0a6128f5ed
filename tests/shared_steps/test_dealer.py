"""The plan of a shared step, and the main worker's decisions during it."""

import itertools
import math
from itertools import cycle
from random import Random

import pytest
import torch

from offbeat.core.tiles import Bits
from offbeat.runtime.protocol.accounts.jobs import Timing, Transit
from offbeat.shared_steps.bookkeeping import Ends
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.dealer import Add, Compute, Dealer, Wait
from offbeat.shared_steps.pieces import PackerPair
from offbeat.shared_steps.plan import WorkerSpeed, split, timed
from offbeat.shared_steps.planner import CloseJobs, Deal, DealAhead
from offbeat.shared_steps.times import ComputeTimes, HelperTimes, TransitMeter

EIGHT = dict.fromkeys(range(8), 1.0)
STREAMING = {"forward": 1 / 3, "backward": 2 / 3, "pieces": 32}


@pytest.mark.parametrize(
    ("helpers", "counts"),
    [
        ([WorkerSpeed(1)], [4, 4]),
        ([WorkerSpeed(2, delay=0.1)], [6, 2]),
        ([WorkerSpeed(1, down=0.5, up=1.5)], [5, 3]),
        ([WorkerSpeed(1, down=0.5, up=1.2, **STREAMING)], [4, 4]),
        ([WorkerSpeed(9)], [8]),
        ([WorkerSpeed(0.01)], [1, 7]),
        ([WorkerSpeed(1)] * 20, [1] * 8),
        ([WorkerSpeed(1, up=3)] * 3, [6, 2]),
    ],
)
def test_shares_follow_speeds_and_links(helpers, counts):
    shares = split(EIGHT, dict(enumerate([WorkerSpeed(1), *helpers]))).shares
    assert [len(shares[worker]) for worker in sorted(shares)] == counts


def test_shares_follow_the_lengths_of_texts():
    found = split(dict(enumerate([1, 1, 3, 1])), {0: WorkerSpeed(1), 1: WorkerSpeed(1, delay=0.1)})
    assert found == ({0: [2], 1: [0, 1, 3]}, 3.1)
    streaming = WorkerSpeed(1, down=0.2, up=0.5, **STREAMING)
    assert split(dict(enumerate([2, 3, 7, 1])), {0: WorkerSpeed(1), 1: streaming}).shares[1] == [0, 3, 1]


def test_a_split_is_nearly_the_best_of_all():
    rng, ratios = Random(0), []
    for _ in range(40):
        sizes = {index: rng.uniform(50, 1000) for index in range(4)}
        link = rng.uniform(0, 300)
        speeds = {w: WorkerSpeed(rng.choice([1, 1, 2.5]), 250, 10, link / 3, link, **STREAMING) for w in (1, 2)}
        speeds[0] = WorkerSpeed(1, 250)
        everyone = (owners for owners in itertools.product(range(3), repeat=4) if 0 in owners)
        shares = ({w: [k for k in sizes if owners[k] == w] for w in speeds} for owners in everyone)
        ratios.append(split(sizes, speeds).seconds / min(timed(each, sizes, speeds).seconds for each in shares))
    assert sum(ratios) / len(ratios) < 1.01


def test_a_floor_is_learnt_and_small_micro_batches_do_not_make_a_helper_seem_fast_or_slow():
    main, helper = ComputeTimes(), ComputeTimes()
    for size in 900, 700, 1200, 800, 1000, 600:
        main.add(size, size / 1000)
    helper.add(80, 0.25)
    assert helper.speed(main.speed(WorkerSpeed(1.0))).computing(1000) == pytest.approx(1.0)
    for size in 100, 900, 50, 700, 120, 800:
        helper.add(size, max(0.25, size / 400))
    assert helper.speed(main.speed(WorkerSpeed(1.0)))[:2] == pytest.approx((1 / 400, 0.25))


@pytest.mark.parametrize("pause", [0.0, 0.05, 1.0])
def test_a_link_is_timed_whatever_the_clocks_and_the_pauses_of_its_sender(pause):
    meter, free = TransitMeter(), 0.0
    for k in range(10):
        free = max(free, k * pause) + 0.1
        meter.add(k * pause + 500, free + 0.03, 0.1, 1000)
    assert meter.take() == pytest.approx(Transit(10_000, 1.0, free - 9 * pause))


def with_helpers(count, **options):
    dealer = Dealer(PackerPair.of(BucketLayout([(1000,)], [torch.float32])).codings(), is_forced=False, **options)
    for worker in range(1, count + 1):
        dealer.join(worker, is_near=False)
    return dealer


def test_the_time_for_coding_is_no_part_of_a_step_alone():
    dealer, now = with_helpers(1), 0.0
    dealer.allow_jobs(False)
    for _ in range(3):
        dealer.note_weight_delta([1], now, now := now + 0.5)
        dealer.begin([1.0] * 4, now)
        while dealer.next(now) is not None:
            now += 1
        dealer.end(now)
    assert 4.5 + dealer.figures()["spared"] == pytest.approx(4.0)


def test_micro_batches_that_messages_have_slowed_are_no_measure_of_a_step_alone():
    dealer, now = with_helpers(1), 0.0
    dealer.allow_jobs(False)
    for _ in range(8):
        dealer.note_weight_delta([1], now, now)
        dealer.begin([1.0] * 4, now)
        while (action := dealer.next(now)) is not None:
            now += [1.5, 1.0, 1.0, 1.5][action.micro_batch]  # the move leaves in the first, and pieces come in the last
            if action.micro_batch == 3:
                dealer.note_piece(now - 0.5)
        dealer.end(now)
    assert 5.0 + dealer.figures()["spared"] == pytest.approx(4.0, rel=0.03)


def test_the_fastest_worker_alone_is_the_same_one_in_all_steps(monkeypatch):
    dealer = with_helpers(1)
    dealer.begin([1.0], 0.0)
    spells = cycle([{0: 1.0, 1: 2.0}, {0: 2.0, 1: 1.0}])
    monkeypatch.setattr(dealer.measures, "lone_times", lambda *_: next(spells))
    assert sum(dealer.figures()["spared"] for _ in range(10)) == 15


def test_a_silent_helper_costs_one_wait_as_long_as_its_share_and_gets_no_moves():
    dealer, now = with_helpers(1), 0.0
    for _ in range(3):
        dealer.begin([1.0] * 8, now)
        while (action := dealer.next(now)) is not None:
            now = action.until if isinstance(action, Wait) else now + isinstance(action, Compute)
        dealer.end(now)
        assert not dealer.audience()
    assert now == 3 * 8 + 4
    assert not dealer.notice(now, 1000)


def test_an_early_job_is_expected_by_the_end_of_the_one_before_and_may_take_twice_as_long_on_the_link():
    dealer = with_helpers(1, ahead="always")
    dealer.lag.guard.is_due = lambda step: False

    def timing(indices, lag):
        """A gradient needs 0.75 s on the link, and the last backward pass hides none of that."""
        return Timing(dict.fromkeys(indices, 1.0), up=Transit(dealer.coding.gradient_bytes, 0.75, lag))

    def actions(now):
        dealer.begin([1.0] * 4, now, ends=Ends(keeps_last=False), following=[1.0] * 4)
        while not isinstance(action := dealer.next(now), Wait | None):
            now += isinstance(action, Compute)
            yield action, now
        yield action, now

    def finish(indices, now, lag):
        assert dealer.report(1, dealer.step, timing(indices, lag), now)
        assert dealer.next(now) == Add(1)
        assert dealer.try_commit_gradient(1, 1.0, lambda: 1.0)
        assert dealer.next(now) is None
        dealer.end(now)
        dealer.note_weight_delta([1], now, now)

    first = next(action for action, _ in list(actions(0.0)) if isinstance(action, Deal))
    finish(first.jobs[1].indices, 3.75, 0.75)
    (present, _), (ahead, _), *_ = actions(3.75)
    assert isinstance(ahead, DealAhead)
    finish(present.jobs[1].indices, 9.0, 1.0)  # so the helper has begun its early job at 8.0
    *_, (wait, free) = actions(9.0)
    count = len(ahead.jobs[1].indices)
    assert wait.until == pytest.approx(max(free, 8.0 + count + 0.75) + count + 0.75)


def test_a_helper_with_slow_first_jobs_is_tried_again_although_the_main_worker_has_nothing_to_spare():
    dealer, now, jobs = with_helpers(2), 0.0, {}
    for step in range(12):
        dealer.begin([2.0, 1.0, 1.0], now)
        while (action := dealer.next(now)) is not None:
            if isinstance(action, Deal):
                jobs = jobs if action.are_duplicates else action.jobs
                for worker, (indices, _) in action.jobs.items():
                    pace = 9.0 if worker == 2 and step < 3 else 1.1
                    dealer.report(worker, dealer.step, Timing(dict.fromkeys(indices, pace)), now + pace * len(indices))
            elif isinstance(action, Add):
                dealer.try_commit_gradient(action.helper, 1.0, lambda: 1.0)
            else:
                now += 2.0 - bool(action.micro_batch)
        dealer.end(now)
    assert jobs.keys() == {1, 2}


@pytest.mark.parametrize(
    ("helpers", "first", "own"), [(1, "wanted", [0, 3]), (3, "wanted", [3]), (3, "needed", [0, 3]), (3, "free", [3])]
)
def test_the_main_worker_keeps_the_end_of_a_step(helpers, first, own):
    dealer = with_helpers(helpers)
    dealer.begin([2.0, 3.0, 2.0, 2.0], 0.0, ends=Ends(first))
    dealt = [index for indices, _ in dealer.next(0.0).jobs.values() for index in indices]
    assert sorted({0, 1, 2, 3}.difference(dealt)) == own


def test_a_complete_gradient_counts_although_its_helper_has_left():
    dealer = with_helpers(1)
    dealer.begin([1.0] * 2, 0.0)
    (index,) = dealer.next(0.0).jobs[1].indices
    assert isinstance(dealer.next(0.0), Compute)
    assert dealer.report(1, 1, Timing({index: 1.0}), 1.0)
    dealer.leave(1)
    assert dealer.next(2.0) == Add(1)
    assert dealer.try_commit_gradient(1, 1.0, lambda: 1.0)
    assert dealer.next(2.0) is None


@pytest.mark.parametrize(("coding", "stops"), [(0.5, False), (3.0, True)])
def test_a_run_that_is_slower_than_its_main_worker_alone_stops_dealing(coding, stops):
    dealer, now, dealt = with_helpers(1), 0.0, 0
    for _ in range(100):
        dealer.begin([1.0] * 4, now)
        while (action := dealer.next(now)) is not None:
            match action:
                case Deal():
                    dealt += 1
                    indices = dealer.claim(1, dealer.step, 0, {}, now).indices
                    dealer.report(1, dealer.step, Timing(dict.fromkeys(indices, 1.0)), now + len(indices))
                case Add():
                    assert dealer.try_commit_gradient(1, 1.0, lambda: 1.0)
                case Compute():
                    now += 1
        dealer.end(now)
        if audience := dealer.audience():
            dealer.note_weight_delta(audience, now, now := now + coding)
    assert dealt < 35 if stops else dealt == 100


@pytest.mark.parametrize("seed", range(10))
def test_each_micro_batch_counts_once_whatever_the_helpers_do(seed):
    rng, dealer, now, jobs, added, grown = Random(seed), with_helpers(3), 0.0, {}, 0, 0
    for _ in range(900):
        counted, arrived, count = [], {}, rng.randint(1, 9)
        dealer.begin([rng.uniform(1, 3) for _ in range(count)], now)
        while (action := dealer.next(now)) is not None:
            now += rng.random()
            match action:
                case Compute(index):
                    counted.append(index)
                case Deal(new):
                    assert not new.keys() & jobs.keys()
                    jobs |= {worker: (dealer.step, extent.indices) for worker, extent in new.items()}
                case CloseJobs(extents):
                    jobs |= {w: (dealer.step, e.indices) for w, e in extents.items() if rng.random() < 0.7}
                case Add(worker):
                    if dealer.try_commit_gradient(
                        worker, norm := rng.choice([1.0, 1.0, 1.0, 1e9, math.nan]), lambda: 1.0
                    ):
                        assert norm == 1
                        counted += arrived[worker]
                        added += 1
            worker, chance = rng.randint(1, 3), rng.random()
            if chance < 0.1:
                jobs.pop(worker, None)
                dealer.leave(worker) if chance < 0.03 else dealer.join(worker, is_near=False)
            elif worker in jobs and chance < 0.6:
                step, indices = jobs[worker]
                extent = dealer.claim(worker, step, len(indices) - 1, dict.fromkeys(indices[:-1], 0.1), now)
                if len(extent.indices) > len(indices) and rng.random() < 0.7:  # else the answer is late or lost
                    assert extent.indices[: len(indices)] == indices
                    jobs[worker], grown = (step, extent.indices), grown + 1
            elif worker in jobs:
                step, indices = jobs.pop(worker)
                done = [index for index in indices if rng.random() < 0.9]
                if dealer.report(worker, step, Timing(dict.fromkeys(done, 0.1)) if chance < 0.9 else None, now):
                    assert step == dealer.step
                    arrived[worker] = done
        dealer.end(now)
        assert sorted(counted) == list(range(count))
    assert added > 10
    assert grown > 0


def test_a_job_of_tiny_micro_batches_may_wait_for_its_core():
    dealer = with_helpers(1)
    dealer.begin([1.0] * 2, 0.0)
    assert [type(dealer.next(0.0)) for _ in range(2)] == [Deal, Compute]
    assert dealer.next(0.001).until > 0.04


def test_the_move_of_many_steps_is_finer_than_that_of_one():
    """Helpers would otherwise compute at weights that are most of those steps old."""
    dealer = Dealer(with_helpers(0).measures._codings[-1:], is_forced=True)
    assert [dealer.weight_delta_bits(steps) for steps in (1, 20)] == [Bits.TERNARY, Bits.FOUR]


def test_a_helper_whose_passes_hide_no_message_is_planned_so():
    """As under ``torch.compile``."""
    coding, link = with_helpers(0).coding, Transit(4000, 0.2)

    def seconds(forward, backward):
        times = HelperTimes()
        for _ in range(2):
            times.add(Timing({0: 1.0}, forward=forward, backward=backward, down=link, up=link), 0.0, coding, 1, 1)
        return times.speed(WorkerSpeed(1.0), coding._replace(pieces=20), None).seconds([1.0], 1)

    assert [seconds(1 / 3, 2 / 3), seconds(0.0, 0.0)] == pytest.approx([1.02, 1.4])
