"""The thread that computes beside the script."""

import threading

import pytest
import torch

from offbeat.kernels import background
from offbeat.kernels.background import BackgroundJob
from offbeat.kernels.vector import Vector, evaluate
from tests.kernels.test_vector import random
from tests.support.runs import wait_until

pytestmark = pytest.mark.portable


def test_jobs_are_done_in_turn_by_another_thread_and_keep_their_errors():
    seen = []

    def steps(name):
        for k in range(2):
            seen.append((name, k, threading.get_ident() != caller))
            yield
        raise KeyError(name)

    caller, ended = threading.get_ident(), threading.Event()
    first, second = (
        background.submit(BackgroundJob(steps("a"))),
        background.submit(BackgroundJob(steps("b"), ended.set)),
    )
    wait_until(lambda: second.is_done and ended.is_set(), "both jobs")
    assert seen == [(name, k, True) for name in "ab" for k in range(2)]
    assert first.error.args == ("a",)


def test_a_job_that_can_wait_lets_later_ones_go_first():
    seen = []
    with background.paused():
        first = background.submit(BackgroundJob((seen.append(k) for k in "ab"), can_wait=True))
        background.submit(BackgroundJob(seen.append(k) for k in "cd"))
    wait_until(lambda: first.is_done, "both jobs")
    assert seen == list("cdab")


def test_a_pause_begins_after_the_present_step_and_no_other_follows_in_it():
    has_begun, may_end, seen = threading.Event(), threading.Event(), []

    def steps():
        has_begun.set()
        assert may_end.wait(60)
        yield seen.append(1)
        yield seen.append(2)

    job = background.submit(BackgroundJob(steps()))
    assert has_begun.wait(60)
    threading.Thread(target=lambda: (wait_until(lambda: background._queue.pauses, "the pause"), may_end.set())).start()
    with background.paused():
        assert not threading.Event().wait(0.05)
        assert seen == [1]
    wait_until(lambda: job.is_done, "the job")
    assert seen == [1, 2]


@pytest.mark.usefixtures("small_blocks")
def test_a_vector_that_a_job_computes_is_left_to_it_but_can_be_read():
    x = Vector.of(random(0)) * 2
    with background.paused():
        job = background.evaluate(x)
        evaluate(x)
        assert x.depth
        assert torch.equal(x, random(0) * 2)
    wait_until(lambda: job.is_done, "the job")
    assert (x.depth, x.is_deferred) == (0, False)


def test_a_job_is_done_at_once_if_no_thread_may_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    wait_until(lambda: not background._queue.has_thread, "the end of the thread")
    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert background.submit(BackgroundJob(iter(range(3)))).is_done


def test_warming_can_be_stopped(monkeypatch):
    warmed = []
    monkeypatch.setattr(background.pages, "warming", lambda _, count: (warmed.append(k) for k in range(count)))
    for stops, expected in (True, 1), (False, 8):
        warmed.clear()
        with background.paused():
            job = background.warm(8 * background.blocks.BLOCK, torch.float32)
            if stops:
                background.stop_warming()
        wait_until(lambda job=job: job.is_done, "the job")
        assert len(warmed) == expected
