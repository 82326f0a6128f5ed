"""`TrainerRun`, the state that offbeat keeps for a distributed Hugging Face ``Trainer``.

The trainer has all of it in one attribute, because a subclass may use any other name for itself.
"""

import contextlib
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers.trainer_callback import ExportableState

from ..._base.log import WORKER
from ...patches import extend
from ...replica.data.passes import PassPlan
from ...replica.departure import Result
from ...replica.process import ONE, process_of
from ...replica.replica import Replica
from ...run_folder.model_file import TOKENIZER
from ...runtime.protocol.accounts.notes import TrainerStart
from ..accelerate.count import FOR_LOSS
from ..accelerate.state import present_process
from ..trainers import LibraryWorker, join_as_trainer, report_evaluation, report_lack
from .checkpoints import (
    EvaluatedCopies,
    RunCheckpoints,
    checkpoints_in,
    digest_of,
    is_here,
    is_leftover,
    remember_run,
    start_at,
)
from .flow import RunFlow, RunLogs
from .sharing import TOKENS, OperationCounts, TrainerEvaluation, TrainerStep, TrainerSums, TrlMetrics

NO_RESULTS = "_runtime", "_per_second", "_time", "epoch", "num_tokens", "num_input_tokens_seen"
"""The ends of the names of those metrics of an evaluation that say nothing about the model."""
USE_EVALUATION = "measure it in an evaluation. The logged loss covers all workers"
SAMPLED = (
    "with local SGD, the metrics that TRL logs during the training are means over this worker's minibatches, and "
    "num_tokens is left out. The loss and evaluations cover all workers"
)


class TrainerRun(LibraryWorker):
    """Joins the run for a ``trainer``, chooses the checkpoint at which it continues, and finishes.

    It also holds the objects that the trainer's mixins use during the training. ``options`` are arguments of `Replica`.
    """

    def __init__(self, trainer: Any, options: dict[str, Any]) -> None:
        self.trainer = trainer
        self.options = options
        self.process = process_of(options["rendezvous"])
        self.flow = RunFlow(trainer, lambda: self.replica, lambda: self.checkpoints, self._after_step)
        self.own_optimizer: Any = None
        self.asked_for: Any = None  # the script's ``resume_from_checkpoint``
        self.origin: str | None = None  # that checkpoint, if the run has begun at it and this is worker 0
        self.resumed: str | None = None  # the checkpoint that this process continues: the run's newest, or the origin
        self.start = TrainerStart()
        self.checkpoints: RunCheckpoints | None = None  # None if the script runs alone
        self.copies: EvaluatedCopies | None = None  # None unless the best model is needed, and the worker has a folder
        self.plan = PassPlan()
        self.operations = OperationCounts(trainer)
        self.shared_step: TrainerStep | None = None  # the present step, if the workers share it
        self.sums: TrainerSums | None = None  # None unless the run has several workers
        self.evaluation: TrainerEvaluation | None = None  # likewise
        self.lacks_tokens = False  # whether TRL's count of them misses the steps of other workers
        self.is_computing = False  # inside of `computing`
        self.step_minibatches = 0  # how many the present step has
        self.losses: list[Tensor] = []  # its parts of that step's loss
        self.ending = contextlib.ExitStack()
        self.result: Result | None = None
        self.is_by_default = False  # see `distribute_by_default`
        self.limit: int | None = None  # inside of `own_rotation`, the script's ``save_total_limit``
        self.data_state: dict[str, Any] | None = None  # inside of `saving`, if the run has several workers
        self.settled = 0  # the last step for which the trainer has logged, evaluated and saved all that was due
        self._unlogged: tuple[Tensor, int] | None = None  # see `restore_loss`
        self._logs: RunLogs | None = None

    @property
    def is_in_run(self) -> bool:
        """Whether the worker has joined, and has not left."""
        return self.replica is not None and not self.manager.worker.left

    @property
    def has_more_steps(self) -> bool:
        """Whether the present epoch has a further step for this worker."""
        return self.flow.steps is not None and self.flow.steps.has_more()

    @property
    def is_main_process(self) -> bool:
        """What accelerate's state says."""
        return self.process.is_main_process

    def note_gather(self, call: str) -> None:
        """Record that the program wants to combine values of all processes by this ``call``."""
        if self.trainer.is_in_train and not (self.is_computing and call == FOR_LOSS):
            self.process.note_own_minibatches(call, USE_EVALUATION)

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """The context of a micro-batch. What TRL gathers in it goes into its metrics, which a `TrainerStep` and
        `TrainerSums` complete."""
        is_trl = hasattr(self.trainer, "_metrics")  # unsloth copies its trainers into other modules
        is_trl = is_trl or any(kind.__module__.startswith("trl.") for kind in type(self.trainer).__mro__)
        if is_trl and self.shared_step is None and self.manager.worker.status.others.steps:
            self.lacks_tokens = True
            if self.manager.passes.is_main:
                self.manager.passes.host.warn_host("sampled metrics", SAMPLED)
        self.is_computing = True
        try:
            with self.process.complete() if is_trl else contextlib.nullcontext():
                yield
        finally:
            self.is_computing = False
        if is_trl and self.lacks_tokens:
            TrlMetrics(self.trainer, "train").lists.pop(TOKENS, None)

    def compute(self, compute: Callable[[Any], Tensor], inputs: Any) -> Tensor:
        """The loss of the trainer's next call of ``training_step``, which is ``compute`` for one micro-batch."""

        def own(micro_batch: Any) -> Tensor:
            self.flow.computed = self.manager.passes.cursor.position
            return compute(micro_batch)

        if self.sums is None:
            return own(inputs)
        self.sums.begin(self.manager.passes.cursor.position, self.shared_step is None or self.shared_step.is_taken_here)
        if self.shared_step is not None:
            return self.shared_step.training_step(own, self.sums)
        with self.sums.micro_batch():
            return own(inputs)

    @property
    def logs(self) -> RunLogs:
        assert self._logs is not None, "the training has not begun"
        return self._logs

    def begin_logs(self) -> None:
        self._logs = RunLogs(self.manager.passes, self.trainer.state)

    def asked_checkpoint(self) -> str | None:
        """The path that the script's ``resume_from_checkpoint`` stands for."""
        if self.asked_for is not True:
            return str(self.asked_for)
        return next(map(str, reversed(checkpoints_in(Path(self.trainer.args.output_dir)))), None)

    def resumable(self) -> str | None:
        """What the trainer may load before it joins. Only worker 0 of a new run needs the script's checkpoint."""
        rendezvous = self.options["rendezvous"]
        if rendezvous.worker or not (checkpoint := self.asked_checkpoint()) or not digest_of(Path(checkpoint)):
            return None
        folder = rendezvous.worker_folder
        return None if folder and is_leftover(Path(checkpoint), Path(folder)) else checkpoint

    def begin_in_run(self, checkpoints: RunCheckpoints, steps_per_epoch: int) -> None:
        """Take the run's start, which worker 0 sets in a new run, and choose the checkpoint to continue from."""
        replica, given, own = self.replica, self.origin, None
        assert replica is not None
        if replica.main and self.asked_for and given is None and not checkpoints.has_begun:
            if not (given := self.asked_checkpoint()) or not digest_of(Path(given)):
                raise ValueError(
                    f"resume_from_checkpoint = {self.asked_for!r}: there is no complete checkpoint in "
                    f"{given or self.trainer.args.output_dir}: name one, or leave the argument out"
                )
            self.trainer._load_from_checkpoint(given)  # the worker's folder was of an earlier run
        if replica.main:
            is_other = given and not checkpoints.is_own(Path(given))
            own = (
                start_at(Path(given), steps_per_epoch, self.trainer.args.ignore_data_skip)
                if given and is_other
                else TrainerStart()
            )
        self.start = checkpoints.agree_on_start(own)
        self.origin = given if own is not None and own.digest and own.digest == self.start.digest else None
        self.resumed = next(map(str, reversed(checkpoints.complete().values())), self.origin) if replica.main else None
        if replica.main and self.asked_for and not (self.origin or (given and checkpoints.is_own(Path(given)))):
            self.manager.passes.host.warn_host(
                "resume", "it ignores resume_from_checkpoint, and continues where the run is"
            )
        if folder := self.options["rendezvous"].worker_folder:
            remember_run(Path(folder), checkpoints.identity, self.start)
            self._save_tokenizer(Path(folder, TOKENIZER))
            if self.trainer.args.load_best_model_at_end:
                self.copies = EvaluatedCopies(Path(folder), checkpoints.identity, self.manager.passes)

    def _save_tokenizer(self, folder: Path) -> None:
        """Save what the trainer would save beside its model, for the run's result on this machine."""
        tokenizer = self.trainer.processing_class
        if tokenizer is None:
            tokenizer = getattr(self.trainer.data_collator, "tokenizer", None)
        if not hasattr(tokenizer, "save_pretrained"):
            return
        part = folder.with_suffix(".part")
        try:
            shutil.rmtree(part, ignore_errors=True)
            tokenizer.save_pretrained(str(part))
            shutil.rmtree(folder, ignore_errors=True)
            part.rename(folder)
        except Exception as error:  # of any tokenizer's own code: the training does not depend on it
            text = f"its tokenizer cannot be saved with the run's result ({error}): load that by its original name"
            self.manager.passes.host.warn_host("tokenizer", text)

    def report_evaluation(self, metrics: Any) -> None:
        """Tell the run the result of ``evaluate``, without its times."""
        if self.replica is not None and isinstance(metrics, dict):
            kept = {name: value for name, value in metrics.items() if not name.endswith(NO_RESULTS)}
            report_evaluation(self.manager.worker, kept, self._best_metric, bool(self.trainer.args.greater_is_better))

    def report_best_model(self) -> None:
        """Tell the run that the trainer has loaded its best checkpoint.

        ``best_metric`` may be of a step that has none.
        """
        state, name = self.trainer.state, self._best_metric
        step = str(state.best_model_checkpoint).rpartition("-")[2]
        logged = (entry[name] for entry in state.log_history if name in entry and str(entry.get("step")) == step)
        if self.replica is not None and (value := next(logged, state.best_metric)) is not None:
            self.manager.worker.observer.note_kept_model(name, float(value), bool(self.trainer.args.greater_is_better))

    @property
    def _best_metric(self) -> str:
        """The name of the metric by which the trainer chooses its best model."""
        return f"eval_{(self.trainer.args.metric_for_best_model or '').removeprefix('eval_')}"

    def note_unsaved(self, folder: str) -> None:
        """Say that this worker has left out a save to ``folder``. Its program may claim that the model is there."""
        if self.replica is not None and self.manager.worker.left:
            WORKER.info(
                f"worker {self.replica.id} saves nothing to {folder}: only the main worker does, on its own machine. "
                "This machine gets the model in the run's folder"
            )

    def continue_progress(self, checkpoints: RunCheckpoints) -> None:
        """Give the trainer's state what the run knows, whichever checkpoints this machine has."""
        assert self.replica is not None
        state, progress, best = self.trainer.state, checkpoints.progress, checkpoints.progress.best
        state.global_step = max(state.global_step, self.start.step, progress.step * self.replica.main)
        if not self.replica.main:
            return
        if not progress.step:
            if self.origin is not None:  # its best checkpoint is now the run's
                self.record(0)
            return
        _restore_callbacks(self.trainer.callback_handler.callbacks, progress.callbacks)
        state.best_metric, state.best_global_step = best.metric, best.step
        state.best_model_checkpoint = best.path if is_here(best) else None
        if best.place and not is_here(best):
            text = f"the best model so far, of step {best.step} with the metric {best.metric:.6g}, was saved as {best.place}"
            text += ", and is not on this machine"
            if self.copies is not None and (step := self.copies.nearest(best.step)) is not None:
                text += f". Unless a better one follows, this machine's copy of step {step} is evaluated in its place"
            self.manager.passes.host.warn_host("best", text)

    def continue_counters(self) -> None:
        """Let the run's checkpoints have what the trainer counts, and go back to that of the last one."""
        state = self.trainer.state
        if (saved := self.manager.checkpoints.keep_counters("trainer", self._counters)) is not None:
            state.global_step, state.epoch, state.log_history = saved["step"], saved["epoch"], saved["logs"]
            self.flow.overflows, self._unlogged = saved["overflows"], (saved["loss"], saved["unlogged"])
            if self.sums is not None:
                self.sums.load(saved.get("sums", {}))  # earlier releases have not kept them
        self.settled = state.global_step

    def _counters(self) -> dict[str, Any]:
        own, state = vars(self.trainer), self.trainer.state
        return {
            "step": self.settled,
            "epoch": state.epoch,
            "logs": list(state.log_history),
            "overflows": self.flow.overflows,
            "sums": {} if self.sums is None else self.sums.state(),
            "loss": own["_tr_loss"].clone(),
            "unlogged": state.global_step - own["_globalstep_last_logged"],
        }

    def restore_loss(self) -> None:
        """Give the trainer the sum and the number of its unlogged losses, once it has its variables."""
        if self._unlogged is not None:
            (loss, steps), own, self._unlogged = self._unlogged, vars(self.trainer), None
            own["_tr_loss"] += loss.to(own["_tr_loss"].device)
            own["_total_loss_scalar"] -= float(loss)  # the run's totals have it already
            own["_globalstep_last_logged"] -= steps

    def join(self) -> Replica:
        if self.replica is not None and self.manager.worker.left:
            if not self.manager.passes.alone:
                raise RuntimeError("train() was called again after this worker had left its run: start another run")
            self.replica = None
            self.trainer.optimizer = self.trainer.optimizer and self.own_optimizer
        if self.replica is None:
            self.trainer.create_optimizer()
            self.own_optimizer = self.trainer.optimizer
            replica = join_as_trainer(self.trainer.model, [self.trainer.optimizer], self.options)
            self.replica = self.trainer.optimizer = replica
            self.manager.sharing.expect_waits(in_any_step=True)  # callbacks see each step at each worker
            self.manager.metrics.cure = USE_EVALUATION
            self.losses = []
            self.sums = (
                TrainerSums(self.trainer, self.manager.sharing.state.note)
                if self.manager.worker.terms.has_several
                else None
            )
            replica.register_step_pre_hook(partial(_add_loss, self.losses))
            if not replica.main:
                extend(self.trainer.args, _NotSaving)
                if not self.options["rendezvous"].copy_to:  # it is in the folder of worker 0
                    handler = self.trainer.callback_handler
                    handler.callbacks = [one for one in handler.callbacks if not _is_evaluator(one)]
        return self.replica

    def _after_step(self) -> None:
        self.losses.clear()
        self.logs.add_step()

    def add_work(self, tokens: float = 0.0, operations: float = 0.0) -> None:
        """Add a minibatch of this worker to the run's totals of tokens and operations, before its step."""
        worker = self.manager.worker
        if (tokens or operations) and worker.terms.has_several:
            worker.reporter.report.work.append((float(tokens), float(operations)))

    def record(self, step: int) -> None:
        """Keep in the run that worker 0 has evaluated or saved at ``step``."""
        if self.checkpoints is None or self.replica is None:
            return
        callbacks = dict[str, list[Any]]()
        for callback in (one for one in self.trainer.callback_handler.callbacks if isinstance(one, ExportableState)):
            callbacks.setdefault(type(callback).__name__, []).append(callback.state())
        note = self.manager.passes.notes.write if self.result is None else self.result.share_note
        self.checkpoints.record(step, self.trainer.state, callbacks, note)

    def keep_copy(self) -> None:
        """At a worker that may take over the run, keep the model of a step that worker 0 evaluates."""
        if self.copies is not None and self.checkpoints is not None and self.options["rendezvous"].copy_to:
            self.manager.sharing.await_weights()
            self.copies.add(self.trainer.state.global_step, self.trainer.model)
            self.copies.prune(self.checkpoints.read_progress())

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """`showing_global_model`, with the `data_state` of that model."""
        assert self.replica is not None
        if self.manager.worker.terms.has_several and self.trainer.args.save_strategy != "no":
            self.data_state = self.replica.data_state()
        try:
            with self.showing_global_model():
                yield
        finally:
            self.data_state = None

    @contextlib.contextmanager
    def own_rotation(self) -> Iterator[None]:
        """Inside of ``with``, the trainer deletes no checkpoint. It would count and delete those of any run."""
        self.limit, self.trainer.args.save_total_limit = self.trainer.args.save_total_limit, None
        try:
            yield
        finally:
            self.limit, self.trainer.args.save_total_limit = None, self.limit

    def finish(self) -> Result:
        """Wait for the other workers, and put the result of the run into the model, unless that is done."""
        replica = self.replica
        assert replica is not None
        if self.result is None:
            if (
                replica.main
                and not self.manager.worker.left
                and self.trainer.state.global_step < self.trainer.state.max_steps
            ):
                replica.stop()  # a callback has ended the training early
            self.ending.enter_context(self.process.looping())
            self.result = self.ending.enter_context(replica.finishing())
        return self.result

    def replace_lost_best(self, checkpoints: RunCheckpoints) -> None:
        """If the run's best checkpoint is not here, name the best model that is, with its own metric and step."""
        args, state, best, copies = self.trainer.args, self.trainer.state, checkpoints.progress.best, self.copies
        if not best.place:
            return
        name, saved = self._best_metric, checkpoints.complete()
        lines = (line for line in state.log_history if name in line and line["step"] in saved)
        found = {saved[line["step"]]: (line[name], line["step"]) for line in lines}
        step = copies and copies.nearest(best.step)
        if copies and step and (weights := copies.read(step)) is not None:
            last = {
                key: value.to("cpu", copy=True)
                for key, value in self.trainer.model.state_dict().items()
                if key in weights
            }
            self.trainer.model.load_state_dict(weights, strict=False)
            with self.flow.at(step):
                found[folder := checkpoints.claim(checkpoints.folder / f"copy-of-step-{step}")] = (
                    self.trainer.evaluate()[name],
                    step,
                )
                self.trainer.save_model(str(folder), _internal_call=True)
            self.trainer.model.load_state_dict(last, strict=False)
        text = f"the run's best model, with the metric {best.metric:.6g}, was saved as {best.place}. In its place, it keeps "
        if found:
            path = (max if args.greater_is_better else min)(found, key=found.__getitem__)
            state.best_model_checkpoint, (state.best_metric, state.best_global_step) = str(path), found[path]
            text += f"{path}, of step {state.best_global_step}, with the metric {state.best_metric:.6g}"
        report_lack(self.manager.passes, text if found else f"{text}the last model")


class _NotSaving:
    """A mixin for the training arguments of all workers except 0, which then write and delete no files."""

    should_save = False
    world_size = ONE
    should_log = True  # as alone, but without a comparison of the index

    @property
    def process_index(self) -> int:
        return present_process().rank

    def __reduce__(self) -> tuple[Any, ...]:
        return object.__new__, (type(self).__bases__[1],), vars(self)  # pickle could not find the extended class


def _add_loss(losses: list[Tensor], replica: Any, args: Any, kwargs: Any) -> Any:
    """A hook before `Replica.step`, which the trainer calls without a loss. ``losses`` are those of its minibatches,
    which the trainer has scaled so that they add up."""
    has_closure = any(argument is not None for argument in (*args[1:], *kwargs.values()))
    return None if has_closure or not losses else ((replica, torch.stack(losses).sum()), {})


def _is_evaluator(callback: Any) -> bool:
    """Whether it is the one with which ``fit`` of sentence-transformers evaluates and saves, in any process."""
    kind = type(callback)
    return kind.__name__ == "EvaluatorCallback" and kind.__module__.startswith("sentence_transformers.")


def _restore_callbacks(callbacks: list[Any], states: dict[str, Any]) -> None:
    """Give callbacks, such as that for early stopping, the attributes that a checkpoint has saved."""
    for name, saved in states.items():
        alike = [one for one in callbacks if isinstance(one, ExportableState) and type(one).__name__ == name]
        for callback, state in zip(alike, saved[-len(alike) :] if isinstance(saved, list) else [saved], strict=False):
            known = callback.state().get("attributes", {})
            vars(callback).update({key: value for key, value in state.get("attributes", {}).items() if key in known})
