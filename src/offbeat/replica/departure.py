"""What the parts of a replica do when its worker leaves. `exit` decides when that is."""

from __future__ import annotations

from dataclasses import dataclass

from ..runtime.protocol.values import Values
from .data.passes import Passes
from .exit import Duties
from .intervals import Intervals
from .kept import KeptObjects
from .model_sync import ModelSync
from .stepper import Stepper
from .worker_files import WorkerFiles


@dataclass(frozen=True)
class Departure(Duties):
    """The duties of a replica."""

    sync: ModelSync
    passes: Passes
    stepper: Stepper
    kept: KeptObjects
    intervals: Intervals
    files: WorkerFiles | None

    def may_hand_in(self, done: bool) -> bool:
        return self.sync.may_hand_in(done)

    def save_objects(self) -> None:
        self.kept.save()

    def close_passes(self, done: bool) -> None:
        if done:
            self.passes.skips.close()
        self.intervals.close()

    @property
    def values(self) -> Values | None:
        return self.sync.values

    def save_files(self, done: bool, sends: bool) -> None:
        if self.files is not None:
            self.files.save(self.passes.global_step, done, sends)

    def close(self) -> None:
        self.stepper.close()
