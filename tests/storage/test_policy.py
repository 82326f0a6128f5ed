"""When a run saves, and where it continues."""

import pytest

from offbeat.runtime.protocol.hosting.save_schedule import LONGEST, SaveSchedule, daily_use, usual_interval
from offbeat.storage.lineage import SavedState, saved_state, setback
from offbeat.storage.migrations.snapshots import RunContext, upgrade_8

pytestmark = pytest.mark.quick


def test_saves_become_rarer_with_age():
    assert [usual_interval(age) for age in (0, 3600, 7 * 86_400)] == [30, 180, 600]


@pytest.mark.parametrize(
    ("durations", "expected", "interval"),
    [
        ([120], 0, 30),
        ([0.1, 0.1, 120, 120], 0, 30),
        ([10] * 3, 0, 200),
        ([10] * 5 + [0.1] * 3, 0, 30),
        ([1000] * 5, 0, LONGEST),
        ([], 10, 200),
    ],
)
def test_only_writes_that_are_usually_slow_stretch_the_interval_and_not_without_limit(durations, expected, interval):
    schedule = SaveSchedule(20.0)
    for duration in durations:
        schedule.note_saved(duration)
    schedule.plan(1000.0, 30.0, expected=expected)
    assert schedule.due == 1000 + interval
    schedule.plan(1000.0, 3.0, is_fixed=True)
    assert schedule.due == 1003


def test_a_failed_write_is_retried_soon_and_then_less_often():
    schedule, pauses = SaveSchedule(), []
    for _ in range(5):
        schedule.note_failed(0.0)
        pauses.append(schedule.due)
    assert pauses == [5, 10, 20, 30, 30]
    schedule.note_saved(1.0)
    assert not schedule.is_retrying


@pytest.mark.parametrize(
    ("checkpoint", "steps", "is_far"),
    [
        (SavedState(110, 1100.0), 0, False),
        (SavedState(100, 1000.0), 0, False),
        (SavedState(91, 910.0), 9, False),
        (SavedState(90, 900.0), 10, True),
        (SavedState(97, 0.0), 3, False),  # steps that are longer than the interval
    ],
)
def test_a_checkpoint_is_far_back_after_three_intervals(checkpoint, steps, is_far):
    assert setback(SavedState(100, 1000.0), checkpoint, 30.0) == (steps, is_far)


def test_a_snapshot_of_format_8_counts_all_its_time():
    assert saved_state(upgrade_8({"steps": {0: 5, 1: 2}, "seconds": 9.0}, RunContext())) == (7, 9.0)


def test_the_daily_use_is_told_if_it_is_noticeable():
    weights = 4 * 42e6
    text = daily_use(weights, weights, 3 * weights, None, has_guests=True)
    assert "about 97 GB a day to the host's disk. Each guest writes about 99 GB, and downloads up to 73 GB" in text
    assert "guest" not in daily_use(weights, weights, 0, 60.0, has_guests=False)
    assert not daily_use(4e6, 4e6, 12e6, None, has_guests=True)
