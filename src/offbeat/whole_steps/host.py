"""`WholeSteps`: the host of local SGD with a `ClockedMethod`, whose workers end their rounds by their own clocks.

It is a parameter server with parts of its own, which add what timed rounds need:

    RoundModel      saves the method's state by name
    RoundInspector  measures compressed updates, and tells the method what each exchange has cost
    RoundReplies    lets guests take turns at the host's link, and sends them outlines of the run at the end of a round
    StandbyDesk     tells workers that would not speed the run up to stand by
"""

import math
from collections.abc import Callable, Sequence
from statistics import median
from typing import Any, cast

from torch import Tensor

from ..auto.outlook import why_standing_by
from ..core.clocked import ClockedMethod, Costs, Extent
from ..core.method import Message, ServerMethod
from ..core.server import NotFinite
from ..core.tree import leaves
from ..core.units import Minibatches
from ..kernels.vector import is_large
from ..parameter_server.hosted_model import ServerModel, Visit, WorkerSession
from ..parameter_server.server import Inspector, ReplySender, ServerMode
from ..runtime.protocol.accounts.minibatches import MAIN
from ..runtime.protocol.accounts.requests import AskStandby, LeaseRequest
from ..runtime.protocol.hosting.admission import Refusal
from ..runtime.protocol.hosting.mode import HostedRun
from ..runtime.protocol.hosting.sessions import State, is_near
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import INFO
from ..storage.snapshot import OLD_COPY, Entries, entries_of
from ..trace import Decision, Operations

LARGE = 1 << 18
"""Bytes of a reply from which its download can be timed, and turns may pay."""
TRIAL = 64
"""Rounds from one comparison to the next."""


class Turns:
    """Spaces the replies of a round, so that guests take turns at the host's link.

    If k replies share the link, all of them arrive after k times the time of one. The next messages then leave together
    too, so an exchange takes 2 k such times. In turns, the first guests upload while the last ones download, and it
    takes k + 1. That holds only if the host's link is the narrow one. If each guest has a slow link of its own, turns
    only add waiting. So now and then, one round goes without turns and the next one with them, and their downloads are
    compared.
    """

    def __init__(self) -> None:
        self._guests = 0  # that got a reply in the last round
        self._rounds = 0  # since the last comparison began
        self._spacing = 0.0  # seconds for each byte of a reply; 0: no turns
        self._downloads: list[float] = []  # seconds for each byte, of the last round's replies

    def observe(self, size: int, seconds: float) -> None:
        """Record that a guest's last reply of ``size`` bytes was on the wire for this many ``seconds``."""
        if size >= LARGE and seconds > 0:
            self._downloads = [*self._downloads[-self._guests :], seconds / size]

    def pause(self, guests: int, size: int) -> float:
        """The seconds between two replies of a round that ends now, with ``size`` bytes for each of this many
        ``guests``."""
        downloads, self._downloads = self._downloads, []
        if guests < 2 or size < LARGE:
            return 0.0
        self._rounds += 1
        if guests > self._guests or self._rounds >= TRIAL or (self._rounds <= 2 and not downloads):
            self._guests, self._rounds, self._spacing = guests, 0, 0.0
        elif self._rounds == 1:  # the downloads were side by side
            self._spacing = median(downloads) / self._guests
        elif self._rounds == 2 and median(downloads) > self._spacing * (1 + self._guests) / 2:
            self._spacing = 0.0  # alone on the host's link, they were hardly faster
        return self._spacing * size


JUST_NOW = 0.5
"""Seconds after the last reply of a round in which no message of the next one is expected."""
SHORT_ROUND = 1.0
"""The least seconds between two outlines of a small model's rounds."""
LONG_WAIT = 5.0
"""Seconds of a round that a newcomer does not wait for. The rounds of a worker that is alone last up to minutes."""
FORCING = "To use it anyway, add --use-all to offbeat join, or set OFFBEAT_USE_ALL=1 on its machine"


class WholeSteps:
    """The host's side of whole steps: a `server` with the parts of this module, and the workers that take such
    steps."""

    def __init__(self, run: HostedRun[WorkerSession]) -> None:
        self._run, turns = run, Turns()
        self.model = RoundModel(run)
        self.standby = StandbyDesk(run, self.model)
        self.replies = RoundReplies(run, self.model, turns, self.standby.update_roster)
        self.server = ServerMode(run, (self.model, RoundInspector(run, self.model, turns), self.replies))

    def join(self, session: WorkerSession, version: int | None) -> Message:
        """Add a worker that has this ``version`` of the model, or None, to the method's server. Returns its first
        reply."""
        near, invites = is_near(session, self._run.config), self._run.config.has_invitation
        if near:
            operations = [["near"], ["invites"]] if invites else [["near"]]
            self._run.records.trace(Operations(session.worker, session.incarnation, operations))
        reply = self.model.started.join(session.worker, version, near, invites)
        self.standby.update_roster()
        return reply

    def leave(self, session: WorkerSession, keeps_residual: bool) -> None:
        """Take a worker out of the method's server, if it is in.

        If it ``keeps_residual``, it will still send what compression has held back. Otherwise the run says that this is
        lost.
        """
        run, own = self._run, self.model.started.own
        if session.worker not in own:
            return
        holds_back = self.model.method.applied(own[session.worker]) == "part" and not keeps_residual
        if holds_back and run.change is None and not session.is_refused:
            steps = "1 minibatch" if session.last_steps == 1 else f"about {session.last_steps:,} minibatches"
            text = (
                f"{run.dispatcher.name_of(session.worker)} is gone before it has sent its error-feedback residual. "
                f"The model has only a part of its last updates, of {steps}. That is harmless in a run that trains on"
            )
            run.announce("incomplete", text)
        self.replies.drop_queued(session)
        self.standby.announced.discard(session.worker)
        self.server.on_leave(session, True)

    def respond(self, session: WorkerSession, frame: f.AskHost) -> f.HostAnswer:
        """Carry out a worker's request, and return the answer. That to `AskStandby` says whether it is to stand by."""
        if isinstance(frame.request, LeaseRequest):  # the run's length is known only once a pass has begun
            self.standby.update_roster()
        reply = self._run.records.respond(session, frame)
        if isinstance(frame.request, AskStandby):
            self.replies.send_elapsed()
            reply.answer.bulletin.waits = self.standby.decide(session, frame.request.is_idle)
        return reply


class RoundModel(ServerModel):
    """The model of a `ClockedMethod`, which says itself what a snapshot needs of its state."""

    recorded_round = 0
    """The last round whose plan is in the trace."""

    @property
    def method(self) -> ClockedMethod:
        """The method that serves messages at present."""
        return cast(ClockedMethod, self.started.method)

    @property
    def round(self) -> int:
        """The number of the method's present round."""
        return self.method.round(self.started.state)

    def begin(self, x: Tensor) -> None:
        self.recorded_round = 0
        super().begin(x)

    def is_measured(self, session: WorkerSession) -> bool:
        return True

    def _saved(self, state: Any) -> dict[str, Any]:
        return self.method.saved(state)

    def _numbers(self, state: Any) -> dict[str, Any]:
        return {name: value for name, value in self._saved(state).items() if not isinstance(value, Tensor)}

    def _restored(self, method: ServerMethod, saved: dict[str, Any]) -> Any:
        def placed(value: Any) -> Any:
            return self._placed(value) if isinstance(value, Tensor) else value

        assert isinstance(method, ClockedMethod)
        entries = saved["numbers"] | {"x": saved["x"]} if "numbers" in saved else saved["state"]
        state = method.restored({k: placed(v) for k, v in entries.items()})
        self.recorded_round = method.round(state)
        return state


class StandbyDesk:
    """Tells workers whether to stand by, as the method has planned, and keeps the run's roster in line with that."""

    def __init__(self, run: HostedRun[WorkerSession], model: RoundModel) -> None:
        self._run, self._model = run, model
        self.announced: set[int] = set()
        """The workers of which the log has last said that they stand by."""

    def update_roster(self) -> None:
        """Tell the leases who stands by.

        Otherwise the others would hurry ahead through the data, and through a schedule of learning rates that follows
        it. Newcomers for which the run is too short count as standing by before a plan has them do so.
        """
        server, method, leases = self._model.started, self._model.method, self._run.leases
        spares = {worker for worker, own in server.own.items() if method.standby(server.state, own)}
        new = sorted(worker for worker in server.own.keys() - spares - {MAIN} if self._is_unplanned(worker))
        most = method.most_workers(leases.foreseen or 0, leases.used)
        room = most - (len(server.own) - len(spares) - len(new))
        leases.roster.let_stand_by(spares.union(new[max(0, room) :]))

    def _is_unplanned(self, worker: int) -> bool:
        """Whether no round has ended yet with a message of this ``worker``."""
        visits = self._run.sessions[worker].visits if worker in self._run.sessions else 0
        return visits == 0 or (visits == 1 and worker in self._model.started.waiting)

    def decide(self, session: WorkerSession, is_idle: bool) -> bool:
        """Return whether a worker that asks is to stand by, and announce a change.

        It goes on when the others have finished its pass, so that its script keeps up with theirs. One that
        ``is_idle`` also goes on for a step when its copy of the run is old, since it then fetches the model.
        """
        run, server, worker = self._run, self._model.started, session.worker
        reasons = {other: self._model.method.standby(server.state, own) for other, own in server.own.items()}
        reason = reasons.get(worker)
        if reason is None and worker in self.announced:
            self.announced.discard(worker)
            run.records.log(f"worker {worker} takes part again", INFO)
        others = [other for other, each in reasons.items() if each is None]
        needs_model = is_idle and session.keeps_copy and run.now > session.outlined_at + OLD_COPY
        if reason is None or needs_model or run.leases.shares_steps or not run.leases.is_left_to(others, worker):
            return False
        session.last_active = run.seconds
        if worker not in self.announced and (reason.steps or (reason.exchange and reason.fastest)):
            self.announced.add(worker)
            name = run.dispatcher.name_of(worker)
            run.records.announce_choice(f"{name} stands by: {why_standing_by(reason)}. {FORCING}")
        return True


class RoundInspector(Inspector):
    """Inspects the updates of whole steps, which the method can measure even when they are compressed.

    It also tells the method what each exchange has cost, and tells ``turns`` how long each download has taken.
    """

    _model: RoundModel

    def __init__(self, run: HostedRun[WorkerSession], model: RoundModel, turns: Turns) -> None:
        super().__init__(run, model)
        self._turns = turns

    def may_be_empty(self, report: f.Progress) -> bool:
        return True  # it then has what compression has held back

    def unpacker(self) -> Callable[[Message], Message]:
        return self._model.method.message_unpacker(self._model.started.state)

    def check(self, session: WorkerSession, visit: Visit) -> tuple[Message, Extent]:
        message = self.unpacker()(visit.message)
        extent = self._model.method.extent(self._model.started.own[session.worker], message)
        if not self._refuse_if_absurd(session, extent) and self.screen.has_strayed(visit.report):
            self.refuse(session, "has sent an update in which its loss and its weights have leapt", is_finite=True)
        return message, extent

    def measure(self, session: WorkerSession, visit: Visit) -> tuple[float, dict[str, float]]:
        costs = self._report_costs(session, visit)
        gap, figures = super().measure(session, visit)
        return gap, figures | costs

    def _report_costs(self, session: WorkerSession, visit: Visit) -> dict[str, float]:
        """Tell the method what the last exchange has cost. Returns that as figures for the trace."""
        run, report = self._run, visit.report
        before = session.computed
        session.computed = run.computed
        if report.handed_in or not visit.push.gradients:
            return {}
        size = session.reply_bytes + visit.bytes
        wire = report.wire + session.wire
        if not is_near(session, run.config):
            self._turns.observe(session.reply_bytes, report.wire)
        crowding = 0.0 if report.load is None else report.load.crowding
        usage = run.records.usage_with(session.worker, report, visit.push.gradients)
        costs = Costs(
            size,
            wire,
            report.coding,
            run.computed - before,
            total=usage.steps_for(run.leases.foreseen),
            crowding=crowding,
            earlier=usage.steps_for(Minibatches(run.leases.skipped)),
            was_held=run.leases.roster.stay(session.worker).was_held,
        )
        self._model.started.inform(session.worker, costs)
        return costs.figures()

    def record_not_finite(self, session: WorkerSession, visit: Visit, error: NotFinite) -> Refusal:
        # no gradient is to blame, because the workers skip those that are not finite
        self.refuse(session, "has sent an update that is not finite", is_finite=False)
        return super().record_not_finite(session, visit, error)

    def record(self, session: WorkerSession, visit: Visit, figures: dict[str, float]) -> None:
        self.screen.accept_report(visit.report)
        super().record(session, visit, figures)


class RoundReplies(ReplySender):
    """Sends the replies at the end of a round, and records that round's plan.

    Large replies to guests leave in ``turns``. A guest that keeps a copy of the run gets the round's outline before its
    reply. ``on_new_round`` is called once for each round, before its replies are sent.
    """

    _model: RoundModel

    def __init__(
        self, run: HostedRun[WorkerSession], model: RoundModel, turns: Turns, on_new_round: Callable[[], None]
    ) -> None:
        super().__init__(run, model)
        self._turns, self._on_new_round = turns, on_new_round
        self._queued: dict[WorkerSession, tuple[float, Message]] = {}  # replies, each with the time of its turn
        self._replied = -math.inf  # when the last reply was sent
        self._round_outline: Entries | None = None  # of the model that the method has published last, if known
        self._round_version = -1  # the `ParameterServer.version` at the end of that round
        self._outlined = -math.inf  # when the last outline was taken

    @property
    def expects_messages(self) -> bool:
        """Whether workers may send their messages soon, because no round has just ended."""
        if not (self._model.exists and self._run.sessions):
            return False
        return bool(self._model.started.waiting) or self._run.now - self._replied > JUST_NOW

    def send(self, session: WorkerSession, reply: Message, known: Sequence[int] = ()) -> None:
        self._replied = self._run.now
        super().send(session, reply, known)

    def send_all(self, replies: dict[int, Message]) -> None:
        run, model = self._run, self._model
        if (round := model.round) > model.recorded_round:
            model.recorded_round = round
            run.records.trace(Decision(run.seconds, round, model.method.plan(model.started.state)))
            self._on_new_round()
        self._outline_round()
        sessions = {run.sessions[worker]: reply for worker, reply in replies.items() if worker in run.sessions}
        sizes = {session: size for session, reply in sessions.items() if (size := self._shared_bytes(session, reply))}
        pause = self._turns.pause(len(sizes), min(sizes.values())) if len(sizes) > 1 else 0.0
        turns = {session: run.now + k * pause for k, session in enumerate(sizes)}
        for session, reply in sessions.items():
            if turns.get(session, run.now) > run.now:
                self._queued[session] = turns[session], reply
            else:
                self.send(session, reply)

    def send_after_visit(self, session: WorkerSession, replies: dict[int, Message]) -> None:
        """If a newcomer would have to wait long for its reply, also ask the other workers to end their round now."""
        super().send_after_visit(session, replies)
        run, server = self._run, self._model.started
        if session.visits == 1 and session.worker in server.waiting and LONG_WAIT < server.due - run.seconds < math.inf:
            for other in run.sessions.values():
                if other.state == State.COMPUTING and other.visits:
                    run.send(other, f.Heartbeat(ends_round=True))

    def _gradients_after(self, reply: Message) -> int | None:
        return None  # the worker's clock decides

    # turns

    def _shared_bytes(self, session: WorkerSession, reply: Message) -> int:
        """The bytes that a reply puts on the host's link, if it may wait for its turn. A dense one does not, because it
        would keep a copy of the model."""
        tensors = leaves(reply)
        is_dense = any(t.is_floating_point() and t.numel() == self._run.admission.parameters for t in tensors)
        return 0 if is_near(session, self._run.config) or is_dense else sum(t.nbytes for t in tensors)

    @property
    def next_turn(self) -> float:
        """The time at which the next queued reply is due."""
        return min((turn for turn, _ in self._queued.values()), default=math.inf)

    def send_queued(self) -> None:
        """Send the replies whose turn has come."""
        for session, (turn, reply) in list(self._queued.items()):
            if turn <= self._run.now:
                del self._queued[session]
                self.send(session, reply)

    def drop_queued(self, session: WorkerSession) -> None:
        """Forget the reply that waits for the turn of a worker that leaves."""
        self._queued.pop(session, None)

    # outlines

    def prepare_outline(self, newcomer: WorkerSession) -> None:
        """Have the last round outlined again for a ``newcomer`` that needs it: it has an outline only if one was
        needed."""
        if newcomer.keeps_copy and self._model.started.due == math.inf:
            self._round_version, self._outlined = -1, -math.inf

    def skip_outline(self) -> None:
        """Take no outline of the model's present version, and drop that of the one before."""
        self._round_outline, self._round_version = None, self._model.started.version

    def _outline_round(self) -> None:
        """If a round has just ended, take its outline: only now has the model all minibatches that count."""
        run, server = self._run, self._model.started
        if server.due < math.inf or server.version == self._round_version:
            return
        self._round_outline, self._round_version = None, server.version
        keepers = {worker for worker, session in run.sessions.items() if session.keeps_copy}
        is_due = is_large(run.admission.parameters) or run.now >= self._outlined + SHORT_ROUND
        if (is_due and keepers) or keepers & run.leases.roster.standing_by:  # a spare needs each of its few models
            self._round_outline, self._outlined = entries_of(run.outline()), run.now

    def _send_outline(self, session: WorkerSession, reply: Message) -> None:
        method = self._model.method
        if not session.keeps_copy or self._round_outline is None:
            return
        held = method.held(method.init(reply))
        if held and held[0] == self._model.round:  # the reply to a worker that stands by has no updates
            self._run.send_outline(session, self._round_outline, held[0])
