"""Makes a script that is written for accelerate a worker.

    from offbeat.integrations.accelerate import Accelerator     # instead of accelerate's
    accelerator.max_steps = args.max_train_steps                # before the loop
    for epoch in accelerator.epochs(20):                        # instead of range(20)
    global_step = accelerator.global_step                       # instead of global_step += 1
    for global_step in accelerator.every(500):                  # instead of if global_step % 500 == 0:

The script sees one process, so it keeps the batch size, the schedule and the length of a training on one machine. Its
loops over the training loader get this worker's minibatches: see `training`.
"""

import contextlib
import json
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import accelerate
import torch
from accelerate.utils import recursively_apply

from ..._base.json import dumps
from ...core.method import Method
from ...patches import extend
from ...replica.replica import Replica
from ...runtime.rendezvous import Rendezvous
from ..trainers import DATA_STATE, clip_mean_by_norm, clip_mean_by_value
from .count import StepCount
from .state import GatheringAccelerator, answer_for
from .training import AccelerateTraining, SharedLoader


class Accelerator(accelerate.Accelerator):
    """accelerate's ``Accelerator``, whose process is a worker if ``offbeat launch`` or ``offbeat join`` has started it.

    Without a launcher it trains exactly as accelerate's class does, and only counts the steps. With one:

    - *Data.* A loop over the training loader gets this worker's share of the minibatches, as whole steps or as
      parts of shared ones. Other loaders stay whole, so ``gather_for_metrics`` is right at each worker.
    - *Steps.* `global_step`, `max_steps`, `every` and prepared schedulers count the steps of all workers together.
    - *Worker 0* is the main process. Only it saves states and has trackers. ``process_index == 0`` holds only there.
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
        adapt: bool | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        if self.distributed_type in ("DEEPSPEED", "MEGATRON_LM"):  # these take the steps themselves
            raise ValueError(
                f"this Accelerator cannot count the steps of {self.distributed_type.value}: use accelerate's"
            )
        # processes of torchrun or accelerate launch stay accelerate's own, unless a run was named
        rendezvous = rendezvous or Rendezvous.read(launchers=self.num_processes == 1)
        self._offbeat = StepCount(self)
        if rendezvous.has_run:
            options = {"method": method, "default": default, "buffers": buffers, "watchdog": watchdog, "adapt": adapt}
            _make_worker(self, options | {"rendezvous": rendezvous})

    @property
    def global_step(self) -> int:
        """The optimizer steps of the whole training so far. Read it in place of a counter, which would count only this
        worker's steps. ``load_state`` restores it; after a checkpoint that does not have it, assign it.

        If the last step was taken outside of ``accumulate``, or left out one of several optimizers, reading it
        completes that step. After `max_steps` it then waits for the final model, which such a script may save next.
        """
        return self._offbeat.global_step

    @global_step.setter
    def global_step(self, step: int) -> None:
        if _count("global_step", step, 0) != self._offbeat.steps:
            self._offbeat.continue_at({"step": step})

    def epochs(self, *bounds: int) -> Iterator[int]:
        """Iterate over epochs, starting at the run's current one: ``for epoch in accelerator.epochs(20)``.

        The arguments are those of ``range``. A script that is resumed or joins late then does not repeat what it does
        at the end of each finished epoch. Call it after ``prepare`` and ``load_state``.
        """
        if (epochs := range(*bounds)).step != 1 or epochs.start < 0:
            raise ValueError(f"epochs: {epochs} must go up by one, from 0 or more")
        return self._offbeat.epochs(epochs)

    def every(self, steps: int) -> list[int]:
        """The multiples of ``steps`` that the training has reached with the last optimizer step.

        ``for global_step in accelerator.every(n):`` replaces ``if global_step % n == 0:``. The list is empty while
        gradients accumulate, and at all workers but the main one. Call it after the step, at all workers.
        """
        return self._offbeat.every(_count("every: steps", steps, 1))

    def new_steps(self) -> range:
        """The steps of the training since the last call: see `Replica.new_steps`."""
        return self._offbeat.new_steps()

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """As in accelerate, and it also takes a number. Right after a pass of a run, a sum covers all workers.

        It also takes a name, and returns the sum of what `record` has got under that name in the last loop. The losses
        that ``backward`` has had are named "loss". If the workers share their steps, only such a sum is possible.
        """
        if isinstance(tensor, str):
            return self._offbeat.total(tensor) * scale
        if isinstance(tensor, int | float):
            return self.reduce(torch.tensor(tensor, device=self.device), reduction, scale).item()
        covered = recursively_apply(lambda part: self._offbeat.reduced(part, reduction), tensor)
        with self._offbeat.reducing(tensor):
            return super().reduce(covered, reduction, scale)

    def record(self, **numbers: Any) -> None:
        """Inside of the training loop, record numbers about the present micro-batch for `reduce`, such as how many of
        its answers are right. Call it before ``backward``."""
        self._offbeat.record(numbers)

    @property
    def step_loss(self) -> float:
        """The mean of the losses that ``backward`` has had for the last optimizer step; nan before the first one.

        Log it in place of a sum over micro-batches. If the workers share a step, the script's loop sees only some of
        these, while at the main worker this mean covers all.
        """
        return self._offbeat.read_step_loss()

    def backward(self, loss: Any, **kwargs: Any) -> None:
        """As in accelerate."""
        self._offbeat.add_loss(loss)
        super().backward(loss, **kwargs)

    def prepare_optimizer(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """As in accelerate."""
        prepared = extend(super().prepare_optimizer(optimizer, *args, **kwargs), _Optimizer)
        prepared._offbeat = self._offbeat
        return prepared

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """As in accelerate. One more file has the step, and the minibatches that are done."""
        place = self._offbeat.place()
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
        count = self._offbeat
        count.continue_at(json.loads(path.read_bytes()) if path.exists() else {"step": count.step_of_optimizers()})


if TYPE_CHECKING:
    from accelerate.optimizer import AcceleratedOptimizer as OptimizerBase

    AcceleratorBase = Accelerator
else:
    OptimizerBase = AcceleratorBase = object  # see `extend`


class _Optimizer(OptimizerBase):
    """A mixin for prepared optimizers, which hands their steps to the `Accelerator`."""

    __added__ = ("_offbeat",)
    _offbeat: StepCount

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        if self.gradient_state.sync_gradients:
            self._offbeat.step(self, super().step, closure)
        else:
            super().step(closure)

    def train(self) -> None:
        if (replica := self._offbeat.accelerator.replica) is None:
            super().train()
        else:
            replica.train()

    def eval(self) -> None:
        if (replica := self._offbeat.accelerator.replica) is None:
            super().eval()
        else:
            replica.eval()

    def __reduce__(self) -> tuple[Any, ...]:
        state = {name: value for name, value in super().__getstate__().items() if name != "_offbeat"}
        return object.__new__, (type(self).__bases__[1],), state  # pickle could not find the extended class


def _ending_first(name: str) -> Callable[..., Any]:
    """The method ``name`` of accelerate.

    Scripts call it to get at the model, so the last step ends the training first.
    """

    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        self._offbeat.end_if_due()
        self._offbeat.checks.note_effect()
        return getattr(super(_Worker, self), name)(*args, **kwargs)

    return method


class _Worker(AcceleratorBase):
    """The mixin that an `Accelerator` gets in a launched script.

    It reports the script's calls to an `AccelerateTraining`.
    """

    _offbeat: AccelerateTraining

    # the steps

    @contextlib.contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        with self._offbeat.accumulating(), super().accumulate(*models):
            yield

    def backward(self, loss: Any, **kwargs: Any) -> None:
        super().backward(loss, **kwargs)
        self._offbeat.after_backward()

    def unscale_gradients(self, *args: Any, **kwargs: Any) -> None:
        if not self._offbeat.loop.hides_gradients:
            super().unscale_gradients(*args, **kwargs)

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2) -> Any:
        if not self._offbeat.clips_mean:
            self._offbeat.checks.grad_norm = super().clip_grad_norm_(parameters, max_norm, norm_type)
            return self._offbeat.checks.grad_norm
        self.unscale_gradients()
        return clip_mean_by_norm(self._offbeat.manager, parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        if not self._offbeat.clips_mean:
            super().clip_grad_value_(parameters, clip_value)
            return
        self.unscale_gradients()
        clip_mean_by_value(self._offbeat.manager, parameters, clip_value)

    def prepare_scheduler(self, scheduler: Any) -> Any:
        prepared = super().prepare_scheduler(scheduler)
        if self._offbeat.replica is not None:
            self._offbeat.replica.schedule(prepared.scheduler)
        return prepared

    # the data

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(data_loader, SharedLoader):
            return data_loader
        config = vars(self)["dataloader_config"]
        dispatches, config.dispatch_batches = config.dispatch_batches, False  # only process 0 would read the data
        try:
            return self._offbeat.share(super().prepare_data_loader(data_loader, *args, **kwargs))
        finally:
            config.dispatch_batches = dispatches

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        if not isinstance(dataloader, SharedLoader):
            return super().skip_first_batches(dataloader, num_batches)
        return dataloader.skipping(num_batches, super().skip_first_batches(dataloader.prepared, num_batches))

    # tasks of worker 0

    def init_trackers(self, *args: Any, **kwargs: Any) -> None:
        if self.is_main_process:
            super().init_trackers(*args, **kwargs)

    def log(self, values: Any, step: int | None = None, *args: Any, **kwargs: Any) -> None:
        if step is not None:
            self._offbeat.checks.check_count(self._offbeat.first_step)
        self._offbeat.checks.check_log(values)
        if self.is_main_process:
            super().log(values, step, *args, **kwargs)

    # checkpoints

    def save_state(self, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        self._offbeat.end_if_due(ends_step=self.sync_gradients)
        self._offbeat.checks.check_count(self._offbeat.first_step, at_interval=True)
        self._offbeat.checks.note_effect()
        replica = self._offbeat.replica
        if not self.is_main_process:
            if replica is not None and replica.main and output_dir is not None:  # it is catching up
                self._offbeat.pass_count.report_missed(replica.passes, output_dir)
            return output_dir
        has_resumed = replica is not None and replica.worker.terms.step > 0
        if self.project_configuration.automatic_checkpoint_naming and has_resumed:
            _count_on(self.project_configuration, Path(self.project_dir))
        with self._offbeat.saving(), self._offbeat.process.as_if_alone():  # without its barrier
            return super().save_state(output_dir, *args, **kwargs)

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        self._offbeat.end_if_due()
        folder = Path(self.project_dir or "", "checkpoints") if input_dir is None else Path(input_dir).expanduser()
        if not self._offbeat.loop.worker or folder.is_dir():
            if self._offbeat.loop.is_at_start:
                self._offbeat.pass_count.keep_states()
            super().load_state(input_dir, *args, **kwargs)
        else:
            self._offbeat.go_without(folder)

    # the end

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        self._offbeat.end_if_due()
        self._offbeat.checks.note_effect()
        if self.is_main_process:
            with self._offbeat.showing_global_model():
                super().save_model(*args, **kwargs)

    unwrap_model, get_state_dict, save = (
        _ending_first("unwrap_model"),
        _ending_first("get_state_dict"),
        _ending_first("save"),
    )

    def wait_for_everyone(self) -> None:
        self._offbeat.end_if_due(moves_on=True)
        self._offbeat.show_after_break()
        super().wait_for_everyone()

    def end_training(self) -> None:
        self._offbeat.close_result()
        super().end_training()


def _make_worker(accelerator: Accelerator, options: dict[str, Any]) -> None:
    """Let an ``accelerator`` train in a run. ``options`` are arguments of `Replica`."""
    if accelerator.num_processes > 1 or accelerator.distributed_type in ("FSDP", "XLA"):
        raise ValueError(
            f"the Accelerator has found {accelerator.num_processes} processes of the type "
            f"{accelerator.distributed_type.value}, which it would keep in lockstep: give the script itself to offbeat "
            "launch, without torchrun, accelerate launch or a plugin"
        )
    training = AccelerateTraining(accelerator, options)
    extend(accelerator, GatheringAccelerator)
    extend(accelerator, _Worker)._offbeat = training
    answer_for(training)
    if accelerator.project_dir is not None and training.loop.worker:  # scripts expect that the main process has made it
        os.makedirs(accelerator.project_dir, exist_ok=True)


def _count_on(configuration: Any, folder: Path) -> None:
    """Let accelerate number its checkpoints on from those that it has saved in ``folder`` before a restart."""
    found = (re.fullmatch(r"checkpoint_(\d+)", path.name) for path in folder.glob("checkpoints/*"))
    configuration.iteration = max([configuration.iteration, *(int(name[1]) + 1 for name in found if name)])


def _count(name: str, value: Any, least: int) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < least:
        raise ValueError(f"{name} = {value!r}: it must be an integer of at least {least}")
    return value
