"""Makes a script that is written for accelerate a worker.

    from offbeat.integrations.accelerate import Accelerator     # instead of accelerate's
    accelerator.max_steps = args.max_train_steps                # before the loop
    global_step = accelerator.global_step                       # instead of global_step += 1
    for global_step in accelerator.every(500):                  # instead of if global_step % 500 == 0:

The script sees one process, so it keeps the batch size, the schedule and the length of a training on one machine. Its
loops over the training loader get this worker's minibatches: see `accelerate_training`.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from .._base.json import dumps
from ..core.method import Method
from ..replica.first import main_process_first
from ..replica.replica import Replica
from ..runtime.rendezvous import Rendezvous
from .accelerate_training import AccelerateTraining, SharedLoader
from .trainers import DATA_STATE, extend

try:
    import accelerate  # type: ignore[import-untyped]
    from accelerate.state import PartialState  # type: ignore[import-untyped]
except ImportError as error:
    raise ImportError(f"{error}: this Accelerator needs pip install accelerate") from error

LOCAL_WORKER = "OFFBEAT_LOCAL_WORKER"
"""The variable with a worker's number on its machine, if that is not its number in the run."""


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """accelerate's ``Accelerator``, whose process is a worker if ``offbeat launch`` or ``offbeat join`` has started it.

    Without a launcher it trains exactly as accelerate's class does, and only counts the steps. With one:

    - *Data.* A loop over the training loader gets this worker's share of the minibatches, and those of one step stay
      together. Other loaders stay whole, so ``gather_for_metrics`` is right at each worker.
    - *Steps.* `global_step`, `max_steps`, `every` and prepared schedulers count the steps of all workers together.
    - *Worker 0* is the main process. Only it saves states and has trackers.
    - *End.* After the step `max_steps`, or else in ``end_training``, each worker waits for the others and gets the
      final model.

    Args:
        args: As for accelerate's class.
        method: As for `Replica`, and so are ``default``, ``rendezvous``, ``buffers`` and ``watchdog``.
        kwargs: As for accelerate's class.

    Raises:
        ValueError: With DeepSpeed or Megatron-LM, and in a launched script also with FSDP or several processes.

    Examples:
        >>> accelerator, model = Accelerator(cpu=True), torch.nn.Linear(2, 1)
        >>> model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
        >>> for x in accelerator.prepare(torch.utils.data.DataLoader(torch.ones(4, 2))):
        ...     accelerator.backward(model(x).sum())
        ...     optimizer.step()
        ...     for step in accelerator.every(3):
        ...         print(step)
        3
    """

    max_steps: int | None = None
    """The `global_step` at which the training ends. Set it before the loop. A script that runs alone ignores it."""
    replica: Replica | None = None
    """None without a launcher, and before the first loop over the training data."""

    def __init__(
        self,
        *args: Any,
        method: Method | None = None,
        default: Method | None = None,
        rendezvous: Rendezvous | None = None,
        buffers: Any = "fresh",
        watchdog: bool = True,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        if self.distributed_type in ("DEEPSPEED", "MEGATRON_LM"):  # these take the steps themselves
            raise ValueError(
                f"this Accelerator cannot count the steps of {self.distributed_type.value}: use accelerate's"
            )
        self._steps: int | None = 0  # None: a checkpoint was loaded that does not say
        self._listed = 0  # the step at the last call of `new_steps`
        self._stepped = set[int]()  # the optimizers of the last step
        # processes of torchrun or accelerate launch stay accelerate's own, unless a run was named
        rendezvous = rendezvous or Rendezvous.read(launchers=self.num_processes == 1)
        if rendezvous.servers:
            options = {"method": method, "default": default, "buffers": buffers, "watchdog": watchdog}
            worker: Any = extend(self, _Worker)
            worker._begin(options | {"rendezvous": rendezvous})

    @property
    def global_step(self) -> int:
        """The optimizer steps of the whole training so far. Read it in place of a counter, which would count only this
        worker's steps. ``load_state`` restores it; after a checkpoint that does not have it, assign it."""
        if self._steps is None:
            raise ValueError(
                "the loaded checkpoint does not say at which step it was saved: after load_state, assign that number to "
                "accelerator.global_step"
            )
        return self._steps

    @global_step.setter
    def global_step(self, step: int) -> None:
        self._steps = self._listed = _count("global_step", step, 0)

    def every(self, steps: int) -> list[int]:
        """The multiples of ``steps`` that the training has reached with the last optimizer step.

        ``for global_step in accelerator.every(n):`` replaces ``if global_step % n == 0:``. The list is empty while
        gradients accumulate, and at all workers but the main one. Call it after the step, at all workers.
        """
        is_due = self._stepped and self.sync_gradients and self.global_step % _count("every: steps", steps, 1) == 0
        return [self.global_step] if is_due else []

    def new_steps(self) -> range:
        """The steps of the training since the last call: see `Replica.new_steps`."""
        last, self._listed = self._listed, self.global_step
        return range(last + 1, self._listed + 1)

    def prepare_optimizer(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """As in accelerate."""
        prepared = extend(super().prepare_optimizer(optimizer, *args, **kwargs), _Optimizer)
        prepared._owner = self
        return prepared

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """As in accelerate. One more file has the step, and the minibatches that are done."""
        place = self._place()
        folder = super().save_state(*args, **kwargs)
        if self.is_main_process and place is not None:
            Path(folder, DATA_STATE).write_text(dumps(place), encoding="utf-8")
        return folder

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        """As in accelerate. It also restores `global_step`, and in a run the place in the data."""
        folders = list[str]()
        with self.register_load_state_pre_hook(lambda _, folder: folders.append(folder)):
            super().load_state(input_dir, *args, **kwargs)
        path = Path(folders[0], DATA_STATE)
        self._continue_at(json.loads(path.read_bytes()) if path.exists() else {"step": self._step_of_optimizer()})

    def _place(self) -> dict[str, Any] | None:
        return None if self._steps is None else {"step": self._steps}

    def _continue_at(self, place: dict[str, Any]) -> None:
        self._steps, self._listed, self._stepped = place["step"], place["step"] or 0, set()

    def _step_of_optimizer(self) -> int | None:
        """The steps that the loaded optimizers have counted, if they do. They miss those that a scaler has skipped."""
        counts = [state["step"] for one in self._optimizers for state in one.state.values() if "step" in state]
        return int(max(counts)) if counts and self.scaler is None else None

    def _take_step(self, optimizer: Any, step: Callable[..., None], closure: Any) -> None:
        """Let ``optimizer`` take its ``step``. Optimizers that follow each other take one step of the training."""
        step(closure)
        if id(optimizer) in self._stepped or not self._stepped:
            self._steps, self._stepped = None if self._steps is None else self._steps + 1, set()
        self._stepped.add(id(optimizer))


class _Optimizer:
    """A mixin for prepared optimizers, which hands their steps to the `Accelerator`."""

    __added__ = ("_owner",)
    _owner: Any
    gradient_state: Any

    def step(self, closure: Any = None) -> None:
        this: Any = super()
        if self.gradient_state.sync_gradients:
            self._owner._take_step(self, this.step, closure)
        else:
            this.step(closure)

    def train(self) -> None:
        this: Any = super()
        (self._owner.replica or this).train()

    def eval(self) -> None:
        this: Any = super()
        (self._owner.replica or this).eval()

    def __reduce__(self) -> tuple[Any, ...]:
        this: Any = super()
        state = {name: value for name, value in this.__getstate__().items() if name != "_owner"}
        return object.__new__, (type(self).__bases__[1],), state  # pickle could not find the extended class


def _ending_first(name: str) -> Callable[..., Any]:
    """The method ``name`` of accelerate. Scripts call it to get at the model, so the last step ends the training first."""

    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        self._training.end_if_due()
        return getattr(super(_Worker, self), name)(*args, **kwargs)

    return method


class _Worker:
    """The mixin that an `Accelerator` has in a run."""

    __added__ = "_begin", "_number", "_only_if", "_is_saved"
    state: Any
    num_processes: int
    distributed_type: Any
    project_configuration: Any
    project_dir: str
    is_main_process: bool
    is_local_main_process: bool
    sync_gradients: bool
    _training: AccelerateTraining

    def _begin(self, options: dict[str, Any]) -> None:
        if self.num_processes > 1 or self.distributed_type in ("FSDP", "XLA"):
            raise ValueError(
                f"the Accelerator has found {self.num_processes} processes of the type {self.distributed_type.value}, "
                "which it would keep in lockstep: give the script itself to offbeat launch, without torchrun, accelerate "
                "launch or a plugin"
            )
        self._training = AccelerateTraining(self, options, self._number)
        self._number(options["rendezvous"].worker or 0)

    def _number(self, worker: int) -> None:
        """Set the process's index, which ``is_main_process``, accelerate's logger and its ``save`` all read."""
        for state in PartialState(), self.state:
            state.process_index, state.local_process_index = worker, int(os.environ.get(LOCAL_WORKER, worker))

    # the steps

    @property
    def global_step(self) -> int:
        this: Any = super()
        self._training.is_counted = True
        if self._training.is_step_open:  # the script may leave its loop next, and save without telling the accelerator
            self._training.end_if_due(ends_step=True)
        return int(this.global_step)

    @global_step.setter
    def global_step(self, step: int) -> None:
        if step != vars(self)["_steps"]:
            self._continue_at({"step": _count("global_step", step, 0)})

    def every(self, steps: int) -> list[int]:
        return self._training.every(_count("every: steps", steps, 1))

    @contextlib.contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        this: Any = super()
        with self._training.accumulating(), this.accumulate(*models):
            yield

    def backward(self, loss: Any, **kwargs: Any) -> None:
        this: Any = super()
        self._training.add_loss(loss)
        this.backward(loss, **kwargs)

    def _take_step(self, optimizer: Any, step: Callable[..., None], closure: Any) -> None:
        self._training.step(optimizer, step, closure)

    def prepare_scheduler(self, scheduler: Any) -> Any:
        this: Any = super()
        prepared = this.prepare_scheduler(scheduler)
        if self._training.replica is not None:
            self._training.replica.schedule(prepared.scheduler)
        return prepared

    # the data

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        if isinstance(data_loader, SharedLoader):
            return data_loader
        config = vars(self)["dataloader_config"]
        dispatches, config.dispatch_batches = config.dispatch_batches, False  # only process 0 would read the data
        try:
            return self._training.share(this.prepare_data_loader(data_loader, *args, **kwargs))
        finally:
            config.dispatch_batches = dispatches

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        this: Any = super()
        if not isinstance(dataloader, SharedLoader):
            return this.skip_first_batches(dataloader, num_batches)
        return dataloader.skipping(num_batches, this.skip_first_batches(dataloader.prepared, num_batches))

    def main_process_first(self) -> contextlib.AbstractContextManager[bool]:
        return main_process_first()

    local_main_process_first = main_process_first

    # tasks of worker 0

    @staticmethod
    def _only_if(condition: Callable[[], bool], function: Callable[..., Any]) -> Callable[..., Any]:
        return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs) if condition() else None)

    def on_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return self._only_if(lambda: self.is_main_process, function)

    def on_local_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return self._only_if(lambda: self.is_local_main_process, function)

    def init_trackers(self, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        if self.is_main_process:
            this.init_trackers(*args, **kwargs)

    def log(self, values: Any, step: int | None = None, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        if step is not None:
            self._training.expect_count()
        this.log(values, step, *args, **kwargs)

    # checkpoints

    def save_state(self, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        self._training.end_if_due(ends_step=self.sync_gradients)
        self._training.expect_count(at_interval=True)
        if not self.is_main_process or self._is_saved(output_dir):
            return output_dir
        with self._training.saving():
            return this.save_state(output_dir, *args, **kwargs)

    def _is_saved(self, folder: Any) -> bool:
        """Whether a restarted script repeats a checkpoint, or has missed it, in an epoch that the run has left behind. If
        accelerate numbers the checkpoints, this also lets it count on from those before the restart."""
        config, training = self.project_configuration, self._training
        if not config.automatic_checkpoint_naming:
            return training.is_past(Path(folder, DATA_STATE))
        if training.replica is not None and training.replica.worker.terms.step:
            found = (
                re.fullmatch(r"checkpoint_(\d+)", path.name) for path in Path(self.project_dir).glob("checkpoints/*")
            )
            config.iteration = max([config.iteration, *(int(name[1]) + 1 for name in found if name)])
        return training.is_behind

    def _place(self) -> dict[str, Any] | None:
        this: Any = super()
        place: dict[str, Any] | None = self._training.saved_place or this._place()
        return place

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        self._training.end_if_due()
        folder = Path(self.project_dir or "", "checkpoints") if input_dir is None else Path(input_dir).expanduser()
        if self.is_main_process or folder.is_dir():
            self._training.before_loading()
            this.load_state(input_dir, *args, **kwargs)
        else:
            self._training.go_without(folder)

    def _continue_at(self, place: dict[str, Any]) -> None:
        this: Any = super()
        if self._training.continue_at(place):
            this._continue_at(place)

    # the end

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        self._training.end_if_due()
        if self.is_main_process:
            with self._training.shipped():
                this.save_model(*args, **kwargs)

    unwrap_model, get_state_dict, save = (
        _ending_first("unwrap_model"),
        _ending_first("get_state_dict"),
        _ending_first("save"),
    )

    def wait_for_everyone(self) -> None:
        self._training.end_if_due()
        self._training.show_after_break()

    def end_training(self) -> None:
        this: Any = super()
        self._training.end()
        this.end_training()


def _count(name: str, value: Any, least: int) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < least:
        raise ValueError(f"{name} = {value!r}: it must be an integer of at least {least}")
    return value
