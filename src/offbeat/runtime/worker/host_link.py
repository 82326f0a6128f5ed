"""A worker's connection to a host, and the frozen parameters and buffers that travel over it, a part at a time."""

import atexit
import contextlib
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from ..._base.formats import Corrupt, OtherVersion
from ..._base.log import WORKER
from ...errors import LinkLost, MessageRejected, MustRestart, NumberTaken, RunRefused, UpdateRefused
from ...kernels import background
from ...tensors.description import StateAccount
from ...tensors.parcel import Payload
from ...tensors.tensor_bytes import PART, offsets, part_size
from ..net.network import ProcessNetwork
from ..net.reactor import Owner
from ..net.system import SYSTEM, System
from ..protocol.accounts.jobs import HelperJob
from ..protocol.accounts.requests import HostRequest, Response
from ..protocol.wire import frames as f
from ..protocol.wire.events import Closed, DeadlinePassed, Event, Link, Opened, PartReceived, Received
from ..protocol.wire.progress import INTERVAL, TransferProgress
from ..rendezvous import Address, Rendezvous, resolve
from .frozen import FrozenState

MAX_QUEUED = 8
"""The most frames, beside frozen parameters and buffers, that may wait for `HostLink.receive`."""
MAX_NEWS = 10_000
"""The most frames about helpers that may wait for the main worker."""
MAX_SUPPLIES = 4
"""The most `AskState` frames that a worker answers at once. A host asks again only if it has given up an answer."""
ADDRESS_INTERVAL = 0.5
"""Seconds between two looks at an address that may change, while it is dialled."""
ASIDE = f.AskState, f.Outline
"""The frames that a `HostLink` handles by itself, whatever its worker is waiting for."""
THREAD = "offbeat's frozen parameters"
"""The name of a thread that sends entries while the worker trains."""


AboutHelper = f.HelperJoined | f.HelperLeft | f.JobDone | f.JobDropped


class HelperNews(NamedTuple):
    """A frame about a helper of shared steps, with the time at which it has reached the main worker."""

    frame: AboutHelper
    arrival: float


class PieceTaker(Protocol):
    """Takes the frames of shared steps as soon as they arrive, in the connection's thread.

    The worker's engine is one.
    """

    def piece_size(self, frame: f.WeightDeltaPiece | f.GradientPiece) -> int:
        """The bytes that must follow a frame; -1 if it is not due."""

    def take_piece(self, frame: f.WeightDeltaPiece | f.GradientPiece, data: Tensor, wire: float) -> None:
        """Take a piece of a weight delta or of a gradient. ``wire`` is `Received.wire`."""

    def take_dealing(self, frame: f.JobClaim | f.ExtendJob) -> None:
        """Take a helper's claim for more micro-batches, or the answer to one. A frame for the other role is ignored."""


class HostLink:
    """A worker's connection to a host. It queues the host's frames until `receive` takes them.

    The connection is lost if nothing arrives for ``timeout`` seconds. After the host's `Welcome`, it sends a heartbeat
    every ``beat`` seconds.
    """

    def __init__(self, network: ProcessNetwork, server: Address, name: str) -> None:
        """Connect to ``server``, which messages call ``name``.

        Raises `LinkLost` if that fails, ``PermissionError`` for a wrong token, and `OtherVersion` for another protocol.
        """
        address = resolve(server)
        self.network, self.name = network, f"{name} at {address}"
        self.address, self.title = address, name
        self.link: Link = None
        self.frames: deque[tuple[f.Frame, Payload]] = deque()
        self.lost: Closed | None = None
        self.beat, self.timeout = math.inf, network.timeout
        self.deadline, self.last_received = math.inf, network.now()
        self.has_stepped = False  # since the last heartbeat
        self.ends_round = False  # `Heartbeat.ends_round`, since the last reply
        self.outlines: deque[f.Outline] = deque(maxlen=0)  # a `RunCopy` puts its own here
        self.take_part: Callable[[f.CheckpointPart, Tensor], None] | None = None  # a `RunCopy` sets it
        self.news: deque[HelperNews] = deque()
        self.pieces: PieceTaker | None = None  # without one, pieces are dropped
        self.early_jobs: deque[HelperJob] = deque(maxlen=2)  # one may come before the script has taken the last
        self.last_job = 0  # see `AskJob.last_job`
        self.jobs_given = self.jobs_done = 0
        self.lengths: list[int] = []  # `Reply.lengths` of the last reply that has begun to arrive
        self.wire = 0.0  # `Received.wire` of the last reply
        self.replied_at = 0.0  # when that has arrived
        self.max_payload = 0  # bytes of the largest payload that is accepted in a `Reply` or `Model`
        self.entry_sizes: list[int] = []  # bytes of each frozen parameter and buffer of the model
        self.frozen: FrozenState | None = None  # the entries that the host may ask for
        self.incarnation = 0  # from the host's `Welcome`; 0 before it
        self.supplies: list[threading.Thread] = []  # each answers an `AskState`
        network.dial(address, name, self)
        interval = math.inf if isinstance(server, str) else ADDRESS_INTERVAL
        while not network.wait(lambda: self.link is not None or self.lost is not None, network.now() + interval):
            if _has_moved(server, address):  # nothing may ever answer at the old address
                self.close()
                raise LinkLost(f"{self.name} has moved")
        if self.link is None:
            self._raise_lost()

    def handle(self, event: Event) -> None:
        now = self.network.now()
        match event:
            case Opened(link) if self.lost is not None:
                link.close()
            case Opened(link):
                self.link = link
                self.last_received, self.deadline = now, now + self.timeout / 4
                self.network.owners.append(self)
            case Received(_, frame, payload, wire):
                self.last_received = now
                if isinstance(frame, f.Reply):
                    self.wire, self.replied_at, self.ends_round = wire, now, False
                if isinstance(frame, f.Heartbeat):
                    self.ends_round |= frame.ends_round
                if isinstance(frame, f.Welcome):  # an `AskState` may follow before `receive` takes this frame
                    self.incarnation = frame.incarnation
                if isinstance(frame, f.AskState):
                    self.supply(frame)
                elif isinstance(frame, f.Outline):
                    self.outlines.append(frame)
                elif isinstance(frame, f.CheckpointPart):
                    if self.take_part is not None and isinstance(payload, Tensor):
                        self.take_part(frame, payload)
                elif isinstance(frame, AboutHelper):
                    self.news.append(HelperNews(frame, now))
                elif isinstance(frame, f.EarlyJob):
                    self.early_jobs.append(frame.job)
                elif isinstance(frame, f.JobClaim | f.ExtendJob):
                    if self.pieces is not None:
                        self.pieces.take_dealing(frame)
                elif isinstance(frame, f.WeightDeltaPiece | f.GradientPiece):
                    if self.pieces is not None and isinstance(payload, Tensor):
                        self._take_piece(self.pieces, frame, payload, wire)
                elif not isinstance(frame, f.Heartbeat):
                    self.frames.append((frame, payload))
            case PartReceived():
                self.last_received = now
            case Closed():
                self.lost = event
            case DeadlinePassed():
                self.deadline = now + min(self.beat, self.timeout / 4)
                if now - self.last_received > self.timeout:
                    self.link.close()
                    self.lost = Closed(self.link, f"{self.name} was silent for {now - self.last_received:.0f} s")
                elif self.beat < math.inf and not self.link.pending:
                    self.link.send(f.Heartbeat(has_stepped=self.has_stepped))
                    self.has_stepped = False

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        allowed = self.max_payload if isinstance(frame, f.Reply | f.Model | f.WeightDeltaPiece | f.GradientPiece) else 0
        if isinstance(frame, f.StateTensor):
            size = self.entry_sizes[frame.number] if frame.number < len(self.entry_sizes) else -1
            allowed = part_size(size, frame.offset) if frame.offset in offsets(size) else -1
        elif isinstance(frame, f.CheckpointPart):
            allowed = min(PART, frame.size - frame.offset) if frame.name and self.take_part is not None else -1
        elif isinstance(frame, f.AskState):
            self._admit_request(frame)
        elif isinstance(frame, f.Reply):
            self.lengths = frame.lengths
        elif isinstance(frame, AboutHelper):
            self._admit_news(frame)
        beyond = len(self.frames) - MAX_QUEUED
        if beyond > len(self.entry_sizes) and beyond > sum(len(offsets(size)) for size in self.entry_sizes):
            raise Corrupt(f"{self.name} sends more frames than are due")
        if length > allowed or (isinstance(frame, f.StateTensor) and length < allowed):
            raise Corrupt(f"{self.name} sends {type(frame).__name__} with {length:,} bytes, where {allowed:,} are due")

    def _take_piece(
        self, taker: PieceTaker, frame: f.WeightDeltaPiece | f.GradientPiece, data: Tensor, wire: float
    ) -> None:
        if len(data) == taker.piece_size(frame):
            taker.take_piece(frame, data, wire)
        else:
            self.link.close()
            self.lost = Closed(self.link, f"{self.name} sends a {type(frame).__name__} that is not due")

    def _admit_news(self, frame: AboutHelper) -> None:
        if isinstance(frame, f.JobDone | f.JobDropped):
            self.jobs_done += 1
        if self.jobs_done > self.jobs_given or len(self.news) >= MAX_NEWS:
            raise Corrupt(f"{self.name} sends a {type(frame).__name__} that is not due")

    def _admit_request(self, ask: f.AskState) -> None:
        """Raise `Corrupt` unless the host may ask for these entries now."""
        self.supplies = [thread for thread in self.supplies if thread.is_alive()]
        account = StateAccount() if self.frozen is None else self.frozen.account()
        large = set(range(len(account.entries))) - account.small
        if not (self.incarnation and ask.entries and set(ask.entries) <= large and len(self.supplies) < MAX_SUPPLIES):
            raise Corrupt(f"{self.name} sends an AskState that is not due")

    def supply(self, ask: f.AskState) -> None:
        """Begin to send the entries that the host asks for, while the worker continues."""
        assert self.frozen is not None
        connect = partial(_connected, SYSTEM, self.address, self.network.token, self.title, self.timeout)
        self.supplies.append(supply(connect, self.incarnation, self.frozen, ask.entries))

    def start_heartbeats(self, welcome: f.Welcome | f.EndReached) -> None:
        """Send heartbeats from now on. ``welcome`` says how often, and for how long the host may be silent."""
        self.beat, self.timeout = welcome.beat, welcome.timeout
        self.deadline = self.network.now() + self.beat

    def wait_for_end(self, timeout: float) -> None:
        """Wait until the host has written the results of the run and disconnects, or is silent for ``timeout``
        seconds."""
        self.beat, self.timeout = 1.0, timeout
        self.deadline = self.last_received = self.network.now()
        self.network.wait(lambda: self.lost is not None)

    def wait_for_close(self) -> None:
        """Wait until the host disconnects, or is silent for too long. Raises its refusal, if it sends one."""
        self.network.wait(self.readable)
        if self.frames:
            self._next("")

    def send(self, frame: f.Frame, payload: Payload | None = None) -> None:
        """Send a frame."""
        with self.network.locked():
            self.link.send(frame, payload)

    def flush(self) -> None:
        """Wait until all queued frames are sent."""
        if self.link.pending:
            self.network.wait(lambda: not self.link.pending or self.lost is not None)

    def readable(self) -> bool:
        """Whether `receive` would return or raise at once."""
        return bool(self.frames) or self.lost is not None

    def receive[F: f.Frame](self, kind: type[F], what: str, length: int = 0) -> tuple[F, Payload]:
        """Wait for the next frame, which must be a ``kind`` with ``length`` bytes of payload. Returns the frame and the
        payload.

        ``what`` names the frame in messages. Raises `LinkLost` if the connection is lost or another frame arrives, and
        the exception that `refusal` returns if the host refuses.
        """
        frame, payload = self._next(f"; {what} had not arrived")
        if not isinstance(frame, kind) or (payload.numel() != length and not isinstance(frame, f.StateTensor)):
            raise LinkLost(f"{self.name} sent {type(frame).__name__} with {payload.numel():,} bytes (expected: {what})")
        return frame, payload

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        """Send a request, and return its answer. Raises as `receive`."""
        self.send(f.AskHost.of(request))
        return checked_answer(request, self.receive(f.HostAnswer, "its answer")[0].answer, self.name)

    def wait_for_permission(self) -> None:
        """Wait for the `MayLeave` that answers a `Leaving`, and drop the frames before it. Raises `LinkLost` if the
        connection is lost."""
        while not isinstance(self._next("; it may not know that this worker is done")[0], f.MayLeave):
            pass

    def _next(self, detail: str) -> tuple[f.Frame, Payload]:
        """Wait for the next frame, and return it with its payload. Raises `LinkLost` if the connection is lost, with a
        message that ends with ``detail``, and the exception that `refusal` returns if the host refuses."""
        self.network.wait(self.readable)
        if not self.frames:
            self._raise_lost(detail)
        frame, payload = self.frames.popleft()
        if isinstance(frame, f.Refused):
            raise refusal(frame, self.name)
        return frame, payload

    def _raise_lost(self, detail: str = "") -> None:
        """Close the connection, and raise the reason for its loss. ``detail`` ends the message."""
        lost = self.lost
        assert lost is not None
        self.close()
        if isinstance(lost.error, PermissionError | OtherVersion):
            raise lost.error
        raise LinkLost(lost.reason + detail) from None

    def close(self) -> None:
        """Send the queued frames, then close the connection."""
        with self.network.locked():
            if self in self.network.owners:
                self.network.owners.remove(self)
            if self.link is not None:
                self.link.close()
            self.lost = self.lost or Closed(self.link, f"the connection to {self.name} is closed")

    def hand_over(self, owner: Owner) -> None:
        """Make ``owner`` the owner of the connection.

        It also gets the frames that are queued here, but none of `ASIDE`.
        """
        with self.network.locked():
            self.network.owners.remove(self)
            self.link.owner = _HandedOver(self, owner)
            for frame, payload in self.frames:
                owner.handle(Received(self.link, frame, payload))
            if self.lost is not None:
                owner.handle(self.lost)


def _has_moved(server: Address, address: str) -> bool:
    with contextlib.suppress(LinkLost):
        return resolve(server) != address
    return False


class _HandedOver:
    """Passes a connection's events to its new ``owner``, except the frames in `ASIDE`, which stay with ``host``."""

    def __init__(self, host: HostLink, owner: Owner) -> None:
        self._host, self._owner = host, owner

    def handle(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.frame, ASIDE):
            self._host.handle(event)
        else:
            self._owner.handle(event)

    def admit(self, link: Link, frame: f.Frame, length: int) -> Any:
        return (self._host if isinstance(frame, ASIDE) else self._owner).admit(link, frame, length)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._owner, name)


@contextlib.contextmanager
def exclusive(network: ProcessNetwork) -> Iterator[None]:
    """Inside of ``with``, this thread alone computes and handles no event, while the connections go on sending."""
    with network.locked(), network.computing, background.paused():
        yield


def connected(run: Rendezvous, name: str, timeout: float) -> contextlib.AbstractContextManager[HostLink]:
    """A further connection to the first host of ``run``, for the time of a ``with`` block. See `HostLink` for ``name``
    and exceptions."""
    return _connected(run.system, run.servers[0], run.token, name, timeout)


@contextlib.contextmanager
def _connected(system: System, server: Address, token: str, name: str, timeout: float) -> Iterator[HostLink]:
    network = system.network(token, timeout)
    try:
        host = HostLink(network, server, name)
        yield host
        host.close()
    finally:
        network.close()


def checked_answer[A: Response](request: HostRequest[A], answer: Response, name: str) -> A:
    """The ``answer`` of the host ``name``. Raises `LinkLost` unless it is of the kind that ``request`` needs."""
    if not isinstance(answer, request.answer_kind):
        raise LinkLost(f"{name} has answered {type(request).__name__} with {type(answer).__name__}")
    return answer


def refusal(frame: f.Refused, name: str) -> BaseException:
    """The exception for a host's refusal: a `LinkLost` if the worker may join again, `MustRestart` if another process
    of it may, else a ``ValueError``."""
    if frame.reason.startswith(RunRefused.PREFIX):
        return RunRefused(frame.reason.removeprefix(RunRefused.PREFIX))
    if frame.code == "restart":
        return MustRestart(frame.reason)
    if frame.code == "taken":
        return NumberTaken(f"{name} refuses this worker: {frame.reason}", frame.timeout)
    if frame.code == "diverged":
        return MessageRejected(frame.reason, -1)
    if frame.code == "spoilt":
        return UpdateRefused(frame.reason)
    if frame.code == "lost":
        return LinkLost(f"{name} has closed the connection: {frame.reason}")
    return ValueError(f"{name} refuses this worker: {frame.reason}")


def send_entries(host: HostLink, frozen: FrozenState, entries: Sequence[int]) -> None:
    """Send these entries. It ends early if the connection is lost, which the next `HostLink.receive` reports."""
    total, done = sum(frozen.entries[k].bytes for k in entries), 0
    transfer = TransferProgress(f"sending frozen parameters and buffers to {host.name}", total, host.network.now())
    for k in entries:
        for offset, part in frozen.parts(k):
            host.send(f.StateTensor(k, offset=offset), part)
            host.flush()
            if host.lost is not None:
                return
            done += len(part)
            if line := transfer.line(done, host.network.now()):
                WORKER.info(line)


def receive_entries(host: HostLink, frozen: FrozenState, entries: Sequence[int], confirm: bool) -> None:
    """Overwrite these entries with those that the host sends, in this order. ``confirm``: answer each part with
    `StateTaken`. Raises `Corrupt` for a part that is not due, and the exceptions of `HostLink.receive`."""
    if not set(entries) <= set(range(len(frozen.entries))):
        raise Corrupt(f"{host.name} offers entries that the model does not have")
    network, total, done = host.network, sum(frozen.entries[k].bytes for k in entries), 0
    transfer = TransferProgress(
        f"receiving the run's frozen parameters and buffers from {host.name}", total, network.now()
    )

    def arriving(k: int) -> Iterator[Tensor]:
        nonlocal done
        for offset in offsets(frozen.entries[k].bytes):
            arrived = False
            while not arrived:  # the host may have to fetch the entry first; it refuses the worker if it cannot
                arrived = network.wait(host.readable, network.now() + INTERVAL)
                if line := transfer.line(done, network.now()):
                    WORKER.info(line)
            frame, part = host.receive(f.StateTensor, "frozen parameters and buffers")
            if (frame.number, frame.offset) != (k, offset):
                raise Corrupt(
                    f"{host.name} sends StateTensor {frame.number} from byte {frame.offset:,} on instead of {k} from "
                    f"byte {offset:,} on"
                )
            assert isinstance(part, Tensor)
            if confirm:
                host.send(f.StateTaken())
            done += len(part)
            yield part

    for k in entries:
        frozen.put_parts(k, arriving(k))


def supply(
    connect: Callable[[], AbstractContextManager[HostLink]],
    incarnation: int,
    frozen: FrozenState,
    entries: Sequence[int],
) -> threading.Thread:
    """Answer an `AskState` in a thread, which is returned. It has a connection of its own: the memory of the worker's
    connection may hold a gradient, and its messages must not wait behind these parts."""

    def run() -> None:
        try:
            with connect() as host:
                host.send(f.OfferState(incarnation))
                send_entries(host, frozen, entries)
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
def _complete_supplies() -> None:
    """Wait for the threads of `supply`: this process may be the last one that has the entries. It is registered at
    import, so it runs after the worker has left."""
    for thread in threading.enumerate():
        if thread.name == THREAD:
            thread.join()
