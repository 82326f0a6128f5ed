"""`Host`: the process that workers join. It runs a `HostState` on a network, and writes the run's files.

One thread serves all connections: it passes each event to the state, and carries out the effects. Meanwhile the thread
that calls `Host.run` does what may block, such as writing files. The network's lock keeps the two apart.
"""

import contextlib
import logging
import math
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from torch import Tensor

from .._base.formats import Corrupt
from .._base.security import require_secret
from .._base.throughput import Names
from ..core.compression import Malformed
from ..core.method import Message
from ..kernels import background, pages
from ..kernels.vector import vectors
from ..run_folder.archive import Archive
from ..run_folder.checkpoint_store import CheckpointStore
from ..run_folder.model_file import model_content
from ..run_folder.weights import Weights
from ..runtime.net.actor import Actor
from ..runtime.net.incoming import Incoming
from ..runtime.net.system import SYSTEM, System
from ..runtime.protocol.accounts.lifecycle import End
from ..runtime.protocol.accounts.notes import OUTPUT
from ..runtime.protocol.accounts.requests import DeclareSharing, Lead
from ..runtime.protocol.config import RunConfig
from ..runtime.protocol.host import HostState
from ..runtime.protocol.hosting.admission import MIN_STAGING, Parse
from ..runtime.protocol.hosting.sessions import State
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Effect, Event, Link, Received, Record, Save, Transmit
from ..runtime.protocol.wire.form import Form
from ..runtime.protocol.wire.frames import AskHost, Frame, Guest, Hello, Jobs, Model, PartTaken, Push
from ..runtime.shutdown import SIGNAL_SKEW
from ..storage import snapshot
from ..tensors.parcel import Parcel, Payload
from .ending import Evaluator, Finalizer, Stop, StopRequest
from .persistence import Persistence
from .reception import Reception
from .recording import NoticeBoard, TraceRecorder, carried
from .recovery import Recovery, StateBuilder


class Computations:
    """The work that other threads do for a host, so that its own thread stays free to serve connections.

    Messages are unpacked while they arrive, and new states are computed while the replies leave. The state changes in
    between, at once, and only for a message that is complete.

    All methods are called under the network's lock. ``wake`` is called from other threads as they get on.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._incoming: dict[Link, Incoming] = {}
        self._storing: list[background.BackgroundJob] = []
        self._is_prepared = False
        self.seconds = 0.0
        """The seconds that the computations which have ended have taken: see `collect`."""

    def unpack(self, link: Link, form: Form, unpack: Callable[[Message], Message]) -> None:
        """Begin with the message that is about to arrive at ``link``."""
        incoming = self._incoming[link] = Incoming(lambda: form, unpack, self._wake)
        link.sinks[f.Push] = incoming.receive

    def prepare(self, state: Any) -> None:
        """Get the memory for a server's ``state``, once. Its vectors of zeros would take theirs during the first
        rounds."""
        if not self._is_prepared and (floats := [v for v in vectors(state) if v.is_floating_point()]):
            background.warm(sum(map(len, floats)), floats[0].dtype)
        self._is_prepared = True

    def store(self, states: Any) -> None:
        """Carry out a `Store`."""
        self._storing.append(background.evaluate(states, self._wake))

    def delay(self, link: Link) -> bool:
        """Whether the complete payload of ``link`` must wait: for its unpacking, or for a `store` that still has the
        memory of an earlier one."""
        if (incoming := self._incoming.get(link)) is not None:
            incoming.expect_no_more()
        self.collect()
        return self.is_storing or (incoming is not None and incoming.is_busy)

    @property
    def is_storing(self) -> bool:
        """Whether a `store` has not ended."""
        return not all(job.is_done for job in self._storing)

    def finish(self, link: Link, payload: Payload | None = None) -> None:
        """End the unpacking at ``link``, and give its result to ``payload`` if that has arrived."""
        if (incoming := self._incoming.pop(link, None)) is not None:
            del link.sinks[f.Push]
            if isinstance(payload, Parcel):
                self.seconds += incoming.seconds
                with contextlib.suppress(
                    Corrupt, Malformed
                ):  # the run's mode finds that itself, and refuses the worker
                    if (message := incoming.result()) is not None:
                        payload.set_unpacked(message)
            incoming.close()

    def drop_closed(self) -> None:
        """`finish` for the connections that have ended."""
        for link in [link for link in self._incoming if not link.open]:
            self.finish(link)

    def collect(self) -> None:
        """Count and forget the jobs that have ended. Raises the error of one."""
        while self._storing and self._storing[0].is_done:
            job = self._storing.pop(0)
            self.seconds += job.seconds
            if job.error is not None:
                raise job.error


MODEL_PATIENCE = 2.0
"""Seconds for which a coordinator that is asked to stop waits for the models of its peers, or its grace if longer."""


class Host(Actor[HostState]):
    """The host of one run. It listens at once, and serves workers from `run` on.

    Its `state` makes all decisions. The `recorder` writes the trace, `persistence` saves the run, `recovery` continues
    it from what was saved, and the `finalizer` writes and judges its result.

    Args:
        config: The run's settings.
        token: The secret that workers must know.
        folder: Where the run's files are.
        parse: Makes a method or a task from its ``repr``.
        log: Gets the host's messages.
        host: The address to listen on.
        port: The port to listen on; 0: any free one.
        weights: Pretrained weights. The first worker sends only those parts of its model that they lack.
        system: The clock, the network and the threads. Tests pass a virtual one.

    Raises:
        ValueError: Other machines can reach ``host``, and ``token`` is too short.
    """

    def __init__(
        self,
        config: RunConfig,
        token: str,
        folder: Path,
        parse: Parse,
        log: logging.Logger,
        host: str = "127.0.0.1",
        port: int = 0,
        weights: Weights | None = None,
        system: System = SYSTEM,
    ) -> None:
        require_secret(host, token)
        super().__init__(system.network(token, config.timeout, local=config.transport != "tcp"), log)
        self.folder, self.parse, self.system, self.now = folder, parse, system, system.now
        self.board = NoticeBoard(log)
        self.archive = archive = Archive(folder, self.board.log)
        self.checkpoints = CheckpointStore(folder, self.board.log)
        builder = StateBuilder(parse, system, archive, weights, self._name_of)
        self.protocol, _ = builder.build(config)

        def state() -> HostState:  # the parts must not keep a state, since it is replaced when the run goes back
            return self.state

        self.stop_request = StopRequest(system.now)
        self.recorder = TraceRecorder(state, archive, self.board, system.now)
        self.persistence = Persistence(state, self.network, archive, self.checkpoints, self.recorder, self.perform)
        self.recovery = Recovery(self, builder, archive, self.checkpoints, self.recorder, self.persistence.note_saved)
        self.finalizer = Finalizer(state, self.lock, system, self.persistence, builder, self.stop_request, log)
        self.computations = Computations(self.network.wake)
        self.network.staging.is_computing = self.computations.delay
        self.network.staging.held = lambda: self._last_payload if self.computations.is_storing else 0
        self._last_payload = 0  # bytes
        self.stopping = system.event()  # ends the thread that serves connections
        self.attention = system.event()  # wakes the thread that calls `run`
        self.threads: list[threading.Thread] = []
        self.failure = ""  # the error that ends the run in this process
        self.reception: Reception | None = None  # see `invite`
        self.listener = self.network.listen(host, port, self, log.warning)
        self.port = self.listener.port

    @property
    def state(self) -> HostState:
        """The present state of the run. A new one replaces it when the run is resumed, or goes back to an earlier
        model."""
        assert self.protocol is not None
        return self.protocol

    @property
    def config(self) -> RunConfig:
        """The run's settings. A resumed run has them with the choices and the method of its snapshot."""
        return self.state.config

    @property
    def lock(self) -> threading.RLock:
        """The lock that protects the `state`."""
        return self.network.lock

    def invite(self, resident: Guest | None = None) -> Reception:
        """Take only the workers of machines that have introduced themselves, and of the ``resident``, which is this
        one. Call it before `run`."""
        reception = Reception(self.network, self, self.status, self.folder, self.config.timeout, self.log, resident)
        self.reception = self.listener.owner = reception
        self.network.owners.append(reception)
        return reception

    def resume(self, restarted: bool = False) -> bool:
        """Continue the run that is saved in the folder, as `Recovery.resume` does. Call it before `run`."""
        return self.recovery.resume(restarted)

    def _name_of(self, worker: int) -> str:
        """What messages call a worker: with the name of its machine, if the run has guests."""
        return (Names() if self.reception is None else self.reception.names()).full(worker)

    # the thread that calls `run`

    def run(self, watch: Callable[[], None] = lambda: None, evaluations: int = 0) -> bool:
        """Serve workers until the run is over or `stop` is called. Then write the last snapshot and the model.

        ``watch`` is called several times a second. A task's model is evaluated ``evaluations`` times during training,
        and at the end. Returns False if the host has failed or could not write its files; the log has the reason.
        Raises ``FileExistsError`` if the folder has snapshots from which this run was not resumed.
        """
        if not self.state.running and snapshot.list_snapshots(self.archive.snapshots):
            self.close()
            raise FileExistsError(
                f"{self.archive.snapshots} belongs to an earlier run: resume it, or choose another folder"
            )
        self.network.owners.append(self)
        self._spawn("the connection thread", self.network.wait, self.stopping.is_set)
        evaluator = Evaluator(
            lambda: self.state, self.lock, self.persistence, self.parse, self._spawn, self.log, evaluations
        )
        try:
            self._main_loop(watch, evaluator)
        except Exception as error:
            self.fail("the host", error)
        return self.close(watch, evaluator) and not self.failure

    def _main_loop(self, watch: Callable[[], None], evaluator: Evaluator) -> None:
        """Write the trace and snapshots, and start evaluations, until the run is over or this process must end."""
        meter, persistence, stop = self.system.meter(), self.persistence, self.stop_request
        persistence.plan_first()
        while not self.must_end:
            self.attention.wait(0.02 if stop.is_asked else 0.2)
            self.attention.clear()
            if self.over():
                if problem := self.state.lifecycle.miscounted:
                    self.log.error(problem)
                    self.failure = problem
                return
            if stop.is_asked:
                self.expect_stop()
                with self.network.locked():
                    if not self._is_relaying:  # a worker that joined now would lose its connection at once
                        self.listener.close()
            watch()
            evaluator.begin_if_due()
            with self.lock:
                if self.state.running and (load := meter.read(self.state.gradients)):
                    self.recorder.record_load(load)
            self.recovery.roll_back_if_diverged()
            if not self.recovery.admit_waiting_main():
                persistence.pass_on_checkpoints()
            persistence.announce_daily_use()
            self.recorder.flush()
            if persistence.is_snapshot_due():
                persistence.is_requested = False
                if (
                    self.state.lifecycle.finished
                ):  # the others may end meanwhile, and a launcher must then wait for this
                    self.finalizer.activity = "writing a snapshot"
                    watch()
                persistence.save_and_plan()
                self.finalizer.activity = ""
        self._await_models(watch)

    def _await_models(self, watch: Callable[[], None]) -> None:
        """Before the last snapshot of a run that is stopped, get the models of peers that still train."""
        began, stop = self.now(), self.stop_request
        while not (self.failure or stop.level is Stop.REPEATED or self.persistence.refresh_model(began)):
            if self.now() - began > max(MODEL_PATIENCE, stop.grace) and not self.network.staging.receiving:
                self.log.warning("no peer has sent its model in time: the last snapshot has an earlier one")
                return
            watch()
            self.system.sleep(0.02)

    def close(self, watch: Callable[[], None] = lambda: None, evaluator: Evaluator | None = None) -> bool:
        """Close the connections, write the last snapshot and the model, and evaluate it. Returns whether all is
        written."""
        state, reception, finalizer, stop = self.state, self.reception, self.finalizer, self.stop_request
        with self.network.locked():
            stop.is_final = reception is not None and (stop.is_final or state.over) and not self.persistence.is_torn
            self.perform(() if self.persistence.is_torn else state.disconnect_all())
            if reception is not None and stop.is_final:  # only the guests are served from now on
                reception.is_open = False
                self.network.owners[:] = [reception]
            else:
                if reception is not None and stop.is_asked:
                    reception.announce_stop()
                self._stop_serving()
        complete = not self.persistence.is_torn
        if state.running and complete:
            complete = finalizer.write_last(watch)
            if state.over or state.trained or state.ending.awaited is End.AWAITS_MAIN:
                finalizer.judge()
            if evaluator is not None:
                finalizer.evaluate_last(evaluator, watch)
        complete = self.recorder.close() and complete
        finalizer.has_passed = finalizer.has_passed and complete
        self.checkpoints.close()
        if reception is not None and stop.is_final:
            if complete and state.running:
                finalizer.hand_out(reception, self.failure, watch)
            with self.network.locked():
                self._stop_serving()
        until = self.now() + 2.0
        for thread in self.threads:
            thread.join(max(0.0, until - self.now()))
        self.network.close()
        self.computations.drop_closed()
        finalizer.is_written = complete
        return complete

    def _stop_serving(self) -> None:
        self.listener.close()
        self.stopping.set()
        self.network.wake()

    # the thread that serves connections

    def admit(self, link: Link, frame: Frame, length: int) -> None:
        super().admit(link, frame, length)
        if isinstance(frame, Push) and (unpacking := self.state.mode.unpacking(link, frame)) is not None:
            self.computations.unpack(link, *unpacking)

    def handle(self, event: Event) -> None:
        frame = event.frame if isinstance(event, Received) else None
        if (
            isinstance(event, Received)
            and isinstance(frame, Hello)
            and self.stop_request.is_asked
            and self._is_relaying
        ):
            event.link.abort()  # the port stays open only for the peers that are leaving
        elif isinstance(event, Received) and event.payload.numel():
            self._handle_payload(event)
        else:
            super().handle(event)
        self.computations.drop_closed()
        self._adjust_memory(frame)
        state = self.state
        may_deliver = isinstance(frame, PartTaken | Jobs) and state.checkpoint_transport.names
        if state.over or state.joining.awaits_checkpoint or may_deliver:
            self.attention.set()

    def _handle_payload(self, event: Received) -> None:
        """Handle a frame, and count its payload."""
        steps, worker, size = self.state.records.steps, self._worker_at(event.link), carried(event.payload)
        before, self._last_payload = steps.get(worker), event.payload.numel()
        self.computations.finish(event.link, event.payload)
        self.computations.collect()
        self.state.run.computed = self.computations.seconds + self.network.computing.seconds
        super().handle(event)
        self.recorder.traffic.received(worker, event.frame, size, has_added_steps=steps.get(worker) != before)

    def _adjust_memory(self, frame: Frame | None) -> None:
        """After an event, limit the payloads that may be under way, and get or release what the run's steps need."""
        state, model, staging = self.state, self.state.mode.model, self.network.staging
        if not model.holds_payload:
            staging.entrance.open()
        elif isinstance(frame, Model):
            staging.entrance.close(self.config.timeout)
        request = frame.request if isinstance(frame, AskHost) else None
        if isinstance(request, DeclareSharing) and request.micro_batches:
            background.stop_warming()  # what `Computations.prepare` gets is for whole steps
            with self.network.computing:  # the main worker gets its answer meanwhile, and loads its own kernels
                state.mode.load_kernels()
        elif isinstance(request, Lead):
            pages.trim()
        if isinstance(frame, Hello):
            staging.limit, staging.spare = max(MIN_STAGING, model.staging_bytes), state.joining.spare_bytes
        has_several = self.config.workers > 1 or self.reception is not None
        if has_several and (updated := model.updated_state) is not None:
            self.computations.prepare(updated)

    def perform(self, effects: Iterable[Effect]) -> None:
        effects = list(effects)
        for effect in effects:
            if isinstance(effect, Transmit) and effect.payload is not None:
                self.recorder.traffic.sending(self._worker_at(effect.link), effect.frame, effect.payload)
        super().perform(effects)

    def store(self, states: Any) -> None:
        self.computations.store(states)

    def perform_other(self, effect: Effect) -> None:
        match effect:
            case Record(entry):
                self.recorder.record(entry)
            case Save():
                self.persistence.is_requested = True
                self.attention.set()
            case _:
                super().perform_other(effect)

    def _worker_at(self, link: Link) -> int:
        """The number of the worker at the other end of a connection; -1 if there is none."""
        session = self.state.links.get(link)
        return -1 if session is None else session.worker

    @property
    def _is_relaying(self) -> bool:
        """Whether peers depend on this host's port. One that leaves may need it to hand its state over."""
        return self.config.relay or bool(self.network.relay.splices)

    # stopping

    def _spawn(self, name: str, run: Callable[..., Any], *args: Any) -> threading.Thread:
        """Call ``run(*args)`` in a new thread. If it raises, the run ends; otherwise the error would go unnoticed."""

        def guarded() -> None:
            try:
                run(*args)
            except BaseException as error:
                self.fail(name, error)

        self.threads.append(thread := self.system.thread(name, guarded))
        return thread

    def fail(self, name: str, error: BaseException) -> None:
        """End the run in this process because ``name`` has failed. It can be resumed from the last snapshot."""
        details = "".join(traceback.format_exception(error))
        self.log.error(f"{name} failed ({error!r}): the run ends, and can be resumed from its last snapshot\n{details}")
        self.failure = self.failure or f"{name} failed ({error!r})"
        self.stop_request.ask()
        self.attention.set()

    @property
    def running_threads(self) -> list[str]:
        """Names of the threads that still run. Python aborts at its exit if one of them is inside torch."""
        return [thread.name for thread in self.threads if thread.is_alive()]

    def over(self) -> bool:
        """Whether the run is complete, and no worker needs its result any longer."""
        with self.lock:
            return self.state.over

    @property
    def must_end(self) -> bool:
        """Whether this process must end although the run is not over.

        After `stop`, the host waits up to its grace for the workers to leave. It ends earlier if each remaining worker
        has delivered gradients twice, later than `SIGNAL_SKEW` after that: such a worker was not asked to stop.
        """
        stop = self.stop_request
        if self.failure or stop.level is Stop.REPEATED:
            return True
        with self.lock:
            state = self.state
            if not stop.is_asked:
                return stop.level is Stop.WHEN_IDLE and state.lifecycle.idle(state.run.now) >= self.config.linger
            late = self.now() - stop.asked_at >= stop.grace
            signalled = stop.asked_at + SIGNAL_SKEW - state.run.began  # in seconds of the run
            return late or all(sum(t > signalled for t, _ in s.moments) > 1 for s in state.sessions.values())

    def expect_stop(self) -> None:
        """Note that workers now leave because the run is being stopped, so that no other one takes over their work."""
        with self.lock:
            self.state.lifecycle.is_stopping = True

    def ask_to_stop(self, grace: float = 0.0) -> None:
        """End the run as soon as possible, with a snapshot. Further calls change nothing.

        ``grace``: seconds that workers have to finish a step and leave, if they are asked to at the same time. A signal
        handler may call this function, so it takes no lock and sets no event.
        """
        if self.reception is not None and not self.state.mode.workers_hold_model:
            grace = 0.0  # guests are not asked, so they would not leave
        self.stop_request.ask(grace)

    def stop(self, grace: float = 0.0) -> None:
        """As `ask_to_stop`, for a signal. A second call, more than `SAME_SIGNAL` seconds later, waits for no worker,
        and gives up files that cannot be written."""
        self.ask_to_stop(grace)
        self.stop_request.count_signal()

    def finish(self) -> None:
        """As `ask_to_stop`, when all scripts have ended: the run will not be resumed, so its guests get the model."""
        self.stop_request.is_final = True
        self.ask_to_stop()

    # what others read

    def x(self) -> Tensor:
        """The run's current model. [d]"""
        with self.lock:
            return self.state.result()

    def model(self) -> dict[str, Any]:
        """The content of the file ``model.pt``: the run's current model, or this host's part of it."""
        return model_content(self.x(), self.state.admission, self.state.model_state)

    def status(self) -> dict[str, Any]:
        """The present state of the run and of each worker, for displays and for the launcher."""
        with self.lock:
            state, now, waiting = self.state, self.now(), self.recorder.throughput.waiting
            saved_at = self.persistence.saved_at
            workers = [
                {
                    "worker": s.worker,
                    "gradients": state.records.steps.get(s.worker, 0),
                    "rate": _steps_per_second(s.moments),
                    "waiting": waiting.get(s.worker, math.nan),
                    "lag": s.lag,
                    "gap": s.gap,
                    "loss": sum(s.losses) / len(s.losses) if s.losses else math.nan,
                    "seen": now - s.last_received,
                    "life": s.joins,
                    "helps": s.worker in state.leases.helpers,
                }
                for _, s in sorted(state.sessions.items())
            ]
            status: dict[str, Any] = {
                "seconds": now - state.run.began,
                "gradients": state.gradients,
                "minibatches": state.leases.used,
                "bound": self.config.gradients,
                "total": state.leases.foreseen,
                "launched": self.config.workers,
                "refused": state.records.refused,
                "workers": workers,
                "work": self.recorder.throughput.figures(),
                "joins": dict(state.run.joins),
                "steps": dict(state.records.steps),
                "helped": dict(state.records.helped),
                "inherited": dict(state.records.inherited),
                "devices": {str(worker): device for worker, device in state.records.devices.items()},
                "finished": sorted(state.lifecycle.finished),
                "stopped": sorted(state.records.stopped),
                "sent_away": sorted(state.records.sent_away),
                "last_left": state.last_left,
                "is_done": state.is_done,
                "has_helpers": state.leases.shares_steps and bool(state.leases.helpers),
                "checkpoint": self.persistence.usable_checkpoint,
                "has_passed": self.finalizer.has_passed,
                "end": state.ending.awaited.value,
                "ending": self.finalizer.activity or ("sending the model" if _sends_result(state) else ""),
                "output": state.dispatcher.notes.value(OUTPUT) or "",
                "shortage": state.joining.shortage,
                "checkpoint_age": None if saved_at is None else now - saved_at,
                "notices": self.board.notices(),
            }
            if self.reception is not None:
                machines = self.reception.machines(status, self.recorder.carried)
                status |= {"machines": machines, "refusals": self.reception.refusals}
            return status


def _sends_result(state: HostState) -> bool:
    """Whether a script that has ended its loop is downloading the model, so that a launcher must not stop this host."""
    return not state.sessions and any(each.state is State.ENDING and each.link.pending for each in state.links.values())


def _steps_per_second(moments: deque[tuple[float, int]]) -> float:
    """Gradients per second over ``moments``: pairs of a time in seconds and the number of gradients until then."""
    if len(moments) < 2:
        return math.nan
    (began, before), (now, count) = moments[0], moments[-1]
    return (count - before) / (now - began) if now > began else math.nan
