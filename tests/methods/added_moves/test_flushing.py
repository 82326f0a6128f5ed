"""What codecs hold back is flushed after a pass that is read and when a worker leaves, and only applied steps count."""

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core import compression
from offbeat.methods.added_moves import messages
from offbeat.parameter_server.worker import Worker
from offbeat.runtime.protocol.config import RunConfig
from offbeat.simulator.replay import replay
from tests.support.census import use_small_blocks
from tests.support.runs import connect_worker
from tests.support.virtual_runs import compute

pytestmark = pytest.mark.quick

COPIES, STEPS = 192, 64
SPARSE = ob.AddedMoves(bits=0.31, seconds=30.0)


@pytest.fixture(params=["small", "in blocks"])
def _sizes(request, monkeypatch):
    if request.param == "in blocks":
        use_small_blocks(monkeypatch, 2048)
        monkeypatch.setattr(compression, "CHUNK", 4096)


def join(method, run, worker=0):
    model = nn.ParameterDict({"w": torch.zeros(COPIES, STEPS)})
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    return ob.Replica(model, method, optimizer=optimizer, rendezvous=run.rendezvous(worker), watchdog=False)


def step(replica, i):
    """Minibatch i moves column i, which is more than a sparse message has room for."""
    (-replica.model["w"][:, i].sum()).backward()
    compute(replica, 0.002)
    replica.step()


def is_whole(w):
    return bool((w.amin(0) > 0.2).all())


def after_a_pass(clock, read):
    """What ``read`` returns after a pass of a worker, whose server still holds back the steps of another one."""
    run = clock.serve(RunConfig(SPARSE, workers=2, beat=0.05))
    replica, other = join(SPARSE, run), join(SPARSE, run, 1)
    for i in range(STEPS - 4):
        step(other, i)
    other.leave()
    for i in replica.steps(4):
        step(replica, STEPS - 1 - i)
    found = read(replica).clone()
    replica.leave()
    run.join()
    assert is_whole(torch.load(run.folder / "model.pt")["w"])
    return found


def in_shipped(replica):
    with replica.shipped():
        return replica.model["w"].detach()


@pytest.mark.usefixtures("_sizes")
def test_a_pass_is_flushed_where_that_is_cheap(clock, monkeypatch):
    monkeypatch.setattr(messages, "CHEAP_SECONDS", 1e9)
    assert is_whole(after_a_pass(clock, lambda replica: replica.model["w"].detach()))


@pytest.mark.usefixtures("_sizes")
@pytest.mark.parametrize(
    ("read", "flushes"),
    [
        (lambda replica: replica.model_state()["w"], True),
        (in_shipped, True),
        (lambda replica: replica.model["w"].detach(), False),
    ],
    ids=["model_state", "shipped", "not asked for"],
)
@pytest.mark.further
def test_on_a_slow_link_a_pass_is_flushed_if_the_script_asks_for_the_model(clock, monkeypatch, read, flushes):
    monkeypatch.setattr(messages, "CHEAP_SECONDS", -1e9)
    monkeypatch.setattr(messages, "CHEAP_SHARE", -1e9)
    assert is_whole(after_a_pass(clock, read)) == flushes


@pytest.mark.usefixtures("_sizes")
@pytest.mark.parametrize("error", [KeyboardInterrupt, ZeroDivisionError])
@pytest.mark.parametrize("method", [SPARSE, ob.methods.AsyncLocalSGD(period=100)], ids=["automatic", "named"])
def test_a_script_that_fails_between_steps_sends_its_round(clock, method, error):
    run = clock.serve(RunConfig(method, beat=0.05))

    def script():
        with join(method, run) as replica:
            for i in replica.steps(STEPS):
                if i == 20:
                    raise error
                step(replica, i)

    with pytest.raises(error):
        script()
    clock.wait_until(lambda: not run.state.sessions, "the worker's end")
    w = run.server.model()["w"]
    assert run.state.leases.used == 20
    assert (w[:, :20] > 0).all()
    assert not w[:, 20:].any()


def test_a_worker_that_is_cut_off_before_it_has_flushed_is_reported(clock, monkeypatch):
    run = clock.serve(RunConfig(SPARSE, beat=0.05))
    replica = join(SPARSE, run)
    for i in replica.steps(STEPS):
        step(replica, i)
    monkeypatch.setattr(Worker, "send_last_messages", lambda worker: None)
    replica.leave()
    run.join()
    (text,) = run.trace().shortfalls
    assert text.startswith("worker 0 is gone before it has sent its error-feedback residual")


@pytest.mark.parametrize("overlap", [False, True])
def test_a_run_that_has_flushed_is_replayed(clock, overlap):
    method, problem = ob.AddedMoves(ob.SGD(0.02), bits=2, seconds=0.02, overlap=overlap), ob.tasks.Quadratic(d=400)
    run, joined = clock.serve(RunConfig(method, workers=2, beat=0.05)), clock.barrier(2)

    def work(number):
        worker = connect_worker(run.rendezvous(number), problem)
        joined()
        for k in range(1, 40):
            g, loss = problem.grad(worker.x, number, worker.node.step)
            clock.sleep(0.002)
            worker.step(g, float(loss))
            if not k % 15:
                worker.master()
                worker.flush(is_read=True)
        worker.leave(True)

    clock.map(work, range(2))
    run.join()
    trace = run.trace()
    assert '"settled"' in (run.folder / "trace.jsonl").read_text()
    torch.testing.assert_close(replay(trace, method, problem).x, run.server.x(), rtol=0, atol=1e-9)
