"""What the main worker's and a helper's engines share: their base class, and the place of their vectors.

An engine encodes and decodes pieces in a thread, while the script computes.

`Placement` decides whether its model-sized vectors are kept on the worker's GPU or in main memory. Encoding is faster
on the GPU, but the script has priority for that memory. So the copies stay there only while the script's peak leaves
room for them. They leave once it does not, or once any allocation has failed, and return only when other programs have
freed as much memory as they take.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from ...kernels.blocks import CPU
from ...kernels.devices import Fence, beside_script
from ...parameter_server.clocked import Engine, LeasePlanner
from ...runtime.net.system import System
from ...runtime.protocol.accounts.requests import Grant, HostRequest, Response
from ...runtime.protocol.wire.frames import Progress
from ...runtime.worker.driver import Conduct
from ...runtime.worker.host_link import HostLink
from ...runtime.worker.lease_book import LeaseBook
from ...runtime.worker.reports import StepReporter
from ..buckets import BucketLayout
from ..messages import Mirror, ModelCopy
from ..pieces import PackerPair, Tensors

COPIES = 2
"""A `Mirror`, and a `Remainder` or a `GradientSum`."""
MARGIN = 0.1
"""The share of a device that must stay free beside large copies, for longer micro-batches and for fragments. Smaller
copies need as much again as they take."""
BEFORE_PEAK = 0.05
"""The share of a device's free memory that the copies may take before the script's first step has shown its peak."""


class MemoryUse(NamedTuple):
    """How much of a device's memory this process has needed, and how much it could have, in bytes."""

    peak: int  # of this process's tensors
    capacity: int  # without what other processes have


def memory_use(device: torch.device) -> MemoryUse | None:
    """None if the ``device`` does not tell."""
    module = getattr(torch, device.type, None)
    if module is None or not hasattr(module, "mem_get_info"):
        return None
    try:
        free, _ = module.mem_get_info(device)
    except RuntimeError:  # some of Intel's cards
        return None
    return MemoryUse(module.max_memory_allocated(device), free + module.memory_reserved(device))


class Placement:
    """Chooses the devices for the copies of one process, whose ``buckets`` would be coded on these ``devices``.

    The engines ask it in the script's thread, between two steps or jobs, and move the copies themselves. It outlasts
    them, so a new engine knows that the copies have had to `leave`.
    """

    def __init__(self, buckets: BucketLayout, devices: Sequence[torch.device]) -> None:
        self.devices = list(devices)
        self.main_memory = [CPU] * len(devices)
        self.has_stepped = False
        """Whether the script has taken a step or computed a job."""
        self.warning = ""
        """Why the copies have left, until the user is told."""
        self._left_at: dict[torch.device, float] = {}  # the capacity of each device when the copies have left it
        self._bytes = Counter[torch.device]()
        for bucket, device in zip(buckets, devices, strict=True):
            if device != CPU:
                self._bytes[device] += COPIES * bucket.size * buckets.dtype.itemsize

    def choose(self, present: Sequence[torch.device] = ()) -> list[torch.device]:
        """Where each bucket is to be from now on, if the copies are on the ``present`` devices."""
        if self._left_at and not all(map(self._has_gained_room, self._left_at)):
            return self.main_memory
        self._left_at = {}
        for device, size in self._bytes.items():
            use = memory_use(device)
            if use is None:
                continue
            spare = use.capacity - use.peak
            if not self.has_stepped and size > BEFORE_PEAK * spare:
                return self.main_memory
            if device not in present:
                spare -= size
            if spare < min(size, MARGIN * use.capacity):
                self.leave(f"{device} has had {use.peak / 1e9:.1f} of its {use.capacity / 1e9:.1f} GB in use")
        return self.main_memory if self._left_at else self.devices

    def _has_gained_room(self, device: torch.device) -> bool:
        use = memory_use(device)
        return use is not None and use.capacity >= self._left_at[device] + self._bytes[device] + MARGIN * use.capacity

    def leave(self, cause: str) -> None:
        """Keep the copies in main memory. The ``cause`` follows the word "because" on the terminal."""
        if self._bytes and not self._left_at:
            self._left_at = {device: use.capacity if (use := memory_use(device)) else 0 for device in self._bytes}
            self.warning = (
                f"it keeps the {self._bytes.total() / 1e6:,.0f} MB that shared steps need in main memory, because {cause}. "
                "The result is the same, but the steps may be slower. Smaller micro-batches would leave room on the GPU"
            )


class CodingThread:
    """A background thread that encodes and decodes pieces on these ``devices``, one task at a time and in order.

    The thread has streams of its own, so that a piece does not queue behind the script's kernels. Three rules keep that
    safe:

    1. A task that uses the script's tensors first waits for a `fence`.
    2. A task counts as done only when it has ended on the devices, and keeps its tensors until then. So the script
       needs no fence.
    3. The thread uses only tensors that it `reaches`. For others there is `call`: MPS crashes if two threads use it.
    """

    def __init__(self, system: System, devices: Iterable[torch.device]) -> None:
        self.error: BaseException | None = None
        """The first that work has raised. No later work is done."""
        self._executor = system.executor("offbeat's coding")
        self._devices = {device for device in devices if device.type != "cpu"}
        self._lock = threading.RLock()
        self._is_closed = False

    def reaches(self, tensors: Tensors) -> bool:
        """Whether all ``tensors`` are in main memory or on its devices."""
        return all(t is None or t.is_cpu or t.device in self._devices for t in tensors)

    def fence(self) -> Fence:
        """Marks what the calling thread has given to the devices so far."""
        return Fence(self._devices)

    def later(self, work: Callable[[], object], after: Fence | None = None) -> None:
        """Have its thread do ``work``, on the devices ``after`` that fence. Any thread may call this, and none
        waits."""
        self._submit(partial(self._run, work, after))

    def call[T](self, work: Callable[[], T]) -> T:
        """Do ``work`` in the calling thread and on its streams, after all earlier work. Raises the `error`."""
        self.drain()
        with self._lock:
            if self.error is not None or self._is_closed:
                raise self.error or RuntimeError("this worker no longer shares steps")
            try:
                result = work()
                self.fence().wait()
            except BaseException as error:  # also an interrupt may leave the work half done
                self.error = error
                raise
            return result

    def drain(self) -> None:
        """Wait for all earlier work."""
        self._submit(lambda: None)()

    def close(self) -> None:
        """Drop the work that has not begun, and end the thread."""
        self._is_closed = True
        self._executor.shutdown()

    def _submit(self, work: Callable[[], None]) -> Callable[[], None]:
        """Returns a function that waits for the ``work``."""
        try:
            return self._executor.submit(work).result
        except RuntimeError:  # it is closed, or Python exits and has ended the thread
            work()
            return lambda: None

    def _run(self, work: Callable[[], object], after: Fence | None) -> None:
        with self._lock:
            if self.error is not None or self._is_closed:
                return
            try:
                with beside_script(self._devices):
                    if after is not None:
                        after.follow()
                    work()
            except Exception as error:  # it belongs to the script's thread
                self.error = error


class WorkerConnection(Protocol):
    """The members of a `ClockedWorker` that an engine of shared steps uses: its connection, its lease book, and the
    steps that it has not sent yet. That class documents them. The method is not among them."""

    conduct: Conduct
    book: LeaseBook
    reporter: StepReporter
    planner: LeasePlanner
    sending: str
    lock: threading.RLock
    left: bool

    @property
    def host(self) -> HostLink: ...
    def ask_now[A: Response](self, request: HostRequest[A]) -> A: ...
    def after_reply[T](self, call: Callable[[], T]) -> T: ...
    def await_reply(self) -> None: ...
    def grant(self) -> Grant: ...
    def exclusive(self) -> AbstractContextManager[None]: ...
    def warn(self, text: str) -> None: ...

    @property
    def x(self) -> Tensor: ...
    def take_steps(self) -> tuple[int, Progress]: ...


class MirrorEngine(Engine):
    """The base class of both engines of shared steps. It keeps the run's model in a `Mirror`.

    Steps stay with the worker until the engine sends them. An engine lasts for one connection, and `close` ends its
    `CodingThread`.

    Args:
        connection: The worker that the engine serves.
        packers: Encode and decode its messages.
        placement: Says on which devices the mirror is kept.
        x: The host's model [d], with which the mirror begins.
    """

    def __init__(self, connection: WorkerConnection, packers: PackerPair, placement: Placement, x: Tensor) -> None:
        self.is_closed = False
        """Whether the worker has left, has joined again, or has taken another engine."""
        with connection.exclusive():
            self.mirror = Mirror(packers.weight_deltas, x, placement.choose())
        self.now = connection.conduct.system.now
        self._connection = connection
        self._host = connection.host
        self._placement = placement
        self._packers = packers
        self._coder = CodingThread(connection.conduct.system, placement.devices)

    def _choose_devices(self, gradients: ModelCopy) -> list[torch.device]:
        """After a step or a job: where the mirror and the copy for the ``gradients`` are to be. The user learns why
        they have left the GPU."""
        placement = self._placement
        placement.has_stepped = True
        if self.mirror.has_lacked_memory or gradients.has_lacked_memory:
            placement.leave("its GPU has run out of memory")
        devices = placement.choose(self.mirror.devices)
        if placement.warning:
            self._connection.warn(placement.warning)
            placement.warning = ""
        return devices

    def kept(self, x: Tensor) -> Tensor:
        return x  # the mirror no longer changes

    def close(self) -> None:
        self.is_closed = True
        self._host.pieces = None
        self._coder.close()
