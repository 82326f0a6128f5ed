"""Limits the connections that a listener has accepted, and that have not proven yet that they know the token.

Anybody can open one, and a public port is probed all day. So their number is limited, and so are their lines in the log.
"""

from collections import Counter
from collections.abc import Callable

from .connection import Connection
from .reactor import Reactor

MAX_STRANGERS = 128
"""The most strangers of a listener. A further one replaces the oldest from the address that has the most."""
MAX_LINES = 5
"""Complaints about strangers that are logged one by one. Later ones are counted."""
FIRST_COUNT = 60.0
"""Seconds over which complaints are counted for one line. They double with each such line."""


class Strangers:
    """The unauthenticated connections of one listener, and the complaints about them, which ``warn`` logs."""

    def __init__(self, reactor: Reactor, warn: Callable[[str], None]) -> None:
        self.reactor, self.warn = reactor, warn
        self.links: dict[Connection, str] = {}  # with the address that each comes from, the oldest first
        self._logged = self._counted = 0  # complaints
        self._last_complaint = ""
        self._interval = FIRST_COUNT

    def add(self, link: Connection, address: str) -> None:
        """Add a connection from ``address``. A machine that opens many displaces its own, and not those of a worker."""
        self.links[link] = address
        if len(self.links) > MAX_STRANGERS:
            counts = Counter(self.links.values())
            max(self.links, key=lambda link: counts[self.links[link]]).release()

    def remove(self, link: Connection, mistake: Exception | None) -> None:
        """Forget a connection whose handshake is over. It may have failed by a ``mistake`` of the other end."""
        self.links.pop(link, None)
        if mistake is not None:
            self.complain(f"refused: {mistake}: the connection is closed")

    def complain(self, text: str) -> None:
        """Log something that strangers can cause any number of times, or count it for a later line."""
        if self._logged < MAX_LINES:
            self._logged += 1
            self.warn(text)
            return
        if not self._counted:
            self.reactor.call_later(self._interval, self._log_count)
        self._counted, self._last_complaint = self._counted + 1, text

    def _log_count(self) -> None:
        self.warn(
            f"{self._counted:,} more connections have failed before proving the token in {self._interval:,.0f} s;"
            f" the last one: {self._last_complaint}"
        )
        self._counted, self._interval = 0, 2 * self._interval

    def close(self) -> None:
        """Close all these connections."""
        for link in list(self.links):
            link.release()
