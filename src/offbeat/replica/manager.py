"""`ReplicaManager`, the internal object behind a `Replica`.

A replica is built in three stages, each from the result of the one before:

1. `joining.prepare_script` checks the arguments, and wraps the script's model and optimizer.
2. `joining.join_run` connects to the run, and loads its parameters into the model.
3. `ReplicaManager` creates the parts that follow the run: passes, schedule, saved state, shared steps and checks.
"""

import contextlib
import math
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Literal, Protocol, SupportsFloat, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from .._base.log import WORKER
from ..core.method import ServerMethod
from ..errors import MustRestart
from ..launcher.hosting import worker_folder
from ..model.layout import unwrapped_name
from ..runtime.protocol.accounts.requests import StopRun
from ..runtime.worker.describe import adapts_pretrained
from ..shared_steps.script.steps import SharedSteps
from .bystanders import MetricWatch, refuse_plain_fabric
from .checkpoints import CheckpointManager
from .data.guesses import Skips
from .data.learning_rates import RunLRs
from .data.passes import Passes
from .data.schedulers import Schedulers
from .data.settings import RunSettings
from .departure import Departure, Result
from .evaluations import EvaluationWatch
from .intervals import Intervals
from .joining import ScriptSetup, register
from .model_sync import ModelSync
from .optim.mixed_precision import GradientScaling, ScalerReader
from .optim.optimizer import OptimizerBinding, needs_gradients, stepped_beside
from .per_worker import is_meant, with_way_out
from .process import WorkerProcess, process_of
from .process_group import GroupGuard
from .script_objects import EACH_IS_MAIN, callable_modules, is_prepared, require_step
from .script_state import KeptObjects, ScheduleState
from .stepper import Closure, Loss, Stepper
from .worker_files import RunDecay, WorkerFiles


class SharedScript:
    """Gives shared steps access to a replica's parts. It implements `Script`, which documents its members."""

    def __init__(self, model: nn.Module, passes: Passes, checkpoints: CheckpointManager) -> None:
        sync = passes.model
        self._passes = passes
        self.model = model
        self.weights = sync.flat
        self.optimizers = sync.binding.all_given
        self.notes = passes.notes
        self.warn = passes.host.warn_host
        self.refuse = passes.host.refuse
        self.request = passes.host.request
        self.driving = passes.guard.driving
        self.begin_step = checkpoints.begin_step
        self.keep_counters = checkpoints.keep_counters
        self.go_back = checkpoints.go_back
        self.settle = sync.settle
        self.note_edit = sync.last_values.note_edit
        self.exchanging = sync.exchanging
        self.change_engine = sync.change_engine
        self.follow = sync.follow
        self.end_job = sync.end_job

    @property
    def position(self) -> int:
        return self._passes.cursor.position

    @property
    def is_at_end(self) -> bool:
        return self._passes.is_at_end

    @property
    def evaluations(self) -> int:
        return self._passes.model.showings

    @property
    def lapse(self) -> str:
        return self._passes.lapse

    @property
    def expects_edit(self) -> bool:
        return self._passes.model.last_values.expects_edit

    def report_wrong_value(self, text: str) -> None:
        if not is_meant("metric"):
            self._passes.host.tell(with_way_out("metric", text), is_lacking=True)


class Facade(Protocol):
    """What a manager uses of its `Replica`: an optimizer's attributes, and methods that a subclass may override."""

    param_groups: list[dict[str, Any]]
    state: defaultdict[Tensor, Any]
    defaults: dict[str, Any]

    def train(self) -> None: ...

    def finish(self) -> None: ...

    def leave(self, done: bool = True) -> None: ...


class ReplicaManager:
    """Owns the parts of one replica, and calls them in the right order for a step, an evaluation and the end.

    Scripts use `Replica`, which documents the behaviour. Integrations need more, because their libraries own the loop,
    the schedulers and the checkpoints. They get the manager from `manager_of`, and call its parts directly.

    Only the script's thread calls it. It refers to its replica weakly, because a worker leaves the run when the script
    drops its replica. So whoever keeps a manager must keep the replica too.

    Attributes:
        worker: Runs the method's loop, and talks to the host.
        guard: Makes the worker leave the run, however the script ends.
        binding: Puts the script's optimizer into the method.
        sync: Writes parameters into the script's model, and passes the script's edits on.
        passes: Tracks the position in the data, and carries requests, warnings and refusals to the host.
        run_lrs: Gives all workers the learning rates that a script sets by hand.
        schedulers: Makes learning rate schedulers follow the progress of the run.
        kept: Stores the script's small registered objects in the run.
        intervals: Finds the steps at which the main worker logs or saves.
        files: Keeps the optimizer's state on the worker's disk. None without a folder, and with several ranks.
        checkpoints: Writes and restores the main worker's checkpoints in a run with shared steps.
        sharing: Gives the script the loop of its role: leading, helping or taking whole steps.
        stepper: Turns the model's gradients into a step of the worker.
        evaluations: Detects the evaluations of a simulated script or a script for DDP. None for other scripts.
        process: Answers a library's questions about ranks, barriers and gathers.
        metrics: Refuses metrics of torchmetrics that would cover only this worker.
    """

    def __init__(
        self,
        replica: Facade,
        setup: ScriptSetup,
        sync: ModelSync,
        max_steps: int | None,
        watchdog: bool,
        watch_evaluations: Callable[[Passes], EvaluationWatch | None],
    ) -> None:
        self._replica = weakref.ref(replica)
        self._rendezvous = rendezvous = setup.rendezvous
        self.model, self.flat, self.ranks, self.binding = setup.model, setup.flat, setup.ranks, setup.binding
        self.parameter_guard = setup.parameter_guard
        self.sync, self.worker, self.guard = sync, sync.worker, sync.guard
        self._scaler_reader = ScalerReader()
        self._is_in_eval_mode = False  # whether `set_optimizer_mode` has switched an optimizer to it
        self._showings = 0  # how many contexts of `showing_global_model` are open
        self.share_groups()

        self.passes = passes = _follow_passes(setup, sync, max_steps)
        folder = worker_folder(rendezvous)
        self.files = WorkerFiles(folder, self.worker, self.binding) if folder and self.ranks.size == 1 else None
        self.run_lrs, self.schedulers, self._settings = _follow_schedule(passes, self.binding, self._replica)
        schedule = ScheduleState(self.run_lrs, self.schedulers)
        self.kept, self.intervals, self.checkpoints = _keep_state(passes, self.model, self.files, schedule)

        self._restored_step = None if self.checkpoints.restores else self._load_optimizer_files()
        if self._restored_step is not None:
            self.worker.log.info(f"worker {self.worker.terms.worker} continues with its optimizer's state")

        self.sharing = _offer_steps(setup, passes, self.checkpoints, self.files)
        self.stepper = Stepper(passes, sync, watchdog, self._restored_step, self.sharing.figures)
        self.evaluations = watch_evaluations(passes)
        parts = self.kept, self.intervals, self.files, self.checkpoints, self.sharing, self.evaluations
        self.guard.take_on(Departure(sync, passes, self.stepper, *parts))
        register(self.worker, rendezvous)

        # last, because it may refuse the run, and the worker must then be able to leave
        self.process, self._group_guard, self.metrics = _watch_libraries(setup, passes)

    @property
    def replica(self) -> Facade:
        """The replica that this manager belongs to."""
        replica = self._replica()
        assert replica is not None, "the replica has been dropped"
        return replica

    @property
    def leads(self) -> bool:
        """Whether this is the main worker of a run with shared steps, and it has not left."""
        return self.worker.status.owns_run and not self.worker.left

    @property
    def takes_all_steps(self) -> bool:
        """Whether no other worker takes optimizer steps, as in a run with shared steps or with one worker."""
        return not self.worker.terms.has_several or self.worker.status.owns_run

    # a step

    def step(self, loss: Loss | None, closure: Closure | None, grad_scaler: Any) -> Loss | None:
        """Take a step with the model's gradients, for `Replica.step`.

        Returns the loss of ``closure``, if there is one.
        """
        require_step(self.binding.all_given)
        self.checkpoints.before_step()
        is_void = self.sync.recover()
        if self.passes.fillers.try_replace_step() or not self.sharing.takes_step(grad_scaler, closure is not None):
            self._read_scaler(grad_scaler)  # the scaler expects its checks
            loss = self.stepper.leave_out(closure)
            self._end_step()
            return loss
        self._prepare_step()
        scaling = self._read_scaler(grad_scaler)
        if scaling.has_overflowed:
            self.schedulers.note_overflow()
        if is_void or self.sync.discard_stale_step():  # its minibatch is repeated, with the rest of its round
            return None if closure is None else torch.enable_grad()(closure)()
        loss = self.stepper.step(loss, closure and partial(self._call_closure, closure), scaling)
        self._end_step()
        return None if closure is None else loss

    def exchange(self, loss: Loss | None) -> None:
        """Pass on a step that the script has taken itself, for `Replica.exchange`."""
        self.checkpoints.before_step()
        self._check_step()
        if self.sync.recover():
            return
        if not self.sharing.takes_step():
            self.stepper.leave_out(None)
            self._end_step()
            return
        if self.binding.direct is None:
            raise RuntimeError(needs_gradients(self.worker.terms.method, self.binding.rule is not None))
        self.run_lrs.before_step()
        if self.sync.discard_stale_step(is_taken=True):
            return
        self.stepper.follow_own_step(loss)
        self._end_step()

    def _read_scaler(self, grad_scaler: Any) -> GradientScaling:
        """Find out by how much a ``GradScaler`` has scaled this step's gradients, and whether they have overflowed."""
        return self._scaler_reader.read(cast(Optimizer, self.replica), self.binding.all_given, grad_scaler)

    def _call_closure(self, closure: Closure) -> Loss:
        """Call a step's closure. A learning rate that it sets, as ``training_step`` may, applies to that step."""
        before = self.lrs()
        loss = closure()
        if self.lrs() != before:
            self.run_lrs.before_step()
            self._read_settings()
        return loss

    def _prepare_step(self) -> None:
        """Agree with the run on the settings of this step, and check what the script has done since the last one."""
        binding, method = self.binding, self.worker.terms.method
        with self.worker.reporter.waiting():  # nothing in here waits for the device, whose work belongs to the gradient
            if self.guard.unfinished is None and not self.worker.left:  # the script has no passes
                self._settings.before_minibatch(0)
            self.run_lrs.before_step()
            self._read_settings()
            stepped = self._check_step()
            self.sync.before_step()
        if stepped is not None and not binding.custom:
            raise RuntimeError(stepped_beside(stepped, binding.optimizer, method))
        if not self.sync.writer.has_stepped:  # the script may have loaded the optimizer from a checkpoint
            self.sync.writer.update_master_weights()
            if binding.served is not None and not self.worker.terms.step and any(binding.given.state.values()):
                WORKER.warning(
                    f"the state of {type(binding.given).__name__}, such as its momentum, is not used: the server of "
                    f"{method.name} takes the steps, and has its own. To continue from it, use a method such as "
                    "LocalSGD"
                )

    def _check_step(self) -> Optimizer | None:
        """Raise if no step can be taken. Returns another optimizer that has stepped the parameters, if there is one."""
        self.guard.check()
        if self.parameter_guard is not None:
            self.parameter_guard.check()
        return self.binding.monitor.take()

    def _end_step(self) -> None:
        """Do what is due after a step, and leave the run if the process was asked to stop."""
        passes = self.passes
        with self.guard.driving():
            ended = passes.take_ended()
            with self.worker.reporter.waiting():
                if ended and not passes.running:  # the pass ended before this step: its data were read ahead
                    self.sync.show_global_model(has_trained=True)
                self.checkpoints.after_step()
                self.sharing.after_step()
                self.kept.after_step()
                if self.files is not None:
                    self.files.after_step()
            if self.ranks.any(self.guard.terminating()) and self.worker.may_leave and not self.checkpoints.stops_later:
                WORKER.info(f"worker {self.worker.terms.worker} leaves because it was asked to stop")
                self.sync.writer.watch_for_edits()
                self.replica.leave(done=False)
                raise SystemExit(self.guard.stop_status)

    def count_tokens(self, tokens: float | Tensor) -> None:
        """Tell the method the size of the next step's minibatch, for `Replica.count`."""
        number = tokens.item() if isinstance(tokens, Tensor) and tokens.numel() == 1 else tokens
        if not isinstance(number, SupportsFloat) or getattr(number, "ndim", 0) > 0 or not 0 <= float(number) < math.inf:
            raise ValueError(f"tokens = {str(tokens)[:40]}: must be one number of at least 0, such as targets.numel()")
        with self.guard.driving():
            used = self.worker.node.count(float(number))
        if not used:
            name = self.worker.terms.method.name
            self.passes.host.warn_once(
                "tokens", f"replica.count() has no effect: {name} does not weight workers by tokens"
            )

    def share_steps(self, scaler: Any) -> None:
        """Offer the micro-batches of each step to the other workers, for `Replica.share_steps`."""
        self.sharing.enable(scaler)
        self.checkpoints.scaler = scaler if scaler is not None and scaler.is_enabled() else None

    # the script's optimizer

    def lrs(self) -> list[float]:
        """Return the learning rates that the parameter groups have now."""
        return [float(group["lr"]) for group in self.replica.param_groups if group.get("lr") is not None]

    def _read_settings(self) -> None:
        """Take over the optimizer's settings for the next step, adapted to the present number of workers."""
        self.binding.read_tempo(self.worker.terms, self.worker.size, self.passes.global_step)
        self.share_groups()

    def share_groups(self) -> None:
        """Give the replica the parameter groups and state of the script's optimizer, and the method their settings.

        Call this after the optimizer's ``load_state_dict``, which replaces those objects.
        """
        own, replica = self.binding.given, self.replica
        if own is not None:
            replica.param_groups, replica.state = own.param_groups, own.state
            replica.defaults = getattr(own, "defaults", {})
        self.binding.read_numbers(replica.param_groups, self.worker.terms.method)

    def load_optimizer_state(self, state_dict: dict[str, Any]) -> None:
        """Load a ``state_dict`` into the script's optimizer, which must exist."""
        own = self.binding.given
        if self.binding.later and isinstance(own, Optimizer):  # the library has restored the groups of a checkpoint
            own.param_groups = self.replica.param_groups
        own.load_state_dict(state_dict)
        self.share_groups()

    def restore_optimizers(self, since: int) -> None:
        """Load the optimizer's state from the worker's disk again, unless it is older than the step ``since``."""
        if self._restored_step is not None and self._restored_step >= since:
            self._load_optimizer_files()

    def _load_optimizer_files(self) -> int | None:
        """Load the optimizer's state from the worker's disk. Returns the step at which it was saved, or None."""
        if self.files is None:
            return None
        step = self.files.restore_optimizers()
        self.share_groups()
        return step

    def set_optimizer_mode(self, mode: Literal["train", "eval"]) -> None:
        """Call the method named ``mode`` on each optimizer that has it, as schedule-free optimizers do."""
        for optimizer in self.binding.optimizers:
            if callable(switch := getattr(optimizer, mode, None)):
                switch()
                self._is_in_eval_mode = mode == "eval"

    # the progress of the run

    def epochs(self, bounds: tuple[int, ...], scheduler: Any) -> Iterator[int]:
        """Iterate over ``range(*bounds)`` from the run's current epoch on, for `Replica.epochs`."""
        advance = None if scheduler is None else self.schedulers.by_epochs(scheduler)
        self.schedulers.adopt()
        kept = self.kept

        def begin(epoch: int) -> None:
            if advance is not None:
                advance(epoch)
            kept.begin_epoch()

        return self.passes.numbering.epochs(range(*bounds), begin)

    def take_due_steps(self, interval: int) -> list[int]:
        """Return the multiples of ``interval`` that the run has reached since the last call, for `Replica.every`."""
        if (due := self.intervals.take_due(interval)) and self.evaluations is not None:
            self.evaluations.expect()
        return due

    def stop_run(self) -> None:
        """End the run for all workers."""
        self.passes.host.request(StopRun())
        self.guard.epochs_left = 0

    # the global model

    @contextlib.contextmanager
    def showing_global_model(self) -> Iterator[None]:
        """Let the script's model hold the global model inside of ``with``, for `Replica.shipped`."""
        if self.evaluations is not None:
            self.evaluations.withdraw()
        sync = self.sync
        keeps_mode = self._is_in_eval_mode or self._showings > 0  # only the outermost context restores the mode
        gradients, shows = [p.grad for p in self.flat.tensors], not (self.worker.left or sync.holds_global_model)
        if shows:
            with self.guard.driving():
                sync.show_global_model()
        elif self._is_after_pass:
            sync.show_flushed()
        self._showings += 1
        try:
            yield
        except MustRestart:
            shows = False  # the worker has dropped its own parameters
            raise
        finally:
            self._showings -= 1
            if self._is_in_eval_mode and not (keeps_mode or self.worker.left):
                self.replica.train()
                sync.writer.load(keep_gradients=True)  # switching modes changes the weights, but is not an edit
            if shows:
                sync.show_own()
                for p, gradient in zip(self.flat.tensors, gradients, strict=True):
                    p.grad = gradient

    def copy_global_model(self) -> dict[str, Any]:
        """Return the ``state_dict`` of the global model, for `Replica.model_state`."""
        if not self.flat.whole:
            raise ValueError("model_state() does not support a sharded model: load model.pt after the run instead")
        if self._lacks_steps_of_peers and not self.worker.request.free:
            self.passes.host.warn_once(
                "model_state",
                "model_state() lacks the steps that other workers have taken since the last average: for the final "
                "model, call replica.finish() first",
            )
        x = self.sync.read_global_model(self._is_after_pass)
        parts = {id(p): part for p, part in zip(self.flat.tensors, self.flat.parts(x), strict=True)}
        state = {}
        is_base_fixed = adapts_pretrained(self.model)
        for key, value in self.model.state_dict(keep_vars=True).items():
            name = key if key.endswith("_extra_state") else unwrapped_name(self.model, key)
            if id(value) in parts:
                state[name] = parts[id(value)]
            elif isinstance(value, nn.Parameter):
                state[name] = value.detach() if is_base_fixed else value.detach().to("cpu", copy=True)
            else:
                state[name] = value.detach().clone() if isinstance(value, Tensor) else value
        return state

    def add_moving_average(self, decay: float, average: AveragedModel | None) -> AveragedModel:
        """Make ``average``, or a new one, decay by the steps of the run, and keep it on the worker's disk."""
        passes = self.passes
        update = RunDecay(decay, lambda: passes.global_step)
        if not self.flat.whole:
            raise ValueError(
                "moving_average() does not support a sharded model: use decay ** replica.workers in your own"
            )
        if average is None:
            average = AveragedModel(self.model).requires_grad_(False)
        elif not isinstance(average, AveragedModel):
            raise ValueError(
                f"average = {type(average).__name__}: must be a torch.optim.swa_utils.AveragedModel, or None"
            )
        average.avg_fn, average.multi_avg_fn = None, update
        if (frozen := self.sync.buffers.frozen) is not None:
            frozen.average = average
        if self.files is not None:
            self.files.keep_average(average, update)
        return average

    @property
    def _is_after_pass(self) -> bool:
        """Whether the script's model still holds the global model that the end of a pass has loaded."""
        return self.sync.holds_global_model and self.passes.ended and not (self.passes.running or self.worker.left)

    @property
    def _lacks_steps_of_peers(self) -> bool:
        """Whether a pass has ended in a run without a server, so that the model may lack other peers' last steps."""
        is_peer = not isinstance(self.worker.terms.method, ServerMethod)
        return (
            is_peer
            and self.worker.terms.has_several
            and self.sync.holds_global_model
            and not (self.worker.left or self.passes.running)
        )

    # the end

    @contextlib.contextmanager
    def finishing(self) -> Iterator[Result]:
        """Leave the run, load its final model, and keep the run open inside of ``with``, for `Replica.finishing`."""
        if self.ranks.size > 1:
            raise ValueError(
                f"finish() does not support a worker of {self.ranks.size} ranks: call leave(), and load the run's "
                "model.pt"
            )
        with contextlib.closing(Result(self.sync, self.model, self._rendezvous)) as result:
            try:
                if not self.worker.left:
                    result.fetch(partial(self.guard.leave, True))
            finally:
                self.sync.buffers.close()
            with self.passes.host.asking_at_end(None if result.ending is None else result.ask):
                yield result
            result.share_last_writes()
            self.worker.observer.note_result()

    def leave(self, done: bool) -> None:
        """Leave the run, for `Replica.leave`. A peer that is ``done`` must wait anyway, so it gets the final model."""
        if done and self.evaluations is not None and self.evaluations.is_concerned(None):
            self.evaluations.before_access()  # it cannot see the evaluations that follow
        if done and self._lacks_steps_of_peers and self.ranks.size == 1 and not self.flat.touched():
            self.replica.finish()
        else:
            self.guard.leave(done)
            self.sync.buffers.close()


def _follow_passes(setup: ScriptSetup, sync: ModelSync, max_steps: int | None) -> Passes:
    """Create the object that tracks the worker's passes over the data."""
    worker, ranks, rendezvous = sync.worker, setup.ranks, setup.rendezvous
    skips = Skips(worker, callable_modules(setup.model), setup.flat.tensors, setup.binding.monitor)
    is_alone, guard, loaded = not rendezvous.servers, sync.guard, setup.loaded
    return Passes(worker, ranks, guard, sync, skips, is_alone, max_steps, rendezvous, loaded)


def _follow_schedule(
    passes: Passes, binding: OptimizerBinding, replica: weakref.ref[Facade]
) -> tuple[RunLRs, Schedulers, RunSettings]:
    """Create the objects that keep learning rates, schedulers and other optimizer settings equal at all workers."""
    optimizer = binding.given

    def param_groups() -> list[dict[str, Any]]:
        return getattr(replica() if optimizer is None else optimizer, "param_groups", [])

    run_lrs = RunLRs(param_groups, passes)
    schedulers = Schedulers(passes, run_lrs, adopts=not binding.optional)
    return run_lrs, schedulers, RunSettings(binding.given, passes, run_lrs, schedulers)


def _keep_state(
    passes: Passes, model: nn.Module, files: WorkerFiles | None, schedule: ScheduleState
) -> tuple[KeptObjects, Intervals, CheckpointManager]:
    """Create the objects that let the script's state survive a restart."""
    kept = KeptObjects(passes)
    intervals = Intervals(passes, kept)
    checkpoints = CheckpointManager(passes, model, files, kept, schedule)
    passes.keep_totals(checkpoints.keep_counters)
    return kept, intervals, checkpoints


def _offer_steps(
    setup: ScriptSetup, passes: Passes, checkpoints: CheckpointManager, files: WorkerFiles | None
) -> SharedSteps:
    """Create the object through which the workers can share the micro-batches of a step."""
    sharing = SharedSteps(passes.worker, SharedScript(setup.model, passes, checkpoints), setup.rendezvous)
    if files is not None and files.has_had_full_device:
        sharing.spare_device("its last process has run out of memory")
    return sharing


def _watch_libraries(setup: ScriptSetup, passes: Passes) -> tuple[WorkerProcess, GroupGuard | None, MetricWatch]:
    """Watch the script's use of other libraries that would take this worker for the only process."""
    rendezvous, terms = setup.rendezvous, passes.worker.terms
    process = process_of(rendezvous, has_barriers=False)
    process.join(passes)
    group_guard = GroupGuard(passes, rendezvous.patience) if setup.is_tied else None
    metrics = MetricWatch(process)
    if terms.has_several and not (terms.worker or setup.ranks.rank):
        passes.before_minibatch.append(metrics.before_minibatch)
        refuse_plain_fabric(process)
    knows_others = setup.binding.optional or rendezvous.is_rank  # an integration passes an optional optimizer
    if is_prepared(setup.model) and not knows_others:
        passes.host.refuse_partial("process", EACH_IS_MAIN)
    return process, group_guard, metrics
