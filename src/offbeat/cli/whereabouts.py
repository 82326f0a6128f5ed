"""`Whereabouts`: lets the guests of a run find its host after the host's address has changed."""

import contextlib
import time
from typing import TYPE_CHECKING, Self

from .invitation import FILE, Invitation

if TYPE_CHECKING:
    from ..host.host import Host

INTERVAL = 5.0
"""Seconds between two looks at this machine's addresses."""


class Whereabouts:
    """A context manager that lets guests find the host after its address has changed.

    Inside ``with``, it answers guests that search the local network for the host. It does nothing unless the server
    listens on all interfaces.

    Args:
        server: The host of the run.
        invited: The run's invitation, or None if it has none.
        has_own_addresses: Whether the invitation has this machine's addresses, and not ones that the user has given.
            Only then does `check` renew it when they change.
    """

    def __init__(self, server: Host, invited: Invitation | None, has_own_addresses: bool) -> None:
        is_everywhere = server.listener.host in ("0.0.0.0", "::")
        self.server, self.invited = server, invited if is_everywhere else None
        self._has_own_addresses, self._due = has_own_addresses, time.perf_counter() + INTERVAL
        self._closing = contextlib.ExitStack()

    def __enter__(self) -> Self:
        from ..runtime.net.discovery import Beacon

        if self.invited is not None:
            try:
                self._closing.callback(Beacon("0.0.0.0", self.invited.port, self.invited.token).close)
            except OSError as error:
                self.server.log.warning(f"guests cannot find this host if its address changes: UDP says {error}")
        return self

    def __exit__(self, *error: object) -> None:
        self._closing.close()

    def check(self) -> None:
        """Say so if this machine has an address that the invitation lacks. Those of IPv6 change daily, and do not count."""
        if self.invited is None or not self._has_own_addresses or time.perf_counter() < self._due:
            return
        self._due, folder = time.perf_counter() + INTERVAL, self.server.folder
        with contextlib.suppress(OSError, ValueError):  # the disk is full
            present = Invitation.new(None, self.invited.port, folder)
            if new := [host for host in present.hosts if ":" not in host and host not in self.invited.hosts]:
                present.store(folder)
                self.invited = present
                self.server.board.log.warning(
                    f"the host has the new address {', '.join(new)}. Guests in its network find it by themselves; others "
                    f"need the new invitation in its {folder / FILE}"
                )
