"""Which workers stand by, in the simulator: more machines do not slow a run down, and take over when they are needed."""

import pytest
import torch

import offbeat as ob
from offbeat.methods.added_moves import fleet
from offbeat.methods.added_moves.messages import TERNARY, prices
from offbeat.methods.added_moves.plan import ExchangeTimes, Pace, Pinned
from offbeat.methods.added_moves.timetable import RoundPlan, Row, Situation, Timetable
from tests.methods.added_moves.test_method import MODEL, cluster, slide

pytestmark = pytest.mark.quick


def fleets(run):
    """The number of workers in the plan of each round."""
    return [len(each.plan["turns"]) for each in run.trace.decisions if each.plan["turns"]]


def stepped(run, start=0.0):
    return {event.worker for event in run.trace if event.seconds > start}


@pytest.mark.further
def test_on_a_slow_link_further_machines_change_almost_nothing():
    few, many = (slide(cluster(*[1] * n, model=35.0), 800) for n in (6, 32))
    assert max(fleets(many)) == max(fleets(few)) == len(stepped(many)) < 6
    assert many.seconds == pytest.approx(few.seconds, rel=0.02)
    assert many.figures["steps"] == pytest.approx(few.figures["steps"], rel=0.02)


def test_the_trace_says_why_workers_stand_by_and_what_would_make_them_useful():
    text = slide(cluster(*[1] * 8, model=35.0), 400).trace.notices[0].text
    assert "to 7 stand by: the run is expected to reach the same loss sooner with" in text
    assert "because of the link's bandwidth" in text
    assert "use a faster link" in text
    assert "use_all=True" in text


def test_use_all_lets_no_worker_stand_by():
    run = slide(cluster(*[1] * 8, model=35.0), 400, use_all=True)
    assert stepped(run, run.seconds / 2) == set(range(8))


@pytest.mark.further
def test_on_a_fast_link_all_of_a_few_machines_take_part_after_the_first_step():
    run = slide(cluster(*[1] * 8, model=0.01), 800)
    assert set(fleets(run)) == {8}
    assert run.seconds < 1.05 * 800 / 8


@pytest.mark.further
def test_more_machines_are_called_as_a_run_gets_older():
    sizes = fleets(slide(cluster(*[1] * 8, model=7.0), 2500))
    assert sizes == sorted(sizes)
    assert sizes[len(sizes) // 20] < sizes[-1]


def test_the_fastest_machines_are_chosen_although_they_have_joined_last():
    run = slide(cluster(4, 4, 4, 4, 1, 1, model=35.0), 1200)
    assert {4, 5} <= stepped(run, run.seconds / 2) < set(range(6))


@pytest.mark.parametrize("event", [ob.Leave, ob.Crash])
@pytest.mark.parametrize("gone", [1, 3], ids=["one goes", "all go"])
@pytest.mark.further
def test_a_worker_that_stands_by_takes_over_from_one_that_goes(event, gone):
    undisturbed = slide(cluster(*[1] * 8, model=70.0), 900)
    active = sorted(stepped(undisturbed))
    run = slide(cluster(*[1] * 8, model=70.0, events=tuple(event(k, 60.0) for k in active[:gone])), 900)
    assert len(run.trace) == 900
    assert stepped(run, 100.0) - set(active)
    assert run.seconds < 1.5 * undisturbed.seconds


@pytest.mark.parametrize("event", [ob.Leave, ob.Crash])
def test_a_worker_may_go_while_it_stands_by(event):
    run = slide(cluster(*[1] * 8, model=35.0, events=(event(7, 30.0),)), 200)
    assert [(each.seconds, each.worker, each.lost, each.undone) for each in run.trace.incidents] == [(30.0, 7, 0, 0)]


@pytest.mark.further
def test_a_worker_whose_link_does_harm_hands_in_its_steps_and_gets_another_chance(monkeypatch):
    network = ob.Network(bandwidth=MODEL / 0.1, links=(ob.Link(1, bandwidth=MODEL / 800),))

    def benched(forgetting):
        monkeypatch.setattr(fleet, "FORGETTING", forgetting)
        run = slide(ob.Cluster(2, ob.Fixed(1.0), network=network), 1200, bits=2)
        states = [each.plan["standby"] == [1] for each in run.trace.decisions]
        return [now for before, now in zip([False, *states], states, strict=False) if now != before]

    assert benched(1e9) == [True]
    assert benched(1.0)[:2] == [True, False]


@pytest.mark.parametrize(("timed", "is_called"), [(1, True), (9, False)], ids=["its first step", "nine steps"])
def test_a_worker_that_stands_by_is_not_judged_by_its_first_step(timed, is_called):
    exchange = ExchangeTimes(3.0, 3.0, blocked=0.01, codec=TERNARY, timed=9)
    active = Row(Pace(1.0, exchange), timed=99, is_planned=True)
    rows = {0: active, 1: active, 2: Row(Pace(50.0), timed=timed, since=0.0)}
    timetable = Timetable(prices(10**6, torch.float32), Pinned(), TERNARY, False, RoundPlan(TERNARY), rows=rows)
    situation = Situation(position=5000)
    situation = situation._replace(feedback=situation.feedback._replace(compared=9))
    assert (2 in timetable.decide(situation).turns) == is_called
