"""The selector of each system follows changes during a wait. That of Windows is tested on all systems."""

import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from selectors import EVENT_READ, EVENT_WRITE, BaseSelector
from types import SimpleNamespace

import pytest

from offbeat.runtime.net import sockets
from offbeat.runtime.net.reactor import Bell, Idle, SocketIdle, SocketSelector, make_selector

pytestmark = pytest.mark.portable

FOREVER = 1000.0
Waiting = tuple[BaseSelector, Idle, Bell]


@pytest.fixture(params=["this system", "select"])
def waiting(request: pytest.FixtureRequest) -> Iterator[Waiting]:
    """A selector, its `Idle`, and a bell that it does not watch yet."""
    selector, idle = make_selector() if request.param == "this system" else (s := SocketSelector(), SocketIdle(s))
    bell = Bell()
    yield selector, idle, bell
    for each in bell, selector, idle:
        each.close()


def until_ready(selector: BaseSelector) -> list[tuple[object, int]]:
    """Python's `modify` tells the system before it notes the new events. A wait that ends in between returns the socket
    without events, and the next one has them."""
    while not (ready := [(key.data, events) for key, events in selector.select(FOREVER) if events]):
        pass
    return ready


def test_a_socket_that_is_added_during_a_wait_ends_it(waiting: Waiting) -> None:
    selector, _, bell = waiting
    with ThreadPoolExecutor(1) as pool:
        ready = pool.submit(until_ready, selector)
        time.sleep(0.05)
        selector.register(bell.sock, EVENT_READ, "bell")
        time.sleep(0.05)
        assert not ready.done()
        selector.modify(bell.sock, EVENT_READ | EVENT_WRITE, "bell")
        assert ready.result(120) == [("bell", EVENT_WRITE)]


def test_sockets_may_be_closed_during_a_wait(waiting: Waiting) -> None:
    selector, _, bell = waiting
    selector.register(bell.sock, EVENT_READ, "bell")
    with ThreadPoolExecutor(1) as pool:
        ready = pool.submit(until_ready, selector)
        for _ in range(300):
            with socket.socket(type=socket.SOCK_DGRAM) as sock:
                selector.register(sock, EVENT_READ, "other")
                selector.unregister(sock)
        bell.ring()
        assert ready.result(120) == [("bell", EVENT_READ)]


def test_events_wake_the_background_thread_only_while_it_is_armed(waiting: Waiting) -> None:
    selector, idle, bell = waiting
    selector.register(bell.sock, EVENT_READ)
    bell.ring()
    with ThreadPoolExecutor(1) as pool:
        woken = pool.submit(lambda: [idle.wait(FOREVER) for _ in range(3)])
        time.sleep(0.05)
        assert not woken.done()
        idle.arm(True)
        woken.result(120)


def test_a_bell_that_is_dropped_closes_its_sockets() -> None:
    sock = Bell().sock
    assert sock.fileno() == -1


@pytest.mark.parametrize("sizes", [(3,), (3, 5, 7), (16, sockets.MAX_JOINED), (2 * sockets.MAX_JOINED, 9)])
def test_pieces_are_sent_in_order_without_sendmsg_and_few_bytes_are_copied(sizes: tuple[int, ...]) -> None:
    pieces, sent = [memoryview(bytes([k]) * size) for k, size in enumerate(sizes)], []
    count = sockets.send_pieces(SimpleNamespace(send=lambda data: sent.append(data) or len(data)), pieces)
    assert count >= min(sum(sizes), sockets.MAX_JOINED)
    assert bytes(sent[0]) == b"".join(pieces)[:count]
    assert sent[0] is pieces[0] or count <= sockets.MAX_JOINED
