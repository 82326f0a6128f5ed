"""Counts the bytes of the tensors that each party of a run holds, when all parties are threads of this process."""

import threading
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from offbeat.kernels import blocks, devices, pages
from offbeat.kernels.background import BackgroundJob
from offbeat.kernels.vector import Vector
from offbeat.runtime.net.connection import Connection

_party = threading.local()


class Census:
    """The memory of the tensors that a party has made, by type of device."""

    def __init__(self) -> None:
        self.held, self.peak = Counter[str](), Counter[str]()
        self.kinds: set[tuple[str, torch.dtype]] = set()  # the devices and dtypes of all these tensors
        self._storages: dict[int, weakref.ref[Any]] = {}
        self._lock = threading.RLock()

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count what this thread makes, and the threads that it starts."""
        _party.census = self
        try:
            with _Watch(self):
                yield
        finally:
            _party.census = None

    def add(self, t: Tensor) -> None:
        """Count a new tensor until its memory is free."""
        storage, device = t.untyped_storage(), t.device.type
        key, size = id(storage), storage.nbytes()

        def free(_: object) -> None:
            with self._lock:
                self.held[device] -= size
                del self._storages[key]

        with self._lock:
            if key not in self._storages:
                self._storages[key] = weakref.ref(storage, free)
                self.kinds.add((device, t.dtype))
                self.held[device] += size
                self.peak[device] = max(self.peak[device], self.held[device])


class _Watch(TorchDispatchMode):
    """Passes the new tensors of one thread to ``census``."""

    def __init__(self, census: Census) -> None:
        super().__init__()
        self.census = census

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if Vector in types:
            return NotImplemented  # the vector's own operations then come here
        result = func(*args, **kwargs or {})
        if not any(value.alias_info for value in func._schema.returns):
            for t in result if isinstance(result, list | tuple) else [result]:
                if type(t) is Tensor:
                    self.census.add(t)
        return result


def use_small_blocks(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """Treat small models like large ones, with blocks of ``size`` elements, which come from torch's allocator."""
    monkeypatch.setattr(blocks, "BLOCK", size)
    monkeypatch.setattr(blocks, "LARGE", 4 * size)
    monkeypatch.setattr(devices, "PIECE", 2)
    for name in "kernels.batch.ROWS", "kernels.home.ROWS", "kernels.cores.BATCH":  # a real model has far more blocks
        monkeypatch.setattr(f"offbeat.{name}", 1)
    monkeypatch.setattr("offbeat.runtime.net.outbox.AHEAD", 2)
    monkeypatch.setattr(pages, "SMALL", pages.SLAB)
    monkeypatch.setattr("offbeat.host.host.MIN_STAGING", 0)
    monkeypatch.setattr("offbeat.runtime.net.staging.SLOW", float("inf"))  # on a busy machine, any connection is slow
    monkeypatch.setattr("offbeat.model.parameters.COLUMNS", 3)
    monkeypatch.setattr("offbeat.model.vitals.ELEMENTS", size // 16)
    monkeypatch.setattr("offbeat.model.vitals.WHOLE", 8 * size)
    monkeypatch.setattr("offbeat.model.vitals.SAMPLE", size // 16)
    monkeypatch.setattr("offbeat.parameter_server.server.GAP_SAMPLE", size // 4)


def count_new_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each thread belong to the party that starts it, and each job to the one that makes it."""
    start, make, step = threading.Thread.start, BackgroundJob.__init__, BackgroundJob.step

    def make_counted(job: Any, *args: Any, **options: Any) -> None:
        make(job, *args, **options)
        job.census = getattr(_party, "census", None)

    def step_counted(job: Any) -> None:
        with job.census.counting() if job.census and not getattr(_party, "census", None) else nullcontext():
            step(job)

    def start_counted(thread: threading.Thread) -> None:
        census, run = getattr(_party, "census", None), thread.run
        if census is not None and thread.name != "offbeat's computations":  # all parties share that one
            thread.run = census.counting()(run)  # type: ignore[method-assign]
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_counted)
    monkeypatch.setattr(BackgroundJob, "__init__", make_counted)
    monkeypatch.setattr(BackgroundJob, "step", step_counted)


def all_connections(monkeypatch: pytest.MonkeyPatch) -> list[Connection]:
    """A list that gets the ends of all connections from now on."""
    made, init = list[Connection](), Connection.__init__

    def init_listed(link: Connection, *args: Any, **kwargs: Any) -> None:
        init(link, *args, **kwargs)
        made.append(link)

    monkeypatch.setattr(Connection, "__init__", init_listed)
    return made
