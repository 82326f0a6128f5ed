"""Takes the all-reduce out of each `DistributedDataParallel`, and leads the steps of its optimizers to a `RankReplica`."""

import atexit
import contextlib
import functools
import os
import sys
import weakref
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from .._base.log import WORKER, show_by_default
from ..compat import patches
from ..core.method import Method
from ..core.signatures import signature_of
from ..unchanged.interception import Call, Interception
from .host import start_early
from .progress import Progress
from .reducer import keeps_reducer
from .settings import Settings

if TYPE_CHECKING:
    from ..unchanged.training import UnchangedTraining
    from .job import RankJob
    from .rank import RankReplica

CANNOT = "offbeat.ddp cannot run this script: {}. See docs/recipes/ddp.md"
NO_WRAPPER = (
    "it steps an optimizer, and has no model in DistributedDataParallel. FSDP, DeepSpeed and an all-reduce of the script's "
    "own need the mean of the gradients in each step: turn them off, or port the script"
)
HOOK = (
    "DDP is to use a communication hook, as also for its mixed precision, and the method takes the place of that "
    "communication. Turn the hook off, or use --method all-reduce"
)
SUBGROUP = "its DDP has only {} of the {} ranks, as with a model that is split over several. Port it, as workers of several ranks"
IGNORED = "DDP is told to leave out or delay {}, and a method exchanges the whole model at once. Turn that off"
SHARDED = "its {} needs the mean of the gradients in each step. Use the plain optimizer"
IN_BACKWARD = (
    "its optimizers step during the backward pass, where they need the mean of the gradients. Step them afterwards"
)
OUTSIDE = (
    "its {} steps tensors that are no parameters of DDP's model, such as master weights or those of one rank alone. Give "
    "the optimizer the model's own parameters, and any others an optimizer of their own"
)
PORTED = "it makes a Replica, and so has a port. Start it without -m offbeat.ddp"
ALONE = "the script has a single rank, so it trains as it does without offbeat: start several, as with torchrun"


class _IdleReducer:
    """Stands for the reducer of a wrapper, and for its logger. Libraries call them too, as Lightning does."""

    def __init__(self, progress: Progress, logger: Any) -> None:
        self._progress, self._logged = progress, logger._get_ddp_logging_data()

    def _get_ddp_logging_data(self) -> object:
        return self._logged

    def prepare_for_backward(self, _: object) -> None:
        self._progress.note_backward()

    def __getattr__(self, name: str) -> Call:
        return lambda *_, **__: ()


class RankInterception(Interception):
    """Lets this process train by a ``method``, if it turns out to be a rank."""

    def __init__(self, method: Method, settings: Settings) -> None:
        super().__init__(is_ported=lambda: False)
        self._method, self._settings = method, settings
        self._keeps_reducer = keeps_reducer(method)
        self._wrappers = weakref.WeakKeyDictionary[DistributedDataParallel, dict[str, Tensor]]()  # with `_buffers_of`
        self._models: list[nn.Module] = []  # inside of the wrappers
        self._in_run = weakref.WeakKeyDictionary[Optimizer, bool]()
        self._progress = Progress()
        self._job: RankJob | None = None
        self._replica: RankReplica | None = None
        makers = {
            "__init__": self._with_wrapper,
            "register_comm_hook": self._with_hook,
            "_register_builtin_comm_hook": self._with_hook,
            "_sync_buffers": self._with_buffers,
            "_sync_final_model": self._with_last_joiner,
            "init_process_group": self._with_group,
            "destroy_process_group": self._with_end_of_group,
        }
        for patch in patches.DDP_WRAPPER, patches.DDP_GROUP:
            patches.replace(patch, lambda name, own: functools.wraps(own)(makers[name](own)))

    def _before_replica(self) -> None:
        if not self._is_stepping:
            raise ValueError(CANNOT.format(PORTED))

    # the process group

    def _with_group(self, own: Call) -> Call:
        def init_process_group(*args: Any, **options: Any) -> Any:
            result = own(**_without_old_keys(signature_of(own).bind(*args, **options).arguments))
            if _ranks() > 1 and not dist.get_rank():
                start_early()
            return result

        return init_process_group

    def _with_end_of_group(self, own: Call) -> Call:
        def destroy_process_group(*args: Any, **options: Any) -> Any:
            if self._replica is not None and sys.exception() is None:
                self._replica.show_run_model()
            return own(*args, **options)

        return destroy_process_group

    # wrappers

    def _with_wrapper(self, own: Call) -> Call:
        def construct(wrapper: DistributedDataParallel, *args: Any, **options: Any) -> None:
            own(wrapper, *args, **options)
            if _ranks() > 1:
                self._take_over(wrapper)

        return construct

    def _take_over(self, wrapper: Any) -> None:
        from .job import RankJob

        if (size := wrapper.process_group.size()) != _ranks():
            raise ValueError(CANNOT.format(SUBGROUP.format(size, _ranks())))
        if wrapper.parameters_to_ignore:
            raise ValueError(CANNOT.format(IGNORED.format(min(wrapper.parameters_to_ignore))))
        if any(hasattr(p, "_in_backward_optimizers") for p in wrapper.parameters()):
            raise ValueError(CANNOT.format(IN_BACKWARD))
        self._models.append(wrapper.module)
        if not self._keeps_reducer:
            self._wrappers[wrapper] = {name: t.clone() for name, t in _buffers_of(wrapper).items()}
            wrapper.reducer = wrapper.logger = _IdleReducer(self._progress, wrapper.logger)
            wrapper.find_unused_parameters = wrapper.static_graph = False
            for hook in wrapper._accum_grad_hooks:  # with which torch.compile reduces gradients
                hook.remove()
        if self._job is None:
            import offbeat.ddp.rank  # noqa: F401 - while the host is still loading

            self._job = RankJob(self._method, self._settings, wrapper.device)
            atexit.register(self._end, os.getpid())

    def _with_hook(self, own: Call) -> Call:
        def register(*args: Any, **options: Any) -> Any:
            if _ranks() > 1 and not self._keeps_reducer:
                raise ValueError(CANNOT.format(HOOK))
            return own(*args, **options)

        return register

    def _with_buffers(self, own: Call) -> Call:
        def sync_buffers(wrapper: DistributedDataParallel) -> None:
            if self._replica is not None and not self._keeps_reducer:
                self._replica.rounds.before("DDP's broadcast of the buffers that it trains", wrapper.process_group)
            own(wrapper)

        return sync_buffers

    def _with_last_joiner(self, own: Call) -> Call:
        """After uneven inputs, DDP gives all ranks the weights of one. That would discard the steps of the others."""
        return lambda *args: own(*args) if self._keeps_reducer else None

    def _stop_broadcasts(self, job: RankJob) -> None:
        """After the first backward pass, let DDP go on broadcasting only buffers that training changes, as a codebook.
        Otherwise each rank would have its own."""
        changes = torch.zeros(len(self._wrappers))
        for k, (wrapper, before) in enumerate(self._wrappers.items()):
            changes[k] = any(
                name not in before or not t.equal(before[name].to(t)) for name, t in _buffers_of(wrapper).items()
            )
            before.clear()
        for wrapper, has_changed in zip(self._wrappers, job.sum(changes).tolist(), strict=True):
            wrapper.broadcast_buffers = wrapper.broadcast_buffers and bool(has_changed)

    # steps

    def _is_in_run(self, optimizer: Optimizer) -> bool:
        """An optimizer for other tensors than DDP's, as for a probe, is the rank's own."""
        if optimizer not in self._in_run:
            self._in_run[optimizer] = self._examine(optimizer)
        return self._in_run[optimizer]

    def _examine(self, optimizer: Optimizer) -> bool:
        if self._job is None:
            if max(_ranks(), int(os.environ.get("WORLD_SIZE", "1"))) > 1:
                raise ValueError(CANNOT.format(NO_WRAPPER))
            if not self._in_run:
                show_by_default()
                WORKER.warning(ALONE)
            return False
        if type(optimizer).__module__.startswith("torch.distributed."):
            raise ValueError(CANNOT.format(SHARDED.format(type(optimizer).__name__)))
        wrapped, own = (
            {p for model in self._models for p in model.parameters() if p.requires_grad},
            _tensors_of(optimizer),
        )
        stepped = set[Tensor]().union(*map(_tensors_of, self._optimizers.values()))
        if own - wrapped and (own & wrapped or wrapped - stepped):
            raise ValueError(CANNOT.format(OUTSIDE.format(type(optimizer).__name__)))
        return not own - wrapped

    def _step(self, own: Call, optimizer: Optimizer, /, *args: Any, **options: Any) -> Any:
        """torch's optimizers begin by calling their closure. Here that precedes the step, since it may have collectives."""
        closure = options.get("closure", args[0] if args else None)
        if (
            closure is None
            or type(optimizer) is torch.optim.LBFGS
            or not type(optimizer).__module__.startswith("torch.optim.")
        ):
            return super()._step(own, optimizer, *args, **options)
        loss = torch.enable_grad()(closure)()
        super()._step(own, optimizer)
        return loss

    def _begin(self, first: Optimizer) -> UnchangedTraining:
        from ..unchanged.training import UnchangedTraining

        assert self._job is not None
        if self._wrappers:
            self._stop_broadcasts(self._job)
        wrapped = {p for model in self._models for p in model.parameters()}
        optimizers = [one for one in self._optimizers.values() if not wrapped.isdisjoint(_tensors_of(one))]
        return UnchangedTraining(first, optimizers, self._models, self._join)

    def _join(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> RankReplica:
        from .rank import RankReplica

        assert self._job is not None
        is_resumed = any(id(one) in self._loaded for one in optimizers)
        self._replica = RankReplica(model, optimizers, self._job, self._progress, is_resumed, self._own_step)
        return self._replica

    @contextlib.contextmanager
    def _own_step(self) -> Iterator[None]:
        before, self._is_stepping = self._is_stepping, True
        try:
            yield
        finally:
            self._is_stepping = before

    # the end

    def _end(self, process: int) -> None:
        """At exit, after the replica has left: stay for the other ranks, which may still ask for the run's model."""
        from ..launcher.hosting import fail_at_exit, wait_for_end

        job, replica = self._job, self._replica
        if job is None or process != os.getpid():
            return
        if replica is None:
            if job.host is not None:
                job.host.discard()
        elif not replica.is_done:
            replica.rounds.note_failure()
            if job.host is not None:
                job.host.stop()
        else:
            wait_for_end(job.rendezvous)
            replica.requests.close()
            if job.host is not None and not job.host.finish():
                fail_at_exit()


def _ranks() -> int:
    return dist.get_world_size() if dist.is_initialized() else 1


def _without_old_keys(arguments: dict[str, Any]) -> dict[str, Any]:
    """The ``arguments`` of ``init_process_group``, with a store of its own for each restart by torchrun on one machine.

    torchrun keeps its store, so the first rank to come dials the address that gloo has left there, and hangs. Several
    machines count their restarts differently, and could not agree on a prefix.
    """
    restarts, size = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"), os.environ.get("WORLD_SIZE")
    is_usual = arguments.get("store") is None and arguments.get("init_method") in (None, "env://")
    if restarts == "0" or size != os.environ.get("LOCAL_WORLD_SIZE") or not is_usual:
        return arguments
    timeout = arguments.get("timeout") or dist.default_pg_timeout
    store, rank, size = next(dist.rendezvous("env://", timeout=timeout))
    fresh = dist.PrefixStore(f"restart {restarts}", store)
    return arguments | {"init_method": None, "store": fresh, "rank": rank, "world_size": size}


def _tensors_of(optimizer: Optimizer) -> set[Tensor]:
    return {p for group in optimizer.param_groups for p in group["params"] if p.requires_grad}


def _buffers_of(wrapper: DistributedDataParallel) -> dict[str, Tensor]:
    """Its buffers apart from running statistics, which are computed again for the run's model."""
    modules = (pair for pair in wrapper.named_modules() if not getattr(pair[1], "track_running_stats", False))
    return {name: t for prefix, module in modules for name, t in module.named_buffers(prefix, recurse=False)}
