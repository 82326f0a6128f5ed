"""`Coder`: the thread that makes and reads the pieces of shared steps, while the script computes."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeVar

import torch

from ...kernels.devices import Fence
from ...runtime.io.system import System

T = TypeVar("T")


class Coder:
    """Does work for a model on these ``devices``, in the order in which it is given."""

    def __init__(self, system: System, devices: Iterable[torch.device]) -> None:
        self.error: BaseException | None = None
        """The first that work has raised. No later work is done."""
        self._executor = system.executor("offbeat's coding")
        self._devices = {device for device in devices if device.type != "cpu"}
        self._lock = threading.RLock()
        self._is_closed = False

    def fence(self) -> Fence:
        """Marks what the calling thread has given to the devices so far."""
        return Fence(self._devices)

    def later(self, work: Callable[[], object], after: Fence | None = None) -> None:
        """Have ``work`` done, on the devices ``after`` that fence. Any thread may call this, and none waits."""
        self._submit(partial(self._run, work, after))

    def call(self, work: Callable[[], T]) -> T:
        """The result of ``work``, after all earlier work here and on the devices. Raises the `error`."""
        results: list[tuple[T, Fence]] = []
        self._submit(partial(self._run, lambda: results.append((work(), self.fence())), self.fence()))()
        if not results:
            raise self.error or RuntimeError("this worker no longer shares steps")
        results[0][1].follow()
        return results[0][0]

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
                if after is not None:
                    after.follow()
                work()
            except Exception as error:  # it belongs to the script's thread
                self.error = error
