"""Peers over real connections: methods with rounds give the model of a simulation, and others that of a replay."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.cli.run import train
from offbeat.core.topology import Ring
from offbeat.errors import LinkLost
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.parameter_server.server import ServerMode
from offbeat.peers.coordinator import CoordinatorMode
from offbeat.storage import snapshot
from tests.support.cases import matrix_except, matrix_pairs
from tests.support.gate import Gate
from tests.support.peer_runs import (
    GOSSIP,
    PEERS,
    PROBLEM,
    ROUNDS,
    TOKEN,
    Run,
    crash_after,
    cut_connection,
    start_run,
    take_gradients,
    take_steps,
    train_after,
    train_all,
    with_short_blocks,
)
from tests.support.runs import make_logger, wait_until

__all__ = ["start_run"]  # a fixture
each_peer = pytest.mark.parametrize(
    "cls",
    matrix_except(PEERS, ob.methods.DPSGD, ob.methods.GoSGD, ob.methods.ADPSGD, ob.methods.SlowMo),  # one of each kind
    ids=lambda cls: cls.__name__,
)


@pytest.mark.parametrize(
    ("cls", "setting"),
    matrix_pairs(ROUNDS, [(workers, transport) for transport in ("shared", "tcp") for workers in (2, 4)], 12),
)
def test_methods_with_rounds_end_with_the_model_of_a_simulation(
    cls: type[ob.Method], setting: tuple[int, str], start_run: Callable[..., Run]
) -> None:
    workers, transport = setting
    method, gradients = with_short_blocks(cls), 16 * workers
    run = start_run(method, workers, None, transport=transport)
    for i in range(workers):
        run.start_worker(i, take_gradients(16, done=True))
    x, trace = run.wait()
    expected = ob.simulate(method, PROBLEM, ob.Cluster(workers), gradients=gradients, seed=1)
    assert len(trace) == gradients
    torch.testing.assert_close(x, expected.x, rtol=0, atol=1e-9)


@pytest.mark.parametrize(("cls", "transport"), matrix_pairs(GOSSIP, ["shared", "tcp"]))
def test_gossip_over_local_sockets_and_tcp(cls: type[ob.Method], transport: str, start_run: Callable[..., Run]) -> None:
    run = start_run(with_short_blocks(cls), 2, 24, transport=transport)
    x, trace = train_all(run)
    assert len(trace) == 24
    torch.testing.assert_close(x, ob.rerun(trace).x, rtol=0, atol=1e-9)


@each_peer
def test_a_replay_ends_with_the_same_model(cls: type[ob.Method], start_run: Callable[..., Run]) -> None:
    """The speeds are uneven, so that peers that do not wait visit each other in an irregular order."""
    x, trace = train_all(start_run(with_short_blocks(cls), 3, 48), ob.Gamma(0.002, 0.5, 0.8))
    again = ob.rerun(trace)
    assert len(trace) == len(again.trace) == 48
    torch.testing.assert_close(x, again.x, rtol=0, atol=1e-9)


@each_peer
def test_peers_join_leave_and_crash(cls: type[ob.Method], start_run: Callable[..., Run]) -> None:
    """Two peers stay, one leaves and returns, one crashes, and one joins late. Each minibatch is used once."""
    run = start_run(with_short_blocks(cls), 4, 300)
    all_have_joined = threading.Event()
    stay = train_after(all_have_joined.is_set)
    for worker, act in enumerate((stay, stay, take_gradients(10), crash_after(14))):
        run.start_worker(worker, act)
    run.wait_for_log("worker 3 is lost")
    run.start_worker(4, stay)
    run.wait_for_log("worker 2 has left")
    run.start_worker(2, stay)
    run.wait_for_log("worker 4 has joined")
    run.wait_for_log("worker 2 has joined", 2)
    all_have_joined.set()
    x, trace = run.wait()
    what = [(i.worker, i.what) for i in trace.incidents]
    assert (2, "left") in what
    assert (3, "crashed") in what
    assert what.count((2, "joined")) == 2, run.log_lines
    assert (4, "joined") in what
    assert run.host.state.leases.used == 300
    assert torch.isfinite(x).all()
    assert PROBLEM.evaluate(x)["loss"] < PROBLEM.evaluate(PROBLEM.x0())["loss"]


def break_at_the_end(driver: Any) -> None:
    take_steps(driver, 3)
    cut_connection(driver)
    driver.leave(True)


@pytest.mark.parametrize("method", [ob.methods.PushGossip(), ob.methods.DPSGD(topology=Ring())], ids=type)
def test_a_peer_joins_again_to_report_the_end_of_its_loop(method: ob.Method, start_run: Callable[..., Run]) -> None:
    """Its connection breaks after the last gradient. Without this report the run would never end."""
    run = start_run(method, 2, None)
    run.start_worker(0, break_at_the_end)
    run.start_worker(1, take_gradients(3, done=True))
    x, trace = run.wait()
    assert [i.what for i in trace.incidents if i.worker == 0] == ["joined", "crashed", "joined", "left"], run.log_lines
    assert torch.isfinite(x).all()


def test_a_peer_reports_the_end_of_its_loop_even_if_its_donor_has_taken_no_step(start_run: Callable[..., Run]) -> None:
    """It begins again at step 0, as in a run that has lost all gradients."""
    run = start_run(ob.methods.PushGossip(), 2, None)

    def begin_late(driver: Any) -> None:
        wait_until(lambda: driver.protocol.newcomers, "the other peer's return", 30)
        take_steps(driver, 3)
        driver.leave(True)

    run.start_worker(0, break_at_the_end)
    run.start_worker(1, begin_late)
    _, trace = run.wait()
    assert [i.what for i in trace.incidents if i.worker == 0] == ["joined", "crashed", "joined", "left"], run.log_lines


def test_a_peer_gives_up_after_several_incarnations_without_progress(
    start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would connect forever to a coordinator that answers no request."""

    def fail(*args: Any) -> None:
        raise Corrupt("refused by this test")

    monkeypatch.setattr("offbeat.runtime.worker.driver.MAX_FAILURES", 3)
    monkeypatch.setattr(CoordinatorMode, "_on_begin_round", fail)
    run = start_run(ob.methods.LocalSGD(period=2), 1, None)
    run.start_worker(0, lambda driver: train(driver, PROBLEM))
    (error,) = wait_until(lambda: run.errors, "the peer's error", 30)
    assert isinstance(error, LinkLost)
    assert "3 connections in a row ended before a message was accepted" in str(error)


def test_a_peer_with_progress_survives_any_number_of_broken_connections(
    start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("offbeat.runtime.worker.driver.MAX_FAILURES", 2)
    run = start_run(ob.methods.DPSGD(), 1, None)

    def break_repeatedly(driver: Any) -> None:
        for _ in range(3):
            take_steps(driver, 2)
            cut_connection(driver)
            take_steps(driver, 2)
        assert driver.joins == 4
        driver.leave(True)

    run.start_worker(0, break_repeatedly)
    run.wait()


def test_a_coordinator_starts_again_from_its_snapshot(start_run: Callable[..., Run], tmp_path: Path) -> None:
    """The peers connect again and continue from the last mean that was saved."""
    run = start_run(ob.methods.LocalSGD(period=2), 2, 400, every=0.2)
    gate = Gate(str(tmp_path))
    gate.allow(50, range(2))
    for i in range(2):
        run.start_worker(i, lambda driver: train(driver, PROBLEM, gate))
    wait_until(
        lambda: snapshot.list_snapshots(run.folder / "snapshots") and run.host.state.leases.used > 20,
        "a snapshot in the middle of the run",
    )
    run.stop()
    again = Host(run.host.config, TOKEN, run.folder, read, make_logger(run.log_lines), port=run.host.port)
    assert again.resume()
    assert 0 < again.state.leases.used <= 100
    run.host = again
    run.threads[0] = threading.Thread(target=again.run, daemon=True)
    run.threads[0].start()
    gate.open()
    x, _ = run.wait()
    assert again.state.leases.used == 400
    assert PROBLEM.evaluate(x)["loss"] < PROBLEM.evaluate(PROBLEM.x0())["loss"]
    assert any("resumed from" in text for text in run.log_lines)


@pytest.mark.parametrize(
    ("method", "kind"),
    [
        (ob.methods.DPSGD(), CoordinatorMode),
        (ob.methods.DiLoCo(), CoordinatorMode),
        (ob.methods.ASGD(), ServerMode),
    ],
)
def test_a_host_uses_the_mode_that_its_method_needs(
    method: ob.Method, kind: type, start_run: Callable[..., Run]
) -> None:
    """A worker has named the method. A host that resumes from a snapshot knows it already."""
    run = start_run(None, 1, None)
    run.method = method
    run.start_worker(0, take_gradients(2, done=True))
    run.wait()
    again = Host(run.host.config, TOKEN, run.folder, read, make_logger())
    assert again.resume()
    again.close()
    for host in (run.host, again):
        assert type(host.state.mode) is kind
        assert host.state.admission.method == method
