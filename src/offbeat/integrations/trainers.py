"""What the integrations of all Trainers share: how their worker joins, and its steps of an epoch."""

import math
import re
import secrets
from collections.abc import Generator, Sequence
from functools import partial
from typing import Any, cast

from torch import Tensor, nn
from torch.optim import Optimizer

from ..replica.data.passes import PassPlan
from ..replica.data.sources import inner_loader
from ..replica.harness import Harness
from ..replica.optim.optimizer import OptionalOptimizer
from ..replica.replica import Replica
from ..runtime.protocol.accounts.note_table import IDENTITY
from ..shared_steps.script.micro_batches import MicroBatches

DATA_STATE = "offbeat_data_state.json"
"""The file with the `Replica.data_state` in the folder of a library's checkpoint."""


class LibraryWorker:
    """The worker of another library's loop. It exists before it joins its run, and then sets ``_harness``."""

    _harness: Harness | None = None

    @property
    def replica(self) -> Replica | None:
        """None until the worker has joined."""
        return None if self._harness is None else self._harness.replica

    @property
    def harness(self) -> Harness:
        assert self._harness is not None, "the worker has not joined"
        return self._harness

    @property
    def clips_mean(self) -> bool:
        """See `Harness.clips_mean`."""
        return self._harness is not None and self._harness.clips_mean


def join(
    model: nn.Module, optimizers: Sequence[Optimizer], options: dict[str, Any], later: Sequence[nn.Parameter] = ()
) -> Harness:
    """The harness of the replica that takes the place of a Trainer's optimizer: see `harness_of`."""
    harness = harness_of(model, optimizers, options, later)
    harness.act_as_plain_optimizer()
    return harness


def harness_of(
    model: nn.Module, optimizers: Sequence[Optimizer], options: dict[str, Any], later: Sequence[nn.Parameter] = ()
) -> Harness:
    """The harness of the replica for a library's model and optimizers. ``options`` are arguments of `Replica`.

    Parameters that only the optimizers have, such as those of a loss, are trained with the model's. The run then
    names them ``outside.0``, ``outside.1``, ..., and those of the model ``model.NAME``. The run's model also has the
    frozen parameters that may be trained ``later``.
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
        harness = Harness(Replica(whole, **options, optimizer=OptionalOptimizer(*optimizers, later=later)))
    finally:
        for p in later:
            p.requires_grad_(False)
    harness.expect_waits()
    if left_out := [name for name, p in model.named_parameters() if p.requires_grad and p not in stepped]:
        harness.warn_once(
            "left out",
            f"{harness.method_name} also trains {len(left_out)} parameters that are in no optimizer, such "
            f"as {left_out[0]}: to keep them as they are, call their requires_grad_(False)",
        )
    return harness


def clip_mean_by_norm(harness: Harness, parameters: Any, max_norm: float, norm_type: float = 2.0) -> Tensor:
    """``clip_grad_norm_`` for a run that `Harness.clips_mean`. Returns the norm of this worker's gradients, for logs."""
    listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    if max_norm < math.inf:  # else the program only measures
        harness.clip_later(listed, partial(nn.utils.clip_grad_norm_, max_norm=max_norm, norm_type=norm_type), "norm")
    return nn.utils.get_total_norm([p.grad for p in listed if p.grad is not None], norm_type)


def clip_mean_by_value(harness: Harness, parameters: Any, clip_value: float) -> None:
    """The same for ``clip_grad_value_``."""
    listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    harness.clip_later(listed, partial(nn.utils.clip_grad_value_, clip_value=clip_value), "value")


def run_identity(harness: Harness) -> str:
    """A random text that marks the checkpoints of a launched run. Worker 0 draws it, and resumes and takeovers keep it."""
    if harness.replica.id:
        harness.run_epoch()  # waits until worker 0 has begun, and so has written its notes
    text = harness.notes.agree(IDENTITY, secrets.token_hex(16)) or ""
    if not re.fullmatch(r"[0-9a-f]{0,32}", text):  # it becomes a part of file names
        raise ValueError(f"the run's identity is {text[:50]!r}, which offbeat has not drawn: start another run")
    return text or secrets.token_hex(16)  # worker 0 is no trainer, so no checkpoint is the run's


class Steps:
    """This worker's steps of one epoch."""

    def __init__(self, harness: Harness, loader: Any, epoch: int, accumulate: int, plan: PassPlan) -> None:
        if name := inner_loader(loader):
            raise ValueError(
                f"the program trains on a {type(loader).__name__}, whose minibatches cannot be shared because it wraps a "
                f"DataLoader (its {name}): train on the DataLoader itself, or without offbeat"
            )
        self.epoch = epoch
        self._shard = harness.shard(loader, epoch, accumulate, plan)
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
