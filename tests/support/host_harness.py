"""A `HostState` without process, socket or clock. Tests send it single frames and read its answers."""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.core.tree import leaves
from offbeat.host.modes import mode_for
from offbeat.names import read
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.host import HostState
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import (
    Close,
    Closed,
    DeadlinePassed,
    Effect,
    Event,
    Log,
    Opened,
    Received,
    Record,
    Splice,
    Transmit,
    Unsplice,
)
from offbeat.runtime.protocol.wire.form import Form
from offbeat.runtime.protocol.wire.framing import DTYPES, NOTHING, Arrived, Decoder, PayloadPlace, checksum, encode
from offbeat.tensors.tensor_bytes import parts


def frame_bytes(frame: f.Frame, payload: Tensor | None = None, text: bytes = b"", **fields: Any) -> bytes:
    """The bytes of a frame and its payload. ``text`` replaces its MessagePack part, ``fields`` parts of its header."""
    data = NOTHING if payload is None else payload
    length = data.numel()
    header = {
        "place": PayloadPlace.INLINE if length else PayloadPlace.NONE,
        "length": length,
        "checksum": checksum(data),
    } | fields
    return encode(frame, text=text, **header) + data.numpy().tobytes()


def decode_frames(decoder: Decoder, data: bytes, chunk: int = 1 << 30) -> Iterator[Arrived]:
    """The frames in ``data``, of which the decoder gets at most ``chunk`` bytes at once."""
    rest = memoryview(data)
    while len(rest):
        space = decoder.free_space()
        count = min(len(space), len(rest), chunk)
        space[:count], rest = rest[:count], rest[count:]
        yield from decoder.received(count)


def new_state(config: RunConfig, now: float = 0.0, incarnation_base: int = 0, resumed: bool = False) -> HostState:
    """The state of a host that no worker has joined."""
    return HostState(config, read, mode_for, now, incarnation_base, resumed)


class HostHarness:
    """A `HostState` with a virtual clock. It records what the state sends, logs and adds to the trace.

    A link is any value by which a test identifies a connection. ``config`` are fields of `RunConfig`.
    """

    def __init__(self, method: ob.Method | None, **config: Any) -> None:
        self.state: Any = new_state(RunConfig(method, **config))
        self.now = 0.0
        self.sent: dict[Any, deque[tuple[f.Frame, Tensor]]] = {}  # for each link, frames that no test has taken yet
        self.open_links: dict[Any, Decoder] = {}
        self.log: list[str] = []
        self.trace: list[Any] = []
        self.splices: list[Splice | Unsplice] = []

    def handle(self, event: Event) -> None:
        """Pass an event to the state, and record the effects."""
        self.record(self.state.handle(event, self.now))

    def record(self, effects: list[Effect]) -> None:
        """Record the effects of a call of the state."""
        for effect in effects:
            match effect:
                case Transmit(link, frame, payload):
                    data = NOTHING if payload is None else payload.clone()
                    self.sent[link].append((f.decode(f.encode(frame)), data))
                case Close(link):
                    self.open_links.pop(link, None)
                case Splice() | Unsplice():
                    self.splices.append(effect)
                case Log(text):
                    self.log.append(text)
                case Record(entry):
                    self.trace.append(entry)

    def connect(self, link: Any, is_local: bool = False) -> None:
        """Open a connection, as after a successful handshake."""
        self.open_links[link] = Decoder(lambda frame, length: self.state.admit(link, frame, length))
        self.sent[link] = deque()
        self.handle(Opened(link, is_local=is_local))

    def send(self, link: Any, frame: f.Frame, payload: Tensor | None = None) -> None:
        """Send a frame to the host."""
        self.send_bytes(link, frame_bytes(frame, payload))

    def send_bytes(self, link: Any, data: bytes) -> None:
        """Send bytes to the host. As in `Connection`, a frame that is invalid or not due ends the connection."""
        if link not in self.open_links:
            return
        try:
            for frame, payload in decode_frames(self.open_links[link], data):
                self.handle(Received(link, frame, payload))
                if link not in self.open_links:
                    return
        except Corrupt as error:
            self.sent[link].append((f.Refused(str(error), "lost"), NOTHING))
            self.disconnect(link, str(error), error)

    def disconnect(self, link: Any, reason: str = "it has hung up", error: Exception | None = None) -> None:
        """Close a connection from the worker's side, if it is still open."""
        if self.open_links.pop(link, None) is not None:
            self.handle(Closed(link, reason, error=error))

    def advance(self, seconds: float) -> None:
        """Move the clock forward, and report each deadline that passes to the state."""
        end = self.now + seconds
        while (deadline := self.state.deadline) <= end:
            self.now = max(self.now, deadline)
            self.handle(DeadlinePassed())
        self.now = end

    def expect[F: f.Frame](self, link: Any, kind: type[F]) -> tuple[F, Tensor]:
        """Take the next frame that was sent to ``link``, except heartbeats. It must be of this kind."""
        while isinstance(self.sent[link][0][0], f.Heartbeat):
            self.sent[link].popleft()
        frame, payload = self.sent[link].popleft()
        assert isinstance(frame, kind), frame
        return frame, payload

    def refusal(self, link: Any) -> f.Refused:
        """The last frame that was sent to ``link``, which must be a refusal. The connection must be closed."""
        assert link not in self.open_links
        frame = self.sent[link][-1][0]
        assert isinstance(frame, f.Refused), frame
        return frame

    def join(
        self, link: Any, x: Tensor, entries: Iterable[Tensor] = (), is_local: bool = False, **hello: Any
    ) -> f.Welcome:
        """Join as a worker with the model ``x`` [d], and send what `Welcome` requests.

        ``entries`` are the frozen parameters and buffers, ``uint8 Tensor[bytes]`` each.
        """
        self.connect(link, is_local)
        self.send(link, f.Hello(f"{link}", len(x), DTYPES.index(x.dtype), **hello))
        welcome, _ = self.expect(link, f.Welcome)
        data = list(entries)
        for k in welcome.requested:
            for offset, part in parts(data[k]):
                self.send(link, f.StateTensor(k, offset=offset), part)
        if welcome.first:
            self.send(link, f.Model(), Form.of(x).pack(x))
        return welcome

    @property
    def incidents(self) -> list[tuple[int, str]]:
        """The incidents in the trace, as worker and kind."""
        return [(entry.worker, entry.what) for entry in self.trace if isinstance(entry, ob.trace.Incident)]


def constant_payload(form: Form, value: float) -> Tensor:
    """A payload of this form, ``uint8 Tensor[bytes]``, in which each element of each tensor is ``value``."""
    data = torch.zeros(form.bytes, dtype=torch.uint8)
    for t in leaves(form.unpack(data)):
        t.fill_(value)
    return data
