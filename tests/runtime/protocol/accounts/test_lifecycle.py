"""The start and the end of a run, which `RunLifecycle` decides."""

import pytest

from offbeat.runtime.protocol.accounts.allocation import LeaseGranter, PassOpener
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.lifecycle import MAIN_PATIENCE, End, RunLifecycle
from offbeat.runtime.protocol.accounts.minibatches import Opening
from offbeat.runtime.protocol.config import RunConfig

pytestmark = pytest.mark.quick

LINGER = 30.0


def new_lifecycle(joined=(), has_launcher=True):
    lifecycle = RunLifecycle(
        RunConfig(workers=1, linger=LINGER, has_launcher=has_launcher), Leases(), joined, 0.0, False
    )
    lifecycle.has_main = True
    return lifecycle


def train(lifecycle, worker, minibatches):
    """Let a worker use a given number of the two minibatches of the run, and leave."""
    lifecycle.leases.join(worker)
    PassOpener(lifecycle.leases).open(worker, Opening(0, 0, 2, "order"))
    lifecycle.leases.use(worker, LeaseGranter(lifecycle.leases).take(worker, minibatches).leases)
    lifecycle.leases.leave(worker)


def test_only_other_workers_wait_for_the_start_and_only_until_it():
    lifecycle = new_lifecycle({1})
    assert [lifecycle.try_hold_back(worker, 0.0) for worker in (0, 1)] == [False, True]
    assert lifecycle.end(0.0, 0) is End.AWAITS_START
    lifecycle.begin()
    assert (lifecycle.try_hold_back(1, 1.0), lifecycle.end(1.0, 0)) == (False, End.TRAINING)


def test_the_workers_of_a_task_are_all_alike():
    lifecycle = new_lifecycle()
    lifecycle.has_main = False
    assert not lifecycle.try_hold_back(1, 0.0)


@pytest.mark.parametrize(
    ("joined", "has_launcher", "seconds"),
    [({1}, True, MAIN_PATIENCE), ({0, 1}, False, MAIN_PATIENCE), ({1}, False, LINGER)],
)
def test_the_wait_for_the_start_is_long_if_worker_0_is_known_to_come(joined, has_launcher, seconds):
    assert new_lifecycle(joined, has_launcher).patience == seconds


@pytest.mark.parametrize(("has_launcher", "end"), [(True, End.AWAITS_MAIN), (False, End.COMPLETE)])
def test_a_launched_run_is_not_complete_before_worker_0_has_finished(has_launcher, end):
    lifecycle = new_lifecycle(has_launcher=has_launcher)
    train(lifecycle, 1, 2)
    lifecycle.finish(1)
    assert lifecycle.end(2 * LINGER, 2) is end
    lifecycle.finish(0)
    assert lifecycle.end(2 * LINGER, 2) is End.COMPLETE


@pytest.mark.parametrize(("used", "end"), [(1, End.AWAITS_LOST), (2, End.COMPLETE)])
def test_a_lost_worker_is_awaited_for_a_while_if_minibatches_are_left(used, end):
    lifecycle = new_lifecycle()
    train(lifecycle, 0, used)
    lifecycle.finish(0)
    lifecycle.lost.add(1)
    assert [lifecycle.end(now, used) for now in (0.0, LINGER)] == [end, End.COMPLETE]


def test_a_run_that_a_script_has_stopped_ends_although_a_worker_and_minibatches_are_missing():
    lifecycle = RunLifecycle(RunConfig(workers=2, linger=LINGER), Leases(), (), 0.0, False)
    train(lifecycle, 0, 1)
    lifecycle.finish(0)
    assert lifecycle.end(LINGER, 1) is End.TRAINING
    lifecycle.leases.stopped = True
    assert [lifecycle.end(now, 1) for now in (0.0, LINGER)] == [End.TRAINING, End.COMPLETE]
