"""What the integrations with Hugging Face, accelerate and Lightning have in common.

Each of these libraries owns the training loop, so the script never creates a `Replica`. The integration does that with
`join_as_library`, and then calls the parts of the replica's `ReplicaManager`. This module also has the jobs that all of
them need: iterating over a worker's steps of an epoch, clipping, skipped steps, and reports to the run.
"""

import contextlib
import math
import re
import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from numbers import Real
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ..core.lr import parts_of
from ..replica.data.passes import Passes, PassPlan
from ..replica.data.shard import Shard
from ..replica.data.sources import inner_loader
from ..replica.manager import ReplicaManager
from ..replica.optim.optimizer import OptionalOptimizer
from ..replica.replica import Replica, manager_of, step_without_update
from ..runtime.protocol.accounts.minibatches import EPOCHS, Done
from ..runtime.protocol.accounts.notes import IDENTITY
from ..runtime.protocol.accounts.requests import ContinueFrom
from ..runtime.worker.driver import Driver
from ..shared_steps.script.micro_batches import MicroBatches

DATA_STATE = "offbeat_data_state.json"
"""The file with the `Replica.data_state` in the folder of a library's checkpoint."""


class LibraryWorker:
    """Base class for an integration's state, which exists before its worker joins the run."""

    replica: Replica | None = None
    """None until the worker has joined."""

    @property
    def manager(self) -> ReplicaManager:
        """The internal object of the replica. The worker must have joined."""
        assert self.replica is not None, "the worker has not joined"
        return manager_of(self.replica)

    @property
    def clips_mean(self) -> bool:
        """Whether the worker has joined a run that `steps_on_mean`, so that clipping has to wait for that mean."""
        return self.replica is not None and steps_on_mean(self.manager)

    def showing_global_model(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the model holds the global model, if the worker has joined."""
        return contextlib.nullcontext() if self.replica is None else self.replica.shipped()


# joining


def join_as_library(
    model: nn.Module, optimizers: Sequence[Optimizer], options: dict[str, Any], later: Sequence[nn.Parameter] = ()
) -> Replica:
    """Create the replica for a library's model and optimizers.

    Parameters that only the optimizers have, such as those of a loss, are trained with the model's. The run then
    names them ``outside.0``, ``outside.1``, ..., and those of the model ``model.NAME``.

    Args:
        model: The library's model.
        optimizers: The optimizers that train it.
        options: Further arguments of `Replica`.
        later: Frozen parameters that may be unfrozen during the training. The run's model includes them from the start.
    """
    stepped = dict.fromkeys(p for one in optimizers for group in one.param_groups for p in group["params"])
    inside = set(model.parameters())
    outside = [p for p in stepped if p.requires_grad and p not in inside]
    if loose := [tuple(p.shape) for p in outside if not isinstance(p, nn.Parameter)]:
        raise ValueError(
            f"the optimizer has tensors of shapes {loose} that are not in the model: make each an nn.Parameter"
        )
    whole = {"model": model, "outside": nn.ParameterList(outside)} if outside else model
    try:
        for p in later:
            p.requires_grad_(True)
        replica = Replica(whole, **options, optimizer=OptionalOptimizer(*optimizers, later=later))
        manager = expect_library_loop(replica)
    finally:
        for p in later:
            p.requires_grad_(False)
    manager.sharing.expect_waits(in_any_step=False)
    if left_out := [name for name, p in model.named_parameters() if p.requires_grad and p not in stepped]:
        manager.passes.host.warn_once(
            "left out",
            f"{manager.worker.terms.method.name} also trains {len(left_out)} parameters that are in no optimizer, such "
            f"as {left_out[0]}: to keep them as they are, call their requires_grad_(False)",
        )
    return replica


def join_as_trainer(
    model: nn.Module, optimizers: Sequence[Optimizer], options: dict[str, Any], later: Sequence[nn.Parameter] = ()
) -> Replica:
    """`join_as_library` for a Trainer, which then unscales, clips, skips and clears gradients as for any optimizer."""
    replica = join_as_library(model, optimizers, options, later)
    replica._step_supports_amp_scaling = False
    stepper = manager_of(replica).stepper
    stepper.trusts_gradients = stepper.leaves_gradients = True
    return replica


def expect_library_loop(replica: Replica) -> ReplicaManager:
    """Prepare a replica for a loop that takes its steps as `MicroBatches` and counts epochs itself.

    Returns its manager.
    """
    manager = manager_of(replica)
    manager.sharing.enable(None)
    manager.passes.expect_plain_epochs()
    return manager


def run_identity(passes: Passes) -> str:
    """Return the random text that marks a launched run's checkpoints.

    Worker 0 draws it; resumes and takeovers keep it.
    """
    if not passes.is_main:
        passes.host.run_epoch()  # waits until worker 0 has begun, and so has written its notes
    text = passes.notes.agree(IDENTITY, secrets.token_hex(16)) or ""
    if not re.fullmatch(r"[0-9a-f]{0,32}", text):  # it becomes a part of file names
        raise ValueError(f"the run's identity is {text[:50]!r}, which offbeat has not drawn: start another run")
    return text or secrets.token_hex(16)  # worker 0 is no trainer, so no checkpoint is the run's


def begin_after_epochs(passes: Passes, epochs: int, steps_per_epoch: int) -> None:
    """Let a new run begin after the ``epochs`` that a checkpoint has completed. The run's total leaves them out."""
    passes.host.request(ContinueFrom(Done(EPOCHS, epochs, steps_per_epoch, (), epochs)))


# steps


class Steps:
    """Iterates over this worker's steps of one ``epoch``. Each step is the `MicroBatches` of one optimizer step.

    ``accumulate`` is the number of minibatches in a step, and the ``plan`` says what the library knows about the pass.
    Raises ``ValueError`` for a ``loader`` that wraps a ``DataLoader``.
    """

    def __init__(self, manager: ReplicaManager, loader: Any, epoch: int, accumulate: int, plan: PassPlan) -> None:
        if name := inner_loader(loader):
            raise ValueError(
                f"the program trains on a {type(loader).__name__}, whose minibatches cannot be shared because it wraps a "
                f"DataLoader (its {name}): train on the DataLoader itself, or without offbeat"
            )
        self.epoch = epoch
        self._shard = Shard[MicroBatches[Any]](
            manager.passes, manager.replica, loader, epoch, accumulate, plan=plan, sharing=manager.sharing
        )
        self._steps = cast(Generator[MicroBatches[Any]], iter(self._shard))
        self.exhausted = False
        """Whether it is known that no step is left for this worker."""

    def __iter__(self) -> Steps:
        return self

    def __next__(self) -> MicroBatches[Any]:
        step = next(self._steps, None)
        if step is None:
            self.exhausted = True
            raise StopIteration
        return step

    def has_more(self) -> bool:
        """Whether another step follows the present one."""
        self.exhausted = self.exhausted or not self._shard.current_pass.has_more()
        return not self.exhausted

    def is_cut(self) -> bool:
        """Whether the training ends before the epoch does. It may be called once, when the steps are `exhausted`."""
        return self._shard.current_pass.is_cut()

    @property
    def first(self) -> int:
        """The run's steps before this epoch."""
        return self._shard.current_pass.first

    @property
    def done(self) -> int:
        """The run's steps of this epoch, up to the last one that this worker has begun."""
        return self._shard.current_pass.done

    @property
    def end(self) -> int:
        """The run's steps at the end of this epoch, once the steps are `exhausted`."""
        return self._shard.current_pass.end

    def close(self) -> None:
        """End the pass. Other workers get the minibatches that this one has not used."""
        self._steps.close()


def report_skipped_step(replica: Replica, loss: Tensor | None = None) -> None:
    """Tell a launched run of a step that the library's ``GradScaler`` has skipped: see `step_without_update`."""
    if not replica.passes.alone:
        step_without_update(replica, loss)


def exchange_own_steps(replica: Replica, scaled_losses: Sequence[Tensor]) -> None:
    """Pass on the steps that the library has taken itself, with several optimizers.

    Args:
        replica: The worker's replica.
        scaled_losses: Their losses if a ``GradScaler`` may have skipped the steps, and else nothing. They may be the
            losses of rivals, as in a GAN, so they are reported only if no optimizer has stepped.
    """
    if scaled_losses and manager_of(replica).binding.monitor.seen is None and not replica.passes.alone:
        step_without_update(replica, torch.stack(list(scaled_losses)).sum())
    else:
        replica.exchange()


# clipping


def steps_on_mean(manager: ReplicaManager) -> bool:
    """Whether the optimizer steps on the mean of all workers' gradients, as with all-reduce.

    One machine would clip that mean. So the library must then not clip this worker's gradients, and calls
    `clip_mean_by_norm` or `clip_mean_by_value` instead.
    """
    method = manager.worker.terms.method
    return manager.binding.rule is not None and any(part.has_one_model for part in parts_of(method))


def clip_mean_by_norm(manager: ReplicaManager, parameters: Any, max_norm: float, norm_type: float = 2.0) -> Tensor:
    """Apply ``clip_grad_norm_`` to the mean gradient of the next step.

    Returns this worker's gradient norm, for logs.
    """
    listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    if max_norm < math.inf:  # else the program only measures
        _clip_later(manager, listed, partial(nn.utils.clip_grad_norm_, max_norm=max_norm, norm_type=norm_type), "norm")
    return nn.utils.get_total_norm([p.grad for p in listed if p.grad is not None], norm_type)


def clip_mean_by_value(manager: ReplicaManager, parameters: Any, clip_value: float) -> None:
    """Apply ``clip_grad_value_`` to the mean gradient of the next step."""
    listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    _clip_later(manager, listed, partial(nn.utils.clip_grad_value_, clip_value=clip_value), "value")


def _clip_later(
    manager: ReplicaManager, parameters: Sequence[Tensor], clip: Callable[[Sequence[Tensor]], object], kind: str
) -> None:
    """Call ``clip`` before the next step, once ``parameters`` have the mean.

    It replaces an earlier one of its ``kind``.
    """
    rule = manager.binding.rule
    assert rule is not None
    rule.cache.clips[kind, *map(id, parameters)] = partial(clip, parameters)


# reports


def report_lack(passes: Passes, text: str) -> None:
    """Say on the terminals what the run's result lacks. ``text`` calls this worker "it".

    If this is the main worker, the run ends as incomplete.
    """
    passes.host.tell(text, is_lacking=passes.is_main)


def report_evaluation(worker: Driver, metrics: Mapping[str, Any], judged_by: str, is_higher_better: bool) -> None:
    """Tell a simulated run the ``metrics`` of its current model. Real runs do not keep them.

    The run's score is the metric that the program is ``judged_by``, if that is among them, and else a loss.
    """
    if not worker.is_simulated:
        return
    numbers = (item for item in metrics.items() if isinstance(item[1], Real) or getattr(item[1], "ndim", 1) == 0)
    if figures := {name: float(value) for name, value in numbers}:
        if judged_by not in figures:
            judged_by, is_higher_better = next((name for name in figures if "loss" in name.lower()), ""), False
        worker.observer.note_evaluation(figures, judged_by, is_higher_better)
