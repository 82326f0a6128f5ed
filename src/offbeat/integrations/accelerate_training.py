"""The training of a launched `Accelerator`: its loops over the data are passes of the run, and its steps a replica's.

The worker joins at its first loop over the training data. By then the script has prepared everything, and has loaded its
checkpoint. After each step the worker asks whether another one follows. If none does, its step count moves on to the end
of the pass, so that each script sees the run's last step, and leaves its loop as it does alone.
"""

from __future__ import annotations

import contextlib
import copy
import json
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler

from .._base.json import dumps_note
from .._base.log import WORKER
from ..replica.data.passes import PassPlan
from ..replica.replica import Replica
from .trainers import Steps, exchange, noted, replica_of, run_identity

PLACE = "place of the loaded checkpoint"
"""The note with the place at which the script of worker 0 has begun."""
HABIT = 3
"""After this many steps in a row, what a script does is taken for its habit."""
MAX_NAMED = 5
"""How many missed checkpoints a worker names."""
MAX_EMPTY = 100_000
"""How many loops a script may begin after the end of the training."""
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
    "its script does not say where the training ends, so a model that it saves before accelerator.end_training() may "
    "lack the last steps of other workers: set accelerator.max_steps before the loop"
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
    "the script takes a step for {} minibatches, and the Accelerator has gradient_accumulation_steps={}, so the run "
    "cannot count its steps: give the Accelerator the script's number, and step inside of `with "
    "accelerator.accumulate(model):`"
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
        return len(self.rest)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["prepared"], name)


class AccelerateTraining:
    """One worker's part in the training of an ``accelerator``."""

    def __init__(self, accelerator: Any, options: dict[str, Any], numbered: Callable[[int], None]) -> None:
        """``options`` are arguments of `Replica`. ``numbered`` is called with the worker's number when it has joined."""
        self.accelerator, self.options, self.numbered = accelerator, options, numbered
        self.replica: Replica | None = None
        self.is_counted = False
        """Whether the script takes its step count from the run."""
        self.is_behind = False
        """Whether the script's last loop was over a pass that the run had left behind."""
        self.is_step_open = False
        """Whether no exit of ``accumulate`` will complete the last step: it was outside, or other optimizers may follow."""
        self.saved_place: dict[str, Any] | None = None
        """Inside of `saving`, what the checkpoint must know to continue."""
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
        self._losses: list[Tensor] = []  # since the last step
        self._stepped = set[int]()  # optimizers that have stepped since the last exchange
        self._minibatches = 0  # with a gradient since the last step
        self._is_new = self._ends_step = self._has_stepped = False  # about the present minibatch
        self._gradients = self._taken = self._irregular = self._empty = 0  # counts of this process
        self._has_intervals = False  # whether the script calls `every`
        self._is_last = self._is_broken = self._is_over = False

    # the beginning

    def share(self, prepared: Any) -> SharedLoader:
        self._loaders.append(prepared)
        return SharedLoader(self, prepared)

    def continue_at(self, place: dict[str, Any]) -> bool:
        """Begin at the ``place`` of a checkpoint. Returns False if it is too late for that."""
        if not (self._taken or self._is_over):
            self._loaded = place
        return self._loaded is place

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
        if may_join and (place := noted(self._join().passes.first_note(PLACE, None), dict)):
            self.accelerator._continue_at(place)

    def _join(self) -> Replica:
        if self.replica is not None:
            return self.replica
        accelerator, models = self.accelerator, self._models()
        optimizers = [one.optimizer for one in accelerator._optimizers]
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        replica = replica_of(model, optimizers, self.options | {"max_steps": accelerator.max_steps})
        self.replica = accelerator.replica = replica
        self.numbered(replica.id)
        self._identity = run_identity(replica.passes)
        replica._rates.reports = True  # of a scheduler that was not prepared
        for prepared in accelerator._schedulers:
            replica.schedule(prepared.scheduler)
        if accelerator.max_steps is None and replica.main and replica.worker.terms.has_several:
            replica.passes.warn_host("end", NO_END)
        return replica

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
        place, self._loaded, passes = self._loaded, None, replica.passes
        assert place is not None
        step = self.accelerator._steps if place["step"] is not None else self.accelerator.global_step
        self._number, self._first = place.get("pass", 0), place.get("first", 0)
        while length and self._first + length <= step:
            self._number, self._first = self._number + 1, self._first + length
        whole = {"series": 0, "passes": self._number, "start": step}  # without a run, steps are taken in order
        own = {"step": step, "pass": self._number, "first": self._first}
        text = dumps_note(state := (place if "series" in place else whole) | own)
        is_start = passes.first_note(PLACE, text if replica.main else None) == text
        if is_own := is_start or place.get("run") == self._identity:
            replica.load_data_state(state)
            if passes.ahead_at is None:
                passes.note(PLACE, text if replica.main else None)
                return
        else:
            passes.warn_host("checkpoint", f"its checkpoint of step {step} is not of this run, whose place it takes")
        if self._number > (epoch := passes.run_epoch()):
            self._number, self._first = epoch, epoch * (length or 0)
        self.accelerator._steps = self.accelerator._listed = passes.origin = self._first
        for part, before in self._unloaded:
            if is_own and isinstance(part, torch.optim.Optimizer):  # its state is as good as any, unlike its rates
                before = before | {"state": part.state_dict()["state"]}
            part.load_state_dict(before)
        replica._share_groups()

    # loops

    def loop(self, loader: SharedLoader) -> Iterator[Any]:
        """The minibatches of a loop that begins now."""
        self.end_if_due()
        may_train = torch.is_grad_enabled() and any(model.training for model in self._models())
        if loader.prepared is self._usual_loader() and not self._is_over:
            trains = torch.is_grad_enabled()  # a script may switch the mode inside of its loop, or never
        else:
            trains = may_train and (_shuffles(loader.prepared) or loader.prepared is self._usual_loader())
        if trains and self._steps is None and self.accelerator._optimizers:
            return self._shared(loader)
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

    def _shared(self, loader: SharedLoader) -> Iterator[Any]:
        """This worker's minibatches of one pass."""
        from accelerate.utils import send_to_device  # type: ignore[import-untyped]

        if self._is_over:
            self._count_empty_loop()
            return
        accelerator, prepared, replica = self.accelerator, loader.prepared, self._join()
        size, passes, skipped = accelerator.gradient_accumulation_steps, replica.passes, 0
        length = None if (minibatches := _length(prepared)) is None else math.ceil(minibatches / size)
        start = self._first + loader.skip // size
        if self._loaded is not None:
            self._resume(replica, length)
            start, skipped = 0, minibatches or 0
        elif self._joined_in is None and replica.main:
            passes.first_note(PLACE, "{}")
        self._unloaded = []
        passes.max_steps = stop = accelerator.max_steps
        if self._joined_in is None:
            self._joined_in = passes.run_epoch(math.ceil(stop / length) if stop and length else 0)
        plan = PassPlan(None if length is None else self._first, start, stop, set_epoch=prepared.set_epoch)
        steps = self._steps = Steps(replica, prepared.base_dataloader, self._number, size, plan)
        self._loader, self.is_behind, self._is_broken = prepared, self._number < self._joined_in, True
        gradients, count = self._gradients, 0
        try:
            for step in steps:
                accelerator.step = size - len(step)  # so that `accumulate` also ends a short step
                for k, minibatch in enumerate(step, 1):
                    if prepared.device is not None:
                        minibatch = send_to_device(minibatch, prepared.device, accelerator.non_blocking)
                    self._is_new, self._ends_step, self._has_stepped, count = True, k == len(step), False, count + 1
                    yield minibatch
                    while self._gradients == gradients and (skipped := skipped - 1) > 0:
                        yield minibatch  # the script skips what its checkpoint has done, which the run has left out
                self.end_if_due(ends_step=True)
            self._is_broken = False
        finally:
            self._close(steps, length, is_used=self._gradients > gradients or not self._is_broken)
        if count > size * HABIT and self._gradients == gradients:
            raise ValueError(NO_STEP)
        if not self._is_over:
            self._reach_end(steps)
            # after a long absence
            self.is_behind |= not passes.is_near(steps.end, steps.end - steps.first, passes.global_step)
            self.end_if_due()

    def _close(self, steps: Steps, length: int | None, is_used: bool) -> None:
        """End a pass. The garbage collector may call this, also after an error, so nothing is sent."""
        assert self.replica is not None
        passes, self._steps = self.replica.passes, None
        steps.close()
        passes.guard.unfinished = False  # a script may end by `break`; an error is noticed anyway
        passes.guard.epochs_left = int(not self._is_over and passes.global_step < (passes.max_steps or 0))
        if is_used:
            self._number, self._first = self._number + 1, self._first + (length or 0)
        else:  # the script has only looked at a minibatch
            self._is_broken = False
            passes.repeat_epoch()

    def _count_empty_loop(self) -> None:
        self._empty += 1
        if self._empty > MAX_EMPTY:
            raise RuntimeError(
                f"the training has ended at step {self.accelerator._steps}, and the script keeps asking for minibatches: "
                "end its loop when accelerator.global_step reaches accelerator.max_steps"
            )

    # steps

    @contextlib.contextmanager
    def accumulating(self) -> Iterator[None]:
        """The context of ``accumulate``. After the worker's last step, its exit ends the training."""
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
        if self._has_stepped and not self._depth:
            self.end_if_due()

    def add_loss(self, loss: Tensor) -> None:
        """Record a call of ``backward``."""
        self._gradients, self._minibatches, self._is_new = self._gradients + 1, self._minibatches + self._is_new, False
        if self._steps is not None and loss.numel() == 1:
            self._losses.append(loss.detach().float().reshape(()))

    def step(self, optimizer: Any, own_step: Callable[..., None], closure: Any) -> None:
        """Take the step of a prepared ``optimizer``, which accelerate would take by ``own_step``."""
        self._check_step()
        replica, optimizers = self._join(), self.accelerator._optimizers
        self._gradients += 1  # a script may call `backward` itself
        if len(optimizers) > 1:
            own_step(closure)
            self._stepped.add(id(optimizer))
            self.is_step_open = True
            if len(self._stepped) == len(optimizers):
                self._exchange()
            return
        loss = closure or (torch.stack(self._losses).mean() if self._losses else None)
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
        if self._steps is None or self._is_over or any(loader is self._loader for loader in beside):
            raise ValueError(NOT_SHARED)
        count, self._minibatches = self._minibatches, 0
        if count:
            self._irregular = self._irregular + 1 if count > size else 0
        if self._irregular >= HABIT or not self._ends_step:
            raise ValueError(ACCUMULATES.format(count, size))
        if self.replica is not None and not all(map(_shuffles, beside)):
            self.replica.passes.warn_host(
                "beside",
                "its steps also use a second loader that does not shuffle. Each worker reads that one from its beginning, "
                "so its minibatches do not match those of the first: combine the data sets (torch.utils.data.StackDataset)",
            )

    def _exchange(self) -> None:
        assert self.replica is not None
        self._stepped.clear()
        exchange(self.replica, self._losses if self.accelerator.scaler is not None else ())
        self._after_step()

    def _after_step(self) -> None:
        assert self.replica is not None
        self._losses, self._has_stepped, self._taken = [], True, self._taken + 1
        self.accelerator._steps, self.is_step_open = self.replica.global_step, not self._depth
        if self._steps is not None and not self._steps.has_more():
            self._reach_end(self._steps)
        if self.accelerator.max_steps is None:
            self.expect_count()

    def _reach_end(self, steps: Steps) -> None:
        """Count the last steps of the others in a pass that has none left for this worker."""
        assert self.replica is not None
        passes = self.replica.passes
        if not (is_stopped := passes.stopped()):
            passes.position = passes.stepped = max(passes.position, steps.end)
            passes.reached = steps.end
        self.accelerator._steps, self._is_last = passes.global_step, is_stopped or steps.end == passes.max_steps

    def every(self, interval: int) -> list[int]:
        """See `Accelerator.every`."""
        self.is_counted = self._has_intervals = True
        self.end_if_due(ends_step=True)
        if self.replica is None or not (self._has_stepped or self._steps is None):
            return []
        return [step for step in self.replica.every(interval) if step and step % interval == 0]

    def expect_count(self, at_interval: bool = False) -> None:
        """The script does something for which it may count its steps, perhaps ``at_interval``s of them. Warn if it does
        not take these from the run."""
        replica = self.replica
        if replica is None or self._steps is None or self._taken < 2:
            return
        if replica.main and replica.worker.terms.has_several:
            if not self.is_counted:
                replica.passes.warn_host("counter", OWN_COUNT)
            elif at_interval and not self._has_intervals:
                replica.passes.warn_host("interval", OWN_INTERVAL)

    # the run's model, and the end

    def shipped(self) -> contextlib.AbstractContextManager[None]:
        """A context in which the models have the parameters of the run's current model."""
        return contextlib.nullcontext() if self.replica is None else self.replica.shipped()

    def is_past(self, file: Path) -> bool:
        """Whether a checkpoint would get the name of an epoch that the run has left behind, or replace an earlier one
        there. ``file`` is that for its place."""
        if self.replica is None or not self.is_behind:
            return False
        is_saved = False
        with contextlib.suppress(OSError, ValueError):
            is_saved = json.loads(file.read_bytes()).get("run", self._identity) == self._identity
        if is_saved or self._steps is not None or self._is_over:
            return is_saved
        self._missed += 1
        if self._missed <= MAX_NAMED:
            text = f"it does not save {file.parent}, because the run's model has moved on from epoch {self._number - 1}"
            self.replica.passes.warn_host(
                str(file), text + ", nor any further such checkpoint" * (self._missed == MAX_NAMED)
            )
        return True

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """`shipped`, with the `saved_place` of that model."""
        if self.replica is not None:
            own = {"step": self.accelerator._steps, "pass": self._number, "first": self._first}
            self.saved_place = self.replica.data_state() | own | {"run": self._identity}
        try:
            with self.shipped():
                yield
        finally:
            self.saved_place = None

    def show_after_break(self) -> None:
        """After a loop that the script has left, load the run's current model, as the end of a pass does."""
        if self.replica is not None and self._is_broken and self._steps is None and not self._is_over:
            with self.replica.passes.guard.driving():
                self.replica.passes.model.show_shipped(ends_pass=True)

    def end_if_due(self, ends_step: bool = False) -> None:
        """Finish, if this worker has taken its last step. ``ends_step``: no other optimizer steps for this minibatch."""
        if ends_step and self._stepped:
            self._exchange()
        stop, loaded = self.accelerator.max_steps, self._loaded
        was_over = loaded is not None and stop is not None and (loaded["step"] or 0) >= stop
        if (self._is_last or was_over) and not self._is_over:
            self._is_last = True
            self.end()

    def end(self) -> None:
        """Wait for the other workers, and put the result of the run into the models."""
        if self._is_over or (self.replica is None and self._loaded is None):
            return
        replica = self._join()
        if self._stepped:
            self._exchange()
        if replica.main and not self._is_last and (self._is_broken or self.accelerator.max_steps is not None):
            replica.stop()  # the script has ended the training early
        self._is_over, self._loaded, self._unloaded = True, None, []
        if self._steps is not None:
            self._steps.close()
        replica.finish()


def _length(loader: Any) -> int | None:
    """The minibatches of a prepared loader, unless it is a stream."""
    with contextlib.suppress(TypeError):
        return None if isinstance(loader.dataset, torch.utils.data.IterableDataset) else len(loader)
    return None


def _shuffles(loader: Any) -> bool:
    samplers = loader.sampler, getattr(loader.batch_sampler, "sampler", None)
    return any(isinstance(one, RandomSampler | SubsetRandomSampler | WeightedRandomSampler) for one in samplers)
