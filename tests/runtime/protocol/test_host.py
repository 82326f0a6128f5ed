"""What a host records of a worker that joins, and when it takes its run for over if more have joined than were launched."""

from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.host.modes import AutomaticMode
from offbeat.parameter_server.server import ServerMode
from offbeat.peers.coordinator import CoordinatorMode
from offbeat.runtime.protocol.accounts.minibatches import COUNTED, Lease, Opening
from offbeat.runtime.protocol.accounts.requests import LeaseRequest
from offbeat.runtime.protocol.host import FromSnapshot
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.framing import DTYPES
from offbeat.trace import Notice, Operations
from tests.support.host_harness import HostHarness

pytestmark = pytest.mark.quick

PASS = Opening(COUNTED, 0, 4, "sequence a")
LINGER = 60.0


class Invited(HostHarness):
    """The host of ``launch --invite`` with one worker, number 0. A worker's link is its number."""

    def __init__(self) -> None:
        super().__init__(ob.AddedMoves(), workers=1, has_invitation=True, linger=LINGER)

    def enter(self, worker: int) -> None:
        self.join(worker, torch.ones(4), worker=worker, named=True)
        self.expect(worker, f.Reply)

    def lease(self, worker: int, minibatches: int) -> list[Lease]:
        self.send(worker, f.AskHost(LeaseRequest(PASS, minibatches=minibatches)))
        return list(self.expect(worker, f.HostAnswer)[0].answer.leases)

    def finish(self, worker: int) -> None:
        """Let a worker use all minibatches that it can get, and end its loop."""
        while self.lease(worker, 4):
            pass
        used = self.state.leases.held_by(worker)
        self.state.sessions[worker].moments.append((self.now, 1))  # as a message would
        self.send(worker, f.Progress(used=used))
        self.send(worker, f.Leaving(True))
        assert worker in self.state.lifecycle.finished

    def snapshot(self) -> dict[str, Any]:
        return {**self.state.metadata(), **self.state.mode.model.lazy_state_dict()()}


def with_guest() -> Invited:
    """A run in which worker 0 and the guest's worker 1 hold a minibatch each."""
    host = Invited()
    for worker in (0, 1):
        host.enter(worker)
        assert len(host.lease(worker, 1)) == 1
    return host


def restarted(snapshot: dict[str, Any]) -> Invited:
    host = Invited()
    host.state.restore(FromSnapshot(snapshot, "a folder"))
    return host


@pytest.mark.parametrize(("first", "last"), [(1, 0), (0, 1)])
def test_a_restarted_host_waits_for_the_worker_that_had_not_ended_its_loop(first: int, last: int) -> None:
    host = with_guest()
    host.finish(first)
    host = restarted(host.snapshot())
    host.advance(LINGER / 2)
    assert not host.state.over
    host.enter(last)
    host.finish(last)
    assert host.state.over
    assert not host.state.records.checks.shortfalls()


@pytest.mark.parametrize(("first", "last"), [(1, 0), (0, 1)])
def test_a_restarted_host_waits_for_all_workers_although_the_first_one_does_the_rest(first: int, last: int) -> None:
    host = restarted(with_guest().snapshot())
    host.enter(first)
    host.finish(first)
    assert host.state.leases.is_exhausted
    assert not host.state.over
    host.enter(last)
    host.finish(last)
    assert host.state.over


def test_a_restarted_host_waits_for_a_launched_worker_that_its_snapshot_lacks() -> None:
    host = Invited()
    host.state.lifecycle.begin()  # as when worker 0 is late
    host.enter(1)
    host.lease(1, 1)
    host = restarted(host.snapshot())
    host.enter(1)
    host.finish(1)
    assert not host.state.over


@pytest.mark.parametrize(("first", "last"), [(1, 0), (0, 1)])
def test_a_host_waits_for_a_lost_worker_whose_minibatches_are_left(first: int, last: int) -> None:
    host = with_guest()
    host.finish(first)
    host.disconnect(last)
    assert not host.state.over
    host.enter(last)
    host.finish(last)
    assert host.state.over


def test_a_host_does_not_wait_for_a_lost_worker_whose_minibatches_are_used() -> None:
    host = with_guest()
    host.disconnect(1)
    host.finish(0)
    assert host.state.over


def test_a_worker_that_stays_away_ends_the_run_after_a_while() -> None:
    host = with_guest()
    host.finish(1)
    host = restarted(host.snapshot())
    host.advance(LINGER + 1)
    assert host.state.over
    assert "never used: 1" in host.state.records.checks.shortfalls()[0].text


@pytest.mark.parametrize(("has_invitation", "told"), [(False, [0]), (True, [0, 1])])
def test_a_warning_of_several_workers_is_announced_once_unless_they_may_be_guests(
    has_invitation: bool, told: list[int]
) -> None:
    host = HostHarness(ob.ASGD(), workers=2, has_invitation=has_invitation)
    for worker in range(2):
        host.join(worker, torch.ones(4), worker=worker, device="cpu\x1b" * 1000, warning="it has a GPU")
    notices = [entry.text for entry in host.trace if isinstance(entry, Notice)]
    assert notices == [f"worker {worker}: it has a GPU" for worker in told]
    assert all(text.isprintable() and 0 < len(text) < 1000 for text in host.state.records.devices.values())


@pytest.mark.parametrize("named", [ob.Automatic(), ob.AddedMoves()], ids=lambda method: method.name)
def test_a_clocked_method_that_the_first_worker_names_gets_its_mode_on_the_same_connections(
    named: ob.Method,
) -> None:
    host = HostHarness(None, workers=2)
    host.connect("early")
    assert host.join("first", torch.ones(4), method=repr(named)).first
    host.expect("first", f.Reply)
    assert type(host.state.mode) is AutomaticMode
    host.send("early", f.Hello("early", 4, DTYPES.index(torch.float32)))
    host.expect("early", f.Welcome)
    assert host.incidents == [(0, "joined"), (1, "joined")]


def test_a_method_without_a_server_that_the_first_worker_names_stays_while_it_connects_again_as_a_peer() -> None:
    host, method = HostHarness(None, workers=2), ob.methods.DPSGD()
    for link in "early", "first":
        host.connect(link)
    host.send("first", f.Hello("first", 4, DTYPES.index(torch.float32), default=repr(method)))
    assert (host.refusal("first").code, host.refusal("first").reason) == ("kind", repr(method))
    assert host.join("peer", torch.ones(4), address="10.0.0.1:1").method == repr(method)
    assert type(host.state.mode) is CoordinatorMode
    host.send("early", f.Hello("early", 4, DTYPES.index(torch.float32), address="10.0.0.2:1"))
    host.expect("early", f.Welcome)
    assert host.incidents == [(0, "joined"), (1, "joined")]


def test_the_method_is_open_again_if_the_worker_that_named_a_clocked_one_sends_no_model() -> None:
    host = HostHarness(None)
    for link, method in ("lost", ob.AddedMoves()), ("next", ob.methods.ASGD()):
        host.connect(link)
        host.send(link, f.Hello(link, 4, DTYPES.index(torch.float32), method=repr(method)))
    assert type(host.state.mode) is AutomaticMode
    host.disconnect("lost")
    welcome, _ = host.expect("next", f.Welcome)
    assert (welcome.first, welcome.method, type(host.state.mode)) == (True, repr(ob.methods.ASGD()), ServerMode)


@pytest.mark.parametrize(("transport", "is_near"), [("auto", True), ("tcp", False)])
def test_a_worker_of_the_hosts_machine_is_planned_as_near_unless_its_messages_go_through_tcp(
    transport: str, is_near: bool
) -> None:
    host = HostHarness(ob.AddedMoves(), transport=transport)
    host.join("it", torch.ones(4), is_local=True)
    assert any(isinstance(entry, Operations) and ["near"] in entry.operations for entry in host.trace) == is_near
