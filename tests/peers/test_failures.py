"""Errors inside a peer: its script gets the exception at once, and the other peers continue."""

import threading
from collections.abc import Callable
from typing import Any

import pytest
from torch import Tensor

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Received
from offbeat.runtime.worker.driver import Driver
from offbeat.runtime.worker.host_link import HostLink
from tests.support.peer_runs import Run, start_run, take_gradients, take_steps
from tests.support.peer_world import NOTHING, World
from tests.support.runs import wait_until

__all__ = ["start_run"]  # a fixture


def test_an_unexpected_frame_of_the_coordinator_ends_the_incarnation() -> None:
    """The frame may be damaged, so the worker joins again."""
    world = World(ob.methods.DPSGD(), 1)
    peer = world.start(0)
    world.run_until(lambda: peer.incarnation_steps)
    peer.host.incoming.appendleft(Received(peer.host, f.Push(0, 1), NOTHING))
    world.run_until(lambda: peer.incarnations == 2 and peer.incarnation_steps)


def test_a_method_whose_init_fails_ends_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new incarnation would fail too."""
    world, init = World(ob.methods.DPSGD(), 1), ob.methods.DPSGD.init

    def fail_at_worker(method: Any, x: Tensor) -> Any:
        if world.coordinator.running:
            raise MemoryError("no room for the state")
        return init(method, x)

    peer = world.start(0)
    monkeypatch.setattr(ob.methods.DPSGD, "init", fail_at_worker)
    with pytest.raises(MemoryError) as raised:
        world.run_until(lambda: peer.incarnation_steps)
    assert raised.value.__notes__ == ["raised in worker 0, which cannot continue"]
    assert peer.incarnations == 1


@pytest.mark.parametrize(("cls", "handler"), [(ob.methods.ADPSGD, "meet"), (ob.methods.GoSGD, "inherit")])
def test_a_handler_that_raises_ends_only_its_own_worker(
    cls: type[ob.Method], handler: str, start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer that sent the message continues without an answer."""
    original, armed, error = getattr(cls, handler), threading.Event(), ZeroDivisionError("a mistake in a method")

    def fail_once(method: Any, *args: Any) -> Any:
        if armed.is_set():
            armed.clear()
            raise error
        return original(method, *args)

    monkeypatch.setattr(cls, handler, fail_once)
    run = start_run(cls(), 3, None)
    all_joined = threading.Barrier(3, armed.set)

    def act(driver: Driver) -> None:
        all_joined.wait(60)
        stays = driver.terms.worker != 2
        while stays and not run.errors:  # else the peer that leaves might find no heir
            take_steps(driver, 1)
        take_gradients(8, done=stays)(driver)

    for worker in range(3):
        run.start_worker(worker, act)
    wait_until(lambda: run.errors, "the error of the handler", 30)
    for thread in run.threads[1:]:
        wait_until(lambda thread=thread: not thread.is_alive(), "the end of the others", 60)
    assert run.errors == [error]


def test_an_invalid_first_frame_counts_as_a_broken_connection(
    start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker connects again."""
    admit, failures_left = HostLink.admit, [1]

    def fail_once(host: HostLink, link: Any, frame: f.Frame, length: int) -> None:
        if isinstance(frame, f.Welcome) and failures_left:
            failures_left.pop()
            raise Corrupt("bytes that are no frame")
        admit(host, link, frame, length)

    monkeypatch.setattr(HostLink, "admit", fail_once)
    run = start_run(ob.methods.DPSGD(), 1, None)
    run.start_worker(0, take_gradients(3, done=True))
    run.wait()
    assert not failures_left
