"""Only training is ever sent. `tests.system.ledger` draws many more such scripts."""

import contextlib
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.kernels.encoding import rounded
from offbeat.kernels.home import Home
from offbeat.model.parameters import BlockParameters
from offbeat.replica import weights_state as weights_state
from offbeat.replica.exit import _process
from offbeat.replica.weights_state import WATCHED
from offbeat.runtime.protocol.config import RunConfig
from tests.replica.optim.test_scaling import Operations

pytestmark = [pytest.mark.quick, pytest.mark.portable]

STEPS = 12
LONG = ob.AddedMoves(seconds=1000.0)
"""After its first round, which has one step, a worker sends only when it must."""
NAMED = ob.methods.AsyncLocalSGD(period=100, outer_lr=1.0)
LOADS = pytest.mark.parametrize("data", [False, True], ids=["load_state_dict", "through data"])


class Script:
    """Minibatch i moves weight i of both tensors by 1."""

    def __init__(self, run=None, method=None, dtype=torch.float32, worker=0):
        self.model = nn.ParameterList(torch.zeros(40, dtype=dtype) for _ in range(2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        rendezvous = run and run.rendezvous(worker)
        self.replica = ob.Replica(self.model, method, optimizer=self.optimizer, rendezvous=rendezvous, watchdog=False)
        self.trained = []

    def step(self, i):
        (-sum(p[i] for p in self.model)).backward()
        self.replica.step()
        self.trained.append(i)

    def train(self, after=lambda i: None):
        with self.replica:
            for i in self.replica.steps(STEPS):
                self.step(i)
                after(i)

    @contextlib.contextmanager
    def swapped(self, data):
        """Not restored after an exception, as in most scripts."""
        own = [p.detach().clone() for p in self.model]
        self._load([torch.full_like(p, -7.0) for p in own], data)
        yield
        self._load(own, data)

    @torch.no_grad()
    def _load(self, weights, data):
        for p, other in zip(self.model, weights, strict=True):
            (p.data if data else p).copy_(other)


def weights(tensors):
    return [t[:STEPS].tolist() for t in tensors]


def is_whole(run):
    run.join()
    return weights(torch.load(run.folder / "model.pt").values()) == [[1.0] * STEPS] * 2


def start(clock, method=LONG):
    return clock.serve(RunConfig(method, beat=0.05))


def fail(error=torch.OutOfMemoryError):
    raise error


@pytest.mark.parametrize("named", [None, ob.Automatic(), LONG])
def test_a_tiny_automatic_run_has_the_path_of_a_large_one(named):
    with Script(method=named).replica as replica:
        assert isinstance(replica.flat, BlockParameters)


@LOADS
@pytest.mark.parametrize("way", ["exception", "stop", "leave"])
@pytest.mark.parametrize("method", [LONG, NAMED], ids=["automatic", "named"])
@pytest.mark.usefixtures("each_size")
@pytest.mark.further
def test_other_weights_are_not_sent_and_the_round_is_repeated(clock, data, way, method, caplog, monkeypatch):
    first = Script(run := start(clock, method))

    def evaluate(i):
        with first.swapped(data) if i == 7 else contextlib.nullcontext():
            if i == 7 and way == "stop":
                with monkeypatch.context() as patch:  # another thread makes the worker leave
                    patch.setattr(weights_state, "threading", SimpleNamespace(get_ident=lambda: -1))
                    _process._leave(first.replica._manager.guard, 5.0)
            elif i == 7 and way == "leave":
                first.replica.leave(done=False)
            if i == 7:
                fail()

    with pytest.raises(torch.OutOfMemoryError):
        first.train(evaluate)
    clock.wait_until(lambda: not run.state.sessions, "its end")
    (second := Script(run)).train()
    assert is_whole(run)
    assert (7 in second.trained) == ("are repeated" in caplog.text) == isinstance(first.replica.flat, BlockParameters)


@LOADS
def test_an_interrupt_between_two_steps_saves_each_step_even_after_an_evaluation(clock, data):
    first = Script(run := start(clock))

    def evaluate(i):
        with first.swapped(data):
            pass
        if i == 7:
            fail(KeyboardInterrupt)

    with pytest.raises(KeyboardInterrupt):
        first.train(evaluate)
    clock.wait_until(lambda: not run.state.sessions, "its end")
    (second := Script(run)).train()
    assert is_whole(run)
    assert second.trained == list(range(8, STEPS))


@LOADS
@pytest.mark.parametrize("use", ["model_state", "shipped", "shard", "data_state"])
def test_nothing_is_exchanged_while_the_script_has_other_weights(clock, data, use):
    script = Script(run := start(clock))
    replica = script.replica

    def evaluate(i):
        exchanges = replica.worker.exchanges
        with script.swapped(data), torch.no_grad(), replica.shipped() if use == "shipped" else contextlib.nullcontext():
            result = list(replica.shard([1, 2])) if use == "shard" else getattr(replica, use)()
            assert weights(result.values() if use == "model_state" else script.model) == [[-7.0] * STEPS] * 2
        assert replica.worker.exchanges == exchanges

    with replica:
        for i in replica.steps(STEPS):
            script.step(i)
            if i == 7:
                evaluate(i)
        evaluate(i)
    assert replica._manager.sync.values is None
    assert is_whole(run)


@pytest.mark.parametrize("is_caught", [True, False], ids=["caught", "not caught"])
@pytest.mark.parametrize("place", ["before the optimizer", "in the optimizer", "in the write"])
def test_an_error_in_a_step_loses_nothing(clock, monkeypatch, place, is_caught):
    script, is_due = Script(run := start(clock)), []

    def strike(*args):
        if is_due:
            is_due.clear()
            if place == "in the optimizer":
                with torch.no_grad():
                    script.model[0] -= script.model[0].grad
            fail()

    if place == "in the write":
        write = Home.write
        monkeypatch.setattr(Home, "write", lambda *args, **named: strike() or write(*args, **named))
    else:
        script.optimizer.register_step_pre_hook(strike)
    errors = 0
    with contextlib.suppress(torch.OutOfMemoryError), script.replica:
        for i in script.replica.steps(STEPS):
            is_due += [True] * (i == 7 and not errors)
            try:
                script.step(i)
            except torch.OutOfMemoryError:
                errors += 1
                if not is_caught:
                    raise
                script.replica.zero_grad()
                script.step(i)  # as a script does that tries again with a smaller batch
    if not is_caught:
        clock.wait_until(lambda: not run.state.sessions, "its end")
        (script := Script(run)).train()
    assert errors == 1
    assert is_whole(run)
    assert script.trained.count(6) == is_caught + (place != "before the optimizer")


def test_alone_a_script_goes_on_after_an_error_as_a_plain_loop_does(monkeypatch):
    script, write = Script(), Home.write
    for i in script.replica.steps(STEPS):
        with monkeypatch.context() as patch, contextlib.suppress(torch.OutOfMemoryError):
            patch.setattr(Home, "write", (lambda *args, **named: fail()) if i == 7 else write)
            script.step(i)
        script.replica.zero_grad()
    script.replica.leave()
    assert weights(script.model) == [[1.0] * STEPS] * 2


def test_one_evaluation_does_not_slow_down_later_steps():
    script = Script()

    def operations():
        for i in range(WATCHED + 2):
            (-sum(p[i] for p in script.model)).backward()
            with Operations() as counter:
                script.replica.step()
        return counter.count

    before = operations()
    with script.swapped(data=False):
        pass
    assert operations() == before
    script.replica.leave()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("bits", [32, 5])
@pytest.mark.parametrize("workers", [2, 4, 8])
@pytest.mark.further
def test_steps_of_one_unit_arrive_as_in_float32(dtype, bits, workers):
    """Each worker moves other weights. It gets back a share of its step that its weights cannot hold."""

    class Narrow(ob.SGD):
        def rounded(self, x):
            return rounded(x, [len(x)], [dtype])

    def moved(rule):
        method, unit = ob.AddedMoves(rule, bits=bits, seconds=1.0, overlap=False), torch.finfo(dtype).eps
        server = ParameterServer.start(method, torch.full((1024,), 1.5))
        states = [method.init(server.join(k)) for k in range(workers)]
        for number in range(6):
            replies = {}
            for k, w in enumerate(states):
                w = method.local(method.spent(w, 0.1, 0.0), torch.zeros(1024))
                x = w.x.to(dtype).float() if isinstance(rule, Narrow) else w.x.clone()
                x[k::workers] += unit * (number == 0)
                msg = method.push(w := w._replace(x=x))
                states[k] = method.pull_after(w, msg, None)
                replies |= server.visit(k, msg)
            replies |= server.elapse(10.0 * (number + 1))
            states = [method.arrived(w, replies[k]) for k, w in enumerate(states)]
        return [float((x - 1.5).mean()) / unit for x in (server.x(), states[0].x)]

    wide, narrow = moved(ob.SGD(1.0)), moved(Narrow(1.0))
    assert wide[0] > 0.1
    assert narrow == pytest.approx(wide, abs=0.02)
