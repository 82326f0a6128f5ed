"""Unpacks a large message while it is still arriving, so that computing and receiving overlap."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

from torch import Tensor

from ..._base.formats import Corrupt
from ...core.method import Message
from ...kernels.background import BackgroundJob
from ..protocol.wire.form import Form


class Incoming:
    """One large payload that a thread of its own unpacks, block by block, as soon as the chunks are there.

    The result is a value like any other: if the payload breaks off, no state has changed.

    Args:
        form: Returns the shapes and dtypes of the payload. It is called once that has begun.
        unpack: A pure function of the message, such as a method's decompression.
        notify: Is called from the unpacking thread at the end.
    """

    def __init__(
        self, form: Callable[[], Form], unpack: Callable[[Message], Message], notify: Callable[[], None]
    ) -> None:
        self._form, self._unpack, self._notify = form, unpack, notify
        self._chunks: list[Tensor] = []
        self._arrived, self._is_over = threading.Condition(), False
        self._thread: threading.Thread | None = None
        self._job: BackgroundJob | None = None
        self._result: Message = None
        self._idle = 0.0  # seconds for which the thread has waited for chunks

    def receive(self, index: int, chunk: Tensor) -> bool:
        """A `framing.Sink` that leaves the chunks in the payload."""
        with self._arrived:
            if index == len(self._chunks):
                self._chunks.append(chunk)
            self._arrived.notify_all()
        if not index:
            job = BackgroundJob(self._steps(self._form()), self._notify)
            thread = threading.Thread(target=job.run, name="offbeat's unpacking", daemon=True)
            with contextlib.suppress(RuntimeError):  # Python may start no thread while it exits
                thread.start()
                self._thread, self._job = thread, job
        return False

    @property
    def is_busy(self) -> bool:
        """Whether unpacking has begun, and not ended."""
        return self._job is not None and not self._job.is_done

    @property
    def seconds(self) -> float:
        """For how long the thread has computed."""
        return 0.0 if self._job is None else max(0.0, self._job.seconds - self._idle)

    def expect_no_more(self) -> None:
        """Let the thread fail if it needs a chunk that has not arrived."""
        with self._arrived:
            self._is_over = True
            self._arrived.notify_all()

    def close(self) -> None:
        """Give up the payload, and wait for the end of the thread."""
        self.expect_no_more()
        self._chunks.clear()
        if self._thread is not None:
            self._thread.join()

    def result(self) -> Message:
        """The result, once it is no longer `is_busy`; None if unpacking never began. Raises what that raised."""
        if self._job is not None and self._job.error is not None:
            raise self._job.error
        result, self._result = self._result, None
        return result

    def _steps(self, form: Form) -> Iterator[None]:
        self._result = self._unpack(form.unpack_arriving(self._chunk))
        yield

    def _chunk(self, index: int) -> Tensor:
        began = time.perf_counter()
        with self._arrived:
            self._arrived.wait_for(lambda: index < len(self._chunks) or self._is_over)
            if threading.current_thread() is self._thread:
                self._idle += time.perf_counter() - began
            if index >= len(self._chunks):
                raise Corrupt("a payload that lacks a chunk")
            return self._chunks[index]
