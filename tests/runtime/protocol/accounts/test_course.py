"""The start and the end of a run, which `Course` decides."""

import pytest

from offbeat.runtime.protocol.accounts.course import MAIN_PATIENCE, Course, End
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import Opening
from offbeat.runtime.protocol.config import RunConfig

pytestmark = pytest.mark.quick

LINGER = 30.0


def new_course(joined=(), has_launcher=True):
    course = Course(RunConfig(workers=1, linger=LINGER, has_launcher=has_launcher), Leases(), joined, 0.0, False)
    course.has_main = True
    return course


def train(course, worker, minibatches):
    """Let a worker use so many of the two minibatches of the run, and leave."""
    course.leases.join(worker)
    course.leases.open(worker, Opening(0, 0, 2, "order"))
    course.leases.use(worker, course.leases.take(worker, minibatches).leases)
    course.leases.leave(worker)


def test_only_other_workers_wait_for_the_start_and_only_until_it():
    course = new_course({1})
    assert [course.holds_back(worker, 0.0) for worker in (0, 1)] == [False, True]
    assert course.end(0.0, 0) is End.AWAITS_START
    course.begin()
    assert (course.holds_back(1, 1.0), course.end(1.0, 0)) == (False, End.TRAINING)


def test_the_workers_of_a_task_are_all_alike():
    course = new_course()
    course.has_main = False
    assert not course.holds_back(1, 0.0)


@pytest.mark.parametrize(
    ("joined", "has_launcher", "seconds"),
    [({1}, True, MAIN_PATIENCE), ({0, 1}, False, MAIN_PATIENCE), ({1}, False, LINGER)],
)
def test_the_wait_for_the_start_is_long_if_worker_0_is_known_to_come(joined, has_launcher, seconds):
    assert new_course(joined, has_launcher).patience == seconds


@pytest.mark.parametrize(("has_launcher", "end"), [(True, End.AWAITS_MAIN), (False, End.COMPLETE)])
def test_a_launched_run_is_not_complete_before_worker_0_has_finished(has_launcher, end):
    course = new_course(has_launcher=has_launcher)
    train(course, 1, 2)
    course.finish(1)
    assert course.end(2 * LINGER, 2) is end
    course.finish(0)
    assert course.end(2 * LINGER, 2) is End.COMPLETE


@pytest.mark.parametrize(("used", "end"), [(1, End.AWAITS_LOST), (2, End.COMPLETE)])
def test_a_lost_worker_is_awaited_for_a_while_if_minibatches_are_left(used, end):
    course = new_course()
    train(course, 0, used)
    course.finish(0)
    course.lost.add(1)
    assert [course.end(now, used) for now in (0.0, LINGER)] == [end, End.COMPLETE]


def test_a_run_that_a_script_has_stopped_ends_although_a_worker_and_minibatches_are_missing():
    course = Course(RunConfig(workers=2, linger=LINGER), Leases(), (), 0.0, False)
    train(course, 0, 1)
    course.finish(0)
    assert course.end(LINGER, 1) is End.TRAINING
    course.leases.stopped = True
    assert [course.end(now, 1) for now in (0.0, LINGER)] == [End.TRAINING, End.COMPLETE]
