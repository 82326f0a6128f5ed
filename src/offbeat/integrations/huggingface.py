"""Makes the ``Trainer`` of Hugging Face's transformers a worker.

    trainer = Trainer(model=model, args=args, train_dataset=train, eval_dataset=valid)
    distribute(trainer, ob.methods.DiLoCo(period=50)).train()

`distribute` changes an existing trainer, of any subclass, so that a script changes in one place only. It puts a class
before the trainer's own one, as ``fully_shard`` does with a module. A callback cannot do this, because it can neither
deal out minibatches nor take a step. Neither can an optimizer, which cannot begin at the epoch of the run.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from itertools import islice
from typing import Any, TypeVar

from ..core.method import Method
from ..replica.optimizer import OptionalOptimizer
from ..replica.replica import Replica
from ..replica.schedulers import RunScheduler, advance
from ..runtime.rendezvous import Rendezvous

try:
    import transformers
    from transformers.trainer_callback import DefaultFlowCallback
    from transformers.trainer_utils import has_length
except ImportError as error:
    raise ImportError(f"{error}: the integration of Trainer needs pip install transformers accelerate") from error

T = TypeVar("T", bound=transformers.Trainer)


def distribute(
    trainer: T,
    method: Method | None = None,
    *,
    default: Method | None = None,
    rendezvous: Rendezvous | None = None,
    buffers: Any = "fresh",
) -> T:
    """Make ``trainer`` a worker of the run, and return it. The other arguments are those of `Replica`.

    - *Optimizer.* If the method lets workers step (DiLoCo, LocalSGD, ...), the trainer's optimizer takes the steps.
      Otherwise the method (DANA, ASGD, ...) takes them, and uses only the learning rate of that optimizer.
    - *Steps.* Epochs, ``max_steps``, the schedule, ``global_step``, and the intervals for logging, evaluating and
      saving count the steps of all workers together.
    - *Worker 0* logs, evaluates and saves, with the parameters that the run would ship. If it stops early, the run ends
      for all workers. ``trainer.is_world_process_zero()`` is True for this worker only.

    Raises ``ValueError`` for settings of the trainer that do not allow this.
    """
    args = trainer.args
    if args.world_size > 1:
        raise ValueError(
            f"the Trainer has found {args.world_size} processes, which it would keep in lockstep: start the script "
            "with offbeat launch, not with torchrun or accelerate launch"
        )
    if args.n_gpu > 1:
        raise ValueError(f"the Trainer would use {args.n_gpu} GPUs, and a worker has one: set CUDA_VISIBLE_DEVICES")
    for name in ("deepspeed", "fsdp", "auto_find_batch_size"):
        if getattr(args, name, None):
            raise ValueError(f"TrainingArguments({name}=...) cannot be combined with distribute: leave it out")
    kind = type(trainer)
    if issubclass(kind, _Distributed):
        raise ValueError("this trainer is distributed already")
    trainer.__class__ = type(kind.__name__, (_Distributed, kind), {"__module__": kind.__module__})
    distributed: Any = trainer
    distributed._replica_options = {
        "method": method,
        "default": default,
        "rendezvous": rendezvous or Rendezvous.read(),
        "buffers": buffers,
    }
    trainer.remove_callback(DefaultFlowCallback)
    trainer.callback_handler.callbacks.insert(0, _RunFlow(trainer))
    return trainer


class _Distributed:
    """The class that `distribute` puts before that of a trainer.

    What the trainer takes for one minibatch is a list of all minibatches that are accumulated for a step.
    """

    args: Any
    state: Any
    control: Any
    accelerator: Any
    model: Any
    optimizer: Any
    lr_scheduler: Any
    current_gradient_accumulation_steps: int
    _replica_options: dict[str, Any]
    _loader: _StepLoader
    _own_optimizer: Any
    replica: Replica | None = None
    """None until ``train`` is called."""
    accumulate = 1  # minibatches for each step

    def train(self, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        accumulate = self.args.gradient_accumulation_steps
        self.accumulate, self.args.gradient_accumulation_steps = accumulate, 1
        ignore_data_skip, self.args.ignore_data_skip = self.args.ignore_data_skip, True  # `_StepLoader` skips data
        try:
            return this.train(*args, **kwargs)
        finally:
            self.args.gradient_accumulation_steps, self.args.ignore_data_skip = accumulate, ignore_data_skip

    def get_total_train_batch_size(self, args: Any) -> Any:
        this: Any = super()
        return this.get_total_train_batch_size(args) * self.accumulate

    # objects that the trainer creates

    def get_train_dataloader(self) -> Any:
        this: Any = super()
        if not getattr(self, "is_in_train", False):
            return this.get_train_dataloader()
        self.accelerator.dataloader_config.use_seedable_sampler = False  # it ignores the run's seed
        self._loader = _StepLoader(self, this.get_train_dataloader())
        return self._loader

    def create_optimizer(self, *args: Any) -> Any:
        this: Any = super()
        if self.replica is not None and self.replica.worker.left:
            if self._replica_options["rendezvous"].servers:
                raise RuntimeError("train() was called again after this worker had left its run: start another run")
            self.replica, self.optimizer = None, self._own_optimizer
        if self.replica is None:
            self._own_optimizer = this.create_optimizer(*args)
            self.optimizer = self.replica = Replica(
                self.model, **self._replica_options, optimizer=OptionalOptimizer(self._own_optimizer)
            )
        return self.optimizer

    def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
        this: Any = super()
        assert self.replica is not None
        scheduler = this.create_scheduler(num_training_steps, optimizer)
        if hasattr(scheduler, "step_with_metrics") or type(scheduler).__name__ in ("ReduceLROnPlateau", "GreedyLR"):
            if self.replica.workers > 1:
                raise ValueError(
                    f"{type(scheduler).__name__} depends on evaluations, which only worker 0 makes: "
                    "take another lr_scheduler_type"
                )
        elif not isinstance(scheduler, RunScheduler):
            self.lr_scheduler = scheduler = RunScheduler(scheduler, lambda: self.replica.passes.position)  # type: ignore[union-attr]
        return scheduler

    # one step

    def get_batch_samples(self, epoch_iterator: Iterator[list[Any]], num_batches: int, device: Any) -> Any:
        this: Any = super()
        steps = list(islice(epoch_iterator, 1))  # empty at the end of the epoch
        minibatches = [minibatch for step in steps for minibatch in step]
        return steps, this.get_batch_samples(iter(minibatches), len(minibatches), device)[1]

    def training_step(self, model: Any, inputs: list[Any], *rest: Any) -> Any:
        this: Any = super()
        self.current_gradient_accumulation_steps = len(inputs)
        return sum(this.training_step(model, minibatch, *rest) for minibatch in inputs)

    def floating_point_ops(self, inputs: list[Any]) -> Any:
        this: Any = super()
        return sum(this.floating_point_ops(minibatch) for minibatch in inputs)

    def _track_num_input_tokens(self, inputs: list[Any]) -> None:
        this: Any = super()
        for minibatch in inputs:
            this._track_num_input_tokens(minibatch)

    # the loop

    def _run_epoch(self, *args: Any, epoch: int, **kwargs: Any) -> None:
        """Skip the epochs before that of the run."""
        this: Any = super()
        assert self.replica is not None
        sized = self._loader.length is not None
        if epoch >= self.replica.passes.run_epoch(self.state.num_train_epochs if sized else 0):
            this._run_epoch(*args, epoch=epoch, **kwargs)

    def _finalize_training(self, *args: Any) -> Any:
        this: Any = super()
        assert self.replica is not None
        self.replica.leave()  # now, because next worker 0 may load its best model, which is not for the others
        return this._finalize_training(*args)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        control, replica = self.control, self.replica
        assert replica is not None
        if not replica.main:
            control.should_log = control.should_evaluate = control.should_save = False
        this._maybe_log_save_evaluate(*args, **kwargs)
        if replica.main and control.should_training_stop and self.state.global_step < self.state.max_steps:
            replica.stop()  # a callback has ended the training early

    # tasks of worker 0

    def is_world_process_zero(self) -> bool:
        return (
            self.replica.main if self.replica is not None else self._replica_options["rendezvous"].worker in (None, 0)
        )

    def is_local_process_zero(self) -> bool:
        return self.is_world_process_zero()

    def _shipped(self) -> contextlib.AbstractContextManager[None]:
        """A context in which the model has the parameters that the run would ship."""
        return contextlib.nullcontext() if self.replica is None else self.replica.shipped()

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        with self._shipped():
            return this.evaluate(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        if self.is_world_process_zero():
            with self._shipped():
                this.save_model(*args, **kwargs)


class _StepLoader:
    """Replaces the trainer's loader. Yields this worker's steps of an epoch, each as a list of minibatches."""

    def __init__(self, trainer: Any, loader: Any) -> None:
        self.trainer, self.loader, self.dataset = trainer, loader, loader.dataset
        self.length: int | None = None  # steps of an epoch; None for a stream
        if has_length(loader):
            self.length = math.ceil(len(loader) / trainer.accumulate)
        self.epoch = self.taken = 0  # number of the epoch; steps of it that this worker has taken
        self.exhausted = False  # whether the last iteration ended because no step was left

    def __len__(self) -> int:
        if self.length is None:
            raise TypeError("the data have no length")
        return self.length

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[list[Any]]:
        trainer, self.taken, self.exhausted = self.trainer, 0, False
        replica: Replica = trainer.replica
        first = self.epoch * (self.length or 0)
        done = trainer.state.global_step - first  # more than 0 if the trainer resumes from a checkpoint
        for step in replica.shard(self.loader, self.epoch, accumulate=trainer.accumulate, skip=max(done, 0)):
            position = replica.passes.position
            if position > trainer.state.max_steps:
                return
            if isinstance(trainer.lr_scheduler, RunScheduler):
                advance(trainer.lr_scheduler, position - 1)  # for a worker that has joined late
            self.taken += 1
            yield step
        self.exhausted = True


class _RunFlow(DefaultFlowCallback):
    """Decides when to log, evaluate and save. Counts the steps of all workers, also those that others have taken."""

    def __init__(self, trainer: Any) -> None:
        self.trainer, self.last_step = trainer, 0

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.last_step = state.global_step

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        return self._advance(self.trainer.replica.passes.position, args, state, control, **kwargs)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        loader: _StepLoader = self.trainer._loader
        stopped = self.trainer.replica.passes.stopped()
        if not loader.taken:  # the others took all steps; the Trainer would stop after an epoch without one
            control.should_training_stop = False
        if loader.exhausted and loader.length is not None and not stopped:
            end = min((loader.epoch + 1) * loader.length, state.max_steps)
            control = self._advance(end, args, state, control, **kwargs)
        control.should_training_stop |= stopped
        return super().on_epoch_end(args, state, control, **kwargs)

    def _advance(self, step: int, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        """Set the trainer's ``global_step`` to the run's ``step``, and decide for all steps in between."""
        trainer, counted = self.trainer, state.global_step
        step = max(step, self.last_step)  # less than `counted` after a minibatch that another worker has returned
        # both are shifted, so that mean losses and speeds count only the steps of this worker
        trainer._globalstep_last_logged += step - counted
        trainer._initial_global_step += step - counted
        for state.global_step in range(self.last_step + 1, step + 1):
            control = super().on_step_end(args, state, control, **kwargs)
        state.global_step = self.last_step = step
        if (length := trainer._loader.length) is not None:
            state.epoch = step / length
        return control
