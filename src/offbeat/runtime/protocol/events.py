"""Events that machines of the protocol receive, and effects that they return for a driver to carry out.

A *link* is the object that stands for one connection. A machine only stores it, compares it and names it in effects, so
the same machine runs on sockets and in a simulation.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ...trace import Event as Gradient
from ...trace import Note
from .frames import Frame

INFO, WARNING = 20, 30
"""Levels of a `Log`, as in `logging`."""
Link = Any
"""A connection: any hashable object that equals only itself."""

# events


@dataclass(frozen=True, slots=True)
class Opened:
    """A connection is established, and both ends have proven that they know the token."""

    link: Link
    key: Hashable = None
    """The key of the `Connect` that requested it; None: the other end has dialled."""
    is_local: bool = False
    """Whether both ends can share memory."""


@dataclass(frozen=True, slots=True)
class Received:
    """A frame has arrived."""

    link: Link
    frame: Frame
    payload: Tensor
    """``uint8 Tensor[n]``. A later payload on this connection may overwrite it: see `wire.Arrived`."""


@dataclass(frozen=True, slots=True)
class PartReceived:
    """A part of a frame has arrived. The rest may take long, but the other end is alive."""

    link: Link


@dataclass(frozen=True, slots=True)
class Closed:
    """A connection has ended, or could not be established. In the second case ``link`` may be None."""

    link: Link
    reason: str
    key: Hashable = None
    """The key of the `Connect` that requested it; None: the other end has dialled."""
    error: Exception | None = None
    """What the other end did wrong, if that is the reason."""


@dataclass(frozen=True, slots=True)
class DeadlinePassed:
    """The machine's deadline has passed."""


@dataclass(frozen=True, slots=True)
class GroupSummed:
    """The `GroupSum` of this ``group`` has ended."""

    group: int
    error: str = ""
    """Why it has failed; empty: its data are the sum now."""


Event = Opened | Received | PartReceived | Closed | DeadlinePassed | GroupSummed

# effects


@dataclass(frozen=True, slots=True)
class Connect:
    """Connect to ``address``. An `Opened` or `Closed` with the same ``key`` follows."""

    key: Hashable
    address: str
    name: str
    """The name of the other end, for messages."""


@dataclass(frozen=True, slots=True)
class ShareMemory:
    """Send payloads through shared memory if possible. The fields are those of `frames.SharedMemory`."""

    link: Link
    sizes: tuple[int, int]
    places: int


@dataclass(frozen=True, slots=True)
class Transmit:
    """Send a frame. Its ``payload``, ``uint8 Tensor[n]``, must not be modified afterwards."""

    link: Link
    frame: Frame
    payload: Tensor | None = None


@dataclass(frozen=True, slots=True)
class Close:
    """Close a connection after all frames for it are sent. No `Closed` follows."""

    link: Link


@dataclass(frozen=True, slots=True)
class Log:
    """Write ``text`` to the log."""

    text: str
    level: int = WARNING


@dataclass(frozen=True, slots=True)
class Record:
    """Write an entry to the run's trace."""

    entry: Gradient | Note


@dataclass(frozen=True, slots=True)
class Save:
    """Write a snapshot."""


@dataclass(frozen=True, slots=True)
class GroupSum:
    """Replace ``data`` [n] by its sum over a process group. A `GroupSummed` follows within ``timeout`` seconds."""

    group: int
    rank: int
    size: int
    store: tuple[str, int]
    """The address and port at which the members find each other."""
    data: Tensor
    timeout: float


@dataclass(frozen=True, slots=True)
class KeepGroups:
    """Close all process groups except these. No `GroupSummed` follows for a closed one."""

    groups: frozenset[int]


Effect = Connect | ShareMemory | Transmit | Close | Log | Record | Save | GroupSum | KeepGroups
