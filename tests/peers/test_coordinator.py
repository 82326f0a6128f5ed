"""The machines of a coordinator and its peers, with events in any order, and without sockets, threads or a clock."""

import math
from random import Random

import pytest
import torch
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.core.tiles import Bits
from offbeat.core.topology import Ring
from offbeat.runtime.protocol.accounts.jobs import JobExtent, Timing
from offbeat.runtime.protocol.accounts.requests import LeaseRequest
from offbeat.runtime.protocol.hosting.sessions import DUE, State
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Closed, Received
from offbeat.runtime.protocol.wire.form import Form
from tests.support.peer_world import NOTHING, TIMEOUT, X0, End, Peer, World

pytestmark = pytest.mark.quick

METHODS: dict[str, ob.Method] = {
    "rounds": ob.methods.DPSGD(topology=Ring()),
    "averages": ob.methods.LocalSGD(period=2),
    "pairs": ob.methods.ADPSGD(),
    "pushes": ob.methods.GoSGD(),
}
each_kind = pytest.mark.parametrize("kind", METHODS)


def begun_run(kind: str, workers: int) -> World:
    """A run in which each of ``workers`` peers has taken its first gradient."""
    world = World(METHODS[kind], workers)
    for worker in range(workers):
        world.start(worker)
    world.run_until(lambda: all(peer.incarnation_steps for peer in world.peers.values()))
    return world


def finish(world: World, count: int = 2) -> None:
    """Let all peers take ``count`` more gradients and end their loops. Fails if a peer waits without end."""
    last = {peer: peer.steps + count for peer in world.peers.values()}

    def act(peer: Peer) -> None:
        peer.leave(True) if peer.steps >= last[peer] and peer.may_leave else peer.step()

    world.run_until(lambda: not world.peers, act)


def keep_computing(peer: Peer) -> None:
    """Do nothing: the peer still computes its gradient."""


def make_random_moves(world: World, moves: int, rng: Random) -> None:
    """Let ``moves`` random events happen."""
    for _ in range(moves):
        world.step(rng)


# ---------------------------------------------------------------- founding


@each_kind
def test_the_run_begins_when_all_workers_have_joined(kind: str) -> None:
    world = World(METHODS[kind], 3)
    for worker in range(3):
        assert not any(peer.computes for peer in world.peers.values())
        world.start(worker)
        world.run_until(lambda: not world.next_events() or len(world.peers) == 3)
    world.run_until(lambda: all(peer.computes for peer in world.peers.values()), keep_computing)
    assert set(world.coordinator.mode.membership.participants) == {0, 1, 2}
    assert world.now == 0.0


@each_kind
def test_the_run_begins_at_the_deadline_without_missing_workers(kind: str) -> None:
    world = World(METHODS[kind], 3)
    for worker in range(2):
        world.start(worker)
    world.run_until(lambda: not world.next_events())
    assert {peer.state for peer in world.coordinator.sessions.values()} == {State.FOUNDING}
    world.run_until(lambda: all(peer.computes for peer in world.peers.values()), keep_computing)
    assert world.now == TIMEOUT
    assert set(world.coordinator.mode.membership.participants) == {0, 1}


@each_kind
def test_workers_that_crash_before_the_first_round_are_not_waited_for(kind: str) -> None:
    world = World(METHODS[kind], 3)
    for worker in range(2):
        world.start(worker)
    world.run_until(lambda: not world.next_events())
    world.kill(0)
    world.kill(1)
    world.start(2)
    world.run_until(lambda: world.peers[2].computes)
    assert world.now == TIMEOUT
    assert set(world.coordinator.mode.membership.participants) == {2}


# ---------------------------------------------------------------- newcomers


@each_kind
def test_a_newcomer_begins_to_train(kind: str) -> None:
    world = begun_run(kind, 2)
    world.start(5)
    world.run_until(lambda: 5 in world.coordinator.sessions and world.coordinator.sessions[5].state == State.TRAINING)
    assert set(world.coordinator.mode.membership.participants) == {0, 1, 5}


@each_kind
@pytest.mark.further
def test_a_newcomer_begins_even_if_its_donor_crashes_at_any_moment(kind: str) -> None:
    """It begins with the state that it has received, or with that of another donor. No peer waits for the dead one."""
    for moment in range(0, 75, 3):
        world, rng = begun_run(kind, 3), Random(moment)
        world.start(5)
        make_random_moves(world, moment, rng)
        donor = world.coordinator.sessions[5].donor if 5 in world.coordinator.sessions else None
        world.kill(donor[0] if donor is not None and donor[0] in world.peers else 0)
        world.run_until(lambda world=world: world.peers[5].incarnation_steps, seed=moment)  # type: ignore[misc]
        finish(world)


@each_kind
@pytest.mark.parametrize("how", ["dies", "leaves", "finishes"])
@pytest.mark.further
def test_newcomers_begin_even_if_the_last_peer_ends_at_any_moment(how: str, kind: str) -> None:
    for moment in range(0, 60, 5):
        world, rng = begun_run(kind, 1), Random(moment)
        world.start(5)
        world.start(6)
        make_random_moves(world, moment, rng)
        last = world.peers[0]
        if how == "dies":
            world.kill(0)
        else:
            world.run_until(lambda last=last: last.may_leave, seed=moment)  # type: ignore[misc]
            last.leave(how == "finishes")
        world.run_until(
            lambda world=world: world.peers[5].incarnation_steps and world.peers[6].incarnation_steps, seed=moment
        )  # type: ignore[misc]
        finish(world)


# ---------------------------------------------------------------- averages


@pytest.mark.further
def test_an_average_is_taken_even_if_a_member_crashes_at_any_moment() -> None:
    for moment in range(0, 120, 3):
        world, rng = begun_run("averages", 3), Random(moment)
        make_random_moves(world, moment, rng)
        world.kill(1)
        before = {peer: peer.steps for peer in world.peers.values()}
        world.run_until(lambda before=before: all(peer.steps > steps + 2 for peer, steps in before.items()))  # type: ignore[misc]
        assert {peer.state for peer in world.coordinator.sessions.values()} <= {State.TRAINING, State.AVERAGING}
        assert world.now < TIMEOUT
        finish(world)


def test_the_log_says_which_workers_an_average_waits_for() -> None:
    """It does so after the timeout, and again after twice the time."""
    world = World(METHODS["averages"], 3)
    for worker in range(3):
        world.start(worker).stuck = worker > 0
    world.run_until(lambda: 0 in world.coordinator.sessions and world.coordinator.sessions[0].state == State.AVERAGING)
    world.log.clear()
    world.run_until(lambda: len(world.log) == 2)
    reason = (
        f"the one of round {world.coordinator.sessions[0].average.turn[0]}, for which workers 1, 2 have not asked yet"
    )
    assert world.log[0] == f"worker 0 waits for an average for 12 s: {reason}"
    assert world.log[1] == f"worker 0 waits for an average for 24 s: {reason}"


# ---------------------------------------------------------------- the end


@each_kind
def test_a_peer_whose_loop_has_ended_stays_until_all_loops_have(kind: str) -> None:
    world = begun_run(kind, 2)
    first, second = world.peers[0], world.peers[1]
    world.run_until(lambda: first.may_leave)
    first.leave(True)
    world.run_until(lambda: 0 in world.coordinator.lifecycle.finished)
    assert world.saves == 2  # the start, and this
    world.run_until(lambda: second.steps > 9)
    assert world.coordinator.sessions[0].state == State.DONE
    assert [(n.info.worker, n.info.status) for n in second.protocol.delivery.alive.values()] == [(0, "done")]
    assert not world.coordinator.over
    world.run_until(lambda: second.may_leave)
    second.leave(True)
    world.run_until(lambda: not world.peers)
    world.run_until(lambda: world.coordinator.over)
    assert [peer.protocol.end_reason for peer in world.ended] == ["", ""]
    assert [incident.what for incident in world.trace.incidents] == ["joined"] * 2 + ["left"] * 2


# ---------------------------------------------------------------- what is refused


def in_state(state: State) -> tuple[World, End]:
    """A run in which worker 3 is in ``state``, and the coordinator's end of its connection."""
    in_first_round = state in (State.FOUNDING, State.AVERAGING)
    world = World(METHODS["averages"], 2) if in_first_round else begun_run("averages", 1)
    peer = world.start(3)
    if state == State.AVERAGING:
        world.start(4).stuck = True

    def is_reached() -> bool:
        if state == State.DONE and peer.may_leave:
            peer.leave(True)
        return 3 in world.coordinator.sessions and world.coordinator.sessions[3].state == state

    world.run_until(is_reached)
    return world, peer.host.other


FRAMES = [
    f.Hello("a process", 2, 1), f.StateTensor(0), f.Model(), f.AskModel(), f.Progress(), f.Push(0, 1), f.AskHost(LeaseRequest()),
    f.AskBuffers(0, "first", []), f.Leaving(True), f.Enter(0), f.DonorLost(0, 0), f.BeginRound(0), f.AskAverage(0, 0, []), f.StepsEnded(0), f.Averaged(0, 0), f.Heartbeat(), f.Refused("lost"),
    f.SetValues(True), f.StateTaken(), f.OfferState(1), f.AskSums(), f.Sums([]), f.AwaitEnd(0, "now"), f.AskRelay(2, "a process", 0, 0), f.TakeCall(2, "a process", 0, 0),
    f.Jobs({}), f.JobDone(1, Timing({})), f.Publish(0, 1, Bits.FOUR, []), f.WeightDeltaPiece(1, 0, Bits.FOUR, 0.0), f.PieceTaken(),
    f.GradientPiece(1, 0, Bits.FOUR, 0.0), f.PartTaken(), f.JobClaim(1, 0, {}, 0.0), f.ExtendJob(1, 1, JobExtent([])), f.CommonState(0, []),
]  # fmt: skip
"""One frame of each kind that a worker may send in some state."""
STATES = [State.ENTERING, State.FOUNDING, State.STARTING, State.TRAINING, State.AVERAGING, State.DONE]


@pytest.mark.parametrize("state", STATES, ids=lambda state: state.name)
def test_a_frame_that_is_not_due_is_refused_by_name(state: State) -> None:
    assert {type(frame) for frame in FRAMES} == set().union(*DUE.values())
    world, link = in_state(state)
    for frame in FRAMES:
        if type(frame) not in DUE[state]:
            with pytest.raises(Corrupt, match=f"^worker 3 sends {type(frame).__name__} .state: .* it may join again$"):
                world.coordinator.admit(link, frame, 0)


@pytest.mark.parametrize(
    ("state", "frame", "why"),
    [
        (State.TRAINING, f.BeginRound(10**9), "begins round 1000000000 (state: step"),
        (State.TRAINING, f.Progress([0.0] * 9), "reports 9 steps (state: step"),
        (State.TRAINING, f.Progress(operations=[["step"], []]), "reports an invalid operation (state: step"),
        (State.TRAINING, f.AskAverage(10**9, 0, []), "requests an average of round 1000000000 (state: step"),
        (State.TRAINING, f.StepsEnded(0), "ends round 0 by the clock (state: step"),
        (State.TRAINING, f.CommonState(0, [("u", "float", [2])]), "sends 0 bytes with CommonState"),
        (State.TRAINING, f.CommonState(0, [("u", "torch.float32", [0, 1 << 47, 1 << 47])]), "sends 0 bytes with Com"),
        (State.STARTING, f.BeginRound(0), "begins round 0 (state: has not begun)"),
        (State.STARTING, f.Progress([0.0]), "reports 1 steps (state: has not begun)"),
        (State.ENTERING, f.Enter(10**9), "asks to begin with round 1000000000, far after round"),
    ],
)
def test_a_frame_with_impossible_values_is_refused(state: State, frame: f.Frame, why: str) -> None:
    world, link = in_state(state)
    link.incoming.appendleft(Received(link, frame, NOTHING))
    link.arrive()
    assert world.log[-2].startswith(f"refused: worker 3 {why}")
    assert 3 not in world.coordinator.sessions


def test_a_model_that_is_not_finite_is_dropped() -> None:
    world, link = in_state(State.TRAINING)
    before = world.coordinator.mode.model.x().clone()
    link.incoming.appendleft(Received(link, f.Model(7), Form.of(X0).pack(X0 / 0)))
    link.arrive()
    assert "worker 3, step 7: its model is not finite" in world.log[-2]
    assert torch.equal(world.coordinator.mode.model.x(), before)


def test_frames_of_an_earlier_incarnation_are_ignored() -> None:
    """They may arrive after its connection has ended."""
    world, link = in_state(State.TRAINING)
    peer = world.peers[3]
    link.cut()
    peer.host.arrive()
    world.run_until(lambda: peer.incarnation_steps)
    assert link not in world.coordinator.links
    assert world.coordinator.handle(Received(link, f.Leaving(True), NOTHING), world.now) == []
    assert world.coordinator.handle(Closed(link, "the connection broke"), world.now) == []
    assert 3 in world.coordinator.mode.membership.participants


# ---------------------------------------------------------------- any order


class AnyOrder(RuleBasedStateMachine):
    """Peers join, compute, leave, end their loops and crash, connections break, and frames arrive, in any order.

    In the end all remaining peers can finish.
    """

    @initialize(kind=st.sampled_from(list(METHODS)), workers=st.integers(1, 3))
    def begin(self, kind: str, workers: int) -> None:
        self.world = World(METHODS[kind], workers)
        for worker in range(workers):
            self.world.start(worker)

    @rule(data=st.data(), done=st.sampled_from([None, None, None, False, True]), count=st.integers(1, 12))
    def move(self, data: st.DataObject, done: bool | None, count: int) -> None:
        """Let ``count`` events happen. Unless ``done`` is None, one of them is that a peer leaves, or ends its loop."""
        for _ in range(count):
            if done is not None and (free := [peer for peer in self.world.peers.values() if peer.may_leave]):
                data.draw(st.sampled_from(free)).leave(done)
                done = None
            elif moves := self.world.next_events():
                moves[data.draw(st.integers(0, len(moves) - 1))]()

    @precondition(lambda self: len(self.world.peers) < 5)
    @rule(worker=st.integers(0, 5))
    def join(self, worker: int) -> None:
        if worker not in self.world.peers:
            self.world.start(worker)

    @precondition(lambda self: self.world.peers)
    @rule(data=st.data())
    def crash(self, data: st.DataObject) -> None:
        self.world.kill(data.draw(st.sampled_from(sorted(self.world.peers))))

    @rule(data=st.data())
    def break_a_connection(self, data: st.DataObject) -> None:
        if links := [end for end in self.world.connection_ends if not end.closed]:
            links[data.draw(st.integers(0, len(links) - 1))].cut()

    @rule()
    def pass_time(self) -> None:
        self.world.pass_time()

    @invariant()
    def an_average_waits_only_for_members_that_may_still_ask(self) -> None:
        run = self.world.coordinator
        for peer in run.sessions.values():
            if peer.state == State.AVERAGING:
                round, others = peer.average.turn[0], set(peer.average.members) - peer.average.asked
                participants = run.mode.membership.participants
                assert any(
                    m in participants and participants[m].first_round < round and run.sessions[m].last_begin[1] < round
                    for m in others
                )

    @invariant()
    def every_peer_that_waits_has_a_deadline(self) -> None:
        for peer in self.world.coordinator.sessions.values():
            waits = peer.state in (State.FOUNDING, State.STARTING, State.AVERAGING)
            assert waits == (peer.wait_times[1] < math.inf)
            assert not waits or self.world.coordinator.deadline <= peer.wait_times[1]

    @invariant()
    def no_frame_is_refused(self) -> None:
        assert not [text for text in self.world.log if text.startswith("refused")]

    def teardown(self) -> None:
        if hasattr(self, "world"):
            finish(self.world)


AnyOrder.TestCase.settings = settings(max_examples=100, stateful_step_count=30, deadline=None)
TestAnyOrder = pytest.mark.further(AnyOrder.TestCase)
