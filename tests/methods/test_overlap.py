"""The methods `Overlap` and `Rounded`."""

import pytest
import torch

import offbeat as ob
from offbeat.entry import join_server
from offbeat.runtime.protocol.config import RunConfig
from offbeat.simulator.replay import replay
from tests.support.bowl import same
from tests.support.runs import connect_worker, make_logger, remote_server
from tests.support.virtual_runs import Clock

ASGD, DanaZero, Overlap, Rounded = ob.methods.ASGD, ob.methods.DanaZero, ob.methods.Overlap, ob.methods.Rounded
PROBLEM = ob.tasks.Quadratic(d=11, noise=0.3)


def config(method: ob.ServerMethod, gradients: int | None = 60, **other: object) -> RunConfig:
    return RunConfig(method, gradients, **{"beat": 0.05, "timeout": 20.0} | other)  # type: ignore[arg-type]


# ---------------------------------------------------------------- overlap


def test_an_overlapped_gradient_is_taken_one_reply_earlier() -> None:
    """One worker takes two gradients at the start, and each later one at the parameters of one update before."""
    points = [PROBLEM.x0(), PROBLEM.x0()]
    x = PROBLEM.x0()
    for step in range(30):
        x = x - 0.05 * PROBLEM.grad(points[step], 0, step)[0]
        points.append(x)
    run = ob.simulate(Overlap(ASGD(0.05)), PROBLEM, ob.Cluster(1), gradients=30)
    assert same(run.x, x)
    assert run.trace.column("lag").tolist() == [0, *[1] * 29]


def test_a_worker_can_step_while_the_server_is_busy(clock: Clock) -> None:
    """In the end all gradients have arrived, and a replay gives the same model."""
    method = Overlap(DanaZero(0.02))
    run = clock.serve(config(method, None))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    for _ in range(20):
        g, loss = PROBLEM.grad(worker.x, 0, worker.node.step)
        before = run.state.mode.model.server.version
        run.process.pause(1.0)
        worker.step(g, float(loss))
        assert run.process.paused
        assert run.state.mode.model.server.version == before
        clock.wait_until(lambda before=before: run.state.mode.model.server.version == before + 1, "the visit")
    worker.leave(done=True)
    clock.wait_until(run.server.over, "the end")
    run.stop()
    trace = run.trace()
    assert trace.column("lag").tolist() == [0, *[1] * 19]
    assert [i.what for i in trace.incidents] == ["joined", "left"]
    assert same(replay(trace, method, PROBLEM).x, run.x())


def test_gradients_that_a_broken_connection_loses_are_logged(clock: Clock) -> None:
    logged: list[str] = []
    run = clock.serve(config(Overlap(ASGD(0.02)), None))
    worker = connect_worker(run.rendezvous(0), PROBLEM, make_logger(logged))
    worker.step(PROBLEM.grad(worker.x, 0, 0)[0], 0.0)
    clock.sleep(0.01)  # the reply arrives
    run.cut(0)
    for step in (1, 2):
        worker.step(PROBLEM.grad(worker.x, 0, step)[0], 0.0)
    assert len(logged) == 1
    assert "this worker loses 2 steps" in logged[0]  # the one that was under way, and the next one
    worker.step(PROBLEM.grad(worker.x, 0, 3)[0], 0.0)
    worker.leave(done=True)
    run.stop()
    assert len(run.trace()) == 2


@pytest.mark.parametrize("inner", [ob.methods.EASGD(), ob.methods.SSP(), Overlap()], ids=repr)
def test_only_gradients_can_be_overlapped(inner: ob.ServerMethod) -> None:
    with pytest.raises((TypeError, ValueError), match=r"Overlap\.method"):
        Overlap(inner)  # type: ignore[arg-type]


# ---------------------------------------------------------------- half precision


@pytest.mark.parametrize(("dtype", "error"), [("bfloat16", 2**-8), ("float16", 2**-11)])
def test_rounded_messages_have_half_the_size_and_the_expected_precision(dtype: str, error: float) -> None:
    inner, method = ASGD(0.05), Rounded(ASGD(0.05), dtype=dtype)  # type: ignore[arg-type]
    x, g = (10 ** (4 * torch.rand(2, 1000) - 2)).unbind()
    (s, own, start), (r, rounded_own, rounded_start) = (m.admit(m.init_server(x)) for m in (inner, method))
    w, v = method.init(rounded_start), inner.init(start)
    assert method.params(w).dtype == torch.float32
    assert ((method.params(w) - x).abs() <= error * x.abs()).all()
    rounded, exact = method.push(method.local(w, g)), inner.push(inner.local(v, g))
    assert 2 * rounded.nbytes == exact.nbytes
    r, _, reply = method.serve(r, rounded_own, rounded)
    s, _, _ = inner.serve(s, own, rounded.float())
    assert torch.equal(method.master(r), inner.master(s))  # the master is not rounded
    sent, kept = method.params(method.pull(w, reply)), method.master(r)
    assert ((sent - kept).abs() <= error * kept.abs() + 2**-25).all()  # 2**-25 is half of the smallest float16


def test_worker_and_server_must_round_to_the_same_type(clock: Clock) -> None:
    run = clock.serve(config(Rounded(ASGD(0.05), dtype="float16")))
    exchange = remote_server(run.rendezvous(0), PROBLEM, repr(Rounded(ASGD(0.05))))
    with pytest.raises(ValueError, match=r"the worker's method is .*bfloat16.*, the run's is .*float16"):
        join_server(exchange, make_logger())


def test_gradients_beyond_the_range_of_float16_are_refused(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat.parameter_server.screen.HUGE", float("inf"))  # else the first one is tried again
    run = clock.serve(config(Rounded(ASGD(1e-9), dtype="float16"), None))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    before = run.x().clone()
    worker.step(torch.full((11,), 60000.0, dtype=torch.float64), 0.0)
    assert not torch.equal(run.x(), before)
    before = run.x().clone()
    with pytest.raises(ob.Diverged, match="not finite"):
        worker.step(torch.full((11,), 70000.0, dtype=torch.float64), 0.0)
    assert torch.equal(run.x(), before)
    worker.leave(done=False)


# ---------------------------------------------------------------- a GPU
