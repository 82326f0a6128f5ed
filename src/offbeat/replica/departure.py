"""The end of a worker's stay in a run: what its parts do when it leaves, and how it gets the final model.

`exit` decides when a worker leaves, and calls `Departure`. `Result` is the part of `Replica.finish` that follows.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from .._base.log import WORKER
from ..core.fragments import Fragments
from ..core.method import ServerMethod
from ..errors import LinkLost
from ..kernels.devices import are_single_threaded, is_out_of_memory
from ..kernels.home import Home
from ..model.layout import layout_of
from ..model.parameters import BlockParameters
from ..runtime.protocol.accounts.notes import Note
from ..runtime.protocol.accounts.requests import HostRequest, Response
from ..runtime.protocol.wire.frames import StateTensor
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.dialing import Ending, OwnModel
from ..shared_steps.script.steps import SharedSteps
from ..tensors.model_state import Values, overlaid
from .checkpoints import CheckpointManager
from .data.passes import Passes
from .evaluations import EvaluationWatch
from .exit import Duties
from .intervals import Intervals
from .model_sync import ModelSync
from .script_state import KeptObjects
from .stepper import Stepper
from .weights_state import Contents
from .worker_files import WorkerFiles

FULL_DEVICE = (
    "its GPU has run out of memory while it had the copies of the model that shared steps need. When it is restarted or "
    "resumed, it keeps those in main memory"
)


@dataclass(frozen=True)
class Departure(Duties):
    """Carries out the `Duties` of a replica's leaving worker: it sends the last steps, saves, and cleans up."""

    sync: ModelSync
    passes: Passes
    stepper: Stepper
    kept: KeptObjects
    intervals: Intervals
    files: WorkerFiles | None
    checkpoints: CheckpointManager
    sharing: SharedSteps
    evaluations: EvaluationWatch | None

    @property
    def needs_still_script(self) -> bool:
        return are_single_threaded(self.sync.flat.tensors)

    def abandon_step(self, error: BaseException) -> None:
        self.sharing.abandon_step(error)

    def note_error(self, error: BaseException | None) -> None:
        if is_out_of_memory(error) and self.sharing.uses_device_memory:
            self.passes.host.warn_host("full device", FULL_DEVICE)
            if self.files is not None:
                self.files.note_full_device()

    def may_hand_in(self, done: bool) -> bool:
        if not done and self.evaluations is not None:  # else what is saved next would wait for the run's model
            self.evaluations.close()
        return self.sync.may_hand_in(done)

    def withhold(self) -> None:
        if self.sync.buffers.frozen is not None:
            self.sync.buffers.frozen.disown()

    def save_objects(self, done: bool, is_interrupted: bool) -> None:
        if is_interrupted:
            self.checkpoints.note_failure()
        self.kept.save(self.checkpoints.prepare_last(done))

    def close_passes(self, done: bool) -> None:
        if done:
            self.passes.skips.close()
        for text in self.sync.omissions if done and self.passes.is_main and self.passes.host.is_joined else ():
            self.passes.host.tell(text, is_lacking=True)
        self.intervals.close()

    @property
    def values(self) -> Values | None:
        return self.sync.values

    def after_hand_in(self) -> None:
        self.checkpoints.ask_last()

    def save_files(self, done: bool, sends: bool) -> None:
        has_optimizer = self.checkpoints.write_last(done)
        if self.files is not None and done:
            self.files.forget_crashes()
        if self.files is not None:
            # a stop has ended its wait for a lost host, and the optimizer had completed its step before
            was_waiting = self.sync.weights_state.unfinished is Contents.REPLY and self.passes.guard.terminating()
            self.files.save(self.passes.global_step, not has_optimizer, sends or was_waiting)

    def close(self) -> None:
        self.stepper.close()
        self.checkpoints.close()
        if self.evaluations is not None:
            self.evaluations.close()


class Result:
    """Loads the run's final model, over a second connection that keeps the run open until `close`.

    Meanwhile worker 0 can still replace the result, and pass notes to the others. If the host is lost now, that is
    logged, and the worker continues with what it has.
    """

    def __init__(self, sync: ModelSync, model: torch.nn.Module, rendezvous: Rendezvous) -> None:
        self.sync, self.model, self.rendezvous = sync, model, rendezvous
        self.worker = sync.worker.terms.worker
        self.ending: Ending | None = None
        self._follows_writes = False  # see `follow_writes`

    def fetch(self, leave: Callable[[], None]) -> None:
        """Call ``leave``, wait until no worker trains, and write the result into the model. Call `close` afterwards."""
        if not self.rendezvous.servers:
            leave()
            x, values = self.sync.worker.master(), self.sync.values
            self._write(x if values is None else overlaid(x, values.x))
            return
        lacking = "its model lacks the last steps of the run, which model.pt has"
        with self._connection(lacking):
            self.ending = Ending(self.rendezvous, self.worker)
        worker = self.sync.worker
        if worker.terms.has_several and worker.status.adds_to_model and not worker.status.owns_run:
            WORKER.info(f"worker {self.worker} has ended its loop, and waits for the last steps of the others")
        leave()
        self._download(lacking)
        if not worker.status.adds_to_model:
            self.sync.buffers.follow_main(self.ask)
        self._watch()

    def _download(self, consequence: str) -> None:
        with self._connection(consequence):
            if self.ending is not None:
                model = OwnModel(self.sync.flat.source)
                self._write(self.ending.result(self.sync.worker, model, self._fragments(model.size)))

    def _fragments(self, size: int) -> Fragments | None:
        """Return how the model is divided among the servers, or None if the run has only one."""
        method = self.sync.worker.terms.method
        if isinstance(method, ServerMethod) and len(self.rendezvous.servers) > 1:
            return method.divide(size, dict(layout_of(self.model)))
        return None

    def share_model(self) -> None:
        """Make the parameters that worker 0 has now the run's result, and those of all workers. The others call this
        after `share`."""
        if self.worker:
            self._download("its model is the last one, and not the one that worker 0 has chosen")
            return
        with self._connection("model.pt is the last model, and not the one that it has chosen"):
            if self.ending is not None:
                x = self.sync.flat.read()
                self.ending.set_result(x, self._fragments(len(x)), self._changed_buffers())
                self._watch()

    def _changed_buffers(self) -> list[tuple[StateTensor, Tensor]]:
        """Return the buffers that training has changed, such as the statistics of batch norm."""
        frozen = self.sync.buffers.frozen
        return [] if frozen is None else list(frozen.changed(done=True, only_buffers=True))

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        """The host's answer to a `RequestAtEnd`. Without a connection, it is an empty one."""
        with self._connection("the run does not get its last sums and findings"):
            if self.ending is not None:
                return self.ending.hosts[0].ask(request)
        return request.answer_kind()

    def follow_writes(self) -> None:
        """At worker 0, make `share_last_writes` act after whole steps too. Call it right after `fetch`."""
        self._follows_writes = self.worker == 0
        self._watch()

    @property
    def _has_last_word(self) -> bool:
        return self._follows_writes or self.sync.worker.status.owns_run

    def share_last_writes(self) -> None:
        """After shared steps, give the run's result what the main worker's script has written since `fetch`."""
        if self.ending is not None and self._has_last_word:
            with contextlib.suppress(RuntimeError):  # the script has moved or cast its model
                if self.sync.flat.touched():
                    self.share_model()

    def _watch(self) -> None:
        if self._has_last_word and isinstance(flat := self.sync.flat, BlockParameters):
            flat.watch()

    def share(self, name: str, text: str) -> str:
        """Pass a ``text`` from worker 0 to all workers, as the run's note ``name``, and return it.

        The other workers wait until worker 0 has called `close`.
        """
        with self._connection("it does not know what worker 0 has saved"):
            if self.ending is not None and self.worker:
                self.ending.wait("saved")
                return self.ending.note(name)
            if self.ending is not None:
                self.ending.note(name, text)
        return "" if self.worker else text

    def share_note[T](self, note: Note[T], value: T) -> T | None:
        """`share` for the ``value`` of one of offbeat's own notes."""
        if self.worker:
            return note.value(self.share(note.key, ""))
        self.share(note.key, note.text(value))
        return value

    def close(self) -> None:
        """Let the run end."""
        ending, self.ending = self.ending, None
        if ending is not None:
            ending.close()

    def _write(self, x: Tensor) -> None:
        flat = self.sync.flat
        if self.sync.binding.direct is not None and self.sync.worker.is_clocked:
            x = flat.rounded(x)  # as model.pt
        if torch.equal(x, flat.read()):
            return
        if isinstance(flat.source, Home) and self.rendezvous.servers:
            flat.source.abandon()  # else the worker's state, which is of no use now, would be copied out of the model
        flat.write(x)
        for statistics in self.sync.buffers.statistics:
            statistics.recompute(lambda count: count)

    @contextlib.contextmanager
    def _connection(self, consequence: str) -> Iterator[None]:
        try:
            yield
        except LinkLost as lost:
            WORKER.warning(f"worker {self.worker}: {lost}; {consequence}")
            self.close()
