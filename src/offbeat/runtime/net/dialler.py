"""`Dialler`: the dialling end of a stream opens its lanes, since the other end may be the only one with an open port."""

import math
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import Any

from ..protocol.wire.events import Closed, Event, Link
from ..protocol.wire.frames import Frame
from ..protocol.wire.handshake import Lane
from .reactor import Owner, Reactor
from .stream import LANES, Stream

Redial = Callable[[Owner, Lane], None]
"""Dials a lane of an open connection. If that fails, the owner gets a `Closed` whose key is the lane."""

WIDE = 3 << 19
"""Bytes in a round trip from which one lane may limit a transfer. The usual buffers of a kernel allow twice as many."""
SAMPLE = 0.1
"""Seconds over which the rate of a transfer is measured, unless three round trips take longer."""
SILENCE = 1 / 3
"""The part of the time-out after which the lanes of a silent transfer are replaced. A router may have forgotten them,
or this machine has a new address."""
REDIAL_PATIENCE = 2.0
"""Seconds within which the other machine must accept a lane. A new attempt is sooner than those of TCP."""
REDIAL_PAUSE = 0.5
"""Seconds between two attempts."""
_MIN_RTT = struct.Struct("148xI")
"""The microseconds of ``tcpi_min_rtt`` in ``tcp_info`` of Linux."""


class Dialler:
    """Replaces the lanes of ``stream`` if they break or are silent, and adds lanes if one is too few for the distance.

    It acts while ``is_transferring()``, and calls ``give_up`` if the other machine answers that it takes no lane.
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
            rate = (stream.received + stream.acknowledged - before) / (now - then)
            if stream.flows and now - max(began, stream.last_heard) > SILENCE * self.timeout:
                self.redial()
            elif stream.flows and rate * self.round_trip >= WIDE and self._widened < stream.generation:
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
