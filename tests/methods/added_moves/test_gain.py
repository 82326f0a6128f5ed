"""The gain rule of the automatic mode, on given signs."""

import random

import pytest
import torch

from offbeat.core.compression import SKETCH
from offbeat.methods.added_moves.rule import LATE, RAMP, STRAINED_LR_FACTOR, WARM_UP, Changes, Feedback, whole_workers

pytestmark = pytest.mark.quick

TWO, EIGHT = (2.0, 2.0), (8.0, 8.0)
"""A given number of equal workers."""


def after(rounds, agreement, persistence=0.5, feedback=None):
    """The feedback after ``rounds`` of two steps."""
    feedback = feedback or Feedback()
    for _ in range(rounds):
        feedback = feedback.after(agreement, persistence, 2.0)
    return feedback


def test_a_run_whose_changes_do_not_agree_has_the_full_gain_at_once():
    assert after(1, 0.01).gain(*EIGHT).total == 8


def test_a_run_whose_changes_agree_starts_gently_and_reaches_the_full_gain():
    gains = [after(rounds, 0.3).gain(*EIGHT).total for rounds in (2, RAMP // 8, RAMP // 4, RAMP // 2)]
    assert gains[0] < 3.1 < gains[1] < gains[2] < 5 < gains[3] == 8


def test_a_high_agreement_lowers_the_gain_of_an_old_run_too():
    overshot = after(2, 0.95, feedback=after(RAMP, 0.3))
    assert overshot.gain(*EIGHT).total < 1.5
    assert after(8, 0.3, feedback=overshot).gain(*EIGHT).total == 8


def test_two_calm_workers_have_the_plain_sum():
    assert after(1, 0.05).gain(*TWO) == (2, 2, 2, 0)
    assert after(1, 0.05).gain(1.9, 2.0) == (1.9, pytest.approx(2), 2, 0)  # real ones are never quite equal


@pytest.mark.parametrize(("agreement", "persistence"), [(0.3, 0.0), (0.0, -0.2)], ids=["agreeing", "behind overlap"])
def test_moves_that_turn_back_lower_the_rate_but_not_the_gain_until_they_keep_their_direction(agreement, persistence):
    strained = after(RAMP, agreement, persistence)
    assert strained.gain(*EIGHT)[:2] == (8, pytest.approx(STRAINED_LR_FACTOR))
    assert after(1, 0.0, None, strained).strain == 1  # as after a resume
    assert after(4, 0.0, 0.2, strained).gain(*EIGHT)[:2] == (8, 2)


@pytest.mark.parametrize(("steps", "rate"), [(1, 2), (2.6, 2), (4, 1.25), (5, 1), (100, 1)])
def test_in_long_rounds_the_momentum_takes_over_from_the_rate_except_on_the_first_slope(steps, rate):
    steep = after(3, 0.0, feedback=after(1, 0.4))
    assert steep.steadied(steep.gain(*TWO), steps) == (2, 2, 2, 0)
    for calm in after(RAMP, 0.0, feedback=steep), after(3, 0.0):
        assert calm.steadied(calm.gain(*TWO), steps) == pytest.approx((2, rate, 2, 1 - rate / 2))
        assert calm.steadied(calm.gain(*TWO), steps, rounds=10) == (2, 2, 2, 0)


@pytest.mark.parametrize("size", [3.0, 4.0, 8.0])
@pytest.mark.parametrize(("steps", "rate"), [(2, 2), (3, 5 / 3), (4, 1.5), (100, 1.5)])
def test_more_workers_lower_their_rate_in_long_rounds_too(size, steps, rate):
    calm = after(RAMP, 0.0)
    assert calm.steadied(calm.gain(size, size), steps) == pytest.approx((size, rate, size, 1 - rate / size))


def test_long_rounds_change_nothing_for_one_worker_or_under_strain():
    calm, strained = after(RAMP, 0.0), after(RAMP, 0.0, -0.2)
    for feedback, size in (calm, 1.0), (strained, 8.0):
        gain = feedback.gain(size, size, late=3 * LATE)
        assert feedback.steadied(gain, 20) == gain


def test_late_steps_limit_the_momentum_only_under_strain():
    calm, strained = after(RAMP, 0.0), after(RAMP, 0.0, -0.2)
    assert calm.gain(*EIGHT, late=100) == calm.gain(*EIGHT)
    gain = strained.gain(*EIGHT, late=LATE)
    assert gain.momentum == 0.5
    assert STRAINED_LR_FACTOR < gain.rate == pytest.approx(gain.total / 2)
    assert gain.rate < 2 == strained.gain(64.0, 64.0, late=LATE).rate


def test_a_momentum_that_is_not_shortened_gets_none_on_top():
    assert after(RAMP, 0.0).gain(*EIGHT, keeps_momentum=True) == (2, 2, 8, 0)


@pytest.mark.parametrize(("agreement", "persistence"), [(0.8, 0.8), (0.02, -0.02)], ids=["slope", "noise"])
def test_neither_a_slope_nor_noise_is_strain(agreement, persistence):
    assert after(RAMP, agreement, persistence).strain == 0


def test_the_first_rounds_of_a_fine_tuning_leave_no_strain():
    """When the first slope ends, the moves of all workers change alike."""
    assert after(1, 0.06, 0.4, after(1, 0.7, 0.3, after(1, 0.4, None))).strain == 0


@pytest.mark.parametrize(("work", "divisor"), [([8, 4, 4, 4], 4), ([4, 1], 1.5), ([40, 1], 1.05)], ids=str)
def test_a_worker_with_half_the_steps_counts_whole_in_the_mean(work, divisor):
    """Else the sum of the weights would be up to 2, and a round would overshoot in steep directions."""
    assert Feedback().gain(sum(work) / max(work), whole_workers(work)).divisor == pytest.approx(divisor)


def test_rate_divisor_and_momentum_always_make_up_the_gain():
    draw = random.Random(0)
    for _ in range(300):
        feedback = Feedback(draw.uniform(-1, 1), 9, draw.uniform(0, 2 * RAMP), draw.random(), draw.random())
        work = [draw.uniform(0.1, 30) for _ in range(draw.randint(1, 40))]
        size = sum(work) / max(work)
        gain = feedback.steadied(feedback.gain(size, whole_workers(work)), max(work))
        assert 1 <= gain.total <= size
        assert 0 <= gain.momentum < 1
        assert gain.rate / gain.divisor / (1 - gain.momentum) == pytest.approx(gain.total / size, rel=1e-9)


@pytest.mark.parametrize("work", [[], [7.0]], ids=str)
def test_a_worker_alone_takes_its_own_steps_whatever_has_happened(work):
    assert after(4, 0.9).gain(1.0, whole_workers(work)) == (1, 1, 1, 0)


@pytest.mark.parametrize(
    ("before", "agreement", "persistence"),
    [(1, 0, 8 / 9), (-1, 2 / 3, -8 / 9), (0, 0.5, None)],
    ids=["slope", "swing", "first"],
)
def test_the_signs_of_a_round(before, agreement, persistence):
    """Each move is a common part, which was ``before`` times as long in the last round, and as much noise."""
    common, *noise = torch.randn(17, 1, SKETCH, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    changes = Changes.none(torch.zeros((), dtype=torch.float64))
    for k in range(8):
        changes = changes.add(common + noise[k], before * (common + noise[8 + k]))
    assert (changes.agreement(), changes.persistence()) == pytest.approx((agreement, persistence), abs=0.03)


@pytest.mark.parametrize("workers", [2, 8])
def test_a_run_whose_first_moves_agree_warms_up_and_the_momentum_does_not_make_up_for_it(workers):
    feedback = after(RAMP, 0.0, feedback=after(1, 0.4))  # only the first agreement counts
    gain = feedback.gain(workers, workers)
    warmed = [feedback.warmed(gain, workers, share * WARM_UP) for share in (0, 0.5, 1, 1.5, 3)]
    assert [each.rate for each in warmed] == pytest.approx([0.5, 0.5, 1, 1.5, 2])
    assert [each.total / each.rate for each in warmed] == pytest.approx([workers / 2] * 5)
    assert {each.momentum for each in warmed} == {1 - 2 / workers}


def test_a_short_run_has_a_short_warm_up():
    steep = after(3, 0.5)
    gain = steep.gain(*TWO)
    assert steep.warmed(gain, 2.0, 15, 160) == gain != steep.warmed(gain, 2.0, 15, 600)
    assert steep.warmed(gain, 2.0, 60, 10_000) == steep.warmed(gain, 2.0, 60) != gain


@pytest.mark.parametrize("workers", [4.0, 32.0])
def test_many_workers_do_not_exceed_the_scripts_rate_in_the_first_quarter_of_400_steps(workers):
    """Four that doubled it after 15 steps each ended worse than if they had averaged their gradients."""
    steep = after(RAMP, 0.1, feedback=after(1, 0.6))
    gain = steep.gain(workers, workers)
    assert steep.warmed(gain, workers, 100, 400).rate < 1
    assert steep.warmed(gain, workers, 240, 400) == gain == steep.warmed(gain, workers, 3, 40)


def test_careful_fine_tuning_and_a_worker_alone_have_no_warm_up():
    careful = after(3, 0.0)
    assert careful.warmed(careful.gain(*EIGHT), 8.0, 0) == careful.gain(*EIGHT)
    steep = after(3, 0.5)
    assert steep.warmed(steep.gain(1.0, 1.0), 1.0, 0) == (1, 1, 1, 0)
