"""For whom a sum over a pass waits."""

import pytest

from offbeat.runtime.protocol.accounts.epoch_sums import EpochSums, Part
from offbeat.runtime.protocol.accounts.minibatches import PassKey

pytestmark = pytest.mark.quick


def test_a_sum_does_not_wait_for_a_worker_that_waits_in_a_later_one() -> None:
    def awaited(worker, number):
        return sums.add(worker, Part(PassKey(0, number), "1", 1.0, 4.0, (1,)), present=[0, 1]).awaited

    sums = EpochSums()
    assert (awaited(0, 1), awaited(1, 2), awaited(0, 1)) == ([1], [0], [])
    sums.forget(1)  # after a restart, its script may be in the earlier pass again
    assert awaited(0, 1) == [1]
