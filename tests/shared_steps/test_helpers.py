"""A helper's state, its capacity and the pauses between tries: evidence counts, and expires."""

import math

import pytest

from offbeat.shared_steps.auditor import AuditRecord
from offbeat.shared_steps.backoff import Backoff
from offbeat.shared_steps.bookkeeping import FIRST_BAN, LONGEST_BAN, Capacity, Helper

pytestmark = pytest.mark.quick
EVENTS = {
    "fault": Helper.note_fault,
    "grave": lambda helper: helper.note_fault(is_grave=True),
    "good": lambda helper: helper.note_success(is_checked=True),
    "trial": lambda helper: helper.note_success(is_checked=False),
}


@pytest.mark.parametrize(
    ("events", "is_planned"),
    [
        ("fault fault good fault fault", True),
        ("fault fault fault", False),
        ("grave", False),
        ("grave trial", True),
        ("grave trial fault", False),
        ("grave trial good fault fault", True),
    ],
)
def test_a_helpers_share_follows_from_its_jobs(events, is_planned):
    helper = Helper(False, AuditRecord())
    for event in events.split():
        EVENTS[event](helper)
    assert helper.is_planned == is_planned


def test_pauses_grow_to_a_limit_and_recover():
    def length():
        backoff.pause(0)
        return sum(map(backoff.is_paused, range(100)))

    backoff = Backoff(4, 20)
    assert [length() for _ in range(5)] == [4, 8, 16, 20, 20]
    backoff.recover()
    assert not backoff.is_paused(0)
    assert length() == 4


def test_a_helper_whose_memory_shrinks_gets_smaller_sizes_and_later_all_again():
    def ban(step):
        while not capacity.fail(12, step, 6, is_broken_off=False):
            failures.append(step)
        assert 6 < capacity.limit < 12
        end = step
        while capacity.limit < math.inf:
            capacity.begin(end := end + 1)
        return end - step

    capacity, failures = Capacity(), []
    capacity.add([6, 12, 14, 6])
    assert [ban(step) for step in range(0, 70_000, 10_000)][::3] == [FIRST_BAN, 8 * FIRST_BAN, LONGEST_BAN]
    assert failures == [0]
    capacity.add([12])
    assert ban(80_000) == FIRST_BAN


def test_a_script_that_skips_some_micro_batches_gets_no_limit():
    capacity = Capacity()
    for step in range(20):
        capacity.add([5, 9, 7])
        assert not capacity.fail(8, step, 5, is_broken_off=False)
