"""Reliable delivery between peers: a numbered frame is taken once by a living receiver, or returns to its sender.

One connection joins two peers, whichever has dialled. The sender keeps a numbered frame until the receiver answers it,
for example with `Accepted` or `Declined`. If the connection breaks before that, the next connection carries all kept
frames again, in order, and the receiver recognises numbers that it has handled. Once the coordinator no longer lists
the receiver, the content of the kept frames returns to the sender.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from ...core.method import Message
from ...runtime.protocol.wire import frames as f
from ...runtime.protocol.wire.events import Close, Connect, Effect, Link, Log, Transmit
from ...tensors.parcel import Payload

Identity = tuple[int, int]
"""A worker's number and its incarnation."""
NumberedFrame = f.PeerMessage | f.FirstState | f.Inherit | f.PeerVisit | f.AskMean
"""The frames that have a number, and are sent again until they are answered."""
RETRY_DELAY = 0.05
"""Seconds until a peer that could not be reached is dialled again."""


@dataclass(eq=False)
class PendingFrame:
    """A numbered frame that its receiver has not answered yet."""

    frame: NumberedFrame
    payload: Payload
    message: Message  # what returns to the sender's state if the frame is not taken; None: nothing
    was_sent: bool = False


@dataclass(eq=False)
class RemotePeer:
    """One incarnation of another peer: its connection, and the frames to and from it."""

    info: f.PeerInfo
    link: Link = None  # the connection over which frames are sent to it; None: not connected
    dialling: Link | bool = False  # True: being dialled; a connection: open, but without `PeerWelcome`; False: neither
    retry_at: float = -math.inf  # when it may be dialled again
    unreachable_since: float = math.inf
    pending: dict[int, PendingFrame] = field(default_factory=dict)  # by number, in order
    unnumbered: list[tuple[f.Frame, Payload | None]] = field(default_factory=list)  # wait for the next connection
    last_received: int = 0  # the highest number of its frames
    declined: deque[int] = field(default_factory=lambda: deque(maxlen=256))  # numbers of its frames, the latest 256
    answer: tuple[int, Payload] | None = None  # the number of its last visit, and the answer

    @property
    def identity(self) -> Identity:
        """The worker's number and its incarnation."""
        return self.info.worker, self.info.incarnation


class Delivery:
    """The connections of one incarnation of a peer to all other peers.

    It passes effects to ``emit``. `redial` must be called at `deadline`. ``timeout``: seconds after which the log
    reports an unreachable peer.
    """

    def __init__(self, worker: int, incarnation: int, emit: Callable[[Effect], None], timeout: float) -> None:
        self.worker, self.incarnation, self.emit = worker, incarnation, emit
        self.timeout = timeout
        self.now = 0.0
        self.alive: dict[int, RemotePeer] = {}  # the other peers that the coordinator lists, by worker
        self.identities: dict[Link, Identity | None] = {}  # the peer at the other end; None: not known yet
        self.number = 0  # of the last numbered frame that was sent
        self.sent = 0  # bytes of payload since the last gradient that was reported

    @property
    def deadline(self) -> float:
        """When the next peer is to be dialled again; infinity: none is."""
        return min(
            (r.retry_at for r in self.alive.values() if self._needs_connection(r) and r.retry_at > self.now),
            default=math.inf,
        )

    @property
    def pending_count(self) -> int:
        """The number of frames that are not answered yet."""
        return sum(len(r.pending) for r in self.alive.values())

    # the other peers

    def update(self, peers: Iterable[f.PeerInfo]) -> list[PendingFrame]:
        """Replace the list of peers. Returns the pending frames to incarnations that are no longer listed."""
        known, self.alive = self.alive, {}
        for info in peers:
            if info.worker == self.worker:
                continue
            before = known.get(info.worker)
            if before is not None and before.info.incarnation == info.incarnation:
                before.info = info
                self.alive[info.worker] = known.pop(info.worker)
            else:
                self.alive[info.worker] = RemotePeer(info)
        for left in known.values():
            for link in (left.link, left.dialling):
                if link not in (None, False, True):
                    self._close(link)
        self._attach_incoming()  # some peers have connected before the coordinator listed them
        return [pending for left in known.values() for pending in left.pending.values()]

    def find(self, identity: Identity | None) -> RemotePeer | None:
        """The peer with this worker number and incarnation; None if it is not listed."""
        remote = None if identity is None else self.alive.get(identity[0])
        return remote if remote is not None and remote.identity == identity else None

    @property
    def participants(self) -> set[int]:
        """The other workers that take part in the training."""
        return {worker for worker, r in self.alive.items() if r.info.status == "in"}

    def status(self, worker: int) -> str:
        """The `PeerInfo.status` of another worker; empty if it is not listed."""
        remote = self.alive.get(worker)
        return "" if remote is None else remote.info.status

    # sending

    def send(self, to: int, frame: NumberedFrame, payload: Payload, message: Message = None) -> None:
        """Send a frame with the number `number` to a listed peer. ``message``: see `PendingFrame`."""
        remote = self.alive[to]
        remote.pending[frame.number] = PendingFrame(frame, payload, message, remote.link is not None)
        self.sent += payload.numel()
        if remote.link is not None:
            self.emit(Transmit(remote.link, frame, payload))
        else:
            self._dial(remote)

    def send_unnumbered(self, to: int, frame: f.Frame, payload: Payload | None = None) -> None:
        """Send a frame without a number to a listed peer. It is lost if the connection breaks."""
        remote = self.alive[to]
        self.sent += 0 if payload is None else payload.numel()
        if remote.link is not None:
            self.emit(Transmit(remote.link, frame, payload))
        else:
            remote.unnumbered.append((frame, payload))
            self._dial(remote)

    def pop_pending(self, sender: Identity, number: int) -> PendingFrame | None:
        """Remove the frame ``number`` that ``sender`` has answered, and return it. None if it was answered before."""
        remote = self.find(sender)
        return None if remote is None else remote.pending.pop(number, None)

    # connections

    def on_opened(self, link: Link, key: Identity | None) -> None:
        """Handle a new connection. ``key``: the identity of the dialled peer; None: the other end has dialled."""
        self.identities[link] = None
        if key is None:
            return
        remote = self.find(key)
        if remote is None or remote.dialling is False:
            self._close(link)
        else:
            remote.dialling = link
            self.emit(Transmit(link, f.PeerHello(self.worker, self.incarnation)))

    def on_closed(self, link: Link, key: Identity | None) -> Identity | None:
        """Handle a connection that has ended or could not be made.

        Returns the identity of the peer at the other end if frames to that peer used this connection.
        """
        identity = self.identities.pop(link, None)
        remote = self.find(key or identity)
        in_use = remote is not None and link is not None and remote.link is link  # None: a dial has failed at once
        if remote is None or not (in_use or remote.dialling is link or (key is not None and remote.dialling is True)):
            return None
        remote.retry_at = self.now + RETRY_DELAY
        remote.unreachable_since = min(remote.unreachable_since, self.now)
        if in_use:
            remote.link = None
            return identity
        remote.dialling = False
        self._attach_incoming()
        return None

    def on_greeting(self, link: Link, frame: f.PeerHello | f.PeerWelcome) -> None:
        """Handle the frame that identifies the other end of a connection."""
        identity = self.identities[link] = frame.worker, frame.incarnation
        remote = self.find(identity)
        if isinstance(frame, f.PeerWelcome):
            if remote is None or remote.dialling is not link:
                self._close(link)
            else:
                remote.dialling = False
                self._attach(remote, link)
            return
        self.emit(Transmit(link, f.PeerWelcome(self.worker, self.incarnation)))
        if remote is None or remote.link is not None:
            return
        if remote.dialling is not False:  # both have dialled: the connection made by the lower worker number stays
            if self.worker < frame.worker:
                return
            if remote.dialling is not True:
                self._close(remote.dialling)
            remote.dialling = False
        self._attach(remote, link)

    def redial(self, now: float) -> None:
        """Dial the peers again that could not be reached, if their time has come."""
        self.now = now
        for remote in self.alive.values():
            if remote.retry_at <= now and self._needs_connection(remote):
                self._dial(remote)

    def close(self) -> None:
        """Close all connections."""
        for link in list(self.identities):
            self._close(link)

    def _needs_connection(self, remote: RemotePeer) -> bool:
        """Whether frames wait for a connection that nothing is making yet."""
        return remote.link is None and remote.dialling is False and bool(remote.pending or remote.unnumbered)

    def _attach_incoming(self) -> None:
        """Use the connections that other peers have made, where this peer has none and is making none."""
        for link, identity in self.identities.items():
            remote = self.find(identity)
            if remote is not None and remote.link is None and remote.dialling is False:
                self._attach(remote, link)

    def _attach(self, remote: RemotePeer, link: Link) -> None:
        """Use ``link`` for all frames to a peer from now on, beginning with those that are pending."""
        remote.link, remote.unreachable_since = link, math.inf
        unnumbered, remote.unnumbered = remote.unnumbered, []
        for pending in remote.pending.values():
            self.sent += pending.payload.numel() if pending.was_sent else 0
            pending.was_sent = True
            self.emit(Transmit(link, pending.frame, pending.payload))
        for frame, payload in unnumbered:
            self.emit(Transmit(link, frame, payload))

    def _dial(self, remote: RemotePeer) -> None:
        if remote.dialling is not False or remote.retry_at > self.now:
            return
        if self.now - remote.unreachable_since > self.timeout:
            remote.unreachable_since = math.inf
            self.emit(
                Log(
                    f"worker {remote.info.worker} at {remote.info.address} cannot be reached: "
                    "retrying as long as the coordinator lists it"
                )
            )
        remote.dialling = True
        self.emit(Connect(remote.identity, remote.info.address, f"worker {remote.info.worker}"))

    def _close(self, link: Link) -> None:
        self.identities.pop(link, None)
        self.emit(Close(link))
