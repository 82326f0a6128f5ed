"""The base class of the main worker's and a helper's engines, and the thread in which they encode and decode pieces
while the script computes."""

import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from ...kernels.devices import Fence, beside_script
from ...parameter_server.clocked import Engine, LeasePlanner
from ...runtime.net.system import System
from ...runtime.protocol.accounts.requests import Grant, HostRequest, Response
from ...runtime.protocol.wire.frames import Progress
from ...runtime.worker.driver import Conduct
from ...runtime.worker.host_link import HostLink
from ...runtime.worker.lease_book import LeaseBook
from ...runtime.worker.reports import StepReporter
from ..messages import Mirror, ModelCopy
from ..pieces import PackerPair, Tensors
from .placement import Placement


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
