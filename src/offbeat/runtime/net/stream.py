"""A stream of bytes between two machines that does not depend on any one TCP connection, or *lane*.

The bytes travel in segments. The header of each names the lane of the next one, and acknowledges what has arrived. So
each end writes to one lane at a time and reads from one, and what arrives early waits in the operating system.
"""

import contextlib
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable
from selectors import EVENT_READ, EVENT_WRITE
from typing import Any

from ..._base.formats import Corrupt
from ..protocol.wire.framing import Data, Lane
from .reactor import SIGN_INTERVAL
from .sockets import first_bytes, send_pieces
from .tls import RECORD, TlsSocket

HEADER = struct.Struct("<IBBxxQ")
"""The bytes of the segment, the lane of the next one, the sender's lanes as bits, and the bytes that it has received."""
END = 255
"""In place of the next lane: the sender has closed the stream."""
LANES = 8
"""The most lanes of a stream."""
BULK = 1 << 16
"""Bytes from which a payload or a segment counts as large."""
STRIPE = (1 << 18) + (1 << 10)
"""The most bytes after which a sender changes the lane, if it has several. Four hold a usual chunk and its header."""
RAMP = 1 << 10
"""Bytes by which each stripe exceeds the last, from `BULK` on. New lanes have small buffers, which grow with their use.
If a stripe did not fit, each lane would wait for the slow start of the one before."""
WINDOW = 1 << 22
"""Bytes that the kernel is asked to receive on each of several lanes before they are read."""
MAX_SEGMENT = LANES * STRIPE
MAX_KEPT = 1 << 26
"""The most bytes that a sender keeps until they are acknowledged. It forgets older ones instead of waiting, because the
acknowledgement may be behind a payload for which it has no room yet."""
MAX_SKIPPED = 1 << 10
"""Segments without bytes that one call reads, before other connections are served."""


class Stream:
    """One end of the stream ``name``, which begins on ``sock``. It has the methods of a socket that `Connection` uses.

    ``watch`` is called with a lane, the events that were to be reported for it, and those that are from now on.
    """

    def __init__(self, sock: Any, name: bytes, watch: Callable[[Any, int, int], None]) -> None:
        self.name, self.generation, self.lanes = name, 0, {0: sock}
        self.sent = self.acknowledged = self.received = 0  # bytes, without the headers of segments
        self.last_heard = time.perf_counter()
        self.is_resuming = False  # whether the first lane is new, and the other end has not said yet what it lacks
        self.has_ended = False  # whether the other end has closed it
        self.family, self._is_encrypted = sock.family, isinstance(sock, TlsSocket)
        self._kept: deque[Data] = deque()  # the last bytes that were sent; large ones are views of their payloads
        self._kept_from = 0  # the number of bytes before them
        self._watch, self._events = watch, 0
        self._watched: dict[Any, int] = {}  # events, by lane
        self._quiet: Any = None  # the lane that has a low-water mark
        self._begin_generation()

    def _begin_generation(self) -> None:
        self._own_lanes = self._their_lanes = 1  # as bits
        self._writing = self._next_writing = self._reading = self._next_reading = 0  # lanes of two segments
        self._head_out = self._head_in = b""  # what is not sent yet of a header, and what has arrived of one
        self._unsent = self._unread = 0  # bytes of the present segments
        self._sends_bulk = self._reads_bulk = False  # whether these are large
        self._stripe = BULK  # bytes of the last one
        self._bulk_end = 0  # the value of `sent` at the end of the last large segment
        self._told, self._told_at = self.received, time.perf_counter()  # the last acknowledgement
        self._owes_header = self._ends = False  # whether a header is due even without bytes, and whether it is the last

    @property
    def flows(self) -> bool:
        """Whether bytes can pass."""
        return bool(self.lanes) and not self.is_resuming

    @property
    def sends_bulk(self) -> bool:
        """Whether a large segment has not arrived yet."""
        return self.acknowledged < self._bulk_end

    # lanes

    def add(self, sock: Any, lane: Lane) -> bool:
        """Take ``sock`` as a further lane, or as the first of a later generation, which replaces all others and is
        followed by `resume`. Returns False if it is neither."""
        if isinstance(sock, TlsSocket) != self._is_encrypted or self.has_ended:
            return False
        if lane.number == 0 and lane.generation > self.generation:
            self.close()
            self.generation, self.lanes, self.is_resuming = lane.generation, {0: sock}, True
            self._begin_generation()
            self.last_heard, self._head_out = time.perf_counter(), self._header(0, 0)
            self._update_watch()
            return True
        is_free = bool(self.lanes) and lane.number < LANES and lane.number not in self.lanes
        if is_free and lane.generation == self.generation:
            _open_window(self.lanes[0])
            _open_window(sock)
            self.lanes[lane.number] = sock
            self._own_lanes |= 1 << lane.number
            return True
        return False

    def resume(self) -> list[Data]:
        """Exchange the first headers of a generation. Returns the bytes that were lost, which must be sent next.

        Raises ``BlockingIOError`` until then, and another ``OSError`` if the stream cannot go on.
        """
        self._send_header()
        self._update_watch()
        if not self._read_header() or self.has_ended or self._kept_from > self.acknowledged:
            raise ConnectionError("the other end has given up the stream, or lacks bytes that are not kept")
        lost, self.sent, self.is_resuming = list(self._kept), self.acknowledged, False
        self._kept.clear()
        self._update_watch()
        return lost

    def watch(self, events: int) -> None:
        """Have these ``events`` reported, on whichever lanes are in turn."""
        if events != self._events:
            self._events = events
            self._update_watch()

    def _update_watch(self) -> None:
        watched: dict[Any, int] = {}
        if self.lanes and (self._events & EVENT_READ or self.is_resuming):
            watched[self.lanes[self._reading]] = EVENT_READ
        if self.lanes and (self._head_out or (self._events & EVENT_WRITE and not self.is_resuming)):
            sock = self.lanes[self._writing]
            watched[sock] = watched.get(sock, 0) | EVENT_WRITE
        if watched != self._watched:
            for sock in watched.keys() | self._watched.keys():
                self._watch(sock, self._watched.get(sock, 0), watched.get(sock, 0))
            self._watched = watched

    # sending

    def send(self, data: Data) -> int:
        return self.sendmsg([data])

    def sendmsg(self, pieces: list[Data]) -> int:
        """Send some bytes of ``pieces``, and return their number. The next call must begin with the rest."""
        if not self.flows:
            raise BlockingIOError
        if not self._unsent:
            if self._head_out:
                self._send_header()
                self._update_watch()
            self._begin_segment(sum(map(len, pieces)))
        body, head = first_bytes(pieces, self._unsent), self._head_out
        if not self._sends_bulk:  # a copy, since no acknowledgement is due that would free the payload
            body = [b"".join(body)]
        count = send_pieces(self.lanes[self._writing], [head, *body])
        self._head_out, count = head[count:], max(0, count - len(head))
        self._kept += body if count == self._unsent else first_bytes(body, count)
        self.sent, self._unsent = self.sent + count, self._unsent - count
        if self.sent - self._kept_from > MAX_KEPT:
            self._forget_before(self.sent - MAX_KEPT)
        if not self._unsent and self._writing != self._next_writing:
            self._writing = self._next_writing
            self._update_watch()
        return count

    def _begin_segment(self, length: int) -> None:
        self._sends_bulk = length >= BULK
        if self._sends_bulk:
            lanes = [number for number in sorted(self.lanes) if self._their_lanes >> number & 1]
            self._stripe = min(STRIPE, self._stripe + RAMP) if len(lanes) > 1 else BULK
            length = min(length, self._stripe if len(lanes) > 1 else MAX_SEGMENT)
            self._next_writing = next((number for number in lanes if number > self._writing), 0)
            self._bulk_end = self.sent + length
        self._unsent, self._head_out = length, self._header(length, self._next_writing)

    def _header(self, length: int, next_lane: int) -> bytes:
        self._told, self._told_at, self._owes_header = self.received, time.perf_counter(), False
        return HEADER.pack(length, next_lane, self._own_lanes, self.received)

    def _send_header(self) -> None:
        """Send the rest of a header without a segment. Raises ``BlockingIOError`` until that is done."""
        while self._head_out:
            self._head_out = self._head_out[self.lanes[self._writing].send(self._head_out) :]

    def flush(self) -> None:
        """Send a header that is due although no bytes are, unless a segment is under way. Raises ``OSError``."""
        if self.flows and not self._unsent and (self._head_out or self._owes_header):
            try:
                self._send_header()
                if self._owes_header:
                    self._head_out = self._header(0, END if self._ends else self._writing)
                    self._send_header()
            except BlockingIOError:
                pass
            finally:
                self._update_watch()

    def end(self) -> None:
        """Tell the other end that all is sent, so that it does not take the end of the lanes for a break."""
        if self.flows and not self._ends:
            self._owes_header = self._ends = True
            with contextlib.suppress(OSError):
                self.flush()

    def _forget_before(self, offset: int) -> None:
        """Keep none of the first ``offset`` bytes of the stream."""
        while (count := offset - self._kept_from) > 0:
            piece = self._kept.popleft()
            if len(piece) > count:
                self._kept.appendleft(memoryview(piece)[count:])
            self._kept_from += min(count, len(piece))

    # receiving

    def recv(self, count: int) -> bytes:
        space = memoryview(bytearray(count))
        return bytes(space[: self.recv_into(space)])

    def recv_into(self, space: memoryview) -> int:
        """Read bytes of one segment, and nothing beyond it. Raises `Corrupt` for an invalid header."""
        if not self.flows:
            raise BlockingIOError
        skipped = 0
        while not self._unread:
            if self.has_ended or not self._read_header():
                return 0
            if (skipped := skipped + 1) > MAX_SKIPPED and not self._unread:
                raise BlockingIOError
        count = int(self.lanes[self._reading].recv_into(space[: self._unread]))
        self.received, self._unread, self.last_heard = self.received + count, self._unread - count, time.perf_counter()
        if not self._unread and self._reading != self._next_reading:
            self._reading = self._next_reading
            self._update_watch()
        is_overdue = self.received - self._told >= BULK and self.last_heard - self._told_at > SIGN_INTERVAL
        if (is_overdue or (self._reads_bulk and not self._unread)) and not self._ends:
            self._owes_header = True
            with contextlib.suppress(OSError):  # what has arrived before a break can still be read
                self.flush()
        return count

    def _read_header(self) -> bool:
        """Read the next header. False if the lane has ended. Raises ``BlockingIOError`` until it is complete."""
        while len(self._head_in) < HEADER.size:
            if not (data := self.lanes[self._reading].recv(HEADER.size - len(self._head_in))):
                return False
            self._head_in += data
        (length, lane, lanes, received), self._head_in = HEADER.unpack(self._head_in), b""
        is_due = lane in self.lanes if length else lane in (self._reading, END)
        if not (is_due and length <= MAX_SEGMENT and lanes & 1 and self.acknowledged <= received <= self.sent):
            raise Corrupt("bytes that are no header of a segment")
        self._unread, self._reads_bulk, self._next_reading, self._their_lanes = length, length >= BULK, lane, lanes
        self.acknowledged, self.has_ended, self.last_heard = received, lane == END, time.perf_counter()
        self._forget_before(received)
        return True

    def wake_for(self, count: int) -> bool:
        """Report no READ until nearly ``count`` more bytes of the present segment are there, or until `wake_for_any`. A link
        delivers them in many bursts, each of which would interrupt the training. Returns whether that is worth it."""
        count = min(count, self._unread) - 2 * RECORD  # TLS may have taken the beginning of a record
        if sys.platform != "linux" or count < RECORD or not self.flows:
            return False
        self._quiet = self.lanes[self._reading]
        _set_low_water(self._quiet, count)
        return True

    def wake_for_any(self) -> None:
        if self._quiet is not None:
            _set_low_water(self._quiet, 1)
            self._quiet = None

    def pending(self) -> bool:
        """Whether decrypted bytes wait, for which no event will come."""
        return self._is_encrypted and self.flows and bool(self.lanes[self._reading].pending())

    # the other methods of a socket

    def getsockname(self) -> Any:
        return self.lanes[0].getsockname()

    def setsockopt(self, level: int, option: int, value: int) -> None:
        for sock in self.lanes.values():
            sock.setsockopt(level, option, value)

    def shutdown(self, how: int) -> None:
        for sock in self.lanes.values():
            with contextlib.suppress(OSError):
                sock.shutdown(how)

    def detach(self) -> int:
        """Close all lanes but the first, and return its file descriptor."""
        self.wake_for_any()
        first = self.lanes.pop(0)
        self.close()
        return int(first.detach())

    def close(self) -> None:
        """Close all lanes. The stream can go on with a later generation."""
        lanes, self.lanes, self.is_resuming = self.lanes, {}, False
        self._update_watch()
        for sock in lanes.values():
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def forget(self) -> None:
        """Watch no lane and keep no bytes, because the stream will not go on."""
        self.is_resuming, self._head_out, self._events = False, b"", 0
        self._forget_before(self.sent)
        self._update_watch()


def _open_window(sock: Any) -> None:
    """Let ``sock`` receive `WINDOW` bytes. A kernel enlarges the buffer only as it is read, and a lane is read in its
    turn: the lanes would hold each other back for many seconds."""
    if sys.platform == "linux":  # it limits SO_RCVBUF to 208 KiB by default, but makes room for a low-water mark
        _set_low_water(sock, WINDOW)
        _set_low_water(sock, 1)
    else:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, WINDOW)


def _set_low_water(sock: Any, count: int) -> None:
    with contextlib.suppress(OSError):  # it may be closed
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
