"""`Replica`, which makes a script's own training loop a worker of a run. It takes the place of the optimizer."""

from __future__ import annotations  # `inspect.signature` would fail on names that only type checkers import

import contextlib
import math
import operator
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self, SupportsFloat, overload

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from .._base import porting
from .._base.log import WORKER
from ..core.method import Method, ServerMethod
from ..errors import LinkLost, MustRestart
from ..launcher.hosting import worker_folder
from ..model.block_parameters import parameters_of
from ..model.layout import unwrapped_name
from ..model.parameters import Parameters
from ..runtime.protocol.accounts.requests import StopRun
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.describe import adapts_pretrained
from ..runtime.worker.driver import Driver
from ..runtime.worker.frozen import FrozenState
from ..runtime.worker.ranks import RankGroup
from ..shared_steps.script.steps import SharedSteps
from .average import RunDecay
from .buffers import RULES, BufferPolicy, Policy
from .checkpoints import CheckpointManager
from .data.data_state import data_state, load_data_state
from .data.drawn import require_same
from .data.passes import Passes
from .data.rates import RunRates
from .data.reduction import Reduction, reduce
from .data.schedulers import Schedulers, checked
from .data.settings import RunSettings
from .data.shard import Shard
from .departure import Departure
from .edits import ParameterGuard, StepMonitor
from .evaluations import EvaluationWatch
from .exit import ExitGuard
from .guesses.bystanders import MetricWatch, refuse_plain_fabric
from .guesses.own_checkpoint import loaded_into
from .guesses.skips import Skips
from .intervals import Intervals
from .joining import (
    choose_method,
    introduce,
    join_run,
    refuse_import,
    refuse_second,
    register,
)
from .kept import KeptObjects
from .model_sync import ModelSync
from .models import Model, callable_modules, cast_quantized_biases, one_module
from .optim.combined import CombinedOptimizer
from .optim.optimizer import OptimizerBinding, OptionalOptimizer, needs_gradients, stepped_beside
from .optim.scaling import ScalerReader
from .prepared import EACH_IS_MAIN, is_prepared, require_step
from .process import process_of
from .process_group import GroupGuard, has_process_group, refuse_ranks
from .result import Result
from .script_state import ScheduleState
from .shared_script import SharedScript
from .stepper import Closure, Loss, Stepper
from .worker_files import WorkerFiles

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup  # missing in a torch built without torch.distributed


class Replica(Optimizer):
    """Wraps a model and its optimizer so that they train together with other workers, each at its own pace.

    A replica joins the run that ``offbeat launch`` started, or the one that ``OFFBEAT_SERVER`` points to. A script that
    is started directly is a run with one worker. From then on, ``model`` holds the parameters at which this worker
    computes its next gradient.

    **Model.** Move and cast the model before you create the replica. Each parameter keeps its dtype and device. Frozen
    parameters and buffers are copied from the first worker.

    **Optimizer.** A replica is a ``torch.optim.Optimizer``, and is used in place of yours. Gradients stay in
    ``model.parameters()`` until `step`, so you can clip, accumulate and scale them as usual, and call
    ``scaler.step(replica)``. A step that ``GradScaler`` would skip is taken with a zero gradient, so that no other
    worker waits for it. If all workers of all-reduce skip it, none steps. If its loss is not finite either, it counts as a gradient that is not finite: see `step`.

    **Learning rate.** ``param_groups[0]["lr"]`` is the learning rate for this worker's gradients, whether the worker or
    the server applies them. PyTorch's schedulers can set it, unless the method was given a schedule. If you pass
    ``optimizer``, the replica shares its parameter groups and state. If the script changes the learning rate during
    training, by hand or with ``ReduceLROnPlateau``, the change applies to all workers, even if only one makes it.

    **Random numbers.** The main worker begins with the script's own random numbers. At other workers, after a restart
    and with ``--seed``, the replica seeds torch (on all devices), ``random`` and numpy. The seed is derived from the
    script's own seed, the run's seed, the worker's number and its step count. So workers draw different minibatches, and
    a restarted worker does not repeat its earlier ones. If you use your own generator, include ``replica.id`` in its seed.

    **Failures.** A worker that loses its connection retries for ``OFFBEAT_PATIENCE`` seconds. On SIGTERM it finishes
    its step, leaves the run and exits, unless the script has installed its own SIGTERM handler first. See
    `offbeat.replica.exit` for what happens if no step follows, and `leave` for the end of a script.

    Args:
        model: A module, or a dictionary or list of modules that are trained together, such as the two nets of a GAN.
        method: The training method. If the launcher or the run has a method, this must be the same; None uses theirs.
        default: The method to use if neither the launcher nor the run has one. If you pass ``optimizer``, it defaults
            to `Automatic`.
        optimizer: A ``torch.optim`` optimizer, a list of optimizers for different parameters (the method uses the
            learning rate of the first), or any object with ``param_groups``, ``state`` and ``step``. If the method
            updates the model on the workers, this optimizer takes the steps. If it updates the model on the server, the
            server copies the settings of each group of an ``SGD``, ``Adam`` or ``AdamW``: see `ServerOptimizer`.
        scheduler: A learning rate scheduler of ``optimizer``, or a list of them. Its ``step()`` then follows the
            progress of the whole run: see `schedule`. The replica also finds those of torch and timm by itself.
        group: The process group of the ranks that together form this worker, for a model that is wrapped in
            `DistributedDataParallel` or sharded with ``fully_shard``.
        rendezvous: How to reach the run. By default, this is read from the environment.
        buffers: What happens to the model's buffers, such as running statistics, after each pass over `shard`. During a
            pass, each worker updates its own.

            - "fresh": recompute batch norm statistics for the run's current model, on this worker's last minibatches.
            - "average": average the floating-point buffers over all workers.
            - "first": use the buffers of the worker with the lowest number.
            - "own": keep this worker's buffers, and do not copy those of the first worker at the start either.
        watchdog: If True, the run raises an alarm and counts as failed if this worker's training collapses.
        keep_gradients: If True, `step` leaves the gradients in the model, as an optimizer does, and the script must
            clear them. CUDA graphs need this, because they write into the tensors that they captured.
        max_steps: The `global_step` at which all loops over `shard`, `steps` and `epochs` end.
        adapt: Whether a named method adapts the learning rate and the momentum of ``optimizer`` to the number of workers.
            None: as far as that has never done harm; True: in full, as with ``--adapt``; False: not at all. The script keeps
            seeing its own settings. Alone, nothing changes.

    Raises:
        ValueError: If the model cannot be flattened, if the run has a different model or method, or if
            ``scheduler`` is not a scheduler of ``optimizer``.
        RuntimeError: If this process has already trained a model in this run, or if it is a loader's process that runs
            a script without ``if __name__ == "__main__":`` again.
        LinkLost: If the run cannot be reached.
        PermissionError: If the token is wrong.

    Examples:
        >>> model, data = torch.nn.Linear(2, 1), [(torch.ones(4, 2), torch.zeros(4, 1))] * 50
        >>> with ob.Replica(model, ob.DanaZero(lr=0.05, momentum=0.5)) as replica:
        ...     for x, y in replica.shard(data):
        ...         torch.nn.functional.mse_loss(model(x), y).backward()
        ...         replica.step()
        >>> abs(model(torch.ones(2)).item()) < 0.01
        True
    """

    worker: Driver
    _step_supports_amp_scaling = True  # GradScaler then always calls `step`. Other scalers set these two before:
    grad_scale: Tensor | None
    found_inf: Tensor

    def __init__(
        self,
        model: Model,
        method: Method | None = None,
        *,
        default: Method | None = None,
        optimizer: Optimizer | Sequence[Optimizer] | OptionalOptimizer | None = None,
        scheduler: Any = None,
        group: ProcessGroup | None = None,
        rendezvous: Rendezvous | None = None,
        buffers: Policy = "fresh",
        watchdog: bool = True,
        keep_gradients: bool = False,
        max_steps: int | None = None,
        adapt: bool | None = None,
    ) -> None:
        for call in list(porting.before_replica):
            call()
        _check_options(buffers, max_steps)
        self.model = module = one_module(model, ranks=group is not None)
        self._rendezvous = rendezvous = rendezvous or Rendezvous.read(launchers=group is None)
        refuse_import(rendezvous)
        is_tied = group is None and has_process_group() and not rendezvous.is_rank
        if is_tied:
            refuse_ranks(rendezvous)
            rendezvous = replace(rendezvous, use_all=True)  # a worker that stands by would come to no collective
        wish = choose_method(method, default, optimizer is not None, rendezvous, 1 if group is None else group.size())

        # the script's model and optimizer
        loaded = loaded_into(module.parameters(), optimizer)
        cast_quantized_biases(module)
        if rendezvous.simulation:
            from .simulated.parameters import copied_parameters  # a real worker has no use for it

            self.flat = flat = copied_parameters(module, keep_gradients)
        else:
            self.flat = flat = parameters_of(module, wish.may_be_clocked, keep_gradients)
        self.ranks = ranks = _ranks_of(group, flat)
        refuse_second(rendezvous)
        own = CombinedOptimizer(optimizer) if isinstance(optimizer, Sequence) else optimizer
        monitor = StepMonitor(flat.tensors, id(self))
        self._binding = binding = self._bind(own, flat, monitor, wish.is_automatic, adapt)
        schedulers = checked(scheduler, binding.given)
        self._parameter_guard = ParameterGuard(module, flat.tensors) if flat.whole else None
        self._frozen = FrozenState(module, buffers != "own", ranks.whole) if rendezvous.servers else None
        self._buffers = BufferPolicy(buffers, module, self._frozen, rendezvous, ranks)
        self._scaler_reader = ScalerReader()
        self._evaluating = False  # whether `eval` has switched an optimizer
        self._shippings = 0  # the open contexts of `shipped`

        # the run
        hello, is_alone = introduce(module, binding, wish, rendezvous), not rendezvous.servers
        self._guard = guard = ExitGuard(WORKER, ranks.size > 1, rendezvous.system)
        try:
            self.worker = worker = join_run(self, module, rendezvous, wish, hello, binding, ranks, self._frozen, guard)
            self._sync = ModelSync(flat, worker, guard, binding, self._buffers, ranks, is_alone)
        except BaseException as error:
            guard.leave(done=False)
            if isinstance(error, LinkLost):
                guard.exit_if_stopped(error)
            raise
        super().__init__(flat.tensors, {"lr": binding.lr})
        self._share_groups()

        # the parts that follow the run
        skips = Skips(worker, callable_modules(module), flat.tensors, binding.monitor)
        self.passes = passes = Passes(worker, ranks, guard, self._sync, skips, is_alone, max_steps, rendezvous, loaded)
        folder = worker_folder(rendezvous)
        self._files = WorkerFiles(folder, worker, binding) if folder and ranks.size == 1 else None
        holder = weakref.ref(self)  # a replica leaves its run when the script drops it
        self._rates = RunRates(partial(_groups, binding.given, holder), passes)
        self._schedulers = Schedulers(passes, self._rates, adopts=not binding.optional)
        self._settings = RunSettings(binding.given, passes, self._rates, self._schedulers)
        self._kept = KeptObjects(passes)
        self._intervals = Intervals(passes, self._kept)
        schedule = ScheduleState(self._rates, self._schedulers)
        self._checkpoints = checkpoints = CheckpointManager(passes, module, self._files, self._kept, schedule)
        passes.keep_totals(checkpoints.keep_counters)
        self._restored = restored = None if checkpoints.restores else self._restore_optimizers()
        if restored is not None:
            worker.log.info(f"worker {worker.terms.worker} continues with its optimizer's state")
        self._sharing = sharing = SharedSteps(worker, SharedScript(module, passes, checkpoints), rendezvous)
        if self._files is not None and self._files.has_had_full_device:
            sharing.spare_device("its last process has run out of memory")
        self._stepper = stepper = Stepper(passes, self._sync, self._rates, watchdog, restored, sharing.figures)
        self._evaluations = self._watch_evaluations()
        parts = self._kept, self._intervals, self._files, checkpoints, sharing, self._evaluations
        guard.take_on(Departure(self._sync, passes, stepper, *parts))

        register(worker, rendezvous)
        if self._frozen is not None and self.main and hello["description"].library == "peft":
            self._frozen.exported = {key for _, key in hello["description"].names}

        # what the script asks of other libraries
        self._process = process_of(rendezvous, has_barriers=False)
        self._process.join(passes)
        self._group_guard = GroupGuard(passes, rendezvous.patience) if is_tied else None
        self._metrics = MetricWatch(self._process)
        if self.main and worker.terms.has_several:
            passes.before_minibatch.append(self._metrics.before_minibatch)
            refuse_plain_fabric(self._process)
        knows_others = binding.optional or rendezvous.is_rank  # an integration passes an optional one
        if is_prepared(module) and not knows_others:
            passes.refuse_partial("process", EACH_IS_MAIN)
        for one in schedulers:
            self.schedule(one)

    def _bind(self, *arguments: Any) -> OptimizerBinding:
        return OptimizerBinding(*arguments)

    def _watch_evaluations(self) -> EvaluationWatch | None:
        """A real worker gets the run's model after each pass, and needs no watch."""
        return EvaluationWatch(self.passes) if self.worker.is_simulated else None

    def _restore_optimizers(self) -> int | None:
        """See `WorkerFiles.restore_optimizers`."""
        if self._files is None:
            return None
        step = self._files.restore_optimizers()
        self._share_groups()
        return step

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Not supported: raises ``ValueError``. A replica's parameters are fixed when it is created."""
        if self.param_groups and self._binding.later:  # a library unfreezes parameters that the run has from its start
            self._binding.given.add_param_group(param_group)
            return
        if self.param_groups:
            raise ValueError(
                "a replica's parameters are fixed when it is created: for parameter groups, create an optimizer that "
                "has them, and pass it as Replica(model, optimizer=...)"
            )
        self.param_groups.append(self.defaults | param_group)  # torch's own method imports its compiler, for seconds

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the script's optimizer, or without one just the learning rate. The run saves the rest."""
        own = self._binding.given
        return super().state_dict() if own is None else own.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        own = self._binding.given
        if own is None:
            super().load_state_dict(state_dict)
        else:
            if self._binding.later and isinstance(
                own, Optimizer
            ):  # the library has restored the groups of a checkpoint
                own.param_groups = self.param_groups
            own.load_state_dict(state_dict)
            self._share_groups()

    @property
    def id(self) -> int:
        """The number of this worker in the run, starting at 0."""
        return self.worker.terms.worker

    @property
    def workers(self) -> int:
        """The number of workers that the run was launched with. At one that has joined beyond those, it is its `id` + 1.

        Do not split data by the two: `shard` needs all data at each worker.
        """
        return max(self.worker.terms.workers, self.id + 1)

    @property
    def main(self) -> bool:
        """True only on the first rank of worker 0. Use it to print, evaluate or save after a pass, and see `every`."""
        return self.id == 0 and self.ranks.rank == 0

    @property
    def global_step(self) -> int:
        """The number of steps of the whole run so far. Use it in place of a counter, which would count only this worker's.

        It is the place of this worker's last minibatch among those of all passes, so it jumps over the others' steps, and
        is right after a restart. To accumulate gradients, use ``shard(loader, accumulate=k)``. In a script without
        `shard` or `steps`, it is this worker's steps times the number of workers.
        """
        self.passes.note_step_read()
        return self.passes.global_step

    def every(self, steps: int) -> list[int]:
        """The multiples of ``steps`` that the run has reached since the last call, and at the end its last step.

        The list is empty except at the `main` worker. So ``if replica.every(100):`` replaces
        ``if step % 100 == 0 and replica.main:``, and ``for step in replica.every(100):`` also gives each step's number,
        for the names of files. Call it in each step, at all workers. Before the step it includes 0. The end is known from
        ``max_steps``, `epochs` or `steps`. A multiple that the run has left far behind, as while the main worker was away,
        is left out, and the terminal names it: a file with its number would have a later model.
        """
        if (due := self._intervals.due(steps)) and self._evaluations is not None:
            self._evaluations.expect()
        return due

    def new_steps(self) -> range:
        """The steps of the run since the last call, or since its beginning: this worker's last one, and the others'.

        Use it for what a script does once per step, and that must keep up with the run, such as a library's moving
        average: ``for step in replica.new_steps(): ema.update(model)``. Alone, it has one step after each `step`.
        """
        return self._intervals.new_steps()

    @overload
    def reduce(
        self, value: Tensor, reduction: Reduction = "sum", *, name: str = "", wait: float | None = None
    ) -> Tensor: ...

    @overload
    def reduce(
        self, value: float | str, reduction: Reduction = "sum", *, name: str = "", wait: float | None = None
    ) -> float: ...

    def reduce(
        self, value: Any, reduction: Reduction = "sum", *, name: str = "", wait: float | None = None
    ) -> Tensor | float:
        """After a pass, combine a number or a small tensor that each worker has computed over its minibatches.

        With "sum", ``value`` is a total, such as the number of right answers. A sum of integers is an ``int``, or a
        tensor of ``int64``. With "mean", ``value`` is a mean over minibatches, and workers are weighted by their
        numbers. Calls are matched by ``name``, and then by their order.

        With `share_steps`, pass the name under which `MicroBatches.record` has got the numbers. That gives their sum,
        with each micro-batch once. A total in a variable would have those twice that an audit has computed, so the run
        is refused.

        It waits for all living workers, and is exact. If a worker has died with its part, the result is scaled to the
        size of the pass, and the run ends as incomplete. With ``wait``, it waits at most that many seconds, and
        accepts an estimate.
        """
        return reduce(self.passes, value, reduction, name, wait, ("micro_batches", "replica"))

    def data_state(self) -> dict[str, Any]:
        """Return which minibatches are in the run's current model, for a checkpoint of your own.

        Call it just before `model_state`. The result has only numbers, texts, lists and dictionaries. In the automatic
        mode, this call ends the worker's round.
        """
        return data_state(self.passes)

    def load_data_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a `data_state`, before the loop. `epochs`, `shard` and `steps` then give out exactly the
        minibatches that it lacks, and `global_step` counts on from it.

        A run that has begun keeps its own place. Raises ``ValueError`` if ``state`` is something else.
        """
        load_data_state(self.passes, state)

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Keep small objects with the run: dictionaries, or objects with ``state_dict`` and ``load_state_dict``.

        If the run already has their states, after a restart, a resume or a late join, this call restores them in place.
        The states are those of the main worker, as of its last pass or its last second. Register the same objects in the
        same order everywhere. Raises ``ValueError`` for a state above 190 kB, or with anything else than numbers, text,
        tensors, and lists and dictionaries of them.
        """
        for kept in objects:
            self._kept.register(kept)

    def moving_average(self, decay: float, average: AveragedModel | None = None) -> AveragedModel:
        """An exponential moving average (EMA) of the model whose ``decay`` applies to each step of the whole run.

        Returns torch's ``AveragedModel``: a new one, or the ``average`` that you pass. Call its
        ``update_parameters(model)`` after each step, or after some. Each worker has its own, and keeps it on its disk,
        so that it continues after a restart. The run writes that of a worker with many updates to ``average.pt``.
        Raises ``ValueError`` for a sharded model.
        """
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
        if self._frozen is not None:
            self._frozen.average = average
        if self._files is not None:
            self._files.keep_average(average, update)
        return average

    def model_state(self) -> dict[str, Any]:
        """Return a copy of the ``state_dict`` of the run's current model.

        The run's current model is the server's, or this worker's own if the method has no server. The buffers are this
        worker's. Keys have no prefixes of wrappers, so the plain module can load the result with ``strict=True``. The
        last steps of all workers are included only after `finish`. Frozen parameters are copied to main memory. Those
        of a pretrained model under PEFT's adapters are not copied at all, as in a ``state_dict``.

        This call does not change the model, except in the automatic mode, where it ends the worker's round. There, if
        the script has changed weights since its last step, the result is the model as it is. Raises ``ValueError`` for
        a sharded model.
        """
        if not self.flat.whole:
            raise ValueError("model_state() does not support a sharded model: load model.pt after the run instead")
        if self._lacks_steps_of_peers() and not self.worker.free:
            self.passes.warn_once(
                "model_state",
                "model_state() lacks the steps that other workers have taken since the last average: for the final "
                "model, call replica.finish() first",
            )
        x = self._sync.read_shipped(self._is_after_pass)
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

    def step(  # type: ignore[override]
        self, loss: Loss | Closure | None = None, *, closure: Closure | None = None, grad_scaler: Any = None
    ) -> Loss | None:
        """Apply or send the current gradients, and load the next parameters into the model.

        The gradients are cleared afterwards, unless the replica was created with ``keep_gradients=True``.

        Pass the ``loss`` if you can: it is displayed and recorded, and makes the watchdog more reliable. As with any
        optimizer, you can pass a ``closure`` instead, which clears the gradients, computes the loss, calls
        ``backward()`` and returns the loss. The optimizer may call it several times, as LBFGS does, and `step` returns
        its loss. ``grad_scaler`` is set by ``GradScaler``.

        The script may change weights between steps, for example by loading, clipping or pruning, if the method updates
        the model on the workers. Raises ``RuntimeError`` if the method cannot accept such a change, if another
        optimizer has stepped the parameters, if the model has new trainable parameters, or if several steps in a row
        find no gradient.

        If the script catches an exception of this call, such as an error for lack of memory, it can go on. Where half of
        the step was written, the worker goes back to the run's model, and the minibatches of its round are repeated.

        A gradient that contains NaN or inf is skipped, and logged with its minibatch. Several in a row raise
        `Diverged`.
        """
        if callable(loss):
            loss, closure = None, loss
        with self._stepping():
            return self._step(loss, closure, grad_scaler)

    def _stepping(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self._evaluations is None else self._evaluations.stepping()

    def _step(self, loss: Loss | None, closure: Closure | None, grad_scaler: Any) -> Loss | None:
        require_step(self._binding.all_given)
        self._checkpoints.before_step()
        is_void = self._sync.recover()
        if self.passes.fillers.replaces_step() or not self._sharing.takes_step(grad_scaler, closure is not None):
            self._scaler_reader.read(self, self._binding.all_given, grad_scaler)  # the scaler expects its checks
            loss = self._stepper.leave_out(closure)
            self._end_step()
            return loss
        self._prepare_step()
        scaling = self._scaler_reader.read(self, self._binding.all_given, grad_scaler)
        if scaling.has_overflowed:
            self._schedulers.note_overflow()
        if is_void or self._sync.is_step_void():  # its minibatch is repeated, with the rest of its round
            return None if closure is None else torch.enable_grad()(closure)()
        loss = self._stepper.step(loss, closure and partial(self._evaluate, closure), scaling)
        self._end_step()
        return None if closure is None else loss

    def _evaluate(self, closure: Closure) -> Loss:
        """Call the ``closure`` of a step. A rate that it sets counts for that step, as in Lightning's ``training_step``."""
        before = self._present_rates()
        loss = closure()
        if self._present_rates() != before:
            self._rates.before_step()
            self._read_settings()
        return loss

    def _present_rates(self) -> list[float]:
        return [float(group["lr"]) for group in self.param_groups if group.get("lr") is not None]

    def _prepare_step(self) -> None:
        """Agree with the run on the settings of this step, and look at what the script has done since the last one."""
        binding, method = self._binding, self.worker.terms.method
        with self.worker.waiting():  # nothing in here waits for the device, whose work belongs to the gradient
            if self._guard.unfinished is None and not self.worker.left:  # the script has no passes
                self._settings.before_minibatch(0)
            self._rates.before_step()
            self._read_settings()
            stepped = self._check()
            self._sync.before_step()
        if stepped is not None and not binding.custom:
            raise RuntimeError(stepped_beside(stepped, binding.optimizer, method))
        if not self._sync.stepped:  # the script may have loaded the optimizer from a checkpoint
            self._sync.move_masters()
            if binding.served is not None and not self.worker.terms.step and any(binding.given.state.values()):
                WORKER.warning(
                    f"the state of {type(binding.given).__name__}, such as its momentum, is not used: the server of "
                    f"{method.name} takes the steps, and has its own. To continue from it, use a method such as "
                    "LocalSGD"
                )

    def count(self, tokens: float | Tensor) -> None:
        """Report the size of the next step's minibatch, in tokens or examples. Several calls before a step add up.

        `StreamingDiLoCo` and `DecoupledDiLoCo` then weight workers by their tokens instead of their steps, which
        matters if minibatches differ in size. Other methods ignore the count, and log a warning once. Raises
        ``ValueError`` unless ``tokens`` is a single number of at least 0.
        """
        number = tokens.item() if isinstance(tokens, Tensor) and tokens.numel() == 1 else tokens
        if not isinstance(number, SupportsFloat) or getattr(number, "ndim", 0) > 0 or not 0 <= float(number) < math.inf:
            raise ValueError(f"tokens = {str(tokens)[:40]}: must be one number of at least 0, such as targets.numel()")
        with self._guard.driving():
            used = self.worker.node.count(float(number))
        if not used:
            name = self.worker.terms.method.name
            self.passes.warn_once("tokens", f"replica.count() has no effect: {name} does not weight workers by tokens")

    def exchange(self, loss: Loss | None = None) -> None:
        """Like `step`, but for a script that has already updated the model itself: the optimizer is not stepped.

        Use this with optimizers that take turns, as in a GAN, or with updates that do not come from
        ``optimizer.step()``. Create the replica with ``optimizer=``, because the method uses its learning rate and
        state. ``loss`` is as in `step`. If the gradients contain NaN or inf, the step of a ``torch.optim`` optimizer
        changes nothing, and is handled as in `step`.

        Raises ``RuntimeError`` in the same cases as `step`, and if the method needs gradients.
        """
        with self._stepping():
            self._exchange(loss)

    def _exchange(self, loss: Loss | None) -> None:
        self._checkpoints.before_step()
        self._check()
        if self._sync.recover():
            return
        if not self._sharing.takes_step():
            self._stepper.leave_out(None)
            self._end_step()
            return
        if self._binding.direct is None:
            raise RuntimeError(needs_gradients(self.worker.terms.method, self._binding.rule is not None))
        self._rates.before_step()
        if self._sync.is_step_void(is_taken=True):
            return
        self._stepper.follow_own_step(loss)
        self._end_step()

    def _end_step(self) -> None:
        """Do what is due after a step, and leave the run if the process was asked to stop."""
        passes = self.passes
        with self._guard.driving():
            ended = passes.take_ended()
            with self.worker.waiting():
                if ended and not passes.running:  # the pass ended before this step: its data were read ahead
                    self._sync.show_shipped(has_trained=True)
                self._checkpoints.after_step()
                self._sharing.after_step()
                self._kept.after_step()
                if self._files is not None:
                    self._files.after_step()
            if (
                self.ranks.any(self._guard.terminating())
                and self.worker.may_leave
                and not self._checkpoints.stops_later
            ):
                WORKER.info(f"worker {self.id} leaves because it was asked to stop")
                self._sync.vouch()
                self.leave(done=False)
                raise SystemExit(self._guard.stop_status)

    def train(self) -> None:
        """Call ``train()`` on the wrapped optimizer if it has that method, as schedule-free optimizers do."""
        self._set_mode("train")

    def eval(self) -> None:
        """Call ``eval()`` on the wrapped optimizer if it has that method."""
        self._set_mode("eval")

    def _set_mode(self, mode: str) -> None:
        for optimizer in self._binding.optimizers:
            if callable(switch := getattr(optimizer, mode, None)):
                switch()
                self._evaluating = mode == "eval"

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients, as any optimizer does. `step` also clears them, unless ``keep_gradients`` is set."""
        self.flat.zero_grad(set_to_none)

    @overload
    def shard[T](
        self, loader: Iterable[T], epoch: int | None = None, *, accumulate: None = None, skip: int = 0
    ) -> Shard[T]: ...

    @overload
    def shard[T](
        self, loader: Iterable[T], epoch: int | None = None, *, accumulate: int, skip: int = 0
    ) -> Shard[list[T]]: ...  # or of `MicroBatches`

    def shard(
        self, loader: Iterable[Any], epoch: int | None = None, *, accumulate: int | None = None, skip: int = 0
    ) -> Shard[Any]:
        """Split the minibatches of ``loader`` among all workers. Each loop over the result is one pass over the data.

        How the data is split depends on ``loader``:

        - *A `DataLoader` with a map-style dataset.* Each minibatch goes to the next free worker. So fast workers get
          more, and the minibatches of a failed worker go to another one. The loader builds the minibatches as usual.
          Their order is the one that the main worker's script draws, from the global generators of torch, Python and
          numpy, and from those of the loader and its samplers. The run gives it to the other workers. All workers
          need the same data, and the same product of ``batch_size`` and ``accumulate``; in a run with an invitation, a
          loader with a ``batch_size`` may have any. To check the data, 16 examples
          are read twice. The ranks of a ``group`` split each minibatch: rank r of G gets the examples r, r + G, ...
        - *A sequence or a map-style dataset* is split in the same way, item by item.
        - *Any other iterable* is a stream. Each worker reads all its items, and each item goes to the next free one.
          The ranks of a ``group`` take one item each for a step.

        Passes are numbered in the order in which the script starts them, which must be the same on all workers. To
        resume from your own checkpoint, use `load_data_state`. For one that was saved without `data_state`, pass the
        ``epoch`` (counted from 0) here or use `epochs`, and set ``skip`` to the number of its minibatches that are
        done. If the run is already further along, the worker continues from there.

        With ``accumulate=k``, each item is a list of k minibatches for one step. The last list of a pass may be
        shorter. Lengths, ``skip`` and positions then count lists. See also `share_steps`.

        If the script skips a minibatch, without a gradient or a step, it is offered to the other workers. If all of
        them skip it, the run counts it as skipped and reports that at the end.

        ``break`` ends the pass for this worker only. Each worker gets at least one minibatch per pass, if there are
        enough. A worker that joins too late for a pass gets one minibatch of the run's current pass instead, so that
        the loop body runs. If none is left there either, the loop is empty. But a script that makes a new iterator after
        ``StopIteration``, or cycles over the result, gets a minibatch for which `step` changes no weight.

        After a pass, ``model`` holds the run's current model (see `model_state`), so you can evaluate it. The next pass
        restores this worker's own parameters.

        Raises ``ValueError`` if the data cannot be split. The message says what to use instead.
        """
        return Shard(self.passes, self, loader, epoch, accumulate, skip, sharing=self._sharing)

    def share_steps(self, scaler: Any = None) -> None:
        """Let the workers share the micro-batches of each step. Call it before the loop, with its ``GradScaler`` if any.

        ``shard(loader, accumulate=k)`` then yields `MicroBatches` in place of lists. The main worker takes every step,
        as it would alone, and the others compute some of its gradients. Their `step` does nothing, and their optimizers
        need no memory. Micro-batches must not depend on each other.

        The same loop works alone, with a named method, and with ``--share-steps never``.
        """
        self._sharing.enable(scaler)
        self._checkpoints.scaler = scaler if scaler is not None and scaler.is_enabled() else None

    def epochs(self, *bounds: int, scheduler: Any = None) -> Iterator[int]:
        """Iterate over epochs, starting at the run's current one: ``for epoch in replica.epochs(20)``.

        The arguments are those of ``range``, as in ``epochs(start, stop)``. Every pass over `shard` inside the loop
        belongs to that epoch, so a worker that restarts or joins late starts where the others are. If you pass a
        ``scheduler`` that is stepped once per epoch, it is advanced to that epoch too. Raises ``ValueError`` for
        ``ReduceLROnPlateau``, whose steps depend on a metric.
        """
        advance = None if scheduler is None else self._schedulers.by_epochs(scheduler)
        self._schedulers.adopt()
        kept = self._kept

        def begin(epoch: int) -> None:
            if advance is not None:
                advance(epoch)
            kept.begin_epoch()

        return self.passes.epochs(range(*bounds), begin)

    def steps(self, count: int, stop: int | None = None, *, data: Any = None) -> Shard[int]:
        """Split the numbers 0, ..., ``count`` - 1 among all workers, so that they take ``count`` steps in total. As
        with ``range``, ``steps(start, stop)`` begins at ``start``.

        Use this if the script creates its own minibatches, such as random slices of a text or episodes of a game. Pass
        what it draws them from as ``data``: a tensor, an array, a text, or a list or dictionary of them. They must stay
        the same, and a worker whose data differ from the run's gets a ``ValueError``.
        """
        require_same(data, self.passes)
        start, stop = (0, count) if stop is None else (count, stop)
        if start < 0:
            raise ValueError(f"steps: start = {start}: it must be at least 0")
        skip = min(operator.index(start), max(stop, 0))
        return Shard(self.passes, self, range(stop), skip=skip, is_whole_run=True)

    def stop(self) -> None:
        """End the run for all workers, for example for early stopping. All loops over `shard` and `epochs` end."""
        self.passes.request(StopRun())
        self._guard.epochs_left = 0

    @contextlib.contextmanager
    def shipped(self) -> Iterator[None]:
        """A context manager that loads the run's current model (see `model_state`), to evaluate or save it during a
        pass.

        On exit, it restores this worker's own parameters and gradients, and the optimizer's train or eval mode.
        """
        if self._evaluations is not None:
            self._evaluations.withdraw()
        sync, was_evaluating = self._sync, self._evaluating or self._shippings > 0  # only the outermost one restores it
        gradients, shows = [p.grad for p in self.flat.tensors], not (self.worker.left or sync.shipped)
        if shows:
            with self._guard.driving():
                sync.show_shipped()
        elif self._is_after_pass:
            sync.show_flushed()
        self._shippings += 1
        try:
            yield
        except MustRestart:
            shows = False  # the worker has dropped its own parameters
            raise
        finally:
            self._shippings -= 1
            if self._evaluating and not (was_evaluating or self.worker.left):
                self.train()
                sync.load(keep_gradients=True)  # switching modes changes the weights, but is not an edit
            if shows:
                sync.show_own()
                for p, gradient in zip(self.flat.tensors, gradients, strict=True):
                    p.grad = gradient

    @property
    def _is_after_pass(self) -> bool:
        """Whether the model is the one that a pass has left."""
        return self._sync.shipped and self.passes.ended and not (self.passes.running or self.worker.left)

    def schedule[S](self, scheduler: S) -> S:
        """Make a ``torch.optim.lr_scheduler`` scheduler follow the progress of the whole run, and return it.

        Use this for schedulers that count steps, such as ``OneCycleLR``, or epochs. During a pass over `shard`,
        ``scheduler.step()`` advances to the number of minibatches that all workers have used. After a pass, it advances
        to the number of passes. So the workers go through the schedule once, together, and a restarted worker is at the
        right point from its first step. In a script that runs alone, each call is one step, as usual. Raises
        ``ValueError`` if the argument is not a scheduler.
        """
        self._schedulers.add(scheduler)
        return scheduler

    def finish(self) -> None:
        """Finish training: leave the run, wait for the other workers, and load the final parameters into the model.

        These are the parameters in ``model.pt``: the last steps of all workers, and the weights that scripts have set
        after them. Call this after the last
        pass, before you evaluate or save the final model. Raises ``ValueError`` if the worker has several ranks.
        """
        with self.finishing():
            pass

    @contextlib.contextmanager
    def finishing(self) -> Iterator[Result]:
        """`finish` as a context manager, which keeps the run open until it exits: see `Result.share`."""
        if self.ranks.size > 1:
            raise ValueError(
                f"finish() does not support a worker of {self.ranks.size} ranks: call leave(), and load the run's "
                "model.pt"
            )
        with contextlib.closing(Result(self._sync, self.model, self._rendezvous)) as result:
            try:
                if not self.worker.left:
                    result.fetch(partial(self._guard.leave, True))
            finally:
                self._buffers.close()
            with self.passes.asking_at_end(None if result.ending is None else result.ask):
                yield result
            result.share_last_writes()
            self.worker.note_result()

    def leave(self, done: bool = True) -> None:
        """Leave the run. With ``done=False``, the run waits for a replacement of this worker.

        A server gets the worker's last steps. If it is done, the run's result also gets the weights that the script has
        set after its last step. If it is not done, and its model may hold anything else than its training, it sends
        nothing, and the minibatches of its round are repeated.

        The model keeps its current weights, with one exception. If the method has no server, a worker that is done has
        to wait for the others anyway. So if it holds the run's current model, as it does after a pass, it gets the
        final parameters, as with `finish`.

        A script that ends without this call leaves automatically. It counts as done if it ended without an error and
        did not interrupt its last pass over `shard`. If it has no passes, it must have taken a step. If it ends before
        the last of its `epochs`, the run stays open for a restart, unless the launcher sees exit status 0.
        """
        if done and self._evaluations is not None and self._evaluations.is_concerned(None):
            self._evaluations.before_access()  # it cannot see the evaluations that follow
        if done and self._lacks_steps_of_peers() and self.ranks.size == 1 and not self.flat.touched():
            self.finish()
        else:
            self._guard.leave(done)
            self._buffers.close()

    def _lacks_steps_of_peers(self) -> bool:
        """True after a pass if the model lacks the other peers' last steps."""
        is_peer = not isinstance(self.worker.terms.method, ServerMethod)
        return (
            is_peer
            and self.worker.terms.has_several
            and self._sync.shipped
            and not (self.worker.left or self.passes.running)
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.leave()
        else:
            self._guard.end(error)

    def _read_settings(self) -> None:
        """Take over the settings for the next step."""
        self._binding.read_tempo(self.worker.terms, self.worker.size, self.passes.global_step)
        self._share_groups()

    def _share_groups(self) -> None:
        """Share the groups and state of the script's own optimizer, and pass its numbers on to the method."""
        own = self._binding.given
        if own is not None:
            self.param_groups, self.state = own.param_groups, own.state
            self.defaults = getattr(own, "defaults", {})
        self._binding.read_numbers(self.param_groups, self.worker.terms.method)

    def _check(self) -> Optimizer | None:
        """Raise if no step can be taken. Returns another optimizer that has stepped the parameters, if any."""
        self._guard.check()
        if self._parameter_guard is not None:
            self._parameter_guard.check()
        return self._binding.monitor.take()


def _check_options(buffers: str, max_steps: int | None) -> None:
    if max_steps is not None and (type(max_steps) is not int or max_steps < 1):
        raise ValueError(f"max_steps = {max_steps!r}: it must be an integer of at least 1, or None")
    if buffers not in ("fresh", *RULES, "own"):
        raise ValueError(f'buffers = {buffers!r}: must be "fresh", "average", "first" or "own"')


def _ranks_of(group: ProcessGroup | None, flat: Parameters) -> RankGroup:
    ranks = RankGroup(group, flat.whole, flat.tensors[0].device)
    if group is None and not ranks.whole:
        raise ValueError("the model is sharded: pass the process group of its ranks, as in group=dist.group.WORLD")
    return ranks


def _groups(optimizer: Any, replica: Callable[[], Replica | None]) -> list[dict[str, Any]]:
    """The groups whose learning rates the script sets: those of its ``optimizer``, or else those of the replica."""
    return getattr(replica() if optimizer is None else optimizer, "param_groups", [])
