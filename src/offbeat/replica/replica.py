"""`Replica`, the public class that makes a script's own training loop a worker of a run.

A replica takes the place of the script's optimizer. It is a facade: this module has the interface and its
documentation, and `manager.ReplicaManager` does the work.
"""

from __future__ import annotations  # `inspect.signature` would fail on names that only type checkers import

import contextlib
import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Self, overload

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from .._base import porting
from ..core.method import Method
from ..runtime.rendezvous import Rendezvous
from .buffers import RULES, Policy
from .data.data_state import data_state, load_data_state
from .data.passes import Passes
from .data.reduction import Reduction, reduce
from .data.shard import Shard, require_same
from .departure import Result
from .evaluations import EvaluationWatch
from .joining import join_run, prepare_script
from .manager import ReplicaManager
from .optim.optimizer import OptimizerBinding, OptionalOptimizer
from .script_objects import Model
from .stepper import Closure, Loss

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
    worker waits for it. If all workers of all-reduce skip it, none steps. If its loss is not finite either, it counts
    as a gradient that is not finite: see `step`.

    **Learning rate.** ``param_groups[0]["lr"]`` is the learning rate for this worker's gradients, whether the worker or
    the server applies them. PyTorch's schedulers can set it, unless the method was given a schedule. If you pass
    ``optimizer``, the replica shares its parameter groups and state. If the script changes the learning rate during
    training, by hand or with ``ReduceLROnPlateau``, the change applies to all workers, even if only one makes it.

    **Random numbers.** The main worker begins with the script's own random numbers. At other workers, after a restart
    and with ``--seed``, the replica seeds torch (on all devices), ``random`` and numpy. The seed is derived from the
    script's own seed, the run's seed, the worker's number and its step count. So workers draw different minibatches,
    and a restarted worker does not repeat its earlier ones. If you use your own generator, include ``replica.id`` in
    its seed.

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
        adapt: Whether a named method adapts the learning rate and the momentum of ``optimizer`` to the number of
            workers.
            None: as far as that has never done harm; True: in full, as with ``--adapt``; False: not at all. The script
                keeps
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

    _binding_type: ClassVar[type[OptimizerBinding]] = OptimizerBinding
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
        setup = prepare_script(
            model,
            optimizer,
            scheduler,
            method=method,
            default=default,
            group=group,
            rendezvous=rendezvous,
            buffers=buffers,
            keep_gradients=keep_gradients,
            adapt=adapt,
            replica_id=id(self),
            binding_type=self._binding_type,
        )
        sync = join_run(setup, owner=self)
        super().__init__(
            setup.flat.tensors, {"lr": setup.binding.lr}
        )  # the run's method may have set the learning rate
        self._manager = manager = ReplicaManager(self, setup, sync, max_steps, watchdog, self._watch_evaluations)
        self.model, self.flat, self.ranks = manager.model, manager.flat, manager.ranks
        self.worker, self.passes = manager.worker, manager.passes
        for one in setup.schedulers:
            self.schedule(one)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Not supported: raises ``ValueError``. A replica's parameters are fixed when it is created."""
        if (
            not self.param_groups
        ):  # the call in Optimizer.__init__; torch's own method imports its compiler, for seconds
            self.param_groups.append(self.defaults | param_group)
        elif self._manager.binding.later:  # a library unfreezes parameters that the run has had from its start
            self._manager.binding.given.add_param_group(param_group)
        else:
            raise ValueError(
                "a replica's parameters are fixed when it is created: for parameter groups, create an optimizer that "
                "has them, and pass it as Replica(model, optimizer=...)"
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the script's optimizer, or without one just the learning rate. The run saves the rest."""
        own = self._manager.binding.given
        return super().state_dict() if own is None else own.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        if self._manager.binding.given is None:
            super().load_state_dict(state_dict)
        else:
            self._manager.load_optimizer_state(state_dict)

    @property
    def id(self) -> int:
        """The number of this worker in the run, starting at 0."""
        return self.worker.terms.worker

    @property
    def workers(self) -> int:
        """The number of workers that the run was launched with, or `id` + 1 if this worker has joined beyond those.

        Do not split data by `id` and `workers`: `shard` needs all data at each worker.
        """
        return max(self.worker.terms.workers, self.id + 1)

    @property
    def main(self) -> bool:
        """True only on the first rank of worker 0. Use it to print, evaluate or save after a pass, and see `every`."""
        return self.id == 0 and self.ranks.rank == 0

    @property
    def global_step(self) -> int:
        """The number of steps of the whole run so far.

        Use it in place of a counter, which would count only this worker's.

        It is the place of this worker's last minibatch among those of all passes, so it jumps over the others' steps,
        and is right after a restart. To accumulate gradients, use ``shard(loader, accumulate=k)``. In a script without
        `shard` or `steps`, it is this worker's steps times the number of workers.
        """
        self.passes.note_step_read()
        return self.passes.global_step

    def every(self, steps: int) -> list[int]:
        """Return the multiples of ``steps`` that the run has reached since the last call, and at the end its last step.

        The list is empty except at the `main` worker. So ``if replica.every(100):`` replaces
        ``if step % 100 == 0 and replica.main:``, and ``for step in replica.every(100):`` also gives each step's number,
        for the names of files. Call it in each step, at all workers. Before the step it includes 0. The end is known
        from ``max_steps``, `epochs` or `steps`. A multiple that the run has left far behind, as while the main worker
        was away, is left out, and the terminal names it: a file with its number would have a later model.
        """
        return self._manager.take_due_steps(steps)

    def new_steps(self) -> range:
        """Return the steps of the run since the last call, or since its beginning: this worker's last, and the others'.

        Use it for what a script does once per step, and that must keep up with the run, such as a library's moving
        average: ``for step in replica.new_steps(): ema.update(model)``. Alone, it has one step after each `step`.
        """
        return self._manager.intervals.new_steps()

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
        """Continue from a `data_state`. Call it before the loop.

        `epochs`, `shard` and `steps` then give out exactly the minibatches that the checkpoint lacks, and `global_step`
        counts on from it. A run that has begun keeps its own place. Raises ``ValueError`` if ``state`` is something
        else.
        """
        load_data_state(self.passes, state)

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Keep small objects with the run: dictionaries, or objects with ``state_dict`` and ``load_state_dict``.

        If the run already has their states, after a restart, a resume or a late join, this call restores them in place.
        The states are those of the main worker, as of its last pass or its last second. Register the same objects in
        the same order everywhere. Raises ``ValueError`` for a state above 190 kB, or with anything else than numbers,
        text, tensors, and lists and dictionaries of them.
        """
        for kept in objects:
            self._manager.kept.register(kept)

    def moving_average(self, decay: float, average: AveragedModel | None = None) -> AveragedModel:
        """An exponential moving average (EMA) of the model whose ``decay`` applies to each step of the whole run.

        Returns torch's ``AveragedModel``: a new one, or the ``average`` that you pass. Call its
        ``update_parameters(model)`` after each step, or after some. Each worker has its own, and keeps it on its disk,
        so that it continues after a restart. The run writes that of a worker with many updates to ``average.pt``.
        Raises ``ValueError`` for a sharded model.
        """
        return self._manager.add_moving_average(decay, average)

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
        return self._manager.copy_global_model()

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

        If the script catches an exception of this call, such as an error for lack of memory, it can go on. Where half
        of the step was written, the worker goes back to the run's model, and the minibatches of its round are repeated.

        A gradient that contains NaN or inf is skipped, and logged with its minibatch. Several in a row raise
        `Diverged`.
        """
        if callable(loss):
            loss, closure = None, loss
        with self._stepping():
            return self._manager.step(loss, closure, grad_scaler)

    def count(self, tokens: float | Tensor) -> None:
        """Report the size of the next step's minibatch, in tokens or examples. Several calls before a step add up.

        `StreamingDiLoCo` and `DecoupledDiLoCo` then weight workers by their tokens instead of their steps, which
        matters if minibatches differ in size. Other methods ignore the count, and log a warning once. Raises
        ``ValueError`` unless ``tokens`` is a single number of at least 0.
        """
        self._manager.count_tokens(tokens)

    def exchange(self, loss: Loss | None = None) -> None:
        """Like `step`, but for a script that has already updated the model itself: the optimizer is not stepped.

        Use this with optimizers that take turns, as in a GAN, or with updates that do not come from
        ``optimizer.step()``. Create the replica with ``optimizer=``, because the method uses its learning rate and
        state. ``loss`` is as in `step`. If the gradients contain NaN or inf, the step of a ``torch.optim`` optimizer
        changes nothing, and is handled as in `step`.

        Raises ``RuntimeError`` in the same cases as `step`, and if the method needs gradients.
        """
        with self._stepping():
            self._manager.exchange(loss)

    def train(self) -> None:
        """Call ``train()`` on the wrapped optimizer if it has that method, as schedule-free optimizers do."""
        self._manager.set_optimizer_mode("train")

    def eval(self) -> None:
        """Call ``eval()`` on the wrapped optimizer if it has that method."""
        self._manager.set_optimizer_mode("eval")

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
        the loop body runs. If none is left there either, the loop is empty. But a script that makes a new iterator
        after ``StopIteration``, or cycles over the result, gets a minibatch for which `step` changes no weight.

        After a pass, ``model`` holds the run's current model (see `model_state`), so you can evaluate it. The next pass
        restores this worker's own parameters.

        Raises ``ValueError`` if the data cannot be split. The message says what to use instead.
        """
        return Shard(self.passes, self, loader, epoch, accumulate, skip, sharing=self._manager.sharing)

    def share_steps(self, scaler: Any = None) -> None:
        """Let the workers share the micro-batches of each step.

        Call it before the loop, with its ``GradScaler`` if any.

        ``shard(loader, accumulate=k)`` then yields `MicroBatches` in place of lists. The main worker takes every step,
        as it would alone, and the others compute some of its gradients. Their `step` does nothing, and their optimizers
        need no memory. Micro-batches must not depend on each other.

        The same loop works alone, with a named method, and with ``--share-steps never``.
        """
        self._manager.share_steps(scaler)

    def epochs(self, *bounds: int, scheduler: Any = None) -> Iterator[int]:
        """Iterate over epochs, starting at the run's current one: ``for epoch in replica.epochs(20)``.

        The arguments are those of ``range``, as in ``epochs(start, stop)``. Every pass over `shard` inside the loop
        belongs to that epoch, so a worker that restarts or joins late starts where the others are. If you pass a
        ``scheduler`` that is stepped once per epoch, it is advanced to that epoch too. Raises ``ValueError`` for
        ``ReduceLROnPlateau``, whose steps depend on a metric.
        """
        return self._manager.epochs(bounds, scheduler)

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
        self._manager.stop_run()

    @contextlib.contextmanager
    def shipped(self) -> Iterator[None]:
        """A context manager that loads the run's current model (see `model_state`), to evaluate or save it during a
        pass.

        On exit, it restores this worker's own parameters and gradients, and the optimizer's train or eval mode.
        """
        with self._manager.showing_global_model():
            yield

    def schedule[S](self, scheduler: S) -> S:
        """Make a ``torch.optim.lr_scheduler`` scheduler follow the progress of the whole run, and return it.

        Use this for schedulers that count steps, such as ``OneCycleLR``, or epochs. During a pass over `shard`,
        ``scheduler.step()`` advances to the number of minibatches that all workers have used. After a pass, it advances
        to the number of passes. So the workers go through the schedule once, together, and a restarted worker is at the
        right point from its first step. In a script that runs alone, each call is one step, as usual. Raises
        ``ValueError`` if the argument is not a scheduler.
        """
        self._manager.schedulers.add(scheduler)
        return scheduler

    def finish(self) -> None:
        """Finish training: leave the run, wait for the other workers, and load the final parameters into the model.

        These are the parameters in ``model.pt``: the last steps of all workers, and the weights that scripts have set
        after them. Call this after the last pass, before you evaluate or save the final model. Raises ``ValueError`` if
        the worker has several ranks.
        """
        with self.finishing():
            pass

    @contextlib.contextmanager
    def finishing(self) -> Iterator[Result]:
        """`finish` as a context manager, which keeps the run open until it exits: see `Result.share`."""
        with self._manager.finishing() as result:
            yield result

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
        self._manager.leave(done)

    def __enter__(self) -> Self:
        """Return the replica, which leaves the run at the end of the ``with`` block."""
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        """Leave the run. After an exception the worker does not count as done, so the run waits for its restart."""
        if error is None:
            self.leave()
        else:
            self._manager.guard.end(error)

    # what offbeat's own subclasses override, besides `_binding_type`

    def _watch_evaluations(self, passes: Passes) -> EvaluationWatch | None:
        """Create the object that detects the script's evaluations, if one is needed.

        A real worker needs none, because it gets the global model after each pass.
        """
        return EvaluationWatch(passes) if passes.worker.is_simulated else None

    def _stepping(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which `step` and `exchange` run."""
        watch = self._manager.evaluations
        return contextlib.nullcontext() if watch is None else watch.stepping()


def manager_of(replica: Replica) -> ReplicaManager:
    """Return the internal object behind a replica.

    The caller must also keep the replica, or its worker leaves the run.
    """
    return replica._manager


def step_without_update(replica: Replica, loss: Loss | None) -> None:
    """Take a step that a ``GradScaler`` has skipped, so that no other worker waits for it.

    The replica decides from ``loss`` whether this was an ordinary overflow, or whether another worker must train on the
    minibatch.
    """
    replica.found_inf = torch.ones(())
    try:
        replica.step(loss)
    finally:
        del replica.found_inf


def _check_options(buffers: str, max_steps: int | None) -> None:
    """Raise ``ValueError`` if one of these arguments of `Replica` is invalid."""
    if max_steps is not None and (type(max_steps) is not int or max_steps < 1):
        raise ValueError(f"max_steps = {max_steps!r}: it must be an integer of at least 1, or None")
    if buffers not in ("fresh", *RULES, "own"):
        raise ValueError(f'buffers = {buffers!r}: must be "fresh", "average", "first" or "own"')
