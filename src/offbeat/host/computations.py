"""`Computations`: what other threads compute for a host, while its own one serves connections."""

import contextlib
from collections.abc import Callable
from typing import Any

from .._base.formats import Corrupt
from ..core.compression import Malformed
from ..core.method import Message
from ..kernels import background
from ..kernels.vector import vectors
from ..runtime.net.incoming import Incoming
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Link
from ..runtime.protocol.wire.form import Form
from ..tensors.parcel import Parcel, Payload


class Computations:
    """The work that other threads do for a host, so that its own thread stays free to serve connections.

    Messages are unpacked while they arrive, and new states are computed while the replies leave. The state changes in
    between, at once, and only for a message that is complete.

    All methods are called under the network's lock. ``wake`` is called from other threads as they get on.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._incoming: dict[Link, Incoming] = {}
        self._storing: list[background.BackgroundJob] = []
        self._is_prepared = False
        self.seconds = 0.0
        """The seconds that the computations which have ended have taken: see `collect`."""

    def unpack(self, link: Link, form: Form, unpack: Callable[[Message], Message]) -> None:
        """Begin with the message that is about to arrive at ``link``."""
        incoming = self._incoming[link] = Incoming(lambda: form, unpack, self._wake)
        link.sinks[f.Push] = incoming.receive

    def prepare(self, state: Any) -> None:
        """Get the memory for a server's ``state``, once. Its vectors of zeros would take theirs during the first
        rounds."""
        if not self._is_prepared and (floats := [v for v in vectors(state) if v.is_floating_point()]):
            background.warm(sum(map(len, floats)), floats[0].dtype)
        self._is_prepared = True

    def store(self, states: Any) -> None:
        """Carry out a `Store`."""
        self._storing.append(background.evaluate(states, self._wake))

    def delay(self, link: Link) -> bool:
        """Whether the complete payload of ``link`` must wait: for its unpacking, or for a `store` that still has the
        memory of an earlier one."""
        if (incoming := self._incoming.get(link)) is not None:
            incoming.expect_no_more()
        self.collect()
        return self.is_storing or (incoming is not None and incoming.is_busy)

    @property
    def is_storing(self) -> bool:
        """Whether a `store` has not ended."""
        return not all(job.is_done for job in self._storing)

    def finish(self, link: Link, payload: Payload | None = None) -> None:
        """End the unpacking at ``link``, and give its result to ``payload`` if that has arrived."""
        if (incoming := self._incoming.pop(link, None)) is not None:
            del link.sinks[f.Push]
            if isinstance(payload, Parcel):
                self.seconds += incoming.seconds
                with contextlib.suppress(
                    Corrupt, Malformed
                ):  # the run's mode finds that itself, and refuses the worker
                    if (message := incoming.result()) is not None:
                        payload.set_unpacked(message)
            incoming.close()

    def drop_closed(self) -> None:
        """`finish` for the connections that have ended."""
        for link in [link for link in self._incoming if not link.open]:
            self.finish(link)

    def collect(self) -> None:
        """Count and forget the jobs that have ended. Raises the error of one."""
        while self._storing and self._storing[0].is_done:
            job = self._storing.pop(0)
            self.seconds += job.seconds
            if job.error is not None:
                raise job.error
