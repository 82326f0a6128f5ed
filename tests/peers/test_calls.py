"""`Calls`: whom a coordinator relays to whom, with frames made by hand."""

from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.fields import Endpoint
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Splice, Unsplice
from tests.support.host_harness import HostHarness

pytestmark = pytest.mark.quick

X = torch.zeros(2)


@pytest.fixture
def host() -> HostHarness:
    """Peers 0 to 2 have entered, and peer 3 has only joined. Their processes and links are "p0" and so on."""
    host = HostHarness(ob.methods.DPSGD(), workers=3, timeout=5.0)
    for worker in range(4):
        host.join(f"p{worker}", X, address=f"10.0.0.{worker}:1")
        if worker < 3:
            host.send(f"p{worker}", f.Enter(0))
    return host


def request(host: HostHarness, link: str, frame: f.Frame) -> None:
    host.connect(link)
    host.send(link, frame)


def ask(host: HostHarness, link: str = "caller", failure: str = "") -> None:
    """Peer 0 calls peer 1."""
    request(host, link, f.AskRelay(0, "p0", 1, host.state.sessions[1].incarnation, failure))


def calls(host: HostHarness, link: Any = None) -> list[f.Call]:
    sent = [host.sent[link]] if link else host.sent.values()
    return [frame for frames in sent for frame, _ in frames if isinstance(frame, f.Call)]


def test_a_call_that_is_taken_is_spliced_until_one_of_its_peers_leaves(host: HostHarness) -> None:
    ask(host, failure="cannot connect to 10.0.0.1:1")
    (call,) = calls(host, "p1")
    request(host, "callee", f.TakeCall(1, "p1", call.caller, call.number))
    host.advance(2.0)
    assert [[frame for frame, _ in host.sent[link]] for link in ("caller", "callee")] == [[f.Relayed()]] * 2
    assert "worker 0 cannot reach worker 1, so they go through the host: cannot connect to 10.0.0.1:1" in host.log[-1]
    host.disconnect("p2")
    host.disconnect("p1")
    assert host.splices == [Splice(("caller", "callee"), (0, 1)), Unsplice(1)]


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (f.AskRelay(7, "p0", 1, 2), "is not peer 7 of this run"),
        (f.AskRelay(0, "p2", 1, 2), "is not peer 0 of this run"),
        (f.AskRelay(3, "p3", 1, 2), "is not peer 3 of this run"),
        (f.AskRelay(0, "p0", 7, 2), "worker 7 is no other peer"),
        (f.AskRelay(0, "p0", 1, 9), "worker 1 is no other peer"),
        (f.AskRelay(0, "p0", 0, 1), "worker 0 is no other peer"),
        (f.AskRelay(0, "p0", 3, 4), "worker 3 is no other peer"),
        (f.TakeCall(1, "p2", 0, 1), "is not peer 1 of this run"),
        (f.TakeCall(2, "p2", 0, 1), "no call of worker 0 waits"),
        (f.TakeCall(1, "p1", 0, 2), "no call of worker 0 waits"),
        (f.Relayed(), "sends Relayed"),
    ],
    ids=repr,
)
def test_only_peers_are_relayed_and_only_to_peers(host: HostHarness, frame: f.Frame, reason: str) -> None:
    """The call that waits meanwhile is not disturbed."""
    ask(host)
    request(host, "other", frame)
    assert reason in host.refusal("other").reason
    assert (calls(host), host.splices) == ([f.Call(0, 1)], [])
    request(host, "callee", f.TakeCall(1, "p1", 0, 1))
    assert host.splices == [Splice(("caller", "callee"), (0, 1))]


def test_a_server_relays_nobody() -> None:
    host = HostHarness(ob.methods.ASGD())
    host.join("p0", X)
    host.join("p1", X)
    ask(host)
    assert "only peers are relayed" in host.refusal("caller").reason


def test_a_call_is_repeated_and_then_given_up(host: HostHarness) -> None:
    ask(host)
    for _ in range(6):
        for worker in range(4):
            host.send(f"p{worker}", f.Heartbeat())
        host.advance(1.0)
    assert calls(host, "p1") == [f.Call(0, 1)] * 5
    assert host.refusal("caller").reason == "worker 1 has not taken the call of worker 0 within 5 s"
    assert host.refusal("caller").reason in host.log


@pytest.mark.parametrize("link", ["p0", "p1", "caller"])
def test_a_call_ends_with_any_of_its_connections(host: HostHarness, link: str) -> None:
    ask(host)
    host.disconnect(link)
    assert "caller" not in host.open_links
    assert not host.state.calls.waiting


def test_a_second_call_replaces_the_first(host: HostHarness) -> None:
    ask(host, "first")
    ask(host, "second")
    assert "replaces" in host.refusal("first").reason
    request(host, "callee", f.TakeCall(1, "p1", 0, 2))
    assert host.splices == [Splice(("second", "callee"), (0, 1))]


def test_settings_that_need_direct_connections_are_refused() -> None:
    with pytest.raises(ValueError, match=r"transport = 'shared'.*the relay needs tcp or auto"):
        RunConfig(transport="shared", relay=True)
    host = HostHarness(ob.methods.LocalSGD(), relay=True)
    request(host, "p0", f.Hello("p0", 2, 0, address="10.0.0.1:1", endpoint=Endpoint("gloo", 1, "")))
    assert host.refusal("p0").reason.startswith("OFFBEAT_BACKEND = 'gloo': it needs connections between peers")
