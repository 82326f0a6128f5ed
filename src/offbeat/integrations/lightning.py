"""Makes the ``Trainer`` of Lightning a worker.

    trainer = L.Trainer(strategy=OffbeatStrategy(ob.methods.DiLoCo(period=50)), max_epochs=10)
    trainer.fit(model, loader, validation)

`OffbeatStrategy` takes the place of ``"ddp"``, but each process keeps its own pace. Its base class is that of the
package that the script has imported: ``lightning`` or ``pytorch_lightning``.
"""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import TYPE_CHECKING, Any

import torch

from ..core.method import Method
from ..replica.optimizer import OptionalOptimizer
from ..replica.replica import Replica
from ..replica.schedulers import RunScheduler, advance
from ..replica.shard import Shard
from ..runtime.rendezvous import Rendezvous

if TYPE_CHECKING:
    from lightning.pytorch.strategies import SingleDeviceStrategy

    rank_zero_only: Any
else:
    # both packages have the same classes, but each accepts only its own
    separate = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
    package = "pytorch_lightning" if separate else "lightning.pytorch"
    try:
        SingleDeviceStrategy = import_module(f"{package}.strategies").SingleDeviceStrategy
        rank_zero_only = import_module(f"{package}.utilities.rank_zero").rank_zero_only
    except ImportError as error:
        raise ImportError(f"{error}: this strategy needs pip install lightning") from error


class OffbeatStrategy(SingleDeviceStrategy):
    """Makes this process one worker of a run, on one device. The arguments are those of `Replica`.

    - *Optimizer.* If the method lets workers step (DiLoCo, LocalSGD, ...), the module's optimizer takes the steps.
      Otherwise the method (DANA, ASGD, ...) takes them, and uses only the learning rate of that optimizer. A module
      that steps several optimizers by hand, as a GAN does, needs a method of the first kind. Its worker exchanges after
      each ``training_step``.
    - *Steps.* Epochs, ``max_steps``, ``limit_train_batches`` and schedulers count the steps of all workers together.
      ``trainer.global_step`` and intervals such as ``val_check_interval`` count those of this worker.
    - *Worker 0* validates, logs and saves, with the parameters that the run would ship. If it stops early, the run ends
      for all workers. ``trainer.is_global_zero`` is True for this worker only. The others validate on one minibatch, so
      that callbacks find the metrics.

    ``device``: None means the current accelerator, or the CPU if there is none.
    """

    strategy_name = "offbeat"

    def __init__(
        self,
        method: Method | None = None,
        *,
        default: Method | None = None,
        rendezvous: Rendezvous | None = None,
        buffers: Any = "fresh",
        device: str | torch.device | None = None,
        **kwargs: Any,
    ) -> None:
        if device is None:
            accelerator = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
            device = (
                "cpu"
                if accelerator is None
                else torch.device(accelerator.type, torch.accelerator.current_device_index())
            )
        super().__init__(device, **kwargs)
        rendezvous = rendezvous or Rendezvous.read()
        self._replica_options = {"method": method, "default": default, "rendezvous": rendezvous, "buffers": buffers}
        self._validation = contextlib.ExitStack()  # the shipped parameters are in the model until it is closed
        self.replica: Replica | None = None
        """None until ``fit`` is called."""
        self._set_rank(rendezvous.worker or 0)

    @property
    def is_global_zero(self) -> bool:
        return self.global_rank == 0

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return decision and self.is_global_zero  # worker 0 decides whether to save or to stop

    def _set_rank(self, worker: int) -> None:
        self.global_rank = rank_zero_only.rank = worker

    # objects that the Trainer creates

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        module, optimizers = self.lightning_module, self.optimizers
        assert module is not None
        self.replica = Replica(module, **self._replica_options, optimizer=OptionalOptimizer(*optimizers))
        self._set_rank(self.replica.id)
        if not self.is_global_zero:
            trainer.limit_val_batches, trainer.num_sanity_val_steps = min(1, trainer.limit_val_batches), 0
        if len(optimizers) == 1:
            self.optimizers = [self.replica]
        for config in self.lr_scheduler_configs:
            if not config.reduce_on_plateau:
                due = lambda config=config: self._steps_due(config, self._loader.position, trainer.current_epoch + 1)  # noqa: E731
                config.scheduler = RunScheduler(config.scheduler, due)  # type: ignore[assignment]
            elif self.replica.workers > 1:
                raise ValueError(
                    f"{type(config.scheduler).__name__} depends on validation, which only worker 0 does: "
                    "take another scheduler"
                )

    def _steps_due(self, config: Any, steps: int, epochs: int) -> int:
        """How many steps a scheduler must have taken after ``steps`` steps and ``epochs`` epochs of the run."""
        return int((steps if config.interval == "step" else epochs) // config.frequency)

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer: Any = self.lightning_module.trainer  # type: ignore[union-attr]
        if not trainer.training or self.replica is None:
            return dataloader
        current, epoch = trainer.fit_loop.epoch_progress.current, self.replica.passes.run_epoch(trainer.max_epochs or 0)
        if current.processed < epoch:
            for name in ("ready", "started", "processed", "completed"):
                setattr(current, name, epoch)
        self._loader = _EpochLoader(self, trainer, dataloader)
        return self._loader

    # one step

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        output = super().training_step(*args, **kwargs)
        assert self.replica is not None
        if len(self.optimizers) > 1:
            self.replica.exchange()
        return output

    # shipped parameters

    def on_validation_start(self) -> None:
        if self.replica is not None:
            self._validation.enter_context(self.replica.shipped())

    def on_validation_end(self) -> None:
        self._validation.close()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        if self.replica is None:
            return super().lightning_module_state_dict()
        with self.replica.shipped():
            state = super().lightning_module_state_dict()
            return {k: v.clone() if isinstance(v, torch.Tensor) else v for k, v in state.items()}

    # end of the training

    def on_train_end(self) -> None:
        trainer: Any = self.lightning_module.trainer  # type: ignore[union-attr]
        if self.is_global_zero and trainer.should_stop and self.replica is not None:
            self.replica.stop()

    def on_exception(self, exception: BaseException) -> None:
        if self.replica is not None:
            self.replica.leave(done=False)

    def teardown(self) -> None:
        self._validation.close()
        if self.replica is not None:
            self.replica.leave()
        super().teardown()


class _EpochLoader:
    """Replaces the module's loader. Iterating over it yields this worker's minibatches of an epoch.

    It has no length. The Trainer therefore reads one minibatch ahead to know which one is the last.
    """

    def __init__(self, strategy: OffbeatStrategy, trainer: Any, loader: Any) -> None:
        self.strategy, self.trainer, self.loader = strategy, trainer, loader
        self.epoch = self.first = 0  # number of the epoch; steps of the run before it
        self.skip = self.yielded = 0  # steps that a checkpoint has done already; minibatches that were yielded
        self.minibatches: Iterator[Any] = iter(())
        self.last: Any = None  # the minibatch that was yielded last

    @property
    def position(self) -> int:
        """The current step of this worker, counted from 1 over all steps of the run."""
        assert self.strategy.replica is not None
        return self.strategy.replica.passes.position

    def state_dict(self) -> dict[str, int]:
        return {"epoch": self.epoch, "done": self.position - self.first}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.epoch, self.skip = state["epoch"], state["done"]

    def __iter__(self) -> Iterator[Any]:
        # a Trainer that begins with a later epoch iterates twice, and drops the minibatch of the first time: repeat it
        repeated = self.yielded == 1 and self.epoch == self.trainer.current_epoch
        if not repeated:
            self.yielded, self.minibatches = 0, self._load_epoch()
        yield from [self.last] if repeated else []
        for minibatch in self.minibatches:
            self.last, self.yielded = minibatch, self.yielded + 1
            yield minibatch

    def _load_epoch(self) -> Iterator[Any]:
        """The minibatches of the Trainer's current epoch that the run gives to this worker."""
        replica, trainer, epoch = self.strategy.replica, self.trainer, self.trainer.current_epoch
        assert replica is not None
        accumulate, length = trainer.accumulate_grad_batches, None
        with contextlib.suppress(TypeError):  # a stream has no length
            length = math.ceil(len(self.loader) / accumulate)
        skip, self.skip = self.skip if epoch == self.epoch else 0, 0
        if length is not None and skip >= length:
            # the checkpoint was saved after the last step of the epoch: continue with the next one
            epoch, skip = epoch + 1, 0
        self.epoch, self.first = epoch, self.position if length is None else epoch * length
        limit, max_steps = trainer.limit_train_batches, trainer.max_steps
        end = math.inf if max_steps < 0 else max_steps
        last = self.first + math.ceil(limit / accumulate) if isinstance(limit, int) else math.inf
        steps = iter(Shard[Any](replica, self.loader, epoch, accumulate, skip, ahead=True))
        step, scheduled = next(steps, None), False
        while step is not None and self.position < min(last, end):
            yield from step
            step = next(steps, None)  # also marks the previous step as begun
            for config in () if scheduled else self.strategy.lr_scheduler_configs:  # for a worker that has joined late
                if isinstance(config.scheduler, RunScheduler):
                    advance(config.scheduler, self.strategy._steps_due(config, self.position - 1, epoch))
            scheduled = True
        trainer.should_stop |= self.position >= end or replica.passes.stopped()
