"""Replies as differences on real connections: what travels, and what a worker gets when it joins."""

from dataclasses import replace
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.methods import SparseBins, SparseLoCo
from offbeat.parameter_server.worker import Worker
from offbeat.runtime.protocol.accounts.requests import LeaseRequest
from offbeat.runtime.protocol.wire import frames as f
from offbeat.simulator.replay import replay
from tests.support.runs import ServerThread, connect_worker, wait_until
from tests.support.small import Serve, config, net, random_inputs, vector

PROBLEM = ob.tasks.Quadratic(d=300, noise=0.3)
METHOD = SparseLoCo(ob.SGD(0.05), period=1, overlap=0, code=SparseBins(8, block=100))
MOVE = METHOD.packed(PROBLEM.d)


def train(worker: Worker, steps: int) -> None:
    for _ in range(steps):
        g, loss = PROBLEM.grad(worker.x, worker.terms.worker, worker.node.step)
        worker.step(g, float(loss))


@pytest.fixture
def replies(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """For each reply that a host sends: its parameters, and the bytes of its packed messages."""
    sent, init = [], f.Reply

    def record(*args: Any) -> f.Reply:
        frame = init(*args)
        sent.append((frame.lengths[0], sum(frame.lengths[1:-2])))
        return frame

    class Frames:
        Reply = staticmethod(record)

        def __getattr__(self, name: str) -> Any:
            return getattr(f, name)

    monkeypatch.setattr("offbeat.parameter_server.server.f", Frames())
    return sent


def start(serve: Serve, **other: Any) -> ServerThread:
    return serve(config(METHOD, None, workers=1, **other))


@pytest.mark.usefixtures("each_size")
def test_newcomers_and_returning_workers_catch_up_from_the_log(serve: Serve, replies: list[tuple[int, int]]) -> None:
    run = start(serve)
    first = connect_worker(run.rendezvous(0), PROBLEM)
    train(first, 3)
    assert replies == [(0, 0)] * 4  # it has the first model, and its own messages
    run.cut(0)
    wait_until(lambda: not run.state.sessions, "the loss of the connection")

    second = connect_worker(run.rendezvous(1), PROBLEM)
    assert replies[-1] == (0, 3 * MOVE)
    assert torch.equal(second.x, run.x())
    train(second, 2)
    second.leave(False)

    train(first, 1)  # it notices the loss, and joins again
    assert (first.joins, replies[-1]) == (2, (0, 2 * MOVE))
    assert torch.equal(first.x, run.x())
    train(first, 2)
    first.leave(False)
    run.stop()
    assert torch.equal(replay(run.trace(), METHOD, PROBLEM).x, run.x())


@pytest.mark.usefixtures("each_size")
def test_the_shipped_model_comes_from_the_log(serve: Serve, replies: list[tuple[int, int]]) -> None:
    run = serve(config(replace(METHOD, seconds=1e-3, grace=0.0), None, workers=1))  # nobody waits for the other
    first, second = (connect_worker(run.rendezvous(k), PROBLEM) for k in range(2))
    train(first, 1)
    before = first.x.clone()
    assert torch.equal(first.master(), run.x())
    assert replies[-1] == (0, 0)

    train(second, 1)
    assert torch.equal(first.master(), run.x())
    assert replies[-1] == (0, MOVE)
    assert torch.equal(first.x, before)
    assert not torch.equal(before, run.x())

    exchange: Any = first.exchange
    exchange.history = 9, 9
    assert torch.equal(first.master(), run.x())
    assert replies[-1] == (PROBLEM.d, 0)
    train(first, 1)
    assert (first.joins, torch.equal(first.x, run.x())) == (1, True)
    first.leave(False)
    second.leave(False)


def test_a_worker_with_other_weights_or_of_another_host_gets_the_model(
    serve: Serve, replies: list[tuple[int, int]]
) -> None:
    run = start(serve)
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    train(worker, 2)
    exchange: Any = worker.exchange
    exchange.history, exchange.model.source = (1, 1), PROBLEM.x0() + 1
    run.cut(0)
    train(worker, 1)
    assert (worker.joins, replies[-1]) == (2, (PROBLEM.d, 0))
    assert torch.equal(worker.x, run.x())
    worker.leave(False)


def test_a_host_refuses_a_malformed_message_and_goes_on(serve: Serve) -> None:
    run = start(serve)
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    train(worker, 1)
    x, (data, *counts) = run.x(), METHOD.push(worker.node.state)
    report = f.Progress(losses=[1.0], compute=[0.0], waited=[0.0], lrs=[None])
    worker.exchange.push((torch.zeros_like(data), *counts), report, LeaseRequest())
    with pytest.raises(ob.LinkLost, match="worker 0 sends a group that does not have 8 positions"):
        worker.exchange.reply()
    assert (run.state.mode.model.server.version, int(run.state.mode.model.server.state.log.received)) == (1, 1)
    assert torch.equal(run.x(), x)
    train(worker, 2)
    assert (worker.joins, run.state.mode.model.server.version) == (2, 2)
    worker.leave(False)


@pytest.mark.parametrize("lengths", [[], [0] * 66, [0, 1 << 40, *[0] * 65], [5, *[0] * 66]], ids=len)
def test_a_worker_joins_again_after_a_reply_with_wrong_lengths(serve: Serve, lengths: list[int]) -> None:
    run = start(serve)
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    send = run.state.run.send

    def damaged(session: Any, frame: f.Frame, *payload: Any) -> None:
        if isinstance(frame, f.Reply):
            frame.lengths, run.state.run.send = lengths, send
        send(session, frame, *payload)

    run.state.run.send = damaged
    train(worker, 1)
    assert worker.joins == 2
    assert torch.equal(worker.x, run.x())
    worker.leave(False)


@pytest.mark.usefixtures("each_size", "prompt_host")
def test_the_result_of_the_run_comes_from_the_log(serve: Serve, replies: list[tuple[int, int]]) -> None:
    run = serve(config(replace(METHOD, seconds=1e-3, grace=0.0), None, workers=2))
    first, second = (ob.Replica(net(), rendezvous=run.rendezvous(k)) for k in range(2))
    for replica in first, second:
        replica.model(random_inputs(replica.id)).square().sum().backward()
        replica.step()
    second.leave()
    before = vector(first.model)
    first.finish()
    run.join()
    assert replies[-1] == (0, METHOD.packed(len(before)))
    assert torch.equal(vector(first.model), run.x())
    assert not torch.equal(before, run.x())


def test_a_learner_trains_on_during_the_first_exchange_of_a_pass(serve: Serve) -> None:
    run = serve(config(replace(METHOD, period=2, overlap=1, overtime=5), 100, workers=2))
    worker, silent = (connect_worker(run.rendezvous(k), PROBLEM) for k in range(2))
    for _ in range(7):  # the reply waits for the other learner
        worker.book.begin(worker.draw())
        train(worker, 1)
    assert int(run.state.mode.model.server.state.version) == 0
    silent.leave(False)
    worker.leave(False)


def test_a_learner_tells_the_host_of_steps_between_its_messages(serve: Serve) -> None:
    run = serve(config(replace(METHOD, period=100), None, workers=1, beat=0.05))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    assert not run.state.sessions[0].last_active
    train(worker, 1)
    wait_until(lambda: run.state.sessions[0].last_active, "a heartbeat after the step")
    wait_until(lambda: not worker.exchange.servers[0].host.has_stepped, "heartbeats that tell of no further step")
    worker.leave(False)
    run.stop()
