"""The base class of the main worker's and a helper's engines, and the thread in which they encode and decode pieces
while the script computes."""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

import torch
from torch import Tensor

from ...parameter_server.clocked import Engine
from ...runtime.protocol.accounts.requests import Grant, HostRequest, Response
from ...runtime.protocol.wire.frames import Progress
from ...runtime.worker.driver import Conduct
from ...runtime.worker.host_link import HostLink
from ...runtime.worker.lease_book import LeaseBook
from ..codings import PackerPair
from ..messages import Mirror, ModelCopy
from .coder import CodingThread
from .placement import Placement


class WorkerConnection(Protocol):
    """The members of a `ClockedWorker` that an engine of shared steps uses: its connection, its lease book, and the
    steps that it has not sent yet. That class documents them. The method is not among them."""

    conduct: Conduct
    book: LeaseBook
    lock: threading.RLock
    left: bool

    @property
    def host(self) -> HostLink: ...
    def ask_now[A: Response](self, request: HostRequest[A]) -> A: ...
    def after_reply[T](self, call: Callable[[], T]) -> T: ...
    def await_reply(self) -> None: ...
    def grant(self) -> Grant: ...
    def waiting(self) -> AbstractContextManager[None]: ...
    def exclusive(self) -> AbstractContextManager[None]: ...
    def warn(self, text: str) -> None: ...
    def note_sending(self, what: str) -> None: ...

    @property
    def x(self) -> Tensor: ...
    @property
    def unsent(self) -> int: ...
    def take_steps(self) -> tuple[int, Progress]: ...
    def minibatches_in(self, steps: int) -> float: ...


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
