"""`HostState`: all that a host knows and decides, without I/O.

`HostState.handle` takes an event and the time, and returns effects in the order in which they are to be carried out. It
has no socket, thread, lock, file or clock: `offbeat.host.host.Host` runs it on a network. What depends on the run's
method is left to its mode: see `hosting.mode`.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, field, fields
from functools import partial
from typing import Any

from torch import Tensor

from ...auto.divergence import BestModel
from ...core.method import Method
from ...kernels.vector import vectors
from ...storage.lineage import saved_state
from ...tensors.model_state import ModelState, RunValues, Values, overlaid
from ...tensors.parcel import Payload
from ...trace import Incident
from .accounts.lifecycle import MAIN_PATIENCE, End
from .accounts.minibatches import MAIN
from .accounts.notes import SHARING
from .accounts.requests import HostRequest, RequestAtEnd
from .config import RunConfig
from .hosting.admission import Parse
from .hosting.calls import Calls
from .hosting.checkpoint_transport import CheckpointTransport
from .hosting.join_handler import JoinHandler, new_pilot
from .hosting.mode import HostedRun, HostMode
from .hosting.sessions import DUE, Session, State
from .hosting.state_transfers import StateTransfers
from .wire import frames as f
from .wire.events import (
    INFO,
    WARNING,
    Close,
    Closed,
    DeadlinePassed,
    Effect,
    Event,
    Link,
    Opened,
    PartReceived,
    Received,
    Save,
    Store,
    Transmit,
)


@dataclass(frozen=True)
class FromSnapshot:
    """A new process resumes a run from a snapshot, or takes it over from a guest's copy."""

    saved: dict[str, Any]
    where: str
    """Names the snapshot in messages."""
    restarted: bool = False
    """Whether all workers were started again too, so that none has ended its loop."""
    model_state: ModelState = field(default_factory=ModelState)
    """The run's frozen parameters and buffers, which are stored apart from the snapshots."""


@dataclass(frozen=True)
class FromCheckpoint:
    """A run with shared steps goes back to a checkpoint of its main worker."""

    previous: HostState
    saved: dict[str, Any]
    """The checkpoint's weights and accounts, in the form of a snapshot."""
    text: str
    """What the terminals are told."""


@dataclass(frozen=True)
class FromEarlierModel:
    """A run that has diverged rolls back to other weights, with a new method. Its accounts go on."""

    previous: HostState
    x: Tensor  # [d]


type Restoration = FromSnapshot | FromCheckpoint | FromEarlierModel
"""What a new `HostState` continues from."""


class HostState:
    """The state of a run at its host. It handles what all runs share, and passes the rest on to the run's `mode`.

    Workers join through `joining`, and wait for the result through `ending`. The mode is chosen as soon as the method
    is known: from ``config``, from a snapshot, or from the first worker. It stays from the moment that the run has a
    model. A run that goes back to an earlier model gets a new `HostState`: see `restore`.

    Args:
        config: The run's settings.
        parse: Makes a method from its ``repr``.
        mode_for: Returns the class of the mode that hosts a method, and `HostMode` itself for None.
        now: The present time, in seconds.
        incarnation_base: Incarnations are numbered from this + 1 on. Each new host of a run needs a base above all
            earlier numbers, such as the time in milliseconds: a crashed host may have given numbers after its last
            snapshot, to workers that are still alive.
        resumed: Whether an earlier process has hosted the run, so that gradients may have been lost.
    """

    def __init__(
        self,
        config: RunConfig,
        parse: Parse,
        mode_for: Callable[[Method | None], type[HostMode[Any]]],
        now: float,
        incarnation_base: int = 0,
        resumed: bool = False,
    ) -> None:
        self.run = run = HostedRun[Session](
            config, parse, now, incarnation_base, resumed, end_session=self._end_session, outline=self.outline
        )
        self.config, self.admission, self.links, self.sessions = config, run.admission, run.links, run.sessions
        self.leases, self.dispatcher, self.lifecycle, self.records = (
            run.leases,
            run.dispatcher,
            run.lifecycle,
            run.records,
        )
        self._mode_for = mode_for
        self.mode = mode_for(config.method)(run)
        self.dispatcher.role_of = lambda worker: self.mode.role_of(worker)
        self.records.is_suspect = lambda worker: self.mode.is_suspect(worker)
        self.transfers = StateTransfers(run, complete_joining=lambda session: self.joining.complete(session))
        self.joining: JoinHandler = JoinHandler(run, self.transfers, lambda: self.mode, self._choose_mode)
        self.ending = EndHandler(run, lambda: self.running)
        self.calls = Calls(run)
        self.checkpoint_transport = CheckpointTransport()
        self.last_left: int | None = None
        """The worker whose session has ended last."""
        self._next_beat = now + config.beat  # when heartbeats are sent next

    def _choose_mode(self) -> bool:
        """Give the run the mode of the method on which `Admission` has agreed. Returns whether that is a new one.

        This happens only before the run has a model. Processes that are connected already keep their connections.
        """
        mode_class = self._mode_for(self.admission.method)
        if type(self.mode) is mode_class:
            return False
        self.mode = mode_class(self.run)
        for link, old in self.links.items():
            self.links[link] = mode_class.session_class(
                **{each.name: getattr(old, each.name) for each in fields(Session)}
            )
        return True

    @property
    def running(self) -> bool:
        """Whether the run has a model."""
        return self.mode.model.exists

    @property
    def gradients(self) -> int:
        """The number of gradients that all workers together have delivered so far."""
        return self.records.gradients

    @property
    def model_state(self) -> ModelState:
        """The frozen parameters and buffers of the run."""
        return self.run.model_state

    def result(self) -> Tensor:
        """The run's model [d], with the weights that scripts have set after their last steps."""
        x, values = self.mode.model.x(), self.ending.values
        return x if values is None else overlaid(x, values.x)

    @property
    def over(self) -> bool:
        """Whether the run is complete, and no worker needs its result any longer."""
        return self.ending.awaited is End.COMPLETE and not self.run.enders

    @property
    def is_done(self) -> bool:
        """Whether the run's work is done, or scripts have said that it is to end. Workers may still be connected."""
        return self.lifecycle.is_done(self.gradients)

    @property
    def trained(self) -> bool:
        """Whether some training loops have ended, and no minibatch is left."""
        return self.lifecycle.is_trained(self.gradients)

    @property
    def _has_begun(self) -> bool:
        """Whether training has begun. In a loop without passes, another worker's gradient may precede the main
        one's."""
        return self.lifecycle.has_begun or self.gradients > 0

    # events

    @property
    def deadline(self) -> float:
        """The time at which `handle` needs the next `DeadlinePassed` event."""
        return min(self._next_beat, self.mode.deadline)

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        """Raise `Corrupt` unless ``frame`` is due on this connection, with a payload of ``length`` bytes.

        It is called before the payload is read, so that no process can make the host allocate what it does not expect.
        """
        session = self.links.get(link)
        if session is None:
            return
        is_opening = isinstance(frame, f.Hello | f.OfferState | f.AwaitEnd | f.AskRelay | f.TakeCall)
        begins_anew = session.buffers is not None and is_opening
        session.require(type(frame) in DUE[session.state] and not begins_anew, f"sends {type(frame).__name__}")
        expected = 0
        if isinstance(frame, f.StateTensor):
            expected = self.transfers.payload_size(session, frame)
        elif isinstance(frame, f.Model | f.SetValues):
            expected = self.run.model_form.bytes
        elif session.worker in self.sessions:
            expected = self.mode.payload_size(session, frame)
        session.require(
            length == expected, f"sends {length:,} bytes with {type(frame).__name__} instead of {expected:,} bytes"
        )

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle an event at the time ``now``, and return its effects in the order in which they are to be carried
        out."""
        run, had_begun = self.run, self._has_begun
        run.now, run.effects = now, []
        match event:
            case Opened(link, _, is_local):
                self.links[link] = self.mode.session_class(link, is_local, now)
            case Received(link, frame, payload, wire):
                if (session := self.links.get(link)) is not None:
                    session.last_received, session.wire = now, wire
                    run.call_guarded(session, partial(self._on_frame, session, frame, payload))
            case PartReceived(link, is_transferring):
                if (session := self.links.get(link)) is not None:
                    session.last_received = now
                    if is_transferring:  # its script also waits for the separate connection of an `AwaitEnd`
                        self.sessions.get(session.ender, session).last_active = run.seconds
            case Closed(link, reason, _, error):
                if (session := self.links.get(link)) is not None:
                    name = f"worker {session.worker}: " if session.worker >= 0 else ""
                    self.records.warn(f"{name}{reason}" if error is None else f"refused: {error}")
                    self.records.refused += error is not None
                    self._end_session(session, False)
            case DeadlinePassed() if now >= self._next_beat:
                # frames that arrived during a pause of this process are handled before this event
                self._check_heartbeats()
        if self.lifecycle.has_main and self._has_begun and not had_begun:
            # workers keep no copy of the start, so a restarted host would begin with trained weights
            run.emit(Save())
        if self.running:
            self.mode.after_event()
        self.ending.after_event()
        effects, run.effects = run.effects, []  # they may refer to whole models
        return effects

    def _on_frame(self, session: Session, frame: f.Frame, payload: Payload) -> None:
        """Handle an admitted frame, or pass it to the part that does."""
        run = self.run
        self.checkpoint_transport.observe(session, frame, run.now)
        match frame:
            case f.PartTaken():
                pass
            case f.Heartbeat():
                session.computing = frame.computing
                if frame.has_stepped:
                    session.last_active = run.seconds
                if session.state == State.CONNECTED:  # it waits until the host has written all files and disconnects
                    session.state = State.STAYING
            case f.Refused(reason):
                self.records.warn(f"{session.name} has refused a frame of this host: {reason[:1000]}")
                self._end_session(session, False)
            case f.Hello():
                session.hello = frame
                self.joining.on_hello(session, frame)
            case f.Model() if session.state == State.JOINING:
                self.joining.on_first_model(session, payload)
            case f.StateTensor():
                assert isinstance(payload, Tensor)
                self.transfers.on_tensor(session, frame, payload)
            case f.StateTaken():
                self.transfers.on_taken(session)
            case f.OfferState():
                self.transfers.on_offer(session, frame)
            case f.AskBuffers():
                self.transfers.on_ask_buffers(session, frame, frame.worker in run.joins)
            case f.AskRelay():
                self.calls.on_ask(session, frame)
            case f.TakeCall():
                self.calls.on_take(session, frame)
            case f.SetValues(is_load):
                self.ending.on_values(session, Values(run.model_form.unpack(payload, None), is_load))
            case f.AwaitEnd(worker, stage):
                session.require(self.running, "waits for the end of a run that has not begun")
                session.state, session.ender, session.stage = State.ENDING, worker, stage
            case f.AskHost(request) if session.state == State.ENDING:
                self.ending.on_request(session, request)
            case f.AskModel() if frame.held is None or not self.mode.model.has_differences:
                session.require(frame.held is None, "requests a difference, which this method does not have")
                x = self.result() if session.state == State.ENDING else self.mode.model.x()
                run.send(session, f.Model(), run.model_form.pack(x))
            case _:
                self.mode.on_frame(session, frame, payload)

    def _check_heartbeats(self) -> None:
        """Send heartbeats, and end the sessions of workers that have timed out."""
        run = self.run
        self._next_beat = run.now + self.config.beat
        for link in list(self.links):
            if (session := self.links.get(link)) is None:  # a call has ended with its peer
                continue
            if session.state in (State.QUEUED, State.CALLING):
                session.last_received = run.now  # it sends no heartbeats before its `Welcome` or `Relayed`
            silence = run.now - session.last_received
            if silence > self.config.timeout:
                self.records.warn(f"{session.name} was silent for {silence:.0f} s; state: {session.activity()}")
                run.dismiss(session, "this worker was silent for too long", "lost")
            else:
                run.send(session, f.Heartbeat())
                self.records.log_quiet(session)
        self.calls.on_beat()
        self.transfers.pass_on()
        self.joining.check_start()

    def admit_main(self, now: float) -> list[Effect]:
        """Let the main worker join, because the run stands at its newest checkpoint, or does not go back to any."""
        self.run.now, self.run.effects = now, []
        self.joining.admit_main()
        return self.run.effects

    # leaving

    def _end_session(self, session: Session, orderly: bool, host_stops: bool = False) -> None:
        """End a session and close its connection, unless that has happened already.

        A worker that has joined counts as left if ``orderly``, else as crashed. If the ``host_stops``, it loses its
        undelivered gradients as in a crash, but counts as left.
        """
        run, worker = self.run, session.worker
        if self.links.pop(session.link, None) is None:
            return
        was_joining, session.state = session.state == State.JOINING, State.GONE
        run.emit(Close(session.link))
        self.calls.on_end(session)
        self.checkpoint_transport.forget(session)
        if was_joining and not self.running:
            self.joining.admit_queued()  # one of them becomes the first worker
        if self.sessions.get(worker) is not session:
            return
        del self.sessions[worker]
        self.lifecycle.idle_since, self.last_left = run.now, worker
        returned = self.dispatcher.leave(worker)
        lost = 0 if orderly else min(returned, session.undelivered)
        has_crashed = not (orderly or host_stops)
        self.records.trace(Incident(run.seconds, worker, "crashed" if has_crashed else "left", lost))
        self.mode.on_leave(session, orderly)
        if not orderly:
            self.model_state.buffers.pop(worker, None)
        if has_crashed:
            self.lifecycle.lost.add(worker)
        outcome = "has left" if orderly else "is disconnected because the host stops" if host_stops else "is lost"
        self.records.log(f"worker {worker} {outcome}", WARNING if has_crashed else INFO)
        if orderly and worker in self.lifecycle.finished and self.ending.awaited is not End.COMPLETE:
            run.emit(Save())  # a resumed host must not wait for this worker

    def disconnect_all(self) -> list[Effect]:
        """End all sessions, except those of processes that wait until the host has written its files."""
        self.run.effects = []
        for session in list(self.links.values()):
            if session.state != State.STAYING:
                self._end_session(session, False, host_stops=True)
        return self.run.effects

    def hand_over(self, reason: str) -> list[Effect]:
        """Tell all workers to join again, because a state with an earlier model takes over. None counts as crashed."""
        run = self.run
        run.effects = []
        sessions = [session for session in self.links.values() if session.state != State.STAYING]
        for session in sessions:
            run.send(session, f.Refused(reason, "lost", self.config.timeout))
        for session in sessions:
            self._end_session(session, True)
        # a worker that leaves may release replies to the others, which would be of the abandoned model
        return [each for each in run.effects if not isinstance(each, Transmit) or isinstance(each.frame, f.Refused)]

    # saving

    def offer_snapshot(self, number: int) -> None:
        """Let the watchdog judge the model of the snapshot ``number``, which is about to be taken.

        A coordinator's model may be old, so that the next gradients say nothing about it. Then it is not offered.
        """
        pilot, kept = self.records.pilot, self.records.kept
        if pilot is not None and self.mode.model.take_freshness():
            kept.offer(number, pilot.watchdog)

    def metadata(self) -> dict[str, Any]:
        """All entries of a snapshot except those of the model, which `HostModel.lazy_state_dict` gives."""
        values = self.ending.values
        return {
            **self.admission.state_dict(),
            "choices": self.config.choices(),
            **self.model_state.changes(),
            "seconds": self.run.seconds,
            "trained": self.records.trained,
            "incarnation": self.run.incarnation,
            "steps": dict(self.records.steps),
            "inherited": dict(self.records.inherited),
            "helped": dict(self.records.helped),
            "joins": dict(self.run.joins),
            "finished": sorted(self.lifecycle.finished),
            "leases": self.dispatcher.state_dict(),
            "values": {} if values is None else values.state_dict(),
            "kept": asdict(self.records.kept),
            "pilot": {} if self.records.pilot is None else self.records.pilot.state_dict(),
        }

    def outline(self) -> dict[str, Any]:
        """What a worker needs beside the model and its buffers to make a snapshot. It refers to no file of this
        host."""
        without_files = {"changed": [], "values": {}, "kept": asdict(BestModel(0)), "trace": 0}
        counts = {"inherited": dict(self.records.steps), "helped": {}}
        return self.metadata() | without_files | counts | self.mode.model.outline()

    # continuing a run

    def require_fit(self, saved: dict[str, Any], where: str) -> None:
        """Take the method and the model's description from a snapshot, which need not have its tensors.

        Raises ``ValueError`` if it is of another run, or needs more memory than the host has. ``where`` names it there.
        """
        self.admission.load_state_dict(saved, where)
        self._choose_mode()
        self.joining.require_memory(self.config.workers, True)

    def restore(self, source: Restoration) -> list[Effect]:
        """Let this new state, which has no connections, continue a run. Raises ``ValueError`` as `require_fit` does."""
        self.run.effects = []
        match source:
            case FromSnapshot():
                self._resume(source)
            case FromCheckpoint(previous, saved, text):
                self._resume(FromSnapshot(saved, "the checkpoint", model_state=previous.model_state))
                self.lifecycle.has_begun = False
                self.lifecycle.stranded = previous.lifecycle.stranded | {MAIN}
                self.admission.default_expected = previous.admission.default_expected
                self.records.told, self.records.devices = previous.records.told, previous.records.devices
                self.run.announce("warning", text)
                self.run.emit(Save())
            case FromEarlierModel(previous, x):
                self._roll_back(previous, x)
                self.run.emit(Save())
        return self.run.effects

    def _resume(self, source: FromSnapshot) -> None:
        """Take the model and the accounts of a snapshot. Workers that were joined then count as crashed."""
        saved, restarted, lifecycle = source.saved, source.restarted, self.lifecycle
        self.run.resumed, self.run.model_state = True, source.model_state
        self.require_fit(saved, source.where)
        self.admission.default_expected = restarted and self.admission.default
        self.model_state.restore_changes(saved)
        joined = self.mode.model.load_state_dict(saved)
        self._load_accounts(saved)
        self.ending.values = RunValues.from_state_dict(saved["values"]) if saved["values"] else None
        if restarted:
            self.dispatcher.notes.end_launch()
        lifecycle.finished = set() if restarted else set(saved["finished"])
        for worker in lifecycle.finished:
            self.leases.finish(worker)
        # a whole step of another worker would end the lineage, before the main one has said that it shares steps again
        is_undecided = bool(self.dispatcher.lineage.number) and self.dispatcher.notes.value(SHARING) is None
        lifecycle.has_begun = not (restarted or is_undecided) and bool(self.gradients or self.leases.passes)
        # guests outlive a launcher
        lifecycle.stranded = lifecycle.launched_with_guests.union(
            joined if self.config.has_invitation or not restarted else ()
        )
        self.records.pilot = new_pilot(self.run)
        self.records.pilot.load_state_dict(saved["pilot"], self.gradients)
        for worker in joined:
            self.records.trace(Incident(self.run.seconds, worker, "crashed"))

    def _roll_back(self, previous: HostState, x: Tensor) -> None:
        """Take the accounts of ``previous``, and begin again from the weights ``x`` [d] with this state's method."""
        saved = previous.metadata() | {"method": repr(self.config.method)}
        self.admission.load_state_dict(saved, "the run")
        self.run.model_state, self.run.resumed = previous.model_state, previous.run.resumed
        self.joining.first_steps = previous.joining.first_steps
        self.mode.model.begin(x)
        self._load_accounts(saved)
        self.dispatcher.lineage.end()
        self.lifecycle.has_begun = previous.lifecycle.has_begun
        self.leases.roster.inherit(previous.leases.roster)
        records, pilot, change = self.records, previous.records.pilot, previous.run.change
        assert pilot is not None
        assert change is not None
        records.pilot, records.told = pilot, previous.records.told
        records.kept.forget(change.is_undo)
        records.announce(pilot.commit_change(self.run.seconds))

    def _load_accounts(self, saved: dict[str, Any]) -> None:
        """Take the counts, the minibatches and the time from a snapshot's `metadata`, and start the mode."""
        run, records = self.run, self.records
        run.incarnation, run.joins = max(run.incarnation, saved["incarnation"]), dict(saved["joins"])
        records.steps, records.inherited = dict(saved["steps"]), dict(saved["inherited"])
        records.helped.update(saved["helped"])
        records.kept = BestModel(**saved["kept"])
        self.dispatcher.load_state_dict(saved["leases"])
        self.lifecycle.has_main = not self.admission.problem
        run.began = run.now - saved["seconds"]
        records.trained, records.last_gradient_at = saved_state(saved).trained, saved["seconds"]
        self.mode.on_start()


class EndHandler:
    """Serves scripts whose training loops have ended: they wait for the other workers, and may still set weights.

    Such a script has left the run, and talks to the host over a separate connection that begins with `AwaitEnd`.
    ``has_model`` returns whether the ``run`` has a model yet.
    """

    def __init__(self, run: HostedRun[Session], has_model: Callable[[], bool]) -> None:
        self._run, self._has_model = run, has_model
        self.values: RunValues | None = None
        """The weights that scripts have set after their last steps, as by loading their best checkpoint."""

    @property
    def awaited(self) -> End:
        """What the end of the run waits for."""
        end = self._run.lifecycle.end(self._run.now, self._run.records.gradients)
        return end if self._has_model() or end is End.AWAITS_START else End.TRAINING

    def on_request(self, session: Session, request: HostRequest[Any]) -> None:
        """Answer the request of a script that waits for the end."""
        session.require(isinstance(request, RequestAtEnd), f"sends {type(request).__name__}")
        assert isinstance(request, RequestAtEnd)
        run = self._run
        answer = run.dispatcher.answer_at_end(session.ender, request, [each.ender for each in run.enders])
        run.send(session, f.HostAnswer.of(answer))

    def on_values(self, session: Session, values: Values) -> None:
        """Keep the weights of a worker that is about to leave, or that saves the result."""
        run = self._run
        worker = session.ender if session.state == State.ENDING else session.worker
        old, new = self.values, RunValues(values.x, worker, values.is_load, run.leases.dealt)
        self.values, contradictions = (new, 0) if old is None else old.merged(new)
        run.records.log(f"the result gets the weights that worker {new.worker} has set after its last step", INFO)
        if old is not None and contradictions and old.worker != worker:
            first, second = sorted((old.worker, new.worker))
            run.records.checks.findings.append(
                f"workers {first} and {second} have set {contradictions:,} weights to different values after their "
                f"last steps, and the result has those of worker {self.values.worker}. Load the same weights at all "
                "workers, or only if replica.main"
            )
        if due := [vector for vector in vectors(self.values.x) if vector.depth]:
            run.emit(Store(due))

    def after_event(self) -> None:
        """Drop weights that are out of date, and let the scripts go on whose wait is over."""
        self._drop_old_values()
        self._answer_enders()

    def _drop_old_values(self) -> None:
        """Forget the values of workers that have left, once the others have trained on minibatches leased since."""
        run, values = self._run, self.values
        if values is not None and run.leases.used > values.horizon:
            self.values = None
            if values.is_load:
                text = (
                    f"the weights that {run.dispatcher.name_of(values.worker)} has set after its last step are not in "
                    "the result, because other workers have trained on: call replica.stop() to end the run for all"
                )
                if values.worker == MAIN:
                    run.records.checks.findings.append(text)
                else:
                    run.announce("warning", text)

    def _answer_enders(self) -> None:
        """Answer each `AwaitEnd` whose stage is reached. Workers that are not there are awaited for one time-out."""
        run, config, enders = self._run, self._run.config, self._run.enders
        for session in enders:
            if run.leases.refusal and session.stage not in ("", "now"):  # its script must not save a result
                run.dismiss(session, run.leases.refusal, "refused")
                continue
            if session.stage != "now":
                is_saving = session.stage == "saved" and any(o.ender == 0 and o is not session for o in enders)
                is_training = bool(run.sessions.keys() - run.leases.helpers)
                if not session.stage or is_training or is_saving:
                    continue
                if absent := self._absent(session.stage):
                    is_guest = config.has_invitation and session.ender >= config.workers
                    patience = MAIN_PATIENCE if is_guest and self.awaited is End.AWAITS_MAIN else config.timeout
                    if run.lifecycle.idle(run.now) < patience:
                        continue
                    run.records.warn(
                        f"{session.name} continues without workers {', '.join(map(str, absent))}, which have not come "
                        f"within {patience:g} s: it saves nothing of what they may still do"
                    )
            session.stage = ""
            run.send(session, f.EndReached(config.beat, config.timeout, self.values is not None))

    def _absent(self, stage: str) -> list[int]:
        """The workers that have not ended their loops, and for which a ``stage`` of the end waits."""
        run, finished = self._run, self._run.lifecycle.finished
        if stage == "saved":
            return [] if MAIN in finished else [MAIN]
        if run.leases.is_exhausted or run.leases.stopped or self.awaited is End.COMPLETE:
            return []
        return sorted((set(range(run.config.workers)) - finished) | run.lifecycle.returning)
