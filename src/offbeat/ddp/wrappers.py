"""Takes the all-reduce out of each `DistributedDataParallel` that a script creates, and refuses what would need it.

The method `AllReduce` is the exception: it leaves the mean of the gradients to DDP's own reducer. That computes it
during the backward pass, so it overlaps with computing, and the script clips and scales the mean as it expects. The
worker then only records the steps.
"""

import functools
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, NoReturn

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from .. import patches
from ..core.method import Message, Method, RuleMethod
from ..core.periodic import PeriodicMethod
from ..methods.synchronous import AllReduce
from ..unchanged.interception import Call
from .rounds import ScriptProgress

HOOK = (
    "DDP is to use a communication hook, as also for its mixed precision, and the method takes the place of that "
    "communication. Turn the hook off, or use --method all-reduce"
)
SUBGROUP = "its DDP has only {} of the {} ranks, as with a model that is split over several. Port it, as workers of several ranks"
IGNORED = "DDP is told to leave out or delay {}, and a method exchanges the whole model at once. Turn that off"
IN_BACKWARD = (
    "its optimizers step during the backward pass, where they need the mean of the gradients. Step them afterwards"
)


def refuse(reason: str) -> NoReturn:
    raise ValueError(f"offbeat.ddp cannot run this script: {reason}. See docs/recipes/ddp.md")


def world_size() -> int:
    return dist.get_world_size() if dist.is_initialized() else 1


class _IdleReducer:
    """Replaces the ``reducer`` and the ``logger`` of DDP's wrapper, and only counts backward passes.

    Libraries such as Lightning call these two as well.
    """

    def __init__(self, progress: ScriptProgress, logger: Any) -> None:
        self._progress, self._logged = progress, logger._get_ddp_logging_data()

    def prepare_for_backward(self, _: object) -> None:
        self._progress.note_backward()

    def _get_ddp_logging_data(self) -> object:
        return self._logged

    def __getattr__(self, name: str) -> Call:
        return lambda *_, **__: ()


class Wrappers:
    """Patches each DDP wrapper of several ranks that this process creates from now on, and passes it to ``on_wrapper``.

    Unless DDP ``keeps_reducer``, they send no gradients, and only count their backward passes in ``progress``.
    """

    def __init__(self, keeps_reducer: bool, progress: ScriptProgress, on_wrapper: Callable[[Any], None]) -> None:
        self._keeps_reducer, self._progress, self._on_wrapper = keeps_reducer, progress, on_wrapper
        self.models: list[nn.Module] = []
        """The modules inside of the wrappers."""
        self.before_collective: Callable[[str, Any], None] = lambda name, group: None
        """Is called before those of DDP's own collectives that are left, which do not pass through Python."""
        self._buffers = weakref.WeakKeyDictionary[DistributedDataParallel, dict[str, Tensor]]()  # as they were at first
        self._broadcasts = True
        makers = {
            "__init__": self._with_wrapper,
            "register_comm_hook": self._with_hook,
            "_register_builtin_comm_hook": self._with_hook,
            "_sync_buffers": self._with_buffers,
            "_sync_final_model": self._with_last_joiner,
        }
        patches.replace(patches.DDP_WRAPPER, lambda name, own: functools.wraps(own)(makers[name](own)))

    def trains_buffers(self) -> bool:
        """After the first backward pass, whether that has changed a buffer, such as a codebook. Running statistics do
        not count, since they are computed again for the run's model."""
        return any(
            name not in first or not buffer.equal(first[name].to(buffer))
            for wrapper, first in self._buffers.items()
            for name, buffer in _buffers_of(wrapper).items()
        )

    def settle_broadcasts(self, are_needed: bool) -> None:
        """Let DDP go on broadcasting the buffers before each forward pass only if these broadcasts ``are_needed``."""
        self._broadcasts = are_needed or self._keeps_reducer
        self._buffers.clear()

    def _with_wrapper(self, own: Call) -> Call:
        def construct(wrapper: DistributedDataParallel, *args: Any, **options: Any) -> None:
            if world_size() > 1:
                self.before_collective("DistributedDataParallel", options.get("process_group") or dist.group.WORLD)
            own(wrapper, *args, **options)
            if world_size() > 1:
                self._take_over(wrapper)

        return construct

    def _take_over(self, wrapper: Any) -> None:
        if (size := wrapper.process_group.size()) != world_size():
            refuse(SUBGROUP.format(size, world_size()))
        if wrapper.parameters_to_ignore:
            refuse(IGNORED.format(min(wrapper.parameters_to_ignore)))
        if any(hasattr(p, "_in_backward_optimizers") for p in wrapper.parameters()):
            refuse(IN_BACKWARD)
        self.models.append(wrapper.module)
        if not self._keeps_reducer:
            self._buffers[wrapper] = {name: buffer.clone() for name, buffer in _buffers_of(wrapper).items()}
            wrapper.reducer = wrapper.logger = _IdleReducer(self._progress, wrapper.logger)
            wrapper.find_unused_parameters = wrapper.static_graph = False
            for hook in wrapper._accum_grad_hooks:  # with which torch.compile reduces gradients
                hook.remove()
        self._on_wrapper(wrapper)

    def _with_hook(self, own: Call) -> Call:
        def register(*args: Any, **options: Any) -> Any:
            if world_size() > 1 and not self._keeps_reducer:
                refuse(HOOK)
            return own(*args, **options)

        return register

    def _with_buffers(self, own: Call) -> Call:
        def sync_buffers(wrapper: DistributedDataParallel) -> None:
            if self._broadcasts:
                self.before_collective("DDP's broadcast of the buffers that it trains", wrapper.process_group)
                own(wrapper)

        return sync_buffers

    def _with_last_joiner(self, own: Call) -> Call:
        """After uneven inputs, DDP gives all ranks the weights of one. That would discard the steps of the others."""

        def sync_final_model(*args: Any) -> None:
            if self._keeps_reducer:
                own(*args)

        return sync_final_model


def _buffers_of(wrapper: DistributedDataParallel) -> dict[str, Tensor]:
    """Its buffers apart from running statistics."""
    modules = (pair for pair in wrapper.named_modules() if not getattr(pair[1], "track_running_stats", False))
    return {name: t for prefix, module in modules for name, t in module.named_buffers(prefix, recurse=False)}


def keeps_reducer(method: Method) -> bool:
    """Whether DDP's own reducer goes on averaging the gradients under this ``method``."""
    return type(method) is AllReduce


def for_worker(method: Method) -> Method:
    """Return the method that a rank's worker runs: ``method`` itself, unless DDP's reducer does its work."""
    return _Averaged() if keeps_reducer(method) else method


@dataclass(frozen=True)
class _Averaged(RuleMethod, PeriodicMethod):
    """The method of a worker whose gradients DDP has averaged already. It exchanges nothing."""

    averages_all: ClassVar[bool] = True

    def contribute(self, w: Any) -> None:
        return None

    def absorb(self, w: Any, mean: Message | None) -> Any:
        return w
