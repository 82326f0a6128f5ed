"""`CodingThread`: the thread that makes and reads the pieces of shared steps, while the script computes."""

import threading
from collections.abc import Callable, Iterable
from functools import partial

import torch

from ...kernels.devices import Fence, beside_script
from ...runtime.net.system import System
from ..pieces import Tensors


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
