"""The events that the protocol's state machines receive, and the effects that they return for a driver to carry out.

A *link* is the object that stands for one connection. A state machine only stores it, compares it and names it in
effects, so the same code runs on sockets and in a simulation.
"""

from collections.abc import Generator, Hashable
from typing import Any

from msgspec import Struct
from torch import Tensor

from ....tensors.parcel import Payload
from ....trace import Event as Gradient
from ....trace import Note
from .frames import Frame

INFO, WARNING = 20, 30
"""Levels of a `Log`, as in `logging`."""
Link = Any
"""A connection: any hashable object that equals only itself."""

type Steps[T] = Generator[None, None, T]
"""A procedure of a state machine that may have to wait: each ``yield`` waits for an event."""

# events


class Opened(Struct, frozen=True):
    """A connection is established, and both ends have proven that they know the token."""

    link: Link
    key: Hashable = None
    """The key of the `Connect` that requested it; None: the other end has dialled."""
    is_local: bool = False
    """Whether the other end is a process of this machine. The `Listener` decides that."""


class Received(Struct, frozen=True):
    """A frame has arrived."""

    link: Link
    frame: Frame
    payload: Payload
    wire: float = 0.0
    """Seconds for which the payload's bytes were crossing the link, without the pauses between its chunks."""


class PartReceived(Struct, frozen=True):
    """A part of a frame has arrived. The rest may take long, but the other end is alive."""

    link: Link
    is_transferring: bool = False
    """Whether a large payload is under way, in either direction."""


class Closed(Struct, frozen=True):
    """A connection has ended, or could not be established. In the second case ``link`` may be None."""

    link: Link
    reason: str
    key: Hashable = None
    """The key of the `Connect` that requested it; None: the other end has dialled."""
    error: Exception | None = None
    """What the other end did wrong, if that is the reason."""
    is_unanswered: bool = False
    """Whether the other machine was not reached, so that its process may be alive."""


class DeadlinePassed(Struct, frozen=True):
    """The deadline that the state machine has set has passed."""


class GroupSummed(Struct, frozen=True):
    """The `GroupSum` of this ``group`` has ended."""

    group: int
    error: str = ""
    """Why it has failed; empty: its data are the sum now."""


Event = Opened | Received | PartReceived | Closed | DeadlinePassed | GroupSummed

# effects


class Connect(Struct, frozen=True):
    """Connect to ``address``. An `Opened` or `Closed` with the same ``key`` follows."""

    key: Hashable
    address: str
    name: str
    """The name of the other end, for messages."""


class Transmit(Struct, frozen=True):
    """Send a frame. Its ``payload`` must not be modified afterwards."""

    link: Link
    frame: Frame
    payload: Payload | None = None


class Close(Struct, frozen=True):
    """Close a connection after all frames for it are sent. No `Closed` follows."""

    link: Link


class Splice(Struct, frozen=True):
    """Pass all further bytes of each of two connections to the other one. No event of theirs follows."""

    links: tuple[Link, Link]
    workers: tuple[int, int]
    """The caller and the callee. An earlier splice of the same two ends."""


class Unsplice(Struct, frozen=True):
    """End the spliced connections of a worker that has left."""

    worker: int


class Log(Struct, frozen=True):
    """Write ``text`` to the log."""

    text: str
    level: int = WARNING


class Record(Struct, frozen=True):
    """Write an entry to the run's trace."""

    entry: Gradient | Note


class Save(Struct, frozen=True):
    """Write a snapshot."""


class Store(Struct, frozen=True):
    """Compute the vectors of ``states``, block by block, in the memory of what they replace. This changes no value."""

    states: Any


class GroupSum(Struct, frozen=True):
    """Replace ``data`` [n] by its sum over a process group. A `GroupSummed` follows within ``timeout`` seconds."""

    group: int
    rank: int
    size: int
    store: tuple[str, int]
    """The address and port at which the members find each other."""
    data: Tensor
    timeout: float


class KeepGroups(Struct, frozen=True):
    """Close all process groups except these. No `GroupSummed` follows for a closed one."""

    groups: frozenset[int]


Effect = Connect | Transmit | Close | Splice | Unsplice | Log | Record | Save | Store | GroupSum | KeepGroups
