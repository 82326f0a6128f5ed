"""Nothing that happens on a connection before its proof ends more than that connection, or fills the log."""

import errno
import os
import random
import socket
import ssl
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat._base.security import require_secret, tls_context
from offbeat.runtime.net import connection, network, sockets
from offbeat.runtime.net.network import MAX_LINES, MAX_STRANGERS
from offbeat.runtime.protocol.wire.framing import GREETING, NONCE, Handshake
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.cases import matrix_except
from tests.support.endpoints import TOKEN, Endpoint, serve_until
from tests.support.peer_runs import PROBLEM, Run, start_run, take_gradients, take_steps
from tests.support.runs import wait_until

__all__ = ["start_run"]
MakeEndpoint = Callable[..., Endpoint]
each_scheme = pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
HTTP = b"GET /.env HTTP/1.1\r\nHost: example.org\r\nUser-Agent: a scanner\r\nAccept: */*\r\n\r\n"
ATTEMPT = GREETING + bytes(NONCE) + Handshake("a guess", bytes(NONCE), True, "").receive(GREETING + bytes(NONCE))
"""All bytes that a dialling end sends in a handshake."""


def reset(sock: socket.socket) -> None:
    """Close a connection as port scans and health checks do."""
    with sock, suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@contextmanager
def knocking(port: int) -> Iterator[socket.socket]:
    """A connection to a port of this test, which the other end may close at any time. In the end it is reset."""
    sock = socket.create_connection(("127.0.0.1", port), timeout=60)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        with suppress(ConnectionError):
            yield sock
    finally:
        reset(sock)


def break_off(port: int, tls: bool, count: int) -> bool:
    """Send the first ``count`` bytes of a handshake with a wrong token, and reset the connection. With ``tls`` they
    include the key exchange. Returns whether there were more to send."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, data = tls_context(False).wrap_bio(incoming, outgoing), ATTEMPT
    with knocking(port) as sock:
        while tls:
            try:
                client.do_handshake()
                client.write(ATTEMPT)
                data = outgoing.read()
                break
            except ssl.SSLWantReadError:
                if len(data := outgoing.read()) >= count:
                    break
                sock.sendall(data)
                count -= len(data)
                incoming.write(answer := sock.recv(4096))
                assert answer
        sock.sendall(data[:count])
    return count <= len(data)


def pester(port: int, tls: bool, stack: ExitStack) -> None:
    """Do all that strangers do. Hundreds of silent connections stay open until the ``stack`` is closed."""
    count = 0
    while break_off(port, tls, count):
        count += 1
    assert count > len(ATTEMPT)
    rng = random.Random(0)
    for data in [HTTP, ATTEMPT] * 10 + [rng.randbytes(rng.randrange(120, 3000)) for _ in range(20)]:
        with knocking(port) as sock:
            sock.sendall(data)
            with suppress(OSError):  # the other end may have reset it already
                sock.shutdown(socket.SHUT_WR)
            while sock.recv(4096):
                pass
    silent = [stack.enter_context(knocking(port)) for _ in range(MAX_STRANGERS + 72)]
    assert silent[0].recv(1) == b""


PLACES = [f"{target}{scheme}" for target in ("server", "relay", "peer") for scheme in ("", " with tls")]


@pytest.mark.parametrize("place", matrix_except(PLACES, "server with tls", "relay", "peer"))
def test_a_run_has_the_same_result_among_strangers(place: str, start_run: Callable[..., Run]) -> None:
    """They come in the middle of the run. The relay has to make its first connection while they are there."""
    target, tls = place.split()[0], place.endswith("tls")
    method = ob.methods.ASGD() if target == "server" else ob.methods.LocalSGD(period=4)
    workers, drivers = 1 if target == "server" else 2, list[Any]()
    run = start_run(method, workers, None, tls=tls, relay=target == "relay", timeout=60.0)
    for worker in range(workers):
        run.start_worker(worker, lambda driver: (take_steps(driver, 2), drivers.append(driver)))
    wait_until(lambda: len(drivers) == workers, "the first steps")
    before, listener = len(run.log_lines), drivers[0].listener if target == "peer" else run.host.listener
    listener.reactor.urgent = True  # else each stranger would wait until an idle peer next looks for events
    with ExitStack() as stack:
        pester(listener.port, tls, stack)
        assert len(run.log_lines) - before == MAX_LINES
        for driver in drivers:
            run.start_thread(take_gradients(6, done=True), driver)
        x, trace = run.wait()
    expected = ob.simulate(method, PROBLEM, ob.Cluster(workers), gradients=8 * workers, seed=1)
    torch.testing.assert_close(x, expected.x, rtol=0, atol=1e-9)
    assert sorted(incident.what for incident in trace.incidents) == ["joined"] * workers + ["left"] * workers


@pytest.fixture
def as_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    """There, a socket whose connection has ended refuses its options (``sosetoptlock`` of xnu)."""
    if sys.platform != "linux":
        return
    real, ended = socket.socket.setsockopt, 7

    def setsockopt(sock: socket.socket, level: int, *option: Any) -> None:
        if level == socket.IPPROTO_TCP and sock.getsockopt(level, socket.TCP_INFO, 1)[0] == ended:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        real(sock, level, *option)

    monkeypatch.setattr(socket.socket, "setsockopt", setsockopt)


@each_scheme
@pytest.mark.usefixtures("as_on_macos")
@pytest.mark.parametrize("accepted", [False, True], ids=["while it waits", "once it is accepted"])
def test_a_connection_that_is_reset_leaves_no_trace(tls: bool, accepted: bool, make_endpoint: MakeEndpoint) -> None:
    host, good, warnings = make_endpoint(), make_endpoint(), list[str]()
    host.network.encrypted = tls
    listener = host.network.listen("127.0.0.1", 0, host, warnings.append)
    with knocking(listener.port):
        serve_until(host, condition=lambda: listener.strangers.links or not accepted)
    good.network.dial(f"{'tls://' * tls}127.0.0.1:{listener.port}", "the host", good)
    serve_until(host, good, condition=lambda: host.links and good.links and not listener.strangers.links)
    assert (len(host.events), warnings) == (1, [])


@each_scheme
@pytest.mark.usefixtures("as_on_macos")
@pytest.mark.parametrize("how", ["refuses", "resets at once", "resets later", "closes"])
def test_a_worker_may_dial_again_if_its_connection_merely_ends(
    tls: bool, how: str, make_endpoint: MakeEndpoint
) -> None:
    """A host that restarts or has too many strangers does this. With an ``error`` the worker would give up."""
    worker = make_endpoint()
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        if how != "refuses":
            listening.listen()
        worker.network.dial(f"{'tls://' * tls}127.0.0.1:{listening.getsockname()[1]}", "the host", worker)
        if how != "refuses":
            with listening.accept()[0] as sock:
                if how != "resets at once":
                    worker.network.poll(60.0)
                    assert sock.recv(4096)
                if how != "closes":
                    reset(sock)
        serve_until(worker, condition=lambda: worker.closed)
    assert worker.closed[0].error is None


def test_later_complaints_are_counted_over_ever_longer_times(
    make_endpoint: MakeEndpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, lines, timers = make_endpoint(), list[str](), list[tuple[float, Callable[[], None]]]()
    monkeypatch.setattr(host.network, "call_later", lambda *timer: timers.append(timer))
    complaints = network.Strangers(host.network, lines.append)
    for count in MAX_LINES + 1000, 7:
        for k in range(count):
            complaints.complain(f"number {k}")
        timers[-1][1]()
    assert [seconds for seconds, _ in timers] == [60, 120]
    assert lines[MAX_LINES - 1 :] == [
        "number 4",
        "1,000 more connections have failed before proving the token in 60 s; the last one: number 1004",
        "7 more connections have failed before proving the token in 120 s; the last one: number 6",
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has several loopback addresses by default")
def test_a_machine_that_opens_many_connections_displaces_only_its_own(
    make_endpoint: MakeEndpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "MAX_STRANGERS", 4)
    monkeypatch.setattr(connection, "PROOF_TIMEOUT", 100.0)
    host, distant = make_endpoint(), make_endpoint()
    listener = host.network.listen("127.0.0.1", 0, host)
    distant.network.dial(f"127.0.0.1:{listener.port}", "the host", distant)
    serve_until(host, condition=lambda: listener.strangers.links)
    with ExitStack() as stack:
        for _ in range(20):
            stack.enter_context(socket.create_connection(("127.0.0.1", listener.port), 60, ("127.0.0.2", 0)))
            host.network.poll(60.0)
        serve_until(host, distant, condition=lambda: distant.events)
    assert distant.links


def test_a_flood_of_connections_does_not_keep_the_others_waiting(make_endpoint: MakeEndpoint) -> None:
    host = make_endpoint()
    listener = host.network.listen("127.0.0.1", 0, host)
    with ExitStack() as stack:
        for _ in range(50):
            stack.enter_context(knocking(listener.port))
        host.network.poll(60.0)
        assert 0 < len(listener.strangers.links) < 50


def test_macos_probes_an_idle_connection_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """It has another name for the option."""
    option = getattr(socket, "TCP_KEEPIDLE", None) or socket.TCP_KEEPALIVE
    monkeypatch.delattr(socket, "TCP_KEEPIDLE", raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", option, raising=False)
    with socket.socket() as sock:
        sockets.prepare(sock, 30.0)
        assert sock.getsockopt(socket.IPPROTO_TCP, option) == 15


PASTED = [f" {TOKEN} ", f"{TOKEN}\r", f"{TOKEN}\r\n", f"\ufeff{TOKEN}\n", f"\t{TOKEN}\xa0"]


@pytest.mark.parametrize(("ours", "theirs"), [*((TOKEN, p) for p in PASTED), (PASTED[1], TOKEN), ("\udcff", "\udcff ")])
def test_a_token_may_be_pasted_with_spaces_and_line_ends(ours: str, theirs: str, make_endpoint: MakeEndpoint) -> None:
    host, worker = make_endpoint(token=ours), make_endpoint(token=theirs)
    worker.network.dial(f"127.0.0.1:{host.network.listen('127.0.0.1', 0, host).port}", "the host", worker)
    serve_until(host, worker, condition=lambda: worker.events)
    assert worker.links


def test_variables_may_come_from_a_file_with_windows_line_ends() -> None:
    job = {
        "RANK": "1",
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "29500",
        "TORCHELASTIC_RUN_ID": "a",
    }
    for variables, others in ({"OFFBEAT_SERVER": "tls://host:1", "OFFBEAT_WORKER": "2"}, {}), ({}, job):
        variables["OFFBEAT_TOKEN"] = TOKEN
        pasted = {name: f"{text}\r" for name, text in variables.items()}
        assert Rendezvous.read(pasted | others) == Rendezvous.read(variables | others)


def test_spaces_do_not_make_a_token_long_enough() -> None:
    require_secret("0.0.0.0", TOKEN)
    with pytest.raises(ValueError, match="16 bytes"):
        require_secret("0.0.0.0", "short".ljust(40))
