"""The part of a host that does not depend on the kind of method: workers join and leave, and time out.

`HostMachine.handle` takes an event and the time, and returns effects in the order in which they are to be carried out.
The machine has no socket, thread, lock, file or clock. Its subclasses handle the frames of workers that have joined:
`server.ServerMachine` holds the model, `coordinator.CoordinatorMachine` coordinates the peers that hold it.
"""

import math
import operator
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..._base.formats import Corrupt
from ...auto.best import BestModel
from ...auto.pilot import Change, Pilot
from ...core.method import Method, ServerMethod
from ...core.tree import finite
from ...kernels.vector import vectors
from ...model.layout import Layout
from ...storage.outlines import Entries, encode_changes, entries_of
from ...storage.restore_point import saved_state
from ...tensors.description import ModelDescription
from ...tensors.model_state import ModelState
from ...tensors.parcel import Payload, block_digests
from ...tensors.values import RunValues, Values, overlaid
from ...trace import Incident, Notice
from .accounts.dispatcher import Dispatcher
from .accounts.leases import Leases
from .accounts.lifecycle import MAIN_PATIENCE, End, RunLifecycle
from .accounts.minibatches import MAIN
from .accounts.note_table import SHARING
from .accounts.requests import RequestAtEnd
from .config import RunConfig
from .hosting.admission import Admission, NumberInUse, OtherKind, Parse, Refusal
from .hosting.calls import Calls
from .hosting.checkpoint_transport import CheckpointTransport
from .hosting.needs import Needs
from .hosting.records import Records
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
from .wire.form import Form

OUTLINE_INTERVAL = 30.0
"""Seconds between two outlines for a worker that has to copy its model for each."""
NOTICEABLE = 10.0
"""Seconds after which the terminal says that a worker waits for the start."""


class NotFiniteRefusal(Refusal):
    """A worker's message is not finite, or would make the model non-finite."""

    code = "diverged"


class RestartRefusal(Refusal):
    """The main worker's script is ahead of the checkpoint to which the run has gone back."""

    code = "restart"


class HostMachine[S: Session](ABC):
    """The common part of all hosts. ``parse`` makes a method from its ``repr``.

    Incarnations are numbered from ``epoch`` + 1 on. Each new host process of a run needs an ``epoch`` above all earlier
    numbers, such as the time in milliseconds: a crashed host may have given numbers after its last snapshot, to workers
    that are still alive. ``resumed``: an earlier process has hosted the run, so that gradients may be lost.
    """

    kind: ClassVar[type[Method]]
    """The base class of the methods that it can run."""
    is_clocked: ClassVar[bool] = False
    """Whether these are clocked methods."""

    def __init__(self, config: RunConfig, parse: Parse, now: float, epoch: int = 0, resumed: bool = False) -> None:
        self.config, self.now, self.began = config, now, now  # the times of the last event, and of the run's beginning
        self._effects: list[Effect] = []
        self.leases = Leases(config.gradients, config.workers)
        self.dispatcher = Dispatcher(self.leases)
        self.sessions: dict[int, S] = {}  # workers that have joined
        self.lifecycle = RunLifecycle(config, self.leases, self.sessions, now, resumed)
        self.dispatcher.holds_back = lambda worker: self.lifecycle.holds_back(worker, self.now)
        self.records = Records(self.lifecycle, self.dispatcher, self._emit, lambda: self.seconds)
        self.admission = Admission(config, parse, self.kind)
        self.links: dict[Link, S] = {}  # all open connections
        self.transfers = StateTransfers(
            config,
            self.links,
            self.sessions,
            self.records,
            self._emit,
            lambda: self.now,
            complete_joining=self._complete_joining,
            end=partial(self._end_session, orderly=True),
            refuse=partial(self._dismiss, code="refused"),
        )
        refuse = partial(self._dismiss, code="lost")
        self.calls = Calls(self.links, self.sessions, self.records, self._emit, refuse, config.timeout)
        self.joins: dict[int, int] = {}  # how many incarnations each worker has had, with the current one
        self._first_steps: dict[int, tuple[str, int]] = {}  # the last process of each worker, and its `first_step`
        self.resumed = resumed
        self.incarnation = epoch  # the last number that was given
        self.other_method: Method | None = None  # the first worker's method, if it needs the other kind of host
        self.needs_successor = False  # whether it needs the other class of server: see `succeed`
        self.awaits_checkpoint = False
        """Whether the main worker waits until a driver has gone back to the newest checkpoint: see `admit_main`."""
        self._is_checkpoint_chosen = False  # until the main worker has joined
        self.last_left: int | None = None  # the worker whose session has ended last
        self.first_model: Tensor | None = None  # of a small model [d], for a rollback before any snapshot is judged
        self.memory_limit = math.inf
        """Bytes of main memory that the host may use. A driver sets it."""
        self.weights: Callable[[Layout, torch.dtype, ModelDescription], Tensor] | None = None
        """Returns a guess at the first model [d], of which the first worker then sends the rest. A driver sets it."""
        self.computed = 0.0
        """Seconds for which the host has computed so far. A driver sets it."""
        self._values: RunValues | None = None
        self.shortage = ""  # why the run could not begin with the last worker's model, if memory was the reason
        self.checkpoint_transport = CheckpointTransport()
        self._next_beat = now + config.beat  # when heartbeats are sent next

    # implemented by the kinds of hosts

    @property
    @abstractmethod
    def running(self) -> bool:
        """Whether the run has a model."""

    @abstractmethod
    def x(self) -> Tensor:
        """The run's current model [d]. It must not be changed in place."""

    @property
    @abstractmethod
    def state_bytes(self) -> int:
        """Bytes of the vectors that the host keeps at present."""

    @property
    @abstractmethod
    def staging_bytes(self) -> int:
        """Bytes of large payloads that may be under way at once."""

    @property
    @abstractmethod
    def may_pause(self) -> bool:
        """See `Driver.may_pause`."""

    @property
    def holds_payload(self) -> bool:
        """Whether a model has arrived that cannot be used, and freed, before its sender's next frame."""
        return False

    @abstractmethod
    def _begin_run(self, x: Tensor) -> None:
        """Begin the run with the model ``x`` [d]."""

    @abstractmethod
    def _new_session(self, link: Link, is_local: bool) -> S:
        """A session for a new connection. ``is_local``: see `Opened`."""

    @abstractmethod
    def _prepare_welcome(self, session: S, hello: f.Hello) -> dict[str, Any]:
        """Prepare for a new worker. Returns the `Welcome` fields of this kind of host. Raises `Refusal`."""

    @abstractmethod
    def _on_join(self, session: S) -> None:
        """Handle a worker that has joined."""

    @abstractmethod
    def _on_leave(self, session: S, orderly: bool) -> None:
        """Handle a worker that has left, or has crashed unless ``orderly``."""

    @abstractmethod
    def _on_worker_frame(self, session: S, frame: f.Frame, payload: Payload) -> None:
        """Handle a frame of a worker that has joined. `admit` has accepted it."""

    def _on_progress(self, session: S, report: f.Progress) -> None:
        """Keep a worker's report until the frame arrives that it belongs to."""
        session.report, session.reported_at = report, self.now

    @abstractmethod
    def _payload_size(self, session: S, frame: f.Frame) -> int:
        """The number of bytes that the payload of this frame must have. The worker has joined."""

    @abstractmethod
    def content(self) -> Callable[[], dict[str, Any]]:
        """A function that returns the model's part of a snapshot as of now. It may be called during the run."""

    @abstractmethod
    def restore(self, method: Method, content: dict[str, Any]) -> list[int]:
        """Restore the model from a snapshot's content. Returns the workers that were joined when it was written."""

    # events

    @property
    def deadline(self) -> float:
        """When the machine needs the next `DeadlinePassed` event."""
        return self._next_beat

    @property
    def seconds(self) -> float:
        """Seconds from the beginning of the run to the last event."""
        return self.now - self.began

    @property
    def model_state(self) -> ModelState:
        """The frozen parameters and buffers of the run."""
        return self.transfers.model_state

    @property
    def gradients(self) -> int:
        """The number of gradients of all workers so far."""
        return sum(self.records.steps.values())

    @property
    def finished(self) -> set[int]:
        """The workers whose training loops have ended."""
        return self.lifecycle.finished

    @property
    def end(self) -> End:
        end = self.lifecycle.end(self.now, self.gradients)
        return end if self.running or end is End.AWAITS_START else End.TRAINING

    @property
    def over(self) -> bool:
        """Whether the run is complete, and no worker needs its result any longer."""
        return self.end is End.COMPLETE and not self._enders()

    @property
    def is_done(self) -> bool:
        """See `RunLifecycle.is_done`."""
        return self.lifecycle.is_done(self.gradients)

    @property
    def trained(self) -> bool:
        """See `RunLifecycle.is_trained`."""
        return self.lifecycle.is_trained(self.gradients)

    @property
    def _has_begun(self) -> bool:
        """In a loop without passes, nothing keeps the gradient of another worker from coming before the main one's."""
        return self.lifecycle.has_begun or self.gradients > 0

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle an event, and return its effects in the order in which they are to be carried out."""
        self.now, self._effects, had_begun = now, [], self._has_begun
        match event:
            case Opened(link, _, is_local):
                self.links[link] = self._new_session(link, is_local)
            case Received(link, frame, payload, wire):
                if (session := self.links.get(link)) is not None:
                    session.last_received, session.wire = now, wire
                    self._guarded(session, partial(self._on_frame, session, frame, payload))
            case PartReceived(link, is_transferring):
                if (session := self.links.get(link)) is not None:
                    session.last_received = now
                    if is_transferring:  # its script also waits for the separate connection of an `AwaitEnd`
                        self.sessions.get(session.ender, session).last_active = self.seconds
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
            self._emit(Save())
        self._after_event()
        self._drop_old_values()
        self._answer_enders()
        effects, self._effects = self._effects, []  # they may refer to whole models
        return effects

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        """Raise `Corrupt` unless ``frame`` is due on this connection, with a payload of ``length`` bytes."""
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
            expected = self.model_form.bytes
        elif session.worker in self.sessions:
            expected = self._payload_size(session, frame)
        session.require(
            length == expected, f"sends {length:,} bytes with {type(frame).__name__} instead of {expected:,} bytes"
        )

    def _after_event(self) -> None:
        """Take the actions that an event may have made possible. Called after each event."""

    def _check_heartbeats(self) -> None:
        """Send heartbeats, and end the sessions of workers that have timed out."""
        self._next_beat = self.now + self.config.beat
        for session in list(self.links.values()):
            if session.state == State.GONE:  # a call has ended with its peer
                continue
            if session.state in (State.QUEUED, State.CALLING):
                session.last_received = self.now  # it sends no heartbeats before its `Welcome` or `Relayed`
            silence = self.now - session.last_received
            if silence > self.config.timeout:
                self.records.warn(f"{session.name} was silent for {silence:.0f} s; state: {session.activity()}")
                self._send_refusal(session.link, "this worker was silent for too long", "lost")
                self._end_session(session, False)
            else:
                self._send(session, f.Heartbeat())
                self.records.log_quiet(session)
        self.calls.on_beat(self.now)
        self.transfers.pass_on()
        self._check_start()

    def _check_start(self) -> None:
        """Say who waits for the main worker, and let them go on when that has taken too long."""
        lifecycle = self.lifecycle
        present = {s.hello.worker if s.state == State.QUEUED and s.hello else s.worker for s in self.links.values()}
        lifecycle.waiting = {worker: since for worker, since in lifecycle.waiting.items() if worker in present}
        waited = self.now - min(lifecycle.waiting.values(), default=self.now)
        if lifecycle.waiting and waited >= lifecycle.patience:
            self.records.announce_once(
                f"{self.dispatcher.name_of(0)} has not begun within {lifecycle.patience:g} s, so the other workers go on "
                "without it. If its script continues from a checkpoint that they lack, stop the run and start it again"
            )
            lifecycle.begin()
            self._admit_queued()
        elif waited >= NOTICEABLE:
            self.records.announce_once(
                f"the other workers wait for {self.dispatcher.name_of(0)}, whose script says where the run begins"
            )

    def _guarded(self, session: S, act: Callable[[], None]) -> None:
        """Call ``act``. If it finds a fault of the worker, only this session ends.

        Any other exception ends the host: the event may be half applied, such as a gradient without its minibatch.
        """
        try:
            act()
        except OtherKind as other:
            if other.first:  # a host of the other kind replaces this one, and the worker joins it
                self.other_method = other.method
                self._end_session(session, True)
            else:
                self._dismiss(session, repr(other.method), "kind")
        except Refusal as refusal:
            if isinstance(refusal, RestartRefusal):
                self.records.announce(Notice(self.seconds, self.gradients, "warning", str(refusal)))
            elif not (isinstance(refusal, NumberInUse) and refusal.logged):
                self.records.log_refusal(str(refusal))
            self._dismiss(session, str(refusal), refusal.code)
        except Corrupt as corrupt:
            self.records.log_refusal(str(corrupt))
            self._dismiss(session, str(corrupt), "lost")

    def _on_frame(self, session: S, frame: f.Frame, payload: Payload) -> None:
        self.checkpoint_transport.observe(session, frame, self.now)
        match frame:
            case f.PartTaken():
                pass
            case f.Heartbeat():
                session.computing = frame.computing
                if frame.has_stepped:
                    session.last_active = self.seconds
                if session.state == State.CONNECTED:  # it waits until the host has written all files and disconnects
                    session.state = State.STAYING
            case f.Refused(reason):
                self.records.warn(f"{session.name} has refused a frame of this host: {reason[:1000]}")
                self._end_session(session, False)
            case f.Hello():
                session.hello = frame
                self._on_hello(session, frame)
            case f.StateTensor():
                assert isinstance(payload, Tensor)
                self.transfers.on_tensor(session, frame, payload)
            case f.StateTaken():
                self.transfers.on_taken(session)
            case f.OfferState():
                self.transfers.on_offer(session, frame)
            case f.Model() if session.state == State.JOINING:
                self._on_first_model(self.model_form.unpack(payload, None, session.guess))
                session.first, session.guess = False, None
                self._complete_joining(session)
            case f.SetValues(is_load):
                self._on_values(session, Values(self.model_form.unpack(payload, None), is_load))
            case f.Progress():
                self._on_progress(session, frame)
            case f.AskBuffers():
                self.transfers.on_ask_buffers(session, frame, frame.worker in self.joins)
            case f.AwaitEnd(worker, stage):
                session.require(self.running, "waits for the end of a run that has not begun")
                session.state, session.ender, session.stage = State.ENDING, worker, stage
            case f.AskRelay():
                self.calls.on_ask(session, frame, self.now)
            case f.TakeCall():
                self.calls.on_take(session, frame)
            case f.AskModel():
                self._on_ask_model(session, frame)
            case f.AskHost(request) if session.state == State.ENDING:
                session.require(isinstance(request, RequestAtEnd), f"sends {type(request).__name__}")
                assert isinstance(request, RequestAtEnd)
                answer = self.dispatcher.answer_at_end(session.ender, request, [each.ender for each in self._enders()])
                self._send(session, f.HostAnswer.of(answer))
            case _:
                self._on_worker_frame(session, frame, payload)

    def _on_ask_model(self, session: S, ask: f.AskModel) -> None:
        session.require(ask.held is None, "requests a difference, which this method does not have")
        self._send(
            session, f.Model(), self.model_form.pack(self.result() if session.state == State.ENDING else self.x())
        )

    # joining

    def _on_hello(self, session: S, hello: f.Hello) -> None:
        """Admit a process that asks to join. While the run has no model, processes join one at a time, and the first
        one sends the model. In a run of scripts that is worker 0. Raises `Refusal` or `OtherKind`."""
        is_joining = any(other.state == State.JOINING for other in self.links.values())
        self.lifecycle.has_main = not (self.admission.problem if self.running else hello.problem)
        if not self.running and (
            is_joining or self.needs_successor or self.lifecycle.holds_back(hello.worker or 0, self.now)
        ):
            session.state = State.QUEUED
            return
        first = not self.running
        if first:
            self.admission.reset()
            self.transfers.model_state = ModelState()
        session.warning = self.admission.agree(hello)
        if first and self.admission.is_clocked != self.is_clocked:
            session.state, self.needs_successor = State.QUEUED, True
            return
        if self.config.transport == "shared" and not session.is_local:
            raise Refusal("a process on another machine cannot use the transport shared: use the transport tcp or auto")
        joining = {s.worker: s.process for s in self.links.values() if s.state == State.JOINING}
        alive = {w: (s.process, self.now - s.last_received < 3 * self.config.beat) for w, s in self.sessions.items()}
        worker = self.admission.choose_number(hello, alive, joining, self.finished)
        if worker == MAIN and self._waits_for_checkpoint(hello):
            session.state, self.awaits_checkpoint = State.QUEUED, True
            return
        try:
            requested, provided = self.transfers.agree(session, hello)
        except ValueError as error:
            raise Refusal(str(error)) from None
        self.incarnation += 1
        session.worker, session.incarnation, session.process = worker, self.incarnation, hello.process
        session.first, session.state = first, State.JOINING
        extra = self._prepare_welcome(session, hello)
        workers = len({s.worker for s in self.links.values() if s.state == State.JOINING} | self.sessions.keys())
        if first or workers > self.config.workers:
            self._require_memory(max(workers, self.config.workers), first)
        config = self.config
        welcome = f.Welcome(
            worker,
            self.incarnation,
            repr(self.admission.served),
            config.seed,
            config.workers,
            config.beat,
            config.timeout,
            first,
            requested,
            provided,
            config.transport,
            blocks=self._guess(session, hello) if first else [],
            has_invitation=config.has_invitation,
            is_exact=bool(config.is_exact),
            gain=config.gain or 1.0,
            adapts=config.adaptation,
            is_automatic=self.admission.automatic is not None,
            checkpoint=self.dispatcher.line.stands_at if worker == MAIN else "",
            **extra,
        )
        self._send(session, welcome)
        self._complete_joining(session)
        self.transfers.pass_on()

    def _waits_for_checkpoint(self, hello: f.Hello) -> bool:
        """Whether the run is to go back before the main worker joins. Raises `Refusal` if it has, and needs a new process.

        A script that trains cannot go back. Without a launcher nobody might start it again, so it goes on as it is.
        """
        line = self.dispatcher.line
        if hello.standing == "goes on" or (hello.standing == "cut off" and not self.config.has_launcher):
            line.end()
        if line.number and self._is_checkpoint_chosen and hello.standing == "cut off":
            raise RestartRefusal(  # in the form of a worker's warning, which its own terminal shows only once
                "worker 0: the connection was lost, so the script starts again, to continue from the checkpoint"
            )
        return bool(line.number) and not self._is_checkpoint_chosen

    def admit_main(self, now: float) -> list[Effect]:
        """Let the main worker join, because the run stands at its newest checkpoint, or does not go back to any."""
        self.now, self._effects = now, []
        self.awaits_checkpoint, self._is_checkpoint_chosen = False, True
        if not self.dispatcher.line.stands_at:
            self.dispatcher.line.end()
        self._admit_queued()
        return self._effects

    def _guess(self, session: S, hello: f.Hello) -> list[int]:
        """Set `Session.guess` for the first worker, if the host has `weights`. Returns `Welcome.blocks`."""
        admission = self.admission
        size = sum(math.prod(shape) for _, shape in admission.layout)
        if self.weights is None or not self.model_form.is_large or size != (admission.whole or admission.parameters):
            return []
        x = self.weights(admission.layout, admission.dtype, admission.description)
        session.guess = admission.model_fragments().share(x, *self.config.shard) if admission.whole else x
        blocks = block_digests(session.guess)
        if hello.blocks:
            equal = sum(map(operator.eq, blocks, hello.blocks))
            text = f"{equal:,} of the {len(blocks):,} blocks of worker {session.worker}'s model are in --weights"
            if 2 * equal < len(blocks):
                self.records.warn(f"only {text}, and it uploads the rest: give the files that the script loads")
            else:
                self.records.log(text, INFO)
        return blocks

    def _needs(self) -> Needs:
        admission = self.admission
        needs = Needs.of(admission.served, admission.parameters, admission.dtype, self.staging_bytes)
        if torch.device(self.config.device).type != "cpu":  # only snapshots bring the shared state into main memory
            needs = needs._replace(per_worker=0)
        return needs

    @property
    def spare_bytes(self) -> float:
        """Half of the memory that the host does not need for its present workers. Slow transfers may take it."""
        workers = {session.worker for session in self.links.values() if session.worker >= 0}
        if not workers:
            return 0.0
        return max(0.0, self.memory_limit - self._needs().total(max(len(workers), self.config.workers))) / 2

    def _require_memory(self, workers: int, begins: bool) -> None:
        """Raise `Refusal` if the host has too little memory for ``workers`` workers. If it ``begins`` to host the run,
        log how much it needs."""
        needs = self._needs()
        method = self.admission.served
        may_shard = isinstance(method, ServerMethod) and method.divisible and not self.config.has_invitation
        shortage = needs.shortage(workers, self.memory_limit, may_shard)
        if begins:
            self.shortage = shortage
        if shortage:
            raise Refusal(shortage)
        if begins:
            self.records.log(needs.describe(workers), INFO)

    def _complete_joining(self, session: S) -> None:
        """Let a worker take part once it has sent all that its `Welcome` requests, and taken all that it provides."""
        if session.missing_entries or session.first or session.unsent or session.untaken:
            return
        old = self.sessions.get(session.worker)
        if old is not None:
            self.records.warn(f"{old.name} is back: its previous connection is closed")
            self._end_session(old, False)
        worker = session.worker
        self.sessions[worker] = session
        self._is_checkpoint_chosen &= worker != MAIN
        self.lifecycle.lost.discard(worker)
        self.lifecycle.stranded.discard(worker)
        self.lifecycle.waiting.pop(worker, None)
        process, first_step = self._first_steps.get(worker, ("", 0))
        session.first_step = first_step if process == session.process else self.records.steps.get(worker, 0)
        self._first_steps[worker] = session.process, session.first_step
        session.joins = self.joins[worker] = self.joins.get(worker, 0) + 1
        self.dispatcher.join(worker)
        self.dispatcher.may_wait = self.may_pause
        self.dispatcher.lead_limit.may_hold = self.may_pause or self.is_clocked
        self._on_join(session)
        self.records.add_worker(session)
        self._admit_queued()

    def _admit_queued(self) -> None:
        """Handle the `Hello` frames that were queued while the first worker joined."""
        for session in [session for session in self.links.values() if session.state == State.QUEUED]:
            if session.state == State.QUEUED and session.hello is not None:
                session.state, hello = State.CONNECTED, session.hello
                self._guarded(session, partial(self._on_hello, session, hello))

    def succeed(self, old: HostMachine[Any], now: float) -> list[Effect]:
        """Take the connections of a machine that `needs_successor`, and admit the processes that wait there.

        Its run has not begun, and no process notices the change.
        """
        self.now, self._effects = now, []
        self.links.update(old.links)
        self.resumed, self.records.refused, self._next_beat = old.resumed, old.records.refused, old._next_beat
        self.lifecycle.stranded, self.lifecycle.has_begun = old.lifecycle.stranded, old.lifecycle.has_begun
        self.incarnation = max(self.incarnation, old.incarnation)
        self._admit_queued()
        return self._effects

    def _on_first_model(self, x: Tensor) -> None:
        """Begin the run with the first worker's model ``x`` [d]. Raises `Refusal` if it is not finite."""
        if not finite(x):
            raise Refusal("the worker's model is not finite: check how it is initialised or loaded")
        self._begin_run(x)
        self.began, self.records.pilot = self.now, self._new_pilot()
        if self.model_form.is_large and not self.lifecycle.has_main:  # see `handle`
            self._emit(Save())

    def _new_pilot(self) -> Pilot:
        return Pilot(self.admission.served, self.config.workers, self.admission.automatic is not None)

    @property
    def model_form(self) -> Form:
        """The form of the model's vector, as the payload of `Model`."""
        return Form(torch.empty(self.admission.parameters, dtype=self.admission.dtype, device="meta"))

    # leaving

    def result(self) -> Tensor:
        """The run's model [d], with the weights that scripts have set after their last steps."""
        return self.x() if self._values is None else overlaid(self.x(), self._values.x)

    def _on_values(self, session: S, values: Values) -> None:
        """Keep the ``values`` of a worker that is about to leave, or that saves the result."""
        worker = session.ender if session.state == State.ENDING else session.worker
        old, new = self._values, RunValues(values.x, worker, values.is_load, self.leases.dealt)
        self._values, contradictions = (new, 0) if old is None else old.merged(new)
        self.records.log(f"the result gets the weights that worker {new.worker} has set after its last step", INFO)
        if old is not None and contradictions and old.worker != worker:
            first, second = sorted((old.worker, new.worker))
            self.records.checks.findings.append(
                f"workers {first} and {second} have set {contradictions:,} weights to different values after their "
                f"last steps, and the result has those of worker {self._values.worker}. Load the same weights at all "
                "workers, or only if replica.main"
            )
        if due := [vector for vector in vectors(self._values.x) if vector.depth]:
            self._emit(Store(due))

    def _drop_old_values(self) -> None:
        """Forget the values of workers that have left, once the others have trained on minibatches leased since."""
        values = self._values
        if values is not None and self.leases.used > values.horizon:
            self._values = None
            if values.is_load:
                text = (
                    f"the weights that {self.dispatcher.name_of(values.worker)} has set after its last step are not in "
                    "the result, because other workers have trained on: call replica.stop() to end the run for all"
                )
                if values.worker == MAIN:
                    self.records.checks.findings.append(text)
                else:
                    self.records.announce(Notice(self.seconds, self.gradients, "warning", text))

    def _on_loop_end(self, session: S) -> None:
        """Record that a worker's training loop has ended.

        A worker that joins a resumed run only to report this does not count while minibatches are left: it may have
        used them after the snapshot, or there was none, and another process must repeat them. Nor does one that may
        return.
        """
        if session.worker == 0:
            self.lifecycle.begin()
        if self.leases.roster[session.worker].may_return and not self.leases.stopped:
            return
        if not self.resumed or session.moments or (self.gradients and self.leases.is_exhausted):
            self.lifecycle.finish(session.worker)
            if session.worker == MAIN:
                self.dispatcher.line.end()

    def _enders(self) -> list[S]:
        """The separate connections of workers that have sent `AwaitEnd`."""
        return [session for session in self.links.values() if session.state == State.ENDING]

    def _answer_enders(self) -> None:
        """Answer each `AwaitEnd` whose stage is reached. Workers that are not there are awaited for one time-out."""
        enders = self._enders()
        for session in enders:
            if self.leases.refusal and session.stage not in ("", "now"):  # its script must not save a result
                self._dismiss(session, self.leases.refusal, "refused")
                continue
            if session.stage != "now":
                is_saving = session.stage == "saved" and any(o.ender == 0 and o is not session for o in enders)
                is_training = bool(self.sessions.keys() - self.leases.helpers)
                if not session.stage or is_training or is_saving:
                    continue
                if absent := self._absent(session.stage):
                    is_guest = self.config.has_invitation and session.ender >= self.config.workers
                    patience = MAIN_PATIENCE if is_guest and self.end is End.AWAITS_MAIN else self.config.timeout
                    if self.lifecycle.idle(self.now) < patience:
                        continue
                    self.records.warn(
                        f"{session.name} continues without workers {', '.join(map(str, absent))}, which have not come "
                        f"within {patience:g} s: it saves nothing of what they may still do"
                    )
            session.stage = ""
            self._send(session, f.EndReached(self.config.beat, self.config.timeout, self._values is not None))

    def _absent(self, stage: str) -> list[int]:
        """The workers that have not ended their loops, and for which a ``stage`` of the end waits."""
        if stage == "saved":
            return [] if 0 in self.finished else [0]
        if self.leases.is_exhausted or self.leases.stopped or self.end is End.COMPLETE:
            return []
        return sorted((set(range(self.config.workers)) - self.finished) | self.lifecycle.returning)

    def _end_session(self, session: S, orderly: bool, host_stops: bool = False) -> None:
        """End a session and close its connection, unless that has happened already.

        A worker that has joined counts as left if ``orderly``, else as crashed. If the ``host_stops``, it loses its
        undelivered gradients as in a crash, but counts as left.
        """
        if self.links.pop(session.link, None) is None:
            return
        joining, session.state = session.state == State.JOINING, State.GONE
        self._emit(Close(session.link))
        self.calls.on_end(session)
        self.checkpoint_transport.forget(session)
        if joining and not self.running:
            self._admit_queued()  # one of them becomes the first worker
        if self.sessions.get(session.worker) is not session:
            return
        del self.sessions[session.worker]
        self.lifecycle.idle_since, self.last_left = self.now, session.worker
        returned = self.dispatcher.leave(session.worker)
        lost = 0 if orderly else min(returned, session.undelivered)
        has_crashed = not (orderly or host_stops)
        self.records.trace(Incident(self.seconds, session.worker, "crashed" if has_crashed else "left", lost))
        self._on_leave(session, orderly)
        if not orderly:
            self.model_state.buffers.pop(session.worker, None)
        if has_crashed:
            self.lifecycle.lost.add(session.worker)
        outcome = "has left" if orderly else "is disconnected because the host stops" if host_stops else "is lost"
        self.records.log(f"worker {session.worker} {outcome}", WARNING if has_crashed else INFO)
        if orderly and session.worker in self.finished and self.end is not End.COMPLETE:
            self._emit(Save())  # a resumed host must not wait for this worker

    def _dismiss(self, session: S, reason: str, code: str) -> None:
        """Refuse a process, and end its session. ``reason`` and ``code`` are those of `Refused`."""
        self._send_refusal(session.link, reason, code)
        self._end_session(session, False)

    def disconnect_all(self) -> list[Effect]:
        """End all sessions, except those of processes that wait until the host has written its files."""
        self._effects = []
        for session in list(self.links.values()):
            if session.state != State.STAYING:
                self._end_session(session, False, host_stops=True)
        return self._effects

    # going back to an earlier model

    @property
    def change(self) -> Change | None:
        """The change of the method that is due. There is none once a worker is done: it could not take part."""
        pilot = self.records.pilot
        return None if pilot is None or self.finished or self._enders() else pilot.change

    def _retreat(self, reason: str) -> bool:
        """Decide to roll back for this ``reason``, if the run may. Returns whether a `change` is due."""
        pilot = self.records.pilot
        if pilot is None or self.finished or self._enders():
            return False
        return pilot.change is not None or pilot.retreat(reason)

    def running_method(self, change: Change) -> Method:
        """The method with which the run continues after ``change``."""
        assert self.admission.automatic is not None
        return self.admission.automatic.running(change.method, self.gradients, self.config.workers)

    def hand_over(self, reason: str = "the run rolls back to another model") -> list[Effect]:
        """Let all workers join again, because a machine with an earlier model takes over. None counts as crashed."""
        self._effects = []
        for session in list(self.links.values()):
            if session.state != State.STAYING:
                self._send_refusal(session.link, reason, "lost")
        for session in list(self.links.values()):
            if session.state != State.STAYING:
                self._end_session(session, True)
        return [
            effect
            for effect in self._effects
            if not isinstance(effect, Transmit) or isinstance(effect.frame, f.Refused)
        ]

    def take_over(self, old: HostMachine[Any], x: Tensor) -> list[Effect]:
        """Continue with the run of ``old`` from the model ``x`` [d], with this machine's method and no workers."""
        self._effects, content = [], old.snapshot() | {"method": repr(self.config.method)}
        self.admission.resume(content, "the run")
        self.transfers.model_state, self.resumed, self._first_steps = old.model_state, old.resumed, old._first_steps
        self._begin_run(x)
        self._continue_from(content)
        self.dispatcher.line.end()
        self.lifecycle.has_begun = old.lifecycle.has_begun
        self.leases.roster.inherit(old.leases.roster)
        records, pilot, change = self.records, old.records.pilot, old.change
        assert pilot is not None
        assert change is not None
        records.pilot, records.told = pilot, old.records.told
        records.kept.forget(change.is_undo)
        records.announce(pilot.changed(self.seconds))
        self._emit(Save())
        return self._effects

    def go_back(self, old: HostMachine[Any], content: dict[str, Any], text: str) -> list[Effect]:
        """Continue the run of ``old`` from the ``content`` of a checkpoint, with no workers. ``text`` says so."""
        self.transfers.model_state = old.model_state
        self.resume(content, "the checkpoint", self.now)
        self.lifecycle.has_begun = False
        self.lifecycle.stranded = old.lifecycle.stranded | {MAIN}
        self.admission.default_expected = old.admission.default_expected
        self.records.told, self.records.devices = old.records.told, old.records.devices
        self.records.announce(Notice(self.seconds, self.gradients, "warning", text))
        self._emit(Save())
        return self._effects

    # effects

    def _emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def _send(self, session: S, frame: f.Frame, payload: Payload | None = None) -> None:
        self._emit(Transmit(session.link, frame, payload))

    def _send_refusal(self, link: Link, reason: str, code: str) -> None:
        self._emit(Transmit(link, f.Refused(reason, code, self.config.timeout)))

    # snapshots

    def offer_snapshot(self, number: int) -> None:
        """Let the watchdog judge the model of the snapshot ``number``, which is about to be taken.

        A coordinator's model may be old, so that the next gradients say nothing about it. Then it is not offered.
        """
        pilot, kept = self.records.pilot, self.records.kept
        if pilot is not None and self._take_freshness():
            kept.offer(number, pilot.watchdog)

    def _take_freshness(self) -> bool:
        """Whether the host has got the workers' model since the last call."""
        return True

    def snapshot(self) -> dict[str, Any]:
        """All of a snapshot except the model, which `content` adds."""
        return {
            **self.admission.content(),
            "seed": self.config.seed,
            "choices": self.config.choices(),
            **self.model_state.changes(),
            "seconds": self.seconds,
            "trained": self.records.trained,
            "incarnation": self.incarnation,
            "steps": dict(self.records.steps),
            "inherited": dict(self.records.inherited),
            "helped": dict(self.records.helped),
            "joins": dict(self.joins),
            "finished": sorted(self.finished),
            "leases": self.dispatcher.state(),
            "values": {} if self._values is None else self._values.content(),
            "kept": asdict(self.records.kept),
            "pilot": {} if self.records.pilot is None else self.records.pilot.state(),
        }

    def outline(self) -> dict[str, Any]:
        """What a worker needs beside the model and its buffers to make a snapshot. It refers to no file of this host."""
        without_files = {"changed": [], "values": {}, "kept": asdict(BestModel(0)), "trace": 0}
        return self.snapshot() | without_files | {"inherited": dict(self.records.steps), "helped": {}}

    def _send_outline(self, session: S, entries: Entries, version: int | None = None) -> None:
        self._send(session, f.Outline(encode_changes(session.outline, entries), version))
        session.outline, session.outlined_at = entries, self.now

    def _send_rough_outline(self, session: S) -> None:
        """Send an outline for the worker's own model, if one is due."""
        if session.keeps_copy and self.now >= session.outlined_at + OUTLINE_INTERVAL:
            self._send_outline(session, entries_of(self.outline()))

    def require_fit(self, content: dict[str, Any], where: str) -> Method:
        """The first part of `resume`, which needs none of the snapshot's tensors. Returns the method."""
        method = self.admission.resume(content, where)
        self._require_memory(self.config.workers, True)
        return method

    def resume(self, content: dict[str, Any], where: str, now: float, restarted: bool = False) -> list[Effect]:
        """Resume the run from a snapshot. Workers that were joined then count as crashed.

        ``where`` names the snapshot in messages. ``restarted``: all workers were started again, so none has ended its
        loop. Raises ``ValueError`` if the snapshot is of another run, or needs more memory than the host has.
        """
        self.now, self._effects = now, []
        self.resumed, method = True, self.require_fit(content, where)
        self.admission.default_expected = restarted and self.admission.default
        self.model_state.restore_changes(content)
        joined = self.restore(method, content)
        self._continue_from(content)
        self._values = RunValues.restored(content["values"]) if content["values"] else None
        if restarted:
            self.dispatcher.notes.end_launch()
        lifecycle = self.lifecycle
        lifecycle.finished = set() if restarted else set(content["finished"])
        for worker in lifecycle.finished:
            self.leases.finish(worker)
        # a whole step of another worker would end the line, before the main one has said that it shares its steps again
        is_undecided = bool(self.dispatcher.line.number) and self.dispatcher.notes.value(SHARING) is None
        lifecycle.has_begun = not (restarted or is_undecided) and bool(self.gradients or self.leases.passes)
        # guests outlive a launcher
        lifecycle.stranded = lifecycle.launched_with_guests.union(
            joined if self.config.has_invitation or not restarted else ()
        )
        self.records.pilot = self._new_pilot()
        self.records.pilot.restore(content["pilot"], self.gradients)
        for worker in joined:
            self.records.trace(Incident(self.seconds, worker, "crashed"))
        return self._effects

    def _continue_from(self, content: dict[str, Any]) -> None:
        """Take the seed, the counts, the minibatches and the time of a `snapshot`."""
        self.config = replace(self.config, seed=content["seed"])  # the order of the data follows from it
        self.incarnation, self.records.steps = max(self.incarnation, content["incarnation"]), dict(content["steps"])
        self.joins, self.records.kept = dict(content["joins"]), BestModel(**content["kept"])
        self.records.inherited = dict(content["inherited"])
        self.records.helped.update(content["helped"])
        self.dispatcher.load(content["leases"])
        self.lifecycle.has_main = not self.admission.problem
        self.began = self.now - content["seconds"]
        self.records.trained = saved_state(content).trained
        self.records.last_gradient_at = content["seconds"]
