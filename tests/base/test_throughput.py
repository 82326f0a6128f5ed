"""The work of a run in units of its fastest worker, the waiting of each worker, and the gain."""

import math
from collections.abc import Sequence

import pytest

import offbeat as ob
from offbeat._base.throughput import Names, Throughput, method_text
from offbeat.trace import Incident, Load, count
from tests.support.traces import HEADER, in_rounds

pytestmark = [pytest.mark.quick, pytest.mark.portable]


def free_running(*workers: Sequence[float]) -> ob.Trace:
    """Workers that never wait, with the seconds of each of their steps."""
    events = [(sum(steps[: k + 1]), n, k, step) for n, steps in enumerate(workers) for k, step in enumerate(steps)]
    trace = ob.Trace()
    for seconds, worker, k, step in sorted(events):
        trace.add(ob.Event(seconds, worker, k, 0, 0.0, 0.0, 0.0, step))
    return trace


def relative_work(trace: ob.Trace) -> float:
    return trace.throughput().figures()["relative_work"]


@pytest.mark.parametrize(
    ("method", "throughput", "waiting"), [(ob.ASGD(), 3.25, 0.0), (ob.methods.AllReduce(), 1.0, 0.75)]
)
def test_a_slow_worker_costs_its_own_work_or_that_of_all(method: ob.Method, throughput: float, waiting: float) -> None:
    cluster = ob.Cluster(4, ob.Fixed(1.0), faults=(ob.Straggler(worker=3, factor=4.0),))
    run = ob.simulate(method, ob.tasks.Quadratic(), cluster, gradients=1300)
    assert run.summary()["relative_work"] == pytest.approx(throughput, rel=0.01)
    assert run.trace.throughput().waiting == {0: waiting, 1: waiting, 2: waiting, 3: 0.0}
    assert (run.summary()["mean_waiting"], run.summary()["max_waiting"]) == (0.75 * waiting, waiting)
    assert not {"mean_gain", "last_gain"} & run.summary().keys()


def test_a_workers_full_name_has_its_machine_if_that_is_known() -> None:
    names = Names.of([{"name": "desktop", "first": 0, "workers": 1}, {"name": "laptop", "first": 1, "workers": 2}])
    assert [names.full(n) for n in (0, 2, 12)] == ["desktop (worker 0)", "laptop/1 (worker 2)", "worker 12"]


def test_one_worker_that_never_waits_does_the_work_of_one() -> None:
    assert relative_work(free_running([60.0, *[1.0, 2.0, 0.5] * 20, 100.0, 1.0])) == pytest.approx(1.0, abs=1e-9)


def test_a_slow_first_step_is_start_up() -> None:
    assert relative_work(free_running(*[[60.0] + [1.0] * 50] * 4)) == pytest.approx(4.0, abs=1e-9)


def test_an_evaluation_is_not_shared_among_workers() -> None:
    """Alone, 200 steps and the evaluation would take 250 s."""
    evaluating = [1.0] * 25 + [51.0] + [1.0] * 25
    assert relative_work(free_running(*[evaluating] * 4)) == pytest.approx(250 / 100, abs=1e-9)
    assert relative_work(free_running(evaluating, [1.0] * 101)) == pytest.approx(150 / 100, abs=1e-9)


def test_long_steps_that_are_frequent_are_no_pauses() -> None:
    assert relative_work(free_running(*[[1.0] + [1.0, 1.0, 30.0] * 20] * 4)) == pytest.approx(4.0, abs=1e-9)


def test_a_few_lucky_steps_do_not_make_the_fastest_worker() -> None:
    assert relative_work(free_running([1.0] * 101, [1.0, 0.1])) == pytest.approx(1.01, abs=1e-9)


def test_rounds_begin_before_their_messages_arrive_and_have_a_gain() -> None:
    throughput = in_rounds((0.1, 0.3), start=1000.0).throughput()
    assert throughput.seconds == pytest.approx(11.6, abs=1e-9)
    assert throughput.waiting == pytest.approx({0: 2.7 / 11.6, 1: 2.7 / 11.4}, abs=1e-9)
    assert throughput.figures()["relative_work"] == pytest.approx(11.8 / 11.6, abs=1e-9)
    throughput.add_round({"gain": 100.0})  # a figure of another method
    throughput.add_round({"gain": 23.0, "size": 30.0, "round": 2.0, "bits": None})
    assert (throughput.figures()["mean_gain"], throughput.figures()["last_gain"]) == (3.0, 23.0)
    assert throughput.sentences()["gain"][1].endswith("(last round: gain 23.0 from 30.0 times its steps, 2 s)")


def test_steps_that_an_exchange_slows_down_are_not_those_of_a_worker_alone() -> None:
    trace, streamed = ob.Trace(), Throughput()
    for k in range(61):  # the reply is due after the second of three steps, and arrives in the third
        extra = {"overdue": 1.0} if k % 3 == 1 else {}
        trace.add(ob.Event(2 * k - k // 3, 0, k, 0, 0.0, 0.0, 0.0, 1.0 + bool(k % 3), extra=extra))
        count(trace[-1], streamed)
    assert relative_work(trace) == streamed.figures()["relative_work"] == pytest.approx(60 / 100, abs=1e-9)


def test_nor_is_a_step_that_hides_a_whole_exchange() -> None:
    trace, streamed = ob.Trace(), Throughput()
    for k in range(61):  # a round has three steps, and its reply arrives in the first of the next one
        extra = {"gain": 1.0} if k % 3 == 0 else {}
        trace.add(ob.Event(k + (k + 2) // 3, 0, k, 0, 0.0, 0.0, 0.0, 2.0 if k % 3 == 1 else 1.0, extra=extra))
        count(trace[-1], streamed)
    assert relative_work(trace) == streamed.figures()["relative_work"] == pytest.approx(60 / 80, abs=1e-9)


def test_the_first_and_the_last_exchange_are_a_part_of_the_training() -> None:
    """Steps take 1 s. The first message is under way for 5 s, all others for 1 s, and each reply for 1 s."""
    trace, figures = ob.Trace(), {"gain": 1.0, "size": 1.0, "exchange": 2.0}
    for k, (arrival, waited) in enumerate([(5.0, 0.0), (8.0, 6.0), (11.0, 2.0), (14.0, 2.0)]):
        trace.add(ob.Event(arrival, 0, k, 0, 0.0, 0.0, 0.0, 1.0, waited, extra=figures))
    assert relative_work(trace) == pytest.approx(3 / 15, abs=1e-9)


def test_workers_are_called_by_their_machines() -> None:
    machines = [{"name": "desk", "first": 0, "workers": 1}, {"name": "rack", "first": 1, "workers": 2}]
    names = Names.of([*machines, {"name": "of an earlier release", "workers": 1}])
    said = free_running(*[[1.0] * 3] * 4).throughput().sentences(names)["waiting"][1]
    assert said.endswith("(desk: 0 %, rack/0: 0 %, rack/1: 0 %, worker 3: 0 %)")
    assert [names.short(0), names.short(3)] == ["desk", "3"]


def test_the_start_up_of_a_resumed_run_is_no_training() -> None:
    trace = free_running([1.0] * 20)
    trace.note(Incident(20.0, 0, "crashed"))
    trace.note(Incident(50.0, 0, "joined"))
    for k in range(20):
        trace.add(ob.Event(60.0 + k, 0, 20 + k, 0, 0.0, 0.0, 0.0, 1.0 if k else 2.0, 0.0 if k else 8.0))
    assert trace.throughput().figures() == {"relative_work": 1.0, "mean_waiting": 0.0, "max_waiting": 0.0}
    streamed = Throughput()
    for entry in trace.entries():
        count(entry, streamed)
    assert streamed.figures() == trace.throughput().figures()


@pytest.mark.parametrize("steps", [[], [1.0], [0.0] * 5, [math.nan] * 5])
def test_a_trace_without_times_has_no_figures(steps: list[float]) -> None:
    throughput = free_running(steps).throughput()
    assert (throughput.figures(), throughput.waiting, throughput.sentences(), throughput.caveat()) == ({}, {}, {}, "")


@pytest.mark.parametrize(("queued", "said"), [(0.5, True), (0.1, False), (math.nan, False)])
def test_workers_that_share_cores_are_reported(queued: float, said: bool) -> None:
    trace = free_running([1.0] * 20, [2.0] * 10)
    for wall in (100.0, 110.0):
        trace.note(Load(20.0, 0, 20, wall, 0.0, 0.0, 7 + queued * wall, 0.0, 1, "machine"))
    assert ("for a free core for 50 % of its time" in trace.throughput().caveat()) == said
    assert bool(trace.throughput().caveat()) == said


def test_only_a_replaced_rule_gives_way_to_the_optimizer() -> None:
    assert method_text(HEADER) == "Automatic(rule=Adadelta(lr=1.0))"
    assert method_text({"method": HEADER["method"]}) == HEADER["method"]
    assert method_text({}) == ""


@pytest.mark.parametrize(
    ("compute", "waited", "alone"), [(1.0, 9.0, 1.0), (10.0, 0.0, 10.0)], ids=["waits", "compiles"]
)
def test_the_first_shared_step_counts(compute, waited, alone):
    throughput = Throughput()
    throughput.add(10.0, 0, compute, waited, {"spared": 2.0 - max(2.0, compute)})
    for step in range(1, 11):
        throughput.add(10.0 + step, 0, 1.0, 0.0, {"spared": 1.0})
    assert throughput.figures()["relative_work"] == pytest.approx((alone + 20) / 20)
