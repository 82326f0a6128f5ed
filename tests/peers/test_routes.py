"""Peers that reach each other through their host, by the run's setting or because a direct dial has failed."""

import re
import socket
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.cli.run import train
from offbeat.errors import LinkLost
from offbeat.peers.worker import Router
from offbeat.runtime.net import network
from offbeat.runtime.net.network import ProcessNetwork
from offbeat.runtime.protocol.wire import frames as f
from tests.support.cases import matrix_except
from tests.support.endpoints import Endpoint, linux_only, serve_until
from tests.support.peer_runs import (
    PEERS,
    PROBLEM,
    Run,
    crash_after,
    start_run,
    take_gradients,
    take_steps,
    train_after,
    with_short_blocks,
)
from tests.support.runs import wait_until

__all__ = ["start_run"]
ONE_OF_EACH = ob.methods.DPSGD, ob.methods.GoSGD, ob.methods.ADPSGD, ob.methods.SlowMo


@pytest.fixture
def dialled(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """All addresses that are dialled in this process, except by the workers of earlier tests that still look for a host."""
    addresses, dial = set[str](), ProcessNetwork.dial
    earlier = set(threading.enumerate()) - {threading.current_thread()}

    def note(network: ProcessNetwork, address: str, *args: Any, **options: Any) -> None:
        if threading.current_thread() not in earlier:
            addresses.add(address)
        dial(network, address, *args, **options)

    monkeypatch.setattr(ProcessNetwork, "dial", note)
    return addresses


@pytest.mark.parametrize("cls", matrix_except(PEERS, *ONE_OF_EACH), ids=lambda cls: cls.__name__)
def test_with_the_relay_only_the_host_is_dialled(
    cls: type[ob.Method], start_run: Callable[..., Run], dialled: set[str]
) -> None:
    run = start_run(with_short_blocks(cls), 3, None, relay=True, transport="auto")

    def act(driver: Any) -> None:
        assert driver.listener.closed
        take_gradients(16, done=True)(driver)

    for worker in range(3):
        run.start_worker(worker, act)
    x, trace = run.wait()
    torch.testing.assert_close(x, ob.rerun(trace).x, rtol=0, atol=1e-9)
    assert dialled == set(run.rendezvous.servers)
    assert not [line for line in run.log_lines if "cannot reach" in line or "refused" in line]


@pytest.mark.parametrize("method", [ob.methods.DiLoCo(seconds=0.02, grace=60.0), ob.methods.GoSGD()], ids=type)
def test_a_newcomer_gets_its_state_in_encrypted_chunks_through_the_relay(
    method: ob.Method, start_run: Callable[..., Run], dialled: set[str], small_blocks: None
) -> None:
    run = start_run(method, 2, 40, tls=True, relay=True)
    has_begun: list[bool] = []

    def join_late(driver: Any) -> None:
        has_begun.append(driver.protocol.mailbox.donor is not None)
        train(driver, PROBLEM)

    run.start_worker(0, train_after(lambda: bool(has_begun)))
    run.start_worker(1, crash_after(3))
    run.wait_for_log("worker 1 is lost")
    run.start_worker(2, join_late)
    run.wait()
    assert has_begun == [True]
    assert run.host.state.leases.used == 40
    assert dialled == set(run.rendezvous.servers)


@pytest.mark.parametrize("firewall", ["refuses", "drops"])
def test_peers_that_cannot_reach_each_other_say_so_and_go_through_the_host(
    firewall: str, start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both name a port that does not listen, or one whose queue is full, so that the kernel drops what arrives."""
    monkeypatch.setattr("offbeat.peers.worker.CONNECT_TIMEOUT", 0.2)
    with socket.socket() as wall, socket.socket() as filler:
        wall.bind(("127.0.0.1", 0))
        if firewall == "drops":
            wall.listen(0)
            filler.connect(wall.getsockname())
        address = f"127.0.0.1:{wall.getsockname()[1]}"
        monkeypatch.setattr("offbeat.peers.coordinator._checked_address", lambda text: address)
        method = ob.methods.LocalSGD(period=2)
        run = start_run(method, 2, None)
        for worker in range(2):
            run.start_worker(worker, take_gradients(8, done=True))
        x, _ = run.wait()
    expected = ob.simulate(method, PROBLEM, ob.Cluster(2), gradients=16, seed=1)
    torch.testing.assert_close(x, expected.x, rtol=0, atol=1e-9)
    why = "Connection refused" if firewall == "refuses" else "no answer within 0.2 s"
    pattern = rf"worker \d cannot reach worker \d, so they go through the host: cannot connect to {address} \({why}\)"
    assert sum(bool(re.match(pattern, line)) for line in run.log_lines) >= 2, "in the logs of the host and of the peer"


def test_a_relayed_connection_that_breaks_is_made_again(start_run: Callable[..., Run]) -> None:
    method = ob.methods.LocalSGD(period=2)
    run = start_run(method, 2, None, relay=True)

    def act(driver: Any) -> None:
        take_steps(driver, 4)
        with run.host.network.locked():
            for end in list(run.host.network.relay.splices.values()):
                end.release()
        take_gradients(4, done=True)(driver)

    run.start_worker(0, act)
    run.start_worker(1, take_gradients(8, done=True))
    x, _ = run.wait()
    expected = ob.simulate(method, PROBLEM, ob.Cluster(2), gradients=16, seed=1)
    torch.testing.assert_close(x, expected.x, rtol=0, atol=1e-9)


def test_a_relayed_transfer_goes_on_where_it_broke(
    start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("offbeat.runtime.net.lanes.RESUME_TIMEOUT", 100.0)
    problem, method = ob.tasks.Quadratic(d=200_000, dtype="float64"), ob.methods.LocalSGD(period=2)
    monkeypatch.setattr("tests.support.peer_runs.PROBLEM", problem)
    run = start_run(method, 2, 4, relay=True, tls=True, timeout=100.0)
    pass_on, passes, breaks = network._End.pass_on, Counter[Any](), list[Any]()
    run.rendezvous = replace(run.rendezvous, timeout=100.0)

    def break_once(end: Any) -> None:
        """In the first average, of which three passes move at most half."""
        with suppress(BlockingIOError):
            passes[end] += len(end.sock.recv(4096, socket.MSG_PEEK)) == 4096
        if passes[end] > 3 and not breaks:
            breaks.append(end)
            raise ConnectionResetError
        pass_on(end)

    def connect_first(router: Any, effect: Any, connect: Any = Router._connect) -> None:
        """Only one peer dials. A second connection could bring the mean before the broken one is mended."""
        if router.protocol.worker == 0:
            connect(router, effect)

    monkeypatch.setattr(network._End, "pass_on", break_once)
    monkeypatch.setattr(Router, "_connect", connect_first)
    for worker in range(2):
        run.start_worker(worker, lambda driver: train(driver, problem))
    _, trace = run.wait()
    assert len(trace) == 4
    assert sum(line.endswith("the transfer goes on where it broke") for line in run.log_lines) == 2


def test_a_host_that_is_asked_to_stop_still_relays_but_admits_nobody(start_run: Callable[..., Run]) -> None:
    """The first peer to leave hands its state to the other one, with which it has no connection yet."""
    run, drivers = start_run(ob.methods.GoSGD(), 2, None, relay=True), list[Any]()
    for worker in range(2):
        run.start_worker(worker, drivers.append)
    wait_until(lambda: len(drivers) == 2, "both peers")
    run.host.stop(grace=100.0)
    run.rendezvous = replace(run.rendezvous, patience=1.0)
    with pytest.raises(LinkLost, match="gave up"):
        run.enter(2)
    for driver in drivers:
        driver.leave(False)
    _, trace = run.wait()
    assert [incident.what for incident in trace.incidents] == ["joined", "joined", "left", "left"]
    assert run.host.state.calls._number == 1


def test_a_process_without_the_token_or_a_place_in_the_run_is_not_relayed(
    start_run: Callable[..., Run], make_endpoint: Callable[..., Endpoint]
) -> None:
    run = start_run(ob.methods.DPSGD(), 1, None, relay=True)
    driver = run.enter(0)
    stranger, outsider = make_endpoint(token="another token"), make_endpoint(token=run.rendezvous.token)
    for endpoint in stranger, outsider:
        endpoint.network.dial(run.rendezvous.servers[0], "the host", endpoint)
    serve_until(stranger, outsider, condition=lambda: stranger.closed and outsider.links)
    assert "refuses the token" in stranger.closed[0].reason
    outsider.links[0].send(f.AskRelay(0, "a guess", 0, 0))
    serve_until(outsider, condition=lambda: outsider.closed)
    assert "only peers are relayed" in outsider.frames[-1][0].reason
    assert not run.host.network.relay.splices
    take_gradients(2, done=True)(driver)
    run.wait()


@linux_only
@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_peers_of_one_machine_use_local_sockets_unless_the_transport_is_tcp(
    transport: str, start_run: Callable[..., Run]
) -> None:
    run, is_local = start_run(ob.methods.AllReduce(), 2, None, transport=transport), set()

    def act(driver: Any) -> None:
        take_steps(driver, 2)
        with driver.network.lock:
            is_local.update(link.is_local for link in driver.protocol.delivery.identities)
        take_gradients(2, done=True)(driver)

    for worker in range(2):
        run.start_worker(worker, act)
    run.wait()
    assert is_local == {transport == "auto"}
