"""All payloads of a run are in its trace, real or simulated."""

import json
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.trace import Traffic
from tests.support.cases import case_id
from tests.support.census import all_connections
from tests.support.peer_runs import Run, start_run
from tests.support.runs import ServerThread, connect_worker, run_workers

__all__ = ["start_run"]  # a fixture

PROBLEM, DANA = ob.tasks.Quadratic(), ob.methods.DanaZero()
M = PROBLEM.x0().nbytes


def totals(trace: ob.Trace) -> dict[str, float]:
    """The bytes of the notes, in both directions, by what they are."""
    result = Counter[str]()
    for note in trace.traffic:
        result[note.what] += note.sent + note.received
    return dict(result)


@pytest.mark.parametrize("transport", ["tcp", "auto"])
def test_a_real_trace_has_what_the_connections_have_carried(
    transport: str, serve: Callable[..., ServerThread], monkeypatch: pytest.MonkeyPatch
) -> None:
    links = all_connections(monkeypatch)
    run = serve(RunConfig(DANA, workers=2, transport=transport))
    run_workers([run.rendezvous(0), run.rendezvous(1)], PROBLEM, gradients_each=5)
    run.join()
    trace = run.trace()
    assert totals(trace) == {"models": M, "replies": (2 + 10) * M}
    assert trace.wire_bytes == sum(link.sent_bytes for link in links) == (1 + 2 + 10 + 10) * M


def trace_of_peers(start_run: Callable[..., Run], method: ob.Method) -> ob.Trace:
    """The trace of two peers whose models differ, also in their frozen parameters."""
    run = start_run(method, 2, None, timeout=120.0)
    together = threading.Barrier(2)

    def train(worker: int, model: nn.Module) -> None:
        replica = ob.Replica(model, run.method, rendezvous=replace(run.rendezvous, worker=worker, timeout=120.0))
        for _ in range(4):
            model(torch.ones(8)).sum().backward()
            replica.step()
        together.wait(120)
        replica.leave()

    for worker in range(2):
        run.start_thread(train, worker, nn.Sequential(nn.Linear(8, 16).requires_grad_(False), nn.Linear(16, 2)))
    return run.wait()[1]


def test_frozen_tensors_and_models_of_peers_are_in_the_trace(start_run: Callable[..., Run]) -> None:
    found = totals(trace_of_peers(start_run, ob.methods.LocalSGD(period=2)))
    # each is sent by the first worker; the second gets the frozen ones, both get the model, and send their last one
    assert (found["frozen and buffers"], found["models"]) == (2 * 4 * (8 * 16 + 16), 5 * 4 * (16 * 2 + 2))


@pytest.mark.parametrize("method", [ob.methods.LocalSGD(period=2), ob.methods.SGP(), ob.methods.ADPSGD()], ids=case_id)
def test_a_trace_of_peers_has_what_the_connections_have_carried(
    method: ob.Method, start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    links = all_connections(monkeypatch)
    assert trace_of_peers(start_run, method).wire_bytes == sum(link.sent_bytes for link in links)


def test_a_message_that_is_refused_is_in_the_trace(
    serve: Callable[..., ServerThread], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("offbeat.parameter_server.screen.HUGE", float("inf"))  # else the worker gets a second try
    run = serve(RunConfig(ob.methods.ASGD(lr=1e200)))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    with pytest.raises(ob.Diverged):
        worker.step(torch.full_like(worker.x, 1e150), 1.0)
    worker.leave(False)
    run.stop()
    assert (len(run.trace()), totals(run.trace())["messages"]) == (0, M)


@pytest.mark.parametrize("network", [ob.Network(), ob.Network(latency=0.01)], ids=["instant", "slow"])
def test_a_simulation_records_replies_and_the_first_model_of_a_newcomer(network: ob.Network) -> None:
    cluster = ob.Cluster(workers=2, network=network, events=(ob.Join(2, 3.0),))
    trace = ob.simulate(DANA, PROBLEM, cluster, gradients=30).trace
    gradients = Counter(event.worker for event in trace)
    expected = [(worker, "replies", 0, (gradients[worker] + (worker == 2)) * M) for worker in range(3)]
    assert [note[1:] for note in trace.traffic] == expected
    assert trace.wire_bytes == (30 + 30 + 1) * M


def test_a_simulation_records_the_average_after_the_last_gradients() -> None:
    trace = ob.simulate(ob.methods.AllReduce(), PROBLEM, ob.Cluster(workers=2), gradients=10).trace
    assert totals(trace) == {"messages": 2 * M}
    assert trace.wire_bytes == 10 * M


def test_a_note_is_written_as_a_line_that_all_readers_of_the_format_take(tmp_path: Path) -> None:
    trace, path = ob.Trace({"engine": "runtime"}), tmp_path / "trace.jsonl"
    trace.note(note := Traffic(1.5, 2, "replies", 0, 1 << 40))
    trace.write(path)
    assert ob.Trace.read(path).traffic == [note]
    assert json.loads(path.read_text().splitlines()[1])["operations"] == {"worker": -1, "life": 0, "operations": []}
