"""A helper's engine, which follows the main worker's weight deltas and sends the gradients of its jobs.

Only its `CodingThread` touches the mirror. It applies a weight delta once that is complete, or once a job needs it,
since the host then has all of it. So a main worker that dies while it publishes leaves no half-applied delta. After a
job, the mirror stops at the weight delta of that job's step, because the script may read the weights as they are then.

An early job gets an estimate of its weights, unless the true ones have arrived. The mirror never holds that estimate.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from ...core.tiles import Bits
from ...errors import LinkLost
from ...kernels.devices import Fence
from ...parameter_server.exchange import own_copy
from ...runtime.protocol.accounts.jobs import HelperJob, JobExtent
from ...runtime.protocol.accounts.requests import AskWeightDelta
from ...runtime.protocol.wire import frames as f
from ..messages import BucketPiece, Remainder
from ..pieces import PackerPair, Tensors
from ..times import TransitMeter
from .engine import MirrorEngine, Placement, WorkerConnection

TICK = 0.2
"""Seconds between two looks at the connection, while the script waits for its weights."""
STEP_PATIENCE = 120.0
"""Seconds for which a helper's script may wait for the weights after a step."""
MOST_WEIGHT_DELTAS = 64
"""A host has at most two weight deltas under way that a helper cannot take yet. With more than these, it does not
follow the protocol."""
KEPT_EXTENTS = 4
"""The jobs whose extents a helper remembers. It has two, and its host may hold two more."""


@dataclass(eq=False)
class RunningJob:
    """The state of a helper's present job, from its first weights to its last piece. The script's thread and the coding
    thread share it."""

    job: HelperJob
    weights: Tensors  # of the script
    is_reached: bool  # whether the coder's thread may write them
    begun: Fence  # after the script's last use of the weights before
    written: int = 0  # the buckets that they have
    is_void: bool = False  # whether they cannot become those of its version


class HelperEngine(MirrorEngine):
    """Receives weight deltas at a helper, writes the weights into its script's model, and sends its gradients.

    The connection's thread calls `piece_size`, `take_piece` and `take_dealing`. Autograd's thread may call `extent_of`
    and `send_early`, and the script's thread calls the rest. The engine writes the script's weights only between
    `begin` and `end` of a job, and in `follow_step`. It holds nothing that the run needs, so it may end at any time.

    ``version`` says which version of the host's model ``x`` [d] is, and is None if it is none of them. `MirrorEngine`
    explains the other arguments.
    """

    def __init__(
        self, connection: WorkerConnection, packers: PackerPair, placement: Placement, x: Tensor, version: int | None
    ) -> None:
        super().__init__(connection, packers, placement, x)
        self.buckets = packers.buckets
        self.version = version
        self.downloaded = 0.0
        """Seconds for which whole models have been arriving since the last job."""
        self.first_sent: float | None = None
        """When the first piece of the present job was ready to leave."""
        self._progress = (
            connection.conduct.system.event()
        )  # is set whenever a bucket was written, or a weight delta taken
        self._remainder = Remainder(packers.gradients, self.mirror.devices)
        self._weight_deltas: dict[int, list[BucketPiece]] = {}  # by version, as far as they have arrived
        self._taking, self._taken = -1, 0  # a version, and how many buckets of its delta the mirror has
        self._state: RunningJob | None = None
        self._last_version = math.inf  # that the mirror may take
        self._works_ahead = False  # whether it has had an early job
        self._meter = TransitMeter()
        self._extents: dict[int, JobExtent] = {}  # by `HelperJob.serial`
        self._answer_time: float | None = None  # see `Timing`
        self._held: f.JobDone | None = None  # see `end`
        self._host.pieces = self

    def update(self) -> None:
        self.await_weights(len(self.buckets))

    def hand_in(self) -> None:
        return

    def close(self) -> None:
        super().close()
        self._remainder = Remainder(self._packers.gradients, self.mirror.devices)
        if self._state is not None:
            self._state.is_void = True

    # weight deltas

    def piece_size(self, frame: f.WeightDeltaPiece | f.GradientPiece) -> int:
        is_due = (
            isinstance(frame, f.WeightDeltaPiece)
            and frame.bucket < len(self.buckets)
            and len(self._weight_deltas) <= MOST_WEIGHT_DELTAS
        )
        return self._packers.weight_deltas.bytes(frame.bits, frame.bucket) if is_due else -1

    def take_piece(self, frame: f.WeightDeltaPiece | f.GradientPiece, data: Tensor, wire: float) -> None:
        assert isinstance(frame, f.WeightDeltaPiece)
        self._meter.add(frame.sent, self._host.network.now(), wire, len(data))
        if frame.wants_receipt:
            self._host.link.send(f.PieceTaken())
        self._coder.later(partial(self._add, frame, data))

    def _add(self, frame: f.WeightDeltaPiece, data: Tensor) -> None:
        if not frame.bucket:
            self._weight_deltas[frame.version] = []
        pieces = self._weight_deltas.get(frame.version, [])
        if len(pieces) == frame.bucket:
            pieces.append(BucketPiece(frame.bits, data))
        self._advance()

    def _next_version(self, goal: int) -> int | None:
        """Return the version of the weight delta that the mirror applies next, if a job needs the version ``goal``. A
        dense one needs no predecessor, so the host may have left an earlier one incomplete."""
        following = None if self.version is None else self.version + 1
        usable = []
        for version, pieces in self._weight_deltas.items():
            is_complete = version <= goal or len(pieces) == len(self.buckets)  # at the host, or here
            is_dense_and_newer = pieces[0].bits is Bits.DENSE and version >= (following or 0)
            if is_complete and version <= self._last_version and (version == following or is_dense_and_newer):
                usable.append(version)
        return max(usable, default=None)

    def _advance(self, in_script: bool = False) -> None:
        state = self._state
        goal = state.job.version if state is not None and not state.is_void else -1
        self._write(in_script)
        while (version := self._next_version(goal)) is not None:
            pieces = self._weight_deltas[version]
            if version != self._taking:
                self._taking, self._taken = version, 0
            while self._taken < len(pieces):
                piece = pieces[self._taken]
                is_wanted = self._works_ahead or piece.bits <= Bits.EIGHT  # a short one takes little memory
                self.mirror.follow(self._taken, piece, is_wanted and self.version == version - 1)
                self._taken += 1
                self._write(in_script)
            if self._taken < len(self.buckets):
                return
            self.version, self._taken = version, 0
            self._weight_deltas = {later: each for later, each in self._weight_deltas.items() if later > version}
            self._progress.set()

    def _write(self, in_script: bool) -> None:
        """Give the script the buckets that the mirror has of its job's version. ``in_script``: this is the script's
        thread."""
        state = self._state
        version, buckets = (self._taking, self._taken) if self._taken else (self.version, len(self.buckets))
        if state is None or version is None or state.written == len(self.buckets):
            return
        if not (state.is_reached or in_script):
            self._progress.set()
            return
        job = state.job
        lacks_estimate = job.is_early and version == job.version and not self.mirror.has_weight_delta(buckets)
        if version > job.version or lacks_estimate:
            state.is_void = True
        while version == job.version and state.written < buckets and not state.is_void:
            state.begun.follow()
            self.mirror.write(state.written, state.weights, job.is_early)
            self._coder.fence().wait()
            state.written += 1
            self._progress.set()
        is_wanted = bool(self._host.outlines) and not job.measures  # for the guest's copy of the run, after the job
        if job.is_early and state.written == len(self.buckets) and not is_wanted:
            self._last_version = job.version + 1

    def load(self, model: Callable[[Tensor], tuple[int, Tensor]]) -> None:
        """Continue from the version and the vector [d] that ``model`` makes of the mirror's, unless that is newer."""

        def work() -> Exception | None:
            try:
                version, x = model(self.mirror.vector())
            except LinkLost as lost:
                return lost
            if self.version is None or version >= self.version:
                self.mirror.load(x)
                self.version, self._taken = version, 0
                self._advance()
            return None

        if (lost := self._coder.call(work)) is not None:
            raise lost

    def held(self) -> tuple[int, Tensor] | None:
        """The version of the mirror after all weight deltas that have arrived, and its vector [d]; None: it is between
        two."""
        self._coder.drain()
        return None if self.version is None or self._taken else (self.version, self.mirror.vector())

    def copy_of(self, version: int | None) -> Tensor | None:
        """The model [d] in main memory, if the mirror has this ``version``."""

        def work() -> Tensor | None:
            return own_copy(self.mirror.vector()) if self.version == version and not self._taken else None

        return self._coder.call(work) if version is not None and self.version == version else None

    # a job

    def accept(self, job: HelperJob) -> HelperJob | None:
        """An early ``job`` as it is to be computed: as an ordinary one if its true weights have come. None: it is out
        of date, or the last weight delta is unknown."""

        def work() -> HelperJob | None:
            self._works_ahead = True
            is_behind = self.version is None or self.version < job.version
            can_estimate = self.version == job.version and self.mirror.has_weight_delta(len(self.buckets))
            if is_behind or can_estimate:
                self._last_version = job.version
                return job
            if self.version == job.step_version:
                return job._replace(version=job.step_version, is_early=False, measures=False)
            return None

        return self._coder.call(work)

    def begin(self, job: HelperJob, weights: Tensors) -> None:
        """Write the model for a ``job`` into the script's ``weights``, bucket by bucket: see `await_weights`."""
        self.first_sent = None
        self._state = RunningJob(job, weights, self._coder.reaches(weights), self._coder.fence())
        self._coder.later(self._advance)

    def claim(self, job: HelperJob, done: int, seconds: dict[int, float]) -> None:
        """Send a `JobClaim`. Its answer shows in `extent_of`."""
        self._host.send(f.JobClaim(job.number, done, seconds, self._host.network.now()))

    def take_dealing(self, frame: f.JobClaim | f.ExtendJob) -> None:
        if not isinstance(frame, f.ExtendJob):
            return
        if frame.claimed is not None:
            self._answer_time = min(max(self._host.network.now() - frame.claimed, self._answer_time or 0.0), 1e9)
        self._extents[frame.serial] = frame.extent.merged(self._extents.get(frame.serial, frame.extent))
        if len(self._extents) > KEPT_EXTENTS:
            del self._extents[min(self._extents)]

    def extent_of(self, job: HelperJob) -> JobExtent:
        """What a ``job`` has grown to, as far as that is known here."""
        return self._extents.get(job.serial) or JobExtent(job.indices, job.is_open)

    def has_weights(self, buckets: int) -> bool:
        """Whether `await_weights` would return at once."""
        state = self._state
        return state is None or state.written >= buckets or state.is_void

    def await_weights(self, buckets: int) -> bool:
        """Wait until the script has the first ``buckets`` of its job's model. False: they will not come, because the
        host is lost or the job is out of date. Nothing is written after that."""
        if (state := self._state) is None:
            return True
        while not self.has_weights(buckets):
            self._progress.wait(TICK)
            self._progress.clear()
            if self._host.lost is not None or self._coder.error is not None:
                state.is_void = True
                self._coder.call(lambda: None)
            elif not state.is_reached:
                self._coder.call(partial(self._advance, in_script=True))
        return not state.is_void

    def replace_estimate(self) -> bool:
        """Wait until the script has the true weights for its early job. Returns False if these do not come."""
        state = self._state
        if state is None or not self.await_weights(len(self.buckets)):
            return False
        self._last_version = state.job.step_version
        return self.follow_step(state.weights)

    def send_early(self, index: int, gradients: Tensors) -> None:
        """Send a bucket of the job's ``gradients``, which is probably final."""
        if (state := self._state) is None:
            return
        if state.is_reached:
            self._coder.later(partial(self._send, state, index, gradients), self._coder.fence())
        else:
            self._coder.call(partial(self._send, state, index, gradients))

    def _send(self, state: RunningJob, index: int, gradients: Tensors) -> None:
        job = state.job
        piece = self._remainder.pack(index, job.bits, gradients)
        if self.first_sent is None:
            self.first_sent = self.now()
        self._host.send(f.GradientPiece(job.number, index, job.bits, self._host.network.now()), piece.data)

    def send_rest(self, gradients: Tensors) -> list[int]:
        """Send what is missing of the job's final ``gradients``. Returns the buckets that had to be sent again."""
        state = self._state
        assert state is not None

        def work() -> list[int]:
            early = set(self._remainder.sent)
            for index, bucket in reversed(list(enumerate(self.buckets))):
                if index not in early and any(gradients[k] is not None for k in bucket.tensors):
                    self._send(state, index, gradients)
            changed = self._remainder.changed(early, gradients)
            for index in changed:
                self._send(state, index, gradients)
            return changed

        return self._coder.call(work)

    def end(self, done: f.JobDone, holds: bool = False) -> None:
        """Complete a job, or give it up if ``done`` names no micro-batch. A lost connection shows with the
        next request. If the engine ``holds`` the report, only `send_held` sends it."""
        if self._state is not None:
            self._state.is_void = True
            self._coder.drain()
            self._last_version = self._state.job.step_version + 1
        self._state = None
        self._remainder.sent.clear()
        waited = done.timing.waited + self.downloaded
        done.timing = done.timing._replace(down=self._meter.take(), waited=waited, answer_time=self._answer_time)
        self.downloaded, self._answer_time = 0.0, None
        if holds:
            self._held = done
        else:
            self._host.send(done)

    def send_held(self, has_failed_after_part: bool = False) -> None:
        """Send the report that `end` has held back, if there is one. See `Timing` for ``has_failed_after_part``."""
        done, self._held = self._held, None
        if done is not None:
            done.timing = done.timing._replace(has_failed_after_part=has_failed_after_part)
            self._host.send(done)

    # after a job

    def review_memory(self) -> bool:
        """Move the copies to where there is room for them. Returns whether they were elsewhere."""
        devices = self._choose_devices(self._remainder)
        if devices == self.mirror.devices == self._remainder.devices:
            return False
        self._coder.call(partial(self.mirror.move_to, devices))
        self._coder.call(partial(self._remainder.move_to, devices))
        return True

    def follow_step(self, weights: Tensors) -> bool:
        """Give the script's ``weights`` the numbers that the main worker has after its step. Returns False if these do
        not come. A lost connection shows with the next request."""
        connection = self._connection
        if connection.left or self._host.lost is not None:
            return False
        until = self.now() + STEP_PATIENCE
        with connection.lock, connection.reporter.waiting(), suppress(LinkLost):
            is_over = False
            while not self._await_step(0.0 if is_over else TICK):
                if is_over:
                    return False
                is_over = connection.conduct.is_stopped() or connection.ask_now(AskWeightDelta()).is_over
                if self.now() > until:
                    connection.warn(
                        f"it reads its weights after a step, and has waited {STEP_PATIENCE:g} s for worker 0 to take "
                        "that step: it goes on with those from before"
                    )
                    return False
            for index in range(len(self.buckets)):
                self._coder.call(partial(self.mirror.write, index, weights))
            return True
        return False

    def _await_step(self, seconds: float) -> bool:
        """Wait up to these ``seconds`` for the weight delta of the last job's step. Returns whether the mirror has
        it."""
        self._progress.clear()
        if self._coder.call(self._has_stepped):
            return True
        return self._progress.wait(seconds) and self._coder.call(self._has_stepped)

    def _has_stepped(self) -> bool:
        if (self.version or 0) < self._last_version:  # the host leaves a weight delta out if a dense one overtakes it
            complete = (version for version, pieces in self._weight_deltas.items() if len(pieces) == len(self.buckets))
            self._last_version = min(complete, default=self._last_version)
            self._advance()
        return (self.version or 0) >= self._last_version and not self._taken

    def go_on(self) -> None:
        """Let the mirror follow all weight deltas again."""
        if self._last_version < math.inf:
            self._last_version = math.inf
            self._coder.later(self._advance)
