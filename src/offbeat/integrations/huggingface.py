"""Makes the ``Trainer`` of Hugging Face's transformers a worker.

    trainer = Trainer(model=model, args=args, train_dataset=train, eval_dataset=valid)
    distribute(trainer, ob.methods.DiLoCo(period=50)).train()

`distribute` modifies an existing trainer of any subclass, so a script changes in only one place. The trainer keeps its
loop, arguments, data loader and samplers. It gets the minibatches that the run assigns to this worker, a `Replica` as
its optimizer, and the run's step count. A callback could not do any of this.

Scripts prepare their data before they have a trainer. So importing this module also lets
``TrainingArguments.main_process_first`` wait for the other workers of a machine, as it does for the ranks of DDP.
"""

from __future__ import annotations

import contextlib
import copy
import json
import re
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor

from .._base.json import dumps, dumps_note
from ..core.method import Method
from ..replica.data.following import advance, can_advance, follows, steps_taken
from ..replica.data.passes import PassPlan
from ..replica.first import main_process_first
from ..replica.replica import Replica
from ..replica.result import Result
from ..runtime.rendezvous import Rendezvous
from .huggingface_checkpoints import (
    EvaluatedCopies,
    RunCheckpoints,
    TrainerStart,
    checkpoints_in,
    digest_of,
    is_leftover,
    remember_run,
)
from .huggingface_logs import RunLogs
from .trainers import DATA_STATE, Steps, extend, join, report_skipped_step

try:
    import transformers
    from transformers.trainer_callback import DefaultFlowCallback, ExportableState
    from transformers.trainer_utils import has_length
except ImportError as error:
    raise ImportError(f"{error}: the integration of Trainer needs pip install transformers accelerate") from error

T = TypeVar("T", bound=transformers.Trainer)
OLDEST = (5, 8)
"""The first version of transformers that has the inner methods and attributes which are used here."""
SHORT_STEP = (5, 27, 1)
"""The first version that takes a step on the last minibatches of a stream. Earlier ones add them to the next step."""
ACTIONS = "should_save", "should_evaluate", "should_log"
BEST = "best_metric", "best_global_step", "best_model_checkpoint"
RATES = "lr", "initial_lr", "max_lr", "min_lr"
"""The entries of a parameter group that follow from the program's learning rate."""
FILLER: Any = object()
"""Stands for a minibatch that a short step lacks. The trainer steps after a fixed number of them."""


def distribute(
    trainer: T,
    method: Method | None = None,
    *,
    default: Method | None = None,
    rendezvous: Rendezvous | None = None,
    buffers: Any = "fresh",
    watchdog: bool = True,
) -> T:
    """Make ``trainer`` a worker of the run, and return it. The other arguments are those of `Replica`.

    - *Optimizer.* If the method updates the model on the workers (the automatic mode, DiLoCo, LocalSGD, ...), the
      trainer's optimizer takes the steps. Otherwise (DANA, ASGD, ...) the method takes them with that optimizer's
      settings, or with only its learning rate if the other settings do not apply.
    - *Steps.* Epochs, ``max_steps``, the learning rate schedule, ``global_step``, and the intervals for logging,
      evaluating and saving count the steps of all workers together.
    - *Worker 0* logs, evaluates and saves, using the run's current model. If it stops early, the run ends for all
      workers. ``trainer.is_world_process_zero()`` is True only on this worker.
    - *End.* ``train`` returns when all workers have finished. Each then has the final model, or the best checkpoint.

    Raises ``ValueError`` if the trainer has settings that are not supported.
    """
    args = trainer.args
    if _version() < OLDEST:
        oldest = ".".join(map(str, OLDEST))
        raise ValueError(f"transformers {transformers.__version__} is too old: pip install 'transformers>={oldest}'")
    if args.world_size > 1:
        raise ValueError(
            f"the Trainer has found {args.world_size} processes, which it would keep in lockstep: start the script "
            "with offbeat launch, not with torchrun or accelerate launch"
        )
    if args.n_gpu > 1:
        raise ValueError(
            f"the Trainer would use {args.n_gpu} GPUs, but a worker uses only one: launch with --gpus 1, or set "
            "CUDA_VISIBLE_DEVICES"
        )
    for name in ("deepspeed", "fsdp", "auto_find_batch_size"):
        if getattr(args, name, None):
            raise ValueError(f"TrainingArguments({name}=...) cannot be combined with distribute: leave it out")
    is_default = vars(trainer).pop("_is_by_default", False)
    if not is_default and isinstance(trainer, _Distributed):
        raise ValueError("this trainer is distributed already")
    distributed: Any = extend(trainer, _Distributed)
    distributed._replica_options = {
        "method": method,
        "default": default,
        "rendezvous": rendezvous or Rendezvous.read(),
        "buffers": buffers,
        "watchdog": watchdog,
    }
    trainer.remove_callback(DefaultFlowCallback)
    distributed._flow, distributed._data_state = _RunFlow(trainer), None
    extend(trainer.callback_handler, _Handler).callbacks.insert(0, distributed._flow)
    return trainer


def distribute_by_default(trainer: transformers.Trainer) -> None:
    """`distribute` for ``offbeat launch --trainer``. The script may still call that itself, with its own arguments."""
    vars(distribute(trainer))["_is_by_default"] = True


def _version() -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", transformers.__version__)[:3]))


@contextlib.contextmanager
def _main_process_first(args: Any, *more: Any, **named: Any) -> Iterator[None]:
    """``TrainingArguments.main_process_first``, which by itself knows only the ranks of a process group."""
    with _among_ranks(args, *more, **named) if args.world_size > 1 else main_process_first():
        yield


_among_ranks = transformers.TrainingArguments.main_process_first
transformers.TrainingArguments.main_process_first = _main_process_first  # type: ignore[method-assign, assignment]


class _Distributed:
    """The mixin that `distribute` adds to a trainer."""

    _added = (
        "replica", "_join", "_finish", "_shipped", "_saving", "_resumable", "_begin_in_run", "_continue_progress",
        "_keep_copy", "_own_rotation", "_limit", "_replace_lost_best", "_record", "_asked_checkpoint",
    )  # fmt: skip
    args: Any
    state: Any
    control: Any
    model: Any
    optimizer: Any
    lr_scheduler: Any
    callback_handler: Any
    current_gradient_accumulation_steps: int
    replica: Replica | None = None
    """None until ``train`` is called."""
    _replica_options: dict[str, Any]
    _own_optimizer: Any
    _asked_for: Any  # the script's ``resume_from_checkpoint``
    _origin: str | None  # that checkpoint, if the run has begun at it and this is worker 0
    _resumed: str | None  # the checkpoint whose state this process continues: the run's newest one, or the origin
    _start: TrainerStart
    _checkpoints: RunCheckpoints | None  # None if the script runs alone
    _copies: EvaluatedCopies | None  # None unless the best model is needed, and the worker has a folder
    _limit: int | None = None  # inside of `_own_rotation`, the script's ``save_total_limit``
    _flow: _RunFlow
    _run_logs: RunLogs
    _data_state: dict[str, Any] | None  # inside of `_saving`, if the run has several workers
    _plan: PassPlan
    _steps: Steps  # of the present epoch
    _epoch_length: int  # its minibatches, as the trainer counts them
    _step_length: int  # the minibatches of the present step
    _lacking: int  # how many more a full step has
    _losses: list[Tensor]  # its parts of that step's loss
    _ending: contextlib.ExitStack
    _result: Result | None

    def train(self, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        self._result = None
        self._asked_for = args[0] if args else kwargs.get("resume_from_checkpoint")
        if self._asked_for and self._replica_options["rendezvous"].servers:
            if args:
                args = self._resumable(), *args[1:]
            else:
                kwargs["resume_from_checkpoint"] = self._resumable()
        with contextlib.ExitStack() as self._ending:
            return this.train(*args, **kwargs)

    # the beginning

    def _asked_checkpoint(self) -> str | None:
        """The path that the script's ``resume_from_checkpoint`` stands for."""
        if self._asked_for is not True:
            return str(self._asked_for)
        return next(map(str, reversed(checkpoints_in(Path(self.args.output_dir)))), None)

    def _resumable(self) -> str | None:
        """What the trainer may load before it joins. Only worker 0 of a new run needs the script's checkpoint."""
        rendezvous = self._replica_options["rendezvous"]
        if rendezvous.worker or not (checkpoint := self._asked_checkpoint()) or not digest_of(Path(checkpoint)):
            return None
        folder = rendezvous.worker_folder
        return None if folder and is_leftover(Path(checkpoint), Path(folder)) else checkpoint

    def _init_training_state(
        self, max_steps: int, steps_per_epoch: int, epochs: int, checkpoint: str | None, trial: Any
    ) -> tuple[int, int]:
        """Join the run. ``checkpoint`` says where a new run starts; a run in progress keeps its own position."""
        this: Any = super()
        replica, self._checkpoints, self._copies = self._join(), None, None
        self._origin = self._resumed = checkpoint
        if not replica.passes.alone:
            self._checkpoints = RunCheckpoints(replica.passes, Path(this._get_output_dir(trial)))
            self._begin_in_run(self._checkpoints, steps_per_epoch)
        else:
            self._start = (
                TrainerStart.at(Path(checkpoint), steps_per_epoch, self.args.ignore_data_skip)
                if checkpoint
                else TrainerStart()
            )
        this._init_training_state(max_steps, steps_per_epoch, epochs, self._resumed, trial)
        if self._start.data is not None:
            replica.load_data_state(self._start.data)
        self._plan = PassPlan(start=self._start.skipped, stop=max_steps, short_step=_version() >= SHORT_STEP)
        if self._checkpoints is not None:
            self._continue_progress(self._checkpoints)
        self._run_logs = RunLogs(replica, self.state)
        return self._start.epoch, 0

    def _begin_in_run(self, checkpoints: RunCheckpoints, steps_per_epoch: int) -> None:
        """Take the run's start, which worker 0 sets in a new run, and choose the checkpoint to continue from."""
        this: Any = super()
        replica, given, own = self.replica, self._origin, None
        assert replica is not None
        if replica.main and self._asked_for and given is None and not checkpoints.has_begun:
            if not (given := self._asked_checkpoint()) or not digest_of(Path(given)):
                raise ValueError(
                    f"resume_from_checkpoint = {self._asked_for!r}: there is no complete checkpoint in "
                    f"{given or self.args.output_dir}: name one, or leave the argument out"
                )
            this._load_from_checkpoint(given)  # the worker's folder was of an earlier run
        if replica.main:
            is_other = given and not checkpoints.is_own(Path(given))
            own = (
                TrainerStart.at(Path(given), steps_per_epoch, self.args.ignore_data_skip)
                if given and is_other
                else TrainerStart()
            )
        self._start = checkpoints.agree_on_start(own)
        self._origin = given if own is not None and own.digest and own.digest == self._start.digest else None
        self._resumed = (
            next(map(str, reversed(checkpoints.complete().values())), self._origin) if replica.main else None
        )
        if replica.main and self._asked_for and not (self._origin or (given and checkpoints.is_own(Path(given)))):
            replica.passes.warn_host("resume", "it ignores resume_from_checkpoint, and continues where the run is")
        if folder := self._replica_options["rendezvous"].worker_folder:
            remember_run(Path(folder), checkpoints.identity, self._start)
            if self.args.load_best_model_at_end:
                self._copies = EvaluatedCopies(Path(folder), checkpoints.identity, replica.passes)

    def _continue_progress(self, checkpoints: RunCheckpoints) -> None:
        """Give the trainer's state what the run knows, whichever checkpoints this machine has."""
        assert self.replica is not None
        state, progress, best = self.state, checkpoints.progress, checkpoints.progress.best
        state.global_step = max(state.global_step, self._start.step, progress.step * self.replica.main)
        if not self.replica.main:
            return
        if not progress.step:
            if self._origin is not None:  # its best checkpoint is now the run's
                self._record(0)
            return
        _restore_callbacks(self.callback_handler.callbacks, progress.callbacks)
        state.best_metric, state.best_global_step = best.metric, best.step
        state.best_model_checkpoint = best.path if best.is_here else None
        if best.place and not best.is_here:
            text = f"the best model so far, of step {best.step} with the metric {best.metric:.6g}, was saved as {best.place}"
            text += ", and is not on this machine"
            if self._copies is not None and (step := self._copies.nearest(best.step)) is not None:
                text += f". Unless a better one follows, this machine's copy of step {step} is evaluated in its place"
            self.replica.passes.warn_host("best", text)

    def _join(self) -> Replica:
        if self.replica is not None and self.replica.worker.left:
            if not self.replica.passes.alone:
                raise RuntimeError("train() was called again after this worker had left its run: start another run")
            self.replica, self.optimizer = None, self.optimizer and self._own_optimizer
        if self.replica is None:
            self.create_optimizer()
            self._own_optimizer = self.optimizer
            self.optimizer = self.replica = join(self.model, [self.optimizer], self._replica_options)
            self._losses = []
            self.replica.register_step_pre_hook(partial(_add_loss, self._losses))
            if not self.replica.main:
                extend(self.args, _NotSaving)
        return self.replica

    def create_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        is_joined = self.replica is not None and not self.replica.worker.left
        return self.optimizer if is_joined else this.create_optimizer(*args, **kwargs)

    def _prepare_for_training(self, max_steps: int, loader: Any, checkpoint: str | None) -> Any:
        this: Any = super()
        assert self.replica is not None
        several = self.replica.worker.terms.has_several
        if several:
            _refuse_repeats(self.args)
        prepared = this._prepare_for_training(max_steps, loader, self._resumed)
        name = type(self.lr_scheduler).__name__
        # these two step after the evaluations of worker 0, whose new learning rate becomes that of all workers
        if not (isinstance(self.lr_scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau) or name == "GreedyLR"):
            passes = self.replica.passes
            self.replica._schedulers.follow(self.lr_scheduler, lambda: passes.position)
        return prepared

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        """In a run the program's settings win over the checkpoint's, because the other workers have only those."""
        this: Any = super()
        if checkpoint is None or self.replica is None or self.replica.passes.alone:
            this._load_optimizer_and_scheduler(checkpoint)
            return
        scheduler, program = self.lr_scheduler, [_settings(group) for group in self.optimizer.param_groups]
        fresh = copy.deepcopy(scheduler.state_dict())
        this._load_optimizer_and_scheduler(checkpoint)
        groups, changes = self.optimizer.param_groups, dict[str, None]()
        for group, own in zip(groups, program, strict=True):
            for key in (key for key in own if key in group and key not in set(RATES) - {"initial_lr"}):
                if own[key] != group[key]:
                    new, old = (f"{one[key]:g}" if isinstance(one[key], float) else one[key] for one in (own, group))
                    changes[f"{key.removeprefix('initial_')}={new} for {old}"] = None
        has_other_rate = any(a.get("initial_lr") != b.get("initial_lr") for a, b in zip(groups, program, strict=True))
        for group, own in zip(groups, program, strict=True):
            group.update({key: value for key, value in own.items() if has_other_rate or key not in RATES})
        if has_other_rate and can_advance(scheduler):
            steps = steps_taken(scheduler)
            scheduler.load_state_dict(fresh)
            advance(scheduler, steps)
        if changes:
            text = f"it takes its program's settings, and not those of {checkpoint}: {', '.join(list(changes)[:6])}"
            self.replica.passes.warn_host("program", text)

    # one epoch

    def _run_epoch(self, *, epoch: int, train_dataloader: Any, **kwargs: Any) -> None:
        """Let the trainer run the steps that this worker gets. The last epoch always ends, also without a step."""
        this: Any = super()
        replica, loader, plan, epochs = self.replica, train_dataloader, self._plan, self.state.num_train_epochs
        assert replica is not None
        is_sized, is_first = has_length(loader), epoch == kwargs["epochs_trained"]
        if epoch < min(replica.passes.run_epoch(epochs if is_sized else 0), epochs - 1):
            return
        plan = plan._replace(set_epoch=lambda number: _set_epoch(loader, number))
        if is_first and self.args.ignore_data_skip and not is_sized:
            plan = plan._replace(first=plan.start)
        self._epoch_length, self._lacking = kwargs["steps_in_epoch"], 0
        self._steps = Steps(replica, loader, epoch, self.args.gradient_accumulation_steps, plan)
        with contextlib.closing(self._steps) as steps:
            # as in the trainer, random states are loaded before the epoch, or after the minibatches that are skipped
            resumed = self._origin if is_first else None
            is_within = plan.start % kwargs["num_update_steps_per_epoch"] > 0
            this._load_rng_state(None if is_within else resumed)
            head = list(islice(steps, 1))
            this._load_rng_state(resumed if is_within else None)
            if head:
                unbounded = {"steps_in_epoch": sys.maxsize, "num_update_steps_per_epoch": sys.maxsize}
                kwargs |= unbounded | {"resume_from_checkpoint": None}
                this._run_epoch(epoch=epoch, train_dataloader=chain(head, steps), **kwargs)
            else:  # the trainer would take it for the end of the data
                self.control = self.callback_handler.on_epoch_end(self.args, self.state, self.control)
                rest = kwargs["trial"], epoch, kwargs["ignore_keys_for_eval"], kwargs["start_time"]
                self._maybe_log_save_evaluate(vars(self)["_tr_loss"], None, kwargs["model"], *rest)

    def get_batch_samples(self, epoch_iterator: Iterator[list[Any]], num_batches: int, device: Any) -> Any:
        this: Any = super()
        assert self.replica is not None
        step = next(epoch_iterator, None)
        if step is None:
            self.control.should_epoch_stop = True
            return [], None
        steps, position = self._steps, self.replica.passes.position
        if follows(self.lr_scheduler):
            advance(self.lr_scheduler, position - 1)  # by the steps of the other workers
        minibatches, items = this.get_batch_samples(iter(step), len(step), device)
        self._step_length = len(minibatches)
        is_rest_of_stream = position < steps.first + steps.done  # see `SHORT_STEP`
        self.callback_handler.fillers = self._lacking = 0 if is_rest_of_stream else num_batches - len(minibatches)
        return [FILLER] * self._lacking + minibatches, items

    def training_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        if inputs is FILLER:
            return torch.zeros((), device=self.args.device)
        if self.replica is None or self.replica.worker.left:
            return this.training_step(model, inputs, *args, **kwargs)
        self.current_gradient_accumulation_steps = self._step_length
        loss = this.training_step(model, inputs, *args, **kwargs)
        self._losses.append(loss.detach())
        return loss

    def floating_point_ops(self, inputs: Any) -> Any:
        this: Any = super()
        operations = 0 if inputs is FILLER else this.floating_point_ops(inputs)
        if self.replica is not None:
            self._run_logs.add_work(operations=operations)
        return operations

    def _track_num_input_tokens(self, inputs: Any) -> None:
        this: Any = super()
        if inputs is not FILLER:
            before = self.state.num_input_tokens_seen
            this._track_num_input_tokens(inputs)
            self._run_logs.add_work(tokens=self.state.num_input_tokens_seen - before)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        control, replica = self.control, self.replica
        assert replica is not None
        if control.should_training_stop:
            self._finish()
        if not replica.main:
            if control.should_evaluate and self._result is None:
                self._keep_copy()
            control.should_log = control.should_evaluate = control.should_save = False
        elif self._checkpoints is not None and 0 < self.state.global_step <= self._checkpoints.done:
            control.should_evaluate = control.should_save = False  # an earlier process has, with the model of that step
        self._run_logs.before_log(self.state.global_step - vars(self)["_globalstep_last_logged"])
        is_due = control.should_evaluate or control.should_save
        # once for both, so that a checkpoint has the parameters that were evaluated
        with self._saving() if is_due else contextlib.nullcontext():
            step = self.state.global_step
            if is_due and replica.worker.terms.has_several and not replica.worker.left:  # this one may have been away
                step = max(step, min(self._start.step + self._run_logs.run_steps(replica), self.state.max_steps - 1))
            *earlier, last = self._flow.take_due(step)
            for number in earlier:
                with self._flow.at(number):
                    self._save_checkpoint(*args[2:4])
                    self.callback_handler.on_save(self.args, self.state, control)
                control.should_save = True
            with self._flow.at(last):
                if control.should_log and (loss := self._run_logs.loss_without_own_step()) is not None:
                    self.log({"loss": loss, "learning_rate": this._get_learning_rate()})
                this._maybe_log_save_evaluate(*args, **kwargs)
            if is_due:
                self._record(last)

    def _record(self, step: int) -> None:
        """Keep in the run that worker 0 has evaluated or saved at ``step``."""
        if self._checkpoints is None or self.replica is None:
            return
        callbacks = dict[str, list[Any]]()
        for callback in (one for one in self.callback_handler.callbacks if isinstance(one, ExportableState)):
            callbacks.setdefault(type(callback).__name__, []).append(callback.state())
        note = self.replica.passes.note if self._result is None else self._result.share
        self._checkpoints.record(step, self.state, callbacks, note)

    def _keep_copy(self) -> None:
        """At a worker that may take over the run, keep the model of a step that worker 0 evaluates."""
        if self._copies is not None and self._checkpoints is not None and self._replica_options["rendezvous"].copy_to:
            self._copies.add(self.state.global_step, self.model)
            self._copies.prune(self._checkpoints.read_progress())

    @contextlib.contextmanager
    def _saving(self) -> Iterator[None]:
        """`_shipped`, with the `_data_state` of that model."""
        assert self.replica is not None
        if self.replica.worker.terms.has_several and self.args.save_strategy != "no":
            self._data_state = self.replica.data_state()
        try:
            with self._shipped():
                yield
        finally:
            self._data_state = None

    def _save_checkpoint(self, model: Any, trial: Any, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        checkpoints, state = self._checkpoints, self.state
        if checkpoints is None:
            this._save_checkpoint(model, trial, *args, **kwargs)
            return
        # these files come first, because a checkpoint counts as complete with the trainer's state
        folder = checkpoints.begin(state.global_step, state.best_global_step)
        if self._data_state is not None:
            (folder / DATA_STATE).write_text(dumps(self._data_state), encoding="utf-8")
        with self._own_rotation():
            this._save_checkpoint(model, trial, *args, **kwargs)
        checkpoints.rotate(self.args.save_total_limit, state.global_step, state.best_model_checkpoint)

    @contextlib.contextmanager
    def _own_rotation(self) -> Iterator[None]:
        """Inside of ``with``, the trainer deletes no checkpoint. It would count and delete those of any run."""
        self._limit, self.args.save_total_limit = self.args.save_total_limit, None
        try:
            yield
        finally:
            self._limit, self.args.save_total_limit = None, self._limit

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        if self.replica is not None:
            self._run_logs.complete(logs)
        this.log(logs, *args, **kwargs)

    # the end

    def _finish(self) -> Result:
        """Wait for the other workers, and put the result of the run into the model, unless that is done."""
        replica = self.replica
        assert replica is not None
        if self._result is None:
            if replica.main and not replica.worker.left and self.state.global_step < self.state.max_steps:
                replica.stop()  # a callback has ended the training early
            self._result = self._ending.enter_context(replica.finishing())
        return self._result

    def _finalize_training(self, *args: Any) -> Any:
        this: Any = super()
        result, checkpoints, state = self._finish(), self._checkpoints, self.state
        is_main = checkpoints is not None and self.is_world_process_zero()
        if checkpoints and is_main and self.args.load_best_model_at_end and state.best_model_checkpoint is None:
            self._replace_lost_best(checkpoints)
        if text := result.share("best checkpoint", dumps_note({name: getattr(state, name) for name in BEST}, float)):
            vars(state).update({name: value for name, value in json.loads(text).items() if name in BEST})
        own_loss = vars(self)["_total_loss_scalar"] + vars(self)["_tr_loss"].item()
        self._run_logs.before_end(result.ending.others if result.ending else None, own_loss, examples=args[1])
        with self._own_rotation() if is_main else contextlib.nullcontext():
            output = this._finalize_training(*args)
        if checkpoints and is_main and self.args.save_total_limit == 1 and state.best_model_checkpoint is not None:
            checkpoints.rotate(1, 0, state.best_model_checkpoint)
        if self._copies is not None and not is_main and result.ending is not None:  # else the host is lost
            self._copies.prune(None)
        return output._replace(training_loss=output.metrics.get("train_loss", output.training_loss))

    def _replace_lost_best(self, checkpoints: RunCheckpoints) -> None:
        """If the run's best checkpoint is not here, name the best model that is, with its own metric and step."""
        assert self.replica is not None
        args, state, best, copies = self.args, self.state, checkpoints.progress.best, self._copies
        if not best.place:
            return
        name, saved = f"eval_{args.metric_for_best_model.removeprefix('eval_')}", checkpoints.complete()
        lines = (line for line in state.log_history if name in line and line["step"] in saved)
        found = {saved[line["step"]]: (line[name], line["step"]) for line in lines}
        step = copies and copies.nearest(best.step)
        if copies and step and (weights := copies.read(step)) is not None:
            last = {key: value.to("cpu", copy=True) for key, value in self.model.state_dict().items() if key in weights}
            self.model.load_state_dict(weights, strict=False)
            with self._flow.at(step):
                found[folder := checkpoints.claim(checkpoints.folder / f"copy-of-step-{step}")] = (
                    self.evaluate()[name],
                    step,
                )
                self.save_model(str(folder), _internal_call=True)
            self.model.load_state_dict(last, strict=False)
        text = f"the run's best model, with the metric {best.metric:.6g}, was saved as {best.place}. In its place, it keeps "
        if found:
            path = (max if args.greater_is_better else min)(found, key=found.__getitem__)
            state.best_model_checkpoint, (state.best_metric, state.best_global_step) = str(path), found[path]
            text += f"{path}, of step {state.best_global_step}, with the metric {state.best_metric:.6g}"
        self.replica.worker.log.warning(f"worker 0: {text}{'the last model' * (not found)}")

    def _load_best_model(self) -> None:
        """The checkpoint may be only on the disk of worker 0, so its parameters travel through the run."""
        this: Any = super()
        is_here = self._checkpoints is not None and self._checkpoints.is_own(Path(self.state.best_model_checkpoint))
        if self._result is None or self.is_world_process_zero() or is_here:
            this._load_best_model()
        if self._result is not None:
            self._result.share_model()

    # tasks of worker 0

    def is_world_process_zero(self) -> bool:
        return (
            self.replica.main if self.replica is not None else self._replica_options["rendezvous"].worker in (None, 0)
        )

    def is_local_process_zero(self) -> bool:
        return self.is_world_process_zero()

    def _shipped(self) -> contextlib.AbstractContextManager[None]:
        """A context in which the model has the parameters of the run's current model."""
        return contextlib.nullcontext() if self.replica is None else self.replica.shipped()

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        with self._shipped():
            return this.evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        this: Any = super()
        with self._shipped():
            return this.predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        this: Any = super()
        if self.is_world_process_zero():
            hidden = self.args.save_total_limit
            self.args.save_total_limit = self._limit or hidden  # the arguments are saved too
            try:
                with self._shipped():
                    this.save_model(*args, **kwargs)
            finally:
                self.args.save_total_limit = hidden


class _NotSaving:
    """A mixin for the training arguments of all workers except 0, which then write and delete no files."""

    should_save = False

    def __reduce__(self) -> tuple[Any, ...]:
        return object.__new__, (type(self).__bases__[1],), vars(self)  # pickle could not find the extended class


class _Handler:
    """A mixin for the trainer's callback handler. It hides each `FILLER` from the callbacks."""

    _added = ("fillers",)
    fillers = 0

    def on_substep_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        this: Any = super()
        if not self.fillers:
            return this.on_substep_end(args, state, control, **kwargs)
        self.fillers -= 1
        return control


class _RunFlow(DefaultFlowCallback):
    """Decides when to log, evaluate and save. Counts the steps of all workers, also those that others have taken."""

    def __init__(self, trainer: Any) -> None:
        self.trainer, self.last_step = trainer, 0
        self._due: dict[str, list[int]] = {name: [] for name in ACTIONS}  # the steps that have asked for each

    def take_due(self, step: int) -> list[int]:
        """The numbers under which the trainer now acts, with the model of ``step``. All but the last only get checkpoints.

        They are the steps that have asked it to save, or else to evaluate or log. These may have gone to other workers,
        so checkpoints and logs have the numbers that they have alone. But a model never gets a number that is long past.
        """
        trainer, due, self._due = self.trainer, self._due, {name: [] for name in ACTIONS}
        state, name = trainer.state, next((name for name in ACTIONS if getattr(trainer.control, name)), "should_log")
        steps = due[name] if getattr(trainer.control, name) and due[name] else [state.global_step]
        if name == "should_log":
            return steps[-1:]
        interval = state.save_steps if name == "should_save" else state.eval_steps
        if not due[name]:  # the end of an epoch, or a callback's wish
            interval = trainer._steps.end - trainer._steps.first if trainer._steps.exhausted else 0
        near = [number for number in steps if trainer.replica.passes.is_near(number, interval, step)]
        if name == "should_evaluate":
            return near[-1:] or [step]
        if missed := steps[: len(steps) - len(near)]:
            named = f"step {missed[0]}" if len(missed) == 1 else f"the steps {missed[0]} to {missed[-1]}"
            trainer.replica.passes.warn_host(
                named, f"it has missed the checkpoints of {named}: the run is at step {step}"
            )
        return near[-(trainer.args.save_total_limit or 0) :] or [step]

    @contextlib.contextmanager
    def at(self, step: int) -> Iterator[None]:
        """A context in which the trainer is at ``step``."""
        trainer, shift = self.trainer, step - self.trainer.state.global_step
        trainer.state.global_step += shift
        trainer._globalstep_last_logged += shift
        try:
            yield
        finally:
            trainer.state.global_step -= shift
            trainer._globalstep_last_logged -= shift

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.last_step = state.global_step

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.trainer.accelerator.optimizer_step_was_skipped:
            report_skipped_step(self.trainer.replica)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        self.trainer._losses.clear()
        self.trainer._run_logs.add_step()
        step = self.trainer.replica.passes.position
        if step >= state.max_steps and self.trainer._steps.has_more():  # one that another worker has returned
            step = state.max_steps - 1
        return self._advance(step, args, state, control, **kwargs)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        steps: Steps = self.trainer._steps
        if self.trainer.replica.passes.stopped():
            control.should_training_stop = True
        elif steps.exhausted:
            control.should_epoch_stop = False  # checkpoints have it
            control = self._advance(steps.end, args, state, control, **kwargs)
            if steps.end == steps.first < state.max_steps:
                control.should_training_stop = True
                text = f"epoch {steps.epoch} has too few minibatches for a step: the training ends at step {steps.end}"
                self.trainer.replica.passes.warn_once("empty", text)
        return super().on_epoch_end(args, state, control, **kwargs)

    def _advance(self, step: int, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        """Set the trainer's ``global_step`` to the run's ``step``, and decide for all steps in between."""
        trainer, counted, steps = self.trainer, state.global_step, self.trainer._steps
        control.should_training_stop |= step >= state.max_steps
        minibatches = max(0, (step - steps.first) * args.gradient_accumulation_steps - trainer._lacking)
        state.epoch = steps.epoch + min(1.0, minibatches / trainer._epoch_length)
        step = max(step, self.last_step)  # less than `counted` after a minibatch that another worker has returned
        if follows(trainer.lr_scheduler) and steps.exhausted:  # for checkpoints, after the last steps of the others
            advance(trainer.lr_scheduler, step)
        # both are shifted, so that the trainer's means count the steps of this worker; `RunLogs` adds the others'
        trainer._globalstep_last_logged += step - counted
        if hasattr(trainer, "_initial_global_step"):
            trainer._initial_global_step += step - counted
        for state.global_step in range(self.last_step + 1, step + 1):
            asked = super().on_step_end(args, state, type(control)(), **kwargs)
            for name in (name for name in ACTIONS if getattr(asked, name)):
                setattr(control, name, True)
                self._due[name].append(state.global_step)
        state.global_step = self.last_step = step
        return control


def _add_loss(losses: list[Tensor], replica: Any, args: Any, kwargs: Any) -> Any:
    """A hook before `Replica.step`, which the trainer calls without a loss. ``losses`` are those of its minibatches,
    which the trainer has scaled so that they add up."""
    has_closure = any(argument is not None for argument in (*args[1:], *kwargs.values()))
    return None if has_closure or not losses else ((replica, torch.stack(losses).sum()), {})


def _set_epoch(loader: Any, epoch: int) -> None:
    """Pass the epoch to a loader and its samplers, as the trainer does."""
    for owner in loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None):
        if callable(set_epoch := getattr(owner, "set_epoch", None)):
            set_epoch(epoch)


def _refuse_repeats(args: Any) -> None:
    """Raise ``ValueError`` if a trainer of TRL reuses what it has generated for longer than a step."""
    iterations, parts = getattr(args, "num_iterations", 1), getattr(args, "steps_per_generation", None) or 1
    if args.gradient_accumulation_steps % (iterations * parts):
        raise ValueError(
            f"num_iterations = {iterations}, steps_per_generation = {parts}: {iterations * parts} minibatches in a row "
            "reuse the same completions, but their steps would go to different workers: make "
            f"gradient_accumulation_steps ({args.gradient_accumulation_steps}) a multiple of that, or use one worker"
        )


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """The entries of a parameter group that a program's arguments set. A scheduler may cycle the betas."""
    keys = *RATES, "weight_decay", "eps", *["betas"] * ("max_momentum" not in group)
    return {key: copy.deepcopy(group[key]) for key in keys if key in group}


def _restore_callbacks(callbacks: list[Any], states: dict[str, Any]) -> None:
    """Give callbacks, such as that for early stopping, the attributes that a checkpoint has saved."""
    for name, saved in states.items():
        alike = [one for one in callbacks if isinstance(one, ExportableState) and type(one).__name__ == name]
        for callback, state in zip(alike, saved[-len(alike) :] if isinstance(saved, list) else [saved], strict=False):
            known = callback.state().get("attributes", {})
            vars(callback).update({key: value for key, value in state.get("attributes", {}).items() if key in known})
