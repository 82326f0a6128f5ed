"""Makes the ``Trainer`` of Lightning a worker.

    trainer = L.Trainer(strategy=OffbeatStrategy(ob.methods.DiLoCo(period=50)), max_epochs=10)
    trainer.fit(model, loader, validation)

Use `OffbeatStrategy` in place of ``"ddp"``. Each process then trains at its own pace. The strategy works with whichever
package the script imports, before this one or after it: ``lightning`` or ``pytorch_lightning``.
"""

import contextlib
import os
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from ...core.method import Method
from ...patches import extend
from ...replica.data.schedulers import can_advance
from ...replica.joining import choose_method
from ...replica.manager import ReplicaManager
from ...replica.process import ONE, main_process_first, process_of, rank_of
from ...replica.replica import Replica, manager_of
from ...runtime.rendezvous import Rendezvous
from ..trainers import (
    clip_mean_by_norm,
    clip_mean_by_value,
    exchange_own_steps,
    join_as_trainer,
    report_evaluation,
    report_skipped_step,
    steps_on_mean,
)
from .callbacks import KEY, CallbackStates, Unfreezing, best_checkpoints, last_evaluation
from .counting import LOG_SUMS, STATE_CURE, USE_SUMS, syncs_at_end
from .loops import LightningFit, attach, is_setting_up, stand_in

UNITED, SEPARATE = "lightning.pytorch", "pytorch_lightning"
"""Both packages have the same classes, but each accepts only its own."""


def _parts_of(package: str) -> tuple[Any, Any, Any]:
    return (
        import_module(f"{package}.plugins.environments").LightningEnvironment,
        import_module(f"{package}.strategies").SingleDeviceStrategy,
        import_module(f"{package}.utilities.rank_zero").rank_zero_only,
    )


def _has_modules(package: str) -> bool:
    """Whether a program has derived a class from the ``LightningModule`` of a ``package``."""
    derived = sys.modules[package].LightningModule.__subclasses__()
    return any(not kind.__module__.startswith(f"{package}.") for kind in derived)


def _follow_imports() -> None:
    """Change to ``pytorch_lightning`` if the script has imported that after this module, and uses only that."""
    is_united = SingleDeviceStrategy.__module__.startswith(UNITED)
    if is_united and SEPARATE in sys.modules and not _has_modules(UNITED) and (is_first or _has_modules(SEPARATE)):
        globals().update(
            zip(("LightningEnvironment", "SingleDeviceStrategy", "rank_zero_only"), _parts_of(SEPARATE), strict=True)
        )
        OffbeatStrategy.__bases__ = (SingleDeviceStrategy,)


if TYPE_CHECKING:
    from lightning.fabric.plugins.environments.lightning import LightningEnvironment
    from lightning.pytorch.strategies import SingleDeviceStrategy
    from lightning.pytorch.trainer.connectors.data_connector import _DataConnector as ConnectorBase

    rank_zero_only: Any
    is_first: bool
else:
    ConnectorBase = object  # see `extend`
    separate = SEPARATE in sys.modules and UNITED not in sys.modules
    is_first = not separate and UNITED not in sys.modules  # the script has yet to import its package
    package = SEPARATE if separate or (is_first and find_spec("lightning") is None) else UNITED
    LightningEnvironment, SingleDeviceStrategy, rank_zero_only = _parts_of(package)

SEARCHES = {"LearningRateFinder": "lr_find", "BatchSizeFinder": "scale_batch_size"}
"""Callbacks that train before the training, and the methods of the ``Tuner`` that add them."""
DECIDERS = {"Timer", "SaveConfigCallback", "LearningRateFinder"}
"""Lightning's callbacks that broadcast a boolean."""
OWN_BARRIERS = "pre_setup", "post_setup", "_dataloader()", "run-stage", ".resume_end", "_from_registry"
"""The ends of the names of the Trainer's own barriers. A worker needs none of them."""


class OffbeatStrategy(SingleDeviceStrategy):
    """Makes this process one worker of a run, on one device. The arguments are those of `Replica`.

    - *Optimizer.* If the method updates the model on the workers (the automatic mode, DiLoCo, LocalSGD, ...), the
      module's optimizer takes the steps. Otherwise (DANA, ASGD, ...) the method takes them with that optimizer's
      settings, or with only its learning rate if the other settings do not apply. A module that steps several
      optimizers manually, like a GAN, needs a method of the first kind. Its worker calls `Replica.exchange` after each
      ``training_step``.
    - *Steps.* Epochs, ``max_steps``, ``limit_train_batches``, ``val_check_interval`` and schedulers count the steps of
      all workers together. So do ``global_step``, ``batch_idx`` and the intervals for logging and saving.
    - *Worker 0* validates, logs and saves, using the run's current model. If it stops early, the run ends for all
      workers. ``trainer.is_global_zero`` is True only on this worker. The others validate on one minibatch, so that
      callbacks find their metrics.
    - *End.* ``fit`` returns when all workers have finished. Each then has the final model, and knows the best
      checkpoint.

    ``device`` defaults to one of the devices that the Trainer's ``accelerator`` and ``devices`` select.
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
        watchdog: bool = True,
        adapt: bool | None = None,
        **kwargs: Any,
    ) -> None:
        _follow_imports()
        super().__init__("cpu" if device is None else device, **kwargs)
        self.parallel_devices = None if device is None else [self._root_device]  # else the Trainer sets them
        if int(os.environ.get("SLURM_NTASKS", 1)) > 1 and "SLURM_NTASKS_PER_NODE" not in os.environ:
            self.cluster_environment = LightningEnvironment()  # that for SLURM would refuse the job
        self._rendezvous = rendezvous = rendezvous or Rendezvous.read()
        self._replica_options: dict[str, Any] = {
            "method": method,
            "default": default,
            "rendezvous": rendezvous,
            "buffers": buffers,
            "watchdog": watchdog,
            "adapt": adapt,
        }
        self._process = process_of(rendezvous)
        self._is_searching = False
        self._states: CallbackStates | None = None  # of the last call of ``fit``
        self.fit: LightningFit | None = None
        """This worker's part in the present call of ``fit``."""
        self.replica: Replica | None = None
        """None until ``fit`` is called."""
        self._worker = rendezvous.worker or 0
        self.global_rank, self.world_size = rank_of(self._worker), ONE
        is_unknown = rendezvous.worker is None and bool(rendezvous.servers)
        rank_zero_only.rank = 1 if is_unknown else self._worker  # loggers open when the run has given the number

    @property
    def root_device(self) -> torch.device:
        """The current accelerator if it is one of the Trainer's devices, or else the first of these."""
        devices = self.parallel_devices or [self._root_device]
        if len(devices) > 1 and devices[0].type != "cpu":
            current = torch.device(devices[0].type, torch.accelerator.current_device_index())
            return current if current in devices else devices[0]
        return devices[0]

    @property
    def is_global_zero(self) -> bool:
        return not self._worker

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return decision and self.is_global_zero  # worker 0 decides whether to save or to stop

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    # other processes

    @property
    def is_distributed(self) -> bool:
        """Otherwise the Trainer would drop the ``sync_dist`` of each log."""
        return self.replica is not None and self.replica.worker.terms.has_several

    def barrier(self, name: str | None = None) -> None:
        if name == "run-stage" and self._is_searching:  # the search is over, and the training begins
            self._is_searching = False
            self._join(self._trainer)
        if name is not None and name.endswith(OWN_BARRIERS):
            return
        is_saving = name == "Trainer.save_checkpoint" and self.fit is not None  # which only worker 0 may come to
        if not is_saving:
            self._process.wait("strategy.barrier")

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        trainer = getattr(self.lightning_module, "_trainer", None)
        return obj if _is_of_trainer(obj, trainer) else self._process.broadcast("strategy.broadcast", obj)

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        if not sync_grads:  # else it is a part of the loss, and right as it is
            self._note_gather("all_gather")
        return tensor

    def reduce(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        is_log = kwargs.keys() == {"reduce_op", "group"}  # see `EpochLogs`
        if not is_log:
            self._note_gather("strategy.reduce")
        elif self.fit is not None and syncs_at_end(self._trainer):
            self._note_gather("sync_dist=True in on_train_epoch_end")
        return tensor

    def _note_gather(self, call: str) -> None:
        if self.fit is not None and self._trainer.training and not is_setting_up(self._trainer):
            self._process.note_own_minibatches(call, LOG_SUMS)

    # the beginning

    def setup_environment(self) -> None:
        super().setup_environment()
        attach(self._trainer)
        extend(self._trainer._data_connector, _DataConnector)
        kinds = [kind.__name__ for callback in self._trainer.callbacks for kind in type(callback).__mro__]
        search = next((kind for kind in kinds if kind in SEARCHES), None)
        self._is_searching = search is not None and self._trainer.state.fn == "fit"
        if search is not None and self._is_searching and self._rendezvous.has_run:
            raise ValueError(
                f"Tuner.{SEARCHES[search]} or {search} would find a different value on each worker: run the search in "
                "a script that is started alone, and write its result into this one"
            )

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        if not self._is_searching:
            self._join(trainer)

    def _join(self, trainer: Any) -> None:
        assert self.lightning_module is not None
        options, unfreezing = self._replica_options, Unfreezing(trainer)
        wish = choose_method(options["method"], options["default"], True, self._rendezvous, 1)
        fixed = None if wish.may_be_clocked else wish.method or wish.default
        later, obstacle = (unfreezing.parameters(), "") if fixed is None else ([], unfreezing.obstacle(fixed))
        self.replica = replica = join_as_trainer(self.lightning_module, self.optimizers, options, later)
        manager = manager_of(replica)
        if obstacle:
            manager.passes.host.warn_once("unfreezing", obstacle)
        if steps_on_mean(manager):
            vars(extend(self.precision_plugin, _ClippingMean))["_offbeat"] = manager
        self._worker = rank_zero_only.rank = replica.id
        self.global_rank = rank_of(replica.id)
        self.fit = fit = LightningFit(trainer, replica)
        self._states = fit.states
        manager.metrics.cure = USE_SUMS
        manager.sharing.state.cure = STATE_CURE
        replica.share_steps(getattr(self.precision_plugin, "scaler", None))
        for callback in trainer.callbacks:
            noted = *trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks  # see `CallbackStates`
            if callback not in noted:
                manager.checkpoints.keep_object(callback.state_key, callback)
            if not type(callback).__module__.startswith(("lightning.", "pytorch_lightning.")):
                manager.sharing.state.add(type(callback).__name__, callback)
        for config in self.lr_scheduler_configs:
            if config.reduce_on_plateau:  # worker 0 steps it, and its new learning rate becomes that of all workers
                replica.register_for_checkpointing(config.scheduler)
            elif can_advance(config.scheduler):
                fit.follow(config)
            elif manager.worker.terms.has_several and config.interval == "step":
                raise ValueError(
                    f"{type(config.scheduler).__name__} has no last_epoch by which it could follow the run: use another "
                    "scheduler"
                )

    # the training

    def process_dataloader(self, dataloader: Any) -> Any:
        return stand_in(self._trainer, dataloader)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if (epoch := self._trainer.fit_loop.epoch_loop._offbeat) is not None:
            epoch.check_lrs()

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        epoch = self._trainer.fit_loop.epoch_loop._offbeat
        with contextlib.nullcontext() if epoch is None else epoch.training_step():
            output = super().training_step(*args, **kwargs)
        if epoch is not None:
            epoch.fit.count.note_batch(output, args[0] if args else None)
        if (fit := self.fit) is not None and fit.is_training and len(self.optimizers) > 1:
            losses, fit.losses = fit.losses, []
            exchange_own_steps(fit.replica, losses)
        return output

    def backward(self, closure_loss: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        if self.fit is not None and self.fit.is_training and getattr(self.precision_plugin, "scaler", None):
            self.fit.losses.append(closure_loss.detach().float().sum())
        return super().backward(closure_loss, *args, **kwargs)

    def optimizer_step(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if (fit := self.fit) is None or optimizer is not fit.replica:
            return super().optimizer_step(optimizer, *args, **kwargs)
        steps = list[None]()
        with fit.replica.register_step_pre_hook(lambda *_: steps.append(None)):
            output = super().optimizer_step(optimizer, *args, **kwargs)
        losses, fit.losses = fit.losses, []
        if losses and not steps:
            report_skipped_step(fit.replica, torch.stack(losses).sum())
        return output

    def on_validation_end(self) -> None:
        if self.replica is not None and not self._trainer.sanity_checking:
            report_evaluation(self.replica.worker, *last_evaluation(self._trainer))

    def on_train_end(self) -> None:
        if self.replica is not None:
            for best in reversed(best_checkpoints(self._trainer)):  # the first one counts, as for ckpt_path="best"
                self.replica.worker.observer.note_kept_model(*best)

    def on_test_end(self) -> None:
        self.on_validation_end()

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, *args: Any, **kwargs: Any) -> None:
        identity = "" if self._states is None else self._states.identity
        checkpoint = checkpoint | {KEY: identity} if identity else checkpoint
        super().save_checkpoint(checkpoint, filepath, *args, **kwargs)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        fit = self.fit
        if fit is None or not (fit.is_training and self.is_global_zero) or fit.manager.sync.holds_global_model:
            return super().lightning_module_state_dict()
        with fit.replica.shipped():
            state = super().lightning_module_state_dict()
            return {k: v.clone() if isinstance(v, torch.Tensor) else v for k, v in state.items()}

    # the end

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """After ``fit``, worker 0's checkpoints may be on another machine. This worker then keeps the final model."""
        trainer, path = self._trainer, str(checkpoint_path)
        names = "best_model_path", "last_model_path"
        is_named = any(getattr(one, name, None) == path for one in trainer.checkpoint_callbacks for name in names)
        is_missing = is_named and "://" not in path and self._states is not None and not self._states.has(path)
        if not is_missing or self.replica is None or self.is_global_zero or trainer.state.fn == "fit":
            return super().load_checkpoint(checkpoint_path, *args, **kwargs)
        self.replica.passes.host.warn_once(
            path,
            f"{path} is only on worker 0's machine, so worker {self._worker} uses the run's final model instead: the "
            "figures of that checkpoint are in worker 0's output",
        )
        checkpoint: dict[str, Any] = trainer._checkpoint_connector.dump_checkpoint(weights_only=True)
        return checkpoint

    def on_exception(self, exception: BaseException) -> None:
        if self.fit is not None:
            self.fit.manager.checkpoints.note_failure()
        self._leave(done=False)

    def teardown(self) -> None:
        self._leave(done=True)
        super().teardown()

    def _leave(self, done: bool) -> None:
        fit, self.fit = self.fit, None
        if fit is not None:
            fit.close(done)


class _ClippingMean:
    """A mixin for the precision plugin that clips the mean of all workers' gradients: see `steps_on_mean`."""

    __added__ = ("_offbeat",)
    _offbeat: ReplicaManager

    def clip_grad_by_norm(self, optimizer: Any, clip_val: float) -> None:
        clip_mean_by_norm(self._offbeat, (p for group in optimizer.param_groups for p in group["params"]), clip_val)

    def clip_grad_by_value(self, optimizer: Any, clip_val: float) -> None:
        clip_mean_by_value(self._offbeat, (p for group in optimizer.param_groups for p in group["params"]), clip_val)


class _DataConnector(ConnectorBase):
    """A mixin for the part of a Trainer that prepares the data.

    It adds no distributed sampler: the run divides the data.
    """

    def _requires_distributed_sampler(self, dataloader: Any) -> bool:
        return False

    def prepare_data(self) -> None:
        """One worker of each machine prepares, while the others there wait. Machines share no disk."""
        with main_process_first() as is_first:
            if is_first:
                super().prepare_data()


def _is_of_trainer(value: Any, trainer: Any) -> bool:
    """Whether the ``trainer`` itself broadcasts such a ``value``. Its folders and decisions are each worker's own."""
    if trainer is None:  # before ``fit``, it only passes its ``log_dir``
        return isinstance(value, str | os.PathLike)
    savers = trainer.checkpoint_callbacks
    if isinstance(value, bool):
        kinds = {kind.__name__ for callback in trainer.callbacks for kind in type(callback).__mro__}
        saves_by_time = any(getattr(saver, "_train_time_interval", None) for saver in savers)
        return saves_by_time or bool(kinds & DECIDERS)
    if not isinstance(value, str | os.PathLike):
        return False
    folders = [trainer.default_root_dir]
    folders += [getattr(saver, "dirpath", None) for saver in savers]
    folders += [folder for logger in trainer.loggers for folder in (logger.save_dir, logger.log_dir)]
    return value in folders or Path(value).name == "checkpoints"
