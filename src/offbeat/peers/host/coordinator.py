"""The host of a run without a server. It decides which peers take part in which round; the peers hold the model.

A *span* is the sequence of rounds that a peer may take before it has to ask the coordinator again.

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
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ...core.founding import common_part
from ...core.gossip import AveragingGossipMethod
from ...core.loops import messages
from ...core.membership import Membership, RoundMembership, membership
from ...core.method import Method
from ...core.periodic import PeriodicMethod, round_clock
from ...core.rounds import RoundClock
from ...core.tree import finite
from ...kernels.vector import Vector, in_blocks, vectors
from ...runtime.protocol.config import RunConfig
from ...runtime.protocol.host import HostMachine, NotFiniteRefusal
from ...runtime.protocol.hosting.admission import Parse, Refusal
from ...runtime.protocol.hosting.sessions import Session, State
from ...runtime.protocol.wire import frames as f
from ...runtime.protocol.wire.common_state import Common, payload_size
from ...runtime.protocol.wire.events import Link, Save, Store
from ...tensors.parcel import Payload
from ...trace import Incident, Operations
from .averages import Average, Averages, KnownPeer
from .peer_models import PeerModels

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
    """A worker of a run without a server."""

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


class CoordinatorMachine(HostMachine[PeerSession]):
    """The host of a run without a server."""

    kind = Method
    membership: Membership[KnownPeer]
    averages: Averages

    def __init__(self, config: RunConfig, parse: Parse, now: float, epoch: int = 0, resumed: bool = False) -> None:
        super().__init__(config, parse, now, epoch, resumed)
        self.models: PeerModels | None = None  # None until the run has a model
        self.clock: RoundClock | None = None  # of rounds by the clock; only that of the model's first shard runs
        self.last_round = 0  # the highest round that a peer has begun; founders begin with it
        self.reached = 0  # the highest round that a peer may have reached without asking
        self.founders: list[PeerSession] = []  # peers that wait for the first round, because no peer takes part yet
        self.founding_deadline = math.inf
        self.models_requested_at = -math.inf  # when `request_models` was called last
        self.upload_seconds = 0.0  # from then on, how long peers that were asked have taken to send their models
        self._is_fresh = False  # whether a requested model has arrived since the last snapshot
        self._wanted: set[int] = set()  # peers whose next `Proceed` is to request their model
        self._asked: dict[int, float] = {}  # peers whose model is due, and since when
        self._parting: dict[int, tuple[Tensor, int]] = {}  # the model and the step of a peer whose `Leaving` follows
        self._parted_at: int | None = None  # the step of the last one that has left, until peers begin again
        self.common: Common | None = None  # what founders get with the model; None: their states begin anew
        self.stopped: dict[int, tuple[int, int]] = {}  # the incarnation and the round of each `Leaving.keeps_state`
        self.begins_anew = ""  # what a resumed snapshot lacks, as the end of a sentence about it

    @property
    def may_pause(self) -> bool:
        return not self.has_rounds

    @property
    def running(self) -> bool:
        return self.models is not None

    def x(self) -> Tensor:
        """The mean [d] of the models that peers have sent last, or the model that they have begun with."""
        assert self.models is not None
        return self.models.mean()

    @property
    def state_bytes(self) -> int:
        common = () if self.common is None else self.common.tensors.values()
        return 0 if self.models is None else sum(t.nbytes for t in (*self.models.sums, *common))

    @property
    def holds_payload(self) -> bool:
        return bool(self._parting)

    @property
    def staging_bytes(self) -> int:
        return self.model_form.bytes

    def request_models(self, now: float) -> None:
        """Ask the peers for their models when they begin their next spans. After an average of all, one is asked."""
        self.models_requested_at, self.upload_seconds = now, 0.0
        if self.models is not None:
            self._wanted = self.membership.participants.keys() - self._asked.keys()
            self.models.begin_collection()

    @property
    def is_collecting(self) -> bool:
        """Whether a model that `request_models` asks for has yet to arrive."""
        return bool(self._wanted or self._asked)

    @property
    def deadline(self) -> float:
        waits = [peer.wait_times[1] for peer in self.sessions.values()]
        return min([super().deadline, self.founding_deadline, self.clock.deadline if self.clock else math.inf, *waits])

    def _begin_run(self, x: Tensor) -> None:
        method = self.admission.method
        assert method is not None
        self.models, self.membership = PeerModels(in_blocks(x)), membership(method)
        self._one_model = isinstance(method, PeriodicMethod) and method.averages_all
        self.averages, self.clock = Averages(self.membership), round_clock(method)
        self.has_rounds = isinstance(self.membership, RoundMembership)
        is_gossip = self.has_rounds and messages(method) == "gossip"
        self._asks_each_round = is_gossip and not isinstance(method, AveragingGossipMethod)

    def content(self) -> Callable[[], dict[str, Any]]:
        x = self.x()
        content = {"version": 0, "x": x.alias() if isinstance(x, Vector) else x, "round": self.last_round}
        content |= {"common": {} if self.common is None else self.common.content(), "stopped": dict(self.stopped)}
        return lambda: content

    def outline(self) -> dict[str, Any]:
        return super().outline() | {"round": self.last_round, "common": {}, "stopped": {}}

    def restore(self, method: Method, content: dict[str, Any]) -> list[int]:
        self._begin_run(content["x"].to(self.admission.dtype))
        self.last_round, self.stopped = content["round"], dict(content["stopped"])
        self.common = Common.restored(content["common"]) if content["common"] else None
        if self.last_round and content["common"] is None:
            self.begins_anew = f"is of an earlier release and has only the model, so {_beside_model(method)} anew"
        elif (
            self.common is not None and method.has_one_model and not any(t.dim() for t in self.common.tensors.values())
        ):
            self.begins_anew = "lacks the optimizer's state, which begins anew"
        return []

    def _after_event(self) -> None:
        if not self.running:
            return
        if self.founders and (
            len(self.founders) >= self.config.workers - len(self.finished) or self.now >= self.founding_deadline
        ):
            self._begin_with_founders()
        if self.clock is not None:
            self._end_round_if_due(self.clock)
        self._send_groups()
        self._log_long_waits()
        if self.models is not None and (due := [v for v in vectors(self.models.sums) if v.depth]):
            self._emit(Store(due))

    # joining and leaving

    def _new_session(self, link: Link, is_local: bool) -> PeerSession:
        return PeerSession(link, is_local, self.now)

    def _prepare_welcome(self, session: PeerSession, hello: f.Hello) -> dict[str, Any]:
        method = self.admission.method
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
        training = self.running and bool(self.membership.participants)
        round = self._first_open_round() if self.running else 0
        step = self.records.steps.get(session.worker, 0)
        known = session.worker in self.joins
        return {"round": round, "running": training, "known": known, "step": step, "relay": self.config.relay}

    def _first_open_round(self) -> int:
        """The first round that a worker could begin with if it joined now."""
        return self.membership.first_open_round() if self.membership.participants else self.last_round

    def _on_join(self, session: PeerSession) -> None:
        session.state = State.ENTERING
        self._send_peer_list()

    def _on_leave(self, session: PeerSession, orderly: bool) -> None:
        if not session.done:
            if (parting := self._parting.pop(session.worker, None)) is not None and self.models is not None:
                x, step = parting
                if self._one_model or not self.has_rounds or step != self._parted_at:  # else they stop together
                    self.models.begin_collection()
                self.models.add(x)
                self._parted_at = step
            self._remove(session)
        else:
            self.averages.remove(session.worker)
        self._send_peer_list()

    def _enter(self, peer: PeerSession) -> int:
        """Let a peer take part: as a newcomer if other peers train, else as a founder. Returns its first round."""
        if self.membership.participants:
            if peer.worker == 0:  # it needs their state, which they cannot send while they wait for it
                self.lifecycle.begin()
            self._begin_waiting(peer, State.STARTING)
            donor = self.membership.enter(peer.member, peer.requested_round, peer.member.incarnation)
            if donor is not None:
                self._assign_donor([peer.member], donor)
            return int(peer.member.first_round)
        peer.donor = None
        if not self.founders:
            self.founding_deadline = self.now + self.config.timeout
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
            self._send(newcomer, f.Donor(*newcomer.donor))
        if not self.has_rounds:
            self._send(self.sessions[donor.id], f.Newcomers(_identities(newcomers)))

    def _begin_with_founders(self) -> None:
        """Begin the first round with the founders: no worker is missing, or the deadline has passed."""
        self.founding_deadline = math.inf
        founders, self.founders = self.founders, []
        start, step = self.x(), max(self.last_round, *(peer.requested_round for peer in founders))
        step = self.membership.begin_run([peer.member for peer in founders], step)
        assert self.models is not None
        is_new_run = not any(peer.state == State.DONE and not peer.may_leave_sent for peer in self.sessions.values())
        self.models.restart(start, is_new_run)
        self._send_peer_list()
        own, self.stopped, self._parted_at = self._own_states(founders, step), {}, None
        self.common = self.common and self.common._replace(step=step)  # it may be from within that round
        for peer in founders:
            self._begin_waiting(peer, State.STARTING)
            assert peer.hello is not None
            if self.common is not None or peer.worker in own:
                self._send(peer, *(self.common or Common(step, {})).pack(own.get(peer.worker, 0)))
            self._send(peer, f.Model(step), self.model_form.pack(start, peer.hello.blocks))

    def _own_states(self, founders: list[PeerSession], step: int) -> dict[int, int]:
        """The `CommonState.own` of founders that begin with round ``step``. If peers have models of their own, all of
        them must return with these, and no others: the model or the weight of one would be lost, or count twice."""
        own = {worker: incarnation for worker, (incarnation, round) in self.stopped.items() if round == step}
        return own if self._one_model or own.keys() == {peer.worker for peer in founders} else {}

    def _on_loop_end(self, peer: PeerSession) -> None:
        """The peer stays connected, because other peers may still need it."""
        super()._on_loop_end(peer)
        if (parting := self._parting.pop(peer.worker, None)) is not None and self.models is not None:
            self.models.add_final(parting[0])
        self.averages.advance(peer.worker, ((peer.step or 0) + 1, 0))
        peer.state, peer.wait_times, peer.done = State.DONE, (0.0, math.inf), True
        self.leases.leave(peer.worker)
        self._remove(peer)
        self._send_peer_list()
        self._emit(Save())  # a resumed coordinator must not wait for this worker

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
        if not self.membership.participants and self.models is not None:
            self.models.prefer_final()
        self._wanted.discard(peer.worker)
        self._asked.pop(peer.worker, None)
        for member in newcomers:
            self._enter(self.sessions[member.id])
        is_awaited = self.founders or any(other.state == State.LATE for other in self.sessions.values())
        if not self.membership.participants and not is_awaited:
            for other in self.sessions.values():
                if other.state == State.DONE and not other.may_leave_sent:
                    other.may_leave_sent = True
                    self._send(other, f.MayLeave())

    def _send_peer_list(self) -> None:
        """Send all peers the list of those that they may connect to."""
        done = [peer.member.info("done") for peer in self.sessions.values() if peer.state == State.DONE]
        coming = [member.info("coming") for member in self.membership.newcomers.values()]
        peers = f.PeerList([*done, *coming, *(member.info("in") for member in self.membership.participants.values())])
        for peer in self.sessions.values():
            self._send(peer, peers)

    # frames of peers

    def _payload_size(self, session: PeerSession, frame: f.Frame) -> int:
        return payload_size(frame, self.model_form.bytes) if isinstance(frame, f.CommonState) else 0

    def _on_worker_frame(self, peer: PeerSession, frame: f.Frame, payload: Payload) -> None:
        match frame:
            case f.Enter(round):
                first = max(self.last_round, self.membership.first_open_round())
                peer.require(
                    round <= first + MAX_ROUNDS_AHEAD,
                    f"asks to begin with round {round}, far after round {first}, the first open one",
                )
                peer.requested_round, peer.step, peer.welcomed = round, None, False
                self._send(peer, f.Entered(self._enter(peer)))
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
                self._send(peer, self.records.respond(peer, frame))
            case f.AskAverage():
                self._on_ask_average(peer, frame)
            case f.Averaged(round, index):
                self.averages.advance(peer.worker, (round, index + 1))
            case f.CommonState():
                peer.common = Common.unpack(frame, payload, None)
            case f.Model(step):
                self._on_model(peer, step, self.model_form.unpack(payload, None))
            case f.Leaving(diverged=problem, step=step) if problem:
                self.records.warn(self.records.add_divergence(peer, step, problem[:200], []))
                self._end_session(peer, False)
            case f.Leaving(done):
                if frame.keeps_state and peer.worker in self._parting:  # it may be within a span of several rounds
                    step = self._parting[peer.worker][1]
                    peer.require(step <= peer.end, f"stops at round {step}")
                    self.stopped[peer.worker], self.last_round = (peer.incarnation, step), max(self.last_round, step)
                if peer.state == State.DONE or not done:
                    self._end_session(peer, True)
                else:
                    self._on_loop_end(peer)

    def _on_model(self, peer: PeerSession, step: int, x: Tensor) -> None:
        """Handle a peer's model ``x`` [d], which was requested, or comes before its `Leaving`."""
        assert self.models is not None
        common, peer.common = peer.common, None
        if not finite(x):
            raise NotFiniteRefusal(self.records.add_divergence(peer, step, "its model is not finite", []))
        if peer.state == State.LATE:
            return  # the run has continued without this model
        if common is not None and not finite(common.tensors):
            self.records.warn(f"the state of worker {peer.worker} is not finite, so snapshots keep an earlier one")
        elif common is not None and (self.common is None or common.step >= self.common.step or not self.has_rounds):
            self.common = common
        if (asked_at := self._asked.pop(peer.worker, None)) is None:
            self._parting[peer.worker] = x, step
        else:
            self.upload_seconds = max(self.upload_seconds, self.now - asked_at)
            self.models.add(x)
            self._is_fresh = True

    def _take_freshness(self) -> bool:
        is_fresh, self._is_fresh = self._is_fresh, False
        return is_fresh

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
        self.last_round, self.reached = max(self.last_round, step), max(self.reached, peer.end)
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
        if send_model := peer.worker in self._wanted and (not self._one_model or self._follows_average(step)):
            self._asked[peer.worker] = self.now
            self._wanted = set() if self._one_model else self._wanted - {peer.worker}
        members = self.membership.members_of(peer.end - 1)  # from now on no newcomer can begin within this span
        seconds = None
        if self.clock is not None and not self.config.shard[0]:
            seconds = self.clock.begin(peer.worker, self.membership.participants, self.now) - self.now
        self._send_rough_outline(peer)
        self._send(peer, f.Proceed(peer.end, list(members), leases, _identities(newcomers), send_model, seconds))

    def _span_end(self, peer: PeerSession, step: int, seconds_ahead: float) -> int:
        """The round at which a peer that begins round ``step`` must ask again.

        The peer gets the shortest span (`_span_length`), and further ones if they fit into ``seconds_ahead`` at its
        present pace and have the same members.

        With push-sum, and with gossip between averages, it gets one round, so that dead peers leave the graph
        at once. A peer that they cut off from all senders would lose weight in each round, and its steps would grow.
        """
        if self._asks_each_round:
            return step + 1
        (last_time, last_step), peer.last_begin = peer.last_begin, (self.now, step)
        rounds = int(seconds_ahead * (step - last_step) / (self.now - last_time)) if self.now > last_time else 0
        limit, end = self.membership.unchanged_until(step, min(rounds, MAX_ROUNDS)), step
        while end == step or end + self._span_length(end) <= limit:
            end += self._span_length(end)
        return end

    def _follows_average(self, step: int) -> bool:
        """Whether round ``step`` is the first after an average."""
        method = self.admission.method
        return isinstance(method, PeriodicMethod) and method.boundary(step) == step

    def _span_length(self, step: int) -> int:
        """The number of rounds in the shortest span that begins with ``step``."""
        method = self.admission.method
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
            self.clock.arrive(peer.worker, self.now)
            self._begin_waiting(peer, State.ARRIVED)

    def _end_round_if_due(self, clock: RoundClock) -> None:
        """Leave out the peers that are late, and end the round if no other one is missing."""
        for worker in clock.late(self.now):
            peer = self.sessions[worker]
            self._send(peer, f.RoundOver([]))
            self._leave_out(peer, peer.end - 1)
        members = clock.close(self.membership.participants)
        for worker in members:
            peer = self.sessions[worker]
            peer.state, peer.wait_times = State.TRAINING, (0.0, math.inf)
            self._send(peer, f.RoundOver(list(members)))

    def _leave_out(self, peer: PeerSession, round: int) -> None:
        """Let the others continue without a peer that is late. It stays in the run."""
        assert peer.hello is not None
        self.records.trace(Incident(self.seconds, peer.worker, "left out"))
        self.records.warn(f"worker {peer.worker} is late for round {round}, and is left out of it; the others continue")
        peer.state, peer.donor, peer.hello.blocks = State.LATE, None, []  # it no longer has the model of its `Hello`
        self._parting.pop(peer.worker, None)
        owes_model = peer.worker in self._asked
        self._remove(peer)
        if owes_model:
            self._wanted = set(self.membership.participants)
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
                self._send(self.sessions[worker], f.GroupLeft(peer.worker, ask.round, ask.index, ask.members))
        peer.average = self.averages.ask(peer.worker, members, (ask.round, ask.index))
        self._begin_waiting(peer, State.AVERAGING)

    def _send_groups(self) -> None:
        """Answer the peers whose averages are decided."""
        for peer in self.sessions.values():
            average = peer.average
            if peer.state == State.AVERAGING and average is not None and average.is_decided:
                peer.state, peer.wait_times = State.TRAINING, (0.0, math.inf)
                self._send(peer, f.Group(average.group, list(average.workers), average.holder))

    # waiting

    def _begin_waiting(self, peer: PeerSession, state: State) -> None:
        """Put a peer into a ``state`` in which it waits. This is logged after a time-out, and again each time that the
        wait has doubled."""
        peer.state, peer.wait_times = state, (self.now, self.now + self.config.timeout)

    def _log_long_waits(self) -> None:
        for peer in self.sessions.values():
            began, log_at = peer.wait_times
            if self.now >= log_at:
                peer.wait_times = began, self.now + (self.now - began)
                self.records.warn(
                    f"worker {peer.worker} {peer.state.value} for {self.now - began:.0f} s: {self._awaited(peer)}"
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
            return f"{len(self.founders)} of {self.config.workers - len(self.finished)} workers have entered"
        if peer.donor is not None:
            return f"worker {peer.donor[0]} sends it one when its gradient is done"
        if peer.worker in self.membership.newcomers:
            peers = ", ".join(map(str, sorted(self.membership.participants)))
            return f"the first of workers {peers} to begin round {peer.member.first_round} sends it one"
        return "the first model was sent to it, and it has not begun"


def _beside_model(method: Method) -> str:
    """What the peers of ``method`` have in common beside the model, as the subject and the verb of a sentence."""
    common = common_part(method, method.for_model(64, {}).init(torch.zeros(64)))
    kinds = {"outer momentum" if "slow." in name else "optimizer's state" for name, t in common.items() if t.dim()}
    counts = f"the step count for the schedules of {method.name}"
    return f"the {', the '.join(sorted(kinds))} and {counts} begin" if kinds else f"{counts} begins"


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
