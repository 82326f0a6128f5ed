"""Keeps a `Stream` supplied with TCP connections, its *lanes*.

If they break during a transfer, both ends wait for a new one, and the transfer resumes at its last byte. Only the end that
has dialled opens lanes, because the other one may be the only one with an open port.
"""

import math
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import Any

from ..protocol.wire.events import Closed, Event, Link
from ..protocol.wire.frames import Frame
from ..protocol.wire.framing import Lane
from .outbox import Outbox
from .reactor import SIGN_INTERVAL, Owner, Reactor
from .stream import BULK, LANES, Stream

Redial = Callable[[Owner, Lane], None]
"""Dials a lane of an open connection. If that fails, the owner gets a `Closed` whose key is the lane."""

RESUME_TIMEOUT = 3.0
"""Seconds for which the accepting end of a broken transfer waits for a new lane. Its process may have been killed."""
WIDE = 3 << 19
"""Bytes in a round trip from which one lane may limit a transfer. The usual buffers of a kernel allow twice as many."""
SAMPLE = 0.1
"""Seconds over which the speed of a transfer is measured, unless three round trips take longer."""
SILENCE = 1 / 3
"""The part of the time-out after which the lanes of a silent transfer are replaced. A router may have forgotten them,
or this machine has a new address."""
REDIAL_PATIENCE = 2.0
"""Seconds within which the other machine must accept a lane. A new attempt is sooner than those of TCP."""
REDIAL_PAUSE = 0.5
"""Seconds between two attempts."""
_MIN_RTT = struct.Struct("148xI")
"""The microseconds of ``tcpi_min_rtt`` in ``tcp_info`` of Linux."""


class LaneKeeper:
    """Looks after the lanes of one end of a stream, and decides whether the stream survives a break.

    A `Connection` over a network has one, and calls it under the reactor's lock.

    Args:
        reactor: The process's event loop.
        stream: The stream whose lanes are kept.
        name: What messages call the other end.
        timeout: Seconds for which the dialling end waits for a new lane.
        dials: Whether this end has dialled the connection.
        outbox: The connection's queue, which gets back the bytes that a break has lost.
        is_transferring: Returns whether a large payload is under way. Only then is a break worth waiting out.
        flush: Sends what is queued.
        disconnect: Is called with the reason if the stream cannot go on.
    """

    def __init__(
        self,
        reactor: Reactor,
        stream: Stream,
        name: str,
        timeout: float,
        dials: bool,
        outbox: Outbox,
        is_transferring: Callable[[], bool],
        flush: Callable[[], None],
        disconnect: Callable[[str], None],
    ) -> None:
        self.stream = stream
        self.dialler: Dialler | None = None
        self._reactor, self._name, self._timeout, self._dials = reactor, name, timeout, dials
        self._outbox, self._is_transferring, self._flush, self._disconnect = outbox, is_transferring, flush, disconnect
        self._break = ""  # why the stream has lost its lanes
        self._cancel_wait: Callable[[], None] = lambda: None  # of the wait for new ones
        self._looks_later = False  # whether a timer will read what has not woken the reactor

    def dial_with(self, dial: Redial, round_trip: float) -> None:
        """Let this end open lanes by ``dial``. The link has a ``round_trip`` of that many seconds."""
        self.dialler = Dialler(
            self._reactor, self.stream, dial, round_trip, self._timeout, self._is_transferring, self._give_up
        )

    def note_payload(self, length: int) -> None:
        """Watch the transfer of a payload of ``length`` bytes, in either direction, if that is large."""
        if length >= BULK and self.dialler is not None:
            self.dialler.follow()

    def add(self, sock: Any, lane: Lane) -> bool:
        """Take the socket of a lane that has proven the token. Returns False if that lane is not due."""
        if not self.stream.add(sock, lane):
            return False
        if self.stream.is_resuming and not lane.number:
            self._break = self._break or f"the connection to {self._name} was interrupted"
            self._wait_for_lane()
        return True

    def try_recover(self, reason: str) -> bool:
        """Handle the end of a lane by waiting for a new one. Returns False if the connection has to end instead."""
        stream, dialler = self.stream, self.dialler
        if not stream.lanes:  # it is waiting already
            return True
        is_needed = self._is_transferring() or (dialler is not None and dialler.is_redialling)
        if stream.has_ended or not is_needed or (self._dials and dialler is None):
            return False
        self._break = reason
        stream.close()
        self._wait_for_lane()
        if dialler is not None:
            dialler.redial()
        return True

    def resume(self) -> None:
        """Send again what the old lanes have lost, as soon as the other end has said what that is."""
        try:
            lost = self.stream.resume()
        except BlockingIOError:
            return
        except OSError:
            self._give_up()
            return
        self._cancel_wait()
        self._reactor.show_progress(f"{self._break}; the transfer goes on where it broke")
        self._break = ""
        self._outbox.put_first(lost)
        self._flush()

    def sleep_until(self, count: int) -> None:
        """Let nothing wake the reactor until the ``count`` missing bytes of a payload are there.

        On a slow link that takes long, so a timer also looks for signs of life.
        """

        def look() -> None:
            self._looks_later = False
            self.stream.wake_for_any()

        if self.stream.wake_for(count) and not self._looks_later:
            self._looks_later = True
            self._reactor.call_later(SIGN_INTERVAL / 2, look)

    def close(self) -> None:
        """Stop waiting and dialling, because the connection has ended."""
        self._cancel_wait()
        if self.dialler is not None:
            self.dialler.close()
        self.stream.forget()

    def _wait_for_lane(self) -> None:
        self._cancel_wait()
        seconds = self._timeout if self._dials else min(self._timeout, RESUME_TIMEOUT)
        self._cancel_wait = self._reactor.call_later(seconds, self._give_up)

    def _give_up(self) -> None:
        self._disconnect(self._break)


class Dialler:
    """Opens the lanes of ``stream``: it replaces broken or silent ones, and adds some if one cannot fill a distant link.

    It acts only while ``is_transferring()``, and calls ``give_up`` if the other machine answers that it takes no lane.
    """

    deadline = math.inf

    def __init__(
        self,
        reactor: Reactor,
        stream: Stream,
        dial: Redial,
        round_trip: float,
        timeout: float,
        is_transferring: Callable[[], bool],
        give_up: Callable[[], None],
    ) -> None:
        self.reactor, self.stream, self.dial, self.round_trip, self.timeout = reactor, stream, dial, round_trip, timeout
        self.is_transferring, self.give_up = is_transferring, give_up
        self._attempt = Lane(stream.name)  # the last first lane that was dialled
        self._has_failed = self._is_following = self._is_closed = False
        self._widened = -1  # the last generation for which further lanes were dialled

    @property
    def is_redialling(self) -> bool:
        return self._attempt.generation > self.stream.generation and not self._has_failed

    def redial(self) -> None:
        """Dial the first lane of a new generation, unless that is under way."""
        if not (self.is_redialling or self._is_closed):
            self._attempt, self._has_failed = Lane(self.stream.name, self._attempt.generation + 1), False
            self.dial(self, self._attempt)

    def follow(self) -> None:
        """Observe the transfer that begins now, until none is under way."""
        if not self._is_following:
            self._is_following = True
            self._check_later(time.perf_counter())

    def close(self) -> None:
        self._is_closed = True

    def handle(self, event: Event) -> None:
        if not isinstance(event, Closed) or event.key != self._attempt:  # a stream does without a further lane
            return
        self._has_failed = True
        if self.stream.lanes:  # they are silent, and may recover
            return
        if event.is_unanswered:
            self.reactor.call_later(REDIAL_PAUSE, lambda: None if self.stream.lanes else self.redial())
        else:
            self.give_up()

    def admit(self, link: Link, frame: Frame, length: int) -> None:
        raise AssertionError("a lane belongs to its stream before a frame arrives")

    def _check_later(self, began: float) -> None:
        stream = self.stream
        then, before = time.perf_counter(), stream.received + stream.acknowledged

        def check() -> None:
            self._is_following = not self._is_closed and self.is_transferring()
            if not self._is_following:
                return
            now = time.perf_counter()
            bytes_per_second = (stream.received + stream.acknowledged - before) / (now - then)
            if stream.flows and now - max(began, stream.last_heard) > SILENCE * self.timeout:
                self.redial()
            elif stream.flows and bytes_per_second * self.round_trip >= WIDE and self._widened < stream.generation:
                self._widened = stream.generation
                for number in range(1, LANES):
                    self.dial(self, Lane(stream.name, stream.generation, number))
            self._check_later(began)

        self.reactor.call_later(max(SAMPLE, 3 * self.round_trip), check)


def round_trip(sock: Any, connecting: float) -> float:
    """Seconds of the shortest round trip of ``sock``, if the system knows them. Else those that ``connecting`` has
    taken, which include delays of this process."""
    if sys.platform == "linux":
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
        if len(info) == _MIN_RTT.size:
            return min(connecting, float(_MIN_RTT.unpack(info)[0]) / 1e6)
    return connecting
