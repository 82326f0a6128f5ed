"""`Replica`, which makes a script's own training loop a worker of a run. It takes the place of the optimizer."""

from __future__ import annotations

import contextlib
import itertools
import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Self, SupportsFloat, TypeVar, overload

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._base.log import WORKER, show_by_default
from ..auto.choice import Automatic
from ..core.clocked import ClockedMethod
from ..core.method import Method, ServerMethod
from ..core.old_names import OldAttribute, old_arguments
from ..core.periodic import is_timed
from ..kernels.devices import finish
from ..launcher.hosting import host
from ..model.block_parameters import parameters_of
from ..model.layout import unwrapped_name
from ..model.vitals import VitalsGauge
from ..names import read
from ..runtime.protocol.leases import LeaseRequest
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.describe import module_hello
from ..runtime.worker.driver import MAX_NONFINITE, Driver
from ..runtime.worker.entry import enter
from ..runtime.worker.frozen import FrozenState
from ..runtime.worker.ranks import RankGroup
from .adjustment import Adjustment
from .buffers import RULES, BufferPolicy, Policy
from .data.passes import Passes
from .data.rates import RunRates
from .data.schedulers import Schedulers, checked
from .data.shard import Shard
from .data.skips import Skips
from .edits import ParameterGuard, StepMonitor
from .exit import ExitGuard, failed, interrupted
from .joining import choose_method, membership, refuse_second, register, warn_of_early_copy
from .model_sync import ModelSync
from .models import Model, callable_modules, one_module
from .optim.combined import CombinedOptimizer
from .optim.naming import name_of
from .optim.optimizer import OptimizerBinding, OptionalOptimizer, needs_gradients, stepped_beside
from .optim.scaling import ScalerReader, unscaling
from .optim.user_rule import IN_MODEL, UserRule
from .result import Result
from .seeds import seed_streams

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup  # missing in a torch built without torch.distributed

T = TypeVar("T")
S = TypeVar("S")
Loss = Tensor | float
Closure = Callable[[], Loss]
NOT_FINITE = torch.tensor([math.nan])
"""Passed to the worker in place of a gradient that the optimizer has not used, because it is not finite."""
MAX_EMPTY_STEPS = 8
"""How many steps in a row may find no gradient at all."""


class _NotFinite(Exception):
    """Ends the step of an optimizer before it uses a gradient. ``loss`` is that of its closure."""

    def __init__(self, loss: Loss | None) -> None:
        self.loss = loss


class Replica(Optimizer):
    """A model that trains together with those of other workers, each at its own pace.

    Joins the run that ``offbeat launch`` (or ``OFFBEAT_SERVER``) describes. A script that is started by itself is a run
    of one worker. From then on ``model`` holds the parameters at which this worker takes its next gradient.

    **Model.** Move and cast it first; each parameter keeps its dtype and device. Its frozen parameters and its buffers
    are set to those of the first worker.

    **Optimizer.** A replica is a ``torch.optim.Optimizer``. Gradients are those of ``model.parameters()`` until `step`,
    so they can be clipped, accumulated and scaled as usual, also by ``scaler.step(replica)``. A step that
    ``GradScaler`` would skip is taken with a gradient of 0, so that no worker waits for it.

    **Learning rate.** ``param_groups[0]["lr"]`` is the rate of this worker's gradients, at the worker or at the server,
    and schedulers of torch may set it. The rate of a method that was given a schedule cannot be set. With
    ``optimizer``, groups and state are those of that optimizer. A rate that the script sets during training, by hand or by
    ``ReduceLROnPlateau``, at one worker or at all, becomes that of all workers.

    **Random numbers.** In a run of several workers, torch (on all devices), ``random`` and numpy are seeded here. The
    seed follows from the script's own seed, the run's seed, the worker's number and the steps that it has taken. So
    workers of one script draw different minibatches, and a restarted worker does not repeat its own. For a generator of
    your own, put ``replica.id`` into the seed.

    **Failures.** A lost connection is retried for ``OFFBEAT_PATIENCE`` seconds. On SIGTERM the worker finishes its
    step, leaves and exits; see `offbeat.replica.exit` if no step follows, and `leave` for the end of a script. If the
    script has set a handler for SIGTERM before, that one is used instead.

    Args:
        model: A module, or a dictionary or list of modules that are trained as one, such as the two of a GAN.
        method: Must be that of the launcher and of the run, if these have one; None takes theirs.
        default: The method if neither the launcher nor the run has one. With an ``optimizer`` it is `Automatic`.
        optimizer: An optimizer of ``torch.optim``, a list of several that each have some of the parameters (the method
            uses the learning rate of the first), or an object with ``param_groups``, ``state`` and ``step``. If the
            method's workers step, it takes their steps. If its server steps, that uses the settings of each group of
            an ``SGD``, ``Adam`` or ``AdamW``: see `ServerOptimizer`.
        scheduler: A scheduler of ``optimizer``, or a list of them. Its ``step()`` then follows the run: see `schedule`.
        group: The process group of the ranks that form this worker, with the model in `DistributedDataParallel` or
            after ``fully_shard``.
        rendezvous: How to reach the run; None reads it from the environment.
        buffers: What happens to the model's buffers, such as running statistics, after each pass of `shard`. During a
            pass each worker changes its own.

            - "fresh": the running statistics of batch norm are recomputed at the shipped parameters, on this worker's
              last minibatches.
            - "average": the mean over all workers, for buffers of floating point.
            - "first": those of the worker with the lowest number.
            - "own": unchanged, and not set to those of the first worker at the start either.
        watchdog: Whether the run raises an alarm, and counts as failed, if this worker's training collapses.
        keep_gradients: Whether `step` leaves the gradients in the model, as an optimizer does, so that the script must
            clear them. A CUDA graph needs that: it writes into the tensors of its capture.

    Raises:
        ValueError: If the model cannot be flattened, if the run has another model or method, or if
            ``scheduler`` is no scheduler of ``optimizer``.
        RuntimeError: If this process has trained a model in the run before.
        LinkLost: If the run cannot be reached.
        PermissionError: For a wrong token.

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
    _keeps_gradients = False  # whether a small model keeps those that its optimizer has used: a Trainer clears them

    team, rule = OldAttribute("ranks"), OldAttribute("the optimizer itself", lambda self: self._binding.rule)

    @old_arguments(place="rendezvous")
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
    ) -> None:
        module = one_module(model, ranks=group is not None)
        if buffers not in ("fresh", *RULES, "own"):
            raise ValueError(f'buffers = {buffers!r}: must be "fresh", "average", "first" or "own"')
        rendezvous = rendezvous or Rendezvous.read(launchers=group is None)
        self.model, self.flat = module, parameters_of(module)
        self.flat.keeps_gradients = keep_gradients
        self.ranks = RankGroup(group, self.flat.whole, self.flat.tensors[0].device)
        if group is None and not self.ranks.whole:
            raise ValueError("the model is sharded: name the process group of its ranks, as in group=dist.group.WORLD")
        if method is None and default is None and optimizer is not None:
            default = Automatic()
        method = choose_method(method, default, rendezvous, self.ranks.size)
        refuse_second(rendezvous)
        warn_of_early_copy()

        is_automatic = isinstance(method or default, Automatic)
        monitor = StepMonitor(self.flat.tensors)
        monitor.owner = id(self)
        own = CombinedOptimizer(optimizer) if isinstance(optimizer, Sequence) else optimizer
        self._monitor, self._binding = monitor, OptimizerBinding(own, self.flat, monitor, is_automatic)
        schedulers = checked(scheduler, self._binding.given)
        self._parameter_guard = ParameterGuard(module, self.flat.tensors) if self.flat.whole else None
        frozen = FrozenState(module, buffers != "own", self.ranks.whole) if rendezvous.servers else None
        self._buffers = BufferPolicy(buffers, module, frozen, rendezvous, self.ranks)
        hello = module_hello(module)
        hello["optimizer"] = self._binding.as_text()
        hello["optimizer_name"] = name_of(self._binding.given)
        if default is not None:
            hello["default"] = repr(default)
        show_by_default()
        self._guard = ExitGuard(WORKER)
        try:
            host(rendezvous, failed, interrupted)
            self.worker = enter(
                rendezvous,
                x0=self.flat.source,
                method=method,
                hello=hello,
                parse=read,
                log=WORKER,
                stopped=self._guard.terminating,
                adapt=self._binding,
                ranks=self.ranks,
                frozen=frozen,
            )
            self._guard.joined(self.worker, self, membership(rendezvous))
            if frozen is not None:
                frozen.joined(self.ranks)
                terms = self.worker.terms
                seed_streams(terms.seed, terms.worker, terms.step, self.ranks.rank)
            self._sync = ModelSync(self.flat, self.worker, self._guard, self._binding, self._buffers, self.ranks)
        except BaseException:
            self._guard.leave(done=False)
            raise
        super().__init__(self.flat.tensors, {"lr": self._binding.lr})
        self._share_groups()
        skips = Skips(self.worker, callable_modules(module), self.flat.tensors, monitor)
        self.passes = Passes(self.worker, self.ranks, self._guard, self._sync, skips, not rendezvous.servers)
        self.worker.max_nonfinite, self.worker.hands_in = MAX_NONFINITE, True
        stepping = self._binding.optimizers if rendezvous.servers or isinstance(method, ClockedMethod) else ()
        binding = self._binding
        self._adjustments = [Adjustment(one, self.passes, lambda: binding.direct is not None) for one in stepping]
        self._gauge = VitalsGauge(self.flat.tensors) if watchdog and rendezvous.servers else None
        self._rendezvous = rendezvous
        holder = weakref.ref(self)  # a replica leaves its run when the script drops it
        self._rates = RunRates(partial(_groups, self._binding.given, holder), self.passes, not self._binding.optional)
        self._schedulers = Schedulers(self.passes, self._rates)
        self._evaluating = False  # whether `eval` has switched an optimizer
        self._scaler_reader = ScalerReader()
        self._empty_steps: int | None = None  # in a row without a gradient; None before the first one with a gradient
        register(self.worker, rendezvous)
        for one in schedulers:
            self.schedule(one)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raises ``ValueError``: the parameters are those that the model had when the replica was made."""
        if self.param_groups:
            raise ValueError(
                "a replica has the parameters that its model had when it was made: give Replica optimizer=... for "
                "groups"
            )
        self.param_groups.append(self.defaults | param_group)  # torch's own method imports its compiler, for seconds

    def state_dict(self) -> dict[str, Any]:
        """The state of the script's own optimizer; without one, the learning rate only. The run saves all else."""
        own = self._binding.given
        return super().state_dict() if own is None else own.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        own = self._binding.given
        if own is None:
            super().load_state_dict(state_dict)
        else:
            own.load_state_dict(state_dict)
            self._share_groups()

    @property
    def id(self) -> int:
        """The number of this worker in the run, from 0."""
        return self.worker.terms.worker

    @property
    def workers(self) -> int:
        """How many workers the run was launched with. Those of machines that join by an invitation do not count."""
        return self.worker.terms.workers

    @property
    def main(self) -> bool:
        """Whether this process should print, evaluate and save for all: True for the first rank of worker 0 only."""
        return self.id == 0 and self.ranks.rank == 0

    def model_state(self) -> dict[str, Any]:
        """A copy of the ``state_dict`` of the model that the run would ship now.

        That is the server's model, or for methods without a server this worker's own. Buffers are this worker's. Names
        are those of the module without wrappers, which can load it strictly. The model itself is not changed, except in
        the automatic mode, where this call ends the worker's round. Only
        after `finish` does it have the last steps of all workers. Raises ``ValueError`` for a sharded model.
        """
        if not self.flat.whole:
            raise ValueError("model_state() of a sharded model: no rank has the whole; model.pt has, after the run")
        if self._lacks_steps_of_peers() and not self.worker.free:
            self.passes.warn_once(
                "model_state",
                "model_state() lacks the steps that other workers have taken since the last average: for the final "
                "model, call replica.finish() first",
            )
        with contextlib.suppress(RuntimeError) if self._sync.shipped else contextlib.nullcontext():
            self._sync.pass_edits()  # after a pass, a model that belongs to the server stays as it is
        x = self.flat.read() if self.worker.left else self._sync.master()
        parts = {id(p): part for p, part in zip(self.flat.tensors, self.flat.parts(x), strict=True)}
        state = {}
        for key, value in self.model.state_dict(keep_vars=True).items():
            name = key if key.endswith("_extra_state") else unwrapped_name(self.model, key)
            if id(value) in parts:
                state[name] = parts[id(value)]
            else:
                state[name] = value.detach().clone() if isinstance(value, Tensor) else value
        return state

    def step(  # type: ignore[override]
        self, loss: Loss | Closure | None = None, *, closure: Closure | None = None, grad_scaler: Any = None
    ) -> Loss | None:
        """Hand over the gradients of the parameters, and load the next parameters. The gradients are dropped,
        unless the replica was made with ``keep_gradients``.

        ``loss`` is shown and recorded, and makes the watchdog surer. A ``closure``, also as the first argument, clears the gradients, computes
        the loss, calls ``backward()`` and returns the loss; the user's optimizer may call it several times, as LBFGS
        does. Returns the closure's loss. A ``GradScaler`` passes itself as ``grad_scaler``.

        Weights that the script has changed since the last step (by loading, clipping, pruning) are accepted by methods
        whose workers step themselves. Raises ``RuntimeError`` if the method cannot accept them, if another optimizer
        has stepped the parameters, if the model has new trainable parameters, and if several steps in a row find no
        gradient.

        A gradient that is not finite is skipped and logged with its minibatch. Several in a row raise `Diverged`.
        """
        if callable(loss):
            loss, closure = None, loss
        binding, method = self._binding, self.worker.terms.method
        self._rates.before_step()
        self._share_groups()
        if (stepped := self._check()) is not None and not binding.custom:
            raise RuntimeError(stepped_beside(stepped, binding.optimizer, method))
        if not self._sync.stepped:  # the script may have loaded the optimizer from a checkpoint
            self._sync.move_masters()
            if binding.served is not None and not self.worker.terms.step and any(binding.given.state.values()):
                WORKER.warning(
                    f"the state of {type(binding.given).__name__}, such as its momentum, is not used: the server of "
                    f"{method.name} takes the steps, and has its own. To go on from it, take a method whose workers step"
                )
        scale, skip = self._scaler_reader.read(self, binding.all_given, grad_scaler)
        self.passes.skips.before_step(
            closure is not None or binding.custom or self._keeps_gradients or self._finds_gradients(), binding.custom
        )
        self._report_vitals(loss is None and not skip, scale, binding.rule is not None and binding.rule.needs_closure)
        if (rule := binding.direct) is not None:
            if self._sync.shipped and not binding.custom:  # the step follows its pass
                self._sync.show_own()
            elif self.worker.request.free and not binding.custom:
                self._sync.pass_edits()  # between two exchanges `UserRule.step` sees the edits by itself
            try:
                result = None if skip else self._step_optimizer(rule, closure, scale)
                gradient = None
            except _NotFinite as failure:
                result, gradient = failure.loss, lambda: NOT_FINITE
            loss = loss if closure is None else result
            self._advance(gradient, loss)
        else:
            if closure is not None:
                with torch.enable_grad():
                    loss = closure()
            self._sync.pass_edits()
            self._advance(partial(self._gradient, skip, scale), loss)
        return None if closure is None else loss

    def _finds_gradients(self) -> bool:
        """Whether this step has a gradient, or can have none. Raises ``RuntimeError`` if they have stopped coming."""
        if self.flat.has_gradients() or not any(p.requires_grad for p in self.flat.tensors):
            self._empty_steps = 0
            return True
        if self._empty_steps is not None:
            self._empty_steps += 1
            if self._empty_steps > MAX_EMPTY_STEPS:
                raise RuntimeError(
                    f"{self._empty_steps} steps in a row have found no gradient: call backward() before step(). If the "
                    "script writes into the same gradients at each step, as a CUDA graph does, make the Replica with "
                    "keep_gradients=True"
                )
        return False

    def _step_optimizer(self, rule: UserRule, closure: Closure | None, scale: float | None) -> Any:
        """Let the script's optimizer step, and return what it returns.

        Raises `_NotFinite` before a gradient could ruin its state. Of a closure only the first evaluation is checked:
        at later ones the optimizer has moved the model, and a line search goes back by itself.
        """
        evaluations = itertools.count()

        def require_finite(loss: Loss | None = None) -> None:
            if self.ranks.any(not self.flat.has_finite_gradients()):
                raise _NotFinite(loss)

        def checked_closure() -> Loss:
            assert closure is not None
            loss = closure()
            if not next(evaluations):
                require_finite(loss)
            return loss

        if closure is None or not self.flat.keeps_gradients:  # else they are those of the step before
            require_finite()
        with contextlib.ExitStack() as stack:
            stack.enter_context(unscaling(self._binding.optimizers, scale))
            for adjustment in self._adjustments:
                stack.enter_context(adjustment.applied())
            return rule.take(None if closure is None else checked_closure)

    def _gradient(self, skip: bool, scale: float | None) -> Tensor:
        """The gradient [d] of the model, divided by ``scale`` and with its `Passes.weight`; 0 if the step is to be skipped."""
        if skip:
            return torch.zeros_like(self.flat.gradient())
        if self.passes.weight != 1:
            scale = (scale or 1.0) / self.passes.weight
        return self.flat.gradient() if scale is None else self.flat.unscaled_gradient(scale)

    def count(self, tokens: float | Tensor) -> None:
        """Add ``tokens`` to the size of the next step's minibatch: a number of tokens or examples, at least 0.

        `StreamingDiLoCo` and `DecoupledDiLoCo` then weigh workers by their tokens instead of their steps, which matters
        if their minibatches differ in size. With other methods a warning is logged once. Raises ``ValueError`` for
        anything else than one such number.
        """
        number = tokens.item() if isinstance(tokens, Tensor) and tokens.numel() == 1 else tokens
        if not isinstance(number, SupportsFloat) or getattr(number, "ndim", 0) > 0 or not 0 <= float(number) < math.inf:
            raise ValueError(f"tokens = {str(tokens)[:40]}: must be one number of at least 0, such as targets.numel()")
        with self._guard.driving():
            used = self.worker.node.count(float(number))
        if not used:
            name = self.worker.terms.method.name
            self.passes.warn_once("tokens", f"replica.count() has no effect: {name} weighs no worker by tokens")

    def exchange(self, loss: Loss | None = None) -> None:
        """Continue from where steps of the script's own have brought the model: `step` without the step of the
        optimizer.

        For optimizers that take turns, and for steps that are no ``optimizer.step()``. Make the replica with
        ``optimizer=``: the method uses its rate and state. ``loss`` is as for `step`. Raises ``RuntimeError`` as `step`
        does, and if the method needs gradients. A step of a ``torch.optim`` optimizer whose gradients are not finite
        changes nothing, and is handled as in `step`.
        """
        self._check()
        if self._binding.direct is None:
            raise RuntimeError(needs_gradients(self.worker.terms.method, self._binding.rule is not None))
        self._rates.before_step()
        self.passes.skips.before_step(is_own=True)
        self._sync.steps_itself = True
        self._report_vitals(False, None, own_steps=True)
        has_dropped, self._monitor.has_dropped = self._monitor.has_dropped, False
        self._advance((lambda: NOT_FINITE) if self.ranks.any(has_dropped) else None, loss)

    def _report_vitals(self, with_gradient: bool, scale: float | None, own_steps: bool) -> None:
        """Give the worker what the watchdog needs to know of this step."""
        worker, gauge = self.worker, self._gauge
        has_rivals = own_steps and len(self._binding.optimizers) > 1
        worker.objective = (
            "unknown" if gauge is None or has_rivals else "fixed" if self.passes.has_fixed_data else "moving"
        )
        if gauge is not None and gauge.is_due():
            gradient = gauge.gradient() / (scale or 1.0) if with_gradient else math.nan
            worker.vitals = gauge.weights(), gradient

    def _advance(self, gradient: Callable[[], Tensor] | None, loss: Loss | None) -> None:
        """Give the worker the result [d] of ``gradient``, and load its next parameters. None: the model has stepped."""
        number = float("nan") if loss is None else float(torch.as_tensor(loss).detach())
        sync, passes, method = self._sync, self.passes, self.worker.terms.method
        if isinstance(method, ClockedMethod) or is_timed(method):  # a device may only have queued the step
            for device in {p.device for p in self.flat.tensors}:
                finish(device)
        with self._guard.driving():
            sync.begin_step()
            self.worker.step(IN_MODEL if gradient is None else gradient(), number)
            self._guard.stepped()
            ended, passes.ended, passes.has_stepped = passes.ended, False, True
            sync.load(keep_gradients=self._keeps_gradients and gradient is None)
            if ended and not passes.running:  # the pass ended before this step: its data were read ahead
                sync.show_shipped()
            if self.ranks.any(self._guard.terminating()) and self.worker.free:
                WORKER.info(f"worker {self.id} leaves because of SIGTERM")
                self.leave(done=False)
                raise SystemExit(self._guard.stop_status)

    def train(self) -> None:
        """Call ``train()`` of the optimizer that takes the steps, if it has modes, as schedule-free ones do."""
        self._set_mode("train")

    def eval(self) -> None:
        """Call ``eval()`` of the optimizer that takes the steps, if it has modes."""
        self._set_mode("eval")

    def _set_mode(self, mode: str) -> None:
        for optimizer in self._binding.optimizers:
            if callable(switch := getattr(optimizer, mode, None)):
                switch()
                self._evaluating = mode == "eval"

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Drop the gradients, as any optimizer does. `step` does it too, without ``keep_gradients``."""
        self.flat.zero_grad(set_to_none)

    @overload
    def shard(
        self, loader: Iterable[T], epoch: int | None = None, *, accumulate: None = None, skip: int = 0
    ) -> Shard[T]: ...

    @overload
    def shard(
        self, loader: Iterable[T], epoch: int | None = None, *, accumulate: int, skip: int = 0
    ) -> Shard[list[T]]: ...

    def shard(
        self, loader: Iterable[Any], epoch: int | None = None, *, accumulate: int | None = None, skip: int = 0
    ) -> Shard[Any]:
        """Share the minibatches of ``loader`` among all workers. Each iteration over the result is one pass over the
        data.

        How the data are shared depends on ``loader``:

        - *A `DataLoader` with a map-style data set.* Each minibatch goes to the next worker that is free, so fast
          workers get more, and those of a lost worker go to another one. The loader makes the minibatches as always.
          Their order follows from the run's seed and the pass: the global random states of torch, Python and numpy, and
          generators of the loader and its samplers, are seeded while it is listed. All workers need the same data, of
          which 16 examples are read twice to compare them, and the same ``batch_size`` times ``accumulate``. Ranks of a ``group`` share each minibatch: rank r of G gets the examples r, r + G, ...
        - *A sequence or a map-style data set* is shared in the same way, item by item.
        - *Any other iterable* is divided item by item: worker i of n gets the items i, i + n, ... A restarted worker
          reads past those that it has used.

        Passes are numbered in the order in which the script begins them, which must be the same at all workers. A
        script that resumes from its own checkpoint gives the ``epoch`` [0, 1, ...], directly or by `epochs`, and how
        many minibatches of it to ``skip``. If the run is further than that, the worker continues where the run is.

        With ``accumulate`` each item is a list of that many minibatches for one step; the last one of a pass may have
        fewer. Lengths, ``skip`` and positions then count lists.

        A minibatch that the script skips, without a gradient or a step, goes to the other workers. If all skip it, the
        run counts it, and says so at its end.

        ``break`` ends the pass for this worker only. Each worker gets at least one minibatch of a pass, if there are
        enough. A worker that joins too late for this gets one minibatch of the run's current pass, so that the body of
        the loop runs. If none is left there either, the loop is empty.

        After a pass the model holds the parameters that the run would ship now, to evaluate them. The next pass
        restores this worker's own.

        Raises ``ValueError`` for data that cannot be shared. The message has the alternative.
        """
        return Shard(self.passes, self, loader, epoch, accumulate, skip)

    def epochs(self, *bounds: int, scheduler: Any = None) -> Iterator[int]:
        """Loop over the epochs, beginning at that of the run: ``for epoch in replica.epochs(20)``, or ``epochs(start,
        stop)``.

        All passes of `shard` inside of the loop belong to its epoch. So a worker that is restarted or joins late begins
        where the others are. ``scheduler``, of ``torch.optim.lr_scheduler`` and stepped once an epoch, is advanced to
        there as well. Raises ``ValueError`` for ``ReduceLROnPlateau``, whose steps depend on a metric.
        """
        return self.passes.epochs(range(*bounds), None if scheduler is None else self._schedulers.by_epochs(scheduler))

    def steps(self, count: int) -> Shard[int]:
        """Share the numbers 0, ..., ``count`` - 1 among all workers, which together take ``count`` steps.

        For scripts that make their own minibatches, such as random pieces of a text or moves of a game.
        """
        return self.shard(range(count))

    def stop(self) -> None:
        """End the run for all workers, as for early stopping: all loops over `shard` and `epochs` end."""
        self.passes.request(LeaseRequest(stop=True))
        self._guard.epochs_left = 0

    @contextlib.contextmanager
    def shipped(self) -> Iterator[None]:
        """Inside of ``with``, the model holds the parameters that the run would ship now, to evaluate or save them
        during a pass.

        Afterwards it holds this worker's own parameters and gradients again, and the optimizer is in its earlier mode.
        """
        sync, was_evaluating = self._sync, self._evaluating
        gradients, shows = [p.grad for p in self.flat.tensors], not (self.worker.left or sync.shipped)
        if shows:
            with self._guard.driving():
                sync.show_shipped()
        try:
            yield
        finally:
            if self._evaluating and not (was_evaluating or self.worker.left):
                self.train()
                sync.load(keep_gradients=True)  # what the modes have done to the weights is no edit
            if shows:
                sync.show_own()
                for p, gradient in zip(self.flat.tensors, gradients, strict=True):
                    p.grad = gradient

    def schedule(self, scheduler: S) -> S:
        """Let the ``step()`` of ``scheduler``, of ``torch.optim.lr_scheduler``, follow the run. Returns ``scheduler``.

        For schedulers that count the steps of a plain script, such as ``OneCycleLR``, or its epochs. A call within a
        pass of `shard` counts the run's minibatches, and a call after it the passes. So all workers go through the
        schedule once together, and a restarted worker continues it from its first step on. In a script that
        runs alone, each call is one step. Raises ``ValueError`` for anything else than a scheduler.
        """
        self._schedulers.add(scheduler)
        return scheduler

    def finish(self) -> None:
        """Leave the run as done, wait until no other worker trains, and put the result of the run into the model.

        The parameters are then those of ``model.pt``, with the last steps of all workers. Call it after the last pass,
        before the final model is evaluated or saved. Raises ``ValueError`` for a worker of several ranks.
        """
        with self.finishing():
            pass

    @contextlib.contextmanager
    def finishing(self) -> Iterator[Result]:
        """`finish`, after which the run does not end before the end of ``with``: see `Result.share`."""
        if self.ranks.size > 1:
            raise ValueError(
                f"finish() of a worker of {self.ranks.size} ranks: call leave(), and load the run's model.pt"
            )
        with contextlib.closing(Result(self._sync, self.model, self._rendezvous)) as result:
            try:
                if not self.worker.left:
                    result.fetch(partial(self._leave, True, is_replaced=True))
            finally:
                self._buffers.close()
            yield result

    def leave(self, done: bool = True) -> None:
        """Leave the run. If this worker is not ``done``, the run waits for a replacement.

        The model keeps its current weights, with one exception. A peer that is done waits for the others in any case.
        So if its model holds the shipped parameters, as after a pass, it gets the final ones, as by `finish`.

        A script that ends without this call leaves by itself. It counts as done if it ended without an error, and its
        last pass of `shard` was not interrupted; without any pass, if it has taken a step. If it ends before the last
        of its `epochs`, the run stays open for a restart, unless the launcher sees the exit status 0.
        """
        if done and self._lacks_steps_of_peers() and self.ranks.size == 1 and not self.flat.touched():
            self.finish()
        else:
            self._leave(done)
            self._buffers.close()

    def _lacks_steps_of_peers(self) -> bool:
        """Whether the model is taken for the run's after a pass, and is only that of one peer among several."""
        is_peer = not isinstance(self.worker.terms.method, ServerMethod)
        return (
            is_peer
            and self.worker.terms.has_several
            and self._sync.shipped
            and not (self.worker.left or self.passes.running)
        )

    def _leave(self, done: bool, is_replaced: bool = False) -> None:
        """Leave the run. ``is_replaced``: the model is to get the run's result."""
        if done and not self.worker.left:
            try:
                self._sync.pass_edits()
                is_lost = self.worker.would_lose_edit
            except RuntimeError:  # the method cannot use the script's last changes
                is_lost = True
            if is_lost and (is_replaced or not self.passes.alone):
                WORKER.warning(
                    f"worker {self.id}: the weights that the script has set after its last step are not in the run's "
                    "model.pt, which has the server's: set them after replica.finish(), and save the model in the script"
                )
        self._guard.leave(done)
        self._monitor.close()
        for adjustment in self._adjustments:
            adjustment.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.leave()
        else:
            self._guard.end(error)

    def _share_groups(self) -> None:
        """Share the groups and state of the script's own optimizer, and pass its numbers on to the method."""
        own = self._binding.given
        if own is not None:
            self.param_groups, self.state = own.param_groups, own.state
            self.defaults = getattr(own, "defaults", {})
        self._binding.pass_numbers(self.param_groups, self.worker)

    def _check(self) -> Optimizer | None:
        """Raise if no step can be taken. Returns another optimizer that has stepped the parameters, if any."""
        self._guard.check()
        if self._parameter_guard is not None:
            self._parameter_guard.check()
        return self._monitor.take()


def _groups(optimizer: Any, replica: Callable[[], Replica | None]) -> list[dict[str, Any]]:
    """The groups whose rates the script sets: those of its ``optimizer``, or else those of the replica."""
    return getattr(replica() if optimizer is None else optimizer, "param_groups", [])
