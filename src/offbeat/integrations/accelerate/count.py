"""How an `Accelerator` counts its progress.

`StepCount` counts steps and losses, and is all that a script without a launcher needs. In a run, `PassCount` also
numbers the script's loops, and finds the one at which it continues after a checkpoint, a restart or a late join.
"""

import contextlib
import copy
import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ..._base.log import WORKER
from ...replica.data.passes import UNREAD, Passes
from ...replica.replica import Replica, manager_of
from ...runtime.protocol.accounts.notes import PLACE, RHYTHM, Rhythm
from ..trainers import DATA_STATE, report_lack

FOR_LOSS = "accelerate.utils.reduce"
"""The call by which losses of transformers count what they divide by. It is right for a micro-batch as it is."""
MAX_NAMED = 5
"""How many missed checkpoints a worker names."""


class StepCount:
    """Counts the steps and losses of an ``accelerator`` that trains alone.

    `AccelerateTraining` extends it for a run.
    """

    def __init__(self, accelerator: Any) -> None:
        self.accelerator = accelerator
        self.steps: int | None = 0
        """None: a checkpoint was loaded that does not say."""
        self.first_step = 0
        """The step of the checkpoint that the script has loaded."""
        self._listed = 0  # the step at the last call of `new_steps`
        self._stepped = set[int]()  # the optimizers of the last step
        self._asked: dict[int, int] = {}  # by interval: the step at the last call of `every`
        self._losses: list[Tensor] = []  # since the last step
        self._step_loss: Tensor | None = None  # their mean at that step
        self._records = defaultdict[str, list[Tensor | float]](list)  # of the last loop that has any
        self._loop: object = None

    @property
    def global_step(self) -> int:
        """See `Accelerator.global_step`."""
        if self.steps is None:
            raise ValueError(
                "the loaded checkpoint does not say at which step it was saved: after load_state, assign that number to "
                "accelerator.global_step"
            )
        return self.steps

    def epochs(self, epochs: range) -> Iterator[int]:
        """See `Accelerator.epochs`."""
        return iter(epochs)

    def every(self, interval: int) -> list[int]:
        """See `Accelerator.every`. A loop that draws several minibatches at once may ask in the middle of a step."""
        step, asked = self.global_step, self._asked.get(interval, self.first_step)
        self._asked[interval] = step
        first = (
            step if self._stepped and self.accelerator.sync_gradients and asked == step else max(asked + 1, step - 1)
        )
        return [due for due in range(first, step + 1) if due % interval == 0]

    def new_steps(self) -> range:
        """See `Accelerator.new_steps`."""
        last, self._listed = self._listed, self.accelerator.global_step
        return range(last + 1, self._listed + 1)

    def add_loss(self, loss: Tensor) -> None:
        """Record a call of ``backward``."""
        if loss.numel() == 1:
            self._losses.append(loss.detach().float().reshape(()))
            self.record({"loss": self._losses[-1]})

    def record(self, numbers: dict[str, Tensor | float]) -> None:
        """See `Accelerator.record`."""
        loader = self.accelerator.gradient_state.active_dataloader
        if (loop := (id(loader), getattr(loader, "iteration", 0))) != self._loop:
            self._loop = loop
            self._records.clear()
        for name, number in numbers.items():
            self._records[name].append(number.detach() if isinstance(number, Tensor) else number)
            if len(self._records[name]) > UNREAD:
                self._records[name] = [self.total(name)]

    def total(self, name: str) -> float:
        """The sum of what the last loop has recorded as ``name``."""
        return sum(map(float, self._records[name]), 0.0)

    def read_step_loss(self) -> float:
        """See `Accelerator.step_loss`."""
        return math.nan if self._step_loss is None else float(self._step_loss)

    def _mean_loss(self) -> Tensor | None:
        return torch.stack(self._losses).mean() if self._losses else None

    def _close_losses(self) -> None:
        if self._losses:
            self._step_loss = self._mean_loss()
        self._losses = []

    def step(self, optimizer: Any, own_step: Callable[..., None], closure: Any) -> None:
        """Let a prepared ``optimizer`` take its ``own_step``. Optimizers that follow each other take one step of the
        training."""
        own_step(closure)
        self._close_losses()
        if id(optimizer) in self._stepped or not self._stepped:
            self.steps, self._stepped = None if self.steps is None else self.steps + 1, set()
        self._stepped.add(id(optimizer))

    def reducing(self, value: Any) -> contextlib.AbstractContextManager[None]:
        """The context in which accelerate reduces ``value``."""
        return contextlib.nullcontext()

    def reduced(self, value: Tensor, reduction: str) -> Tensor:
        """``value`` with the parts of other workers."""
        return value

    def place(self) -> dict[str, Any] | None:
        """Return what a checkpoint needs for the training to continue, or None if the step is unknown."""
        return None if self.steps is None else {"step": self.steps}

    def continue_at(self, place: dict[str, Any]) -> None:
        """Begin at the `place` of a checkpoint."""
        self.steps, self._stepped, self._asked = place["step"], set(), {}
        self._listed = self.first_step = place["step"] or 0

    def step_of_optimizers(self) -> int | None:
        """The steps that the loaded optimizers have counted, if they do. They miss those that a scaler has skipped."""
        states = (state for one in self.accelerator._optimizers for state in one.state.values())
        counts = [state["step"] for state in states if "step" in state]
        return int(max(counts)) if counts and self.accelerator.scaler is None else None


class PassCount:
    """Numbers a launched script's loops over the training data, so that they match the passes of the run.

    A script may load any checkpoint before its first loop. Only the run can tell whether that is one of its own, so
    what the checkpoint replaces is kept until the worker has joined.
    """

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        self.number = 0
        """The number of the present pass, or between two passes that of the next."""
        self.first = 0
        """The run's steps before that pass."""
        self.loaded: dict[str, Any] | None = None
        """The `StepCount.place` of a checkpoint that the script has loaded, until its first loop."""
        self.may_skip = False
        """Whether the script may skip minibatches of its next pass by itself, as many do after loading a checkpoint."""
        self.identity = ""
        """The `run_identity`, once the worker has joined."""
        self._replaced: list[tuple[Any, dict[str, Any]]] = []  # optimizers and schedulers, with their earlier states
        self._missed = 0  # checkpoints that the main worker has left out

    def advance(self, steps: int) -> None:
        """Count a pass of this many ``steps``."""
        self.number, self.first = self.number + 1, self.first + steps

    def place_at(self, step: int | None) -> dict[str, Any]:
        """Return what a checkpoint of this ``step`` needs to find its pass again."""
        return {"step": step, "pass": self.number, "first": self.first}

    def keep_states(self) -> None:
        """Copy the states of the optimizers and schedulers, which the first loaded checkpoint is about to replace."""
        if not self._replaced:
            accelerator = self._accelerator
            parts = [
                *(one.optimizer for one in accelerator._optimizers),
                *(one.scheduler for one in accelerator._schedulers),
            ]
            self._replaced = [(part, copy.deepcopy(part.state_dict())) for part in parts]

    def drop_states(self) -> None:
        """Free the copies that `keep_states` has made."""
        self._replaced = []

    def resume(self, replica: Replica, step: int, length: int | None) -> bool:
        """Go to the pass in which the script continues from its `loaded` checkpoint.

        Only the checkpoint of worker 0 starts a new run. No other one takes a worker beyond the run, or changes its
        schedule.

        Args:
            replica: The worker's replica.
            step: The step of the checkpoint.
            length: The number of steps in a pass, or None for a stream.

        Returns:
            True if the worker continues at the checkpoint. Otherwise it continues at the step `first`.
        """
        place, self.loaded, self.may_skip = self.loaded, None, True
        assert place is not None
        manager, passes = manager_of(replica), replica.passes
        manager.checkpoints.loaded_step = step
        self.number, self.first = place.get("pass", 0), place.get("first", 0)
        while length and self.first + length <= step:
            self.advance(length)
        in_order = {"series": 0, "passes": self.number, "length": length or 0, "start": step}  # as without a run
        state = (place if "series" in place else in_order) | self.place_at(step)
        is_start = passes.notes.agree(PLACE, state) == state
        if is_own := is_start or place.get("run") == self.identity:
            replica.load_data_state(state)
            if passes.numbering.ahead_at is None:  # else the checkpoint is ahead of the run, and has had no effect
                passes.notes.write(PLACE, state)
                return True
        else:
            passes.host.warn_host(
                "checkpoint", f"its checkpoint of step {step} is not of this run, whose place it takes"
            )
        if self.number > (epoch := passes.host.run_epoch()):
            self.number, self.first = epoch, epoch * (length or 0)
        passes.cursor.count_from(self.first)
        for part, before in self._replaced:
            if is_own and isinstance(part, torch.optim.Optimizer):  # its state is as good as any, unlike its lr
                before = before | {"state": part.state_dict()["state"]}
            part.load_state_dict(before)
        manager.share_groups()
        return False

    def go_to_run(self, passes: Passes, epochs: range) -> int:
        """Go to the one of the script's ``epochs`` that the run is in, or else to the last one. Returns that epoch."""
        number, rhythm = passes.host.run_epoch(), passes.notes.read(RHYTHM) or Rhythm()
        if rhythm.passes < 1:
            return epochs.start
        later = min((number - rhythm.number) // rhythm.passes, epochs.stop - 1 - rhythm.epoch)
        if (stop := self._accelerator.max_steps) is not None and rhythm.steps > 0:
            later = min(later, (stop - 1 - rhythm.first) // rhythm.steps)
        if later < 0 or rhythm.number + later * rhythm.passes <= self.number:
            return epochs.start
        self.number, self.first = rhythm.number + later * rhythm.passes, rhythm.first + later * rhythm.steps
        WORKER.warning(f"the run is at epoch {rhythm.epoch + later}, and this worker begins there")
        return max(epochs.start, rhythm.epoch + later)

    def report_missed(self, passes: Passes, folder: Any) -> None:
        """Tell the user that the main worker leaves out a checkpoint in ``folder``, unless that exists already."""
        with contextlib.suppress(OSError, ValueError):
            if json.loads(Path(folder, DATA_STATE).read_bytes()).get("run", self.identity) == self.identity:
                return
        self._missed += 1
        if self._missed <= MAX_NAMED:
            text = f"it does not save {folder}, because the run's model has moved on from that epoch"
            last = ", nor any further such checkpoint" if self._missed == MAX_NAMED else ""
            report_lack(passes, text + last)
