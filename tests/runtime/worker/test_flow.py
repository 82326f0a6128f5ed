"""The exchange of a large model flows: other threads compute it, piece by piece, and a fault merges no part of it."""

import math
import threading
import time

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.host import persistence
from offbeat.host.host import Computations
from offbeat.kernels import background
from offbeat.kernels.blocks import Block, Formula
from offbeat.kernels.vector import Vector, dense, peeked
from offbeat.runtime.net.incoming import Incoming
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import PartReceived
from offbeat.runtime.protocol.wire.form import Form
from tests.support import fake_device
from tests.support.endpoints import connected_pair, each_transport, serve_until
from tests.support.runs import wait_until

pytestmark = pytest.mark.usefixtures("small_blocks")
DEVICE, D = fake_device.install(), 2000
X = torch.randn(D, generator=torch.Generator().manual_seed(0))
METHOD = ob.AddedMoves(seconds=1e-9, bits=2, overlap=True)


@each_transport
def test_a_chunk_leaves_when_it_is_computed_and_the_sender_shows_life_meanwhile(local, make_endpoint, monkeypatch):
    may_go_on, threads, arrived = threading.Event(), set(), []

    def late():
        threads.add(threading.get_ident())
        assert may_go_on.wait(60)
        return X[128:192]

    a, b = connected_pair(make_endpoint, local)
    monkeypatch.setattr("offbeat.kernels.cores.available", lambda: 1)
    x = Vector([*(Vector.of(X[:128]) * 1).blocks, Block(Formula(late, ()), 64)], 192, X.dtype)
    b.links[0].sinks[f.Model] = lambda index, chunk: arrived.append(index)
    a.links[0].send(f.Model(), Form.of(x).pack(x))
    a.links[0].send(f.MayLeave())
    try:
        serve_until(a, b, condition=lambda: len(arrived) == 2)
        b.events.clear()
        serve_until(a, b, condition=lambda: sum(isinstance(event, PartReceived) for event in b.events) > 1)
    finally:
        may_go_on.set()
    serve_until(a, b, condition=lambda: len(b.frames) == 2)
    assert torch.equal(Form.of(x).unpack(b.frames[0][1]), X[:192])
    assert threads - {threading.get_ident()} == threads != set()


def test_a_piece_is_computed_when_it_has_arrived(monkeypatch):
    monkeypatch.setattr("offbeat.kernels.cores.available", lambda: 1)
    message, sums = (X, torch.tensor(3.0)), []
    form = Form.of(message)
    chunks = list(form.pack(message).take())
    incoming = Incoming(lambda: form, lambda m: list(peeked(lambda t: sums.append(t.sum()), m[0] * m[1])), lambda: None)
    for index, chunk in enumerate(chunks[:17]):
        incoming.receive(index, chunk)
    wait_until(lambda: len(sums) == 16, "the first half")
    assert incoming.is_busy
    incoming.expect_no_more()
    wait_until(lambda: not incoming.is_busy, "the failure")
    with pytest.raises(Corrupt, match="lacks a chunk"):
        incoming.result()
    incoming.close()
    torch.testing.assert_close(sum(sums), 3 * X[:1024].sum())


class Script:
    """A worker whose steps add `X`."""

    def __init__(self, run, worker, device="cpu"):
        self.weight = nn.Parameter(torch.zeros(D).to(device))
        optimizer = torch.optim.SGD([self.weight], 1.0, foreach=False)
        self.replica = ob.Replica(
            nn.ParameterList([self.weight]), optimizer=optimizer, watchdog=False, rendezvous=run.rendezvous(worker)
        )
        self.worker, self.gradient = self.replica.worker, (-X).to(device)

    def step(self):
        self.weight.grad = self.gradient.clone()
        self.replica.step()

    def await_reply(self):
        wait_until(lambda: not self.worker.exchange.would_wait(), "the reply")


@pytest.fixture
def pair(serve):
    """Starts a run, and two scripts that take turns in this thread."""

    def start(device="cpu"):
        run = serve(RunConfig(METHOD, workers=2, beat=0.05, transport="tcp"))
        scripts.extend((Script(run, 0, device), Script(run, 1)))
        return run, *scripts

    scripts = []
    yield start
    for script in scripts:
        script.replica.leave(done=False)


def test_no_script_and_no_thread_that_serves_connections_runs_a_code(pair, without_compiler, monkeypatch):
    def recording(function):
        return lambda *args: (threads.add(threading.current_thread().name), function(*args))[1]

    run, *scripts = pair()
    threads = set()
    for name in "encode", "decode":
        monkeypatch.setattr(ob.methods.Ternary, name, recording(getattr(ob.methods.Ternary, name)))
    for _ in range(8):
        for script in scripts:
            script.step()
        for script in scripts:
            if script.worker.node.state.awaits:
                script.await_reply()
    assert run.state.mode.model.server.version >= 6
    threads.discard(run.thread.name)  # it serves no connection, and writes the snapshot of the run's start
    assert {name for name in threads if "blocks" not in name} == {"offbeat's computations", "offbeat's unpacking"}


def test_a_message_that_is_served_is_not_kept_by_its_payload(pair, monkeypatch):
    """The thread that has received it may be slow to let go of that, while another one needs its memory."""
    finish, payloads = Computations.finish, []
    monkeypatch.setattr(Computations, "finish", lambda *args: (payloads.extend(args[2:]), finish(*args)))
    run, *scripts = pair()
    payloads.clear()
    for script in scripts:
        script.step()
    wait_until(lambda: run.state.mode.model.server.version == 2, "both messages")
    with run.server.lock:
        assert {(len(each.parts), each.take_unpacked()) for each in payloads} == {(0, None)}


def test_the_script_trains_while_its_message_is_encoded(pair, without_compiler, monkeypatch):
    encode, has_begun, may_go_on = ob.methods.Ternary.encode, threading.Event(), threading.Event()

    def slow(code, x, serial):
        has_begun.set()
        assert may_go_on.wait(60)
        sent.append(x.clone())
        return encode(code, x)

    (_, script, _), sent = pair(), []
    monkeypatch.setattr(ob.methods.Ternary, "encode", slow)
    with background.paused():  # else the snapshot would wait for the first step of encoding
        script.step()
    try:
        assert has_begun.wait(60)
        for _ in range(3):
            script.step()
    finally:
        may_go_on.set()
    script.await_reply()
    assert torch.equal(sent[0], -X), "it is that of the first step"
    torch.testing.assert_close(script.weight.data, 4 * X)


@pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)
def test_a_round_copies_the_model_once_from_the_device_and_once_to_it(pair):
    run, *scripts = pair(DEVICE)
    state, copied = lambda: scripts[0].worker.node.state, []
    for _ in range(12):
        before, exchanges = fake_device.copies["numbers"], scripts[0].worker.exchanges
        for script in scripts:
            script.step()
        for script in scripts:
            if script.worker.node.state.awaits:
                script.await_reply()
        copied.append((scripts[0].worker.exchanges - exchanges, (fake_device.copies["numbers"] - before) / D))
    assert sum(exchanges for exchanges, _ in copied[2:]) >= 6
    assert all(models <= exchanges + 0.1 for exchanges, models in copied[2:]), copied
    scripts[0].step()  # so that its exchange is the last, whichever round the other one has met
    scripts[0].replica.model_state()
    assert torch.equal(state().base, run.x()), "the worker has the server's model bit for bit"


@pytest.mark.parametrize("broken", ["the message", "the reply"])
def test_an_exchange_that_breaks_off_leaves_no_part_of_it_in_a_model(broken, pair, monkeypatch):
    receive, places = Incoming.receive, []

    def breaking(incoming, index, chunk):
        is_hosts = threading.current_thread().name == "the connection thread"
        if is_hosts == (broken == "the message") and chunk.numel() == 64:
            places.append(index)
            if len(places) == 4:
                raise Corrupt("the connection breaks here")
        return receive(incoming, index, chunk)

    run, script, other = pair()
    other.replica.leave(done=False)
    monkeypatch.setattr(Incoming, "receive", breaking)
    script.step()
    script.await_reply()
    script.step()
    code = ob.methods.Ternary()
    whole = code.decode(code.encode(X), D, X.dtype) * (broken == "the reply")
    assert script.worker.joins == 2
    torch.testing.assert_close(dense(run.x()), whole, rtol=0.01, atol=0)
    assert torch.equal(script.weight.data, dense(run.x()))


def test_a_large_snapshot_waits_for_the_start_of_a_round_but_not_for_ever(pair, monkeypatch):
    run, due = pair()[0].server, time.perf_counter()
    monkeypatch.setattr("offbeat.whole_steps.host.JUST_NOW", -1.0)
    assert run.persistence._is_time_to_save(due), "it is small"
    monkeypatch.setattr(persistence, "BRIEF", 0.0)
    assert not run.persistence._is_time_to_save(time.perf_counter())
    assert run.persistence._is_time_to_save(due - persistence.SHORTEST)
    monkeypatch.setattr("offbeat.whole_steps.host.JUST_NOW", math.inf)
    assert run.persistence._is_time_to_save(time.perf_counter())


def test_scalars_and_short_vectors_arrive_before_long_ones():
    message = X, torch.tensor(3.0), X[:5], torch.tensor(4, dtype=torch.int64)
    form = Form.of(message)
    chunks, fetched = list(form.pack(message).take()), []
    arriving = form.unpack_arriving(lambda index: (fetched.append(index), chunks[index])[1])
    assert sorted(fetched) == [0, 1]
    assert all(torch.equal(dense(ours), theirs) for ours, theirs in zip(arriving, message, strict=True))
