"""Connections and the loop that serves them, with real sockets and mostly in one thread."""

import errno
import math
import os
import selectors
import socket
import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from offbeat._base.formats import Corrupt
from offbeat.runtime.net import connection, network, outbox, reactor, sockets
from offbeat.runtime.net.network import MAX_STRANGERS, any_host, listen
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import DeadlinePassed, Event, Opened, PartReceived
from offbeat.runtime.protocol.wire.framing import GREETING, PayloadPlace, checksum, encode
from tests.support.endpoints import (
    TOKEN,
    Endpoint,
    connected_pair,
    each_transport,
    open_files,
    serve_until,
)
from tests.support.runs import wait_until

# ---------------------------------------------------------------- connections


@each_transport
def test_frames_arrive_in_order(local: bool, make_endpoint: Callable[..., Endpoint]) -> None:
    """In both directions at once, also if payloads are larger than the sockets' buffers."""
    a, b = connected_pair(make_endpoint, local)
    payloads = [
        (torch.arange(size) % 251).to(torch.uint8) for size in (0, 1, 7, 8, 50, 51, 100_000, 9, 3_000_000, 0, 8)
    ]
    for k, payload in enumerate(payloads):
        for end in (a, b):
            end.links[0].send(f.Model(k), payload)
    serve_until(a, b, condition=lambda: all(len(end.frames) == len(payloads) for end in (a, b)))
    for end in (a, b):
        for k, (frame, payload) in enumerate(end.frames):
            assert frame == f.Model(k)
            assert torch.equal(payload, payloads[k])


@each_transport
def test_frames_that_were_sent_before_close_arrive(local: bool, make_endpoint: Callable[..., Endpoint]) -> None:
    a, b = connected_pair(make_endpoint, local)
    a.links[0].send(f.Leaving(True), torch.ones(2_000_000, dtype=torch.uint8))
    a.links[0].close()
    a.links[0].send(f.Heartbeat())
    serve_until(a, b, condition=lambda: b.closed and a.links[0].closed)
    assert [frame for frame, _ in b.frames] == [f.Leaving(True)]
    assert b.closed[0].reason == f"{b.links[0].name} has closed the connection"
    assert not a.closed, "the end that closes the connection gets a `Closed`"


def test_last_frames_arrive_although_heartbeats_cross_them(make_endpoint: Callable[..., Endpoint]) -> None:
    """If data arrived for a closed socket, the kernel would drop what it has not sent yet."""
    a, b = connected_pair(make_endpoint, False)
    a.links[0].sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
    b.links[0].sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)  # most of the payload stays at the sender
    a.links[0].send(f.Model(), torch.ones(100_000, dtype=torch.uint8))
    a.links[0].close()
    a.network.wait(lambda: not a.links[0].pending)
    b.links[0].sock.send(encode(f.Heartbeat()))
    serve_until(a, b, condition=lambda: b.closed)
    assert [frame for frame, _ in b.frames] == [f.Model()]


def test_frames_after_the_end_of_a_connection_are_not_read(make_endpoint: Callable[..., Endpoint]) -> None:
    """Their payloads could be of any size, as nothing is due any more."""
    a, b = connected_pair(make_endpoint, False)
    a.on_event = lambda event: a.links[0].close()
    b.links[0].sock.send(encode(f.Heartbeat()) + encode(f.Model(), PayloadPlace.INLINE, 1 << 46))
    serve_until(a, b, condition=lambda: b.closed and a.links[0].closed)
    assert [frame for frame, _ in a.frames] == [f.Heartbeat()]


@each_transport
def test_a_process_sends_its_last_frames_before_it_ends(local: bool, make_endpoint: Callable[..., Endpoint]) -> None:
    """It waits while a slow receiver reads them, for example the model of a leaving peer."""
    a, b = connected_pair(make_endpoint, local)
    a.links[0].send(f.Model(3), torch.ones(16_000_000, dtype=torch.uint8))
    a.links[0].close()
    end = threading.Thread(target=a.network.close)
    end.start()
    serve_until(b, condition=lambda: b.closed)
    end.join()
    assert [frame for frame, _ in b.frames] == [f.Model(3)]


def test_aborting_a_connection_is_reported_at_both_ends(make_endpoint: Callable[..., Endpoint]) -> None:
    a, b = connected_pair(make_endpoint, False)
    a.links[0].abort()
    assert "was ended" in a.closed[0].reason
    b.links[0].send(f.Heartbeat())
    serve_until(a, b, condition=lambda: b.closed)


def test_an_unexpected_payload_is_refused_before_memory_is_allocated(make_endpoint: Callable[..., Endpoint]) -> None:
    a, b = connected_pair(make_endpoint, False)
    a.max_payload = 100
    b.links[0].send(f.Model(), torch.zeros(10_000_000, dtype=torch.uint8))
    serve_until(a, b, condition=lambda: a.closed and b.closed)
    assert isinstance(a.closed[0].error, Corrupt)
    assert not a.frames
    assert not len(a.links[0]._decoder.data)


@pytest.mark.parametrize("wrong", ["the one that dials", "the one that listens"])
def test_ends_with_different_tokens_do_not_connect(wrong: str, make_endpoint: Callable[..., Endpoint]) -> None:
    a, b = (
        make_endpoint(token="other" if "listens" in wrong else TOKEN),
        make_endpoint(token="other" if "dials" in wrong else TOKEN),
    )
    warnings: list[str] = []
    listener = a.network.listen("127.0.0.1", 0, a, warnings.append)
    b.network.dial(f"127.0.0.1:{listener.port}", "the other", b, key="mine")
    serve_until(a, b, condition=lambda: warnings and b.closed)
    assert b.closed[0].key == "mine"
    assert isinstance(b.closed[0].error, PermissionError)
    assert warnings[0].endswith("does not know the token: the connection is closed")
    assert not a.events + b.links
    listener.close()


@each_transport
def test_a_process_that_ends_closes_every_socket(local: bool) -> None:
    """This includes sockets that are still connecting, that others have dialled, and that listen."""
    before = open_files()
    a, b = Endpoint(local), Endpoint(local)
    listener = a.network.listen("127.0.0.1", 0, a)
    for end in (a, b):
        end.network.dial(f"127.0.0.1:{listener.port}", "the other", end)
        serve_until(a, b, condition=lambda: a.links)
    b.network.dial(f"127.0.0.1:{listener.port}", "the other", b)
    a.network.close()
    b.network.close()
    assert open_files() == before


def test_dialling_an_unreachable_or_invalid_address_fails(make_endpoint: Callable[..., Endpoint]) -> None:
    end = make_endpoint()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    for address in (f"127.0.0.1:{port}", "nowhere.invalid:1"):
        end.network.dial(address, "the server", end, key=address)
    serve_until(end, condition=lambda: len(end.closed) == 2)
    assert {closed.key: closed.reason.partition(" (")[0] for closed in end.closed} == {
        address: f"cannot connect to {address}" for address in (f"127.0.0.1:{port}", "nowhere.invalid:1")
    }
    for address in ("127.0.0.1", ":5", "127.0.0.1:0", "127.0.0.1:65536", "host:8_0", "1.2.3.4:"):
        with pytest.raises(ValueError, match="must be HOST:PORT"):
            end.network.dial(address, "the server", end)


@each_transport
def test_a_stopped_process_does_not_delay_others(local: bool, make_endpoint: Callable[..., Endpoint]) -> None:
    """One process has sent half a frame, and another one reads nothing. The host serves a third one as usual."""
    host, half, deaf, good = (make_endpoint(local) for _ in range(4))
    listener = host.network.listen("127.0.0.1", 0, host)
    for end in (half, deaf, good):
        end.network.dial(f"127.0.0.1:{listener.port}", "the host", end)
        serve_until(host, end, condition=lambda end=end: end.links)
    links = host.links
    half.links[0].sock.send(encode(f.Leaving(True))[:-3])
    large = torch.zeros(5_000_000, dtype=torch.uint8)
    for _ in range(3):
        links[1].send(f.Model(), large)
    for k in range(20):
        good.links[0].send(f.Enter(k))
        serve_until(host, good, condition=lambda k=k: (f.Enter(k), 0) in [(frame, len(p)) for frame, p in host.frames])
        links[2].send(f.Entered(k))
        serve_until(host, good, condition=lambda k=k: len(good.frames) > k)
    assert [frame for frame, _ in host.frames] == [f.Enter(k) for k in range(20)]
    assert links[1].pending
    half.links[0].sock.send(encode(f.Leaving(True))[-3:])
    serve_until(host, deaf, condition=lambda: len(deaf.frames) == 3 and len(host.frames) == 21)
    assert not links[1].pending
    listener.close()


@pytest.mark.parametrize("number", [errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ECONNRESET])
def test_a_network_error_ends_the_connection(number: int, make_endpoint: Callable[..., Endpoint]) -> None:
    """The loop itself continues after each of these errors."""
    a, b = connected_pair(make_endpoint, False)

    class BrokenSocket:
        """A socket whose network is broken."""

        def __getattr__(self, name: str) -> Any:
            return getattr(sock, name)

        def recv_into(self, space: memoryview) -> int:
            raise OSError(number, os.strerror(number))

    sock, a.links[0].sock = a.links[0].sock, BrokenSocket()
    with b.network.locked():
        b.links[0].send(f.Heartbeat())
    serve_until(a, b, condition=lambda: a.closed)
    assert a.closed[0].reason.endswith(f"is disconnected ({os.strerror(number)})")


def test_an_error_of_the_owner_is_not_blamed_on_the_other_end(make_endpoint: Callable[..., Endpoint]) -> None:
    """Such as a file that a host may not write, which raises the same class as a wrong token."""
    a, b = connected_pair(make_endpoint, False)

    def fail(event: Event) -> None:
        a.on_event = lambda event: None
        raise PermissionError("of a file")

    a.on_event = fail
    b.links[0].send(f.Heartbeat())
    serve_until(b, condition=lambda: not b.links[0].pending)
    with pytest.raises(PermissionError, match="of a file"):
        a.network.wait(lambda: bool(a.closed))


def test_a_part_of_a_frame_is_reported_before_the_rest_arrives(
    make_endpoint: Callable[..., Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a slow connection would time out."""
    monkeypatch.setattr(connection, "SIGN_INTERVAL", 0.0)
    monkeypatch.setattr(outbox, "SIGN_INTERVAL", 0.0)
    a, b = connected_pair(make_endpoint, False)
    data = encode(f.Model(), PayloadPlace.INLINE, 8, checksum(torch.zeros(8, dtype=torch.uint8)))
    with b.network.locked():
        b.links[0].sock.send(data + bytes(7))
    serve_until(a, b, condition=lambda: PartReceived(a.links[0]) in a.events)
    assert not a.frames
    b.links[0].sock.send(bytes(1))
    serve_until(a, b, condition=lambda: a.frames)


@pytest.mark.parametrize(
    ("system_has_them", "local", "is_local"),
    [(False, True, True), (network.LOCAL, False, True), (network.LOCAL, True, not network.LOCAL)],
    ids=["a system without them", "the transport tcp", "a tunnel"],
)
def test_without_local_sockets_the_loopback_address_shows_a_process_of_this_machine(
    make_endpoint: Callable[..., Endpoint],
    monkeypatch: pytest.MonkeyPatch,
    system_has_them: bool,
    local: bool,
    is_local: bool,
) -> None:
    """A host would otherwise not keep the frozen parameters of its own machine's workers."""
    monkeypatch.setattr(network, "LOCAL", system_has_them)
    host, worker = make_endpoint(), make_endpoint()
    host.network.local, worker.network.local = local, False
    listener = host.network.listen("127.0.0.1", 0, host)
    worker.network.dial(f"127.0.0.1:{listener.port}", "the host", worker)
    serve_until(host, worker, condition=lambda: host.links)
    assert [event.is_local for event in host.events if isinstance(event, Opened)] == [is_local]
    listener.close()


# ---------------------------------------------------------------- strangers


def test_silent_connections_need_no_threads_and_few_sockets(make_endpoint: Callable[..., Endpoint]) -> None:
    """They send nothing, or a part of a greeting. The oldest are closed, so that an end with the token can connect."""
    host, good = make_endpoint(), make_endpoint()
    listener = host.network.listen("127.0.0.1", 0, host)
    threads, before, strangers = set(threading.enumerate()), open_files(), list[socket.socket]()
    for k in range(2000):
        strangers.append(socket.create_connection(("127.0.0.1", listener.port), timeout=20))
        strangers[-1].send(GREETING[: k % len(GREETING)])
        host.network.poll(0.0)
        if len(strangers) > 2 * MAX_STRANGERS:
            with strangers.pop(0) as oldest:
                assert oldest.recv(100) == b"", "the oldest connection is still open"
        if k % 500 == 0:
            good.network.dial(f"127.0.0.1:{listener.port}", "the host", good)
            serve_until(host, good, condition=lambda k=k: len(good.links) > k // 500)
    assert len(listener.strangers.links) <= MAX_STRANGERS
    assert open_files() - before <= len(strangers) + MAX_STRANGERS + 2 * len(good.links)
    assert not set(threading.enumerate()) - threads  # those of earlier tests may have ended
    assert len(host.links) == len(good.links) == 4
    assert not host.closed + good.closed
    listener.close()
    for stranger in strangers:
        with stranger:
            assert stranger.recv(100) == b""


def test_a_connection_without_a_proof_times_out(
    make_endpoint: Callable[..., Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("offbeat.runtime.net.connection.PROOF_TIMEOUT", 0.05)
    host = make_endpoint()
    listener = host.network.listen("127.0.0.1", 0, host)
    with socket.create_connection(("127.0.0.1", listener.port), timeout=20) as stranger:
        serve_until(host, condition=lambda: listener.strangers.links)
        serve_until(host, condition=lambda: not listener.strangers.links)
        assert stranger.recv(100) == b""
    listener.close()


def test_a_process_without_free_descriptors_accepts_the_connection_later(
    make_endpoint: Callable[..., Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    host, good, warnings = make_endpoint(), make_endpoint(), list[str]()
    listener = host.network.listen("127.0.0.1", 0, host, warnings.append)

    class ExhaustedSocket:
        """A socket that cannot accept connections at first, because its process has no free descriptor."""

        def __init__(self, sock: socket.socket) -> None:
            self.sock = sock

        def accept(self) -> Any:
            if len(warnings) == 1:
                listener._sockets[0] = self.sock  # the next call succeeds
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

        def fileno(self) -> int:
            return self.sock.fileno()

    listener._sockets[0] = ExhaustedSocket(listener._sockets[0])  # type: ignore[call-overload]
    with host.network.locked():
        for _ in range(2):  # the loop calls it twice if both of its sockets have connections
            listener.ready(selectors.EVENT_READ)
    good.network.dial(f"127.0.0.1:{listener.port}", "the host", good)
    serve_until(host, good, condition=lambda: host.links)
    assert warnings == 2 * [f"a connection could not be accepted ({os.strerror(errno.EMFILE)})"]
    listener.close()


# ---------------------------------------------------------------- the loop


def test_wait_raises_the_error_of_an_owner(make_endpoint: Callable[..., Endpoint]) -> None:
    a, b = connected_pair(make_endpoint, False)

    def fail(event: Event) -> None:
        raise ZeroDivisionError

    a.on_event = fail
    b.links[0].send(f.Heartbeat())
    b.network.wait(lambda: True)
    with pytest.raises(ZeroDivisionError):
        a.network.wait(lambda: False, a.network.now() + 100.0)
    a.network.error, a.on_event = None, b.on_event


def test_timers_and_deadlines_expire(make_endpoint: Callable[..., Endpoint]) -> None:
    end, calls = make_endpoint(), list[int]()
    end.network.owners.append(end)
    for k in (3, 1, 2):
        end.network.call_later(0.001 * k, lambda k=k: calls.append(k))
    end.network.call_later(0.0, lambda: calls.append(0))()  # cancelled at once
    end.network.sleep(0.01)
    assert calls == [1, 2, 3]
    assert not end.events
    end.deadline = end.network.now()
    end.on_event = lambda event: setattr(end, "deadline", math.inf)
    end.network.sleep(0.0)
    end.network.sleep(0.001)
    assert [type(event) for event in end.events] == [DeadlinePassed]


@pytest.mark.parametrize("urgent", [True, False])
def test_frames_are_handled_in_the_background(urgent: bool, make_endpoint: Callable[..., Endpoint]) -> None:
    """For example while a script computes a gradient."""
    a, b = connected_pair(make_endpoint, False)
    a.network.urgent = urgent
    a.network.background()
    a.network.wait(lambda: True)
    for k in range(5):
        b.links[0].send(f.Enter(k))
        b.network.wait(lambda: True)
        wait_until(lambda k=k: len(a.frames) > k, "a frame")
        assert a.network.wait(lambda: True)


@pytest.mark.parametrize(
    ("checks", "limit", "expected"),
    [(0, 8, 0), (1, 8, 1), (3, 8, 3), (100, 8, 8), (1, 0, 0)],
    ids=["never", "once", "three times", "until a deadline", "after a deadline"],
)
def test_the_background_thread_defers_to_a_thread_that_keeps_checking_for_events(
    checks: int, limit: int, expected: int, make_endpoint: Callable[..., Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock is simulated, in units of the grace. The script waits once per unit, and checks in its first waits."""
    network, clock = make_endpoint().network, [0.0]

    def script() -> None:
        answers = iter([False, True] if clock[0] < checks else [True])  # a wait that is over at once checks nothing
        network.wait(lambda: next(answers), spin=True)

    def sleep(seconds: float) -> None:
        clock[0] += seconds
        script()

    monkeypatch.setattr(reactor, "GRACE", 1.0)
    monkeypatch.setattr(reactor, "time", SimpleNamespace(perf_counter=lambda: clock[0], sleep=sleep))
    script()
    network._defer(limit)
    monkeypatch.undo()
    assert clock == [expected]


def test_wait_does_not_sleep_if_the_background_thread_handles_the_awaited_frame(
    make_endpoint: Callable[..., Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The frame is handled between the check of the condition and the sleep, which no later event would end."""
    a, b = connected_pair(make_endpoint, False)
    arrived, checked, handled, slept = threading.Event(), threading.Event(), threading.Event(), list[bool]()
    original_select = a.network.selector.select

    def select(timeout: float | None = None) -> Any:
        if threading.current_thread() is threading.main_thread():
            checked.set()
            assert handled.wait(60)
            ready = original_select(10.0)
            slept.append(not ready)
            return ready
        ready = original_select(timeout)
        if ready:
            arrived.set()
            assert checked.wait(60)
        return ready

    monkeypatch.setattr(a.network.selector, "select", select)
    a.on_event = lambda event: handled.set()
    a.network.background()
    b.links[0].send(f.Heartbeat())
    b.network.wait(lambda: True)
    assert arrived.wait(60)
    a.network.wait(lambda: bool(a.frames))
    assert slept == [False]


def test_wait_can_be_woken_by_another_thread(make_endpoint: Callable[..., Endpoint]) -> None:
    end, done = make_endpoint(), threading.Event()

    def wake() -> None:
        done.set()
        end.network.wake()

    thread = threading.Thread(target=end.network.wait, args=(done.is_set,))
    thread.start()
    wake()
    thread.join(60)
    assert not thread.is_alive()


# ---------------------------------------------------------------- addresses, long time-outs and pauses


def resolve_as(monkeypatch: pytest.MonkeyPatch, *hosts: str) -> None:
    """Let every name have these addresses."""
    resolve = socket.getaddrinfo

    def addresses(name: str, port: int, **more: Any) -> list[Any]:
        return [entry for host in hosts for entry in resolve(host, port, **more)]

    monkeypatch.setattr(socket, "getaddrinfo", addresses)


@each_transport
def test_the_addresses_of_a_name_are_dialled_in_turn(
    local: bool, make_endpoint: Callable[..., Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = make_endpoint(local), make_endpoint(local)
    listener = a.network.listen("127.0.0.1", 0, a)
    resolve_as(monkeypatch, "::1", "127.0.0.1")
    b.network.dial(f"localhost:{listener.port}", "the other", b)
    serve_until(a, b, condition=lambda: a.links and b.links)
    a.links[0].send(f.Heartbeat())
    serve_until(a, b, condition=lambda: b.frames)
    assert (b.closed, b.links[0].is_local) == ([], local)
    listener.close()
    b.network.dial(f"localhost:{listener.port}", "the other", b, "again")
    serve_until(b, condition=lambda: b.closed)
    assert [(event.key, event.reason[:27]) for event in b.closed] == [("again", "cannot connect to localhost")]


@pytest.mark.skipif(any_host() != "::", reason="this machine has no IPv6")
@each_transport
def test_a_listener_at_the_wildcard_of_ipv6_accepts_ipv4(local: bool, make_endpoint: Callable[..., Endpoint]) -> None:
    a, b = make_endpoint(local), make_endpoint(local)
    listener = a.network.listen("::", 0, a)
    b.network.dial(f"127.0.0.1:{listener.port}", "the other", b)
    serve_until(a, b, condition=lambda: (a.links and b.links) or b.closed)
    listener.close()
    assert [link.is_local for link in b.links] == [local]


def test_a_listener_skips_addresses_that_its_machine_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_as(monkeypatch, "198.51.100.1", "127.0.0.1")
    with listen("a name") as sock:
        assert sock.getsockname()[0] == "127.0.0.1"


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="this system has no such option")
@pytest.mark.parametrize("timeout", [86_400.0, 1e9])
def test_any_time_out_fits_the_options_of_a_socket(timeout: float) -> None:
    with socket.socket() as sock:
        sockets.prepare(sock, timeout)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 32_767


@pytest.mark.parametrize(("due", "worked", "excused"), [(1, 0, True), (1, 100, False), (100, 0, False)])
def test_a_suspension_of_this_process_is_no_silence_of_others(
    due: float, worked: float, excused: bool, make_endpoint: Callable[..., Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    """100 s pass. They count if the process has worked meanwhile, or if it had nothing to do."""
    a, _ = connected_pair(make_endpoint, False)
    clock = SimpleNamespace(now=time.perf_counter(), worked=time.process_time())
    monkeypatch.setattr(
        reactor, "time", SimpleNamespace(perf_counter=lambda: clock.now, process_time=lambda: clock.worked)
    )
    a.network._timers.clear()
    a.network.poll(0.0)
    a.events.clear()
    a.deadline, clock.now, clock.worked = clock.now + due, clock.now + 100, clock.worked + worked
    a.network.owners.append(a)
    a.network.poll(0.0)
    a.network.owners.clear()
    monkeypatch.undo()
    assert [type(event) for event in a.events] == [PartReceived] * excused + [DeadlinePassed]
