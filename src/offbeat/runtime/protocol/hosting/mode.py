"""The interface between the host that all runs share and the mode of one run.

`HostState` admits workers, times them out and decides when the run is over. All else depends on the run's method, and
is the job of its *mode*: a parameter server, the automatic mode, or a coordinator of peers. A mode implements
`HostMode`, keeps the model in a `HostModel`, and works on the `HostedRun` that it is given. None of them does any I/O.
"""

import math
from collections.abc import Callable
from typing import Any, ClassVar

import torch
from torch import Tensor

from ...._base.formats import Corrupt
from ....auto.divergence import Change
from ....core.method import Message
from ....storage.snapshot import Entries, encode_changes, entries_of
from ....tensors.model_state import ModelState
from ....tensors.parcel import Payload
from ....trace import Notice
from ..accounts.dispatcher import Dispatcher
from ..accounts.jobs import Role
from ..accounts.leases import Leases
from ..accounts.lifecycle import RunLifecycle
from ..accounts.minibatches import MAIN
from ..config import RunConfig
from ..wire import frames as f
from ..wire.events import Effect, Link, Transmit
from ..wire.form import Form
from .admission import Admission, NumberInUse, OtherKind, Parse, Refusal, RestartRefusal
from .records import Records
from .sessions import Session, State

OUTLINE_INTERVAL = 30.0
"""Seconds between two outlines for a worker that has to copy its model for each."""


class HostedRun[S: Session]:
    """What the parts of a host share: the run's accounts, its connections, the time, and the effects of the present
    event.

    Args:
        config: The run's settings.
        parse: Makes a method from its ``repr``.
        now: The present time, in seconds.
        incarnation_base: See `HostState`.
        resumed: Whether an earlier process has hosted the run, so that gradients may have been lost.
        end_session: Closes a session's connection. Its second argument says whether the worker has left in good order.
        outline: Returns what a worker needs, beside the model and its buffers, to write a snapshot of the run.
    """

    def __init__(
        self,
        config: RunConfig,
        parse: Parse,
        now: float,
        incarnation_base: int,
        resumed: bool,
        *,
        end_session: Callable[[S, bool], None],
        outline: Callable[[], dict[str, Any]],
    ) -> None:
        self.config, self.incarnation_base, self.resumed = config, incarnation_base, resumed
        self.end_session, self.outline = end_session, outline
        self.now = now
        """The time of the last event."""
        self.began = now
        """The time at which the run began. For a resumed run it is set back by the seconds that the run has lasted."""
        self.computed = 0.0
        """Seconds for which the host has computed so far. The process that runs the host sets it."""
        self.effects: list[Effect] = []
        """The effects of the present event so far."""
        self.links: dict[Link, S] = {}
        """The sessions of all open connections."""
        self.sessions: dict[int, S] = {}
        """The sessions of the workers that have joined, by their numbers."""
        self.joins: dict[int, int] = {}
        """How many times each worker has joined."""
        self.incarnation = incarnation_base
        """The last incarnation number that was given out."""
        self.checkpoints = 0
        """How many checkpoints the main worker has begun at this host."""
        self.leases = Leases(config.gradients, config.workers)
        self.dispatcher = Dispatcher(self.leases)
        self.lifecycle = RunLifecycle(config, self.leases, self.sessions, now, resumed)
        self.dispatcher.try_hold_back = lambda worker: self.lifecycle.try_hold_back(worker, self.now)
        self.records = Records(self.lifecycle, self.dispatcher, self.emit, lambda: self.seconds)
        self.admission = Admission(config, parse)
        self.model_state = ModelState()
        """The frozen parameters and buffers of the run."""

    @property
    def seconds(self) -> float:
        """Seconds from the beginning of the run to the last event."""
        return self.now - self.began

    @property
    def model_form(self) -> Form:
        """The form of the model's vector, as the payload of `Model`."""
        return Form(torch.empty(self.admission.parameters, dtype=self.admission.dtype, device="meta"))

    # effects

    def emit(self, effect: Effect) -> None:
        """Add an effect to those of the present event."""
        self.effects.append(effect)

    def send(self, session: S, frame: f.Frame, payload: Payload | None = None) -> None:
        """Send a frame, and its payload if it has one, over a session's connection."""
        self.emit(Transmit(session.link, frame, payload))

    def announce(self, kind: str, text: str) -> None:
        """Put a notice of this ``kind``, such as "warning", into the trace and the log."""
        self.records.announce(Notice(self.seconds, self.records.gradients, kind, text))

    def send_outline(self, session: S, entries: Entries, version: int | None = None) -> None:
        """Send a worker the entries of an outline that differ from its last one. They go with this model
        ``version``."""
        self.send(session, f.Outline(encode_changes(session.outline, entries), version))
        session.outline, session.outlined_at = entries, self.now

    def send_rough_outline(self, session: S) -> None:
        """Send an outline that goes with the worker's own model, if the worker keeps a copy of the run and one is
        due."""
        if session.keeps_copy and self.now >= session.outlined_at + OUTLINE_INTERVAL:
            self.send_outline(session, entries_of(self.outline()))

    # refusing workers

    def dismiss(self, session: S, reason: str, code: str) -> None:
        """Refuse a process, and end its session. ``reason`` and ``code`` are those of `Refused`."""
        self.send(session, f.Refused(reason, code, self.config.timeout))
        self.end_session(session, False)

    def call_guarded(self, session: S, act: Callable[[], None]) -> None:
        """Call ``act``. If it finds a fault of the worker, only this session ends.

        Any other exception ends the host: the event may be half applied, such as a gradient without its minibatch.
        """
        try:
            act()
        except OtherKind as other:
            self.dismiss(session, repr(other.method), "kind")
        except Refusal as refusal:
            if isinstance(refusal, RestartRefusal):
                self.announce("warning", str(refusal))
            elif not (isinstance(refusal, NumberInUse) and refusal.logged):
                self.records.log_refusal(str(refusal))
            self.dismiss(session, str(refusal), refusal.code)
        except Corrupt as corrupt:
            self.records.log_refusal(str(corrupt))
            self.dismiss(session, str(corrupt), "lost")

    # the end of training

    def end_loop(self, session: S) -> None:
        """Record that a worker's training loop has ended.

        A worker that joins a resumed run only to report this does not count while minibatches are left: it may have
        used them after the snapshot, or there was none, and another process must repeat them. Nor does one that may
        return.
        """
        if session.worker == MAIN:
            self.lifecycle.begin()
        if self.leases.roster[session.worker].may_return and not self.leases.stopped:
            return
        if not self.resumed or session.moments or (self.records.gradients and self.leases.is_exhausted):
            self.lifecycle.finish(session.worker)
            if session.worker == MAIN:
                self.dispatcher.lineage.end()

    @property
    def enders(self) -> list[S]:
        """The separate connections over which workers wait for the end of the run, after `AwaitEnd`."""
        return [session for session in self.links.values() if session.state == State.ENDING]

    # rollbacks

    @property
    def change(self) -> Change | None:
        """The rollback that is due, with its new method. There is none once a worker is done: it could not take
        part."""
        pilot = self.records.pilot
        return None if pilot is None or self.lifecycle.finished or self.enders else pilot.change

    def request_rollback(self, reason: str) -> bool:
        """Decide to roll back for this ``reason``, if the run may. Returns whether a `change` is due."""
        pilot = self.records.pilot
        if pilot is None or self.lifecycle.finished or self.enders:
            return False
        return pilot.change is not None or pilot.try_roll_back(reason)


class HostModel:
    """The model as a host keeps it. A server has the model itself, and a coordinator what its peers have sent last.

    The base class stands for a run whose method is not known yet, and which therefore has no model.
    """

    first: Tensor | None = None
    """A copy [d] of a small model as it began, for a rollback before any snapshot has been judged."""
    upload_seconds = 0.0
    """How long the workers have taken to send their models after the last request: see `refresh`."""
    begins_anew = ""
    """What the loaded snapshot lacks, as the end of a sentence about that file; empty if it lacks nothing."""

    @property
    def exists(self) -> bool:
        """Whether the host has a model yet. The run has begun from then on."""
        return False

    def begin(self, x: Tensor) -> None:
        """Begin with the weights ``x`` [d], and with a new state of the method."""
        raise NotImplementedError

    def x(self) -> Tensor:
        """The current weights [d]. They must not be changed in place."""
        raise NotImplementedError

    @property
    def has_differences(self) -> bool:
        """Whether the mode can answer `AskModel` with the updates since a version that the worker has."""
        return False

    # memory

    @property
    def state_bytes(self) -> int:
        """Bytes of the vectors that the host keeps at present."""
        return 0

    @property
    def staging_bytes(self) -> int:
        """Bytes of large payloads that may be under way at once."""
        return 0

    @property
    def holds_payload(self) -> bool:
        """Whether a worker's model has arrived that cannot be used, and freed, before that worker's next frame."""
        return False

    @property
    def updated_state(self) -> Any:
        """The state that the host updates with each message, whose memory is worth getting early; None if it has
        none."""
        return None

    # snapshots

    def refresh(self, since: float, now: float) -> bool:
        """Ask the workers for their models, if they hold them and were last asked before the time ``since``.

        Returns:
            True if the host's model is up to date, False if a worker's model has yet to arrive.
        """
        return True

    def take_freshness(self) -> bool:
        """Return whether the host's model has been brought up to date since the last call."""
        return True

    def lazy_state_dict(self) -> Callable[[], dict[str, Any]]:
        """A function that returns the model's entries of a snapshot as of now. It may be called while the run goes
        on."""
        raise NotImplementedError

    def outline(self) -> dict[str, Any]:
        """The entries that stand for those of `lazy_state_dict` in an outline, which has no large vectors."""
        raise NotImplementedError

    def load_state_dict(self, saved: dict[str, Any]) -> list[int]:
        """Take the model from a snapshot. Returns the workers that were joined when that was written."""
        raise NotImplementedError


class HostMode[S: Session]:
    """The part of a host that depends on the run's method: it has the model, and handles the frames of joined workers.

    `HostState` makes it when the method is known, and calls it for each event. A method here may raise `Refusal` or
    `Corrupt` while it handles a frame, which ends only that worker's session. The base class is the mode of a run
    whose method is not known yet, and which no worker has joined.
    """

    session_class: ClassVar[type[Session]] = Session
    """The class of the sessions, in which the mode keeps what it knows of each worker."""
    workers_hold_model: ClassVar[bool] = False
    """Whether the newest model is at the workers, so that a host that stops must give them time to send it."""

    def __init__(self, run: HostedRun[S]) -> None:
        self.run = run
        self.model = HostModel()

    def on_start(self) -> None:
        """Prepare for workers. The run has just got its model: from the first worker, or with the accounts of a saved
        run."""

    # joining and leaving

    def prepare_welcome(self, session: S, hello: f.Hello) -> dict[str, Any]:
        """Prepare for a new worker. Returns the fields of `Welcome` that depend on the mode."""
        raise NotImplementedError

    def on_join(self, session: S) -> None:
        """Let a worker take part that has sent and received all that its `Welcome` names."""
        raise NotImplementedError

    def on_leave(self, session: S, orderly: bool) -> None:
        """Remove a worker that has left, or has crashed unless ``orderly``."""
        raise NotImplementedError

    # events

    def payload_size(self, session: S, frame: f.Frame) -> int:
        """The number of bytes that the payload of a joined worker's frame must have."""
        return 0

    def on_frame(self, session: S, frame: f.Frame, payload: Payload) -> None:
        """Handle a joined worker's frame. `HostState.admit` has checked that it is due."""
        raise NotImplementedError

    @property
    def deadline(self) -> float:
        """The time at which `after_event` must be called, even if nothing happens until then."""
        return math.inf

    def after_event(self) -> None:
        """Do what the last event has made possible, or the time has made due. It is called only once there is a
        model."""

    # what the run's accounts ask

    @property
    def may_pause(self) -> bool:
        """Whether the other workers can train on while one takes no steps: see `Driver.may_pause`."""
        return True

    def role_of(self, worker: int) -> Role:
        """Whether a worker takes steps of its own, leads shared steps, or helps with them."""
        return Role.STEPS

    def is_suspect(self, worker: int) -> bool:
        """Whether a worker has sent a bad update recently, while another one has not."""
        return False

    # hints for the process that runs the host

    @property
    def expects_messages(self) -> bool:
        """Whether workers that train in timed rounds may send their messages soon, which a large snapshot would
        delay."""
        return False

    def unpacking(self, link: Link, push: f.Push) -> tuple[Form, Callable[[Message], Message]] | None:
        """How another thread can unpack the message that follows an admitted ``push``, while that arrives.

        Returns:
            The message's form and its `visits.unpacker`, or None if it is not worth a thread.
        """
        return None

    def load_kernels(self) -> None:
        """Load the compiled code that shared steps need, if the run takes them."""
