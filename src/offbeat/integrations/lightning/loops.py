"""Lets the loops of a Lightning Trainer take the steps that the run assigns to this worker.

The Trainer keeps its loops and its loader. Mixins for the loops answer the questions that
depend on the other workers: which minibatch is next, whether it ends a step or an epoch, and when to validate and end.
"""

import contextlib
import math
import operator
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import Tensor

from ...patches import extend
from ...replica.data.passes import PassPlan
from ...replica.data.schedulers import advance
from ...replica.departure import Result
from ...replica.replica import Replica, manager_of
from ...replica.stepper import FOR_RIVALS
from ...runtime.protocol.accounts.minibatches import EPOCHS, PassKey
from ...runtime.protocol.accounts.notes import CALLBACKS
from ...shared_steps.script.evaluation import DividedLoader
from ...shared_steps.script.micro_batches import MicroBatches
from ..trainers import Steps, begin_after_epochs, report_lack, run_identity
from .callbacks import CallbackStates, Unfreezing
from .counting import CutLogs, EpochLogs, RunCount

if TYPE_CHECKING:
    from lightning.pytorch.loops.evaluation_loop import _EvaluationLoop as ValidationLoopBase
    from lightning.pytorch.loops.fit_loop import _FitLoop as FitLoopBase
    from lightning.pytorch.loops.optimization.automatic import _AutomaticOptimization as OptimizationBase
    from lightning.pytorch.loops.training_epoch_loop import _TrainingEpochLoop as EpochLoopBase
else:
    FitLoopBase = EpochLoopBase = OptimizationBase = ValidationLoopBase = object  # see `extend`

WATCHED_STEPS = 2
"""The run's first steps, in which the main worker looks whether a step's first micro-batch sets a learning rate."""
HELPERS_LR = (
    "its module sets the learning rate in some micro-batches, and in a shared step that is lost if a helper computes those. "
    "Set it in optimizer_step or on_train_epoch_start"
)
NONE_LEFT = (
    "its module sets the learning rate in a step's first micro-batch, so it computes that one as well as the last. With an "
    "accumulation of 2, that leaves none for helpers: set the learning rate in optimizer_step"
)


def attach(trainer: Any) -> None:
    """Extend the loops of ``trainer``. They work as always unless its strategy has a `LightningFit` that trains."""
    vars(extend(trainer.fit_loop, _FitLoop)).setdefault("_offbeat", _Setup())
    extend(trainer.fit_loop.epoch_loop, _EpochLoop)
    extend(trainer.fit_loop.epoch_loop.automatic_optimization, _Optimization)
    extend(trainer.fit_loop.epoch_loop.val_loop, _ValidationLoop)


class FitPlace(NamedTuple):
    """How far the run has come, in epochs and steps. Lightning's checkpoints store it."""

    epoch: int
    first: int  # steps before that epoch
    done: int  # steps of it

    def in_epoch(self, epoch: int, length: int) -> FitPlace:
        """The place at which a worker begins ``epoch``, if those in between have ``length`` steps."""
        if epoch <= self.epoch:
            return self
        return FitPlace(epoch, self.first + (self.done or length) + (epoch - self.epoch - 1) * length, 0)


class LightningFit:
    """The state of one worker during a call of ``Trainer.fit``, which the strategy and the loops share."""

    def __init__(self, trainer: Any, replica: Replica) -> None:
        self.trainer = trainer
        self.replica = replica
        self.manager = manager = manager_of(replica)
        self.place = FitPlace(0, 0, 0)
        self.is_over = False
        """Whether the run has taken its ``max_steps``, or was stopped."""
        self.states = CallbackStates(trainer, "" if manager.passes.alone else run_identity(manager.passes))
        self.count = RunCount(trainer, manager)
        manager.run_lrs.is_by_step = True
        self.logs: EpochLogs | None = None
        """The logs and metrics of the present epoch."""
        self.earlier_sums: dict[str, Any] = {}
        """The `EpochLogs.state` in the checkpoint from which it continues."""
        self.losses: list[Tensor] = []
        """With a scaler, those of the calls of ``backward`` since the last step."""
        self.has_set = deque([True], maxlen=2)
        """For this worker's last micro-batches, whether a hook has assigned a learning rate, even an equal one."""
        self.sets_lrs = False
        """Whether the module has set a learning rate in a micro-batch that does not end its step."""
        self._result: Result | None = None
        self._schedulers: list[tuple[Any, Callable[[bool], int]]] = []
        self._noted = ""  # the states of the callbacks, as the run has them
        self._ending = contextlib.ExitStack()
        self._optimizers = trainer.strategy.optimizers
        self._validation = trainer.limit_val_batches, trainer.num_sanity_val_steps
        if len(self._optimizers) == 1:
            trainer.strategy.optimizers = [replica]
            vars(replica)["optimizer"] = self._optimizers[
                0
            ]  # LearningRateMonitor looks there for the names that it logs
        self.validates = bool(trainer.enable_validation)
        if not replica.main:
            trainer.limit_val_batches, trainer.num_sanity_val_steps = min(1, trainer.limit_val_batches), 0
            for callback in trainer.early_stopping_callbacks:
                callback.strict = False  # a worker that comes too late for a step has no metrics

    @property
    def is_training(self) -> bool:
        return self._result is None

    @property
    def epoch_length(self) -> int:
        """The steps of an epoch; 0 if that is unknown."""
        minibatches = self.trainer.num_training_batches
        return math.ceil(minibatches / self.trainer.accumulate_grad_batches) if minibatches < math.inf else 0

    @property
    def epochs(self) -> float:
        """The epochs with steps.

        ``StochasticWeightAveraging`` adds one, in which each worker only collects statistics.
        """
        trainer = self.trainer
        added = any(getattr(callback, "_model_contains_batch_norm", False) for callback in trainer.callbacks)
        return math.inf if trainer.max_epochs < 0 else float(trainer.max_epochs - added)

    def follow(self, config: Any) -> None:
        """Let the scheduler of ``config`` count the steps or epochs of the run."""
        trainer, manager, scheduler = self.trainer, self.manager, config.scheduler
        is_automatic = trainer.lightning_module.automatic_optimization
        by_hand = self.manager.schedulers.steps_due(scheduler, f"{len(self._schedulers)} of the module")

        def due(is_after_step: bool = True) -> int:
            if is_automatic:
                count = manager.passes.cursor.position - 1 if config.interval == "step" else trainer.current_epoch
                return int((count + is_after_step) // config.frequency)
            # only the module's calls show whether it counts steps
            if (
                by_hand.unit
                or by_hand.per_step
                or (is_after_step and manager.passes.running and not trainer.is_last_batch)
            ):
                return by_hand() if is_after_step else 0
            return int(trainer.current_epoch + is_after_step)

        self.manager.schedulers.follow(scheduler, due)
        self._schedulers.append((config, due))

    def advance_schedulers(self) -> None:
        """Before a step, advance the schedulers by the steps and epochs that other workers have completed."""
        for config, due in self._schedulers:
            if any(config is other for other in self.trainer.lr_scheduler_configs):  # a callback may replace it
                advance(config.scheduler, due(False))

    def restore_callbacks(self) -> None:
        """Let a restarted worker 0 know its best checkpoints, and its patience."""
        if self.replica.main and not self.manager.passes.alone:
            for text in self.states.load(self.manager.passes.notes.read(CALLBACKS) or "", saves=True):
                self.manager.passes.host.warn_host(text, text)

    def note_callbacks(self) -> None:
        """Keep the states of worker 0's callbacks in the run, if they have changed."""
        if self.replica.main and self.is_training and not self.manager.passes.alone:
            noted, self._noted = self._noted, self.states.dump()
            if noted != self._noted:
                self.manager.passes.notes.write(CALLBACKS, self._noted)

    def finish(self) -> Result:
        """Wait for the other workers, and put the result of the run into the model, unless that is done."""
        if self._result is None:
            self._ending.enter_context(self.manager.process.looping())
            self._result = self._ending.enter_context(self.replica.finishing())
            self._result.follow_writes()  # callbacks put their averages into the model at the end
            self.trainer.strategy.optimizers = self._optimizers
        return self._result

    def close(self, done: bool) -> None:
        """Leave the run, unless the worker has, and let it end."""
        if not done:  # its model may hold anything, so the result stays
            self._ending.__exit__(RuntimeError, RuntimeError("the script has failed"), None)
        with self._ending:
            self.replica.leave(done)
        self.trainer.limit_val_batches, self.trainer.num_sanity_val_steps = self._validation


class _Unread:
    """Stands in for the training loader while the Trainer measures it, and would begin to read it."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        return iter(())


@dataclass
class _Setup:
    """The state of the `_FitLoop` before the training begins, when there is no `LightningFit` yet."""

    is_running: bool = False  # whether the Trainer sets up its training data
    loaded: dict[str, Any] | None = None  # the fields of the `FitPlace` in a checkpoint, and its epoch's origin


def is_setting_up(trainer: Any) -> bool:
    """Whether the ``trainer`` measures its training data."""
    return bool(trainer.fit_loop._offbeat.is_running)


def stand_in(trainer: Any, loader: Any) -> Any:
    """What the ``trainer`` is to set up in the place of ``loader``."""
    return _Unread(loader) if is_setting_up(trainer) else loader


class _FitLoop(FitLoopBase):
    """A mixin for Lightning's loop over the epochs.

    It begins where the run is, and skips epochs that others have completed.
    """

    trainer: Any
    epoch_progress: Any
    _combined_loader: Any
    _offbeat: _Setup

    def setup_data(self) -> None:
        self._offbeat.is_running = True
        try:
            super().setup_data()
        finally:
            self._offbeat.is_running = False
        if (combined := self._combined_loader) is not None:
            combined.flattened = [one.loader if isinstance(one, _Unread) else one for one in combined.flattened]

    def on_save_checkpoint(self) -> dict[str, Any]:
        fit = self.trainer.strategy.fit
        place = self._offbeat.loaded
        if fit is not None:
            origin = fit.manager.passes.origins.text(PassKey(EPOCHS, fit.place.epoch))
            place = fit.place._asdict() | ({"origin": origin} if origin else {})
        return {} if place is None else {"offbeat": place}  # not the loader's own state: a copy of it is read

    def on_load_checkpoint(self, state: dict[str, Any]) -> None:
        earlier: Any = next(iter(state.get("combined_loader", ())), {})  # where earlier releases have the place
        self._offbeat.loaded = state.get("offbeat", earlier if earlier.keys() == {"epoch", "done"} else None)

    def reset(self) -> None:
        """Begin where the checkpoint is, or where the run is if that is further."""
        super().reset()
        trainer, fit, loaded, self._offbeat.loaded = self.trainer, self.trainer.strategy.fit, self._offbeat.loaded, None
        if fit is None:
            return
        if len(self._combined_loader.flattened) > 1:
            raise ValueError(
                f"train_dataloader has {len(self._combined_loader.flattened)} loaders, whose minibatches would go to "
                "different workers: combine the data sets (torch.utils.data.StackDataset) in one loader"
            )
        if loaded is not None:
            fit.place = FitPlace(
                loaded["epoch"], loaded.get("first", loaded["epoch"] * fit.epoch_length), loaded["done"]
            )
            if fit.place.done:
                fit.manager.passes.origins.load(PassKey(EPOCHS, fit.place.epoch), loaded.get("origin", ""))
        else:
            batches = self.epoch_loop.batch_progress
            is_within = self.epoch_progress.current.started > self.epoch_progress.current.processed
            done = batches.current.ready // trainer.accumulate_grad_batches if is_within else 0
            fit.place = FitPlace(self.epoch_progress.current.processed, trainer.global_step - done, done)
        _continue_counters(self, fit)
        _agree_with_main(self, fit)
        fit.restore_callbacks()
        if not fit.manager.worker.terms.step:
            fit.states.step = max(fit.states.step or 0, fit.place.first + fit.place.done)
        elif fit.manager.worker.terms.step > self.epoch_loop._batches_that_stepped:
            fit.count.go_to(fit.manager.worker.terms.step)
        _follow_run(self, fit)

    @property
    def done(self) -> bool:
        fit = self.trainer.strategy.fit
        return bool(super().done or (fit is not None and fit.is_over))

    def on_advance_end(self) -> None:
        super().on_advance_end()
        if (fit := self.trainer.strategy.fit) is not None and fit.is_training:
            fit.note_callbacks()
            _follow_run(self, fit)

    def on_run_end(self) -> None:
        trainer, fit = self.trainer, self.trainer.strategy.fit
        if fit is None:
            super().on_run_end()
            return
        if fit.is_training and fit.replica.main and trainer.should_stop:
            fit.replica.stop()
        result = fit.finish()
        for text in fit.states.unbeaten():
            report_lack(fit.manager.passes, f"no later checkpoint is as good: {text}")
        super().on_run_end()
        states = result.share_note(CALLBACKS, fit.states.dump()) or ""
        if not fit.replica.main:
            fit.states.load(states, saves=False)


def _continue_counters(loop: Any, fit: LightningFit) -> None:
    """Let the run's checkpoints have what the loops count. That of the last one replaces that of ``ckpt_path``."""
    epochs, batches, manager = loop.epoch_loop, loop.epoch_loop.batch_progress, fit.manager
    automatic, manual = epochs.automatic_optimization.optim_progress, epochs.manual_optimization.optim_step_progress

    def counters() -> dict[str, Any]:
        return {
            "place": tuple(fit.place),
            "stepped": epochs._batches_that_stepped,
            "earlier batches": batches.total.completed - batches.current.completed,
            "automatic": automatic.state_dict(),
            "manual": manual.state_dict(),
            "sums": {} if fit.logs is None else fit.logs.state(),
        }

    if position := fit.place.first + fit.place.done:
        manager.checkpoints.loaded_step = position
    if (saved := manager.checkpoints.keep_counters("trainer", counters)) is None:
        epoch, first, _ = fit.place.in_epoch(loop.epoch_progress.current.processed, fit.epoch_length)
        if epoch and fit.replica.main and first == epoch * fit.epoch_length:
            begin_after_epochs(manager.passes, epoch, fit.epoch_length)
        return
    fit.place, epochs._batches_that_stepped = FitPlace(*saved["place"]), saved["stepped"]
    fit.earlier_sums = saved.get("sums", {})
    automatic.load_state_dict(saved["automatic"])
    manual.load_state_dict(saved["manual"])
    for name in "ready", "started", "processed", "completed":
        setattr(batches.total, name, saved["earlier batches"])
    _begin_epoch(loop, fit.place.epoch)


def _begin_epoch(loop: Any, epoch: int) -> None:
    current, unfreezing = loop.epoch_progress.current, Unfreezing(loop.trainer)
    for skipped in range(current.processed, epoch):
        current.processed = current.completed = skipped
        unfreezing.begin_epoch()
    current.ready = current.started = current.processed = current.completed = epoch
    loop.on_iteration_done()  # it no longer resumes within an epoch
    loop.epoch_loop.on_iteration_done()


def _agree_with_main(loop: Any, fit: LightningFit) -> None:
    """Train no longer than worker 0, and let it miss no validation within an epoch."""
    trainer = loop.trainer
    length = fit.manager.passes.length
    if (stop := length.stop(None if trainer.max_steps < 0 else trainer.max_steps)) is not None:
        loop.epoch_loop.max_steps = stop
    if trainer.max_epochs >= 0:
        loop.max_epochs = len(length.epochs(range(trainer.max_epochs)))
    if trainer.enable_validation and (trainer.val_check_batch or math.inf) < trainer.num_training_batches:
        fit.manager.passes.attendance.expect_interval(int(trainer.val_check_batch) // trainer.accumulate_grad_batches)
    for interval in fit.count.intervals:
        fit.manager.passes.attendance.expect_interval(interval)


def _follow_run(loop: Any, fit: LightningFit) -> None:
    """Skip the epochs that the other workers have completed, but not the last one, which validates and saves."""
    trainer, current, length = loop.trainer, loop.epoch_progress.current, fit.epoch_length
    last = fit.epochs - 1
    if length and trainer.max_steps >= 0:
        last = min(last, fit.place.epoch + (trainer.max_steps - fit.place.first - 1) // length)
    fit.is_over = fit.manager.passes.host.stopped()
    epoch = int(min(fit.manager.passes.host.run_epoch(max(trainer.max_epochs, 0)), last))
    if epoch > current.processed:
        fit.place = fit.place.in_epoch(current.processed, length)._replace(done=0).in_epoch(epoch, length)
        _begin_epoch(loop, epoch)


class _Epoch:
    """Yields this worker's minibatches of the current epoch to the Trainer's ``fetcher``, and sets its counters."""

    def __init__(self, fit: LightningFit, fetcher: Any) -> None:
        trainer = fit.trainer
        self.fit, self.fetcher, self.accumulate = fit, fetcher, trainer.accumulate_grad_batches
        self.length = trainer.num_training_batches
        fit.place = place = fit.place.in_epoch(trainer.current_epoch, fit.epoch_length)
        (loader,) = trainer.fit_loop._combined_loader.flattened
        stop, most = trainer.max_steps, self.length
        self.plan = PassPlan(
            place.first, place.first + place.done, None if stop < 0 else stop, None if most == math.inf else most
        )
        self.plan = self.plan._replace(set_epoch=lambda epoch: _set_epoch(loader, epoch))
        self.steps = Steps(fit.manager, loader, trainer.current_epoch, self.accumulate, self.plan)
        self.ends_step: bool | None = None
        """Whether the present minibatch is the last one of its step; None before the first one."""
        self.index = 0
        """The index of the present minibatch in its step."""
        self.is_ended = False
        self.reached = self.checked = place.done * self.accumulate
        """The run's minibatches of this epoch: up to the present one, and up to the last check for a validation."""
        self.step: MicroBatches[Any] | None = None  # the present one
        if len(trainer.optimizers) > 1:  # first, since local SGD alone is no cure for it
            fit.manager.sharing.rule_out("the module has several optimizers", FOR_RIVALS)
        if type(fetcher).__name__ == "_DataLoaderIterDataFetcher":
            fit.manager.sharing.rule_out("training_step reads its minibatches itself")
        if not trainer.lightning_module.automatic_optimization:
            fit.manager.sharing.rule_out("training_step takes the optimizer's steps itself")
        self.cut_logs = CutLogs(trainer.fit_loop.epoch_loop._results)
        self._logs = fit.logs = EpochLogs(trainer, fit.manager.passes, fit.manager.process, fit.earlier_sums)
        fit.earlier_sums = {}
        self._is_shared = False  # whether any step was
        self._taken_to = self.plan.start  # the position up to which this worker has taken all steps
        self._lrs: list[float] = []  # before a hook of a minibatch
        self._minibatches = self._read()

    def __iter__(self) -> Iterator[tuple[Any, int, int]]:
        return self._minibatches

    def _read(self) -> Iterator[tuple[Any, int, int]]:
        fit, steps = self.fit, self.steps
        fit.manager.sharing.settings.needs_notice = True
        fit.manager.sharing.settings.first = (
            "needed"  # modules prepare an epoch there, and show whether they set the lr
        )
        for step in steps:
            fit.manager.sharing.settings.first = (
                "needed" if fit.sets_lrs or fit.manager.passes.cursor.position < WATCHED_STEPS else "wanted"
            )
            fit.advance_schedulers()
            fit.place = FitPlace(steps.epoch, steps.first, max(steps.done, fit.place.done))
            self.step = step
            self._is_shared |= step.part.is_shared
            self._taken_to += fit.manager.passes.cursor.position == self._taken_to + 1
            is_counted = fit.manager.worker.terms.has_several
            if is_counted:
                fit.count.go_to(self._number(step.part.is_shared) - 1)
            while (index := step.part.next()) is not None:
                self.ends_step, self.index = not step.part.has_queued, index
                k = len(step) if self.ends_step else index + 1
                if is_counted:
                    self._count_to(index)
                self.fetcher.done = self.ends_step and not steps.has_more() and not steps.is_cut()
                reached = min((steps.done - 1) * self.accumulate + k, self.length)
                is_end = reached == self.length or (self.ends_step and steps.first + steps.done == self.plan.stop)
                if steps.exhausted or not is_end:  # else minibatches follow that another worker has left
                    self.reached = max(self.reached, reached)
                self._note_lrs()
                if not step.part.takes_step:
                    self._logs.begin_micro_batch()
                yield step.part.input_of(step.all[index]), self.fetcher.fetched, 0
                self._logs.end_micro_batch(step.part)

    def _number(self, is_shared: bool) -> int:
        """Return the present step's number in the run. Only the worker's last step gets the epoch's last number."""
        fit, steps = self.fit, self.steps
        last = min(steps.first + (fit.epoch_length or math.inf), self.plan.stop or math.inf)
        if is_shared or fit.manager.passes.cursor.position < last:
            return fit.manager.passes.cursor.position
        return int(last) - steps.has_more()

    def catch_up(self, step: int) -> None:
        """After an optimizer step, call the hooks for the others' steps before ``step``, and stand at that one."""
        fit, first = self.fit, self.steps.first
        loop, seen = fit.trainer.fit_loop.epoch_loop, fit.states.step
        if not fit.manager.worker.terms.has_several:
            return
        if fit.replica.main and seen is not None and seen + 1 < step:
            near = fit.count.near(range(max(seen, first) + 1, step))
            fit.count.report_missed(range(seen + 1, near[0] if near else step))
            own = self.reached, loop.batch_progress.is_last_batch
            loop.batch_progress.is_last_batch = False
            for number in near:
                if not fit.trainer.should_stop:
                    fit.count.jump_to(number - 1)
                    fit.states.step, self.reached = number, min((number - first) * self.accumulate, self.length)
                    fit.count.end_batch(self.reached - 1)
                    loop.on_advance_end(self.fetcher)
                    loop._batches_that_stepped = number - 1  # which that call has counted
            self.reached, loop.batch_progress.is_last_batch = max(own[0], self.reached), own[1]
        fit.count.jump_to(step - 1)
        fit.states.step = step

    @contextlib.contextmanager
    def training_step(self) -> Iterator[None]:
        """The context of that hook."""
        self._note_lrs()
        self.cut_logs.present = None if self.step is None else (self.step, self.index)
        with self._logs.training_step():
            yield
        self.check_lrs()

    @contextlib.contextmanager
    def as_alone(self) -> Iterator[None]:
        """While a micro-batch of a shared step is computed, the Trainer's flags are those of its place in the step."""
        progress = self.fit.trainer.fit_loop.epoch_loop.batch_progress
        own = self.ends_step, progress.is_last_batch
        if self.step is not None and self.step.part.is_shared:
            self.ends_step = self.index == len(self.step) - 1
            progress.is_last_batch = self.ends_step and not self.steps.has_more() and not self.steps.is_cut()
        try:
            yield
        finally:
            self.ends_step, progress.is_last_batch = own

    def _note_lrs(self) -> None:
        self._lrs = self.fit.manager.lrs()
        self.fit.has_set.append(False)

    def check_lrs(self) -> None:
        """See whether a hook of a minibatch has set a learning rate.

        That has no effect at a helper, which takes no step.
        """
        lrs, has_set = self.fit.manager.lrs(), self.fit.has_set
        has_set[-1] |= any(map(operator.is_not, lrs, self._lrs))
        if self._lrs != lrs:
            self.fit.sets_lrs |= not self.ends_step
            if self.step is not None and not self.step.part.takes_step:
                # else the main worker's micro-batches set it too
                if not (self.step.part.is_audit or has_set[0] or len(self.step) == 1):
                    self.fit.manager.passes.host.refuse_partial("rate", HELPERS_LR)
            elif self.fit.sets_lrs and self.accumulate == 2 and self._is_shared and self.fit.replica.main:
                self.fit.manager.passes.host.warn_host("first rate", NONE_LEFT)

    def _count_to(self, index: int, is_begun: bool = False) -> None:
        """Bring the Trainer's counts to the micro-batch ``index`` of a step, as if it had computed all before."""
        loop = self.fit.trainer.fit_loop.epoch_loop
        progress = loop.batch_progress
        others = (self.steps.done - 1) * self.accumulate + index + is_begun - progress.current.ready
        for counts in progress.current, progress.total:
            for name in "ready", "started", "processed", "completed":
                setattr(counts, name, getattr(counts, name) + others)

    def complete_step(self, compute: Callable[[Any, int], object]) -> None:
        """After a micro-batch that ends a shared step, send or receive its gradients. The optimizer's step has begun,
        so what comes back from a helper cannot go through the loop. ``compute`` gets it, with its ``batch_idx``."""
        if (step := self.step) is None or not (step.part.is_shared and self.ends_step):
            return
        self._logs.end_micro_batch(step.part)
        while (index := step.part.next()) is not None:
            self.index = index
            self._count_to(index, is_begun=True)
            with self.as_alone():
                compute(step.part.input_of(step.all[index]), (self.steps.done - 1) * self.accumulate + index)
        self.cut_logs.end_step(step)
        self._logs.end_step(step.part)
        self._count_to(len(step) - 1, is_begun=True)

    def end(self) -> int | None:
        """Count the last steps of the others, after those of this worker. At the end of the run, wait for them. Returns
        the epoch's last step, unless the run was stopped."""
        fit, steps, self.is_ended = self.fit, self.steps, True
        is_stopped = fit.manager.passes.host.stopped()
        if not is_stopped:
            fit.place = FitPlace(steps.epoch, steps.first, steps.end - steps.first)
        if fit.place.done > steps.done:
            self.reached = max(self.reached, min(fit.place.done * self.accumulate, self.length))
        fit.is_over = is_stopped or steps.end in (steps.first, self.plan.stop)
        is_last = fit.is_over or steps.epoch + 1 >= fit.epochs
        summable = {} if is_stopped else self._logs.summable(self._is_shared)
        fit.logs = None
        if fit.validates:
            fit.manager.sharing.help_evaluate()
        if summable or not is_last:
            next(steps, None)  # the pass ends, and the model gets the global model
            self._logs.add_up(summable, has_all_steps=self._taken_to == steps.end)
        if is_last:
            steps.close()
            if not (fit.validates and fit.manager.leads):  # else the helpers stay for the last validation
                fit.finish()
        return None if is_stopped else steps.end


class _EpochLoop(EpochLoopBase):
    """A mixin for Lightning's loop over the minibatches of an epoch.

    It asks an `_Epoch` when to step and to validate.
    """

    __added__ = ("_offbeat",)
    trainer: Any
    _offbeat: _Epoch | None = None

    def run(self, data_fetcher: Any) -> None:
        fit = self.trainer.strategy.fit
        if fit is None or not fit.is_training:
            is_first = self.trainer.current_epoch == 0 or self.trainer.fit_loop.restarting
            super().run(iter(data_fetcher) if is_first else data_fetcher)  # else it would keep reading an `_Unread`
            return
        fetcher = type(data_fetcher)()
        fetcher.prefetch_batches = 0  # `_Epoch` knows the last minibatch without loading another one
        self._offbeat = epoch = _Epoch(fit, fetcher)
        try:
            fetcher.setup(epoch)
            super().run(iter(fetcher))
            if epoch.steps.exhausted and not epoch.is_ended:  # the others have taken the last steps
                epoch.ends_step, self.batch_progress.is_last_batch = True, not epoch.steps.is_cut()
                if (last := epoch.end()) is not None and last > self._batches_that_stepped:
                    fit.count.go_to(last - 1)
                    fit.count.add_steps(1)  # as the optimizer's step would
                    epoch.catch_up(last)
                    if fit.replica.main:
                        fit.count.end_batch(epoch.reached - 1)
                self.on_advance_end(fetcher)
        finally:
            self._offbeat = None
            epoch.cut_logs.close()
            epoch.steps.close()

    def advance(self, data_fetcher: Any) -> None:
        """A helper that runs out of memory, or fails on a part, gives its job back, and goes on with the next one."""
        try:
            super().advance(data_fetcher)
        except StopIteration:
            raise
        except Exception as error:
            epoch = self._offbeat
            if epoch is None or epoch.step is None or not epoch.step.part.give_up(error):
                raise
            self.trainer._logger_connector.on_batch_end()

    def _accumulated_batches_reached(self) -> bool:
        epoch = self._offbeat
        return bool(
            super()._accumulated_batches_reached() if epoch is None or epoch.ends_step is None else epoch.ends_step
        )

    def _num_ready_batches_reached(self) -> bool:
        is_dealt = self._offbeat is not None and self._offbeat.ends_step is not None
        return bool(self.batch_progress.is_last_batch if is_dealt else super()._num_ready_batches_reached())

    def update_lr_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
        """The Trainer calls this first after a step, before callbacks that may save."""
        if self.trainer.is_global_zero or not update_plateau_schedulers:  # others have validated on one minibatch
            super().update_lr_schedulers(interval, update_plateau_schedulers)
        epoch = self._offbeat
        if epoch is not None and epoch.ends_step and (interval, update_plateau_schedulers) == ("step", False):
            last = epoch.end() if epoch.steps.exhausted and not epoch.is_ended else None
            epoch.catch_up(last or self._batches_that_stepped + 1)

    def _should_check_val_fx(self, data_fetcher: Any) -> bool:
        """Whether the run has passed a multiple of ``val_check_interval`` since the last check."""
        trainer, epoch, interval = self.trainer, self._offbeat, self.trainer.val_check_batch
        if epoch is None or epoch.ends_step is None or interval in (None, math.inf) or trainer.should_stop:
            return bool(super()._should_check_val_fx(data_fetcher))
        before = 0
        if trainer.check_val_every_n_epoch is None:  # the interval runs across epochs
            steps = epoch.steps
            before = steps.epoch * epoch.length if epoch.length < math.inf else steps.first * epoch.accumulate
        is_due = (before + epoch.reached) // interval > (before + epoch.checked) // interval
        return bool(is_due and super()._should_check_val_epoch())

    def on_advance_end(self, data_fetcher: Any) -> None:
        if (epoch := self._offbeat) is None:
            super().on_advance_end(data_fetcher)
            return
        fit = epoch.fit
        if epoch.step is not None:
            epoch.step.part.end_micro_batch()
        validates = fit.replica.main and self._should_check_val_fx(data_fetcher)
        with fit.replica.shipped() if validates else contextlib.nullcontext():
            super().on_advance_end(data_fetcher)
        epoch.checked = max(epoch.checked, epoch.reached)
        step = self.trainer.global_step
        saved = [getattr(callback, "_last_global_step_saved", -1) for callback in self.trainer.checkpoint_callbacks]
        if validates or any(not step % interval for interval in fit.count.intervals) or step in saved:
            fit.note_callbacks()


class _Optimization(OptimizationBase):
    """A mixin for the part of the loop that calls ``training_step`` and ``backward``.

    It completes the gradient of a shared step there, before the Trainer clips it.
    """

    trainer: Any

    def _make_closure(self, kwargs: OrderedDict[str, Any], optimizer: Any, batch_idx: int) -> Any:
        trainer, make_closure = self.trainer, super()._make_closure
        loop, closure = trainer.fit_loop.epoch_loop, make_closure(kwargs, optimizer, batch_idx)
        if (epoch := loop._offbeat) is None:
            return closure

        def compute(batch: Any, index: int) -> None:
            batch = trainer.precision_plugin.convert_input(batch)
            batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
            batch = trainer.strategy.batch_to_device(batch, dataloader_idx=0)
            make_closure(loop._build_kwargs(OrderedDict(), batch, index), optimizer, index)()

        return _Followed(closure, epoch.as_alone, lambda: epoch.complete_step(compute))

    def _make_zero_grad_fn(self, batch_idx: int, optimizer: Any) -> Any:
        """In a shared step, a worker clears its gradients with its own first micro-batch, whatever its index."""
        epoch = self.trainer.fit_loop.epoch_loop._offbeat
        if epoch is None or epoch.step is None or not epoch.step.part.is_shared:
            return super()._make_zero_grad_fn(batch_idx, optimizer)
        first = batch_idx - batch_idx % epoch.accumulate
        return super()._make_zero_grad_fn(first, optimizer) if epoch.step.part.taken == 1 else None


class _ValidationLoop(ValidationLoopBase):
    """A mixin that lets helpers take part in a validation.

    The loaders are replaced only while their iterator is made.
    """

    trainer: Any
    _combined_loader: Any

    def reset(self) -> None:
        fit, combined = self.trainer.strategy.fit, self._combined_loader
        loaders = combined.flattened
        if fit is not None and fit.manager.leads and combined._mode == "sequential":
            combined.flattened = [
                loader
                if count == math.inf
                else DividedLoader(loader, int(count), fit.manager.sharing.divide_evaluation)
                for loader, count in zip(loaders, self.max_batches, strict=True)
            ]
        try:
            super().reset()
        finally:
            combined.flattened = loaders


class _Followed:
    """Wraps a ``closure`` of Lightning, so that it runs inside of a ``context``, and ``then`` is called after it."""

    def __init__(self, closure: Any, context: Callable[[], Any], then: Callable[[], None]) -> None:
        self._closure = closure
        self._context = context
        self._then = then

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        with self._context():
            loss = self._closure(*args, **kwargs)
        self._then()
        return loss

    def __getattr__(self, name: str) -> Any:
        return getattr(self._closure, name)


def _set_epoch(loader: Any, epoch: int) -> None:
    """Pass the epoch to the samplers of a loader, as the Trainer does."""
    for owner in loader, getattr(loader, "batch_sampler", None):
        if callable(set_epoch := getattr(getattr(owner, "sampler", None), "set_epoch", None)):
            set_epoch(epoch)
