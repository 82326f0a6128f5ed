"""`Persistence`: saves a run while it trains, so that a crash costs little.

The host writes *snapshots*, which have its model and the run's accounts. With shared steps, the main worker also writes
*checkpoints*, which have its optimizer too, and the host passes those on to guests that keep a copy of the run.
"""

import math
from collections.abc import Callable, Iterable

from ..run_folder.archive import Archive
from ..run_folder.checkpoint_store import CheckpointStore
from ..runtime.net.network import ProcessNetwork
from ..runtime.protocol.host import HostState
from ..runtime.protocol.hosting.save_schedule import (
    COPY_BYTES_PER_SECOND,
    SHORTEST,
    SNAPSHOT_COST,
    SaveSchedule,
    daily_use,
)
from ..runtime.protocol.hosting.sessions import State
from ..runtime.protocol.wire.events import Effect, Transmit
from ..storage.lineage import place_of
from ..tensors.description import STATE_DTYPES
from .recording import TraceRecorder

BRIEF = 0.1
"""Seconds for which a snapshot may keep messages waiting at any time."""
ENDING_FACTOR = 10.0
"""When a run's work is done, a snapshot waits for the end for at most this multiple of its expected time."""
UNSEEN = (
    "no checkpoint of worker 0 has appeared in {}, so a crash would cost its optimizer's state, and the result would not "
    "be exact. Checkpoints need that worker on the host's machine, as with offbeat launch --invite. Or give both a shared "
    "disk, and start the worker with OFFBEAT_WORKER_FOLDER set to workers/0 in the run's folder"
)
ADAM_COPIES = 3
"""The copies of the weights in a checkpoint, for an estimate before the optimizer has a state."""


class Persistence:
    """Decides when a host saves its run, writes the snapshots, and sends guests the main worker's checkpoints.

    It works in the thread that calls `Host.run`, and holds the network's lock only while it reads the state.

    Args:
        state: Returns the run's present state.
        network: The host's connections, whose lock protects that state.
        archive: Where snapshots are written.
        checkpoints: Where the main worker's checkpoints are found.
        recorder: Has the trace, which must be written up to each snapshot.
        perform: Carries out effects, to send the parts of a checkpoint.
    """

    def __init__(
        self,
        state: Callable[[], HostState],
        network: ProcessNetwork,
        archive: Archive,
        checkpoints: CheckpointStore,
        recorder: TraceRecorder,
        perform: Callable[[Iterable[Effect]], None],
    ) -> None:
        self._state, self._network, self._checkpoints, self._perform = state, network, checkpoints, perform
        self.archive, self.recorder, self._now = archive, recorder, recorder.now
        self.is_requested = False
        """Whether the state has asked for a snapshot ahead of the schedule, by `Save`."""
        self.saved_at: float | None = None
        """When that was saved to which a crash would go back; None if nothing was."""
        self._schedule = SaveSchedule(SNAPSHOT_COST)
        self._ending_since = math.inf  # see `_expects_end`
        self._newest_checkpoint = ""  # the name of the last one that this process has seen
        self._has_told_unseen = self._has_told_use = False

    # when to write a snapshot

    def plan_first(self) -> None:
        """Make the first snapshot due one interval from now."""
        self._schedule.plan(self._now(), self._state().config.every or SHORTEST)

    def is_snapshot_due(self) -> bool:
        """Whether to write a snapshot now. Before a regular one, a coordinator first asks its peers for their
        models."""
        return (self.is_requested or self._is_time_to_save(self._schedule.due)) and not self._expects_end()

    def _is_time_to_save(self, due: float) -> bool:
        """Whether to write the snapshot that is ``due``. A large one keeps messages waiting, so it waits for the start
        of a round, when none is under way."""
        if (now := self._now()) < due:
            return False
        with self._network.lock:
            state = self._state()
            if not (state.mode.workers_hold_model or state.config.every) and now < due + SHORTEST:
                state.run.now = self._now()
                if state.mode.expects_messages and self.is_slow:
                    return False
        return self.refresh_model(due)

    @property
    def is_slow(self) -> bool:
        """Whether a snapshot is so large that it takes longer than `BRIEF`."""
        return self._state().mode.model.state_bytes > BRIEF * COPY_BYTES_PER_SECOND

    def _expects_end(self) -> bool:
        """Whether a snapshot that is due should wait, because the workers are leaving and the last one will follow. It
        would hold up their last messages, and the end."""
        with self._network.lock:
            state = self._state()
            now, duration = self._now(), state.mode.model.state_bytes / COPY_BYTES_PER_SECOND
            self._ending_since = min(self._ending_since, now) if state.is_done else math.inf
        return duration > BRIEF and 0 <= now - self._ending_since < min(SHORTEST, ENDING_FACTOR * duration)

    def refresh_model(self, since: float) -> bool:
        """Ask the workers for their models, if they hold them and the host's is older than the time ``since``.

        Returns:
            True if the host's model is that new, or cannot become so in time.
        """
        with self._network.lock:
            state = self._state()
            if state.mode.model.refresh(since, self._now()):
                return True
            return self._now() - since > (state.config.every or SHORTEST) and not self._network.staging.receiving

    # writing snapshots

    @property
    def is_torn(self) -> bool:
        """Whether an event has failed half-way, so that the state must not be saved."""
        return self._network.error is not None

    def save(self) -> bool:
        """Write a snapshot while the run continues. Returns whether it is written.

        The snapshot keeps the blocks of the state until it has written them. A visit meanwhile would need new ones. So
        large messages wait, but only for as long as a copy into the file system's cache takes, and never for a disk.
        """
        archive, staging = self.archive, self._network.staging
        with archive.writing:
            with self._network.lock:
                state = self._state()
                if not state.running or self.is_torn:
                    return False
                state.run.now = self._now()
                self.recorder.record_traffic()
                state.offer_snapshot(archive.number + 1)
                metadata, model = state.metadata(), state.mode.model.lazy_state_dict()
                entries = len(archive.trace.pending)
                staging.exit.close(state.mode.model.state_bytes / COPY_BYTES_PER_SECOND)
            try:
                return archive.trace.flush(entries) and archive.save(
                    metadata, model, state.model_state, staging.exit.open
                )
            finally:
                staging.exit.open()

    def save_and_plan(self) -> None:
        """Write a snapshot, and plan the next one."""
        state = self._state()
        uploads, began = state.mode.model.upload_seconds, self._now()
        if not self.save():
            self._schedule.note_failed(self._now())
            return
        self._schedule.note_saved(self._now() - began + uploads)
        with self._network.lock:  # the first snapshot is quicker than the next, because most of it is zeros
            least, expected = state.records.interval, state.mode.model.state_bytes / COPY_BYTES_PER_SECOND + uploads
            if not (state.dispatcher.lineage.number and self._newest_checkpoint):  # else a crash goes back to that
                self.note_saved()
        self._schedule.plan(self._now(), least, state.config.every is not None, expected)

    def note_saved(self) -> None:
        """Record that a crash would lose nothing at this moment."""
        self.saved_at = self._now()

    def announce_daily_use(self) -> None:
        """After the first step, say once how much the run's saves will write and send in a day."""
        with self._network.lock:
            state = self._state()
            config, admission = state.config, state.admission
            if self._has_told_use or not state.gradients or config.shard[0]:
                return
            self._has_told_use = True
            snapshot, checkpoint = state.mode.model.state_bytes, 0
            weights = admission.parameters * admission.dtype.itemsize
            if (
                state.dispatcher.lineage.number
            ):  # the host's state is then zeros but for the model, and those take no room
                sizes = [STATE_DTYPES[name].itemsize for name in admission.description.dtypes]
                snapshot = weights
                checkpoint = ADAM_COPIES * admission.parameters * max(sizes, default=admission.dtype.itemsize)
        if text := daily_use(snapshot, weights, checkpoint, config.every, config.has_invitation):
            self.archive.log.info(text)

    # checkpoints

    @property
    def usable_checkpoint(self) -> str:
        """The name of the newest checkpoint, if the run may go back to it; else empty."""
        name = self._newest_checkpoint
        return name if name and place_of(name)[0] == self._state().dispatcher.lineage.number else ""

    def pass_on_checkpoints(self) -> None:
        """Look for a new checkpoint of the main worker, and send the guests the parts that are due."""
        with self._network.lock:
            state = self._state()
            lineage = state.dispatcher.lineage.number
        if not lineage:
            return
        name, size = self._checkpoints.latest(lineage)
        if name and name != self._newest_checkpoint:
            self._newest_checkpoint = name
            self.note_saved()
        if not (self._newest_checkpoint or self._has_told_unseen) and state.run.checkpoints > 1:
            self._has_told_unseen = True
            self.archive.log.warning(UNSEEN.format(self._checkpoints.folder))
        self._deliver(state, name, size)

    def _deliver(self, state: HostState, newest: str, size: int) -> None:
        """Send the guests the next parts of checkpoints. The ``newest`` one has this ``size``."""
        with self._network.lock:
            transport = state.checkpoint_transport
            parts = list(transport.due(state.sessions.values(), newest, size, self._now()))
            under_way = transport.names
        for session, frame, length in parts:
            try:
                data = self._checkpoints.part(frame.name, frame.offset, length)
            except OSError:  # the main worker has replaced it before its first part
                with self._network.lock:
                    transport.forget(session)
                continue
            with self._network.locked():
                if session.state is not State.GONE:
                    self._perform([Transmit(session.link, frame, data)])
        self._checkpoints.close(under_way)
