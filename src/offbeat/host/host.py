"""The host of a run: the process that workers join. It runs a `HostMachine` on a network and writes the run's files.

One thread serves all connections. Meanwhile the thread that calls `Host.run` writes files and starts evaluations.
"""

import logging
import math
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from .._base.cpus import memory
from .._base.provenance import versions
from .._base.throughput import Names, Throughput
from .._base.token import require_secret
from ..auto.choice import Automatic
from ..core.clocked import ClockedMethod
from ..core.gossip import GossipMethod
from ..core.loops import messages
from ..core.method import Method
from ..core.periodic import PeriodicMethod
from ..core.problem import Problem, widened
from ..kernels import background, pages
from ..kernels.vector import dense
from ..parameter_server.server import ServerMachine
from ..peers.host.coordinator import CoordinatorMachine
from ..run_folder.archive import Archive
from ..run_folder.checkpoint_store import CheckpointStore, described, gone_back, is_copy, line_of, setback_to
from ..run_folder.model_file import BEST_MODEL, files_of, model_content, write_model
from ..run_folder.trace_writer import WriteReporter, length_before
from ..run_folder.weights import Weights
from ..runtime.net.actor import Actor
from ..runtime.net.system import SYSTEM, System
from ..runtime.protocol.accounts.lifecycle import End
from ..runtime.protocol.accounts.minibatches import MAIN
from ..runtime.protocol.accounts.note_table import OUTPUT
from ..runtime.protocol.accounts.requests import DeclareSharing, Lead
from ..runtime.protocol.config import RunConfig
from ..runtime.protocol.hosting.admission import Parse
from ..runtime.protocol.hosting.needs import MIN_STAGING
from ..runtime.protocol.hosting.save_schedule import COPY_RATE, SHORTEST, SNAPSHOT_COST, SaveSchedule, daily_use
from ..runtime.protocol.hosting.sessions import State
from ..runtime.protocol.wire.events import Effect, Event, Link, Received, Record, Save, Transmit
from ..runtime.protocol.wire.frames import AskHost, Frame, Guest, Hello, Jobs, Model, PartTaken, Push
from ..runtime.shutdown import SAME_SIGNAL, SIGNAL_SKEW
from ..storage import snapshot
from ..storage.checkpoint import Checkpoint
from ..storage.lineage import place_of
from ..tensors.description import STATE_DTYPES
from ..trace import Evaluation, Incident, Notice, Traffic, count
from ..trace import Event as Gradient
from .automatic import AutomaticServerMachine
from .computations import Computations
from .notice_board import NoticeBoard
from .reception import Reception
from .traffic import TrafficCounter, carried

PATIENCE, STOP_PATIENCE = 120.0, 60.0
"""Seconds for which failed writes of the last files are retried: at the end of the run, and after `Host.stop`."""
EVALUATION_PATIENCE = 600.0
"""Seconds for which the host waits for the last evaluation."""
BRIEF = 0.1
"""Seconds for which a snapshot may keep messages waiting at any time."""
ENDING_FACTOR = 10.0
"""When a run's work is done, a snapshot waits for the end for at most this multiple of its expected time."""
MODEL_PATIENCE = 2.0
"""Seconds for which a coordinator that is asked to stop waits for the models of its peers, or its grace if longer."""
NO_CHECKPOINT = (
    "{} has no intact checkpoint of the run's last steps, so worker 0 continues from the host's model, and its "
    "optimizer is reset"
)
NONE_COPIED = (
    "no checkpoint had reached this machine's copy of the run. The run continues from the helpers' weights, and the "
    "optimizer is reset"
)
UNSEEN = (
    "no checkpoint of worker 0 has appeared in {}, so a crash would cost its optimizer's state, and the result would not "
    "be exact. Checkpoints need that worker on the host's machine, as with offbeat launch --invite. Or give both a shared "
    "disk, and start the worker with OFFBEAT_WORKER_FOLDER set to workers/0 in the run's folder"
)
ADAM_COPIES = 3
"""The copies of the weights in a checkpoint, for an estimate before the optimizer has a state."""


class Host(Actor[ServerMachine | CoordinatorMachine]):
    """The host of one run, whose files are in ``folder``. ``parse`` makes a method or a task from its ``repr``."""

    machine: ServerMachine | CoordinatorMachine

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
        """The first worker sends only those parts of its model that ``weights`` lack.

        Raises ``ValueError`` if other machines can reach ``host`` and ``token`` is too short.
        """
        require_secret(host, token)
        super().__init__(system.network(token, config.timeout, local=config.transport != "tcp"), log)
        self.config, self.folder, self.parse, self.weights = config, folder, parse, weights
        self.system, self.now = system, system.now
        self.board = NoticeBoard(log)
        self.archive = Archive(folder, self.board.log)
        self.checkpoints = CheckpointStore(folder, self.board.log)
        self._schedule = SaveSchedule(SNAPSHOT_COST)
        self._newest_checkpoint = ""  # the name of the last one that this process has seen
        self._saved_at: float | None = None  # when the state was saved to which a crash would go back
        self._has_told_unseen = False
        self._has_told_use = False
        self.traffic = TrafficCounter()
        self.throughput = Throughput()  # since this process began
        self.machine = self._new_machine(config)
        self.stopping = system.event()  # ends the thread that serves connections
        self.attention = system.event()  # wakes the thread that calls `run`
        self.has_passed = False
        """Whether the run has ended with its work done, has passed its final checks, and has written its files."""
        self.snapshot_requested = False
        self._ending_since = math.inf  # see `_expects_end`
        self.stop_requested = self.stop_repeated = False
        self.stop_requested_at = self._first_stop = math.inf  # in seconds of the monotonic clock
        self.grace = 0.0  # seconds that workers have to leave after `stop`
        self._ends_when_idle = False  # see `end_when_idle`
        self.failure = ""  # the error that ends the run in this process
        self.is_written = False  # whether `close` has written the last snapshot and the model
        self.ending = ""  # what the host does after the end of the run, as text for users
        self.verdict = ""  # why the run has failed although it is complete: see `Trace.verdict`
        self.lacks = ""  # what its result lacks: see `Trace.shortfalls`
        self._abandoned: Tensor | None = None  # the model [d] before the run went back, while that may be undone
        self.computations = Computations(self.network.wake)
        self.network.staging.is_computing = self.computations.delay
        self.network.staging.held = lambda: self._last_payload if self.computations.is_storing else 0
        self._last_payload = 0  # bytes
        self.threads: list[threading.Thread] = []
        self.reception: Reception | None = None  # see `invite`
        self.is_final = False  # whether the run counts as over for its guests: see `finish`
        self.listener = self.network.listen(host, port, self, log.warning)
        self.port = self.listener.port

    def invite(self, resident: Guest | None = None) -> Reception:
        """Take only the workers of machines that have introduced themselves, and of the ``resident``, which is this one.
        Call it before `run`."""
        reception = Reception(self.network, self, self.status, self.folder, self.config.timeout, self.log, resident)
        self.reception = self.listener.owner = reception
        self.network.owners.append(reception)
        return reception

    def _new_machine(
        self, config: RunConfig, resumed: bool = False, method: Method | None = None
    ) -> ServerMachine | CoordinatorMachine:
        """The `HostMachine` for ``config.method``, or else for the ``method`` that the first worker names: that of a
        server if there is neither. ``resumed``: see `HostMachine`."""
        epoch = int(1000 * self.system.time_of_day())
        machine = machine_kind(config.method or method)(config, self.parse, self.now(), epoch, resumed)
        machine.dispatcher.name_of = self._name_of
        machine.transfers.vault = self.archive.vault
        machine.weights = None if self.weights is None else self.weights.vector
        machine.memory_limit = memory() if config.memory is None else config.memory * 1e9
        return machine

    def _name_of(self, worker: int) -> str:
        return (Names() if self.reception is None else self.reception.names()).full(worker)

    @property
    def lock(self) -> threading.RLock:
        """The lock that protects the state of the run."""
        return self.network.lock

    # the course of the run

    def run(self, watch: Callable[[], None] = lambda: None, evaluations: int = 0) -> bool:
        """Serve workers until the run is over or `stop` is called. Then write the last snapshot and the model.

        ``watch`` is called several times a second. A task's model is evaluated ``evaluations`` times during training,
        and at the end. Returns False if the host has failed or could not write its files; the log has the reason.
        Raises ``FileExistsError`` if the folder has snapshots from which this run was not resumed.
        """
        if not self.machine.running and snapshot.list_snapshots(self.archive.snapshots):
            self.close()
            raise FileExistsError(
                f"{self.archive.snapshots} belongs to an earlier run: resume it, or choose another folder"
            )
        self.network.owners.append(self)
        self.spawn("the connection thread", self.network.wait, self.stopping.is_set)
        evaluator = Evaluator(self, evaluations)
        try:
            self._main_loop(watch, evaluator)
        except Exception as error:
            self.fail("the host", error)
        return self.close(watch, evaluator) and not self.failure

    def _main_loop(self, watch: Callable[[], None], evaluator: Evaluator) -> None:
        """Write the trace and snapshots, and start evaluations, until the run is over or this process must end."""
        meter = self.system.meter()
        self._schedule.plan(self.now(), self.config.every or SHORTEST)
        while not self.must_end:
            self.attention.wait(0.2 if not self.stop_requested else 0.02)
            self.attention.clear()
            if self.over():
                if problem := self.machine.lifecycle.miscounted:
                    self.log.error(problem)
                    self.failure = problem
                return
            if self.stop_requested:
                self.expect_stop()
                with self.network.locked():
                    if not self._is_relaying:  # a worker that joined now would lose its connection at once
                        self.listener.close()
            watch()
            evaluator.begin_if_due()
            with self.lock:
                if self.machine.running and (load := meter.read(self.machine.gradients)):
                    self.archive.trace.add(load._replace(seconds=self.seconds, worker=-1))
                    self._record_traffic()
            self._go_back_if_due()
            self._serve_checkpoints()
            self._tell_daily_use()
            self.flush()
            if (self.snapshot_requested or self._is_time_to_save(self._schedule.due)) and not self._expects_end():
                self.snapshot_requested = False
                if self.machine.finished:  # the others may end meanwhile, and a launcher must then wait for this host
                    self.ending = "writing a snapshot"
                    watch()
                self._save_regularly()
                self.ending = ""
        self._await_models(watch)

    @property
    def _is_relaying(self) -> bool:
        """Whether peers depend on this host's port. One that leaves may need it to hand its state over."""
        return self.config.relay or bool(self.network.relay.splices)

    def _is_time_to_save(self, due: float) -> bool:
        """Whether to write the snapshot that is ``due``. A large one keeps messages waiting, so it waits for the start of
        a round, when none is under way."""
        if (now := self.now()) < due:
            return False
        with self.lock:
            machine = self.machine
            if isinstance(machine, ServerMachine) and not self.config.every and now < due + SHORTEST:
                machine.now = self.now()
                if machine.expects_messages and machine.state_bytes > BRIEF * COPY_RATE:
                    return False
        return self.has_model_since(due)

    def _expects_end(self) -> bool:
        """Whether a snapshot that is due should wait, because the workers are leaving and the last one will follow. It
        would hold up their last messages, and the end."""
        with self.lock:
            now, duration = self.now(), self.machine.state_bytes / COPY_RATE
            self._ending_since = min(self._ending_since, now) if self.machine.is_done else math.inf
        return duration > BRIEF and 0 <= now - self._ending_since < min(SHORTEST, ENDING_FACTOR * duration)

    def _save_regularly(self) -> None:
        """Write a snapshot, and plan the next one."""
        uploads = self.machine.upload_seconds if isinstance(self.machine, CoordinatorMachine) else 0.0
        began = self.now()
        if not self.save():
            self._schedule.note_failed(self.now())
            return
        self._schedule.note_saved(self.now() - began + uploads)
        with self.lock:  # the first snapshot is quicker than the next, because most of it is zeros
            least, expected = self.machine.records.interval, self.machine.state_bytes / COPY_RATE + uploads
            if not (self.machine.dispatcher.line.number and self._newest_checkpoint):
                self._saved_at = self.now()
        self._schedule.plan(self.now(), least, self.config.every is not None, expected)

    def has_model_since(self, moment: float) -> bool:
        """Whether the model of the host is as new as ``moment``, on the monotonic clock, or cannot become so in time.

        A coordinator asks its peers for their models if it is not.
        """
        with self.lock:
            if not isinstance(self.machine, CoordinatorMachine):
                return True
            if self.machine.models_requested_at < moment:
                self.machine.request_models(self.now())
            overdue = self.now() - moment > (self.config.every or SHORTEST) and not self.network.staging.receiving
            return not self.machine.is_collecting or overdue

    def _await_models(self, watch: Callable[[], None]) -> None:
        """Before the last snapshot of a run that is stopped, get the models of peers that still train."""
        began = self.now()
        while not (self.failure or self.stop_repeated or self.has_model_since(began)):
            if self.now() - began > max(MODEL_PATIENCE, self.grace) and not self.network.staging.receiving:
                self.log.warning("no peer has sent its model in time: the last snapshot has an earlier one")
                return
            watch()
            self.system.sleep(0.02)

    def admit(self, link: Link, frame: Frame, length: int) -> None:
        super().admit(link, frame, length)
        if isinstance(frame, Push) and isinstance(self.machine, ServerMachine):  # noqa: SIM102
            if (unpacking := self.machine.unpacking(link, frame)) is not None:
                self.computations.unpack(link, *unpacking)

    def handle(self, event: Event) -> None:
        frame = event.frame if isinstance(event, Received) else None
        if isinstance(event, Received) and isinstance(frame, Hello) and self.stop_requested and self._is_relaying:
            event.link.abort()
        elif isinstance(event, Received) and event.payload.numel():
            self._handle_payload(event)
        else:
            super().handle(event)
        while (old := self.machine).needs_successor:
            self.machine = self._new_machine(self.config, method=old.admission.method)
            self.act(partial(self.machine.succeed, old))
        self.computations.drop_closed()
        staging = self.network.staging
        if not self.machine.holds_payload:
            staging.entrance.open()
        elif isinstance(frame, Model):
            staging.entrance.close(self.config.timeout)
        request = frame.request if isinstance(frame, AskHost) else None
        if isinstance(request, DeclareSharing) and request.micro_batches:
            self._prepare_shared_steps()
        elif isinstance(request, Lead):
            pages.trim()
        if isinstance(frame, Hello):
            staging.limit, staging.spare = max(MIN_STAGING, self.machine.staging_bytes), self.machine.spare_bytes
        has_several = self.config.workers > 1 or self.reception is not None
        if has_several and isinstance(self.machine, ServerMachine) and self.machine.server is not None:
            self.computations.prepare(self.machine.server.state)
        # the first worker's method needs the other kind of `HostMachine`; the worker will join again
        if self.machine.other_method is not None:
            self.perform(self.machine.disconnect_all())
            self.config = replace(self.config, method=self.machine.other_method)
            self.machine = self._new_machine(self.config, self.machine.resumed)
        may_deliver = isinstance(frame, PartTaken | Jobs) and self.machine.checkpoint_transport.names
        if self.machine.over or self.machine.awaits_checkpoint or may_deliver:
            self.attention.set()

    def _prepare_shared_steps(self) -> None:
        background.stop_warming()  # what `Computations.prepare` gets is for whole steps
        if isinstance(self.machine, AutomaticServerMachine) and self.machine.shared.broker.is_on:
            with self.network.computing:  # the main worker gets its answer meanwhile, and loads its own kernels
                self.machine.shared.packers.moves.kernels()

    def _serve_checkpoints(self) -> None:
        """Go back to a checkpoint if the main worker waits for that, and send the guests the parts that are due."""
        with self.lock:
            machine, line = self.machine, self.machine.dispatcher.line.number
            present = machine.snapshot() if machine.awaits_checkpoint else None
        if present is not None:
            self._restore(present, self.checkpoints.for_run(present), "the run goes back to")
        elif line and isinstance(machine, AutomaticServerMachine):
            name, size = self.checkpoints.latest(line)
            if name and name != self._newest_checkpoint:
                self._newest_checkpoint, self._saved_at = name, self.now()
            if not (self._newest_checkpoint or self._has_told_unseen) and machine.checkpoints > 1:
                self._has_told_unseen = True
                self.board.log.warning(UNSEEN.format(self.checkpoints.folder))
            self._deliver(name, size)

    def _is_on_line(self, checkpoint: str) -> bool:
        """Whether the run may go back to the ``checkpoint`` of this name."""
        return bool(checkpoint) and place_of(checkpoint)[0] == self.machine.dispatcher.line.number

    def _tell_daily_use(self) -> None:
        """After the first step, say once what the run's checkpoints will write and send."""
        with self.lock:
            machine, admission = self.machine, self.machine.admission
            if self._has_told_use or not machine.gradients or self.config.shard[0]:
                return
            self._has_told_use = True
            state, weights, checkpoint = machine.state_bytes, admission.parameters * admission.dtype.itemsize, 0
            if (
                machine.dispatcher.line.number
            ):  # the host's state is then zeros but for the model, and those take no room
                sizes = [STATE_DTYPES[name].itemsize for name in admission.description.dtypes]
                state = weights
                checkpoint = ADAM_COPIES * admission.parameters * max(sizes, default=admission.dtype.itemsize)
        if text := daily_use(state, weights, checkpoint, self.config.every, self.config.has_invitation):
            self.board.log.info(text)

    def _deliver(self, newest: str, size: int) -> None:
        """Send the guests the next parts of checkpoints. The ``newest`` one has this ``size``."""
        with self.lock:
            transport = self.machine.checkpoint_transport
            parts = list(transport.due(self.machine.sessions.values(), newest, size, self.now()))
            under_way = transport.names
        for session, frame, length in parts:
            try:
                data = self.checkpoints.part(frame.name, frame.offset, length)
            except OSError:  # the main worker has replaced it before its first part
                with self.lock:
                    transport.forget(session)
                continue
            with self.network.locked():
                if session.state is not State.GONE:
                    self.perform([Transmit(session.link, frame, data)])
        self.checkpoints.close(under_way)

    def _goes_back(self, checkpoint: Checkpoint | None) -> bool:
        """Whether the run is to continue from a ``checkpoint`` at which it does not stand yet."""
        return checkpoint is not None and checkpoint.name != self.machine.dispatcher.line.stands_at

    def _restore(
        self,
        present: dict[str, Any],
        checkpoint: Checkpoint | None,
        verb: str,
        lost: int = 0,
        is_takeover: bool = False,
    ) -> None:
        """Bring the run to its newest ``checkpoint``, if it has one, and let the main worker join there. The run's snapshot
        has the ``present`` content.

        The terminals get a sentence that begins with ``verb``. ``lost`` are the steps that were cut from the trace before.
        """
        line = self.machine.dispatcher.line
        if checkpoint is not None and self._goes_back(checkpoint):
            setback = setback_to(checkpoint, present)
            text = f"{verb} {described(checkpoint, None if is_takeover else max(setback.steps, lost))}"
            if is_takeover:
                text += ". The trace begins here"
            if setback.is_far:
                text += self._keep_abandoned(checkpoint.position + setback.steps)
            self._go_back(checkpoint, text)
            return
        if checkpoint is None and line.number and self.machine.gradients and not line.stands_at:
            self.board.log.warning(NONE_COPIED if is_takeover else NO_CHECKPOINT.format(self.checkpoints.folder))
        with self.network.locked():
            self.act(self.machine.admit_main)

    def _go_back(self, checkpoint: Checkpoint, text: str) -> None:
        """Replace the machine by one that stands at a ``checkpoint``, and cut the trace there. ``text`` says so."""
        x = checkpoint.vector(self.machine.admission.dtype)
        with self.archive.writing:
            with self.network.locked():
                old = self.machine
                if old.dispatcher.line.number != line_of(checkpoint.outline).number:  # it has ended meanwhile
                    self.act(old.admit_main)
                    return
                old.now = self.now()
                content = gone_back(old.snapshot(), checkpoint, x)
                self.perform(old.hand_over("the run goes back to a checkpoint"))
                machine = self._machine_for(content)
                entries = len(self.archive.trace.pending)
                self.perform(machine.go_back(old, content, text))
                self.machine = machine
                self._saved_at = self.now()
                self.act(machine.admit_main)
            self.archive.trace.flush(entries)
            self.archive.trace.cut(length_before(self.archive.trace.path, MAIN, content["steps"].get(MAIN, 0)))

    def _keep_abandoned(self, step: int) -> str:
        """Write the model of a ``step`` from which the run goes far back, since later snapshots will replace those that
        have it. Returns a sentence to append."""
        name = f"model-of-step-{step}.pt"
        try:
            content = model_content(self.x(), self.machine.admission, self.machine.model_state, self.folder)
            snapshot.write_whole(self.folder / name, content)
        except OSError as error:
            return f". The newer weights could not be kept ({error})"
        return f". {name} keeps the newer weights"

    def _go_back_if_due(self) -> None:
        """Carry out the pilot's change: to the model of the best snapshot, or back to the one that this has replaced."""
        with self.lock:
            change, pilot = self.machine.change, self.machine.records.pilot
            if pilot is None or change is None:
                self._abandoned = self._abandoned if pilot and pilot.trial else None
                return
        x = self._abandoned if change.is_undo else self._good_model()
        with self.network.locked():
            old = self.machine
            if x is None:
                pilot.change = None
                self.log.warning(f"{change.reason}; the run cannot roll back, because its best snapshot is damaged")
            elif old.change is not None:
                self._abandoned = None if change.is_undo else old.x()
                self.config, old.now = replace(self.config, method=old.running_method(old.change)), self.now()
                self.perform(old.hand_over())
                self.act(lambda now: self._replace_machine(x))

    def _replace_machine(self, x: Tensor) -> list[Effect]:
        """Continue from the model ``x`` [d] with a new machine. Until that is complete, the old one has the run."""
        machine = self._new_machine(self.config)
        effects = machine.take_over(self.machine, x)
        self.machine = machine
        return effects

    def _good_model(self) -> Tensor | None:
        """The model [d] of the best snapshot, or until there is one the earliest that is kept. None if it is damaged."""
        number, paths = self.machine.records.kept.best, snapshot.list_snapshots(self.archive.snapshots)
        if not number and self.machine.first_model is not None:
            return self.machine.first_model
        if not (number or paths):
            return self.x()
        found = self._model_of(number or int(paths[-1].stem))
        return found and found[0]

    def _model_of(self, number: int) -> tuple[Tensor, int] | None:
        """The model [d] of a snapshot, and the gradients until then. None for the number 0, and if it is damaged."""
        with self.archive.writing:
            content = self.archive.read(number, self.parse)
        if content is None:
            return None
        machine = self._new_machine(replace(self.config, method=self.parse(content["method"])))
        machine.resume(content, "the best snapshot", self.now())
        return machine.x(), machine.gradients

    def _handle_payload(self, event: Received) -> None:
        """Handle a frame, and count its payload."""
        steps, worker, size = self.machine.records.steps, self._worker_at(event.link), carried(event.payload)
        before, self._last_payload = steps.get(worker), event.payload.numel()
        self.computations.finish(event.link, event.payload)
        self.computations.collect()
        self.machine.computed = self.computations.seconds + self.network.computing.seconds
        super().handle(event)
        self.traffic.received(worker, event.frame, size, has_added_steps=steps.get(worker) != before)

    def perform(self, effects: Iterable[Effect]) -> None:
        effects = list(effects)
        for effect in effects:
            if isinstance(effect, Transmit) and effect.payload is not None:
                self.traffic.sending(self._worker_at(effect.link), effect.frame, effect.payload)
        super().perform(effects)

    def store(self, states: Any) -> None:
        self.computations.store(states)

    def _worker_at(self, link: Link) -> int:
        """The number of the worker at the other end of a connection; -1 if there is none."""
        session = self.machine.links.get(link)
        return -1 if session is None else session.worker

    def _record_traffic(self) -> None:
        """Add the bytes since the last call to the trace. The caller holds the lock."""
        for note in self.traffic.take(self.seconds):
            self.archive.trace.add(note)
            self._count_bytes(note)

    def _count_bytes(self, entry: object) -> None:
        """Add the bytes of an entry of the trace to those of its machine."""
        if self.reception is not None and isinstance(entry, Gradient | Traffic):
            self.reception.carried[entry.worker] += int(entry.sent + (isinstance(entry, Traffic) and entry.received))

    def perform_other(self, effect: Effect) -> None:
        match effect:
            case Record(Notice() as notice) if self.archive.trace is None and not self.machine.running:
                self.board.post(notice.text)  # a trace begins with the method and the model
            case Record(entry):
                if self.archive.trace is None:
                    self.archive.open(0, self._header())
                if isinstance(entry, Incident):  # so that the notes of two incarnations stay apart
                    self._record_traffic()
                self.archive.trace.add(entry)
                if isinstance(entry, Notice):
                    self.board.post(entry.text)
                count(entry, self.throughput)
                self._count_bytes(entry)
            case Save():
                self.snapshot_requested = True
                self.attention.set()
            case _:
                super().perform_other(effect)

    def spawn(self, name: str, run: Callable[..., Any], *args: Any) -> threading.Thread:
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
        self.stop_requested = True
        self.attention.set()

    @property
    def _is_torn(self) -> bool:
        """Whether an event has failed half-way, so that the machine's state must not be saved."""
        return self.network.error is not None

    @property
    def running_threads(self) -> list[str]:
        """Names of the threads that still run. Python aborts at its exit if one of them is inside torch."""
        return [thread.name for thread in self.threads if thread.is_alive()]

    def over(self) -> bool:
        """Whether the run is over: see `HostMachine.over`."""
        with self.lock:
            return self.machine.over

    @property
    def must_end(self) -> bool:
        """Whether this process must end although the run is not over.

        After `stop`, the host waits up to `grace` seconds for its workers to leave. It ends earlier if each remaining
        worker has delivered gradients twice, later than `SIGNAL_SKEW` after that: such a worker was not asked to stop.
        """
        if self.failure or self.stop_repeated:
            return True
        with self.lock:
            if not self.stop_requested:
                return self._ends_when_idle and self.machine.lifecycle.idle(self.machine.now) >= self.config.linger
            late = self.now() - self.stop_requested_at >= self.grace
            signalled = self.stop_requested_at + SIGNAL_SKEW - self.machine.began  # in seconds of the run
            return late or all(sum(t > signalled for t, _ in s.moments) > 1 for s in self.machine.sessions.values())

    def expect_stop(self) -> None:
        """Note that workers now leave because the run is being stopped, so that no other one takes over their work."""
        with self.lock:
            self.machine.lifecycle.is_stopping = True

    def ask_to_stop(self, grace: float = 0.0) -> None:
        """End the run as soon as possible, with a snapshot. Further calls change nothing.

        ``grace``: seconds that workers have to finish a step and leave, if they are asked to at the same time. A signal
        handler may call this function, so it takes no lock and sets no event.
        """
        if self.reception is not None and isinstance(self.machine, ServerMachine):
            grace = 0.0  # guests are not asked, so they would not leave
        if not self.stop_requested:
            self.stop_requested_at, self.grace, self.stop_requested = self.now(), grace, True

    def stop(self, grace: float = 0.0) -> None:
        """As `ask_to_stop`. A second call, more than `SAME_SIGNAL` seconds later, waits for no worker, and gives up files
        that cannot be written."""
        self.ask_to_stop(grace)
        self._first_stop = min(self._first_stop, now := self.now())
        self.stop_repeated = self.stop_repeated or now - self._first_stop > SAME_SIGNAL

    def end_when_idle(self) -> None:
        """End once no worker has been joined for `RunConfig.linger` seconds, because nobody else would stop this host."""
        self._ends_when_idle = True

    def finish(self) -> None:
        """As `ask_to_stop`, when all scripts have ended: the run will not be resumed, so its guests get the model."""
        self.is_final = True
        self.ask_to_stop()

    def close(self, watch: Callable[[], None] = lambda: None, evaluator: Evaluator | None = None) -> bool:
        """Close the connections, write the last snapshot and the model, and evaluate it. Returns whether all is
        written."""
        with self.network.locked():
            self.is_final = self.reception is not None and (self.is_final or self.machine.over) and not self._is_torn
            self.perform(() if self._is_torn else self.machine.disconnect_all())
            if self.reception is not None and self.is_final:  # only the guests are served from now on
                self.reception.is_open = False
                self.network.owners[:] = [self.reception]
            else:
                if self.reception is not None and self.stop_requested:
                    self.reception.announce_stop()
                self._stop_serving()
        if self.machine.running and not self._is_torn:
            complete = self._write_last(watch)
            if self.machine.over or self.machine.trained or self.machine.end is End.AWAITS_MAIN:
                self._judge()
            if evaluator is not None:
                self._evaluate_last(evaluator, watch)
        else:
            complete = not self._is_torn
        if self.archive.trace is not None:
            with self.archive.writing:
                complete = self.archive.trace.close() and complete
        self.has_passed = self.has_passed and complete
        self.checkpoints.close()
        if self.reception is not None and self.is_final:
            if complete and self.machine.running:
                self._hand_out(self.reception, watch)
            with self.network.locked():
                self._stop_serving()
        until = self.now() + 2.0
        for thread in self.threads:
            thread.join(max(0.0, until - self.now()))
        self.network.close()
        self.computations.drop_closed()
        self.is_written = complete
        return complete

    def _stop_serving(self) -> None:
        self.listener.close()
        self.stopping.set()
        self.network.wake()

    def _hand_out(self, reception: Reception, watch: Callable[[], None]) -> None:
        """Let the guests get the model, until all have it or a further signal arrives."""
        was_stopped = self.stop_requested

        def goes_on(names: list[str]) -> bool:
            self.ending = f"sending the model to {', '.join(names)}" if names else "waiting for guests"
            watch()
            return self.stop_requested == was_stopped and not self.stop_repeated

        description = files_of(self.machine.admission, self.machine.model_state)
        reception.hand_out(description, self.verdict or self.failure or self.lacks, goes_on)
        self.ending = "ending"

    def _write_last(self, watch: Callable[[], None]) -> bool:
        """Write the last snapshot and the model, with retries for a while. Returns whether both are written."""
        reporter = WriteReporter("the model", self.folder, self.board.log)
        is_adapter = self.machine.admission.description.library == "peft"  # `export` says what its file lacks
        if not is_adapter and (omission := self.machine.model_state.omission):
            self.log.warning(omission)
        self.ending = "writing the model"
        pages.trim()
        began = self.now()
        if (self.machine.over or self.is_final) and self.machine.state_bytes > BRIEF * COPY_RATE:
            with ThreadPoolExecutor(1, "the last snapshot") as pool:  # one computes while the other waits for the disk
                saving = pool.submit(self.save)
                has_model, saved = self._write_model(reporter), saving.result()
        else:  # if the disk has room for only one, a run that is to be resumed needs its snapshot
            saved, has_model = self.save(), self._write_model(reporter)
        while not (saved and has_model):
            patience = STOP_PATIENCE if self.stop_requested else PATIENCE
            if self.stop_repeated or self.now() - began > patience:
                missing = "the last snapshot" if has_model else "the model"
                seconds = self.now() - began
                self.log.warning(
                    f"{missing} could not be written for {seconds:.1f} s: free some disk space, and resume the run"
                )
                return False
            watch()
            self.system.sleep(min(1.0, patience / 10))
            saved, has_model = saved or self.save(), has_model or self._write_model(reporter)
        return True

    def _write_model(self, reporter: WriteReporter) -> bool:
        """Write the files of the model. Returns whether they are written."""
        try:
            write_model(self.folder, self.x(), self.machine.admission, self.machine.model_state, self.log)
        except OSError as error:
            reporter.failed(error)
            return False
        reporter.succeeded()
        return True

    def _lacks_of_adapter(self) -> list[str]:
        """The tensors that belong in the file of an adapter, and that the host does not have."""
        description, state = self.machine.admission.description, self.machine.model_state
        if description.library != "peft" or self.config.shard[0]:
            return []
        keys, lacking = state.keys, state.lacking
        return [name for name, key in dict(description.names).items() if keys.get(key) in lacking]

    def _judge(self) -> None:
        """Record what is wrong with a run that has ended: checks that do not hold, and the watchdog's verdict."""
        machine, pilot = self.machine, self.machine.records.pilot
        shortfalls = [] if self.config.shard[0] else machine.records.checks.shortfalls()
        findings = [("failed" if each.is_failure else "incomplete", each.text) for each in shortfalls]
        if lacking := self._lacks_of_adapter():
            findings.append(("incomplete", f"the adapter's file lacks {', '.join(lacking[:3])[:600]}"))
        if skipped := machine.records.checks.skipped:
            findings.append(("warning", skipped))
        if pilot is not None and (verdict := pilot.verdict(self.seconds)) is not None:
            findings.append((verdict.what, verdict.text + self._write_best_model()))
        self.verdict = "\n".join(text for what, text in findings if what == "failed")
        self.lacks = "\n".join(text for what, text in findings if what == "incomplete")
        self.has_passed = machine.is_done and not (shortfalls or self.verdict)
        findings = [(what, text) for what, text in findings if what != "failed"]
        for what, text in findings:
            self.log.warning(f"the run is incomplete: {text}" if what == "incomplete" else text)
        if self.verdict:
            self.log.error(f"the run has failed: {self.verdict}")
            findings.append(("failed", self.verdict))
        with self.archive.writing:
            for what, text in findings:
                self.archive.trace.add(Notice(self.seconds, machine.gradients, what, text))

    def _write_best_model(self) -> str:
        """Write the model of the best snapshot, if that is an earlier one. Returns a sentence to append, or nothing."""
        machine = self.machine
        best = None if self.config.shard[1] > 1 else self._model_of(machine.records.kept.best)
        if best is None or best[1] >= machine.gradients:
            return ""
        try:
            content = model_content(best[0], machine.admission, machine.model_state, self.folder)
            snapshot.write_whole(self.folder / BEST_MODEL, content)
        except OSError as error:
            return f". The best model could not be written ({error}), and is in the snapshots"
        return f". {BEST_MODEL} has the best snapshot's model, after {best[1]:,} steps"

    def _evaluate_last(self, evaluator: Evaluator, watch: Callable[[], None]) -> None:
        """Evaluate the final model and wait for the result, unless the host was asked to stop."""
        self.ending = "evaluating the model" if self.machine.admission.problem else "finishing"
        deadline, begun = self.now() + EVALUATION_PATIENCE, False
        while not self.stop_requested and self.now() < deadline:
            if not evaluator.busy:
                if begun:
                    return
                evaluator.begin()
                begun = True
            watch()
            self.system.sleep(0.02)
        if evaluator.busy:
            self.log.warning("an evaluation was aborted: the run ends")

    # model, snapshots and status

    @property
    def seconds(self) -> float:
        """How long the run has lasted, in seconds."""
        return self.now() - self.machine.began

    def x(self) -> Tensor:
        """The run's current model. [d]"""
        with self.lock:
            return self.machine.result()

    def model(self) -> dict[str, Any]:
        """The content of the file ``model.pt``: the run's current model, or this host's part of it."""
        return model_content(self.x(), self.machine.admission, self.machine.model_state)

    def save(self) -> bool:
        """Write a snapshot while the run continues. Returns whether it is written.

        The snapshot keeps the blocks of the state until it has written them. A visit meanwhile would need new ones. So
        large messages wait, but only for as long as a copy into the file system's cache takes, and never for a disk.
        """
        archive, staging = self.archive, self.network.staging
        with archive.writing:
            with self.lock:
                if not self.machine.running or self._is_torn:
                    return False
                self.machine.now = self.now()
                self._record_traffic()
                self.machine.offer_snapshot(archive.number + 1)
                content, model, entries = self.machine.snapshot(), self.machine.content(), len(archive.trace.pending)
                staging.exit.close(self.machine.state_bytes / COPY_RATE)
            try:
                state, release = self.machine.model_state, staging.exit.open
                return archive.trace.flush(entries) and archive.save(content, model, state, release)
            finally:
                staging.exit.open()

    def resume(self, restarted: bool = False) -> bool:
        """Resume the run from the newest intact snapshot in the folder. Returns False if there is none. A run
        with shared steps then goes on to its newest checkpoint.

        The workers of the snapshot count as crashed and join again. Gradients since the snapshot are lost; the log has
        their number. ``restarted``: all workers were started again, so none has ended its loop.
        """
        found = self.archive.newest(self._require_fit, self.parse)
        if found is None:
            self.machine.resumed = (self.folder / "trace.jsonl").exists()  # then all its gradients are lost
            return False
        path, content = found
        del found  # going back to a checkpoint frees the snapshot's model
        self.machine = self._machine_for(content)
        self.config = self.machine.config
        self.machine.transfers.model_state = self.archive.read_state()
        effects = self.machine.resume(content, str(path), self.now(), restarted)
        taken = "state", "x", "common"  # the machine has them
        content = {name: value for name, value in content.items() if name not in taken}
        checkpoint = self.checkpoints.for_run(content)
        size, goes_back = content["trace"], self._goes_back(checkpoint)
        if size and checkpoint is not None and goes_back:
            size = length_before(self.folder / "trace.jsonl", MAIN, checkpoint.outline["steps"].get(MAIN, 0))
        lost, seconds = self.archive.open(size, self._header())
        self.perform(effects)
        if not goes_back:
            self._saved_at = self.now()
            self.board.log.warning(self._resumption(path, content, lost, seconds))
        if isinstance(self.machine, CoordinatorMachine) and self.machine.begins_anew:
            self.board.log.warning(f"{path.name} {self.machine.begins_anew}")
        self._restore(content, checkpoint, "resumed from", lost, is_copy(content))
        return True

    def _resumption(self, path: Path, content: dict[str, Any], lost: int, seconds: float) -> str:
        """What to tell of a run that continues from a snapshot. The trace had ``lost`` more steps, until ``seconds``."""
        text = f"resumed from {path.name} at {self.machine.gradients:,} steps; "
        if not is_copy(content) or not self.machine.gradients:
            text += f"lost since then: {lost:,} steps, {max(0.0, seconds - content['seconds']):.1f} s"
            if lost:
                text += ", which are repeated"
        else:
            text += "that is a guest's copy of the run: any later minibatches are repeated, and the trace begins here"
        text += time.strftime(". It was saved %a %H:%M:%S", time.localtime(path.stat().st_mtime))
        if any(key.is_in_epoch for key in self.machine.leases.passes):
            text += f", in epoch {self.machine.leases.epoch()}"
        return text

    def _require_fit(self, path: Path, outline: dict[str, Any]) -> None:
        """Raise ``ValueError`` if a snapshot is of another run, or too large. Its ``outline`` has no large vectors."""
        self._machine_for(outline).require_fit(outline, str(path))

    def _machine_for(self, content: dict[str, Any]) -> ServerMachine | CoordinatorMachine:
        """A new machine for resuming a snapshot: with the flags that this launch has left out, and with its method, if the
        first worker or the run had chosen that."""
        config = self.config.continuing(content["choices"])
        is_open = config.method is None or (isinstance(config.method, Automatic) and content["automatic"])
        return self._new_machine(replace(config, method=self.parse(content["method"])) if is_open else config)

    def flush(self) -> None:
        """Write the recorded entries to the trace file."""
        with self.archive.writing:
            if self.archive.trace is not None:
                self.archive.trace.flush()

    def evaluate(self, problem: Problem) -> None:
        """Evaluate the run's current model, and record the figures. Training continues meanwhile."""
        with self.lock:
            x, gradients = self.machine.x(), self.machine.gradients
            seconds = self.seconds if self.machine.sessions else self.machine.records.last_gradient_at
        figures = {name: float(value) for name, value in problem.evaluate(dense(x)).items()}
        with self.lock:
            self.archive.trace.add(Evaluation(seconds, gradients, figures))

    def _header(self) -> dict[str, Any]:
        """The header of the trace."""
        admission, config = self.machine.admission, self.machine.config
        assert admission.method is not None
        return {
            "engine": "runtime",
            "method": repr(admission.automatic or admission.served),
            **admission.optimizer_header(),
            "problem": admission.problem,
            "gradients": config.gradients,
            "seed": config.seed,
            "messages": messages(admission.method),
            "parameters": admission.parameters,
            "dtype": str(admission.dtype),
            "shard": list(config.shard),
            "transport": config.transport,
            "versions": versions(),
        }

    @property
    def _sends_result(self) -> bool:
        """Whether a script that has ended its loop is downloading the model, so that a launcher must not stop this host."""
        links = self.machine.links.values()
        return not self.machine.sessions and any(each.state is State.ENDING and each.link.pending for each in links)

    def status(self) -> dict[str, Any]:
        """The present state of the run and of each worker, for displays and for the launcher."""
        with self.lock:
            machine, now, waiting = self.machine, self.now(), self.throughput.waiting
            workers = [
                {
                    "worker": s.worker,
                    "gradients": machine.records.steps.get(s.worker, 0),
                    "rate": _rate(s.moments),
                    "waiting": waiting.get(s.worker, math.nan),
                    "lag": s.lag,
                    "gap": s.gap,
                    "loss": sum(s.losses) / len(s.losses) if s.losses else math.nan,
                    "seen": now - s.last_received,
                    "life": s.joins,
                    "helps": s.worker in machine.leases.helpers,
                }
                for _, s in sorted(machine.sessions.items())
            ]
            status: dict[str, Any] = {
                "seconds": self.seconds,
                "gradients": machine.gradients,
                "minibatches": machine.leases.used,
                "bound": self.config.gradients,
                "total": machine.leases.foreseen,
                "launched": self.config.workers,
                "refused": machine.records.refused,
                "workers": workers,
                "work": self.throughput.figures(),
                "joins": dict(machine.joins),
                "steps": dict(machine.records.steps),
                "helped": dict(machine.records.helped),
                "inherited": dict(machine.records.inherited),
                "devices": {str(worker): device for worker, device in machine.records.devices.items()},
                "finished": sorted(machine.finished),
                "stopped": sorted(machine.records.stopped),
                "sent_away": sorted(machine.records.sent_away),
                "last_left": machine.last_left,
                "is_done": machine.is_done,
                "has_helpers": machine.records.leases.shares_steps and bool(machine.records.leases.helpers),
                "checkpoint": self._newest_checkpoint if self._is_on_line(self._newest_checkpoint) else "",
                "has_passed": self.has_passed,
                "end": machine.end.value,
                "ending": self.ending or ("sending the model" if self._sends_result else ""),
                "output": machine.dispatcher.notes.value(OUTPUT) or "",
                "shortage": machine.shortage,
                "checkpoint_age": None if self._saved_at is None else now - self._saved_at,
                "notices": self.board.notices(),
            }
            if self.reception is not None:
                status |= {"machines": self.reception.machines(status), "refusals": self.reception.refusals}
            return status


class Evaluator:
    """Evaluates the model of a run several times during training, evenly over its minibatches, and at the end.

    Evaluations run in a thread, so that they delay neither snapshots nor signals, and one at a time: if one is due
    while another runs, it begins afterwards. If an evaluation fails (the task's data are not on this machine, or its
    name is unknown), that is logged, and no further one is tried.
    """

    def __init__(self, host: Host, evaluations: int) -> None:
        """``evaluations``: how many during training. There are none if the run's number of minibatches is unknown."""
        total = host.config.gradients
        self.host, self.has_whole_model = host, host.config.shard == (0, 1)
        self.every = max(1, total // evaluations) if total and evaluations else 0  # minibatches; 0: never
        self.due = self.every  # number of minibatches at which the next evaluation begins
        self.failed = False
        self._due_since = math.inf  # while the evaluation waits for the models of peers
        self._problem: Problem | None = None
        self._thread: threading.Thread | None = None

    @property
    def busy(self) -> bool:
        """Whether an evaluation is running."""
        return self._thread is not None and self._thread.is_alive()

    def begin_if_due(self) -> None:
        """Begin an evaluation if one is due and none is running."""
        done = self.host.machine.leases.used
        if self.every and done >= self.due and not self.busy:
            self._due_since = min(self._due_since, self.host.now())
            if self.host.has_model_since(self._due_since):
                self.due, self._due_since = (done // self.every + 1) * self.every, math.inf
                self.begin()

    def begin(self) -> None:
        """Begin an evaluation, if the run has a task and this host has the whole model."""
        if self.host.machine.admission.problem and self.has_whole_model and not self.failed:
            self._thread = self.host.spawn("an evaluation", self._evaluate)

    def _evaluate(self) -> None:
        try:
            if self._problem is None:
                task = self.host.parse(self.host.machine.admission.problem)
                self._problem = widened(task) if isinstance(task, Problem) else task
            self.host.evaluate(self._problem)
        except Exception as error:  # a task may raise anything
            self.failed = True
            self.host.log.warning(
                f"the model is not evaluated: {self.host.machine.admission.problem[:200]} fails on this machine "
                f"({str(error) or repr(error)}); training continues"
            )


def machine_kind(method: Method | None) -> type[CoordinatorMachine | ServerMachine]:
    """The class of the machine that hosts a run with ``method``; a server's for None, if the first worker is to name
    it."""
    if isinstance(method, ClockedMethod | Automatic):
        return AutomaticServerMachine
    return CoordinatorMachine if isinstance(method, GossipMethod | PeriodicMethod) else ServerMachine


def _rate(moments: deque[tuple[float, int]]) -> float:
    """Gradients per second over ``moments``: pairs of a time in seconds and the number of gradients until then."""
    if len(moments) < 2:
        return math.nan
    (began, before), (now, count) = moments[0], moments[-1]
    return (count - before) / (now - began) if now > began else math.nan
