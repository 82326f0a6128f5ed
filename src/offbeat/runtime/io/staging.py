"""`Staging`: a limit on the memory of the large payloads that a host has under way, whatever the number of workers."""

from __future__ import annotations

import math
import time


class Gate:
    """A place at which large payloads can be made to wait. It opens by itself, so that none waits for ever."""

    _opens_at = -math.inf

    def close(self, seconds: float) -> None:
        """Let no payload pass for at most so many ``seconds`` from now on."""
        self._opens_at = time.monotonic() + seconds

    def open(self) -> None:
        self._opens_at = -math.inf

    @property
    def is_open(self) -> bool:
        return time.monotonic() >= self._opens_at


class Staging:
    """Decides when a connection may receive a large payload. Those that may not stop reading, and ask again."""

    def __init__(self) -> None:
        self.limit = math.inf
        """Bytes that are being received and sent at once. One payload always fits."""
        self.entrance, self.exit = Gate(), Gate()  # before a payload is received, and before its owner gets it
        self.receiving: dict[object, int] = {}  # bytes, by connection
        self.sending: dict[object, int] = {}  # bytes that are not sent yet, by connection
        self.waiting: dict[object, None] = {}  # connections that were not admitted, the first one first

    def admit(self, link: object, length: int) -> bool:
        """Whether ``link`` may begin to receive ``length`` bytes now. Connections are admitted in turn."""
        self.waiting[link] = None
        used = sum(self.receiving.values()) + sum(self.sending.values())
        is_full = (used and used + length > self.limit) or not self.entrance.is_open
        if is_full or next(iter(self.waiting)) is not link:
            return False
        del self.waiting[link]
        self.receiving[link] = length
        return True

    def hand_over(self, link: object) -> bool:
        """Whether ``link`` may hand a complete payload to its owner now."""
        if not self.exit.is_open:
            return False
        self.receiving.pop(link, None)
        return True

    def forget(self, link: object) -> None:
        """Release all that a connection has taken."""
        for table in self.receiving, self.sending, self.waiting:
            table.pop(link, None)

    @property
    def active(self) -> bool:
        """Whether a large payload is under way."""
        return bool(self.receiving or self.sending)
