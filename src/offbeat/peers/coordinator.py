"""`CoordinatorMode`: the host of a run without a server. It decides which peers take part in which round.

The peers hold the model, and exchange it with each other. A *span* is the sequence of rounds that a peer may take
before it has to ask the coordinator again. *Founders* are the peers that begin together when no other one trains.

States of a peer:

    ENTERING    has joined, and has not sent `Enter`
    FOUNDING    waits for the other workers of the first round, until a deadline
    STARTING    waits for its first state, which the coordinator or another peer (its donor) sends
    TRAINING    trains until the end of its span of rounds
    ARRIVED     waits for the other members at the end of a round by the clock
    LATE        was left out of such a round; it keeps its minibatches, and enters again after its step
    AVERAGING   waits for a group for an average
    DONE        its training loop has ended; other peers may still need it until all loops have ended

FOUNDING ends at its deadline: the run then begins without the missing workers. STARTING and AVERAGING have no deadline,
because they wait for living peers, which either act or time out themselves. The log names the cause of long waits.
"""

import ipaddress
import math
from dataclasses import dataclass, field
from typing import Any

from ..core.gossip import AveragingGossipMethod
from ..core.loops import messages
from ..core.membership import Membership, RoundMembership, membership
from ..core.periodic import PeriodicMethod, RoundClock, round_clock
from ..core.topology import Members
from ..runtime.protocol.fields import Endpoint
from ..runtime.protocol.hosting.admission import Refusal
from ..runtime.protocol.hosting.mode import HostedRun, HostMode
from ..runtime.protocol.hosting.sessions import Session, State
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Save
from ..runtime.protocol.wire.form import Common, payload_size
from ..runtime.protocol.wire.frames import PeerInfo
from ..tensors.parcel import Payload
from ..trace import Incident, Operations
from .peer_models import CoordinatorModel

Turn = tuple[int, int]
"""Identifies an average: the round that follows it, and the number of earlier averages before that round."""


@dataclass(eq=False)
class KnownPeer:
    """A peer as the other peers know it. Implements `core.membership.Participant`."""

    id: int  # the worker's number
    incarnation: int
    address: str
    first_round: int = 0  # the round in which it joined
    step: int = 0  # the round that it has begun
    turn: Turn = (0, 0)  # it has all averages before this one, as far as the coordinator knows
    endpoint: Endpoint | None = None

    def info(self, status: str) -> PeerInfo:
        """The entry of this peer in a `PeerList`; ``status`` is that of `PeerInfo`."""
        return PeerInfo(self.id, self.incarnation, self.address, self.first_round, status, self.endpoint)


@dataclass(eq=False)
class Average:
    """An average that at least one member could not take in its group."""

    group: int  # the number of the new group
    members: Members
    turn: Turn
    asked: set[int] = field(default_factory=set)  # members that have asked for it
    workers: tuple[int, ...] = ()  # the members of the new group, once all living ones have asked
    holder: int | None = None  # a member that already has this average

    @property
    def is_decided(self) -> bool:
        """Whether the members that have asked can be answered."""
        return bool(self.workers) or self.holder is not None


class Averages:
    """Forms new groups for the averages that peers cannot take in their present ones.

    Normally the members of an average use the group that they have from the last one, and the coordinator is not
    involved. A member without a usable group, because the membership has changed or a connection broke, asks here. The
    members take that average in a new group as soon as all living ones have asked. If a member already has the average,
    the others get it from there. ``membership`` lists the peers that take part in the run.
    """

    def __init__(self, membership: Membership[KnownPeer]) -> None:
        self.membership = membership
        self.undecided: dict[tuple[Members, Turn], Average] = {}  # by members and turn
        self.done: dict[
            int, KnownPeer
        ] = {}  # peers whose loops have ended; they can still send averages that they have
        self.last_group = 0

    def ask(self, worker: int, members: Members, turn: Turn) -> Average:
        """Record that a peer asks for an average, and so has all earlier ones. The returned `Average` is decided
        already, or will be by a later call of `ask`, `advance` or `remove`."""
        self.membership.participants[worker].turn = turn
        self.last_group += (members, turn) not in self.undecided
        average = self.undecided.setdefault((members, turn), Average(self.last_group, members, turn))
        average.asked.add(worker)
        self._decide()
        return average

    def advance(self, worker: int, turn: Turn) -> None:
        """Record that a peer has all averages before ``turn``."""
        if (member := self.membership.participants.get(worker)) is not None:
            member.turn = max(member.turn, turn)
            self._decide()

    def remove(self, worker: int, done: KnownPeer | None = None) -> None:
        """Record that a peer no longer takes part. If its loop has ended, pass it as ``done``: it can send averages
        that it has until it is removed once more."""
        self.done.pop(worker, None)
        if done is not None:
            self.done[worker] = done
        for average in self.undecided.values():
            average.asked.discard(worker)  # its next incarnation has not asked
        self._decide()

    def _decide(self) -> None:
        """Decide each average that no longer depends on a peer that may still ask."""
        participants = self.membership.participants
        known = self.done | participants
        for key, average in list(self.undecided.items()):
            reachable = {m for m in average.members if m in known and known[m].first_round < average.turn[0]}
            holders = {m for m in reachable if known[m].turn > average.turn}
            if average.asked and (reachable - holders) & participants.keys() <= average.asked:
                if holders:
                    average.holder = min(holders)
                else:
                    average.workers = tuple(sorted(average.asked))
                del self.undecided[key]
            elif not average.asked:
                del self.undecided[key]


MAX_ROUNDS_AHEAD = 10_000
"""The first round of a newcomer may be at most this many rounds after the first one that is open to it."""
SECONDS_AHEAD, MAX_ROUNDS = 0.05, 100
"""A peer that requests no minibatches gets a longer span if its rounds fit into `SECONDS_AHEAD` seconds
and are at most `MAX_ROUNDS`."""
GOSSIP_AHEAD = 1.0
"""In place of `SECONDS_AHEAD` for gossip without rounds, whose newcomers wait for no span to end. Its links are always
busy, so that each question to the coordinator waits in a queue."""


@dataclass(eq=False, repr=False)
class PeerSession(Session):
    """What the coordinator knows of one peer."""

    member: KnownPeer = field(init=False)  # from its `Welcome` on
    donor: tuple[int, int] | None = None  # the worker that sends it its first state, and that worker's incarnation
    welcomed: bool = False  # whether it may have a donor's state
    step: int | None = None  # the next step that it takes; None before its first `BeginRound`
    end: int = 0  # the step at which its span ends
    average: Average | None = None  # the one that it has asked for last
    requested_round: int = 0  # the round from which on it has asked to take part
    last_begin: tuple[float, int] = (-math.inf, 0)  # time and round of its last `BeginRound`
    done: bool = False  # whether its loop has ended
    may_leave_sent: bool = False
    common: Common | None = None  # what it has sent before a model that has yet to arrive
    wait_times: tuple[float, float] = (0.0, math.inf)  # when it began to wait, and when that is logged next

    @property
    def undelivered(self) -> int:
        return max(1, self.end - (self.step or 0))

    def activity(self) -> str:
        waits = State.ARRIVED, State.LATE, State.AVERAGING, State.DONE
        if self.state in (*waits, State.GONE, State.CONNECTED, State.JOINING, State.SUPPLYING):
            return str(self.state.value)
        return "has not begun" if self.step is None else f"step {self.step} of a span until {self.end}"


class CoordinatorMode(HostMode[PeerSession]):
    """The mode of a method without a server, such as SlowMo or gossip. Peers exchange their models with each other."""

    session_class = PeerSession
    workers_hold_model = True
    model: CoordinatorModel
    membership: Membership[KnownPeer]  # from `on_start` on, like the next one
    averages: Averages

    def __init__(self, run: HostedRun[PeerSession]) -> None:
        super().__init__(run)
        self.config, self.sessions, self.records = run.config, run.sessions, run.records
        self.model = CoordinatorModel(run, lambda: self.membership.participants.keys())
        self.clock: RoundClock | None = None  # of rounds by the clock; only that of the model's first shard runs
        self.reached = 0  # the highest round that a peer may have reached without asking
        self.founders: list[PeerSession] = []  # peers that wait for the first round, because no peer takes part yet
        self.founding_deadline = math.inf

    def on_start(self) -> None:
        method = self.run.admission.method
        assert method is not None
        self.membership = membership(method)
        self.averages, self.clock = Averages(self.membership), round_clock(method)
        self.has_rounds = self.model.has_rounds = isinstance(self.membership, RoundMembership)
        is_gossip = self.has_rounds and messages(method) == "gossip"
        self._asks_each_round = is_gossip and not isinstance(method, AveragingGossipMethod)

    @property
    def may_pause(self) -> bool:
        return not self.has_rounds

    @property
    def deadline(self) -> float:
        waits = [peer.wait_times[1] for peer in self.sessions.values()]
        return min([self.founding_deadline, self.clock.deadline if self.clock else math.inf, *waits])

    def after_event(self) -> None:
        expected = self.config.workers - len(self.run.lifecycle.finished)
        if self.founders and (len(self.founders) >= expected or self.run.now >= self.founding_deadline):
            self._begin_with_founders()
        if self.clock is not None:
            self._end_round_if_due(self.clock)
        self._send_groups()
        self._log_long_waits()
        self.model.store()

    # joining and leaving

    def prepare_welcome(self, session: PeerSession, hello: f.Hello) -> dict[str, Any]:
        method = self.run.admission.method
        assert method is not None
        try:
            method.check(max(self.config.workers, 1))
        except ValueError as error:
            raise Refusal(str(error)) from None
        if self.config.relay and hello.endpoint is not None:
            raise Refusal(
                f"OFFBEAT_BACKEND = {hello.endpoint.backend[:20]!r}: it needs connections between peers, and this run "
                "has --relay; unset it"
            )
        session.member = KnownPeer(
            session.worker, session.incarnation, _checked_address(hello.address), endpoint=hello.endpoint
        )
        training = self.model.exists and bool(self.membership.participants)
        round = self._first_open_round() if self.model.exists else 0
        step = self.records.steps.get(session.worker, 0)
        known = session.worker in self.run.joins
        return {"round": round, "running": training, "known": known, "step": step, "relay": self.config.relay}

    def _first_open_round(self) -> int:
        """The first round that a worker could begin with if it joined now."""
        return self.membership.first_open_round() if self.membership.participants else self.model.last_round

    def on_join(self, session: PeerSession) -> None:
        session.state = State.ENTERING
        self._send_peer_list()

    def on_leave(self, session: PeerSession, orderly: bool) -> None:
        if not session.done:
            self.model.add_parting(session.worker)
            self._remove(session)
        else:
            self.averages.remove(session.worker)
        self._send_peer_list()

    def _enter(self, peer: PeerSession) -> int:
        """Let a peer take part: as a newcomer if other peers train, else as a founder. Returns its first round."""
        if self.membership.participants:
            if peer.worker == 0:  # it needs their state, which they cannot send while they wait for it
                self.run.lifecycle.begin()
            self._begin_waiting(peer, State.STARTING)
            donor = self.membership.enter(peer.member, peer.requested_round, peer.member.incarnation)
            if donor is not None:
                self._assign_donor([peer.member], donor)
            return int(peer.member.first_round)
        peer.donor = None
        if not self.founders:
            self.founding_deadline = self.run.now + self.config.timeout
        self._begin_waiting(peer, State.FOUNDING)
        self.founders.append(peer)
        return peer.requested_round

    def _assign_donor(self, newcomers: list[KnownPeer], donor: KnownPeer) -> None:
        """Name the donor to newcomers, and the newcomers to the donor, unless its `Proceed` names them."""
        self._send_peer_list()
        for member in newcomers:
            newcomer = self.sessions[member.id]
            newcomer.donor, newcomer.welcomed = (donor.id, donor.incarnation), True
            self._begin_waiting(newcomer, State.STARTING)
            self.run.send(newcomer, f.Donor(*newcomer.donor))
        if not self.has_rounds:
            self.run.send(self.sessions[donor.id], f.Newcomers(_identities(newcomers)))

    def _begin_with_founders(self) -> None:
        """Begin the first round with the founders: no worker is missing, or the deadline has passed."""
        self.founding_deadline = math.inf
        founders, self.founders = self.founders, []
        step = max(self.model.last_round, *(peer.requested_round for peer in founders))
        step = self.membership.begin_run([peer.member for peer in founders], step)
        is_new_run = not any(peer.state == State.DONE and not peer.may_leave_sent for peer in self.sessions.values())
        self._send_peer_list()
        for peer in founders:
            self._begin_waiting(peer, State.STARTING)
        self.model.send_start(founders, step, is_new_run)

    def _on_loop_end(self, peer: PeerSession) -> None:
        """Record that a peer's training loop has ended. It stays connected, because other peers may still need it."""
        self.run.end_loop(peer)
        self.model.add_final(peer.worker)
        self.averages.advance(peer.worker, ((peer.step or 0) + 1, 0))
        peer.state, peer.wait_times, peer.done = State.DONE, (0.0, math.inf), True
        self.run.leases.leave(peer.worker)
        self._remove(peer)
        self._send_peer_list()
        self.run.emit(Save())  # a resumed coordinator must not wait for this worker

    def _remove(self, peer: PeerSession) -> None:
        """Remove a peer from those that take part or are about to.

        If no other peer takes part, newcomers become founders. If there are no founders either, and no peer is LATE,
        those that are DONE may leave.
        """
        if peer in self.founders:
            self.founders.remove(peer)
            self.founding_deadline = self.founding_deadline if self.founders else math.inf
        newcomers = self.membership.leave(peer.worker)
        if self.clock is not None:
            self.clock.remove(peer.worker)
        self.averages.remove(peer.worker, peer.member if peer.done else None)
        self.model.remove(peer.worker)
        for member in newcomers:
            self._enter(self.sessions[member.id])
        is_awaited = self.founders or any(other.state == State.LATE for other in self.sessions.values())
        if not self.membership.participants and not is_awaited:
            for other in self.sessions.values():
                if other.state == State.DONE and not other.may_leave_sent:
                    other.may_leave_sent = True
                    self.run.send(other, f.MayLeave())

    def _send_peer_list(self) -> None:
        """Send all peers the list of those that they may connect to."""
        done = [peer.member.info("done") for peer in self.sessions.values() if peer.state == State.DONE]
        coming = [member.info("coming") for member in self.membership.newcomers.values()]
        peers = f.PeerList([*done, *coming, *(member.info("in") for member in self.membership.participants.values())])
        for peer in self.sessions.values():
            self.run.send(peer, peers)

    # frames of peers

    def payload_size(self, session: PeerSession, frame: f.Frame) -> int:
        return payload_size(frame, self.run.model_form.bytes) if isinstance(frame, f.CommonState) else 0

    def on_frame(self, peer: PeerSession, frame: f.Frame, payload: Payload) -> None:
        match frame:
            case f.Progress():
                self._on_progress(peer, frame)
            case f.Enter(round):
                first = max(self.model.last_round, self.membership.first_open_round())
                peer.require(
                    round <= first + MAX_ROUNDS_AHEAD,
                    f"asks to begin with round {round}, far after round {first}, the first open one",
                )
                peer.requested_round, peer.step, peer.welcomed = round, None, False
                self.run.send(peer, f.Entered(self._enter(peer)))
            case f.DonorLost(worker, incarnation):
                if peer.donor == (worker, incarnation):  # otherwise it has another donor, or begins as a founder
                    peer.welcomed = False
                    self._remove(peer)
                    self._enter(peer)
                    self._send_peer_list()
            case f.BeginRound():
                self._on_begin_round(peer, frame)
            case f.StepsEnded():
                self._on_end_round(peer, frame)
            case f.AskHost(request):
                peer.require(peer.step is not None, f"sends {type(request).__name__}")
                self.run.send(peer, self.records.respond(peer, frame))
            case f.AskAverage():
                self._on_ask_average(peer, frame)
            case f.Averaged(round, index):
                self.averages.advance(peer.worker, (round, index + 1))
            case f.CommonState():
                peer.common = Common.unpack(frame, payload, None)
            case f.Model(step):
                common, peer.common = peer.common, None
                self.model.on_model(peer, step, self.run.model_form.unpack(payload, None), common)
            case f.Leaving(diverged=problem, step=step) if problem:
                self.records.warn(self.records.add_divergence(peer, step, problem[:200], []))
                self.run.end_session(peer, False)
            case f.Leaving(done):
                if frame.keeps_state:
                    self.model.note_kept_state(peer, peer.end)
                if peer.state == State.DONE or not done:
                    self.run.end_session(peer, True)
                else:
                    self._on_loop_end(peer)

    def _on_begin_round(self, peer: PeerSession, begin: f.BeginRound) -> None:
        """Let a peer continue for a span of rounds, with the minibatches that it requests."""
        is_new, step, member = peer.worker not in self.membership.participants, begin.round, peer.member
        if peer.step is not None:
            allowed = range(peer.end, peer.step + 1)  # not before the end of its span
        elif peer.welcomed and (is_new or not self.has_rounds):  # it begins with the round of its donor's state
            allowed = range(self.reached + 1)
        elif is_new:
            allowed = range(0)  # it has no state to begin with
        else:
            allowed = range(member.step, member.step + 1)
        peer.require(step in allowed, f"begins round {step}")
        peer.state, peer.wait_times = State.TRAINING, (0.0, math.inf)
        # The shortest span if the peer requests minibatches. Likewise if each of its ranks has a coordinator:
        # these measure different paces, but must give all ranks equal spans.
        is_single = begin.leases.minibatches or self.config.shard[1] > 1 or self.clock
        seconds_ahead = 0.0 if is_single else SECONDS_AHEAD if self.has_rounds else GOSSIP_AHEAD
        peer.step, peer.end = step, self._span_end(peer, step, seconds_ahead)
        self.model.last_round, self.reached = max(self.model.last_round, step), max(self.reached, peer.end)
        leases = self.records.answer(peer, begin.leases)
        if peer in self.founders:
            # All peers that trained have left, but this one has the state of one of them: it trains on, and the other
            # founders become newcomers.
            self.founders.remove(peer)
            self.membership.begin_run([member], step)
            founders, self.founders, self.founding_deadline = self.founders, [], math.inf
            for other in founders:
                self._enter(other)
        newcomers = self.membership.begin(peer.worker, step)
        self.averages.advance(peer.worker, (step + 1, 0))
        if newcomers:
            self._assign_donor(newcomers, member)
        elif is_new:
            self._send_peer_list()
        send_model = self.model.try_ask(peer.worker, step)
        members = self.membership.members_of(peer.end - 1)  # from now on no newcomer can begin within this span
        seconds = None
        if self.clock is not None and not self.config.shard[0]:
            seconds = self.clock.begin(peer.worker, self.membership.participants, self.run.now) - self.run.now
        self.run.send_rough_outline(peer)
        self.run.send(peer, f.Proceed(peer.end, list(members), leases, _identities(newcomers), send_model, seconds))

    def _span_end(self, peer: PeerSession, step: int, seconds_ahead: float) -> int:
        """The round at which a peer that begins round ``step`` must ask again.

        The peer gets the shortest span (`_span_length`), and further ones if they fit into ``seconds_ahead`` at its
        present pace and have the same members.

        With push-sum, and with gossip between averages, it gets one round, so that dead peers leave the graph
        at once. A peer that they cut off from all senders would lose weight in each round, and its steps would grow.
        """
        if self._asks_each_round:
            return step + 1
        (last_time, last_step), peer.last_begin = peer.last_begin, (self.run.now, step)
        rounds = int(seconds_ahead * (step - last_step) / (self.run.now - last_time)) if self.run.now > last_time else 0
        limit, end = self.membership.unchanged_until(step, min(rounds, MAX_ROUNDS)), step
        while end == step or end + self._span_length(end) <= limit:
            end += self._span_length(end)
        return end

    def _span_length(self, step: int) -> int:
        """The number of rounds in the shortest span that begins with ``step``."""
        method = self.run.admission.method
        return method.span(step) if isinstance(method, PeriodicMethod) else 1

    def _on_progress(self, peer: PeerSession, report: f.Progress) -> None:
        """Record what a peer has done since its last report."""
        if report.operations:
            valid = all(operation and isinstance(operation[0], str) for operation in report.operations)
            peer.require(valid, "reports an invalid operation")
            self.records.trace(Operations(peer.worker, peer.incarnation, report.operations))
        if count := len(report.losses):
            step = peer.end if peer.step is None else peer.step
            peer.require(step + (1 if self.clock else count) <= peer.end, f"reports {count} steps")
            peer.step = step if self.clock else step + count
            self.records.add_gradients(peer, self.records.steps.get(peer.worker, 0), count, report, {})
        else:
            self.records.add_leases(peer, report)

    # rounds by the clock

    def _on_end_round(self, peer: PeerSession, end: f.StepsEnded) -> None:
        is_follower = self.config.shard[0] > 0
        is_due = self.clock is not None and peer.step == end.round < peer.end and (is_follower or not end.missed)
        peer.require(is_due, f"ends round {end.round} by the clock")
        assert self.clock is not None
        peer.step = peer.end
        self.clock.measure(peer.worker, end.usual)
        if end.missed:
            self._leave_out(peer, end.round)
        elif peer.state != State.LATE and not is_follower:
            self.clock.arrive(peer.worker, self.run.now)
            self._begin_waiting(peer, State.ARRIVED)

    def _end_round_if_due(self, clock: RoundClock) -> None:
        """Leave out the peers that are late, and end the round if no other one is missing."""
        for worker in clock.late(self.run.now):
            peer = self.sessions[worker]
            self.run.send(peer, f.RoundOver([]))
            self._leave_out(peer, peer.end - 1)
        members = clock.close(self.membership.participants)
        for worker in members:
            peer = self.sessions[worker]
            peer.state, peer.wait_times = State.TRAINING, (0.0, math.inf)
            self.run.send(peer, f.RoundOver(list(members)))

    def _leave_out(self, peer: PeerSession, round: int) -> None:
        """Let the others continue without a peer that is late. It stays in the run."""
        assert peer.hello is not None
        self.records.trace(Incident(self.run.seconds, peer.worker, "left out"))
        self.records.warn(f"worker {peer.worker} is late for round {round}, and is left out of it; the others continue")
        peer.state, peer.donor, peer.hello.blocks = State.LATE, None, []  # it no longer has the model of its `Hello`
        owes_model = self.model.leave_out(peer.worker)
        self._remove(peer)
        if owes_model:
            self.model.ask_again()
        self._send_peer_list()

    # averages

    def _on_ask_average(self, peer: PeerSession, ask: f.AskAverage) -> None:
        """Handle a peer that has no usable group for an average. It waits until all other members have asked as well,
        or have the average already."""
        members, participants = tuple(ask.members), self.membership.participants
        peer.require(ask.round == peer.step, f"requests an average of round {ask.round}")
        known = list(members) == sorted(set(members)) and set(members) <= set(self.membership.members_of(ask.round - 1))
        peer.require(
            known and peer.worker in members and peer.worker in participants,
            f"requests an average of workers {members[:20]}",
        )
        for worker in members:  # they may wait for this peer in the group that it has left
            if worker in participants and worker != peer.worker:
                self.run.send(self.sessions[worker], f.GroupLeft(peer.worker, ask.round, ask.index, ask.members))
        peer.average = self.averages.ask(peer.worker, members, (ask.round, ask.index))
        self._begin_waiting(peer, State.AVERAGING)

    def _send_groups(self) -> None:
        """Answer the peers whose averages are decided."""
        for peer in self.sessions.values():
            average = peer.average
            if peer.state == State.AVERAGING and average is not None and average.is_decided:
                peer.state, peer.wait_times = State.TRAINING, (0.0, math.inf)
                self.run.send(peer, f.Group(average.group, list(average.workers), average.holder))

    # waiting

    def _begin_waiting(self, peer: PeerSession, state: State) -> None:
        """Put a peer into a ``state`` in which it waits. This is logged after a time-out, and again each time that the
        wait has doubled."""
        peer.state, peer.wait_times = state, (self.run.now, self.run.now + self.config.timeout)

    def _log_long_waits(self) -> None:
        for peer in self.sessions.values():
            began, log_at = peer.wait_times
            if self.run.now >= log_at:
                peer.wait_times = began, self.run.now + (self.run.now - began)
                self.records.warn(
                    f"worker {peer.worker} {peer.state.value} for {self.run.now - began:.0f} s: {self._awaited(peer)}"
                )

    def _awaited(self, peer: PeerSession) -> str:
        """What a peer waits for, as the end of a log message that begins with its state."""
        if peer.state == State.AVERAGING and peer.average is not None:
            average, participants = peer.average, self.membership.participants
            missing = sorted(m for m in average.members if m in participants and m not in average.asked)
            return (
                f"the one of round {average.turn[0]}, for which workers {', '.join(map(str, missing))} "
                "have not asked yet"
            )
        if peer.state == State.ARRIVED:
            missing = sorted(m for m in self.membership.participants if self.sessions[m].state != State.ARRIVED)
            return f"workers {', '.join(map(str, missing))} have not ended it, and are not late yet"
        if peer.state == State.FOUNDING:
            return (
                f"{len(self.founders)} of {self.config.workers - len(self.run.lifecycle.finished)} workers have entered"
            )
        if peer.donor is not None:
            return f"worker {peer.donor[0]} sends it one when its gradient is done"
        if peer.worker in self.membership.newcomers:
            peers = ", ".join(map(str, sorted(self.membership.participants)))
            return f"the first of workers {peers} to begin round {peer.member.first_round} sends it one"
        return "the first model was sent to it, and it has not begun"


def _identities(members: list[KnownPeer]) -> list[tuple[int, int]]:
    return [(member.id, member.incarnation) for member in members]


def _checked_address(text: str) -> str:
    """A peer's address in canonical form. Raises `Refusal` unless it is a numeric address and a port."""
    host, _, port = text.rpartition(":")
    try:
        ipaddress.ip_address(host.strip("[]"))
        if port.isdecimal() and 0 < int(port) < 65536:
            return f"{host}:{int(port)}"
    except ValueError:
        pass
    raise Refusal(
        f"invalid address of a peer, {text[:100]}: it must be a numeric address and a port, as in 10.0.0.1:29500"
    )
