"""Makes a Lightning Trainer's counters, logs and metrics count the steps and minibatches of all workers.

**Counters.** `RunCount` keeps the Trainer's counters at the step of its run. With whole steps, a worker takes only some
of the steps. Its ``global_step`` jumps over the others, so that a warm-up or a file name has the run's number. Hooks
act at multiples of that number, which may go to any worker. So after each step of its own, the main worker also calls
``on_train_batch_end`` and logs for the steps that the others have taken before it.

**What a module logs or measures during the training.** In a shared step, what a helper's micro-batch has added travels
with its gradient, and so counts exactly if that does. After an epoch in which others have taken whole steps, the main
worker waits for their sums. A value that is no sum or mean cannot be completed, so the run is refused. `CutLogs`
handles micro-batches that the run has cut into parts.
"""

import contextlib
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ...replica.bystanders import take_care_of
from ...replica.data.passes import Passes
from ...replica.data.reduction import may_wait, reduce_steps
from ...replica.manager import ReplicaManager
from ...replica.process import WorkerProcess
from ...runtime.protocol.accounts.sums import MAX_NUMBERS
from ...shared_steps.script.cuts import Examples
from ...shared_steps.script.micro_batches import MicroBatches, StepPart
from ..trainers import report_lack

LOG_SUMS = (
    "log sums or means in training_step, with on_epoch=True, and read them from trainer.callback_metrics, or measure it in "
    "a validation"
)
USE_SUMS = (
    "use a metric whose states are small sums, as with thresholds=. Make it an attribute of the module, update it only in "
    "training_step, and reset it after each epoch"
)
STATE_CURE = (
    "Worker 0 does not get every batch_idx, since helpers compute some micro-batches: for sums and means, use self.log"
)
IN_ROUNDS = "the rounds of {} let no worker wait for a sum, so measure it in a validation, or use the automatic mode"
HOOKS_OF_MINIBATCHES = "training_step", "on_train_batch_start", "on_before_backward", "on_after_backward"
"""The hooks that have run for all of a worker's minibatches when its pass ends."""
RECORD = "sums of "
"""The beginning of the name of a log's or a metric's record."""


class EpochLogs:
    """Completes the sums behind a ``trainer``'s logs and metrics of one epoch.

    ``earlier`` is a checkpoint's `state`.
    """

    def __init__(self, trainer: Any, passes: Passes, process: WorkerProcess, earlier: dict[str, Tensor]) -> None:
        self._results = trainer.fit_loop.epoch_loop._results
        self._passes, self._process = passes, process
        modules = trainer.lightning_module.named_modules()
        self._metrics = {name: one for name, one in modules if getattr(one, "sync_on_compute", False)}
        self._updates = Counter[str]()  # in this epoch's calls of ``training_step``
        self._before: dict[str, Tensor] | None = None  # a helper's sums, during a micro-batch
        self._others = dict(
            earlier
        )  # what the steps of this worker have beside its own sums; at a helper it is negative
        self._waiting = defaultdict[str, list[float]](list)  # their records, until this worker has logged that name too

    @contextlib.contextmanager
    def training_step(self) -> Iterator[None]:
        """The context of that hook, which shows which metrics are of the training."""
        before = {name: metric._update_count for name, metric in self._metrics.items()}
        yield
        for name, metric in self._metrics.items():
            if metric._update_count > before[name]:
                self._updates[name] += metric._update_count - before[name]
                take_care_of(metric)

    def begin_micro_batch(self) -> None:
        """At a helper, note the sums before a micro-batch."""
        self._before = self._small_sums()

    def end_micro_batch(self, part: StepPart) -> None:
        """Record what it has added to them in its ``part`` of the step, unless that is done."""
        before, self._before = self._before, None
        if before is not None:
            for name, sums in self._small_sums().items():
                added = sums - before.get(name, 0.0)
                part.records[RECORD + name] += added.tolist()
                self._others[name] = self._others.get(name, 0.0) - added

    def _small_sums(self) -> dict[str, Tensor]:
        logs = {key: one for key, one in self._results.valid_items() if one.is_tensor and one.meta.on_epoch}
        metrics = logs | {name: one for name, one in self._metrics.items() if _has_only_sums(one)}
        return {name: _sums_of(one) for name, one in metrics.items()}

    def state(self) -> dict[str, Tensor]:
        """The sums of this worker's steps so far, for a checkpoint."""
        return self._others | {name: own + self._others.get(name, 0.0) for name, own in self._small_sums().items()}

    def end_step(self, part: StepPart) -> None:
        """At the main worker, keep what the helpers have recorded in a step."""
        for key, numbers in part.received.items():
            if key.startswith(RECORD):
                self._waiting[key.removeprefix(RECORD)] += numbers
        for name in list(self._waiting):
            if (metric := self._metrics.get(name, self._results.get(name))) is None:
                continue
            if not len(numbers := self._waiting.pop(name)) % _size_of(metric):
                added = torch.tensor(numbers, dtype=torch.float64).view(-1, _size_of(metric)).sum(0)
                self._others[name] = self._others.get(name, 0.0) + added

    def summable(self, is_shared: bool) -> dict[str, Any]:
        """The logs and metrics whose states can be added up, by name. Any other one refuses the run."""
        terms, can_wait = self._passes.worker.terms, may_wait(self._passes)
        found: dict[str, Any] = {}
        left_out: list[tuple[str, str]] = []
        for key, result in self._results.valid_items():
            meta = result.meta
            if not (result.is_tensor and meta.on_epoch) or "epoch" in meta.fx or meta.sync.rank_zero_only:
                continue
            is_additive = meta.is_mean_reduction or meta.is_sum_reduction
            if is_additive and meta.fx in HOOKS_OF_MINIBATCHES and can_wait:
                found[key] = result
            elif not (is_shared and meta.fx == "on_before_optimizer_step"):
                left_out.append((f"self.log({meta.name!r}, on_epoch=True)", LOG_SUMS))
        for name, updates in self._updates.items():
            metric = self._metrics[name]
            if metric._update_count == updates and _has_only_sums(metric) and can_wait:
                found[name] = metric
            else:
                left_out.append((f"compute() of torchmetrics' self.{name}", USE_SUMS))
        for call, cure in left_out:
            self._process.note_own_minibatches(
                call, cure if can_wait else IN_ROUNDS.format(terms.method.name), "metric"
            )
        return found if terms.has_several else {}

    def add_up(self, summable: dict[str, Any], has_all_steps: bool) -> None:
        """After the pass, give the main worker the states of all. The others keep their own. ``has_all_steps``: no
        other worker has taken any."""
        totals = {name: _sums_of(metric) + self._others.get(name, 0.0) for name, metric in summable.items()}
        is_main = self._passes.is_main
        if totals and not (is_main and has_all_steps):
            totals = reduce_steps(self._passes, totals, wait=None if is_main else 0.0)  # only the main worker waits
        for name, total in totals.items() if is_main else ():
            metric = summable[name]
            states = {key: getattr(metric, key) for key in metric._defaults}
            parts = total.split_with_sizes([state.numel() for state in states.values()])
            for (key, state), part in zip(states.items(), parts, strict=True):
                setattr(metric, key, (part if state.is_floating_point() else part.round()).view_as(state).to(state))
            metric._computed = None


def syncs_at_end(trainer: Any) -> bool:
    """Whether the module has logged a value of its own after the epoch, and wants it combined over all processes."""
    results = (result for _, result in trainer.fit_loop.epoch_loop._results.valid_items() if result.is_tensor)
    return any(result.meta.fx == "on_train_epoch_end" and result.meta.sync.should for result in results)


def _size_of(metric: Any) -> int:
    return sum(getattr(metric, key).numel() for key in metric._defaults)


def _sums_of(metric: Any) -> Tensor:
    """All its states, as one vector of float64."""
    return torch.cat([getattr(metric, key).detach().cpu().double().flatten() for key in metric._defaults])


def _has_only_sums(metric: Any) -> bool:
    states = [getattr(metric, key) for key in metric._defaults]
    are_sums = all(getattr(one, "__name__", "") == "dim_zero_sum" for one in metric._reductions.values())
    are_tensors = all(isinstance(state, Tensor) for state in states)
    return are_sums and are_tensors and 0 < _size_of(metric) <= MAX_NUMBERS


VALUE, SIZE = "logged ", "batch size of "
"""The beginnings of the names of those records."""


class CutLogs:
    """Gives ``self.log`` in ``training_step`` the values of whole micro-batches, even if the run has cut them.

    It replaces the ``log`` method of the training's ``results`` until `close`. What a part logs becomes a record of its
    step. At the step's end, the main worker logs what those add up to, in the order of the micro-batches.
    """

    def __init__(self, results: Any) -> None:
        self.present: tuple[MicroBatches[Any], int] | None = None
        """The step and the index of the micro-batch that the module has."""
        self._results = results
        self._log: Callable[..., None] = results.log
        self._known: dict[str, tuple[Tensor, dict[str, Any]]] = {}  # by name: a value, and the other arguments
        self._deferred: list[tuple[int, Callable[[], None]]] = []  # of the step's whole micro-batches
        results.log = self._on_log

    def _on_log(self, hook: str, name: str, value: Any, **options: Any) -> None:
        if self.present is None or hook != "training_step" or not isinstance(value, Tensor):
            self._log(hook, name, value, **options)
            return
        step, index = self.present
        self._known[name] = value.detach(), options
        if step.part.is_part:
            step.part.record(VALUE + name, value.detach())
            if options.get("batch_size") is not None:
                step.part.record(SIZE + name, float(options["batch_size"]))
        elif step.part.is_cut and step.part.takes_step:
            self._defer(step, index, name, value.detach(), options)
        else:
            self._log(hook, name, value, **options)

    def _defer(self, step: MicroBatches[Any], index: int, name: str, value: Tensor, options: dict[str, Any]) -> None:
        size = options.get("batch_size") or Examples(step.all[index]).count or None
        self._deferred.append(
            (index, partial(self._log, "training_step", name, value, **options | {"batch_size": size}))
        )

    def end_step(self, step: MicroBatches[Any]) -> None:
        """Log the values of a ``step`` whose gradient is complete."""
        for index, records in step.part.whole.items():
            for name, (like, options) in self._known.items():
                sizes = records.get(SIZE + name, [])
                for k, number in enumerate(records.get(VALUE + name, ())):
                    size = round(sizes[k]) if k < len(sizes) else None
                    self._defer(step, index, name, torch.full_like(like, number), options | {"batch_size": size})
        deferred, self._deferred = self._deferred, []
        for _, log in sorted(deferred, key=lambda each: each[0]):
            log()

    def close(self) -> None:
        vars(self._results).pop("log", None)


class RunCount:
    """Moves the step counters of a ``trainer`` over the other workers' steps, and calls its hooks for them.

    Lightning has two counters. Between a step of the optimizer and the end of its batch, ``global_step`` is one ahead
    of the other. A jump moves both.
    """

    def __init__(self, trainer: Any, manager: ReplicaManager) -> None:
        self._trainer = trainer
        self._manager = manager
        self._loop = trainer.fit_loop.epoch_loop
        self._last: tuple[Any, Any] | None = None  # the output and the batch of the last ``training_step``
        self._per_batch: float = len(trainer.optimizers)  # the steps of a module that steps its optimizers itself
        intervals = (getattr(callback, "_every_n_train_steps", 0) for callback in trainer.checkpoint_callbacks)
        self.intervals = [interval for interval in intervals if interval]
        """The intervals, in steps, of the callbacks that save checkpoints."""

    def go_to(self, steps: int) -> None:
        """Before a batch, let the counters say that the run has taken this many ``steps``."""
        loop = self._loop
        if self._trainer.lightning_module.automatic_optimization:
            # A helper that runs out of memory within the optimizer's step has counted that batch, but not the step.
            loop._batches_that_stepped = loop.global_step
        elif loop._batches_that_stepped:
            self._per_batch = loop.global_step / loop._batches_that_stepped
        self.jump_to(steps)

    def jump_to(self, steps: int) -> None:
        """As `go_to`, at any place in a batch."""
        loop = self._loop
        self.add_steps(steps - loop._batches_that_stepped)
        loop._batches_that_stepped = steps

    def add_steps(self, batches: int) -> None:
        """Move only ``global_step``, by the steps of this many ``batches``."""
        loop = self._loop
        if self._trainer.lightning_module.automatic_optimization:
            total, steps = loop.automatic_optimization.optim_progress.optimizer.step.total, batches
        else:
            total, steps = loop.manual_optimization.optim_step_progress.total, round(batches * self._per_batch)
        total.ready += steps
        total.completed += steps

    def note_batch(self, output: Any, batch: Any) -> None:
        """Keep what ``training_step`` has had and returned, for `end_batch`."""
        if self._manager.passes.is_main and not self._manager.takes_all_steps:
            entries = output if isinstance(output, dict) else {} if output is None else {"loss": output}
            self._last = {key: x.detach() if isinstance(x, Tensor) else x for key, x in entries.items()}, batch

    def end_batch(self, index: int) -> None:
        """Do what the Trainer does after the batch with this ``index``, which another worker has computed. The hooks
        get this worker's last batch in its place."""
        trainer = self._trainer
        if self._last is None:
            for callback in trainer.checkpoint_callbacks:
                callback.on_train_batch_end(trainer, trainer.lightning_module, {}, None, index)
            return
        call = sys.modules[type(trainer._logger_connector).__module__.partition(".connectors")[0] + ".call"]
        call._call_callback_hooks(trainer, "on_train_batch_end", *self._last, index)
        call._call_lightning_module_hook(trainer, "on_train_batch_end", *self._last, index)
        if trainer._logger_connector._first_loop_iter is not None:  # it has had a batch in this epoch
            trainer._logger_connector.update_train_step_metrics()

    def near(self, steps: range) -> list[int]:
        """Return those of the others' ``steps`` that are recent enough to be saved or logged with the present model."""
        interval = min(self.intervals, default=0)
        return [step for step in steps if self._manager.passes.attendance.is_near(step, interval, steps.stop)]

    def report_missed(self, steps: range) -> None:
        """Let the run end as incomplete if a callback would have saved at any of these ``steps``."""
        missed = sorted({step for n in self.intervals for step in range(steps.start + -steps.start % n, steps.stop, n)})
        if missed:
            named = f"step {missed[0]}" if len(missed) == 1 else f"the steps {missed[0]} to {missed[-1]}"
            report_lack(
                self._manager.passes, f"it has missed the checkpoints of {named}: the run is at step {steps.stop}"
            )
