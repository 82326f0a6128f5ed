"""Makes the ``Trainer`` of Hugging Face's transformers a worker.

    trainer = Trainer(model=model, args=args, train_dataset=train, eval_dataset=valid)
    distribute(trainer, ob.methods.DiLoCo(period=50)).train()

`distribute` modifies an existing trainer of any subclass, so a script changes in only one place. The trainer keeps its
loop, arguments, data loader and samplers. It gets the minibatches that the run assigns to this worker, a `Replica` as
its optimizer, and the run's step count. A callback could not do any of this.

Scripts prepare their data before they have a trainer. So importing this module also lets
``TrainingArguments.main_process_first`` and accelerate's state know of the other workers of a machine.
"""

import contextlib
import copy
import functools
import os
import sys
from collections.abc import Callable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers
from transformers.trainer_utils import get_last_checkpoint

from ... import patches
from ..._base.json import dumps
from ..._base.porting import require_supported, version_numbers
from ...core.method import Method
from ...overlay.simulated.start import refuse_leftover
from ...patches import extend
from ...replica.data.passes import PassPlan
from ...replica.data.schedulers import advance, can_advance, follows, steps_taken
from ...replica.data.sources import inner_loader
from ...replica.replica import Replica
from ...replica.script_objects import ONE_MODEL
from ...runtime.protocol.accounts.notes import BEST_CHECKPOINT, TrainerStart
from ...runtime.rendezvous import Rendezvous
from ...shared_steps.script.micro_batches import MicroBatches
from ..trainers import DATA_STATE, Steps, begin_after_epochs, clip_mean_by_norm
from .checkpoints import (
    RunCheckpoints,
    saved_step,
    start_at,
)
from .flow import RunHandler
from .sharing import STATE_CURE, TrainerEvaluation, TrainerStep, obstacle, watch_readers

if os.environ.get("OFFBEAT_SERVER"):  # a launched script learns this before it loads its model
    require_supported(transformers.__version__)
from transformers.trainer_utils import has_length

from ..accelerate.state import GatheringAccelerator, answer_for, present_process
from .run import TrainerRun

if TYPE_CHECKING:
    from transformers import Trainer as TrainerBase
else:
    TrainerBase = object  # see `extend`

SHORT_STEP = (5, 27, 1)
"""The first version that takes a step on the last minibatches of a stream. Earlier ones add them to the next step."""
BEST = "best_metric", "best_global_step", "best_model_checkpoint"
LR_KEYS = "lr", "initial_lr", "max_lr", "min_lr"
"""The entries of a parameter group that follow from the program's learning rate."""
FILLER: Any = object()
"""Stands for a minibatch that a short step lacks. The trainer steps after a fixed number of them."""


def distribute[T: transformers.Trainer](
    trainer: T,
    method: Method | None = None,
    *,
    default: Method | None = None,
    rendezvous: Rendezvous | None = None,
    buffers: Any = "fresh",
    watchdog: bool = True,
    adapt: bool | None = None,
) -> T:
    """Make ``trainer`` a worker of the run, and return it. The other arguments are those of `Replica`.

    - *Optimizer.* If the method updates the model on the workers (the automatic mode, DiLoCo, LocalSGD, ...), the
      trainer's optimizer takes the steps. Otherwise (DANA, ASGD, ...) the method takes them with that optimizer's
      settings, or with only its learning rate if the other settings do not apply.
    - *Steps.* Epochs, ``max_steps``, the learning rate schedule, ``global_step``, and the intervals for logging,
      evaluating and saving count the steps of all workers together.
    - *Accumulation.* In the automatic mode, the workers share the micro-batches of each step if their links are fast
      enough. Worker 0 then takes every step, as it would alone.
    - *Callbacks* see each of these steps once and in order, on every worker.
    - *Worker 0* logs, evaluates and saves, using the run's current model. If it stops early, the run ends for all
      workers. ``trainer.is_world_process_zero()`` is True only on this worker.
    - *End.* ``train`` returns when all workers have finished. Each then has the final model, or the best checkpoint.

    Raises ``ValueError`` if the trainer has settings that are not supported.
    """
    args = trainer.args
    require_supported(transformers.__version__)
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
    if (earlier := vars(trainer).get("_offbeat")) is not None and not earlier.is_by_default:
        raise ValueError("this trainer is distributed already")
    options = {"method": method, "default": default, "buffers": buffers, "watchdog": watchdog, "adapt": adapt}
    run = TrainerRun(trainer, options | {"rendezvous": rendezvous or Rendezvous.read()})
    vars(extend(trainer, _Distributed))["_offbeat"] = run
    vars(extend(trainer.callback_handler, RunHandler))["_offbeat"] = run.flow
    _adapt_accelerator(run)
    return trainer


def _adapt_accelerator(run: TrainerRun) -> None:
    if run.options["rendezvous"].servers:
        extend(run.trainer.accelerator, GatheringAccelerator)
        answer_for(run)


def distribute_by_default(trainer: transformers.Trainer) -> None:
    """`distribute` for ``offbeat launch --trainer``. The script may still call that itself, with its own arguments."""
    vars(distribute(trainer))["_offbeat"].is_by_default = True


def _with_neighbours(_: str, among_ranks: Callable[..., Any]) -> Callable[..., Any]:
    """``TrainingArguments.main_process_first`` by itself knows only the ranks of a process group."""

    @contextlib.contextmanager
    def main_process_first(args: Any, *more: Any, **named: Any) -> Iterator[None]:
        with among_ranks(args, *more, **named) if args.world_size > 1 else present_process().main_first():
            yield

    return main_process_first


patches.replace(patches.MAIN_FIRST, _with_neighbours)


class _Precomputing:
    """A mixin for TRL's trainers that lets each worker precompute the reference model's log probabilities for itself.

    TRL's main process caches them in a folder of its own, which the other workers could not read.
    """

    def _precompute_ref_logps(self, *args: Any, **kwargs: Any) -> Any:
        with present_process().as_if_alone():
            return super()._precompute_ref_logps(*args, **kwargs)  # type: ignore[misc]


def after_constructor(then: Callable[[Any], object]) -> None:
    """Let each new trainer of this process, also of a subclass, be passed to ``then``."""

    def extended(_: str, create: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(create)
        def __init__(trainer: Any, *args: Any, **kwargs: Any) -> None:
            create(trainer, *args, **kwargs)
            then(trainer)

        return __init__

    patches.replace(patches.TRAINER, extended)


if os.environ.get("OFFBEAT_SERVER"):  # TRL precomputes in its constructor, before a script can `distribute` its trainer
    after_constructor(lambda trainer: hasattr(trainer, "_precompute_ref_logps") and extend(trainer, _Precomputing))


def _training_step(
    run: TrainerRun, compute: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any
) -> Any:
    """The trainer's call of ``training_step``, which is ``compute`` without offbeat."""
    if inputs is FILLER:
        return torch.zeros((), device=run.trainer.args.device)
    if not run.is_in_run or run.is_computing:
        return compute(model, inputs, *args, **kwargs)
    run.trainer.current_gradient_accumulation_steps = run.step_minibatches
    with run.computing():
        loss = run.compute(lambda own: compute(model, own, *args, **kwargs), inputs)
    run.losses.append(loss.detach())
    return loss


class _Distributed(TrainerBase):
    """The mixin that `distribute` adds to a trainer. It overrides the methods that depend on the other workers."""

    __added__ = "_offbeat", "replica"
    args: Any
    state: Any
    control: Any
    optimizer: Any
    lr_scheduler: Any
    callback_handler: Any
    _offbeat: TrainerRun

    if not TYPE_CHECKING:

        def __getattribute__(self, name: str) -> Any:
            """Let the run's `TrainerSums` see which attributes the program reads."""
            value = super().__getattribute__(name)
            run = object.__getattribute__(self, "__dict__").get("_offbeat")
            if run is not None and run.sums is not None:
                run.sums.note_read(name, value)
            return value

    @property
    def replica(self) -> Replica | None:
        """None until ``train`` is called."""
        return self._offbeat.replica

    def train(self, *args: Any, **kwargs: Any) -> Any:
        run = self._offbeat
        run.result = None
        _adapt_accelerator(run)  # other arguments may have reset its state
        run.asked_for = args[0] if args else kwargs.get("resume_from_checkpoint")
        if run.asked_for and run.options["rendezvous"].simulation and (output := self.args.output_dir):
            last = get_last_checkpoint(output) if run.asked_for is True and os.path.isdir(output) else run.asked_for
            refuse_leftover(os.fspath(last) if isinstance(last, str | os.PathLike) else output, output)
        if run.asked_for and run.options["rendezvous"].servers:
            if args:
                args = run.resumable(), *args[1:]
            else:
                kwargs["resume_from_checkpoint"] = run.resumable()
        with contextlib.ExitStack() as run.ending:
            if (
                wrapper := vars(self).get("training_step")
            ) is not None:  # it must get the micro-batches that are computed
                vars(self)["training_step"] = functools.partial(_training_step, run, wrapper)
                run.ending.callback(vars(self).update, training_step=wrapper)
            return super().train(*args, **kwargs)

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> Any:
        if self._offbeat.options["rendezvous"].has_run:
            raise ValueError(f"hyperparameter_search trains several models, and {ONE_MODEL}")
        return super().hyperparameter_search(*args, **kwargs)

    # the beginning

    def set_initial_training_values(self, args: Any, *more: Any, **named: Any) -> Any:
        """Join the run, and take the steps of worker 0 before a schedule or an interval is derived from them."""
        *_, own = super().set_initial_training_values(args, *more, **named)
        self._offbeat.join()
        if (steps := self._offbeat.manager.passes.length.stop(own, may_grow=True)) != own:
            args.max_steps = steps
        return super().set_initial_training_values(args, *more, **named)

    def _init_training_state(
        self, max_steps: int, steps_per_epoch: int, epochs: int, checkpoint: str | None, trial: Any
    ) -> tuple[int, int]:
        """``checkpoint`` says where a new run starts; a run in progress keeps its own position."""
        run = self._offbeat
        replica, run.checkpoints, run.copies = run.join(), None, None
        run.origin = run.resumed = checkpoint
        if not run.manager.passes.alone:
            run.checkpoints = RunCheckpoints(run.manager.passes, Path(super()._get_output_dir(trial)))
            run.begin_in_run(run.checkpoints, steps_per_epoch)
        else:
            run.start = (
                start_at(Path(checkpoint), steps_per_epoch, self.args.ignore_data_skip)
                if checkpoint
                else TrainerStart()
            )
        super()._init_training_state(max_steps, steps_per_epoch, epochs, run.resumed, trial)
        if run.start.data is not None:
            replica.load_data_state(run.start.data)
        short_step = version_numbers(transformers.__version__) >= SHORT_STEP
        run.plan = PassPlan(start=run.start.skipped, stop=max_steps, short_step=short_step)
        if run.checkpoints is not None:
            run.continue_progress(run.checkpoints)
            run.continue_counters()
        run.begin_logs()
        return run.start.epoch, 0

    def create_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        return self.optimizer if self._offbeat.is_in_run else super().create_optimizer(*args, **kwargs)

    def _prepare_for_training(self, max_steps: int, loader: Any, checkpoint: str | None) -> Any:
        run = self._offbeat
        if name := inner_loader(loader):
            raise ValueError(
                f"{type(self).__name__} trains on a {type(loader).__name__}, whose minibatches cannot be shared because it "
                f"wraps a DataLoader (its {name}): let get_train_dataloader return a DataLoader, or train without offbeat"
            )
        if run.manager.worker.terms.has_several:
            _refuse_repeats(self.args)
        run.manager.share_steps(self.accelerator.scaler)
        run.manager.sharing.settings.before_job = run.flow.begin_ahead
        run.manager.sharing.state.cure = STATE_CURE
        if run.sums is not None:
            run.manager.sharing.state.add("trainer", self, run.sums.carried)
            run.evaluation = TrainerEvaluation(self, run.manager.sharing, run.manager.process, super().prediction_step)
        watch_readers(self, run.manager.sharing)
        if reason := obstacle(self):
            run.manager.sharing.rule_out(reason)
        prepared = super()._prepare_for_training(max_steps, loader, run.resumed)
        # the trainer has moved their states, or loaded older ones
        run.manager.restore_optimizers(since=(loaded := (run.resumed and saved_step(Path(run.resumed))) or 0))
        if loaded:
            run.manager.checkpoints.loaded_step = loaded
        name = type(self.lr_scheduler).__name__
        # these two step after the evaluations of worker 0, whose new learning rate becomes that of all workers
        if not (isinstance(self.lr_scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau) or name == "GreedyLR"):
            run.manager.schedulers.follow(
                self.lr_scheduler, lambda: run.manager.passes.cursor.position - run.flow.overflows
            )
        else:
            run.manager.schedulers.others.append(self.lr_scheduler)
        return prepared

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        """In a run the program's settings win over the checkpoint's, because the other workers have only those."""
        run = self._offbeat
        if checkpoint is None or self.replica is None or run.manager.passes.alone:
            super()._load_optimizer_and_scheduler(checkpoint)
            return
        scheduler, program = self.lr_scheduler, [_settings(group) for group in self.optimizer.param_groups]
        fresh = copy.deepcopy(scheduler.state_dict())
        super()._load_optimizer_and_scheduler(checkpoint)
        groups, changes = self.optimizer.param_groups, dict[str, None]()
        for group, own in zip(groups, program, strict=True):
            for key in (key for key in own if key in group and key not in set(LR_KEYS) - {"initial_lr"}):
                if own[key] != group[key]:
                    new, old = (f"{one[key]:g}" if isinstance(one[key], float) else one[key] for one in (own, group))
                    changes[f"{key.removeprefix('initial_')}={new} for {old}"] = None
        has_other_lr = any(a.get("initial_lr") != b.get("initial_lr") for a, b in zip(groups, program, strict=True))
        for group, own in zip(groups, program, strict=True):
            group.update({key: value for key, value in own.items() if has_other_lr or key not in LR_KEYS})
        if has_other_lr and can_advance(scheduler):
            steps = steps_taken(scheduler)
            scheduler.load_state_dict(fresh)
            advance(scheduler, steps)
        if changes:
            text = f"it takes its program's settings, and not those of {checkpoint}: {', '.join(list(changes)[:6])}"
            run.manager.passes.host.warn_host("program", text)

    # one epoch

    def _run_epoch(self, *, epoch: int, train_dataloader: Any, **kwargs: Any) -> None:  # type: ignore[override]
        """Let the trainer run the steps that this worker gets. The last epoch always ends, also without a step."""
        run = self._offbeat
        loader, plan, epochs = train_dataloader, run.plan, self.state.num_train_epochs
        is_sized, is_first = has_length(loader), epoch == kwargs["epochs_trained"]
        if is_first and is_sized and epoch and run.start.data is None and run.manager.passes.is_main:
            begin_after_epochs(run.manager.passes, epoch, kwargs["num_update_steps_per_epoch"])
        if epoch < min(run.manager.passes.host.run_epoch(epochs if is_sized else 0), epochs - 1):
            return
        plan = plan._replace(set_epoch=lambda number: _set_epoch(loader, number))
        if is_first and self.args.ignore_data_skip and not is_sized:
            plan = plan._replace(first=plan.start)
        run.restore_loss()
        run.flow.epoch_length, run.flow.lacking = kwargs["steps_in_epoch"], 0
        run.flow.steps = Steps(run.manager, loader, epoch, self.args.gradient_accumulation_steps, plan)
        with contextlib.closing(run.flow.steps) as steps:
            # as in the trainer, random states are loaded before the epoch, or after the minibatches that are skipped
            resumed = run.origin if is_first and not run.manager.checkpoints.is_exact else None
            is_within = plan.start % kwargs["num_update_steps_per_epoch"] > 0
            super()._load_rng_state(None if is_within else resumed)
            head = list(islice(steps, 1))
            super()._load_rng_state(resumed if is_within else None)
            if head:
                unbounded = {"steps_in_epoch": sys.maxsize, "num_update_steps_per_epoch": sys.maxsize}
                kwargs |= unbounded | {"resume_from_checkpoint": None}
                super()._run_epoch(epoch=epoch, train_dataloader=chain(head, steps), **kwargs)
            else:  # the trainer would take it for the end of the data
                self.control = self.callback_handler.on_epoch_end(self.args, self.state, self.control)
                rest = kwargs["trial"], epoch, kwargs["ignore_keys_for_eval"], kwargs["start_time"]
                self._maybe_log_save_evaluate(vars(self)["_tr_loss"], None, kwargs["model"], *rest)

    def get_batch_samples(self, epoch_iterator: Iterator[MicroBatches[Any]], num_batches: int, device: Any) -> Any:
        run = self._offbeat
        step = next(epoch_iterator, None)
        if step is None:
            self.control.should_epoch_stop = True
            return [], None
        steps, position = run.flow.steps, run.manager.passes.cursor.position
        if follows(self.lr_scheduler):
            advance(self.lr_scheduler, position - 1 - run.flow.overflows)  # by the steps of the other workers
        with run.process.complete():
            minibatches, items = super().get_batch_samples(iter(step.all), len(step), device)
        is_shared = step.part.is_shared and len(minibatches) == len(step)
        run.shared_step = TrainerStep(self, step, minibatches) if is_shared else None
        run.step_minibatches = len(minibatches)
        run.flow.is_rest_of_stream = is_rest = position < steps.first + steps.done  # see `SHORT_STEP`
        run.flow.fillers = run.flow.lacking = 0 if is_rest else num_batches - len(minibatches)
        return [FILLER] * run.flow.lacking + minibatches, items

    def training_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        return _training_step(self._offbeat, super().training_step, model, inputs, *args, **kwargs)

    def _clip_grad_norm(self, model: Any) -> Any:
        if not self._offbeat.clips_mean:
            return super()._clip_grad_norm(model)
        self.accelerator.unscale_gradients()
        return clip_mean_by_norm(self._offbeat.manager, model.parameters(), self.args.max_grad_norm)

    def floating_point_ops(self, inputs: Any) -> Any:
        operations = 0 if inputs is FILLER else self._offbeat.operations.of(inputs, super().floating_point_ops)
        if self.replica is not None:
            self._offbeat.add_work(operations=operations)
        return operations

    def _track_num_input_tokens(self, inputs: Any) -> None:
        if inputs is not FILLER:
            before = self.state.num_input_tokens_seen
            with self._offbeat.process.complete():
                super()._track_num_input_tokens(inputs)
            self._offbeat.add_work(tokens=self.state.num_input_tokens_seen - before)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        run = self._offbeat
        control, replica = self.control, self.replica
        assert replica is not None
        is_evaluated = self.args.eval_strategy != "no"
        if is_evaluated and (control.should_training_stop or (control.should_evaluate and not run.has_more_steps)):
            run.manager.sharing.help_evaluate()
        if control.should_training_stop and not (is_evaluated and run.manager.leads):  # else helpers stay for that
            run.finish()
        if not replica.main:
            if control.should_evaluate and run.result is None:
                run.keep_copy()
            control.should_log = control.should_evaluate = control.should_save = False
        elif run.checkpoints is not None and 0 < self.state.global_step <= run.checkpoints.done:
            control.should_evaluate = control.should_save = False  # an earlier process has, with the model of that step
        run.logs.before_log(self.state.global_step - vars(self)["_globalstep_last_logged"])
        is_due = control.should_evaluate or control.should_save
        # once for both, so that a checkpoint has the parameters that were evaluated
        with run.saving() if is_due else contextlib.nullcontext():
            step = self.state.global_step
            if (
                is_due and run.manager.worker.terms.has_several and not run.manager.worker.left
            ):  # this one may have been away
                step = max(step, min(run.start.step + run.logs.run_steps(), self.state.max_steps - 1))
            *earlier, last = run.flow.take_due(step)
            for number in earlier:
                with run.flow.at(number):
                    self._save_checkpoint(*args[2:4])
                    self.callback_handler.on_save(self.args, self.state, control)
                control.should_save = True
            with run.flow.at(last):
                if control.should_log and (loss := run.logs.loss_without_own_step()) is not None:
                    self.log({"loss": loss, "learning_rate": super()._get_learning_rate()})
                super()._maybe_log_save_evaluate(*args, **kwargs)
            if is_due:
                run.record(last)
        run.settled = self.state.global_step

    def _save_checkpoint(self, model: Any, trial: Any, *args: Any, **kwargs: Any) -> None:
        run = self._offbeat
        checkpoints, state = run.checkpoints, self.state
        if checkpoints is None:
            super()._save_checkpoint(model, trial, *args, **kwargs)
            return
        # these files come first, because a checkpoint counts as complete with the trainer's state
        folder = checkpoints.begin(state.global_step, state.best_global_step)
        if run.data_state is not None:
            (folder / DATA_STATE).write_text(dumps(run.data_state), encoding="utf-8")
        with run.own_rotation():
            super()._save_checkpoint(model, trial, *args, **kwargs)
        checkpoints.rotate(self.args.save_total_limit, state.global_step, state.best_model_checkpoint)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """A loss is logged for each step that has asked for that since the last one: see `RunFlow.take_logged`."""
        run = self._offbeat
        if run.replica is not None:
            run.logs.complete(logs)
        *earlier, last = ("loss" in logs and run.flow.take_logged()) or [self.state.global_step]
        for number in earlier:
            with run.flow.at(number):  # a subclass adds its own metrics, which it has only once
                transformers.Trainer.log(run.trainer, dict(logs), *args, **kwargs)
        with run.flow.at(last) if run.replica is not None else contextlib.nullcontext():
            super().log(logs, *args, **kwargs)

    # the end

    def _finalize_training(self, *args: Any) -> Any:
        run = self._offbeat
        result, checkpoints, state = run.finish(), run.checkpoints, self.state
        is_main = checkpoints is not None and self.is_world_process_zero()
        if checkpoints and is_main and self.args.load_best_model_at_end and state.best_model_checkpoint is None:
            run.replace_lost_best(checkpoints)
        if best := result.share_note(BEST_CHECKPOINT, {name: getattr(state, name) for name in BEST}):
            vars(state).update({name: value for name, value in best.items() if name in BEST})
        own_loss = vars(self)["_total_loss_scalar"] + vars(self)["_tr_loss"].item()
        run.logs.before_end(result.ending.others if result.ending else None, own_loss, examples=args[1])
        with run.own_rotation() if is_main else contextlib.nullcontext():
            output = super()._finalize_training(*args)
        if checkpoints and is_main and self.args.save_total_limit == 1 and state.best_model_checkpoint is not None:
            checkpoints.rotate(1, 0, state.best_model_checkpoint)
        if run.copies is not None and not is_main and result.ending is not None:  # else the host is lost
            run.copies.prune(None)
        return output._replace(training_loss=output.metrics.get("train_loss", output.training_loss))

    def _load_best_model(self) -> None:
        """The checkpoint may be only on the disk of worker 0, so its parameters travel through the run."""
        run = self._offbeat
        is_here = run.checkpoints is not None and run.checkpoints.is_own(Path(self.state.best_model_checkpoint))
        if run.result is None or self.is_world_process_zero() or is_here:
            super()._load_best_model()
        if run.result is not None:
            run.result.share_model()
        run.report_best_model()

    # tasks of worker 0

    def is_world_process_zero(self) -> bool:
        return (
            self.replica.main if self.replica is not None else self._offbeat.options["rendezvous"].worker in (None, 0)
        )

    def is_local_process_zero(self) -> bool:
        return self.is_world_process_zero()

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Only worker 0 evaluates for ``eval_on_start``, and not again when it continues from the run's checkpoint."""
        run = self._offbeat
        is_start = kwargs.get("skip_scheduler") and run.is_in_run
        is_repeated = is_start and run.manager.checkpoints.is_exact and self.state.global_step > run.start.step
        if is_start and (is_repeated or not run.manager.passes.is_main):
            return {}
        return super()._evaluate(*args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        with self._offbeat.showing_global_model(), self._offbeat.process.complete():
            metrics = super().evaluate(*args, **kwargs)
        self._offbeat.report_evaluation(metrics)
        return metrics

    def evaluation_loop(self, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        run = self._offbeat
        if run.evaluation is None or not (run.manager.leads and has_length(dataloader)):
            return super().evaluation_loop(dataloader, *args, **kwargs)
        loader: Any = run.evaluation.divided(dataloader)
        try:
            return super().evaluation_loop(loader, *args, **kwargs)
        finally:
            run.evaluation.end()
            self.callback_handler.eval_dataloader = dataloader

    def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
        if self._offbeat.evaluation is None:
            return super().prediction_step(*args, **kwargs)
        return self._offbeat.evaluation.prediction_step(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        with self._offbeat.showing_global_model(), self._offbeat.process.complete():
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        run = self._offbeat
        if self.is_world_process_zero():
            hidden = self.args.save_total_limit
            self.args.save_total_limit = run.limit or hidden  # the arguments are saved too
            try:
                with run.showing_global_model():
                    super().save_model(*args, **kwargs)
            finally:
                self.args.save_total_limit = hidden
        else:
            run.note_unsaved((args[0] if args else kwargs.get("output_dir")) or self.args.output_dir)


def _set_epoch(loader: Any, epoch: int) -> None:
    """Pass the epoch to a loader and its samplers, as the trainer does."""
    for owner in loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None):
        if callable(set_epoch := getattr(owner, "set_epoch", None)):
            set_epoch(epoch)


def _refuse_repeats(args: Any) -> None:
    """Raise ``ValueError`` if a trainer of TRL reuses what it has generated for longer than a step."""
    iterations, parts = getattr(args, "num_iterations", 1), getattr(args, "steps_per_generation", None) or 1
    size = args.gradient_accumulation_steps
    if size % (iterations * parts):
        cure = "set num_iterations=1" if iterations > 1 else ""
        if size % parts:
            cure += f"{' and ' if cure else 'set '}steps_per_generation={size}, as gradient_accumulation_steps"
        raise ValueError(
            f"num_iterations = {iterations}, steps_per_generation = {parts}: {iterations * parts} minibatches in a row "
            f"reuse the same completions, but their steps would go to different workers: {cure}, or train on one machine"
        )


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """The entries of a parameter group that a program's arguments set. A scheduler may cycle the betas."""
    keys = *LR_KEYS, "weight_decay", "eps", *([] if "max_momentum" in group else ["betas"])
    return {key: copy.deepcopy(group[key]) for key in keys if key in group}
