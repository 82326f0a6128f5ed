"""The end of a worker's stay in a run: what its parts do when it leaves, and how it gets the final model.

`exit` decides when a worker leaves, and calls `Departure`. `Result` is the part of `Replica.finish` that follows.
"""

from dataclasses import dataclass

from ..core.memory import is_out_of_memory
from ..kernels.devices import are_single_threaded
from ..shared_steps.script.steps import SharedSteps
from ..tensors.values import Values
from .checkpoints import CheckpointManager
from .data.passes import Passes
from .evaluations import EvaluationWatch
from .exit import Duties
from .intervals import Intervals
from .kept import KeptObjects
from .model_sync import ModelSync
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
            self.passes.warn_host("full device", FULL_DEVICE)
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
        for text in self.sync.omissions if done and self.passes.is_main and self.passes.has_host else ():
            self.passes.tell(text, is_lacking=True)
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
