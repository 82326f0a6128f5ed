"""Guards a script that was ported from DDP, and still uses its process group, DDP's wrapper or collectives.

Workers take different numbers of steps. A collective in the loop would wait for ever, or meet another one and abort the
process. Scripts import these functions by name, so they are intercepted where all of them end: in ``ProcessGroup``.
"""

import functools
import time
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any, Protocol

import torch.distributed as dist

from .. import patches
from .._base.porting import FROM_DDP
from ..runtime.rendezvous import Rendezvous
from .data.passes import Passes
from .data.reduction import may_wait

CALLS = {"allreduce": "all_reduce", "allgather": "all_gather", "alltoall": "all_to_all"}
"""The functions that a script knows, by the methods of ``ProcessGroup`` whose names differ."""
TIED = (
    "its script still has a process group. Collectives between two passes work, but they make all workers wait for the "
    "slowest, and fail if one dies: remove init_process_group, as docs/recipes/ddp.md shows"
)
APART = (
    "each rank of the script's process group trains its own model on all data, because no launcher has made them the "
    f"workers of one run: start the script with offbeat launch. {FROM_DDP}"
)


class CollectiveListener(Protocol):
    """An object that wants to know of the script's collectives: see `listen_to_collectives`."""

    def before(self, name: str, group: Any) -> None:
        """Is called before the script's collective of this ``name``, in this process ``group``."""


_listeners: weakref.WeakSet[CollectiveListener] = weakref.WeakSet()


def listen_to_collectives(listener: CollectiveListener) -> None:
    """Tell ``listener`` of each collective in this process, for as long as it exists."""
    _watch_collectives()
    _listeners.add(listener)


def has_process_group() -> bool:
    """Whether the script has joined a process group of several ranks."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def refuse_ranks(rendezvous: Rendezvous) -> None:
    """Raise ``ValueError`` if the ranks of the script's process group would all join as the same worker."""
    if not rendezvous.servers or rendezvous.worker is None or rendezvous.job is not None:
        return
    store = dist.distributed_c10d._get_default_store()
    if int(store.compare_set(f"offbeat worker {rendezvous.worker}", "", str(dist.get_rank()))) != dist.get_rank():
        raise ValueError(
            f"several ranks of the script's process group are worker {rendezvous.worker}: if they are to be one worker, "
            f"pass group=dist.group.WORLD. {FROM_DDP}"
        )


class GroupGuard:
    """Raises an error where a collective in the script's process group would hang.

    It waits at most ``patience`` seconds.
    """

    def __init__(self, passes: Passes, patience: float) -> None:
        self._passes = passes
        self._patience = patience
        self._calls = Counter[str]()  # by group
        if passes.alone:
            passes.host.warn_once("process group", APART)
            return
        if not passes.worker.terms.worker:
            passes.host.warn_host("process group", TIED)
        listen_to_collectives(self)
        _watch_wrappers()

    def before(self, name: str, group: Any) -> None:
        """Raise ``ValueError`` unless all ranks of a ``group`` can come to the collective of this ``name``."""
        passes = self._passes
        if passes.worker.left or group.size() == 1 or not passes.minibatches:
            return
        if not may_wait(passes):
            self._meet(name, group)
        elif passes.running:
            raise ValueError(
                f"the script calls {name} inside of its loop, which would hang, because workers take different numbers "
                f"of steps. {FROM_DDP}"
            )

    def _meet(self, name: str, group: Any) -> None:
        """A method with rounds may give all workers the same number of steps.

        If it has not, the others wait in a round.
        """
        self._calls[group.group_name] += 1
        key = f"offbeat {group.group_name} {self._calls[group.group_name]} {name} {self._passes.running}"
        store = dist.distributed_c10d._get_default_store()
        end = time.perf_counter() + self._patience
        arrived = store.add(key, 1)
        while arrived < group.size():
            if time.perf_counter() > end:
                raise ValueError(
                    f"the other workers have not come to the script's {name} within {self._patience:g} s "
                    f"(OFFBEAT_PATIENCE). Under {self._passes.worker.terms.method.name} they may be waiting for this "
                    f"one's next step. {FROM_DDP}"
                )
            time.sleep(0.002)
            arrived = store.add(key, 0)


@functools.cache
def _watch_collectives() -> None:
    def collective(names: str, own: Callable[..., Any]) -> Callable[..., Any]:
        method = names.partition("|")[0]
        return _watched(own, f"torch.distributed.{CALLS.get(method, method)}", lambda group: group)

    patches.replace(patches.COLLECTIVES, collective)


@functools.cache
def _watch_wrappers() -> None:
    name = "a model in DistributedDataParallel"
    patches.replace(patches.DDP, lambda _, own: _watched(own, name, lambda model: model.process_group))


def _watched(own: Callable[..., Any], name: str, group_of: Callable[[Any], Any]) -> Callable[..., Any]:
    @functools.wraps(own)
    def watched(self: Any, *args: Any, **kwargs: Any) -> Any:
        for listener in _listeners:
            listener.before(name, group_of(self))
        return own(self, *args, **kwargs)

    return watched
