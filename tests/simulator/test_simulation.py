"""The simulator is deterministic, counts exactly, and reports each failure."""

import gc
import itertools
import json
import math
import statistics
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core import loops as protocol
from offbeat.core.loops import (
    Ask,
    Begin,
    Collect,
    EndRound,
    Gradient,
    Inbox,
    Loop,
    Node,
    Post,
    Recv,
    Reduce,
    Request,
    Send,
    StepFits,
)
from offbeat.methods import ASGD, GEM, DanaZero, Downpour
from offbeat.names import read
from tests.support.bowl import Bowl, same

pytestmark = [pytest.mark.quick, pytest.mark.portable, pytest.mark.sweep]

BOWL = Bowl()
METHOD = DanaZero(0.01)


def simulate(
    cluster: ob.Cluster, gradients: int = 60, method: ob.Method = METHOD, problem: Any = BOWL, **more: Any
) -> ob.Run:
    return ob.simulate(method, problem, cluster, gradients=gradients, **more)


def events_of(run: ob.Run, worker: int) -> list[ob.Event]:
    return [event for event in run.trace if event.worker == worker]


# ---------------------------------------------------------------- determinism and counting


def test_equal_calls_give_equal_bits() -> None:
    cluster = ob.Cluster(5, ob.Gamma(cv=0.4, machine_cv=0.3), (ob.Crash(1, 6.0), ob.Join(1, 8.0)))
    a, b, other = (simulate(cluster, 200, method=GEM(0.01), seed=seed, evaluate_every=40) for seed in (0, 0, 1))
    assert torch.equal(a.x, b.x)
    assert a.trace == b.trace
    assert (a.seconds, a.figures, a.summary()) == (b.seconds, b.figures, b.summary())
    assert other.trace != a.trace
    assert not torch.equal(other.x, a.x)


@pytest.mark.parametrize("gradients", [1, 7, 8, 100])
@pytest.mark.parametrize("method", [METHOD, Downpour(0.01, period=3)], ids=repr)
def test_a_run_takes_exactly_the_requested_number_of_gradients(method: ob.Method, gradients: int) -> None:
    """The trace has one event for each, in order of time. No worker repeats or skips a minibatch."""
    run = simulate(ob.Cluster(8, ob.Gamma(cv=0.5)), gradients, method)
    assert len(run.trace) == gradients == run.summary()["gradients"]
    seconds = run.trace.column("seconds").tolist()
    assert seconds == sorted(seconds)
    assert run.seconds == seconds[-1]
    for worker in range(8):
        assert [event.step for event in events_of(run, worker)] == list(range(len(events_of(run, worker))))


def test_the_simulator_does_not_modify_its_inputs() -> None:
    """Neither the initial parameters of the problem nor states that a method has returned."""
    x0 = BOWL.x0()
    start = x0.clone()

    class Kept(Bowl):
        def x0(self) -> Tensor:
            return x0

    simulate(ob.Cluster(3), problem=Kept())
    assert torch.equal(x0, start)


def test_the_summary_of_a_run_follows_from_its_trace() -> None:
    run = simulate(ob.Cluster(4, ob.Fixed(2.0)), 40)
    loss, lag, gap = (run.trace.column(name).double() for name in ("loss", "lag", "gap"))
    assert run.summary() == {
        "loss": BOWL.evaluate(run.x)["loss"],
        "train_loss": float(loss[-4:].mean()),
        "mean_lag": float(lag.mean()),
        "mean_gap": float(gap.mean()),
        "mean_consensus": 0.0,
        "seconds": 20.0,
        "gradients": 40.0,
        "gradients_per_second": 2.0,
        "megabytes": 40 * run.x.numel() * run.x.element_size() / 1e6,
        "crashes": 0.0,
        "lost_gradients": 0.0,
        "undone_gradients": 0.0,
        "lost_messages": 0.0,
        "relative_work": 4.0,
        "mean_waiting": 0.0,
        "max_waiting": 0.0,
    }
    assert run.trace[0].loss == float(BOWL.grad(BOWL.x0(), 0, 0)[1])


def test_watch_sees_every_event_as_it_happens() -> None:
    seen: list[ob.Event] = []
    run = simulate(ob.Cluster(3), 20, watch=seen.append)
    assert seen == list(run.trace)


def test_the_trace_has_the_figures_that_a_method_measures() -> None:
    """GEM measures energies (arXiv:1805.08469, equations 8 to 18). In the first step, energy and proxy are equal."""
    run = simulate(ob.Cluster(3), 50, GEM(0.01))
    assert run.trace[0].extra["energy"] == pytest.approx(run.trace[0].extra["proxy"], rel=1e-9)
    assert set(run.trace[0].extra) == {"energy", "proxy", "clamped"} <= set(run.trace.columns)
    with pytest.raises(KeyError, match="no column 'speed'; it has seconds"):
        run.trace.column("speed")


# ---------------------------------------------------------------- evaluation


def test_an_evaluation_equals_that_of_a_run_of_this_length() -> None:
    """An evaluation after k gradients has the figures of a run that ends after k gradients."""
    cluster = ob.Cluster(1, ob.Fixed())
    evaluations = simulate(cluster, 50, evaluate_every=10).trace.evaluations
    for k in (10, 20, 30, 40, 50):
        expected = simulate(cluster, k).figures
        assert [e.figures for e in evaluations if e.gradients == k][:1] == [expected], f"after {k} gradients"
        assert all(e.seconds == k for e in evaluations if e.gradients == k)


@pytest.mark.parametrize(
    ("every", "expected"), [(None, [50]), (20, [20, 40, 50]), (50, [50]), (10, [10, 20, 30, 40, 50])]
)
def test_evaluations_are_taken_at_the_given_interval_and_at_the_end(every: int | None, expected: list[int]) -> None:
    run = simulate(ob.Cluster(3), 50, evaluate_every=every)
    assert [e.gradients for e in run.trace.evaluations] == expected
    assert run.trace.evaluations[-1].figures == run.figures == BOWL.evaluate(run.x)


# ---------------------------------------------------------------- speeds


def times_of(speed: ob.Speed, count: int, worker: int = 0, seed: int = 0) -> list[float]:
    return list(itertools.islice(speed.stream(seed, worker), count))


@pytest.mark.parametrize("family", [ob.Gamma, ob.LogNormal])
@pytest.mark.parametrize("cv", [0.1, 0.6])
def test_times_have_the_given_mean_and_coefficient_of_variation(family: Any, cv: float) -> None:
    """The times of one machine around its mean, by the coefficient-of-variation method (Ali et al., HCW 2000)."""
    times = times_of(family(mean=128.0, cv=cv), 40_000)
    assert statistics.mean(times) == pytest.approx(128, rel=4 * cv / 200)
    assert statistics.stdev(times) / statistics.mean(times) == pytest.approx(cv, rel=0.04)
    assert min(times) > 0


def test_gamma_and_log_normal_times_have_their_skewness() -> None:
    """Shape 1 / cv^2 and scale mean * cv^2. The third moment distinguishes them from log-normal times."""
    for family, skewness in ((ob.Gamma, 2 * 0.6), (ob.LogNormal, 3 * 0.6 + 0.6**3)):
        times = torch.tensor(times_of(family(cv=0.6), 40_000), dtype=torch.float64)
        z = (times - times.mean()) / times.std()
        assert float((z**3).mean()) == pytest.approx(skewness, rel=0.1)


@pytest.mark.parametrize("family", [ob.Gamma, ob.LogNormal])
def test_machines_have_means_of_their_own(family: Any) -> None:
    """In a heterogeneous cluster, each machine's mean is drawn once, and its times vary around this mean."""
    means = [statistics.mean(times_of(family(mean=2.0, cv=0.1, machine_cv=0.6), 20, worker)) for worker in range(3000)]
    assert statistics.mean(means) == pytest.approx(2.0, rel=0.05)
    assert statistics.stdev(means) / statistics.mean(means) == pytest.approx(0.6, rel=0.1)
    times = times_of(family(mean=2.0, cv=0.1, machine_cv=0.6), 5000)
    assert statistics.stdev(times) / statistics.mean(times) == pytest.approx(0.1, rel=0.1)


@pytest.mark.parametrize("family", [ob.Gamma, ob.LogNormal])
def test_times_without_variation_equal_the_mean(family: Any) -> None:
    assert times_of(family(mean=3.0, cv=0.0), 5) == [3.0] * 5
    assert len(set(times_of(family(cv=0.0, machine_cv=0.5), 5))) == 1


@pytest.mark.parametrize("speed", [ob.Gamma(cv=0.3), ob.LogNormal(cv=0.3)], ids=repr)
def test_times_are_a_function_of_seed_and_worker(speed: ob.Speed) -> None:
    assert times_of(speed, 50) == times_of(speed, 100)[:50]
    assert len({tuple(times_of(speed, 5, worker, seed)) for worker in range(10) for seed in range(10)}) == 100


def test_fixed_and_recorded_times_are_used_exactly() -> None:
    fixed = simulate(ob.Cluster(3, ob.Fixed((1.0, 2.0))), 20)
    assert [event.seconds for event in events_of(fixed, 1)] == [2.0 * (k + 1) for k in range(len(events_of(fixed, 1)))]
    assert [event.seconds for event in events_of(fixed, 2)] == [1.0 * (k + 1) for k in range(len(events_of(fixed, 2)))]
    recorded = simulate(ob.Cluster(3, ob.Recorded(((1.0, 2.0, 3.0), (5.0,)))), 20)
    offsets = {}
    for worker in (0, 2):  # worker 2 also repeats the first record, from another position on
        times = [event.seconds for event in events_of(recorded, worker)]
        cycles = [(1.0, 2.0, 3.0), (2.0, 3.0, 1.0), (3.0, 1.0, 2.0)]
        sums = [list(itertools.accumulate(itertools.islice(itertools.cycle(c), len(times)))) for c in cycles]
        offsets[worker] = [k for k, expected in enumerate(sums) if times == expected]
    assert offsets[0] == [0]
    assert len(offsets[2]) == 1


@pytest.mark.parametrize("workers", [2, 4, 8, 32])
def test_n_equal_workers_are_exactly_n_times_faster(workers: int) -> None:
    """Without costs of a server and without waiting, n workers of fixed speed take 1 / n of the virtual time."""
    one, all_workers = (simulate(ob.Cluster(n, ob.Fixed(0.25)), 32) for n in (1, workers))
    assert one.seconds / all_workers.seconds == workers


# ---------------------------------------------------------------- workers that join, leave and crash

PACE = ob.Fixed(1.0)


def test_a_crash_loses_exactly_the_gradient_in_flight() -> None:
    run = simulate(ob.Cluster(2, PACE, (ob.Crash(1, 2.5),)), 10)
    assert run.trace.incidents == [ob.Incident(2.5, 1, "crashed", 1)]
    assert [event.seconds for event in events_of(run, 1)] == [1.0, 2.0]
    assert [event.seconds for event in events_of(run, 0)] == [float(k) for k in range(1, 9)]
    assert (run.summary()["crashes"], run.summary()["lost_gradients"]) == (1, 1)


@pytest.mark.parametrize("at", [8.5, 9.5, 9.99])
def test_a_run_is_complete_if_a_worker_crashes_near_the_end(at: float) -> None:
    """A worker that had already finished takes over the last gradient of a slow worker that crashes."""
    run = simulate(ob.Cluster(2, ob.Fixed((1.0, 10.0)), (ob.Crash(1, at),)), 10)
    assert len(run.trace) == 10
    assert run.trace.incidents == [ob.Incident(at, 1, "crashed", 1)]
    assert len(events_of(run, 0)) == 10


def test_a_finished_worker_that_crashes_loses_no_gradient() -> None:
    """Worker 0 finishes at 3 s, and worker 1 delivers the last of 4 gradients at 10 s. Worker 0 crashes at 5 s."""
    run = simulate(ob.Cluster(2, ob.Fixed((1.0, 10.0)), (ob.Crash(0, 5.0),)), 4)
    assert len(run.trace) == 4
    assert run.seconds == 10.0
    assert run.trace.incidents == [ob.Incident(5.0, 0, "crashed", 0)]


def test_a_worker_that_leaves_delivers_its_gradient_first() -> None:
    run = simulate(ob.Cluster(2, PACE, (ob.Leave(1, 2.5),)), 10)
    assert run.trace.incidents == [ob.Incident(3.0, 1, "left", 0)]
    assert [event.seconds for event in events_of(run, 1)] == [1.0, 2.0, 3.0]
    assert run.summary()["crashes"] == 0


def test_a_worker_that_joins_takes_gradients() -> None:
    """It starts with the current parameters, so its lag counts from there."""
    run = simulate(ob.Cluster(1, PACE, (ob.Join(1, 2.5),)), 12)
    assert run.trace.incidents == [ob.Incident(2.5, 1, "joined", 0)]
    assert [(event.seconds, event.step, event.lag) for event in events_of(run, 1)][:2] == [(3.5, 0, 1), (4.5, 1, 1)]
    assert len(run.trace) == 12


def test_a_worker_that_joins_again_continues_with_new_minibatches() -> None:
    """Its state is new, but it repeats no minibatch."""
    events = (ob.Crash(1, 2.5), ob.Join(1, 4.2), ob.Leave(1, 6.0), ob.Join(1, 9.0))
    run = simulate(ob.Cluster(2, PACE, events), 40)
    assert [i.what for i in run.trace.incidents] == ["crashed", "joined", "left", "joined"]
    steps = [event.step for event in events_of(run, 1)]
    assert len(steps) > 8
    assert steps == sorted(set(steps))


def test_a_worker_may_join_again_before_it_has_delivered_its_last_gradient() -> None:
    """It leaves at 1 s, during a gradient of 10 s, and joins again at 5 s. Such a cluster is valid."""
    events = (ob.Leave(1, 1.0), ob.Join(1, 5.0))
    run = simulate(ob.Cluster(2, ob.Fixed((1.0, 10.0)), events), 30)
    assert len(run.trace) == 30


@pytest.mark.parametrize("event", [ob.Leave, ob.Crash])
def test_a_worker_that_also_leaves_again_during_its_last_gradient_takes_no_more(
    event: Callable[[int, float], Any],
) -> None:
    """It leaves at 1 s, joins at 5 s, and leaves or crashes at 7 s, all during one gradient of 10 s."""
    events = (ob.Leave(1, 1.0), ob.Join(1, 5.0), event(1, 7.0))
    run = simulate(ob.Cluster(2, ob.Fixed((1.0, 10.0)), events), 40)
    assert len(run.trace) == 40
    assert [e.seconds for e in events_of(run, 1)] in ([], [10.0])


def test_membership_events_after_the_last_gradient_are_ignored() -> None:
    run = simulate(ob.Cluster(2, PACE, (ob.Crash(1, 100.0), ob.Join(2, 200.0))), 10)
    assert (run.trace.incidents, run.seconds) == ([], 5.0)


@pytest.mark.parametrize("event", [ob.Leave, ob.Crash])
def test_a_run_without_living_workers_is_an_error(event: Callable[[int, float], Any]) -> None:
    with pytest.raises(ob.WorkerLost, match=r"no worker is left .* of 100 gradients were never computed") as lost:
        simulate(ob.Cluster(2, PACE, (event(0, 2.5), event(1, 4.5))), 100)
    delivered = {ob.Leave: 3 + 5, ob.Crash: 2 + 4}[event]
    assert len(lost.value.trace) == delivered
    assert f"{100 - delivered} of 100" in str(lost.value)
    assert isinstance(lost.value, ob.Failure)


def test_a_run_without_workers_continues_if_one_joins_later() -> None:
    run = simulate(ob.Cluster(1, PACE, (ob.Crash(0, 2.5), ob.Join(3, 10.0))), 5)
    assert [event.seconds for event in run.trace] == [1.0, 2.0, 11.0, 12.0, 13.0]


@pytest.mark.parametrize(
    "events",
    [
        (ob.Join(0, 1.0),),
        (ob.Leave(2, 1.0),),
        (ob.Crash(7, 1.0),),
        (ob.Crash(1, 1.0), ob.Crash(1, 2.0)),
        (ob.Leave(1, 1.0), ob.Crash(1, 2.0)),
        (ob.Join(2, 1.0), ob.Join(2, 2.0)),
        (ob.Leave(2, 1.0), ob.Join(2, 2.0)),
    ],
    ids=repr,
)
def test_impossible_memberships_are_refused(events: tuple[Any, ...]) -> None:
    """The error is raised when the cluster is created, and names the worker."""
    with pytest.raises(ValueError, match=r"^Cluster\.events = .*: worker \d is (not )?in the run"):
        ob.Cluster(2, PACE, events)


def test_membership_events_may_be_given_in_any_order() -> None:
    events = ob.Crash(1, 3.0), ob.Join(1, 4.0), ob.Join(2, 5.0), ob.Leave(2, 8.0)
    forwards, backwards = (simulate(ob.Cluster(2, PACE, order)) for order in (events, events[::-1]))
    assert [i.what for i in backwards.trace.incidents] == ["crashed", "joined", "joined", "left"]
    assert backwards.trace.incidents == forwards.trace.incidents
    assert torch.equal(backwards.x, forwards.x)


# ---------------------------------------------------------------- failures


@dataclass(frozen=True)
class Faulty(Bowl):
    """A bowl whose gradient is faulty for worker 1 at step 3."""

    fault: str = "nan gradient"

    def grad(self, x: Tensor, worker: int, step: int) -> Any:
        g, loss = super().grad(x, worker, step)
        if (worker, step) != (1, 3):
            return g, loss
        return {
            "nan gradient": (g * math.nan, loss),
            "infinite gradient": (g / 0, loss),
            "one nan": (torch.where(torch.arange(7) == 4, math.nan, g), loss),
            "nan loss": (g, loss * math.nan),
            "wrong shape": (g[:-1], loss),
            "no vector": (g[None], loss),
            "wrong dtype": (g.float(), loss),
            "no tensor": (g.tolist(), loss),
        }[self.fault]


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("nan gradient", "not finite"),
        ("infinite gradient", "not finite"),
        ("one nan", "not finite"),
        ("nan loss", "not finite"),
        ("wrong shape", r"the gradient is \(6,\) torch.float64, the parameters are \(7,\) torch.float64"),
        ("no vector", r"the gradient is \(1, 7\)"),
        ("wrong dtype", r"the gradient is \(7,\) torch.float32, the parameters are \(7,\) torch.float64"),
        ("no tensor", "the gradient is list"),
    ],
)
def test_an_invalid_gradient_ends_the_run(fault: str, message: str) -> None:
    """`Diverged` names the worker, the step and a cure, and has the trace."""
    with pytest.raises(ob.Diverged, match=message) as diverged:
        simulate(ob.Cluster(2, PACE), 100, problem=Faulty(fault=fault))
    error = diverged.value
    assert (error.worker, error.step, len(error.trace)) == (1, 3, 7)
    assert error.trace.incidents == [ob.Incident(4.0, 1, "diverged", 0)]
    for part in ("DanaZero", "worker 1, step 3", "4 s", "7 gradients", "; "):
        assert part in str(error)
    assert list(error.trace) == list(simulate(ob.Cluster(2, PACE), 7).trace)


def test_a_learning_rate_that_is_too_high_makes_the_run_diverge() -> None:
    with pytest.raises(ob.Diverged, match="lower the learning rate"):
        simulate(ob.Cluster(4), 5000, ASGD(50.0))


def test_large_finite_gradients_are_accepted() -> None:
    """Even if their squares overflow."""

    class Large(Bowl):
        def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
            return torch.full_like(x, 1e30), torch.tensor(1.0)

    run = ob.simulate(ASGD(1e-35), Large(dtype=torch.float32), ob.Cluster(2), gradients=5)
    assert bool(torch.isfinite(run.x).all())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"gradients": 0}, r"gradients = 0: must be a whole number"),
        ({"gradients": -5}, r"gradients = -5"),
        ({"gradients": 1.5}, r"gradients = 1\.5"),
        ({"evaluate_every": 0}, r"evaluate_every = 0: must be at least 1"),
        ({"evaluate_every": -1}, r"evaluate_every = -1"),
    ],
)
def test_bad_arguments_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ob.simulate(METHOD, BOWL, ob.Cluster(2), **{"gradients": 10} | options)


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: ob.Cluster(0), r"Cluster\.workers = 0: must be"),
        (lambda: ob.Cluster(2.5), r"Cluster\.workers = 2\.5"),
        (lambda: ob.Cluster(True), r"Cluster\.workers = True"),
        (lambda: ob.Cluster(2, 1.0), r"Cluster\.speed = 1\.0: must be a Speed"),
        (lambda: ob.Fixed(0.0), r"Fixed\.seconds = 0\.0: must be"),
        (lambda: ob.Fixed((1.0, math.inf)), r"Fixed\.seconds = \(1\.0, inf\)"),
        (lambda: ob.Fixed(()), r"Fixed\.seconds = \(\)"),
        (lambda: ob.Gamma(mean=0.0), r"Gamma\.mean = 0\.0"),
        (lambda: ob.Gamma(cv=-1.0), r"Gamma\.cv = -1\.0"),
        (lambda: ob.LogNormal(machine_cv=math.nan), r"LogNormal\.machine_cv = nan"),
        (lambda: ob.Recorded(()), r"Recorded\.seconds = \(\)"),
        (lambda: ob.Recorded(((1.0,), ())), r"Recorded\.seconds = .*none of them empty"),
        (lambda: ob.Recorded(((1.0, -1.0),)), r"Recorded\.seconds"),
        (lambda: ob.Crash(-1, 1.0), r"Crash\.worker = -1: workers are"),
        (lambda: ob.Join(1, -0.5), r"Join\.at = -0\.5: must be"),
        (lambda: ob.Leave(1, math.nan), r"Leave\.at = nan"),
    ],
)
def test_the_error_for_a_bad_cluster_names_the_field(build: Callable[[], Any], message: str) -> None:
    with pytest.raises(ValueError, match=f"^{message}"):
        build()


def test_a_method_without_messages_needs_a_single_worker() -> None:
    for cluster in (ob.Cluster(2), ob.Cluster(1, PACE, (ob.Join(1, 2.0),)), None):
        with pytest.raises(ValueError, match=r"sends no messages"):
            ob.simulate(ob.Local(), BOWL, cluster, gradients=10)


# ---------------------------------------------------------------- requests between nodes


@dataclass(frozen=True)
class CustomMethod(ob.Method):
    """SGD, and after each step ``exchange``: a generator that yields requests and returns the next parameters."""

    exchange: Callable[[Node, Tensor], Any] = lambda node, x: (yield Inbox())
    lr: float = 0.1

    def init(self, start: Tensor) -> Tensor:
        return start

    def params(self, w: Tensor) -> Tensor:
        return w

    def local(self, w: Tensor, g: Tensor) -> Tensor:
        return w - self.lr * g


@protocol.loop.register
def _custom_loop(method: CustomMethod, node: Node) -> Loop:
    while True:
        g = yield Gradient(method.params(node.state))
        x = method.local(node.state, g)
        node.state = yield from method.exchange(node, x)
        node.step += 1


def ring(node: Node, x: Tensor) -> Loop:
    """One of three nodes in a ring: send to the next one, wait for the previous one, and take the mean."""
    yield Send((node.id + 1) % 3, x)
    previous = (node.id - 1) % 3
    received = yield Recv((previous,))
    return (x + received.get(previous, x)) / 2


def test_a_ring_with_send_and_recv_computes_its_formula() -> None:
    """In a ring of nodes with different speeds, messages of different rounds are never mixed."""
    run = simulate(ob.Cluster(3, ob.Fixed((1.0, 1.7, 0.3))), 60, CustomMethod(ring))
    x = [BOWL.x0()] * 3
    for k in range(20):
        stepped = [x[i] - 0.1 * BOWL.grad(x[i], i, k)[0] for i in range(3)]
        x = [(stepped[i] + stepped[i - 1]) / 2 for i in range(3)]
    assert same(run.x, torch.stack(x).mean(0))
    assert len(run.trace) == 60
    assert [event.step for event in events_of(run, 2)] == list(range(20))


def test_recv_does_not_wait_for_crashed_workers() -> None:
    """A worker that waits for a crashed one gets an answer without it, and continues."""
    run = simulate(ob.Cluster(3, PACE, (ob.Crash(2, 4.5),)), 60, CustomMethod(ring))
    assert len(run.trace) == 60
    assert bool(torch.isfinite(run.x).all())


def test_send_reports_that_a_receiver_has_crashed() -> None:
    """The answer to ``Send`` is whether the receiver may still be alive."""
    answers: list[tuple[int, bool]] = []

    def exchange(node: Node, x: Tensor) -> Loop:
        if node.id == 0:
            answers.append((node.step, (yield Send(1, x))))
        return x

    simulate(ob.Cluster(2, PACE, (ob.Crash(1, 4.5),)), 20, CustomMethod(exchange))
    assert answers == [(step, step < 4) for step in range(len(answers))]
    assert len(answers) == 16


def reduce_all(node: Node, x: Tensor) -> Loop:
    return (yield Reduce(x, tuple(range(4))))


@pytest.mark.parametrize("workers", [1, 4])
def test_all_reduce_gives_the_mean(workers: int) -> None:
    """An average after each step gives SGD with the mean gradient. All workers wait for the slowest."""
    run = simulate(
        ob.Cluster(workers, ob.Fixed((1.0, 0.5, 2.0, 0.1)[:workers])), 20 * workers, CustomMethod(reduce_all)
    )
    x = BOWL.x0()
    for k in range(20):
        x = x - 0.1 * torch.stack([BOWL.grad(x, i, k)[0] for i in range(workers)]).mean(0)
    assert same(run.x, x)
    assert run.seconds == 20 * max((1.0, 0.5, 2.0, 0.1)[:workers])


def test_all_reduce_works_in_separate_groups() -> None:
    """Two groups of two workers do not wait for each other. Each one is SGD with its own mean gradient."""

    def exchange(node: Node, x: Tensor) -> Loop:
        return (yield Reduce(x, (0, 1) if node.id < 2 else (2, 3)))

    run = simulate(ob.Cluster(4, ob.Fixed((1.0, 1.0, 4.0, 4.0))), 50, CustomMethod(exchange))
    assert [len(events_of(run, i)) for i in range(4)] == [20, 20, 5, 5]
    ends = []
    for group, rounds in (((0, 1), 20), ((2, 3), 5)):
        x = BOWL.x0()
        for k in range(rounds):
            x = x - 0.1 * torch.stack([BOWL.grad(x, i, k)[0] for i in group]).mean(0)
        ends.append(x)
    assert same(run.x, torch.stack(ends).mean(0))


@pytest.mark.parametrize("event", [ob.Crash, ob.Leave])
@pytest.mark.parametrize("lost", [0, 1])
def test_all_reduce_continues_without_a_lost_worker(event: Callable[[int, float], Any], lost: int) -> None:
    """The lost worker may be the slowest one, which the others wait for, or one of those that wait."""
    run = simulate(ob.Cluster(3, ob.Fixed((1.0, 4.0, 2.0)), (event(lost, 11.0),)), 60, CustomMethod(reduce_all))
    assert len(run.trace) == 60
    assert [i.worker for i in run.trace.incidents] == [lost]


def test_an_inbox_has_all_messages_in_order_and_never_waits() -> None:
    inboxes: list[list[tuple[int, int]]] = []

    def exchange(node: Node, x: Tensor) -> Loop:
        if node.id < 2:
            yield Send(2, torch.tensor(node.step))
        else:
            inboxes.append([(source, int(step)) for source, step in (yield Inbox())])
        return x

    simulate(ob.Cluster(3, ob.Fixed((1.0, 2.1, 5.5))), 34, CustomMethod(exchange))
    assert inboxes[0] == [(0, 0), (0, 1), (1, 0), (0, 2), (0, 3), (1, 1), (0, 4)]
    for source in (0, 1):
        steps = [step for inbox in inboxes for i, step in inbox if i == source]
        assert steps == list(range(len(steps)))


def test_the_same_tensor_sent_several_times_is_received_several_times() -> None:
    """Messages of a fast sender are queued, and each ``Recv`` takes one."""
    token = torch.ones(1)
    received = []

    def exchange(node: Node, x: Tensor) -> Loop:
        if node.id == 0:
            yield Send(1, token)
        else:
            received.append((yield Recv((0,))))
        return x

    simulate(ob.Cluster(2, ob.Fixed((1.0, 3.5))), 40, CustomMethod(exchange))
    assert len(received) == 9
    assert all(got[0] is token for got in received)


def test_recv_from_no_worker_does_not_wait() -> None:
    def exchange(node: Node, x: Tensor) -> Loop:
        assert (yield Recv(())) == {}
        return x

    assert len(simulate(ob.Cluster(2), 10, CustomMethod(exchange)).trace) == 10


def test_the_error_for_a_deadlock_names_all_waiting_workers() -> None:
    """Each worker waits for the next one before it sends."""

    def exchange(node: Node, x: Tensor) -> Loop:
        after = (node.id + 1) % 3
        received = yield Recv((after,))
        yield Send((node.id - 1) % 3, x)
        return received[after]

    with pytest.raises(ob.Deadlock) as deadlock:
        simulate(ob.Cluster(3, PACE), 30, CustomMethod(exchange))
    for i in range(3):
        assert f"worker {i} waits for {(i + 1) % 3}" in str(deadlock.value)
    assert "27 of 30 gradients were never computed" in str(deadlock.value)
    assert len(deadlock.value.trace) == 3


def test_the_error_for_a_deadlock_names_the_missing_worker_of_an_average() -> None:
    def exchange(node: Node, x: Tensor) -> Loop:
        return (yield Recv((0,)))[0] if node.id == 2 else (yield Reduce(x, (0, 1, 2)))

    with pytest.raises(ob.Deadlock, match=r"worker 0 waits for 2\b") as deadlock:
        simulate(ob.Cluster(3, PACE), 30, CustomMethod(exchange))
    assert "worker 2 waits for 0" in str(deadlock.value)


def test_a_method_without_a_loop_is_refused() -> None:
    class Kindless(ob.Method):
        init = params = local = lambda self, *args: args[0]

    with pytest.raises(TypeError, match="Kindless has no loop"):
        simulate(ob.Cluster(1), 10, Kindless())


def test_there_are_eleven_requests() -> None:
    assert set(Request.__args__) == {Gradient, Begin, Ask, Post, Collect, Send, Recv, Inbox, Reduce, StepFits, EndRound}


# ---------------------------------------------------------------- traces


@pytest.fixture
def trace_with_incidents() -> ob.Trace:
    events = (ob.Crash(1, 6.0), ob.Join(1, 8.0), ob.Leave(2, 9.0))
    return simulate(
        ob.Cluster(3, ob.Gamma(cv=0.4), events), 60, GEM(0.01 * ob.Warmup(5)), evaluate_every=7, seed=5
    ).trace


def test_a_trace_is_read_as_it_was_written(trace_with_incidents: ob.Trace, tmp_path: Path) -> None:
    """All bits of all numbers, the incidents and the evaluations. The method can be restored from the header."""
    trace_with_incidents.write(tmp_path / "run.jsonl")
    back = ob.Trace.read(tmp_path / "run.jsonl")
    assert back == trace_with_incidents
    assert (back.header, back.incidents, back.evaluations) == (
        trace_with_incidents.header,
        trace_with_incidents.incidents,
        trace_with_incidents.evaluations,
    )
    assert list(back) == list(trace_with_incidents)
    for name in trace_with_incidents.columns:
        assert torch.equal(back.column(name), trace_with_incidents.column(name))
    assert read(back.header["method"]) == GEM(0.01 * ob.Warmup(5))
    assert (back.header["seed"], back.header["gradients"], back.header["parameters"]) == (5, 60, 7)
    back.write(str(tmp_path / "again.jsonl"))
    assert (tmp_path / "again.jsonl").read_bytes() == (tmp_path / "run.jsonl").read_bytes()


def test_simultaneous_entries_keep_their_order_in_a_file(tmp_path: Path) -> None:
    """Workers of equal speed have gradients, evaluations and crashes at equal times."""
    cluster = ob.Cluster(5, PACE, (ob.Crash(4, 2.5), ob.Crash(3, 2.5)))
    trace = simulate(cluster, 20, evaluate_every=2).trace
    trace.write(tmp_path / "t")
    back = ob.Trace.read(tmp_path / "t")
    assert [i.worker for i in back.incidents] == [4, 3]
    assert [e.gradients for e in back.evaluations] == [e.gradients for e in trace.evaluations]
    assert back == trace


def test_a_trace_is_a_sequence(trace_with_incidents: ob.Trace) -> None:
    assert len(trace_with_incidents) == 60
    assert trace_with_incidents[-1] == list(trace_with_incidents)[59]
    assert trace_with_incidents[10:13] == [trace_with_incidents[10], trace_with_incidents[11], trace_with_incidents[12]]
    assert trace_with_incidents[0] in trace_with_incidents
    with pytest.raises(IndexError):
        trace_with_incidents[60]
    assert trace_with_incidents.column("lag").dtype == torch.int64
    assert trace_with_incidents.column("loss").dtype == torch.float64


def test_figures_of_only_some_events_are_kept_in_a_file(tmp_path: Path) -> None:
    trace = ob.Trace({"seed": 1})
    for k, extra in enumerate(({}, {"a": 1.0}, {"b": 5e-324}, {"a": 0.1, "b": -0.0})):
        trace.add(ob.Event(float(k), 0, k, 0, 0.1, 0.2, 1e300, extra=extra))
    trace.write(tmp_path / "t")
    back = ob.Trace.read(tmp_path / "t")
    assert back == trace
    assert math.isnan(back[0].extra["a"])
    assert back.column("b").tolist()[2:] == [5e-324, -0.0]


def test_figures_keep_the_order_in_which_they_were_added() -> None:
    """The order of a set differs between processes, but equal runs must have equal files."""
    names = ("figure", "energy", "proxy", "clamped", "weight", "distance", "angle")
    trace = ob.Trace()
    trace.add(ob.Event(0.0, 0, 0, 0, 0.1, 0.2, 0.3, extra=dict.fromkeys(names, 1.0)))
    assert trace.columns[-len(names) :] == names


def test_traces_that_differ_are_not_equal(trace_with_incidents: ob.Trace, tmp_path: Path) -> None:
    trace_with_incidents.write(tmp_path / "t")
    lines = (tmp_path / "t").read_text("utf-8").splitlines(keepends=True)

    def altered(change: Callable[[list[str]], Any]) -> ob.Trace:
        other = list(lines)
        change(other)
        (tmp_path / "other").write_text("".join(other), "utf-8")
        return ob.Trace.read(tmp_path / "other")

    loss = trace_with_incidents[3].loss
    fourth = next(k for k, line in enumerate(lines) if str(loss) in line)
    nudged = lines[fourth].replace(str(loss), str(math.nextafter(loss, 9.0)))
    incident = next(k for k, line in enumerate(lines) if "incident" in line)
    assert altered(lambda other: None) == trace_with_incidents
    assert altered(lambda other: other.__setitem__(fourth, nudged)) != trace_with_incidents
    assert altered(lambda other: other.pop(incident)) != trace_with_incidents
    assert altered(lambda other: other.pop()) != trace_with_incidents
    assert trace_with_incidents != "a trace"


DAMAGES: dict[str, tuple[int, Callable[[list[str]], None]]] = {
    "cut off in the middle, and continued": (30, lambda lines: lines.__setitem__(29, lines[29][:20])),
    "no json": (5, lambda lines: lines.__setitem__(4, "hello")),
    "no object": (5, lambda lines: lines.__setitem__(4, "[1, 2]")),
    "a field is missing": (5, lambda lines: lines.__setitem__(4, '{"seconds": 1.0, "worker": 0}')),
    "a word for a number": (
        5,
        lambda lines: lines.__setitem__(4, lines[4].replace('"worker": ', '"worker": "x", "w": ')),
    ),
    "a word after a blank line": (6, lambda lines: lines.__setitem__(4, "\nword")),
    "no header": (1, lambda lines: lines.pop(0)),
    "another format": (1, lambda lines: lines.__setitem__(0, '{"format": "something else 9"}')),
    "no text": (1, lambda lines: lines.__setitem__(0, "\udcff\udcfe\x00")),
    "a bad incident": (5, lambda lines: lines.__setitem__(4, '{"incident": {"when": 3}}')),
}


@pytest.mark.parametrize(("start", "end"), [("", "\n\n"), ("\n", "\n \t\n"), ("\ufeff", "\r\n"), ("", "\r\n\r\n")])
def test_blank_lines_and_the_marks_of_windows_do_not_change_a_trace(
    trace_with_incidents: ob.Trace, tmp_path: Path, start: str, end: str
) -> None:
    trace_with_incidents.write(path := tmp_path / "run.jsonl")
    path.write_bytes((start + path.read_text("utf-8").replace("\n", end)).encode())
    assert ob.Trace.read(path) == trace_with_incidents


@pytest.mark.parametrize("case", DAMAGES)
def test_the_error_for_a_damaged_trace_names_the_line(
    trace_with_incidents: ob.Trace, tmp_path: Path, case: str
) -> None:
    """The error has the path, the number of the line and a cure."""
    number, damage = DAMAGES[case]
    path = tmp_path / "run.jsonl"
    trace_with_incidents.write(path)
    lines = path.read_text("utf-8").splitlines()
    damage(lines)
    path.write_bytes("\n".join(lines).encode("utf-8", "surrogateescape"))
    with pytest.raises(ValueError, match=rf"run\.jsonl, line {number} is not a line of .*give a file"):
        ob.Trace.read(path)


@pytest.mark.parametrize(
    ("warning", "truncate"),
    [
        ("is cut", lambda lines: [*lines[:30], lines[30][:20]]),
        ("is cut", lambda lines: [*lines[:30], lines[30][:-2]]),
        ("has NUL bytes", lambda lines: [*lines[:30], b"\0" * 300]),
        ("has NUL bytes", lambda lines: [*lines[:30], lines[30][:20] + b"\0" * 300]),
        ("has NUL bytes", lambda lines: [*lines[:30], b"\0" * 300 + lines[35], *lines[36:]]),  # more was appended
    ],
)
def test_a_truncated_trace_is_read_up_to_its_last_complete_line(
    trace_with_incidents: ob.Trace, tmp_path: Path, warning: str, truncate: Callable[[list[bytes]], list[bytes]]
) -> None:
    """With a warning. A file whose last line only lacks its newline is complete."""
    path = tmp_path / "run.jsonl"
    trace_with_incidents.write(path)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:30]))
    whole = ob.Trace.read(path)
    assert not whole.cut
    path.write_bytes(b"".join(lines[:30]).removesuffix(b"\n"))
    assert ob.Trace.read(path) == whole
    path.write_bytes(b"".join(truncate(lines)))
    with pytest.warns(UserWarning, match=rf"run\.jsonl: line 31 {warning}.* {len(whole)} gradients before it are read"):
        trace = ob.Trace.read(path)
    assert trace == whole
    assert f"line 31 {warning}" in trace.cut


def test_a_trace_with_a_truncated_header_is_refused(trace_with_incidents: ob.Trace, tmp_path: Path) -> None:
    trace_with_incidents.write(tmp_path / "run.jsonl")
    (tmp_path / "run.jsonl").write_bytes((tmp_path / "run.jsonl").read_bytes()[:50])
    with pytest.raises(ValueError, match=r"line 1 is not a line of"):
        ob.Trace.read(tmp_path / "run.jsonl")


def test_a_trace_file_has_null_for_numbers_that_are_not_finite(tmp_path: Path) -> None:
    """``NaN`` and ``Infinity`` are not valid JSON, so other programs could not read the file."""
    trace = ob.Trace({"engine": "test", "floor": -math.inf})
    trace.add(ob.Event(0.0, 0, 0, 0, math.nan, 0.2, math.inf, extra={"norm": math.nan, "a": 1.0}))
    trace.note(ob.trace.Evaluation(1.0, 1, {"accuracy": math.nan, "loss": 2.0}))
    trace.write(tmp_path / "t")

    def refused(text: str) -> None:
        raise AssertionError(f"{text} is not valid JSON")

    for line in (tmp_path / "t").read_text("utf-8").splitlines():
        json.loads(line, parse_constant=refused)
    back = ob.Trace.read(tmp_path / "t")
    assert back == trace
    (event,) = back
    assert [math.isnan(value) for value in (event.gap, event.normalised_gap, event.loss)] == [True, False, True]
    assert math.isnan(event.extra["norm"])
    assert math.isnan(back.evaluations[0].figures["accuracy"])
    assert back.evaluations[0].figures["loss"] == 2.0


class ClashingFigures(DanaZero):
    """Measures figures with names that a trace uses itself."""

    def measure(self, s: Any, own: Any, msg: Tensor) -> dict[str, Tensor]:
        return {name: torch.tensor(99.0) for name in ("loss", "worker", "extra", "incident", "format", "norm")}


def test_a_figure_with_the_name_of_a_column_does_not_replace_it(tmp_path: Path) -> None:
    run = simulate(ob.Cluster(2), 20, ClashingFigures(0.01))
    run.trace.write(tmp_path / "t")
    back = ob.Trace.read(tmp_path / "t")
    assert back == run.trace
    assert list(back) == list(run.trace)
    for trace in (run.trace, back):
        assert set(trace[0].extra) == {"loss", "worker", "extra", "incident", "format", "norm"}
        assert set(trace[3].extra.values()) == {99.0}
        assert len(set(trace.columns)) == len(trace.columns)
        for name in trace.columns[len(ob.Event._fields) - 1 :]:
            assert set(trace.column(name).tolist()) == {99.0}
        assert trace.column("loss").max() < 50
        assert trace.column("worker").tolist() == [event.worker for event in run.trace]


def test_an_empty_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "run.jsonl").touch()
    with pytest.raises(ValueError, match=r"run\.jsonl is empty"):
        ob.Trace.read(tmp_path / "run.jsonl")


def test_each_line_is_json(trace_with_incidents: ob.Trace, tmp_path: Path) -> None:
    trace_with_incidents.write(tmp_path / "t")
    header, *rest = [json.loads(line) for line in (tmp_path / "t").read_text("utf-8").splitlines()]
    assert header["format"] == "offbeat trace 4"
    trace = trace_with_incidents
    assert len(rest) == len(trace) + len(trace.incidents) + len(trace.evaluations) + len(trace.traffic)


# ---------------------------------------------------------------- handlers that are not pure


class ServerInPlace(ASGD):
    def move(self, x: Tensor, shared: Any, mine: Any, d: Tensor, lr: Any) -> tuple[Tensor, Any, Any]:
        return x.sub_(lr * d), shared, mine


class PeerInPlace(ob.methods.GoSGD):  # type: ignore[name-defined,misc]
    def local(self, w: Any, g: Tensor) -> Any:
        w.x.sub_(0.01 * g)
        return w


@pytest.mark.parametrize("cls", [ServerInPlace, PeerInPlace])
def test_a_handler_that_changes_parameters_in_place_is_refused(cls: type[ob.Method]) -> None:
    """Other workers would compute their gradients at the changed parameters, without any staleness."""
    with pytest.raises(ValueError, match=rf"^{cls.__name__}\(.*in place: its handlers must return new tensors"):
        simulate(ob.Cluster(3), method=cls())


# ---------------------------------------------------------------- memory


def resident_bytes() -> int:
    """Bytes of memory that the process holds; 0 if the system does not report it."""
    return psutil.Process().memory_info().rss


@pytest.mark.further
def test_memory_does_not_grow_during_a_run() -> None:
    """In the second half of a run with 8,000 gradients only the trace grows, by about 100 bytes for each event."""
    measured: dict[int, tuple[int, int, int]] = {}

    def measure(event: ob.Event) -> None:
        nonlocal seen
        seen += 1
        if seen in (4_000, 8_000):
            now = resident_bytes()
            gc.collect()
            living = gc.get_objects()
            tensors = sum(o.numel() * o.element_size() for o in living if type(o) is Tensor)
            measured[seen] = (len(living), tensors, now)

    seen = 0
    simulate(ob.Cluster(64, ob.Gamma(cv=0.3)), 8_000, replace(METHOD, lr=1e-4), watch=measure)
    (objects, tensors, before), (objects_later, tensors_later, after) = measured.values()
    assert objects_later - objects < 500
    assert abs(tensors_later - tensors) < 100_000
    assert after - before < 20_000_000  # the allocator may keep some; each vector that was kept would be 38 kB
