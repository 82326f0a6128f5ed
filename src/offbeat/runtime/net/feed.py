"""`ChunkFeed`: gives a connection the chunks of a parcel as another thread computes them."""

from collections.abc import Callable

from ...kernels import background
from ...kernels.background import BackgroundJob
from ...tensors.parcel import Chunk, Parcel

AHEAD = 16
"""The most chunks that are computed before they can be sent."""


class ChunkFeed:
    """The chunks of ``parcel``. ``wake`` is called from another thread whenever the next one may have become ready.

    ``on_sent`` is called with the size of each chunk when the next one is asked for.
    """

    def __init__(self, parcel: Parcel, wake: Callable[[], None], on_sent: Callable[[int], None]) -> None:
        self._parcel, self._chunks, self._wake, self._on_sent = parcel, parcel.open(), wake, on_sent
        self._job: BackgroundJob | None = None
        self._last = 0  # the size of the last chunk

    @property
    def is_empty(self) -> bool:
        return not self._chunks.left

    def next(self) -> Chunk | None:
        """The next chunk; None if it is not ready, or if the feed `is_empty`. Raises what computing it has raised."""
        if self._last:
            self._on_sent(self._last)
        if (job := self._job) is not None and job.is_done:
            self._job, self._parcel.seconds = None, self._parcel.seconds + job.seconds
            if job.error is not None:
                raise job.error
        chunk = self._chunks.pop()
        if self._job is None and not self._chunks.has(AHEAD // 2):
            self._job = background.submit(BackgroundJob(self._chunks.computing(AHEAD), self._wake))
        self._last = 0 if chunk is None else chunk if isinstance(chunk, int) else chunk.numel()
        return chunk
