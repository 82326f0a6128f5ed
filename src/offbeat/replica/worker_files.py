"""Keeps a worker's optimizer state and moving average (EMA) in a folder on its own machine, for a restart.

Both are several times as large as a message, and each worker has its own. So they never travel. The optimizer's state
is written when the worker leaves, also at the end, since a run may get more epochs. After a crash, a warm-up does
nearly as well. Nothing can replace a moving average, so that is also written from time to time. With shared steps, the
main worker's checkpoints have both.
"""

import os
import pickle
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.optim.swa_utils import AveragedModel

from .._base import formats
from .._base.files import remove, whole_file
from ..runtime.protocol.hosting.save_schedule import AVERAGE_COST, SaveSchedule, usual_interval
from ..runtime.worker.driver import Driver
from ..storage.checkpoint import Checkpoint
from ..storage.migrations.unnumbered import optimizer_states
from .optim.inspection import copies_when_loading, counting_entries, layout_of, load_state
from .optim.optimizer import OptimizerBinding


class RunDecay:
    """The ``multi_avg_fn`` of `Replica.moving_average`, which applies ``decay`` once for each step of the whole run.

    ``step`` returns the run's steps so far. An update decays the average for all steps since the last update.
    """

    def __init__(self, decay: float, step: Callable[[], int]) -> None:
        if isinstance(decay, bool) or not isinstance(decay, int | float) or not 0 <= decay <= 1:
            raise ValueError(f"moving_average: decay = {decay!r}: must be a number from 0 to 1, such as 0.999")
        self.decay, self.step = decay, step
        self.last_step: int | None = None
        """The run's step at the last update."""
        self._weight = 1 - decay

    @torch.no_grad()
    def __call__(self, averages: Sequence[Tensor], weights: Sequence[Tensor], count: object) -> None:
        step = self.step()
        if self.last_step is not None and step > self.last_step:  # an update makes a call for each dtype and device
            self._weight = 1 - self.decay ** (step - self.last_step)
        self.last_step = step
        if averages[0].is_floating_point() or averages[0].is_complex():
            torch._foreach_lerp_(list(averages), list(weights), self._weight)
        else:
            torch._foreach_copy_(list(averages), list(weights))


OPTIMIZER, AVERAGE = "optimizer.pt", "average.pt"
FULL_DEVICE = "full-device"
"""An empty file. It says that a process has run out of memory with the copies of shared steps on its device."""
RESTARTS = "restarts"
"""A file with a line for each process that has continued from the last checkpoint.

Each line has that checkpoint's name.
"""


class WorkerFiles:
    """Reads and writes the files of one worker in ``folder``.

    A file that is damaged or cannot be written never ends the script. A warning says what is lost.
    """

    def __init__(self, folder: Path, worker: Driver, binding: OptimizerBinding) -> None:
        self.folder, self._worker, self._binding = folder, worker, binding
        self.has_restored = False
        """Whether `restore_optimizers` has loaded a state."""
        self._first_groups = [[counting_entries(group) for group in one.param_groups] for one in self._optimizers]
        self._average: tuple[AveragedModel, RunDecay] | None = None
        self._began = self._worker.now()
        self._schedule = SaveSchedule(AVERAGE_COST)
        self._schedule.plan(self._began, usual_interval(0.0))
        if not worker.terms.step:  # they are of another run
            self._remove(OPTIMIZER, AVERAGE)

    @property
    def _optimizers(self) -> tuple[Any, ...]:
        """The optimizers whose state is this worker's alone.

        Under all-reduce, all workers get the same state from the run.
        """
        optimizers = () if self._worker.terms.method.has_one_model else self._binding.optimizers
        return optimizers if all(hasattr(one, "load_state_dict") for one in optimizers) else ()

    def restore_optimizers(self) -> int | None:
        """Give the optimizers their states. Returns the run's step when these were written; None if they begin anew."""
        saved = self._read(OPTIMIZER, "the optimizer's state") if self._optimizers else None
        self.has_restored = saved is not None and self._load_optimizers(optimizer_states(saved), OPTIMIZER)
        return int(saved["step"]) if saved is not None and self.has_restored else None

    def _load_optimizers(self, saved: dict[str, Any], name: str | Path) -> bool:
        """Returns whether what is ``saved`` in the file ``name`` fits the optimizers, and loads it if so."""
        if saved["method"] not in (None, repr(self._worker.terms.method)):  # the run has rolled back
            return False
        if saved["layout"] != layout_of(self._optimizers):
            self._warn(name, "is of another optimizer", "the optimizer's state begins anew")
            return False
        for optimizer, state, first in zip(self._optimizers, saved["states"], saved["first_groups"], strict=True):
            load_state(optimizer, state, first)
        for masters, places in zip(self._binding.masters, saved["masters"], strict=True):
            masters.places.update(places)
            masters.follow()
        return True

    @property
    def has_had_full_device(self) -> bool:
        return os.path.exists(self.folder / FULL_DEVICE)

    def note_full_device(self) -> None:
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            (self.folder / FULL_DEVICE).touch()
        except OSError as error:
            self._warn(FULL_DEVICE, f"cannot be written ({error})", "a restart may run out of memory again")

    def forget_crashes(self) -> None:
        self._remove(FULL_DEVICE, RESTARTS)

    def count_restart(self, checkpoint: str) -> int:
        """Record that this process continues from a ``checkpoint``. Returns how many have done so, with this one."""
        path, count = self.folder / RESTARTS, 1
        try:
            count += path.read_text("ascii", "replace").split().count(checkpoint) if path.exists() else 0
            path.write_text(f"{checkpoint}\n" * count, "ascii")
        except OSError as error:
            self._warn(RESTARTS, f"cannot be written ({error})", "further restarts may repeat the same steps")
        return count

    def states(self) -> dict[str, Any]:
        """What a checkpoint has of the optimizers and the average, by name. Their tensors are not copied."""
        states = {"optimizer": self._optimizer_state_dict()} if self._optimizers else {}
        return states if self._average is None else states | {"moving average": _average_state_dict(*self._average)}

    def load_states(self, checkpoint: Checkpoint, devices: Collection[torch.device], with_average: bool) -> bool:
        """Restore the `states` in a ``checkpoint``. Returns whether the optimizers have theirs."""
        if with_average and self._average is not None and checkpoint.has("moving average"):
            self._load_average(checkpoint.state("moving average"), checkpoint.path)
        self._binding.clear_state()  # a library may have loaded another one, which would take memory meanwhile
        if not checkpoint.has("optimizer"):
            return False
        if any(map(copies_when_loading, self._optimizers)):  # the devices would have it twice
            devices = ()
        return self._load_optimizers(checkpoint.state("optimizer", devices), checkpoint.path)

    def keep_average(self, average: AveragedModel, decay: RunDecay) -> None:
        """Restore ``average``, and keep it from now on."""
        self._average = average, decay
        if (saved := self._read(AVERAGE, "the moving average")) is not None:
            self._load_average(saved, AVERAGE)
        elif self._worker.terms.step and not self._worker.terms.checkpoint:
            self._warn(AVERAGE, "is missing", "the moving average begins anew")

    def _load_average(self, saved: dict[str, Any], name: str | Path) -> None:
        assert self._average is not None
        average, decay = self._average
        if _shapes(saved["state"]) != _shapes(average.state_dict()):
            self._warn(name, "is of another model", "the moving average begins anew")
        else:
            average.load_state_dict(saved["state"])
            decay.last_step = saved["step"]

    def after_step(self) -> None:
        """Write the average if that is due."""
        if self._average is not None and (began := self._worker.now()) >= self._schedule.due:
            self._write_average()
            now = self._worker.now()
            self._schedule.note_saved(now - began)
            self._schedule.plan(now, usual_interval(now - self._began))

    def save(self, step: int, with_optimizers: bool, is_intact: bool) -> None:
        """Write the files of a worker that has left at this ``step`` of the run.

        Args:
            step: The run's step, which is stored with the optimizer's state.
            with_optimizers: Whether a restart needs the optimizer's file. If not, it is deleted.
            is_intact: Whether the worker's state is complete. If it may be in the middle of a step, nothing is written.
        """
        if is_intact:
            self._write_average()
        if not with_optimizers:
            self._remove(OPTIMIZER)
        elif is_intact and any(any(one.state.values()) for one in self._optimizers):
            self._write(OPTIMIZER, self._optimizer_state_dict() | {"step": step}, "the optimizer's state")
        elif is_intact and self.has_restored:  # the method has emptied it since, as SlowMo does after each round
            self._remove(OPTIMIZER)

    def _optimizer_state_dict(self) -> dict[str, Any]:
        return {
            "method": repr(self._worker.terms.method),
            "layout": layout_of(self._optimizers),
            "states": [one.state_dict() for one in self._optimizers],
            "first_groups": self._first_groups,
            "masters": [list(masters.places) for masters in self._binding.masters],
        }

    def _write_average(self) -> None:
        if self._average is not None and int(self._average[0].n_averaged):
            self._write(AVERAGE, _average_state_dict(*self._average), "the moving average")

    def _write(self, name: str, saved: dict[str, Any], what: str) -> None:
        self._worker.sending = f"{what} to its disk"
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            with whole_file(self.folder / name) as file:
                torch.save({"format": formats.WORKER} | saved, file)
        except (OSError, RuntimeError, TypeError, AttributeError, pickle.PickleError) as error:
            self._warn(name, f"cannot be written ({error})", f"a restart would lack {what} of now")
        finally:
            self._worker.sending = ""

    def _read(self, name: str, what: str) -> dict[str, Any] | None:
        try:
            saved: dict[str, Any] = torch.load(self.folder / name, "cpu", weights_only=True)
            if formats.check(saved["format"], formats.WORKER, name):
                return saved
            problem = "it is not offbeat's"
        except FileNotFoundError:
            return None
        except Exception as error:  # a damaged file may raise anything
            problem = str(error).partition("\n")[0][:300]
        self._warn(name, f"cannot be read ({problem})", f"{what} begins anew")
        return None

    def _remove(self, *names: str) -> None:
        for name in names:
            try:
                remove(self.folder / name)
            except OSError as error:
                self._warn(name, f"cannot be deleted ({error})", "delete it before the run is resumed")

    def _warn(self, name: str | Path, problem: str, consequence: str) -> None:
        self._worker.log.warning(f"worker {self._worker.terms.worker}: {self.folder / name} {problem}: {consequence}")


def _average_state_dict(average: AveragedModel, decay: RunDecay) -> dict[str, Any]:
    return {"step": decay.last_step, "state": average.state_dict()}


def _shapes(state: dict[str, Any]) -> dict[str, Any]:
    return {key: getattr(value, "shape", None) for key, value in state.items()}
