"""How a worker sends frozen parameters and buffers to its host, and receives the run's, a part at a time."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from torch import Tensor

from ..._base.log import WORKER
from ...errors import LinkLost
from ..protocol import frames as f
from ..protocol.digests import offsets
from ..protocol.progress import INTERVAL, Transfer
from .frozen import SharedState

if TYPE_CHECKING:
    from .joining import HostLink

THREAD = "offbeat's frozen parameters"
"""The name of a thread that sends entries while the worker trains."""


def send_entries(host: HostLink, shared: SharedState, entries: Sequence[int]) -> None:
    """Send these entries. It ends early if the connection is lost, which the next `HostLink.receive` reports."""
    total, done = sum(shared.entries[k].bytes for k in entries), 0
    transfer = Transfer(f"sending frozen parameters and buffers to {host.name}", total, host.network.now())
    for k in entries:
        for offset, part in shared.parts(k):
            host.send(f.StateTensor(k, offset=offset), part)
            host.flush()
            if host.lost is not None:
                return
            done += len(part)
            if line := transfer.line(done, host.network.now()):
                WORKER.info(line)


def receive_entries(host: HostLink, shared: SharedState, entries: Sequence[int], confirm: bool) -> None:
    """Overwrite these entries with those that the host sends, in this order. ``confirm``: answer each part with
    `StateTaken`. Raises `Corrupt` for a part that is not due, and the exceptions of `HostLink.receive`."""
    if not set(entries) <= set(range(len(shared.entries))):
        raise f.Corrupt(f"{host.name} offers entries that the model does not have")
    network, total, done = host.network, sum(shared.entries[k].bytes for k in entries), 0
    transfer = Transfer(f"receiving the run's frozen parameters and buffers from {host.name}", total, network.now())

    def arriving(k: int) -> Iterator[Tensor]:
        nonlocal done
        for offset in offsets(shared.entries[k].bytes):
            arrived = False
            while not arrived:  # the host may have to fetch the entry first; it refuses the worker if it cannot
                arrived = network.wait(host.readable, network.now() + INTERVAL)
                if line := transfer.line(done, network.now()):
                    WORKER.info(line)
            frame, part = host.receive(f.StateTensor, "frozen parameters and buffers")
            if (frame.number, frame.offset) != (k, offset):
                raise f.Corrupt(
                    f"{host.name} sends StateTensor {frame.number} from byte {frame.offset:,} on instead of {k} from "
                    f"byte {offset:,} on"
                )
            if confirm:
                host.send(f.StateTaken())
            done += len(part)
            yield part

    for k in entries:
        shared.put_parts(k, arriving(k))


def lend(
    connect: Callable[[], AbstractContextManager[HostLink]],
    incarnation: int,
    shared: SharedState,
    entries: Sequence[int],
) -> threading.Thread:
    """Answer an `AskState` in a thread, which is returned. It has a connection of its own: the memory of the worker's
    connection may hold a gradient, and its messages must not wait behind these parts."""

    def run() -> None:
        try:
            with connect() as host:
                host.send(f.OfferState(incarnation))
                send_entries(host, shared, entries)
                host.wait_for_close()
        except (LinkLost, OSError, RuntimeError, ValueError) as error:
            WORKER.warning(f"the frozen parameters that another worker needs were not sent: {error}")

    thread = threading.Thread(target=run, name=THREAD, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:  # Python may start no thread while it exits; the host then asks another worker
        WORKER.warning(f"the frozen parameters that another worker needs are not sent: {error}")
    return thread


@atexit.register
def _complete_loans() -> None:
    """Wait for the threads of `lend`: this process may be the last one that has the entries. It is registered at
    import, so it runs after the worker has left."""
    for thread in threading.enumerate():
        if thread.name == THREAD:
            thread.join()
