"""Limits the memory of the large payloads that a host has under way, whatever the number of workers."""

import math
import time
from collections.abc import Callable

SLOW = 0.5
"""Seconds for which a payload from or to another machine is under way before its connection counts as slow."""


class Gate:
    """A place at which large payloads can be made to wait. It opens by itself, so that none waits for ever."""

    _opens_at = -math.inf

    def close(self, seconds: float) -> None:
        """Let no payload pass for the next ``seconds`` seconds, unless the gate is opened earlier."""
        self._opens_at = time.perf_counter() + seconds

    def open(self) -> None:
        self._opens_at = -math.inf

    @property
    def is_open(self) -> bool:
        return time.perf_counter() >= self._opens_at


class Staging:
    """Decides when a connection may receive a large payload. Those that may not stop reading, and ask again.

    A slow connection occupies its memory for long. So its payloads take `spare` memory, and leave the `limit` to others.
    """

    def __init__(self) -> None:
        self.limit = math.inf
        """Bytes that are being received and sent at once. One payload always fits."""
        self.spare = 0.0
        """Further bytes for the payloads of slow connections."""
        self.entrance, self.exit = Gate(), Gate()  # before a payload is received, and before its owner gets it
        self.is_computing: Callable[[object], bool] = lambda link: False
        """Whether the complete payload of a connection must wait for a computation of its owner."""
        self.held: Callable[[], int] = lambda: 0
        """Bytes of a received payload that the owner still computes with. What it sends takes the same memory."""
        self.receiving: dict[object, int] = {}  # bytes, by connection
        self.sending: dict[object, int] = {}  # bytes that are not sent yet, by connection
        self.waiting: dict[object, None] = {}  # connections that were not admitted, the first one first
        self.local: set[object] = set()  # connections to this machine, whose other ends need its spare memory
        self._began: dict[object, float] = {}  # when the last payload of each connection did
        self._slow: set[object] = set()

    def admit(self, link: object, length: int) -> bool:
        """Whether ``link`` may begin to receive ``length`` bytes now. Connections are admitted in turn."""
        self.waiting[link] = None
        is_next = next(iter(self.waiting)) is link and self.entrance.is_open
        if not is_next or not self._fits(link, length):
            return False
        del self.waiting[link]
        self.receiving[link], self._began[link] = length, time.perf_counter()
        return True

    def _fits(self, link: object, length: int) -> bool:
        payloads, long_ago = [*self.receiving.items(), *self.sending.items()], time.perf_counter() - SLOW
        self._slow |= {other for other, _ in payloads if self._began.get(other, math.inf) <= long_ago} - self.local
        payloads.append((link, length))
        in_spare = min(self.spare, sum(size for other, size in payloads if other in self._slow))
        held = max(0, self.held() - sum(self.sending.values()))
        return sum(size for _, size in payloads) + held - in_spare <= max(self.limit, length)

    def send(self, link: object, length: int) -> None:
        """Count ``length`` bytes that ``link`` is to send."""
        if link not in self.sending:
            self._began[link] = time.perf_counter()
        self.sending[link] = self.sending.get(link, 0) + length

    def sent(self, link: object, length: int) -> None:
        """Release ``length`` bytes that ``link`` has sent."""
        if (rest := self.sending.pop(link, 0) - length) > 0:
            self.sending[link] = rest

    def hand_over(self, link: object) -> bool:
        """Whether ``link`` may hand a complete payload to its owner now."""
        if not self.exit.is_open or self.is_computing(link):
            return False
        self.receiving.pop(link, None)
        return True

    def forget(self, link: object) -> None:
        """Release all that a connection has taken."""
        for table in self.receiving, self.sending, self.waiting, self._began:
            table.pop(link, None)
        self.local.discard(link)
        self._slow.discard(link)

    @property
    def active(self) -> bool:
        """Whether a large payload is under way."""
        return bool(self.receiving or self.sending)
