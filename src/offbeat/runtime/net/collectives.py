"""All-reduce by NCCL or gloo, in process groups that are aborted and formed again when a member is lost.

The groups are not registered with ``torch.distributed``, so they do not affect those of a script. Calls of a backend
may block, so they run in threads of their own, while the reactor sends heartbeats and notices lost members.
"""

import contextlib
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor

from ..protocol.fields import Endpoint
from ..protocol.wire.events import GroupSum, GroupSummed
from .reactor import Owner, Reactor

dist: Any = torch.distributed  # which classes it has depends on how torch was built


class Backend(ABC):
    """A library that sums vectors on ``device``. Other members reach this one at ``address``."""

    exclusive = ""
    """The name of the device, if no two members of a group may share it."""
    forming = 0.0
    """Seconds that the first all-reduce of a group gets in addition, because it connects the members."""

    def __init__(self, device: torch.device, address: str) -> None:
        self.device, self.address = device, address

    @abstractmethod
    def create(self, store: Any, rank: int, size: int, timeout: timedelta) -> Any:
        """A process group whose members find each other in ``store``."""

    def sum(self, group: Any, data: Tensor, timeout: timedelta) -> None:
        """Replace ``data`` [n] by the sum over the members of ``group``. It is complete when this returns."""
        if not data.is_cuda:
            group.allreduce([data]).wait(timeout)
            return
        # a stream of its own, or an all-reduce that hangs would block the copies of all other threads
        stream = torch.cuda.Stream(self.device)  # type: ignore[no-untyped-call]
        with torch.cuda.device(self.device), torch.cuda.stream(stream):
            torch.cuda.synchronize()  # another thread has written ``data``
            group.allreduce([data]).wait(timeout)  # without a time-out, NCCL would neither wait nor raise its errors
            stream.synchronize()


class Gloo(Backend):
    """The backend gloo, which sums vectors in main memory, and copies those of a GPU there."""

    def create(self, store: Any, rank: int, size: int, timeout: timedelta) -> Any:
        gloo = dist.ProcessGroupGloo
        options = gloo._Options()
        options._devices, options._timeout = [gloo.create_device(hostname=self.address)], timeout
        return gloo(store, rank, size, options)


class Nccl(Backend):
    """Sums vectors on GPUs directly. Raises ``ValueError`` unless ``device`` is one, and NCCL can be aborted."""

    forming = 60.0
    VARIABLES = (("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0"), ("TORCH_NCCL_BLOCKING_WAIT", "1"))
    """What torch reads when it creates a group. By default an error in the group ends the process at once. And a
    watchdog that sees the error has the process aborted eight minutes later; with blocking waits there is none."""

    def __init__(self, device: torch.device, address: str) -> None:
        super().__init__(device, address)
        if device.type != "cuda":
            raise ValueError(f"OFFBEAT_BACKEND = 'nccl', and the model is on {device}: move it to a GPU, or unset this")
        if not dist.is_nccl_available() or torch.cuda.nccl.version() < (2, 27):  # type: ignore[no-untyped-call]
            raise ValueError(
                "OFFBEAT_BACKEND = 'nccl' needs NCCL 2.27 to survive a lost worker: install a build of torch that has it"
            )
        self.exclusive = str(torch.cuda.get_device_properties(device).uuid)

    def create(self, store: Any, rank: int, size: int, timeout: timedelta) -> Any:
        # torch is replacing the first by the second, which takes the same options and variables
        nccl = getattr(dist, "ProcessGroupNCCL", None) or dist.ProcessGroupNCCL2
        options = nccl.Options()
        options.config.blocking = 0  # else forming a group with a dead member has no time-out
        os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(timeout.total_seconds())))
        options._timeout = 10 * timeout  # `Collectives` aborts it long before
        before = {name: os.environ[name] for name, _ in self.VARIABLES if name in os.environ}
        os.environ.update(self.VARIABLES)
        try:
            return nccl(store, rank, size, options)
        finally:  # for the script's own groups
            for name, _ in self.VARIABLES:
                os.environ.pop(name, None)
            os.environ.update(before)


BACKENDS: dict[str, type[Backend]] = {"gloo": Gloo, "nccl": Nccl}


@dataclass(eq=False)
class _Group:
    """One process group, which may still be forming."""

    handle: Any = None  # the backend's process group, once it is formed


class Collectives:
    """The process groups of one incarnation of a peer. Each `all_reduce` ends with one `GroupSummed` for ``owner``,
    unless its group is closed before.

    ``sock`` is a listening socket for the store in which the members of a group find each other. All methods are called
    under the lock of ``reactor``. Threads are added to ``threads``, which the process must join before it exits.
    """

    def __init__(
        self,
        reactor: Reactor,
        owner: Owner,
        name: str,
        device: torch.device,
        sock: Any,
        threads: list[threading.Thread],
    ) -> None:
        self.reactor, self.owner, self.threads = reactor, owner, threads
        address, port = sock.getsockname()[:2]
        self.backend = BACKENDS[name](device, address)
        self.store: Any = dist.TCPStore(
            address, port, is_master=True, wait_for_workers=False, master_listen_fd=sock.detach()
        )
        self.endpoint = Endpoint(name, port, self.backend.exclusive)
        self.groups: dict[int, _Group] = {}

    def all_reduce(self, request: GroupSum) -> None:
        """Start an all-reduce. The first one of a group forms it."""
        name, group = request.group, self.groups.setdefault(request.group, _Group())
        forming = self.backend.forming if group.handle is None else 0.0
        timeout = timedelta(seconds=request.timeout + forming)

        def report(error: str) -> None:
            # only the first report counts: a time-out closes the group, and the thread cancels the timer
            if self.groups.get(name) is group:
                if error:  # now, because the owner may need the device before it closes the group
                    self.keep(self.groups.keys() - {name})
                self.owner.handle(GroupSummed(name, error))

        def run() -> None:
            error = ""
            try:
                if group.handle is None:
                    store = dist.PrefixStore(str(name), dist.TCPStore(*request.store, timeout=timeout))
                    group.handle = self.backend.create(store, request.rank, request.size, timeout)
                if self.groups.get(name) is group:
                    self.backend.sum(group.handle, request.data, timeout)
            except Exception as raised:  # backends raise errors of many classes
                error = f"{type(raised).__name__}: {raised}".splitlines()[0]
            with self.reactor.locked():
                cancel_timer()
                self.reactor.guarded(lambda: report(error))
            self.reactor.wake()

        too_late = f"it has not ended within the run's timeout of {request.timeout:g} s"
        too_late += f", and {forming:g} s to form the group" if forming else ""
        cancel_timer = self.reactor.call_later(request.timeout + forming, lambda: report(too_late))
        self._start(run)

    def keep(self, names: Collection[int]) -> None:
        """Abort and close all groups except those with these ``names``."""
        closed = [self.groups.pop(name) for name in list(self.groups) if name not in names]

        def abort() -> None:
            while closed:  # this thread also drops them, because that may block too
                with contextlib.suppress(AttributeError, RuntimeError):  # it was not formed, or has failed already
                    closed.pop().handle.abort()

        if closed:
            self._start(abort)

    def close(self) -> None:
        """Close all groups and the store."""
        self.keep(())
        stores, self.store = [self.store], None
        self._start(stores.clear)  # dropping it waits for its server

    def _start(self, call: Callable[[], None]) -> None:
        thread = threading.Thread(target=call, name="offbeat's all-reduce", daemon=True)
        self.threads[:] = [*(other for other in self.threads if other.is_alive()), thread]
        thread.start()


def join(threads: Collection[threading.Thread], seconds: float) -> None:
    """Wait at most ``seconds`` for ``threads``. One that leaves a backend during Python's exit would abort it."""
    end = time.perf_counter() + seconds
    for thread in threads:
        thread.join(max(0.0, end - time.perf_counter()))
