"""`ServerMode` with events made by hand: no sockets, and a simulated clock."""

from collections import defaultdict
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.runtime.protocol.accounts.minibatches import Opening
from offbeat.runtime.protocol.accounts.requests import LeaseRequest
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.host import FromSnapshot
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import (
    Close,
    Closed,
    DeadlinePassed,
    Event,
    Opened,
    PartReceived,
    Received,
    Transmit,
)
from tests.support.host_harness import HostHarness, new_state

pytestmark = pytest.mark.quick

X0 = torch.ones(4)
NOTHING = torch.empty(0, dtype=torch.uint8)


class Host:
    """A server whose connections are identified by names. It keeps the frames that it sends on each."""

    def __init__(self, incarnation_base: int = 0, **config: Any) -> None:
        settings = {"workers": 2, "timeout": 10.0, "beat": 1.0, "transport": "tcp"} | config
        self.state = new_state(RunConfig(ob.methods.ASGD(0.5), **settings), 0.0, incarnation_base)
        self.now = 0.0
        self.sent: dict[str, list[f.Frame]] = defaultdict(list)
        self.closed: set[str] = set()

    def handle(self, *events: Event) -> None:
        for event in events:
            for effect in self.state.handle(event, self.now):
                if isinstance(effect, Transmit):
                    self.sent[effect.link].append(effect.frame)
                elif isinstance(effect, Close):
                    self.closed.add(effect.link)

    def receive(self, link: str, frame: f.Frame, payload: torch.Tensor = NOTHING) -> None:
        self.state.admit(link, frame, payload.numel())
        self.handle(Received(link, frame, payload))

    def hello(self, link: str) -> None:
        """Connect a process that asks to join."""
        self.handle(Opened(link))
        self.receive(link, f.Hello(link, len(X0), 0))

    def join(self, link: str) -> None:
        """Connect the first worker, which sends the initial model."""
        self.hello(link)
        self.receive(link, f.Model(), X0.view(torch.uint8))

    def wait(self, seconds: float, *alive: str) -> None:
        """Let time pass, while the workers that are ``alive`` send heartbeats."""
        until = self.now + seconds
        while self.now < until:
            self.now += 0.5
            for link in alive:
                self.receive(link, f.Heartbeat())
            self.handle(DeadlinePassed())


def test_a_queued_worker_need_not_send_heartbeats() -> None:
    """The first worker may take long to send a large model, and the others do not know the heartbeat interval yet."""
    host = Host()
    host.hello("a")
    host.hello("b")
    assert not host.sent["b"]
    host.wait(60, "a")
    assert not host.closed
    assert {type(frame) for frame in host.sent["b"]} == {f.Heartbeat}
    host.receive("a", f.Model(), X0.view(torch.uint8))
    assert [type(frame) for frame in host.sent["b"] if not isinstance(frame, f.Heartbeat)] == [f.Welcome, f.Reply]
    host.wait(9, "a")
    assert not host.closed, "the time-out begins when the worker has joined"
    host.wait(9, "a")
    assert host.closed == {"b"}


def test_a_part_of_a_frame_counts_as_a_heartbeat() -> None:
    host = Host()
    host.join("a")
    for _ in range(10):
        host.wait(8)
        host.handle(PartReceived("a"))
    assert not host.closed
    host.wait(12)
    assert host.closed == {"a"}


def test_a_host_that_was_paused_reads_frames_before_it_ends_incarnations() -> None:
    """The frames that arrived during the pause show that their senders are alive."""
    host = Host()
    host.join("a")
    host.hello("b")
    host.now = 100.0
    host.receive("a", f.Heartbeat())
    host.receive("b", f.Heartbeat())
    host.handle(DeadlinePassed())
    assert not host.closed


def test_the_next_worker_sends_the_model_if_the_first_one_disconnects() -> None:
    host = Host()
    host.hello("a")
    host.hello("b")
    host.handle(Closed("a", "it has hung up"))
    (welcome,) = host.sent["b"]
    assert isinstance(welcome, f.Welcome)
    assert welcome.first
    host.receive("b", f.Model(), X0.view(torch.uint8))
    assert host.state.running


def test_a_message_is_ignored_after_its_sender_has_timed_out() -> None:
    host = Host()
    host.join("a")
    host.wait(12)
    assert host.closed == {"a"}
    assert isinstance(host.sent["a"][-1], f.Refused)
    host.receive("a", f.Push(0, 1), X0.view(torch.uint8))
    assert torch.equal(host.state.mode.model.x(), X0)


@pytest.mark.parametrize("silent", [1.0, 4.0])
def test_a_worker_number_is_free_once_its_owner_misses_heartbeats(silent: float) -> None:
    """A restarted process can therefore join before the previous one has timed out."""
    host = Host()
    host.join("a")
    host.wait(silent)
    host.handle(Opened("b"))
    host.receive("b", f.Hello("b", len(X0), 0, worker=0, named=True))
    (answer, *_) = host.sent["b"]
    if silent < 3:
        assert isinstance(answer, f.Refused)
        assert answer.code == "taken"
        assert host.closed == {"b"}
    else:
        assert isinstance(answer, f.Welcome)
        assert answer.worker == 0
        assert host.closed == {"a"}


def test_each_incarnation_has_a_number_of_its_own() -> None:
    """This holds even if several hosts resume from the same snapshot and die before they write another one."""
    first = Host()
    first.join("a")
    snapshot = {**first.state.metadata(), **first.state.mode.model.lazy_state_dict()()}
    numbers = [session.incarnation for session in first.state.sessions.values()]
    for incarnation_base in (1000, 2000):
        resumed = Host(incarnation_base)
        resumed.state.restore(FromSnapshot(snapshot, "a folder"))
        resumed.hello("b")
        numbers += [frame.incarnation for frame in resumed.sent["b"] if isinstance(frame, f.Welcome)]
    assert len(numbers) == len(set(numbers)) == 3
    assert numbers == sorted(numbers)


def resumed(host: HostHarness, method: ob.Method | None = None, restarted: bool = True) -> HostHarness:
    """A new host that has resumed the run of ``host``."""
    again = HostHarness(method)
    saved = {**host.state.metadata(), **host.state.mode.model.lazy_state_dict()()}
    again.state.restore(FromSnapshot(saved, "a folder", restarted))
    return again


def test_a_resumed_run_keeps_its_seed() -> None:
    """The order of the data follows from it, so another one would use some examples twice and others never."""
    host = HostHarness(ob.methods.ASGD(), seed=5)
    assert host.join("a", X0).seed == 5
    again = resumed(resumed(host))
    assert again.join("a", X0).seed == 5


def test_a_worker_with_another_task_is_refused() -> None:
    host = HostHarness(ob.methods.ASGD())
    host.join("a", X0, problem="Digits(batch=8)")
    for one in (host, resumed(host)):
        one.join("b", X0, problem="Digits(batch=8)")
        for other, name in (("Digits(batch=32)", "Digits(batch=32)"), ("", "a script of its own")):
            one.connect("c")
            one.send("c", f.Hello("c", len(X0), 0, problem=other))
            assert one.refusal("c").reason == (
                f"the worker trains {name}, and the run Digits(batch=8): give the same task and settings everywhere"
            )


def test_a_script_whose_default_method_has_changed_is_warned_after_a_resume() -> None:
    """Nobody else has named the method, so the user expects the new one. The warning appears once."""
    old, new = (repr(ob.methods.ASGD(lr)) for lr in (0.1, 0.2))

    def warnings(host: HostHarness, **hello: str) -> list[str]:
        host.join("b", X0, **hello)
        host.expect("b", f.Reply)
        opening = LeaseRequest(Opening(0, 0, 9, "order"))
        for _ in range(2):
            host.send("b", f.AskHost(opening))
        return [host.expect("b", f.HostAnswer)[0].answer.bulletin.warning for _ in range(2)]

    by_default, by_launcher = HostHarness(None), HostHarness(None)
    by_default.join("a", X0, default=old)
    by_launcher.join("a", X0, default=new, method=old)
    first, second = warnings(resumed(by_default), default=new)
    assert first == (
        f"the script's default method is now {new}, and has no effect: the resumed run continues with {old}"
    )
    assert not second
    assert not any(warnings(resumed(by_default), default=old))
    assert not any(warnings(resumed(by_default), default=new, method=old)), "the launcher names it on purpose"
    assert not any(warnings(resumed(by_launcher), default=new))
    assert not any(warnings(resumed(by_default, restarted=False), default=new)), "only the server was started again"
    assert not any(warnings(by_default, default=new)), "the first worker decides"


def test_the_log_names_a_living_worker_that_takes_no_steps() -> None:
    """Its script hangs, or does something else. The process sends heartbeats nevertheless."""
    host = HostHarness(ob.methods.ASGD(lr=0.1), timeout=10.0, beat=1.0)
    host.join("a", X0)
    moments = host.state.sessions[0].moments

    def wait(seconds: int) -> list[str]:
        """Let time pass. Returns what the host logs."""
        before = len(host.log)
        for _ in range(seconds):
            host.advance(1.0)
            host.send("a", f.Heartbeat())
        return host.log[before:]

    assert not wait(50), "it is not known yet how long a step takes"
    moments.extend([(49.0, 1), (50.0, 2)])
    first, *others = wait(100)
    assert first == (
        "worker 0 is alive, but its script has not taken a step for 21 s (usually 1 s): it evaluates or saves "
        "something, or it hangs"
    )
    assert len(others) == 2, "the next reports follow when the time has doubled"
    moments.append((150.0, 3))
    assert not wait(100), "a step usually takes 50 s now"


@pytest.mark.parametrize("link", ["a", "separate", None], ids=["its transfer", "that of its result", "local steps"])
def test_a_script_does_not_hang_during_a_transfer_or_a_long_round(link: str | None) -> None:
    host = HostHarness(ob.methods.ASGD(lr=0.1), timeout=10.0, beat=1.0)
    host.join("a", X0)
    host.state.sessions[0].moments.extend([(-1.0, 1), (0.0, 2)])
    host.connect("separate")
    host.send("separate", f.AwaitEnd(0, "now"))
    for second in range(1, 122):
        assert not [line for line in host.log if "hangs" in line]
        host.advance(1.0)
        host.send("a", f.Heartbeat(has_stepped=link is None and second <= 100))
        host.send("separate", f.Heartbeat())
        host.handle(PartReceived(link, second <= 100))
    assert "has not taken a step for 21 s" in host.log[-1]


def test_the_log_has_the_reason_why_a_worker_refuses_a_frame() -> None:
    """For example if a frame was damaged on its way. The worker then joins again."""
    host = HostHarness(ob.methods.ASGD(lr=0.1))
    host.join("a", X0)
    host.send("a", f.Refused("a frame with a wrong checksum", "lost"))
    assert "worker 0 has refused a frame of this host: a frame with a wrong checksum" in host.log
    assert "a" not in host.open_links
    assert [entry.what for entry in host.trace] == ["joined", "crashed"]


@pytest.mark.parametrize(("method", "address"), [(ob.methods.ASGD(), ""), (ob.methods.AllReduce(), "127.0.0.1:29500")])
def test_a_worker_does_not_count_as_crashed_when_its_host_stops(method: ob.Method, address: str) -> None:
    host = HostHarness(method)
    host.join("a", X0, address=address)
    host.record(host.state.disconnect_all())
    assert "a" not in host.open_links
    assert host.incidents == [(0, "joined"), (0, "left")]
    assert host.log[-1] == "worker 0 is disconnected because the host stops"
