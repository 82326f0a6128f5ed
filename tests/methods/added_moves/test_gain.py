"""The gain rule of the automatic mode, on given signs."""

import random

import pytest
import torch

from offbeat.core.sketch import SKETCH
from offbeat.methods.added_moves.gain import (
    EDGE_RATE,
    MEMORY,
    RAMP,
    WARM_UP,
    Changes,
    Feedback,
    damping_for,
    whole_workers,
)

EIGHT = 8.0, 2.0, 8.0
"""Eight workers take two steps each."""


def after(rounds, agreement, persistence=0.0, feedback=None):
    """The feedback after ``rounds`` of two steps."""
    feedback = feedback or Feedback()
    for _ in range(rounds):
        feedback = feedback.after(agreement, persistence, 2.0)
    return feedback


def test_a_run_whose_changes_do_not_agree_has_the_full_gain_at_once():
    assert after(1, 0.01).gain(*EIGHT).total == 8


def test_a_run_whose_changes_agree_starts_gently_and_reaches_the_full_gain():
    gains = [after(rounds, 0.3).gain(*EIGHT).total for rounds in (1, RAMP // 8, RAMP // 4, RAMP // 2)]
    assert gains[0] < 3.1 < gains[1] < gains[2] < 5 < gains[3] == 8


def test_after_a_jolt_the_gain_starts_gently_again():
    calm = after(RAMP, 0.3)
    jolted = after(2, 0.95, feedback=calm)
    assert jolted.gain(*EIGHT).total < 1.5
    assert after(8, 0.3, feedback=jolted).gain(*EIGHT).total < 4
    assert after(RAMP, 0.3, feedback=jolted).gain(*EIGHT).total == 8


def test_a_swing_lowers_the_rate_for_a_long_time_but_not_the_gain():
    swung = after(4, 0.9)
    soon, late = (after(rounds, 0.1, feedback=swung).gain(*EIGHT) for rounds in (RAMP // 2, MEMORY // 2))
    assert (soon.total, soon.rate) == (8, pytest.approx(EDGE_RATE))
    assert (late.total, late.rate) == (8, pytest.approx(8**0.25))


def test_a_momentum_that_is_not_shortened_gets_none_on_top():
    assert after(RAMP, 0.0).gain(*EIGHT, keeps_momentum=True) == (1.5, 1.5, 8, 0)


def test_moves_that_keep_their_direction_are_no_swing():
    assert after(RAMP, 0.1, feedback=after(4, 0.9, 0.8)).gain(*EIGHT).rate == pytest.approx(8**0.25)


def test_longer_rounds_put_less_of_the_gain_into_the_rate_unless_the_slope_is_steady():
    rates = [after(RAMP, 0.3).gain(4, steps, 4).rate for steps in (1, 4, 16, 64)]
    assert 1.5 == rates[0] == rates[1] > rates[2] > rates[3]
    assert after(RAMP, 0.0).gain(4, 64, 4).rate == 1.5


@pytest.mark.parametrize(("work", "divisor"), [([8, 4, 4, 4], 4), ([4, 1], 1.5), ([40, 1], 1.05)], ids=str)
def test_a_worker_with_half_the_steps_counts_whole_in_the_mean(work, divisor):
    """Else the sum of the weights would be up to 2, and a round would overshoot in steep directions."""
    assert Feedback().gain(sum(work) / max(work), max(work), whole_workers(work)).divisor == pytest.approx(divisor)


def test_rate_divisor_and_momentum_always_make_up_the_gain():
    draw = random.Random(0)
    for _ in range(300):
        feedback = Feedback(draw.uniform(-1, 1), 9, draw.uniform(0, 2 * RAMP), draw.random(), draw.random())
        work = [draw.uniform(0.1, 30) for _ in range(draw.randint(1, 40))]
        size = sum(work) / max(work)
        gain = feedback.gain(size, max(work), whole_workers(work))
        assert 1 <= gain.total <= size
        assert 0 <= gain.momentum < 1
        assert gain.rate / gain.divisor / (1 - gain.momentum) == pytest.approx(gain.total / size, rel=1e-9)


@pytest.mark.parametrize("work", [[], [7.0]], ids=str)
def test_a_worker_alone_takes_its_own_steps_whatever_has_happened(work):
    assert after(4, 0.9).gain(1.0, 7.0, whole_workers(work)) == (1, 1, 1, 0)


@pytest.mark.parametrize(
    ("before", "agreement", "persistence"),
    [(1, 0, 8 / 9), (-1, 2 / 3, 0), (0, 0.5, 1)],
    ids=["slope", "swing", "first"],
)
def test_the_signs_of_a_round(before, agreement, persistence):
    """Each move is a common part, which was ``before`` times as long in the last round, and as much noise."""
    common, *noise = torch.randn(17, 1, SKETCH, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    changes = Changes.none(torch.zeros((), dtype=torch.float64))
    for k in range(8):
        changes = changes.add(common + noise[k], before * (common + noise[8 + k]))
    assert (changes.agreement(), changes.persistence()) == pytest.approx((agreement, persistence), abs=0.03)


def test_a_run_whose_first_moves_agree_warms_up_and_the_momentum_does_not_make_up_for_it():
    feedback = after(RAMP, 0.0, feedback=after(1, 0.4))  # only the first agreement counts
    gain = feedback.gain(2.0, 4.0, 2.0)
    assert gain == (2, 1.5, 2, 0.25)
    warmed = [feedback.warmed(gain, 2.0, position) for position in (0, WARM_UP / 2, WARM_UP, 1.5 * WARM_UP)]
    assert [each.rate for each in warmed] == pytest.approx([0.5, 0.5, 1, 1.5])
    assert all(each.total / each.rate == pytest.approx(2 / 1.5) and each.momentum == 0.25 for each in warmed)


def test_a_short_run_has_a_short_warm_up():
    steep = after(3, 0.5)
    gain = steep.gain(2.0, 4.0, 2.0)
    assert steep.warmed(gain, 2.0, 15, 160) == gain != steep.warmed(gain, 2.0, 15, 360)
    assert steep.warmed(gain, 2.0, 60, 10_000) == steep.warmed(gain, 2.0, 60) != gain


def test_careful_fine_tuning_and_a_worker_alone_have_no_warm_up():
    careful = after(3, 0.0)
    assert careful.warmed(careful.gain(*EIGHT), 8.0, 0) == careful.gain(*EIGHT)
    steep = after(3, 0.5)
    assert steep.warmed(steep.gain(1.0, 7.0, 1.0), 1.0, 0) == (1, 1, 1, 0)


def test_late_minibatches_keep_the_momentum_from_a_young_run_only():
    feedback = after(RAMP, 0.0)
    young, older, old = (feedback.gain(*EIGHT, damping=damping_for(50, position)) for position in (100, 500, 10_000))
    assert (young.momentum, older.momentum, old) == (0, pytest.approx(0.6), feedback.gain(*EIGHT))
