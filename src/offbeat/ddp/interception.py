"""Follows a script for DDP from its process group to its exit, and passes its optimizer steps to a `RankReplica`."""

import atexit
import contextlib
import functools
import importlib
import os
import sys
import weakref
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .. import patches
from .._base.log import WORKER, show_by_default
from ..core.method import Method
from ..core.values import signature_of
from ..unchanged.interception import Call, Interception
from .host import start_early
from .rounds import ScriptProgress
from .settings import DdpSettings
from .wrappers import Wrappers, keeps_reducer, refuse, world_size

if TYPE_CHECKING:  # they take a second to import, which the processes of a loader are spared
    from ..unchanged.training import UnchangedTraining
    from .job import RankJob
    from .rank import RankReplica

dist: Any = torch.distributed  # which classes it has depends on how torch was built

NO_WRAPPER = (
    "it steps an optimizer, and has no model in DistributedDataParallel. FSDP, DeepSpeed and an all-reduce of the script's "
    "own need the mean of the gradients in each step: turn them off, or port the script"
)
SHARDED = "its {} needs the mean of the gradients in each step. Use the plain optimizer"
OUTSIDE = (
    "its {} steps tensors that are no parameters of DDP's model, such as master weights or those of one rank alone. Give "
    "the optimizer the model's own parameters, and any others an optimizer of their own"
)
PORTED = "it makes a Replica, and so has a port. Start it without -m offbeat.ddp"
ALONE = "the script has a single rank, so it trains as it does without offbeat: start several, as with torchrun"


class RankInterception(Interception):
    """Makes this process a worker that trains by a ``method``, if it turns out to be one of several ranks of DDP."""

    def __init__(self, method: Method, settings: DdpSettings) -> None:
        super().__init__(is_ported=lambda: False)
        self._method, self._settings, self._progress = method, settings, ScriptProgress()
        self._wrappers = Wrappers(keeps_reducer(method), self._progress, self._meet_ranks)
        self._in_run = weakref.WeakKeyDictionary[Optimizer, bool]()
        self._job: RankJob | None = None
        self._replica: RankReplica | None = None
        makers = {"init_process_group": self._with_group, "destroy_process_group": self._with_end_of_group}
        patches.replace(patches.DDP_GROUP, lambda name, own: functools.wraps(own)(makers[name](own)))

    def _before_replica(self) -> None:
        if not self._is_stepping:
            refuse(PORTED)

    # the start

    def _with_group(self, own: Call) -> Call:
        def init_process_group(*args: Any, **options: Any) -> Any:
            result = own(**_without_old_keys(signature_of(own).bind(*args, **options).arguments))
            if world_size() > 1 and not dist.get_rank():
                start_early()
            return result

        return init_process_group

    def _meet_ranks(self, wrapper: Any) -> None:
        if self._job is None:
            from .job import RankJob

            importlib.import_module(".rank", __package__)  # while the host is still loading
            self._job = RankJob(self._method, self._settings, wrapper.device)
            atexit.register(self._end, os.getpid())

    def _begin(self, first: Optimizer) -> UnchangedTraining:
        from ..unchanged.training import UnchangedTraining

        assert self._job is not None
        # this also waits for all ranks: one that joined late would be a newcomer, and lose its optimizer's state
        self._wrappers.settle_broadcasts(any(self._job.gather(self._wrappers.trains_buffers())))
        wrapped = {p for model in self._wrappers.models for p in model.parameters()}
        optimizers = [one for one in self._optimizers.values() if not wrapped.isdisjoint(_parameters_of(one))]
        return UnchangedTraining(first, optimizers, self._wrappers.models, self._join)

    def _join(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> RankReplica:
        from .rank import RankReplica

        assert self._job is not None
        self._replica = replica = RankReplica(model, optimizers, self._job, self._progress, self._own_step)
        self._wrappers.before_collective = replica.before_ddps_collective
        return replica

    # steps

    def _is_in_run(self, optimizer: Optimizer) -> bool:
        """An optimizer for other tensors than DDP's, as for a probe, is the rank's own."""
        if optimizer not in self._in_run:
            self._in_run[optimizer] = self._examine(optimizer)
        return self._in_run[optimizer]

    def _examine(self, optimizer: Optimizer) -> bool:
        if self._job is None:
            if max(world_size(), int(os.environ.get("WORLD_SIZE", "1"))) > 1:
                refuse(NO_WRAPPER)
            if not self._in_run:
                show_by_default()
                WORKER.warning(ALONE)
            return False
        if type(optimizer).__module__.startswith("torch.distributed."):
            refuse(SHARDED.format(type(optimizer).__name__))
        own = {p for p in _parameters_of(optimizer) if p.requires_grad}
        wrapped = {p for model in self._wrappers.models for p in model.parameters()}
        unstepped = wrapped.difference(*map(_parameters_of, self._optimizers.values()))
        if own - wrapped and (own & wrapped or any(p.requires_grad for p in unstepped)):
            refuse(OUTSIDE.format(type(optimizer).__name__))
        return not own - wrapped

    def _step(self, own: Call, optimizer: Optimizer, /, *args: Any, **options: Any) -> Any:
        """torch's optimizers begin by calling their closure.

        Here that precedes the step, since it may have collectives.
        """
        closure, kind = options.get("closure", args[0] if args else None), type(optimizer)
        if closure is None or kind is torch.optim.LBFGS or not kind.__module__.startswith("torch.optim."):
            return super()._step(own, optimizer, *args, **options)
        loss = torch.enable_grad()(closure)()
        super()._step(own, optimizer)
        return loss

    @contextlib.contextmanager
    def _own_step(self) -> Iterator[None]:
        before, self._is_stepping = self._is_stepping, True
        try:
            yield
        finally:
            self._is_stepping = before

    # the end

    def _with_end_of_group(self, own: Call) -> Call:
        def destroy_process_group(*args: Any, **options: Any) -> Any:
            if self._replica is not None and sys.exception() is None:
                self._replica.show_global_model()
            return own(*args, **options)

        return destroy_process_group

    def _end(self, process: int) -> None:
        """At exit, after the replica has left. A forked child has nothing to end."""
        if self._job is not None and process == os.getpid():
            if self._replica is not None:
                self._replica.end()
            elif self._job.host is not None:
                self._job.host.discard()


def _without_old_keys(arguments: dict[str, Any]) -> dict[str, Any]:
    """The ``arguments`` of ``init_process_group``, with a store of its own for each restart by torchrun on one machine.

    torchrun keeps its store, so the first rank to come may dial the address that gloo has left there, and hang. Several
    machines count their restarts differently, and could not agree on a prefix.
    """
    restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    is_usual = arguments.get("store") is None and arguments.get("init_method") in (None, "env://")
    if restarts == "0" or os.environ.get("WORLD_SIZE") != os.environ.get("LOCAL_WORLD_SIZE") or not is_usual:
        return arguments
    store, rank, size = next(dist.rendezvous("env://", timeout=arguments.get("timeout") or dist.default_pg_timeout))
    fresh = dist.PrefixStore(f"restart {restarts}", store)
    return arguments | {"init_method": None, "store": fresh, "rank": rank, "world_size": size}


def _parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]
