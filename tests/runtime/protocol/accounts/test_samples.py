"""Whose data a host takes for the run's."""

import pytest

from offbeat.runtime.protocol.accounts.samples import ROUNDED, Column, Samples

pytestmark = pytest.mark.quick

INDICES = Column(0, 0.0, [1.0, 2.0])
RIGHT, OTHER = ([INDICES, Column(ROUNDED, 0.0, digests)] for digests in ([3.0, 4.0], [3.0, 6.0]))


def test_a_guest_with_other_data_that_is_first_in_a_later_pass_gets_nobody_else_blamed():
    samples = Samples(4, "worker {}".format)
    turns = (0, 0, RIGHT), (1, 0, OTHER), (1, 1, OTHER), (0, 1, RIGHT), (2, 1, RIGHT)
    assert [worker for worker, number, sample in turns if samples.compare(worker, 0, number, 10, sample)] == [1]


def test_the_main_workers_data_count_although_another_worker_has_sent_its_sample_first():
    samples = Samples(10, "worker {}".format)
    ours, theirs = [Column(0, 0.0, [1.0, 2.0])], [Column(0, 0.0, [3.0, 4.0])]
    for worker, sample in (1, theirs), (0, ours), (2, ours):
        assert samples.compare(worker, 0, 1, 4, sample) == ""
    assert "than at worker 0" in samples.refusal(1)
    assert not samples.refusal(0)
