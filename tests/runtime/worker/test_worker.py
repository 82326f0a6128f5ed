"""Runs with real servers: their traces replay to the same model, over any transport and with any membership."""

import json
import math
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.cli.run import train
from offbeat.entry import join_server
from offbeat.experiment import rerun
from offbeat.parameter_server.exchange import RemoteServer
from offbeat.runtime.protocol.accounts.minibatches import TASK
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.simulator.replay import replay
from tests.support.bowl import same
from tests.support.cases import matrix_except, matrix_except_every, matrix_pairs
from tests.support.runs import (
    Processes,
    ServerThread,
    connect_worker,
    join_thread,
    load_model,
    make_logger,
    remote_server,
    run_workers,
    wait_until,
)
from tests.support.small import METHODS, PROBLEM, SGD, SPEEDS, Serve, config, error_message, kill, wait_for_end

# replay


@pytest.mark.parametrize(("cls", "transport"), matrix_pairs(METHODS, ["shared", "tcp"], 6))
def test_a_replay_of_the_trace_gives_the_model_of_the_run(
    serve: Serve, cls: type[ob.ServerMethod], transport: str
) -> None:
    """The workers have different speeds. No message is refused, and the trace also has the gradients that a worker has
    taken since its last exchange."""
    run = serve(config(cls(), None, transport=transport))
    run_workers([run.rendezvous(i) for i in range(3)], PROBLEM, SPEEDS, gradients_each=16)
    wait_for_end(run)
    trace = run.trace()
    replayed = replay(trace, cls(), PROBLEM)
    assert same(replayed.x, run.x())
    assert replayed.trace.column("lag").tolist() == trace.column("lag").tolist()
    assert Counter(trace.column("worker").tolist()) == dict.fromkeys(range(3), 16)
    assert trace.column("lag").max() > 0
    assert run.state.records.refused == 0


@pytest.mark.parametrize(
    ("method", "transport"),
    matrix_except([("dana-zero", "shared"), ("ssp", "shared"), ("easgd", "tcp")], ("easgd", "tcp")),
)
def test_a_replay_of_a_launched_run_gives_the_model_in_its_folder(
    processes: Processes, method: str, transport: str
) -> None:
    argv = ["launch", "--method", method, "--task", "quadratic", "--workers", "3", "--gradients", "120", "--out", "run"]
    launch = processes.offbeat(*argv, "--transport", transport, "--speed", "Fixed((0.001, 0.002, 0.004))")
    assert processes.wait(launch) == 0, processes.output(launch)
    trace, model = ob.Trace.read(processes.folder / "run/trace.jsonl"), load_model(processes.folder / "run")
    assert same(rerun(trace).x, model)
    assert json.loads((processes.folder / "run/summary.json").read_text())["figures"]["gradients"] == len(trace) == 120


def test_a_signal_handler_can_always_stop_a_server(serve: Serve) -> None:
    """The signal may interrupt a thread that holds any of the server's locks, so the handler must not wait for them."""
    run = serve(config(ob.methods.ASGD(), None))
    server = run.server
    with (
        server.lock,
        server.stopping._cond,
        server.attention._cond,
    ):  # `Event.set` takes the locks of the events
        server.stop()
    run.join()


# memory


def test_a_requested_model_does_not_change_later(serve: Serve) -> None:
    run = serve(config(SGD, 9, workers=1, transport="shared"))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    shipped = worker.master()
    before = shipped.clone()
    train(worker, PROBLEM)
    wait_for_end(run)
    assert torch.equal(shipped, before)


# shards


def start_shards(serve: Serve, method: ob.ServerMethod, count: int, gradients: int, workers: int) -> list[ServerThread]:
    def start(k: int) -> ServerThread:
        settings = config(method, gradients if k == 0 else None, workers=workers, shard=(k, count), transport="tcp")
        return serve(settings, folder=f"shard-{k}-of-{count}")

    return [start(k) for k in range(count)]


def rendezvous_of(servers: list[ServerThread], worker: int | None) -> Rendezvous:
    return replace(servers[0].rendezvous(worker), servers=tuple(run.address for run in servers))


@pytest.mark.parametrize(
    "cls",
    matrix_except_every(4, [cls for cls in METHODS if cls().elementwise and cls().divisible]),
    ids=lambda cls: cls.name,
)
def test_two_servers_give_one_worker_the_same_bits_as_one_server(serve: Serve, cls: type[ob.ServerMethod]) -> None:
    """Handlers work on each element by itself."""

    def trained(count: int) -> Tensor:
        servers = start_shards(serve, cls(), count, 40, 1)
        run_workers([rendezvous_of(servers, 0)], PROBLEM)
        wait_for_end(*servers)
        return torch.cat([run.x() for run in servers])

    assert torch.equal(trained(1), trained(2))


def test_two_servers_merge_fragments_to_the_same_bits_as_one_server(serve: Serve) -> None:
    """Each server has a part of every fragment. Merging by `WeightedMean` needs no norms of whole tensors."""
    method = ob.methods.DecoupledDiLoCo(ob.SGD(0.05), period=6, fragments=3, overtime=0, merge=ob.WeightedMean())

    def trained(count: int) -> Tensor:
        servers = start_shards(serve, method, count, 36, 1)
        run_workers([rendezvous_of(servers, 0)], PROBLEM)
        wait_for_end(*servers)
        return method.divide(PROBLEM.d).join_shares([run.x() for run in servers])

    assert torch.equal(trained(1), trained(2))


def test_a_method_whose_workers_wait_for_each_other_needs_a_single_server(serve: Serve) -> None:
    servers = start_shards(serve, ob.methods.StreamingDiLoCo(ob.SGD(0.05)), 2, 20, 1)
    text = error_message(lambda: run_workers([rendezvous_of(servers, 0)], PROBLEM), Exception)
    assert "its workers wait for each other: give it one server, not 2" in text


def test_two_servers_add_up_the_sums_over_the_model(serve: Serve) -> None:
    """The look-ahead of DANA is a gap even for one worker."""
    method = ob.DanaZero(0.05, correction=ob.methods.GlobalGapPenalty())

    def trained(count: int) -> Tensor:
        servers = start_shards(serve, method, count, 20, 1)
        run_workers([rendezvous_of(servers, 0)], PROBLEM)
        wait_for_end(*servers)
        return torch.cat([run.x() for run in servers])

    torch.testing.assert_close(trained(1), trained(2))


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_model_can_be_divided_at_any_element(serve: Serve, dtype: Any) -> None:
    """A part may begin in the middle of a 64-bit word."""
    problem = ob.tasks.Quadratic(d=11, dtype=dtype)
    servers = start_shards(serve, ob.methods.ASGD(lr=0.1), 3, 30, 1)
    run_workers([rendezvous_of(servers, 0)], problem)
    wait_for_end(*servers)
    x = problem.x0()
    for step in range(30):
        x = torch.add(x, problem.grad(x, 0, step)[0], alpha=-0.1)
    assert torch.equal(torch.cat([run.x() for run in servers]), x)


def test_each_of_several_servers_takes_all_gradients(serve: Serve) -> None:
    """Each server takes them in an order of its own. The first one gives numbers to workers that have none."""
    servers = start_shards(serve, ob.methods.DanaZero(lr=0.02), 2, 90, 3)
    run_workers([rendezvous_of(servers, None) for _ in range(3)], PROBLEM, SPEEDS)
    wait_for_end(*servers)
    model = torch.cat([run.x() for run in servers])
    assert model.shape == PROBLEM.x0().shape
    assert torch.isfinite(model).all()
    counts = [Counter(run.trace().column("worker").tolist()) for run in servers]
    assert counts[0] == counts[1]
    assert counts[0].total() == 90
    with pytest.raises(ValueError, match="one shard of the model"):
        replay(servers[0].trace(), ob.methods.DanaZero(lr=0.02), PROBLEM)


def test_a_launcher_joins_the_parts_of_several_servers(processes: Processes) -> None:
    """Each server writes its part, and the launcher the whole model."""
    argv = ["launch", "--task", "quadratic", "--d", "15", "--gradients", "60", "--shards", "2", "--out", "run"]
    launch = processes.offbeat(*argv)
    assert processes.wait(launch) == 0, processes.output(launch)
    parts = [torch.load(processes.folder / f"run/shard-{k}/model.pt")["part"]["x"] for k in range(2)]
    assert len(parts[0]) in (7, 8)
    assert torch.equal(load_model(processes.folder / "run"), torch.cat(parts))
    assert processes.output(launch).count("starting it again") == 0


# the number of gradients


def test_a_run_takes_exactly_the_requested_number_of_gradients(serve: Serve) -> None:
    """Other workers take the minibatches of a crashed one. A new worker with its number continues its steps."""
    run = serve(config(SGD, 50))
    exchange = remote_server(run.rendezvous(0), PROBLEM)
    worker = join_server(exchange, make_logger(run.log_lines))
    for _ in range(3):
        worker.book.begin(worker.draw())
        worker.step(PROBLEM.grad(worker.x, 0, worker.node.step)[0], 0.0)
    assert worker.draw().lease.minibatch == 3
    kill(exchange)
    wait_until(lambda: not run.state.sessions, "the end of its incarnation")
    run_workers([run.rendezvous(i) for i in range(3)], PROBLEM, SPEEDS)
    wait_for_end(run)
    trace = run.trace()
    assert (len(trace), run.state.leases.used, run.state.leases.passes[TASK.key].next) == (50, 50, 50)
    assert [i.lost for i in trace.incidents if i.what == "crashed"] == [1]
    steps = [event.step for event in trace if event.worker == 0]
    assert steps == list(range(len(steps)))
    assert same(replay(trace, SGD, PROBLEM).x, run.x())


def test_a_crash_in_a_timed_round_loses_more_than_one_gradient(serve: Serve) -> None:
    """The server does not know how many steps such a round has."""
    run = serve(config(ob.methods.AddedMoves(seconds=0.2), 1_000_000))
    exchange = remote_server(run.rendezvous(0), PROBLEM)
    worker = join_server(exchange, make_logger(run.log_lines))
    while exchange.pushed < 3:
        worker.book.begin(worker.draw())
        worker.step(PROBLEM.grad(worker.x, 0, worker.node.step)[0], 0.0)
    for _ in range(3):
        worker.book.begin(worker.draw())
    kill(exchange)
    wait_until(lambda: not run.state.sessions, "the end of its incarnation")
    wait_until(lambda: any(i.what == "crashed" for i in run.trace().incidents), "the crash in the trace")
    assert 3 <= run.trace().incidents[-1].lost <= exchange.pushed


def test_a_run_without_a_gradient_limit_ends_with_the_workers_loops(serve: Serve) -> None:
    """It waits until as many workers as were launched have ended their loops. Workers that only leave do not count."""
    run = serve(config(SGD, None, workers=2))
    for worker, done in ((0, True), (0, False), (1, False)):
        connect_worker(run.rendezvous(worker), PROBLEM).leave(done=done)
        wait_until(lambda: not run.state.sessions, "the end of its incarnation")
        assert not run.server.over()
    connect_worker(run.rendezvous(1), PROBLEM).leave(done=True)
    run.join()
    assert [i.what for i in run.trace().incidents] == ["joined", "left"] * 4


# worker numbers and incarnations


def test_workers_without_a_number_get_different_ones(serve: Serve) -> None:
    """Even if they join at once. A worker that joins again gets a new number if another one has taken its old one."""
    run = serve(config(SGD, None, workers=8))
    with ThreadPoolExecutor(8) as pool:
        workers = list(pool.map(lambda _: connect_worker(run.rendezvous(), PROBLEM), range(8)))
    assert sorted(worker.terms.worker for worker in workers) == list(range(8))
    lost = next(worker for worker in workers if worker.terms.worker == 3)
    assert isinstance(lost.exchange, RemoteServer)
    lost.exchange._disconnect()
    wait_until(lambda: 3 not in run.state.sessions, "the end of its incarnation")
    successor = connect_worker(run.rendezvous(), PROBLEM)
    assert successor.terms.worker == 3
    lost._begin_incarnation(lost.exchange.join())
    assert lost.terms.worker == 8
    assert run.state.sessions[3].process == successor.exchange.applicant.process  # type: ignore[attr-defined]
    for worker in (*workers, successor):
        worker.leave(done=True)
    wait_for_end(run)
    assert not [line for line in run.log_lines if "is back" in line]


def test_a_restarted_process_keeps_the_number_that_its_launcher_gave(serve: Serve) -> None:
    """The connection of the previous process is still open, and the server closes it."""
    run = serve(config(SGD, None, workers=1))
    previous = connect_worker(run.rendezvous(5), PROBLEM)
    previous.exchange.servers[0].host.deadline = math.inf  # type: ignore[attr-defined]
    first_incarnation = run.state.sessions[5].incarnation
    restarted = connect_worker(run.rendezvous(5), PROBLEM)
    assert [worker.terms.worker for worker in (previous, restarted)] == [5, 5]
    assert first_incarnation < run.state.sessions[5].incarnation
    restarted.leave(done=True)
    wait_for_end(run)
    kill(previous.exchange)  # type: ignore[arg-type]
    assert "worker 5 is back: its previous connection is closed" in run.log_lines
    assert [i.what for i in run.trace().incidents] == ["joined", "crashed", "joined", "left"]


def test_a_message_of_an_ended_incarnation_is_dropped(serve: Serve) -> None:
    """The message has arrived, but the connection ends before the server reads it. The model does not change, and the
    worker joins again."""
    run = serve(config(SGD, None, workers=1))
    messages: list[str] = []
    worker = connect_worker(run.rendezvous(0), PROBLEM, make_logger(messages))
    link = worker.exchange.servers[0].host.link  # type: ignore[attr-defined]
    sent = link.sent_bytes
    with run.server.lock:
        sender = threading.Thread(target=worker.step, args=(torch.ones(11, dtype=torch.float64), 0.0))
        sender.start()
        wait_until(lambda: link.sent_bytes > sent and not link.pending, "the message")
        run.cut(0)
    join_thread(sender)
    assert torch.equal(run.x(), PROBLEM.x0())
    assert worker.joins == 2
    assert "(this worker loses 1 step)" in messages[0]
    worker.leave(done=True)
    wait_for_end(run)
    assert len(run.trace()) == 0
