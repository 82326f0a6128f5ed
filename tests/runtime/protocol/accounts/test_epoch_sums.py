"""For whom a sum over a pass waits."""

import pytest

from offbeat.runtime.protocol.accounts.minibatches import PassKey
from offbeat.runtime.protocol.accounts.sums import EpochSums, Part

pytestmark = pytest.mark.quick


def test_a_sum_does_not_wait_for_a_worker_that_waits_in_a_later_one() -> None:
    def awaited(worker, number):
        return sums.add(worker, Part(PassKey(0, number), "1", 1.0, 4.0, (1,)), present=[0, 1]).awaited

    sums = EpochSums()
    assert (awaited(0, 1), awaited(1, 2), awaited(0, 1)) == ([1], [0], [])
    sums.forget(1)  # after a restart, its script may be in the earlier pass again
    assert awaited(0, 1) == [1]


@pytest.mark.parametrize("takes_more", [False, True])
def test_a_part_is_not_exact_if_its_worker_gets_minibatches_of_the_pass_afterwards(takes_more):
    """The host has gone back, and the worker repeats as many minibatches as it has lost, but other ones."""
    sums, key = EpochSums(), PassKey(0, 4)
    sums.add(1, Part(key, "1", 6.0, 20.0, (906,)), present=[0, 1])
    if takes_more:
        sums.note_taker(key, 1)
    sums.note_taker(key, 0)
    assert sums.add(0, Part(key, "1", 14.0, 20.0, (2259,)), present=[0, 1]).is_repeated == takes_more
