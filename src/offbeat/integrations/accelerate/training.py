"""The training of a launched `Accelerator`: its loops over the data are passes of the run, and its steps a replica's.

The worker joins at its first loop over the training data. By then the script has prepared everything, and has loaded its
checkpoint. After each step the worker asks whether another one follows. If none does, its step count moves on to the end
of the pass, so that each script sees the run's last step, and leaves its loop as it does alone.
"""

import contextlib
import copy
import json
import math
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from numbers import Real
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler

from ..._base.log import WORKER
from ...replica.data.passes import PassPlan
from ...replica.exit import failed
from ...replica.manager import ReplicaManager
from ...replica.process import process_of
from ...replica.replica import Replica
from ...replica.stepper import FOR_RIVALS
from ...runtime.protocol.accounts.epoch_sums import MAX_NUMBERS
from ...runtime.protocol.accounts.note_table import PLACE, RHYTHM
from ...runtime.protocol.accounts.note_values import Rhythm
from ..trainers import DATA_STATE, LibraryWorker, Steps, manager_of, run_identity
from .count import FOR_LOSS, StepCount
from .sharing import OWN_LOSS, STATE_CURE, StepFeed

HABIT = 3
"""After this many steps in a row, what a script does is taken for its habit."""
MAX_NAMED = 5
"""How many missed checkpoints a worker names."""
MAX_FILLERS = 100_000
"""How many loops a script may begin after the end of the training."""
IN_PASS = (
    'call accelerator.record(correct=number) in the loop, and accelerator.reduce("correct") after it, at every worker. '
    "For the loss of a step, log accelerator.step_loss"
)
OWN_COUNT = (
    "its script does not read accelerator.global_step. A counter of its own sees only this worker's steps, so its "
    "checkpoints, logs and limits would be wrong: replace `global_step += 1` by `global_step = accelerator.global_step`, "
    "and `if global_step % n == 0:` by `for global_step in accelerator.every(n):`"
)
OWN_INTERVAL = (
    "its script saves within an epoch without accelerator.every. A worker takes only some of the steps, so it misses most "
    "multiples of n: replace `if global_step % n == 0:` by `for global_step in accelerator.every(n):`"
)
NO_END = (
    "its script does not say where the training ends, so under {} a model that it saves before accelerator.end_training() "
    "would lack the last steps of other workers. Set accelerator.max_steps before the loop"
)
NOT_SHARED = (
    "optimizer.step() was called outside of a loop over the training data, so each worker would train on all of them. "
    "Loop over the DataLoader that accelerator.prepare has returned, or over accelerator.skip_first_batches of it. "
    "Prepare it before the other loaders, unless it shuffles and the model is in train mode when the loop begins"
)
NO_STEP = (
    "a loop over the training data has computed no gradient, and has seen only this worker's minibatches. To evaluate "
    "on all of them, put the whole loop inside of `with torch.no_grad():`. Prepare the loader for training first"
)
ACCUMULATES = (
    "the script takes a step for {0} minibatches, and the Accelerator has gradient_accumulation_steps={1}, so the run "
    "cannot count its steps. Create it as Accelerator(gradient_accumulation_steps={0}), and put the work on each "
    "minibatch inside of `with accelerator.accumulate(model):`. There, call backward with the undivided loss, always "
    "step the optimizer, and replace the script's own condition by `if accelerator.sync_gradients:`"
)
USE_EPOCHS = "replace `for epoch in range(...):` by `for epoch in accelerator.epochs(...):`"
WILL_REPEAT = (
    "its script does something at the end of each epoch. After a restart or a resume, it would do that again for each "
    f"finished epoch, with a later model: {USE_EPOCHS}"
)
REPEATS = (
    "the run is at epoch {}, so its script first goes through the finished epochs again, with a later model. Meanwhile "
    "is_main_process is false, and the accelerator neither saves nor logs. Whatever else the script does at the end of an "
    f"epoch is repeated: {USE_EPOCHS}"
)
ENDS_BEHIND = (
    "the script has ended its training in epoch {}, which the run had finished, as early stopping does when it sees the "
    f"same model again and again. The run is not stopped: {USE_EPOCHS}, and resume the run"
)
OWN_SHARE = (
    "its script {} after an epoch, and what it has collected covers only this worker's minibatches. Right after the loop, "
    'at every worker, get the sum of the losses as accelerator.reduce("loss"), and any other sum by the name that '
    "accelerator.record has got"
)
BESIDE = (
    "its steps also use a second loader that does not shuffle. Each worker reads that one from its beginning, so its "
    "minibatches do not match those of the first: combine the data sets (torch.utils.data.StackDataset)"
)


class SharedLoader:
    """Stands for a ``prepared`` loader. A loop that trains gets this worker's minibatches, and any other one all."""

    def __init__(self, training: AccelerateTraining, prepared: Any, skip: int = 0, rest: Any = None) -> None:
        """The first ``skip`` minibatches are left out, and ``rest`` is accelerate's loader of the others."""
        self.training, self.prepared, self.skip = training, prepared, skip
        self.rest = prepared if rest is None else rest

    def skipping(self, minibatches: int, rest: Any) -> SharedLoader:
        return SharedLoader(self.training, self.prepared, minibatches, rest)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self.prepared.__class__  # scripts check for a DataLoader

    def __iter__(self) -> Iterator[Any]:
        return self.training.loop(self)

    def __len__(self) -> int:
        self.training.note_length(self.prepared)
        return len(self.rest)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["prepared"], name)


class AccelerateTraining(StepCount, LibraryWorker):
    """One worker's part in the training of an ``accelerator``."""

    def __init__(self, accelerator: Any, options: dict[str, Any]) -> None:
        """``options`` are arguments of `Replica`."""
        super().__init__(accelerator)
        self.options = options
        self.process = process_of(options["rendezvous"])
        self.is_counted = False
        """Whether the script takes its step count from the run."""
        self.is_behind = False
        """Whether the script's last loop was over a pass that the run had left behind."""
        self.is_step_open = False
        """Whether no exit of ``accumulate`` will complete the last step: it was outside, or other optimizers may follow."""
        self.has_read_length = False
        """Whether the script has asked for the length of the training loader since its last minibatch."""
        self.norm: Tensor | None = None
        """That of the gradient which it has last clipped."""
        self._last_loss: Tensor | None = None
        self._saved_place: dict[str, Any] | None = None  # inside of `saving`
        self._loaders: list[Any] = []  # as accelerate has prepared them, in order
        self._beside: list[Any] = []  # those in loops that are not shared, and that do not evaluate
        self._loaded: dict[str, Any] | None = None  # the place of a checkpoint, until the first loop
        self._unloaded: list[tuple[Any, dict[str, Any]]] = []  # what that has changed, with the states before
        self._identity = ""  # see `run_identity`
        self._depth = 0  # of calls of ``accumulate``
        self._missed = 0  # checkpoints
        self._number = self._first = 0  # of the present or the next pass, and the run's steps before it
        self._joined_in: int | None = None  # the run's epoch at the first loop
        self._steps: Steps | None = None  # of the present pass
        self._loader: Any = None  # of that pass
        self._feed: StepFeed | None = None  # of the present step
        self._rates: list[float] = []  # of the last step
        self._is_helped = False  # whether another worker has computed a micro-batch of its steps
        self._knows_step_loss = False  # whether the script reads it
        self._minibatches = 0  # with a gradient since the last step
        self._is_new = self._has_stepped = False  # about the present minibatch
        self._gradients = self._taken = self._irregular = 0  # counts of this process
        self._has_intervals = self._has_epochs = False  # whether the script calls `every`, and `epochs`
        self._has_effects = False  # whether it does anything between two passes that the accelerator sees
        self._is_unseen = False  # whether a step was taken since the last call of `every`
        self._may_skip = False  # whether it may skip minibatches of its next pass by itself, after loading a checkpoint
        self._own = self._whole = 0.0  # steps of the last pass: this worker's, and those of all
        self._is_summed = self._has_evaluated = False  # since that pass
        self._fillers = 0  # see `_filler`
        self._is_filled = False  # whether the last loop has got one
        self._has_filler = False  # whether the script still works on it
        self._is_last = self._is_broken = self._is_over = False
        self._ending = contextlib.ExitStack()  # keeps the run's result open

    # who is main

    @property
    def worker(self) -> int:
        return (self.options["rendezvous"].worker or 0) if self.replica is None else self.replica.id

    @property
    def is_main_process(self) -> bool:
        return not (self.worker or self._is_catching_up)

    @property
    def _is_catching_up(self) -> bool:
        return self.is_behind and not (self._is_last or self._is_over)

    @property
    def has_resumed(self) -> bool:
        """Whether the run has had steps of this worker before this process."""
        return self.replica is not None and bool(self.manager.worker.terms.step)

    # the beginning

    def share(self, prepared: Any) -> SharedLoader:
        self._loaders.append(prepared)
        return SharedLoader(self, prepared)

    def continue_at(self, place: dict[str, Any]) -> None:
        """Begin at the ``place`` of a checkpoint, unless it is too late for that."""
        if not (self._taken or self._is_over):
            self._loaded = place
            super().continue_at(place)

    def before_loading(self) -> None:
        """Keep what a checkpoint is about to replace. Only the run can tell whether it is one of its own."""
        if not (self._taken or self._is_over or self._unloaded):
            accelerator = self.accelerator
            parts = [
                *(one.optimizer for one in accelerator._optimizers),
                *(one.scheduler for one in accelerator._schedulers),
            ]
            self._unloaded = [(part, copy.deepcopy(part.state_dict())) for part in parts]

    def go_without(self, folder: Path) -> None:
        """Begin where worker 0 has, although this machine lacks its checkpoint in ``folder``."""
        WORKER.warning(f"{folder} is only on worker 0's machine: this worker continues with the run's model")
        may_join = self.accelerator._optimizers and not (self._taken or self._is_over)
        if may_join and (place := self._join().notes.read(PLACE)):
            self.continue_at(place)

    def _join(self) -> ReplicaManager:
        if self._manager is not None:
            return self._manager
        accelerator, models = self.accelerator, self._models()
        optimizers = [one.optimizer for one in accelerator._optimizers]
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        self._manager = manager_of(model, optimizers, self.options | {"max_steps": accelerator.max_steps})
        accelerator.replica = replica = self.manager.replica
        self._identity = run_identity(self.manager.passes)
        self.manager.leave_gradients()
        self.manager.metrics.cure = IN_PASS
        self.manager.sharing.state.cure = STATE_CURE
        replica.share_steps(accelerator.scaler)
        self.manager.sharing.settings.may_deal = False
        self.manager.sharing.settings.needs_notice = True
        if len(optimizers) > 1:
            self.manager.sharing.rule_out("the script has several optimizers", FOR_RIVALS)
        for prepared in accelerator._schedulers:
            replica.schedule(prepared.scheduler)
        self.manager.adopt_schedulers()
        for number, kept in enumerate(accelerator._custom_objects):
            self.manager.checkpoints.keep_object(f"{type(kept).__name__} {number}", kept)
        return self.manager

    def _models(self) -> list[nn.Module]:
        """The prepared models that an optimizer trains."""
        groups = (group for one in self.accelerator._optimizers for group in one.param_groups)
        trained = {p for group in groups for p in group["params"]}
        return [
            model for model in dict.fromkeys(self.accelerator._models) if not trained.isdisjoint(model.parameters())
        ]

    def _resume(self, replica: Replica, length: int | None) -> None:
        """Go to the pass in which a script continues from the loaded checkpoint. A pass has ``length`` steps.

        Only that of worker 0 starts a new run. No other one takes the worker beyond the run, or changes its schedule.
        """
        place, self._loaded, manager = self._loaded, None, self.manager
        assert place is not None
        step, self._may_skip = super().global_step, True
        manager.checkpoints.loaded_step = step
        self._number, self._first = place.get("pass", 0), place.get("first", 0)
        while length and self._first + length <= step:
            self._number, self._first = self._number + 1, self._first + length
        whole = {
            "series": 0,
            "passes": self._number,
            "length": length or 0,
            "start": step,
        }  # without a run, steps are taken in order
        own = {"step": step, "pass": self._number, "first": self._first}
        state = (place if "series" in place else whole) | own
        is_start = manager.passes.notes.agree(PLACE, state) == state
        if is_own := is_start or place.get("run") == self._identity:
            replica.load_data_state(state)
            if not manager.is_checkpoint_ahead:
                manager.passes.notes.write(PLACE, state)
                return
        else:
            manager.passes.warn_host("checkpoint", f"its checkpoint of step {step} is not of this run, whose place it takes")
        if self._number > (epoch := manager.passes.run_epoch()):
            self._number, self._first = epoch, epoch * (length or 0)
        self.steps = self._listed = self._first
        manager.passes.cursor.count_from(self._first)
        for part, before in self._unloaded:
            if is_own and isinstance(part, torch.optim.Optimizer):  # its state is as good as any, unlike its rates
                before = before | {"state": part.state_dict()["state"]}
            part.load_state_dict(before)
        manager.share_groups()

    # loops

    def note_length(self, prepared: Any) -> None:
        """Record that the script asks for the length of a loader."""
        self.has_read_length |= prepared is self._loader

    def epochs(self, epochs: range) -> Iterator[int]:
        self._has_epochs = True
        if not (self._loaders and self.accelerator._optimizers):
            raise ValueError("epochs: call accelerator.prepare with the model, the optimizer and the loader before it")
        if epochs and not self._is_over:
            epochs = self._join().length.epochs(epochs)
        first, is_noted = self._go_to_run(epochs) if epochs and not self._is_over else epochs.start, False
        for epoch in range(first, epochs.stop):
            number, steps = self._number, self._first
            yield epoch
            if self._is_over:
                return
            if not is_noted and self._number > number and self.replica is not None:
                rhythm, is_noted = Rhythm(epoch, number, steps, self._number - number, self._first - steps), True
                self.manager.passes.notes.agree(RHYTHM, rhythm)

    def _go_to_run(self, epochs: range) -> int:
        """Go to the epoch in which the run is, or to the last one of the training. Returns that epoch."""
        replica = self._join().replica
        if self._loaded is not None:
            self._resume(replica, self._steps_in(self._usual_loader()))
        elif replica.main:
            self.manager.passes.notes.agree(PLACE, {})
        number, rhythm = self.manager.passes.run_epoch(), self.manager.passes.notes.read(RHYTHM) or Rhythm()
        if rhythm.passes < 1:
            return epochs.start
        later = min((number - rhythm.number) // rhythm.passes, epochs.stop - 1 - rhythm.epoch)
        if (stop := self.accelerator.max_steps) is not None and rhythm.steps > 0:
            later = min(later, (stop - 1 - rhythm.first) // rhythm.steps)
        if later < 0 or rhythm.number + later * rhythm.passes <= self._number:
            return epochs.start
        self._number, self._first = rhythm.number + later * rhythm.passes, rhythm.first + later * rhythm.steps
        WORKER.warning(f"the run is at epoch {rhythm.epoch + later}, and this worker begins there")
        return max(epochs.start, rhythm.epoch + later)

    def _steps_in(self, prepared: Any) -> int | None:
        """The steps of a pass over a loader, unless it is a stream."""
        minibatches = _length(prepared)
        return None if minibatches is None else math.ceil(minibatches / self.accelerator.gradient_accumulation_steps)

    def loop(self, loader: SharedLoader) -> Iterator[Any]:
        """The minibatches of a loop that begins now."""
        self.end_if_due()
        may_train = torch.is_grad_enabled() and any(model.training for model in self._models())
        if loader.prepared is self._usual_loader() and not self._is_over:
            trains = torch.is_grad_enabled()  # a script may switch the mode inside of its loop, or never
        else:
            trains = may_train and (_shuffles(loader.prepared) or loader.prepared is self._usual_loader())
        if trains and self._steps is None and self.accelerator._optimizers:
            return self._training(loader)
        self.note_effect()
        self._has_evaluated = True
        return self._beside_training(loader) if may_train else self._evaluated(loader)

    def _usual_loader(self) -> Any:
        """The loader that is for training if no other one is: the first, unless it is in order and another shuffles."""
        first = self._loaders[0]
        is_in_order = isinstance(getattr(first.batch_sampler, "sampler", None), SequentialSampler)
        return next(filter(_shuffles, self._loaders), first) if is_in_order else first

    def _evaluated(self, loader: SharedLoader) -> Iterator[Any]:
        with self.shipped():
            yield from loader.rest

    def _beside_training(self, loader: SharedLoader) -> Iterator[Any]:
        self._beside.append(loader.prepared)
        try:
            yield from loader.rest
        finally:
            self._beside.remove(loader.prepared)

    def _training(self, loader: SharedLoader) -> Iterator[Any]:
        with self.process.looping():
            yield from self._shared(loader)

    def _shared(self, loader: SharedLoader) -> Iterator[Any]:
        """This worker's minibatches of one pass."""
        from accelerate.utils import send_to_device

        if self._is_over:
            yield from self._filler(loader)
            return
        self._is_filled = False
        accelerator, prepared, replica = self.accelerator, loader.prepared, self._join().replica
        size, manager, length = accelerator.gradient_accumulation_steps, self.manager, self._steps_in(prepared)
        if self._loaded is not None:
            self._resume(replica, length)
        elif self._joined_in is None and replica.main:
            manager.passes.notes.agree(PLACE, {})
        start, skipped = (0, _length(prepared) or 0) if self._may_skip else (self._first + loader.skip // size, 0)
        self._may_skip = False
        self._unloaded = []
        accelerator.max_steps = manager.passes.length.stop(accelerator.max_steps)
        stop = accelerator.max_steps
        manager.passes.cursor.stop_at(stop)
        if stop is None and replica.main and not manager.commits_steps:
            manager.passes.refuse_partial("counter", NO_END.format(manager.worker.terms.method.name))
        if self._joined_in is None:
            self._joined_in = manager.passes.run_epoch(math.ceil(stop / length) if stop and length else 0)
        if not self._has_epochs and self._number < self._joined_in:
            manager.passes.warn_host("repeats", REPEATS.format(self._joined_in))
        elif not self._has_epochs and self._has_effects and replica.main:
            manager.passes.warn_host("repeats", WILL_REPEAT)
        plan = PassPlan(
            None if length is None else self._first,
            start,
            stop,
            set_epoch=prepared.set_epoch,
            needs_step=True,
            may_be_last=stop is None,
        )
        steps = self._steps = Steps(manager, prepared.base_dataloader, self._number, size, plan)
        self._loader, self.is_behind, self._is_broken = prepared, self._number < self._joined_in, True
        gradients, count = self._gradients, 0
        self._own, self._whole, self._is_summed, self._has_evaluated = 0, 0, False, False
        try:
            for step in steps:
                self._feed = StepFeed(accelerator, self.manager, step)
                for minibatch in self._feed:
                    if prepared.device is not None:
                        minibatch = send_to_device(minibatch, prepared.device, accelerator.non_blocking)  # type: ignore[no-untyped-call]
                    self._is_new = True
                    self._has_stepped = False
                    self._has_evaluated = False
                    count += 1
                    self.has_read_length = False
                    yield minibatch
                    while self._gradients == gradients and (skipped := skipped - 1) > 0:
                        yield minibatch  # the script skips what its checkpoint has done, which the run has left out
                self.end_if_due(ends_step=True, moves_on=True)
            self._is_broken = False
        finally:
            self._close(steps, length, is_used=self._gradients > gradients or not self._is_broken)
        if count > size * HABIT and self._gradients == gradients:
            raise ValueError(NO_STEP)
        if not self._is_over:
            self._reach_end(steps)
            if self.is_behind and not count and manager.passes.run_epoch() <= self._number:  # the model is still that epoch's
                self.is_behind = False
            # after a long absence
            self.is_behind |= not manager.passes.attendance.is_near(steps.end, steps.end - steps.first, manager.replica.global_step)
            self.end_if_due()
        if not count and not self._has_epochs:
            yield from self._filler(loader)

    def _close(self, steps: Steps, length: int | None, is_used: bool) -> None:
        """End a pass. The garbage collector may call this, also after an error, so nothing is sent."""
        self._steps = None
        steps.close()
        self.manager.leave_loop(self._is_over or self._is_last)
        if is_used:
            self._number, self._first = self._number + 1, self._first + (length or 0)
        else:  # the script has only looked at a minibatch
            self._is_broken = False
            self.manager.passes.repeat_epoch()

    def _filler(self, loader: SharedLoader) -> Iterator[Any]:
        """One minibatch for a loop that the run has none for. It changes no weight.

        Alone, no loop is empty. So a script may call ``next`` on a new iterator, or cycle over its loader, until it looks
        at the step again.
        """
        self._fillers += 1
        self._is_filled = True
        if self._fillers > MAX_FILLERS:
            raise RuntimeError(
                f"the training has ended at step {self.steps}, and the script keeps asking for minibatches: "
                "end its loop when accelerator.global_step reaches accelerator.max_steps"
            )
        with contextlib.closing(iter(loader.prepared)) as minibatches:
            first = list(islice(minibatches, 1))
        loader.prepared.end()  # accelerate does so only after a whole loop
        self._has_filler = True
        try:
            yield from first
        finally:
            self._has_filler = False
        for optimizer in self.accelerator._optimizers:
            optimizer.optimizer.zero_grad()

    # steps

    @property
    def global_step(self) -> int:
        self.is_counted = True
        if self.is_step_open:  # the script may leave its loop next, and save without telling the accelerator
            self.end_if_due(ends_step=True)
        return super().global_step

    @contextlib.contextmanager
    def accumulating(self) -> Iterator[None]:
        """The context of ``accumulate``. After the worker's last step, its exit ends the training. A helper that runs out
        of memory in it, or fails on a part, gives its job back, and goes on after it."""
        self._depth += 1
        try:
            yield
        except Exception as error:
            if self._depth > 1 or self._steps is None or self._feed is None or not self._feed.give_up(error):
                raise
            self._minibatches = 0
            self._losses.clear()
        finally:
            self._depth -= 1
        if self._has_stepped and not self._depth:
            self.end_if_due()

    def add_loss(self, loss: Tensor) -> None:
        self._gradients += 1
        part = None if self._feed is None else self._feed.step.part
        self._minibatches += self._is_new and not (part is not None and (part.is_audit or part.is_part))
        self._is_new = False
        if self._steps is not None and self._feed is not None and loss.numel() == 1:
            super().add_loss(loss)
            self._last_loss = self._losses[-1]

    def record(self, numbers: dict[str, Tensor | float]) -> None:
        if self._steps is not None and self._feed is not None:
            self._feed.step.record(**numbers)

    def total(self, name: str) -> float:
        self.end_if_due(moves_on=True)
        self._is_summed = True
        return 0.0 if self.replica is None else float(self.manager.reduce(name, "accelerator"))

    def after_backward(self) -> None:
        if self._steps is not None and self._feed is not None:
            self._feed.after_backward(self._depth > 0, self.has_read_length)

    @property
    def hides_gradients(self) -> bool:
        """See `StepFeed`."""
        return self._feed is not None and self._feed.hides_gradients

    def read_step_loss(self) -> float:
        self._knows_step_loss = True
        return super().read_step_loss()

    def _mean_loss(self) -> Tensor | None:
        if self._feed is None or not (received := self._feed.step.part.received["loss"]):
            return super()._mean_loss()
        self._is_helped, step = True, self._feed.step
        return torch.tensor(step.total("loss") / (len(step.part.records["loss"]) + len(received)))

    def step(self, optimizer: Any, own_step: Callable[..., None], closure: Any) -> None:
        """Take the step of a prepared ``optimizer``, which accelerate would take by ``own_step``."""
        if self._is_filled:
            if optimizer.scaler is not None:  # the script may unscale again
                optimizer.scaler._per_optimizer_states.clear()
            return
        self._check_step()
        replica, optimizers = self._join().replica, self.accelerator._optimizers
        self._gradients += 1  # a script may call `backward` itself
        if len(optimizers) > 1:
            own_step(closure)
            self._stepped.add(id(optimizer))
            self.is_step_open = True
            if len(self._stepped) == len(optimizers):
                self._exchange()
            return
        loss = closure or self._mean_loss()
        if (scaler := optimizer.scaler) is None:
            replica.step(loss)
        else:
            scale = scaler.get_scale()
            scaler.step(replica, loss)
            scaler.update()
            optimizer._is_overflow = scaler.get_scale() < scale
        self._after_step()

    def _check_step(self) -> None:
        """Raise ``ValueError`` if the run cannot share or count the script's steps."""
        size, beside = self.accelerator.gradient_accumulation_steps, self._beside
        if (
            self._steps is None
            or self._feed is None
            or self._is_over
            or any(loader is self._loader for loader in beside)
        ):
            raise ValueError(NOT_SHARED)
        count, self._minibatches = self._minibatches, 0
        if count:
            self._irregular = self._irregular + 1 if count > size else 0
        if self._irregular >= HABIT or not self._feed.is_last:
            raise ValueError(ACCUMULATES.format(count, size))
        self._feed.before_step()
        self._rates = self.manager.lrs()
        if self.replica is not None and not all(map(_shuffles, beside)):
            self.manager.passes.refuse_partial("loader", BESIDE)

    def _exchange(self) -> None:
        self._stepped.clear()
        self.manager.exchange(self._losses if self.accelerator.scaler is not None else ())
        self._after_step()

    def _after_step(self) -> None:
        assert self.replica is not None
        assert self._feed is not None
        self._close_losses()
        self._taken += 1
        self._own += (self._feed.step.part.taken - self._feed.step.part.missing) / len(self._feed.step)
        self._has_stepped = self._is_unseen = True
        self.steps, self.is_step_open = self.replica.global_step, not self._depth
        if self._steps is not None and not self._steps.has_more():
            self._reach_end(self._steps)
        if self.accelerator.max_steps is None and not self._has_epochs:
            self.expect_count()

    def _reach_end(self, steps: Steps) -> None:
        """Count the last steps of the others in a pass that has none left for this worker."""
        manager = self.manager
        if not (is_stopped := manager.passes.stopped()):
            manager.reach_end(steps.end)
        self._whole = steps.end - steps.first
        self.steps, self._is_last = manager.replica.global_step, is_stopped or steps.end == manager.passes.cursor.max_steps

    def every(self, interval: int) -> list[int]:
        self.is_counted = self._has_intervals = True
        self.end_if_due(ends_step=True)
        is_unseen, self._is_unseen = self._is_unseen, False
        if self.replica is None or not (self._has_stepped or is_unseen or self._steps is None):
            return []
        if self._is_catching_up:  # it could not save now, so the intervals stay due
            return []
        return [step for step in self.replica.every(interval) if step and step % interval == 0]

    def expect_count(self, at_interval: bool = False) -> None:
        """The script does something for which it may count its steps, perhaps ``at_interval``s of them. Refuse the run
        if it does not take these from the run, and a count of its own has missed some."""
        replica = self.replica
        if replica is None or self._steps is None or self._taken < 2:
            return
        if replica.main and self._taken < replica.global_step - self._origin:
            if not self.is_counted:
                self.manager.passes.refuse_partial("counter", OWN_COUNT)
            elif at_interval and not self._has_intervals and self._steps.has_more() and self.manager.worker.others.steps:
                self.manager.passes.refuse_partial("counter", OWN_INTERVAL)

    # between two passes

    @property
    def _is_between_passes(self) -> bool:
        is_in_loop = self._has_filler or (self._steps is not None and not self._is_over)
        return bool(self._own or self._whole) and not is_in_loop

    def note_effect(self) -> None:
        """Record that the script evaluates, logs or saves."""
        self._has_effects |= self._is_between_passes

    def note_log(self, values: Any) -> None:
        """Record that the script logs these ``values``."""
        if self._is_helped and not (self._knows_step_loss or self._is_between_passes or self._has_evaluated):
            for name in values if isinstance(values, Mapping) else ():
                if not self._is_no_sum(values[name]):
                    self.manager.passes.refuse_partial("sum", OWN_LOSS.format(name))
        self.note_effect()
        if self.has_read_length and not self._is_summed:
            self._refuse_own_share("reads len(loader) and logs")

    def _is_no_sum(self, value: Any) -> bool:
        """Whether a logged ``value`` is no number, or one that the main worker of a shared step has as it is alone."""
        if not (isinstance(value, Real) or getattr(value, "ndim", 1) == 0):
            return True
        number, size = float(value), self.accelerator.gradient_accumulation_steps
        known = [float(each) for each in (self._last_loss, self.norm) if each is not None]
        known += [known[0] * size, known[0] / size] if known else []
        is_count = number.is_integer() and 0 <= number <= self.manager.passes.cursor.position
        return is_count or any(
            math.isclose(number, each, rel_tol=1e-4) for each in (*known, *self._rates, *self.manager.lrs())
        )

    def note_gather(self, call: str) -> None:
        """Record that the script wants to combine values of all processes by this ``call``."""
        if self._has_evaluated or self.replica is None:
            return
        if self._is_between_passes:
            if call != "accelerator.reduce":
                self._refuse_own_share(f"calls {call}")
        elif self._steps is not None and not (self._is_new and call == FOR_LOSS):
            self.process.note_own_minibatches(call, IN_PASS)

    def reducing(self, value: Any) -> contextlib.AbstractContextManager[None]:
        """The context of ``reduce``. A gradient at the end of a shared step is complete."""
        part = None if self._feed is None else self._feed.step.part
        if self.replica is None or part is None or not (part.is_shared and part.has_ended):
            return contextlib.nullcontext()
        is_gradient = any(value is p.grad for p in self.replica.model.parameters())
        return self.process.complete() if is_gradient else contextlib.nullcontext()

    def reduced(self, value: Tensor, reduction: str) -> Tensor:
        """The sum of all workers' ``value``, if that is asked for right after a pass. Otherwise ``value`` itself."""
        if self.replica is None or not self._is_between_passes or self._has_evaluated or not self.manager.worker.terms.has_several:
            return value
        if reduction != "sum" or value.numel() > MAX_NUMBERS:
            self._refuse_own_share(f"reduces {value.numel():,} numbers by {reduction!r}")
            return value
        self._is_summed = True
        self.end_if_due(moves_on=True)
        total: Tensor = self.manager.reduce(torch.zeros_like(value) if self._is_filled else value, "accelerator")
        return total

    def _refuse_own_share(self, what: str) -> None:
        if self.replica is not None and self.is_main_process and self._is_between_passes and self._own < self._whole:
            self.manager.passes.refuse_partial("sum", OWN_SHARE.format(what))

    # the run's model, and the end

    def shipped(self) -> contextlib.AbstractContextManager[None]:
        """A context in which the models have the parameters of the run's current model."""
        return contextlib.nullcontext() if self.replica is None else self.replica.shipped()

    def name_missed(self, folder: Any) -> None:
        """Tell the user if the main worker leaves out a checkpoint in ``folder`` that it has not saved before."""
        if self.replica is None or self.worker or folder is None:
            return
        with contextlib.suppress(OSError, ValueError):
            if json.loads(Path(folder, DATA_STATE).read_bytes()).get("run", self._identity) == self._identity:
                return
        self._missed += 1
        if self._missed <= MAX_NAMED:
            text = f"it does not save {folder}, because the run's model has moved on from that epoch"
            last = ", nor any further such checkpoint" if self._missed == MAX_NAMED else ""
            report_lack(self.manager.passes, text + last)

    def place(self) -> dict[str, Any] | None:
        return self._saved_place or super().place()

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """`shipped`, with the `place` of that model."""
        if self.replica is not None:
            own = {"step": self.steps, "pass": self._number, "first": self._first}
            self._saved_place = self.replica.data_state() | own | {"run": self._identity}
        try:
            with self.shipped():
                yield
        finally:
            self._saved_place = None

    def show_after_break(self) -> None:
        """After a loop that the script has left, load the run's current model, as the end of a pass does."""
        if self.replica is not None and self._is_broken and self._steps is None and not self._is_over:
            self.manager.show_shipped()

    def end_if_due(self, ends_step: bool = False, moves_on: bool = False) -> None:
        """Finish, if this worker has taken its last step. ``ends_step``: no other optimizer steps for this minibatch.

        A worker that leads shared steps has the final weights already, and its script may still write to them. So it
        finishes only when that script ``moves_on``, or has left its loop.
        """
        if ends_step and self._stepped:
            self._exchange()
        if self._is_last and self._steps is not None and not moves_on and self.manager.leads:
            self.manager.leave_loop(is_over=True)
            return
        stop, loaded = self.accelerator.max_steps, self._loaded
        was_over = loaded is not None and stop is not None and (loaded["step"] or 0) >= stop
        if (self._is_last or was_over) and not self._is_over:
            self._is_last = True
            self.end()

    def end(self) -> None:
        """Wait for the other workers, and put the result of the run into the models. It stays open until `close_result`."""
        if self._is_over or (self.replica is None and self._loaded is None):
            return
        replica = self._join().replica
        if self._stepped:
            self._exchange()
        if self._is_catching_up and self.manager.passes.run_epoch() > self._number:
            raise ValueError(ENDS_BEHIND.format(self._number - 1))
        if replica.main and not self._is_last and (self._is_broken or self.accelerator.max_steps is not None):
            replica.stop()  # the script has ended the training early
        self._is_over, self._loaded, self._unloaded = True, None, []
        if self._steps is not None:
            self._steps.close()
        if self.manager.passes.alone:
            replica.finish()
            return
        self._ending.enter_context(replica.finishing()).follow_writes()
        self.options["rendezvous"].system.at_exit(self._close_at_exit)

    def close_result(self) -> None:
        """`end`, and make the weights that the main worker's script has set since then the run's result."""
        self.end()
        self._ending.close()

    def _close_at_exit(self) -> None:
        """For a script without ``end_training``. After an error its model may hold anything, so the result stays."""
        if failed():
            self._ending.__exit__(RuntimeError, RuntimeError("the script has failed"), None)
        self._ending.close()


def _length(loader: Any) -> int | None:
    """The minibatches of a prepared loader, unless it is a stream."""
    with contextlib.suppress(TypeError):
        return None if isinstance(loader.dataset, torch.utils.data.IterableDataset) else len(loader)
    return None


def _shuffles(loader: Any) -> bool:
    samplers = loader.sampler, getattr(loader.batch_sampler, "sampler", None)
    return any(isinstance(one, RandomSampler | SubsetRandomSampler | WeightedRandomSampler) for one in samplers)
