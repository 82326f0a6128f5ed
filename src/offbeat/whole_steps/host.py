"""The host of a `ClockedMethod`, whose workers end their rounds by their own clocks.

Beyond what any server does, it tells the method what each exchange has cost, records the plan of each round, hurries a
long round for a newcomer, tells workers whether to stand by, sends replies in `Turns`, and outlines the run for guests at
the end of a round. Its method can also measure a compressed update for the `Screen`.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, cast

from torch import Tensor

from ..auto.outlook import why_standing_by
from ..core.clocked import ClockedMethod, Costs, Extent
from ..core.method import Message, ServerMethod
from ..core.server import NotFinite
from ..core.tree import leaves
from ..core.units import Minibatches
from ..kernels.vector import is_large
from ..parameter_server.server import ServerMachine, Visit, WorkerSession
from ..runtime.protocol.accounts.minibatches import MAIN
from ..runtime.protocol.accounts.requests import AskStandby, LeaseRequest
from ..runtime.protocol.config import RunConfig
from ..runtime.protocol.hosting.admission import Parse, Refusal
from ..runtime.protocol.hosting.sessions import State, is_near
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import INFO
from ..storage.outlines import OLD_COPY, Entries, entries_of
from ..trace import Decision, Notice, Operations
from .turns import Turns

JUST_NOW = 0.5
"""Seconds after the last reply of a round in which no message of the next one is expected."""
SHORT_ROUND = 1.0
"""The least seconds between two outlines of a small model's rounds."""
LONG_WAIT = 5.0
"""Seconds of a round that a newcomer does not wait for. The rounds of a worker that is alone last up to minutes."""
FORCING = "To use it anyway, add --use-all to offbeat join, or set OFFBEAT_USE_ALL=1 on its machine"


class ClockedServerMachine(ServerMachine):
    """The host of a `ClockedMethod`."""

    is_clocked = True

    def __init__(self, config: RunConfig, parse: Parse, now: float, epoch: int = 0, resumed: bool = False) -> None:
        super().__init__(config, parse, now, epoch, resumed)
        self._replied = -math.inf  # when the last reply was sent
        self._round_outline: Entries | None = None  # of the model that the method has published last, if known
        self._round_version = -1  # the `ParameterServer.version` at the end of that round
        self._outlined = -math.inf  # when the last outline was taken
        self._turns = Turns()
        self._queued: dict[WorkerSession, tuple[float, Message]] = {}  # replies, each with the time of its turn
        self._recorded = 0  # the last round whose plan is in the trace
        self._benched: set[int] = set()  # the workers of which the log has last said that they stand by

    @property
    def method(self) -> ClockedMethod:
        """The method that serves messages at present."""
        return cast(ClockedMethod, self.started.method)

    # joining and leaving

    def _on_join(self, session: WorkerSession) -> None:
        if session.keeps_copy and self.started.due == math.inf:  # the last round has an outline only if one was needed
            self._round_version = -1
            self._outlined = -math.inf
        super()._on_join(session)

    def _begin_run(self, x: Tensor) -> None:
        self._recorded = 0
        super()._begin_run(x)

    def _is_near(self, session: WorkerSession) -> bool:
        return is_near(session, self.config)

    def _first_reply(self, session: WorkerSession, version: int | None) -> Message:
        near = self._is_near(session)
        invites = self.config.has_invitation
        if near:
            operations = [["near"], ["invites"]] if invites else [["near"]]
            self.records.trace(Operations(session.worker, session.incarnation, operations))
        reply = self.started.join(session.worker, version, near, invites)
        self._note_standby()
        return reply

    def _on_leave(self, session: WorkerSession, orderly: bool) -> None:
        self._leave_server(session, keeps_rest=False)

    def _leave_server(self, session: WorkerSession, keeps_rest: bool) -> None:
        """Take a worker out of the method's server, if it is in. If it ``keeps_rest``, it will still send what
        compression has held back."""
        if session.worker not in self.started.own:
            return
        holds_back = self.method.applied(self.started.own[session.worker]) == "part" and not keeps_rest
        if holds_back and self.change is None and not session.is_refused:
            steps = "1 minibatch" if session.last_steps == 1 else f"about {session.last_steps:,} minibatches"
            text = (
                f"{self.dispatcher.name_of(session.worker)} is gone before it has sent its error-feedback residual. "
                f"The model has only a part of its last updates, of {steps}. That is harmless in a run that trains on"
            )
            self.records.announce(Notice(self.seconds, self.gradients, "incomplete", text))
        self._queued.pop(session, None)
        self._benched.discard(session.worker)
        super()._on_leave(session, True)

    # standing by

    def _note_standby(self) -> None:
        """Tell the leases who stands by. Otherwise the others would hurry ahead through the data, and through a schedule
        of learning rates that follows it. Newcomers for which the run is too short count as standing by before a plan
        has them do so."""
        server = self.started
        spares = {worker for worker, own in server.own.items() if self.method.standby(server.state, own)}
        new = sorted(worker for worker in server.own.keys() - spares - {MAIN} if self._is_unplanned(worker))
        most = self.method.most_workers(self.leases.foreseen or 0, self.leases.used)
        room = most - (len(server.own) - len(spares) - len(new))
        self.leases.roster.let_stand_by(spares.union(new[max(0, room) :]))

    def _is_unplanned(self, worker: int) -> bool:
        """Whether no round has ended yet with a message of this ``worker``."""
        visits = self.sessions[worker].visits if worker in self.sessions else 0
        return visits == 0 or (visits == 1 and worker in self.started.waiting)

    def _respond(self, session: WorkerSession, frame: f.AskHost) -> f.HostAnswer:
        if isinstance(frame.request, LeaseRequest):  # the run's length is known only once a pass has begun
            self._note_standby()
        reply = super()._respond(session, frame)
        if isinstance(frame.request, AskStandby):
            reply.answer.bulletin.waits = self._is_spare(session)
        return reply

    def _is_spare(self, session: WorkerSession) -> bool:
        """Whether a worker is to stand by. It goes on when the others have finished its pass, so that its script
        keeps up with theirs."""
        server = self.started
        worker = session.worker
        self._send_replies(server.elapse(self.seconds))
        reasons = {other: self.method.standby(server.state, own) for other, own in server.own.items()}
        reason = reasons.get(worker)
        if reason is None and worker in self._benched:
            self._benched.discard(worker)
            self.records.log(f"worker {worker} takes part again", INFO)
        others = [other for other, each in reasons.items() if each is None]
        needs_model = session.keeps_copy and self.now > session.outlined_at + OLD_COPY
        if reason is None or needs_model or self.leases.shares_steps or not self.leases.is_left_to(others, worker):
            return False
        session.last_active = self.seconds
        if worker not in self._benched and (reason.steps or (reason.exchange and reason.fastest)):
            self._benched.add(worker)
            name = self.dispatcher.name_of(worker)
            self.records.announce_choice(f"{name} stands by: {why_standing_by(reason)}. {FORCING}")
        return True

    # visits

    @property
    def expects_messages(self) -> bool:
        if self.server is None or not self.sessions:
            return False
        return bool(self.server.waiting) or self.now - self._replied > JUST_NOW

    def _may_be_empty(self, report: f.Progress) -> bool:
        return True  # it then has what compression has held back

    def _unpacker(self) -> Callable[[Message], Message]:
        return self.method.message_unpacker(self.started.state)

    def _serve(self, session: WorkerSession, visit: Visit, totals: Sequence[Tensor] = ()) -> None:
        super()._serve(session, visit, totals)
        server = self.started
        if (
            session.visits == 1
            and session.worker in server.waiting
            and LONG_WAIT < server.due - self.seconds < math.inf
        ):
            self._hurry_round()

    def _hurry_round(self) -> None:
        """Ask the workers to end their round now."""
        for other in self.sessions.values():
            if other.state == State.COMPUTING and other.visits:
                self._send(other, f.Heartbeat(ends_round=True))

    def _screened(self, session: WorkerSession, visit: Visit) -> tuple[Message, Extent]:
        message = self._unpacker()(visit.message)
        extent = self.method.extent(self.started.own[session.worker], message)
        if not self._refuse_if_absurd(session, extent) and self.screen.has_strayed(visit.report):
            self._refuse(session, "has sent an update in which its loss and its weights have leapt", is_finite=True)
        return message, extent

    def _measure(self, session: WorkerSession, visit: Visit) -> tuple[float, dict[str, float]]:
        costs = self._inform(session, visit)
        gap, figures = super()._measure(session, visit)
        return gap, figures | costs

    def _is_measured(self, session: WorkerSession) -> bool:
        return True

    def _inform(self, session: WorkerSession, visit: Visit) -> dict[str, float]:
        """Tell the method what the last exchange has cost. Returns that as figures for the trace."""
        report = visit.report
        before = session.computed
        session.computed = self.computed
        if report.handed_in or not visit.push.gradients:
            return {}
        size = session.reply_bytes + visit.bytes
        wire = report.wire + session.wire
        if not self._is_near(session):
            self._turns.observe(session.reply_bytes, report.wire)
        crowding = 0.0 if report.load is None else report.load.crowding
        usage = self.records.usage_with(session.worker, report, visit.push.gradients)
        costs = Costs(
            size,
            wire,
            report.coding,
            self.computed - before,
            total=usage.steps_for(self.leases.foreseen),
            crowding=crowding,
            earlier=usage.steps_for(Minibatches(self.leases.skipped)),
            was_held=self.leases.roster.stay(session.worker).was_held,
        )
        self.started.inform(session.worker, costs)
        return costs.figures()

    def _not_finite(self, session: WorkerSession, visit: Visit, error: NotFinite) -> Refusal:
        # no gradient is to blame, because the workers skip those that are not finite
        self._refuse(session, "has sent an update that is not finite", is_finite=False)
        return super()._not_finite(session, visit, error)

    def _record(self, session: WorkerSession, visit: Visit, figures: dict[str, float]) -> None:
        self.screen.accept_report(visit.report)
        super()._record(session, visit, figures)

    # replies

    def _send_replies(self, replies: dict[int, Message]) -> None:
        state = self.started.state
        if (round := self.method.round(state)) > self._recorded:
            self._recorded = round
            self.records.trace(Decision(self.seconds, round, self.method.plan(state)))
            self._note_standby()
        self._outline_round()
        sessions = {self.sessions[worker]: reply for worker, reply in replies.items() if worker in self.sessions}
        sizes = {session: size for session, reply in sessions.items() if (size := self._shared_bytes(session, reply))}
        pause = self._turns.pause(len(sizes), min(sizes.values())) if len(sizes) > 1 else 0.0
        turns = {session: self.now + k * pause for k, session in enumerate(sizes)}
        for session, reply in sessions.items():
            if turns.get(session, self.now) > self.now:
                self._queued[session] = turns[session], reply
            else:
                self._send_reply(session, reply)

    def _shared_bytes(self, session: WorkerSession, reply: Message) -> int:
        """The bytes that a reply puts on the host's link, if it may wait for its turn. A dense one does not, because it
        would keep a copy of the model."""
        tensors = leaves(reply)
        is_dense = any(t.is_floating_point() and t.numel() == self.admission.parameters for t in tensors)
        return 0 if self._is_near(session) or is_dense else sum(t.nbytes for t in tensors)

    @property
    def deadline(self) -> float:
        return min([super().deadline, *(turn for turn, _ in self._queued.values())])

    def _after_event(self) -> None:
        for session, (turn, reply) in list(self._queued.items()):
            if turn <= self.now:
                del self._queued[session]
                self._send_reply(session, reply)
        super()._after_event()

    def _send_reply(self, session: WorkerSession, reply: Message, known: Sequence[int] = ()) -> None:
        self._replied = self.now
        super()._send_reply(session, reply, known)

    def _next_length(self, reply: Message) -> int | None:
        return None

    def _outline_round(self) -> None:
        """If a round has just ended, take its outline: only now has the model all minibatches that count."""
        server = self.started
        if server.due < math.inf or server.version == self._round_version:
            return
        self._round_outline = None
        self._round_version = server.version
        keepers = {worker for worker, session in self.sessions.items() if session.keeps_copy}
        is_due = is_large(self.admission.parameters) or self.now >= self._outlined + SHORT_ROUND
        if (is_due and keepers) or keepers & self.leases.roster.standing_by:  # a spare needs each of its few models
            self._round_outline = entries_of(self.outline())
            self._outlined = self.now

    def _outline_before(self, session: WorkerSession, reply: Message) -> None:
        method = self.method
        if not session.keeps_copy or self._round_outline is None:
            return
        held = method.held(method.init(reply))
        if held and held[0] == method.round(self.started.state):  # the reply to a worker that stands by has no updates
            self._send_outline(session, self._round_outline, held[0])

    # snapshots

    def _saved(self, state: Any) -> dict[str, Any]:
        return self.method.saved(state)

    def _numbers(self, state: Any) -> dict[str, Any]:
        return {name: value for name, value in self._saved(state).items() if not isinstance(value, Tensor)}

    def _restored(self, method: ServerMethod, content: dict[str, Any]) -> Any:
        def placed(value: Any) -> Any:
            return self._placed(value) if isinstance(value, Tensor) else value

        assert isinstance(method, ClockedMethod)
        saved = content["numbers"] | {"x": content["x"]} if "numbers" in content else content["state"]
        state = method.restored({k: placed(v) for k, v in saved.items()})
        self._recorded = method.round(state)
        return state
