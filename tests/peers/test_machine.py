"""`PeerProtocol` under orders of events that are rare in real runs: what it keeps, reports and takes back."""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.core.topology import Ring
from offbeat.peers import coordinator
from offbeat.peers.protocol.mailbox import MAX_INBOX
from offbeat.peers.protocol.peer import MAX_OPERATIONS, PeerProtocol, PeerState
from offbeat.runtime.protocol.accounts.requests import LeaseRequest
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Closed, Received
from offbeat.trace import Operations
from tests.support.cases import matrix_except, matrix_except_every
from tests.support.peer_runs import PEERS, with_short_blocks
from tests.support.peer_world import PROBLEM, TIMEOUT, X0, End, Peer, World

pytestmark = pytest.mark.quick

FREE = [ob.methods.ADPSGD, ob.methods.GoSGD, ob.methods.PushGossip]


def founded(method: ob.Method, workers: int) -> World:
    """A run in which each worker has taken a gradient."""
    world = World(method, workers)
    for worker in range(workers):
        world.start(worker)
    world.run_until(lambda: all(peer.incarnation_steps for peer in world.peers.values()))
    return world


def finish(world: World, steps: int) -> None:
    """Run until all peers have ended their loops, after at least ``steps`` gradients each."""

    def act(peer: Peer) -> None:
        peer.leave(True) if peer.steps >= steps and peer.may_leave else peer.step()

    world.run_until(lambda: not world.peers and world.coordinator.over, act)


def deliver_all(world: World) -> None:
    """Let all frames arrive, and all that they cause. No peer completes a gradient."""
    while events := world.network_events():
        events[0]()


def check_replay(world: World) -> None:
    """Check that a replay takes the recorded gradients again and ends with the same model."""
    again = ob.rerun(world.trace)
    torch.testing.assert_close(world.coordinator.mode.model.x(), again.x, rtol=0, atol=1e-12)
    steps = [sorted((event.worker, event.step) for event in trace) for trace in (world.trace, again.trace)]
    assert steps[0] == steps[1]


@pytest.mark.parametrize("cls", matrix_except_every(3, PEERS), ids=lambda cls: cls.__name__)
@pytest.mark.further
def test_a_replay_equals_the_run_even_if_connections_break(cls: type[ob.Method]) -> None:
    """One peer leaves, and two join late. (The trace may lack the last operations of a peer that crashes.)"""
    world, rng = founded(with_short_blocks(cls), 3), Random(cls.__name__)
    for k in range(300):
        world.step(rng)
        links = [
            end for end in world.connection_ends if isinstance(end.owner, Peer) and isinstance(end.other.owner, Peer)
        ]
        if links and rng.random() < 0.1:
            rng.choice(links).cut()
        if k in (100, 200):
            world.start(k)
    leaver = world.peers[1]
    world.run_until(
        lambda: (
            leaver.may_leave and all(peer.completed_rounds >= leaver.completed_rounds for peer in world.peers.values())
        )
    )
    leaver.leave(False)
    finish(world, 12)
    assert world.trace.incidents[-1].what == "left"
    check_replay(world)


def test_pull_gossip_that_waits_for_its_visits_equals_its_replay() -> None:
    world = founded(ob.PullGossip(ob.SGD(0.05), overlaps=False), 3)
    finish(world, 12)
    names = {name for entry in world.trace.entries() if isinstance(entry, Operations) for name, *_ in entry.operations}
    assert "asked" in names
    assert "went" not in names  # no gradient was begun before a visit
    check_replay(world)


def test_push_gossip_with_equal_weights_equals_its_replay() -> None:
    world = founded(ob.PushGossip(ob.SGD(0.05), equal_weights=True), 4)
    finish(world, 24)
    operations = [each for entry in world.trace.entries() if isinstance(entry, Operations) for each in entry.operations]
    assert max(len(each[1]) for each in operations if each[0] == "took") > 1  # or else the weights would not matter
    check_replay(world)


def ends_between(world: World, worker: int, other: int) -> list[End]:
    """The ends at ``worker`` of its connections to ``other``."""
    ends = [end for end in world.connection_ends if isinstance(end.owner, Peer) and isinstance(end.other.owner, Peer)]
    return [end for end in ends if (end.owner.worker, end.other.owner.worker) == (worker, other)]


def awaits_average(peer: Peer) -> bool:
    """Whether a peer waits for an average."""
    reducer = peer.protocol.reducer
    return reducer.last is not None and reducer.last.turn < reducer.turn


GROUPS = ob.methods.HierarchicalSGD(ob.methods.GroupSGD(period=1, size=2), period=2)
NESTED = ob.methods.SlowMo(ob.methods.SGP(), period=2)
"""Between two averages, each peer needs messages of others."""


@pytest.mark.parametrize("order", [1, -1], ids=["it notices first", "the other one notices first"])
def test_a_peer_gets_an_average_of_which_it_has_lost_a_part(order: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The part was lost with a connection. The other peer sends the average, although it may proceed for many blocks
    before it asks the coordinator again."""
    monkeypatch.setattr(coordinator, "SECONDS_AHEAD", 1e9)
    world = founded(NESTED, 2)
    first, second = world.peers.values()
    world.run_until(lambda: second.steps > 8 and awaits_average(second) and not awaits_average(first))
    late = ends_between(world, 1, 0)
    for end in late:
        end.delayed = True
    world.run_until(lambda: first.protocol.reducer.last.turn == second.protocol.reducer.turn)
    for ends in (late, [end.other for end in late])[::order]:
        for end in ends:
            end.incoming = deque([Closed(end, "the connection broke", end.key)])
            end.delayed = False
        world.run_until(lambda: not world.next_events())
    finish(world, first.steps + 9)


def test_a_part_that_is_lost_with_a_connection_does_not_block_the_run() -> None:
    """Its sender has the average before it notices the loss. It then waits for messages of others, which wait for the
    peer that lacks the average."""
    world = founded(NESTED, 3)
    first, second = world.peers[0], world.peers[1]

    def independent() -> bool:
        """Whether neither of the two needs a message of the other before the average."""
        return (
            awaits_average(second) and first.computes and 1 in [entry.key[0] for entry in first.protocol.mailbox.inbox]
        )

    world.run_until(lambda: first.steps > 8 and independent())
    late, moment = ends_between(world, 0, 1), world.now
    for end in late:
        end.cut()
        end.delayed = True
    world.run_until(lambda: not world.next_events() and world.now > moment + 1)
    for end in late:
        end.delayed = False
    finish(world, first.steps + 9)


@pytest.mark.parametrize("method", [NESTED, GROUPS], ids=["gossip and averages", "averages of groups"])
def test_a_group_is_kept_until_a_member_or_a_connection_is_lost(method: ob.Method) -> None:
    """Its averages then need no frame to the coordinator."""
    world = founded(method, 4)
    world.run_until(lambda: all(peer.steps > 6 for peer in world.peers.values()))
    asked = world.sent[f.AskAverage]
    world.run_until(lambda: all(peer.steps > 20 for peer in world.peers.values()))
    assert world.sent[f.AskAverage] == asked


@pytest.mark.parametrize("order", range(20))
def test_a_group_is_kept_if_two_peers_connect_to_each_other_at_once(order: int) -> None:
    """One of the two connections is closed, but nothing was sent over it."""
    world = World(ob.methods.AllReduce(), 2)
    world.start(0)
    world.start(1)
    world.run_until(lambda: len(world.peers) == 2 and all(peer.steps > 3 for peer in world.peers.values()), seed=order)
    assert world.sent[f.AskAverage] == 2


def test_a_peer_that_was_given_an_average_takes_part_in_the_next_one() -> None:
    """Although the others have left its groups. Workers 0 and 1 also have a group of their own."""
    world = founded(GROUPS, 3)
    first = world.peers[0]
    world.run_until(lambda: first.steps > 8)
    late = ends_between(world, 0, 2)
    for end in late:
        end.delayed = True
    world.run_until(lambda: not world.next_events())
    for end in late:
        end.cut()
        end.delayed = False
    finish(world, first.steps + 9)


@pytest.mark.parametrize("founders", [1, 4], ids=["founding is over", "founding waits for more"])
@pytest.mark.parametrize("cls", FREE, ids=lambda cls: cls.__name__)
def test_newcomers_begin_with_their_states_even_if_their_donor_has_finished(
    cls: type[ob.Method], founders: int
) -> None:
    """The coordinator does not know yet that they have states, and lets them begin the run again. It accepts their
    reports that they have begun."""
    world = World(with_short_blocks(cls), founders)
    first = world.start(0)
    world.run_until(lambda: first.incarnation_steps)
    newcomers = [world.start(1), world.start(2)]
    world.run_until(
        lambda: all(w in world.coordinator.sessions and world.coordinator.sessions[w].donor for w in (1, 2))
    )
    for peer in newcomers:
        peer.host.other.delayed = True  # their frames to the coordinator are late
    world.run_until(lambda: all(peer.protocol.mailbox.first_state for peer in newcomers) and first.may_leave)
    first.leave(True)
    world.run_until(lambda: 0 in world.coordinator.lifecycle.finished)
    assert len(world.coordinator.mode.founders) == (2 if founders > 1 else 0)
    for peer in newcomers:
        peer.host.other.delayed = False
    for worker in range(3, founders):
        world.start(worker)
    finish(world, 8)
    assert [i.what for i in world.trace.incidents].count("joined") == max(3, founders)
    if founders == 1:  # else the last one may have begun with the coordinator's model, which the trace lacks
        check_replay(world)


def test_a_state_that_a_newcomer_declines_returns_to_its_donor() -> None:
    """A peer is told to send a state to a newcomer that has one already. It takes back the weight that it gave away."""
    world = founded(ob.methods.GoSGD(), 2)
    world.peers[0].protocol.newcomers.append((1, world.peers[1].protocol.incarnation))
    finish(world, 8)
    operations = [
        operation for entry in world.trace.entries() if isinstance(entry, Operations) for operation in entry.operations
    ]
    assert sum(operation[0] == "welcomed" for operation in operations) == 1
    assert [operation[1][0] for operation in operations if operation[0] == "heir"] == [0], (
        "the state has not returned to its donor"
    )
    check_replay(world)


def test_a_newcomer_keeps_a_state_that_arrives_before_its_donor_is_named() -> None:
    """Even if another message of the same peer follows it."""
    world = founded(ob.methods.SGP(), 2)
    newcomer = world.start(2)
    world.run_until(
        lambda: any(
            isinstance(event, Received) and isinstance(event.frame, f.Donor) for event in newcomer.host.incoming
        )
    )
    newcomer.host.delayed = True
    world.run_until(lambda: not world.next_events())
    assert f.FirstState in [type(received.frame) for received in newcomer.protocol.mailbox.early]
    newcomer.host.delayed = False
    world.run_until(lambda: newcomer.incarnation_steps)


@pytest.mark.parametrize("method", [ob.methods.OSGP(), ob.methods.GoSGD()], ids=lambda method: method.name)
def test_a_leaving_peer_does_not_wait_for_a_newcomer_without_a_state(method: ob.Method) -> None:
    """The newcomer's donor is lost, and the last peer with a state leaves. The newcomer cannot take that state over."""
    world = founded(method, 2)
    newcomer = world.start(2)
    world.run_until(lambda: newcomer.protocol and newcomer.protocol.mailbox.donor)
    donor = world.peers[newcomer.protocol.mailbox.donor[0]]
    leaver = world.peers[1 - donor.worker]
    donor.stuck = True
    world.run_until(lambda: leaver.may_leave)
    for end in world.connection_ends:
        if donor in (end.owner, end.other.owner):
            end.delayed = True
    leaver.leave(False)
    world.run_until(lambda: leaver.worker not in world.peers and newcomer.incarnation_steps)


def test_a_report_of_several_gradients_has_their_vitals_and_their_objective() -> None:
    """Also after the report with which the peer leaves, which is about no gradient."""
    machine = founded(ob.methods.LocalSGD(period=50), 2).peers[0].protocol
    machine.uplink.report = f.Progress()
    for vitals in ({}, {0: (1.0, 2.0)}, {0: (3.0, 4.0)}):
        machine.uplink.set_report(f.Progress(losses=[1.0], vitals=vitals, objective="unknown"), LeaseRequest())
        machine.uplink.add_report()
    machine.uplink.set_report(f.Progress(), LeaseRequest())
    machine.uplink.add_report()
    assert machine.uplink.report.vitals == {1: (1.0, 2.0), 2: (3.0, 4.0)}
    assert machine.uplink.report.objective == "unknown"


def test_a_gradient_is_reported_after_the_beginning_of_its_round() -> None:
    """`BeginRound` waits until others have accepted the last round's messages. The gradient may be there before."""
    world = founded(ob.methods.DPSGD(topology=Ring()), 3)
    peer = world.peers[0]
    world.run_until(lambda: peer.computes and peer.protocol.delivery.pending_count)
    peer.step()
    finish(world, 9)
    assert not [text for text in world.log if text.startswith("refused")]


@pytest.mark.parametrize(
    "method",
    [ob.methods.AllReduce(), ob.methods.LocalSGD(period=3), ob.methods.SGP(), NESTED],
    ids=["all-reduce", "local SGD", "gossip", "gossip and averages"],
)
def test_a_real_run_records_the_same_bytes_as_a_simulated_one(
    method: ob.Method, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For each gradient, although one report may have several."""
    monkeypatch.setattr(coordinator, "SECONDS_AHEAD", 1e9)
    world = founded(method, 2)
    finish(world, 12)
    simulated = ob.simulate(method, PROBLEM, ob.Cluster(2), gradients=24).trace
    sent, expected = ([e.sent for e in trace if e.worker == 0][:12] for trace in (world.trace, simulated))
    assert sum(expected) > 0
    assert sent == expected


def test_the_answers_to_visits_count_as_sent() -> None:
    world = founded(ob.methods.ADPSGD(), 2)
    finish(world, 20)
    reported = 0  # visits and answers; those after a peer's last gradient are in no report
    for worker in range(2):
        names = [
            op[0]
            for e in world.trace.entries()
            if isinstance(e, Operations) and e.worker == worker
            for op in e.operations
        ]
        last = max(k for k, name in enumerate(names) if name == "step")
        assert "met" in names[:last]
        reported += sum(name in ("asked", "met") for name in names[:last])
    assert float(world.trace.column("sent").sum()) == reported * PROBLEM.x0().nbytes


def test_a_peer_visits_another_while_it_computes() -> None:
    """Its next step then waits for no other peer."""
    world = founded(ob.methods.ADPSGD(), 2)
    peer = world.peers[0]
    for _ in range(3):
        deliver_all(world)
        answers = world.sent[f.Answer]
        peer.step()
        assert peer.computes
        deliver_all(world)
        assert peer.computes
        assert world.sent[f.Answer] == answers + 1


def test_a_peer_sends_its_own_pull_before_it_answers_one() -> None:
    """Behind the answer, its request would arrive a whole model later."""
    world = founded(ob.methods.PullGossip(), 2)
    deliver_all(world)
    peer, other = world.peers.values()
    peer.host.delayed = True  # its next visit waits for the coordinator
    while peer.protocol.may_proceed:
        peer.step()
        deliver_all(world)
    answers, visits = world.sent[f.Answer], world.sent[f.PeerVisit]
    other.step()
    deliver_all(world)
    assert (world.sent[f.Answer], world.sent[f.PeerVisit]) == (answers, visits + 1)
    peer.host.delayed = False
    while peer.host.incoming:
        peer.host.arrive()
    assert (world.sent[f.Answer], world.sent[f.PeerVisit]) == (answers + 1, visits + 2)


def test_a_peer_that_leaves_during_its_visit_completes_it() -> None:
    """The visited peer has moved by then, so the sum of both models would change otherwise."""
    world = founded(ob.methods.ADPSGD(), 2)
    deliver_all(world)
    world.peers[0].step()
    machines = [peer.protocol for peer in world.peers.values()]
    before = [machine.node.state.x for machine in machines]
    assert not torch.equal(*before)
    world.peers[0].leave(True)
    deliver_all(world)
    for machine in machines:
        torch.testing.assert_close(machine.node.state.x, sum(before) / 2)


@pytest.mark.parametrize(
    "act", [lambda m: m.leave(True, 0.0), lambda m: m.step(m.request.x, 0.0)], ids=["leave", "step"]
)
def test_an_incarnation_that_has_ended_ignores_its_script(act: Callable[[PeerProtocol], object]) -> None:
    """The script has not noticed the end and continues."""
    world = founded(ob.methods.DPSGD(topology=Ring()), 2)
    machine = world.peers[0].protocol
    machine.end("the connection broke")
    assert act(machine) == []
    assert (machine.state, machine.end_reason) == (PeerState.GONE, "the connection broke")


def test_peers_that_push_do_not_wait() -> None:
    """A peer hangs for less than the time-out. The others continue meanwhile, and afterwards it continues too."""
    world = founded(ob.methods.GoSGD(), 3)
    stopped, *others = world.peers.values()
    world.run_until(lambda: stopped.computes)
    its_ends = [end for end in world.connection_ends if end.owner is stopped]
    stopped.stuck = True
    for end in its_ends:
        end.delayed = True
    before = {peer: peer.steps for peer in others}
    world.run_until(lambda: all(peer.steps >= steps + 50 for peer, steps in before.items()))
    assert world.now < TIMEOUT
    stopped.stuck = False
    for end in its_ends:
        end.delayed = False
    finish(world, 60)
    assert [peer.incarnations for peer in world.ended] == [1, 1, 1]
    check_replay(world)


def test_a_peer_whose_script_pauses_for_five_minutes_keeps_few_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Further pushes are declined, and their weights return to the senders."""
    monkeypatch.setattr("tests.support.peer_world.GRADIENT_SECONDS", 0.5)
    world = founded(ob.methods.GoSGD(probability=1.0), 3)
    paused = world.peers[0]
    world.run_until(lambda: paused.computes)
    paused.stuck, end = True, world.now + 300
    world.run_until(lambda: world.now > end)
    assert len(paused.protocol.mailbox.inbox) == 2 * MAX_INBOX
    assert world.sent[f.Declined] > 100
    paused.stuck = False
    finish(world, paused.steps + 2)
    assert [peer.incarnations for peer in world.ended] == [1, 1, 1]
    machines = [peer.protocol for peer in world.ended]
    weights = [m.node.state.weight for m in machines] + [
        entry.message[1] for m in machines for entry in m.mailbox.inbox
    ]
    assert float(sum(weights)) == pytest.approx(3.0, rel=1e-9)
    check_replay(world)


@pytest.mark.parametrize("visits", matrix_except([25_000, 1_000_000], 25_000))
@pytest.mark.further
def test_a_peer_goes_on_after_many_visits_during_one_gradient(visits: int) -> None:
    """It reports them in parts meanwhile, so neither its memory nor a frame grows with their number."""
    world = founded(ob.methods.ADPSGD(), 2)
    visited, visitor = world.peers.values()
    visited.stuck = visitor.stuck = True
    world.run_until(lambda: not world.next_events())
    machine, link = visited.protocol, visited.protocol.delivery.alive[visitor.worker].link
    message, first = machine.forms.message.pack(X0), visitor.protocol.delivery.number + 1
    visitor.protocol.delivery.number += visits  # the visits are made in its name
    answers = 0
    for number in range(first, first + visits):
        for effect in machine.handle(Received(link, f.PeerVisit(number), message), world.now):
            if effect.link is link:
                answers += effect.frame == f.Answer(number)
            else:
                assert len(effect.frame.operations) <= MAX_OPERATIONS
                world.perform(visited, [effect])
        assert len(machine.uplink.operations) <= MAX_OPERATIONS
    assert answers == visits
    visited.stuck = visitor.stuck = False
    finish(world, max(visited.steps, visitor.steps) + 2)
    assert [peer.incarnations for peer in world.ended] == [1, 1]


def test_a_visited_peer_may_keep_the_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """Although the memory in which it arrived is used again. After each swap, each peer has the other's model."""
    swap: Any = lambda _, w, msg: (w._replace(x=msg), w.x)  # noqa: E731
    monkeypatch.setattr(ob.methods.ADPSGD, "meet", swap)
    monkeypatch.setattr(ob.methods.ADPSGD, "settle", lambda _, w, reply: w._replace(x=reply))
    world = World(ob.methods.ADPSGD(ob.SGD(1.0)), 2)
    visitor, other = world.start(0), world.start(1)
    other.stuck, models = True, []
    for step in range(6):
        world.run_until(lambda: visitor.computes)
        visitor.step(torch.full((2,), float(step == 0), dtype=torch.float64))
        world.run_until(lambda: visitor.computes)
        models.append(float(-visitor.protocol.request.x.mean()))
    assert models == [1, 0, 1, 0, 1, 0]  # each step after a swap


@pytest.mark.parametrize("cls", [ob.methods.SGP, ob.methods.OSGP])
@pytest.mark.parametrize("period", [None, 100], ids=["alone", "in SlowMo"])
@pytest.mark.further
def test_a_peer_that_dead_ones_cut_off_keeps_enough_weight(
    cls: type[Any], period: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of four peers, only 2 and 3 send to peer 0. Its steps are divided by its weight."""
    monkeypatch.setattr(coordinator, "SECONDS_AHEAD", 1e9)
    world, weights = founded(cls() if period is None else ob.SlowMo(cls(), period=period), 4), []
    world.run_until(lambda: world.peers[2].steps >= 20)
    world.kill(2)
    world.kill(3)
    first = world.peers[0]

    def is_over() -> bool:
        state = first.protocol.node.state
        weights.append(float(getattr(state, "inner", state).weight))
        return first.steps >= 120

    world.run_until(is_over)
    assert min(weights) >= 1 / 16
    finish(world, 0)


@pytest.mark.parametrize("cls", [ob.methods.DPSGD, ob.methods.ADPSGD, ob.methods.GoSGD])
@pytest.mark.further
def test_peers_proceed_for_some_rounds_without_asking_the_coordinator(
    cls: type[ob.Method], monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many these are, a peer that joins or crashes does so in the right round, and all steps are reported."""
    monkeypatch.setattr(coordinator, "SECONDS_AHEAD", 1e9)
    monkeypatch.setattr(coordinator, "MAX_ROUNDS", 25)
    world = founded(cls(), 3)
    world.run_until(lambda: world.peers[2].steps >= 40)
    world.kill(2)
    world.run_until(lambda: world.peers[1].steps >= 80)
    world.start(3)
    world.run_until(lambda: world.peers[3].steps >= 100)
    steps = {peer.worker: peer.steps for peer in world.peers.values()}
    finish(world, 0)
    assert {w: int((world.trace.column("worker") == w).sum()) for w in steps} == steps
    assert world.sent[f.BeginRound] < len(world.trace) / 4


@pytest.mark.parametrize("knows_it", [True, False], ids=["left out before", "left out meanwhile"])
def test_a_late_peer_leaves_although_the_others_no_longer_answer_it(knows_it: bool) -> None:
    world = founded(ob.methods.LocalSGD(seconds=0.1, grace=0.5), 3)
    late = world.peers[1]
    world.run_until(lambda: late.may_leave and late.protocol.reducer.last is not None)
    late.stuck = True
    deliver_all(world)
    late.host.delayed = not knows_it
    world.run_until(lambda: world.coordinator.sessions[1].state is coordinator.State.LATE)
    deliver_all(world)
    late.leave(False)
    deliver_all(world)
    late.host.delayed = False
    deliver_all(world)
    assert late in world.ended
    assert 1 not in world.coordinator.sessions
