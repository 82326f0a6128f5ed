"""The sending half of a connection: the queue of bytes that its socket has not taken yet."""

import time
from collections import deque
from collections.abc import Callable
from typing import Any

from ...kernels import background
from ...kernels.background import BackgroundJob
from ...tensors.parcel import Chunk, Parcel, Payload
from ...tensors.tensor_bytes import view
from ..protocol.wire.frames import FirstState, Frame, Model
from ..protocol.wire.framing import Data, PayloadPlace, checksum, encode, encode_chunk
from ..protocol.wire.progress import TransferProgress
from .reactor import SIGN_INTERVAL, Reactor
from .sockets import send_pieces
from .stream import Stream

BUDGET = 1 << 22
"""Bytes that one connection reads or sends before the others are served."""
MIN_CHARGE = 1 << 10
"""Bytes of that budget that each read, and each chunk, counts as at least."""
AHEAD = 16
"""The most chunks that are computed before they can be sent."""


class Outbox:
    """Queues the frames of one connection, and writes them to its socket without blocking.

    A large payload, a `Parcel`, is computed by another thread while its first chunks are already being sent. All methods
    are called under the reactor's lock, or by its `StandIn`.

    Args:
        reactor: The process's event loop, which also limits the memory of large payloads.
        link: The connection, under which that memory is counted.
        name: What the log calls the other end.
    """

    def __init__(self, reactor: Reactor, link: object, name: str) -> None:
        self.payload_bytes = 0
        self.is_starved = False  # whether the next chunk to send is not computed yet
        self._reactor, self._link, self._name = reactor, link, name
        self._queue: deque[Data | ChunkFeed] = deque()
        self._last_sent = time.perf_counter()

    @property
    def has_data(self) -> bool:
        return bool(self._queue)

    def add(self, frame: Frame, payload: Payload | None) -> None:
        """Queue a frame. Its ``payload`` is not copied."""
        length = 0 if payload is None else payload.numel()
        if payload is None or not length:
            self._queue.append(encode(frame))
        elif isinstance(payload, Parcel):
            self._reactor.staging.send(self._link, length)
            self._queue.append(encode(frame, PayloadPlace.CHUNKS, length))
            self._queue.append(self._feed(frame, payload))
        else:
            self._queue.append(encode(frame, PayloadPlace.INLINE, length, checksum(payload)))
            self._queue.append(view(payload))
        self.payload_bytes += length

    def add_bytes(self, data: Data) -> None:
        """Queue a message of the handshake."""
        self._queue.append(data)

    def add_sign_of_life(self) -> None:
        """Queue an empty frame, if nothing is queued and nothing has been sent for `SIGN_INTERVAL` seconds."""
        if not self._queue and time.perf_counter() - self._last_sent > SIGN_INTERVAL:
            self._queue.append(encode(None, PayloadPlace.BUSY))

    def put_first(self, lost: list[Data]) -> None:
        """Queue bytes that a broken lane has lost, before all others."""
        self._queue.extendleft(reversed(lost))

    def clear(self) -> None:
        self._queue.clear()

    def send(self, sock: Any) -> None:
        """Send until ``sock`` takes no more, a chunk is not ready, or `BUDGET` is used up. Raises ``OSError``."""
        queue, budget, self.is_starved = self._queue, BUDGET, False
        while queue and budget > 0:
            if isinstance(queue[0], ChunkFeed):
                if not self._queue_chunk(queue[0]):
                    break
                budget -= MIN_CHARGE
                continue
            pieces: list[Data] = []
            for piece in queue:
                if len(pieces) == 16 or isinstance(piece, ChunkFeed):
                    break
                pieces.append(piece)
            try:
                sent = send_pieces(sock, pieces)
            except BlockingIOError:
                return
            budget, self._last_sent = budget - sent, time.perf_counter()
            for piece in pieces:
                if sent < len(piece):
                    queue[0] = piece[sent:]
                    break
                queue.popleft()
                sent -= len(piece)
        if isinstance(sock, Stream) and (not queue or self.is_starved):
            sock.flush()

    def _queue_chunk(self, feed: ChunkFeed) -> bool:
        """Put the next chunk of ``feed``, which is first in the queue, before it. False if there is nothing to send."""
        if (chunk := feed.next()) is not None:
            self._queue.extendleft(reversed(encode_chunk(chunk)))
            self.payload_bytes -= chunk if isinstance(chunk, int) else 0
        elif feed.is_empty:
            self._queue.popleft()
        elif time.perf_counter() - self._last_sent >= SIGN_INTERVAL:
            self._queue.appendleft(encode(None, PayloadPlace.BUSY))
        else:
            self.is_starved = True
        return not self.is_starved

    def _feed(self, frame: Frame, parcel: Parcel) -> ChunkFeed:
        """Return the chunks of ``parcel``. The memory limit and the log learn how far they are sent."""
        transfer = TransferProgress(f"sending {subject_of(frame)} to {self._name}", parcel.numel(), time.perf_counter())
        done = 0

        def on_sent(size: int) -> None:
            nonlocal done
            done += size
            self._reactor.staging.sent(self._link, size)
            if done < parcel.numel():
                show_progress(self._reactor, transfer, done)

        return ChunkFeed(parcel, self._reactor.wake, on_sent)


class ChunkFeed:
    """Hands out the chunks of a large payload, which a background thread computes a little ahead of the socket.

    Args:
        parcel: The payload.
        wake: Is called from another thread whenever the next chunk may have become ready.
        on_sent: Is called with the size of each chunk when the next one is asked for.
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


def show_progress(reactor: Reactor, transfer: TransferProgress, done: int) -> None:
    """Log that ``done`` bytes of a long transfer have passed, if its next line is due."""
    if line := transfer.line(done, time.perf_counter()):
        reactor.show_progress(line)


def subject_of(frame: Frame) -> str:
    """Return what the log calls the payload of a frame."""
    return "the model" if isinstance(frame, Model | FirstState) else "parameters"
