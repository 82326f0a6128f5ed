"""Guests take turns at the host's link where that shortens their exchanges, and only there."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.simulator.replay import replay
from offbeat.whole_steps.host import LARGE, TRIAL, RoundReplies, Turns
from tests.support.runs import connect_worker

pytestmark = pytest.mark.quick

SIZE = 8 * LARGE


def pauses(turns, rounds, guests, host, own, size=SIZE):
    """The pauses of a given number of rounds, if a reply takes ``host`` seconds on the host's link and ``own`` on a guest's."""
    found = []
    for _ in range(rounds):
        found.append(pause := turns.pause(guests, size))
        for _ in range(guests):
            turns.observe(size, max(own, host, guests * host - (guests - 1) * pause))
    return found


@pytest.mark.parametrize("guests", [2, 3, 7])
def test_replies_follow_each_other_on_a_link_that_they_share(guests):
    assert pauses(Turns(), 6, guests, host=0.2, own=0.2) == pytest.approx([0, *[0.2] * 5])


@pytest.mark.parametrize("guests", [2, 3, 7])
def test_guests_with_slow_links_of_their_own_wait_for_one_round_only(guests):
    assert [pause > 0 for pause in pauses(Turns(), 6, guests, host=0.01, own=1.0)] == [False, True, *[False] * 4]


def test_the_comparison_is_repeated_and_follows_a_change_of_the_links():
    turns = Turns()
    assert pauses(turns, 5, 3, host=0.2, own=0.2)[-1]
    assert not pauses(turns, TRIAL, 3, host=0.2, own=2.0)[-1]
    assert pauses(turns, TRIAL, 3, host=0.1, own=0.1)[-1] == pytest.approx(0.1)


def test_one_guest_or_a_short_reply_never_waits():
    assert not any(pauses(Turns(), 5, 1, host=0.2, own=0.2) + pauses(Turns(), 5, 4, 0.2, 0.2, LARGE - 1))


def test_a_host_sends_each_reply_at_its_turn_and_the_result_is_that_of_its_trace(serve, monkeypatch):
    monkeypatch.setattr(Turns, "pause", lambda turns, guests, size: 0.02)
    send, waits = RoundReplies.send, []

    def timed(replies, session, reply, known=()):
        waits.append(replies._run.seconds - replies._model.started.state.timetable.began)
        send(replies, session, reply, known)

    monkeypatch.setattr(RoundReplies, "send", timed)
    method, problem = ob.AddedMoves(ob.SGD(0.02), bits=2, seconds=0.1, use_all=True), ob.tasks.Quadratic(d=400)
    run, joined = serve(RunConfig(method, workers=3, beat=0.05, transport="tcp")), threading.Barrier(3)

    def work(number):
        worker = connect_worker(run.rendezvous(number), problem)
        joined.wait(60)
        while worker.node.step < 60 and (number or worker.node.step < 30):  # one leaves early
            g, loss = problem.grad(worker.x, number, worker.node.step)
            time.sleep(0.005)
            worker.step(g, float(loss))
        worker.leave(True)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))
    run.join()
    assert len(run.trace()) == 150
    assert max(waits[3:]) >= 0.0199
    torch.testing.assert_close(replay(run.trace(), method, problem).x, run.server.x(), rtol=0, atol=1e-9)
