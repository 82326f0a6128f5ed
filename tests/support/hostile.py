"""Damaged frames, and a fake network in one thread over which the driver of a worker gets them from its host."""

import contextlib
import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
from torch import Tensor

from offbeat._base.formats import Corrupt
from offbeat.core.tiles import Bits
from offbeat.runtime.protocol.accounts.jobs import HelperJob, JobExtent, Timing
from offbeat.runtime.protocol.accounts.minibatches import Lease
from offbeat.runtime.protocol.accounts.requests import Grant, LeaseRequest
from offbeat.runtime.protocol.accounts.seats import Program, options_of
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Closed, DeadlinePassed, Opened, Received
from offbeat.runtime.protocol.wire.framing import NOTHING, Decoder, PayloadPlace
from tests.support.host_harness import HostHarness, decode_frames, frame_bytes

TEXTS = ["", "7", "DanaZero()", "__import__('os').mkdir('mine')", "(" * 50, "\0", "ü" * 9, "x" * 3000, "127.0.0.1:1"]

PEER = f.PeerInfo(1, 1, "10.0.0.1:1", 0, "in")
EXAMPLES = (
    f.Heartbeat(), f.Hello("it", 5, 1), f.Refused("ASGD()", "kind"), f.Welcome(0, 1, "ASGD()", 0, 1, 1.0, 9.0, True), f.StateTensor(0), f.StateTaken(), f.AskState([0]), f.OfferState(1),
    f.Model(1), f.AskModel(),
    f.Progress([1.0]), f.Push(0, 1), f.Reply(1, 1), f.AskHost(LeaseRequest(minibatches=1)), f.HostAnswer(Grant()), f.AskBuffers(0, "average", [0]),
    f.BufferAnswer([0]), f.Leaving(True), PEER, f.Enter(1), f.Entered(1), f.PeerList([PEER]), f.Donor(1, 1), f.DonorLost(1, 1),
    f.Newcomers([(1, 1)]), f.BeginRound(1), f.Proceed(2, [0, 1]), f.AskAverage(1, 0, [0, 1]), f.Group(1, [0, 1]), f.GroupLeft(1, 1, 0, [0, 1]), f.Averaged(1, 0), f.MayLeave(),
    f.PeerHello(1, 1), f.PeerWelcome(1, 1), f.PeerMessage(1, 0), f.FirstState(1, 0), f.Inherit(1), f.PeerVisit(1), f.Accepted(1), f.Declined(1), f.Answer(1), f.AnswerTaken(1),
    f.AveragePart(1, 0), f.PartsLost(), f.AskMean(1, 0, 0), f.Mean(1, "a", [0, 1]),
    f.AskSums(), f.Sums([1.0]), f.AwaitEnd(1, "now"), f.EndReached(1.0, 30.0), f.StepsEnded(3, 0.5), f.RoundOver([0, 1]),
    f.AskRelay(0, "it", 1, 1), f.Call(1, 1), f.TakeCall(0, "it", 1, 1), f.Relayed(),
    f.Guest("pc", 1, Program("1.0", "train.py", "digest", options_of(["--lr", "1"]))), f.News("pc", 1, 30.0, "{}"), f.AskResult(0),
    f.ResultPart(b"part"), f.SetValues(True), f.Outline(b"entries", 1),
    f.HelperJoined(1, False), f.HelperLeft(1), f.Jobs({}), f.JobDone(1, Timing({0: 0.1})), f.JobDropped(1, 1),
    f.Publish(0, 1, Bits.FOUR, [1]), f.WeightDeltaPiece(1, 0, Bits.FOUR, 1.0), f.PieceTaken(), f.GradientPiece(1, 0, Bits.FOUR, 1.0),
    f.CheckpointPart("1-000000000001", 0, 9), f.PartTaken(),
    f.EarlyJob(HelperJob(1, Lease(0, 0, 0), 1, [0], is_early=True)),
    f.JobClaim(1, 1, {0: 0.1}, 1.0), f.ExtendJob(1, 1, JobExtent([0, 1], True), 1.0),
    f.CommonState(1, [("slow.u", "torch.float32", [2])]),
)  # fmt: skip
"""One valid frame of each kind."""
assert [type(frame) for frame in EXAMPLES] == list(f.KINDS)


def random_value(rng: Random, depth: int = 0) -> Any:
    """A random value that MessagePack can encode; most are invalid in any field."""
    simple: list[Callable[[], Any]] = [
        lambda: None,
        lambda: rng.random() < 0.5,
        lambda: rng.choice([-1, 0, 1, 2, 7, 2**31, 2**47, 2**48, 2**64 - 1, -(2**63), rng.randrange(10**6)]),
        lambda: rng.choice([0.5, -0.0, math.inf, -math.inf, math.nan, 1e308, 1e-308]),
        lambda: rng.choice(TEXTS),
        lambda: rng.randbytes(9),
    ]
    if depth < 3 and rng.random() < 0.3:
        if rng.random() < 0.8:
            return [random_value(rng, depth + 1) for _ in range(rng.randrange(4))]
        return {rng.choice("abc"): random_value(rng, depth + 1) for _ in range(rng.randrange(4))}
    return rng.choice(simple)()


def flip_bits(rng: Random, data: bytes) -> bytes:
    """A copy of ``data`` with some flipped bits."""
    changed = bytearray(data)
    while bytes(changed) == data:
        for _ in range(rng.randrange(1, 9)):
            changed[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    return bytes(changed)


def mutated_text(rng: Random, frame: f.Frame) -> bytes:
    """The MessagePack part of a frame in which one value, at any depth, was replaced by a random one."""
    text = f.encode(frame)
    fields: Any = msgspec.msgpack.decode(text)
    parent = fields
    while True:
        k = rng.randrange(len(parent))
        if not isinstance(parent[k], list) or not parent[k] or rng.random() < 0.3:
            break
        parent = parent[k]
    parent[k] = random_value(rng)
    return msgspec.msgpack.encode(fields)


def corrupted_bytes(rng: Random, frame: f.Frame, payload: Tensor) -> bytes:
    """The bytes of a frame with a random kind of damage."""
    intact = frame_bytes(frame, payload)
    match rng.randrange(9):
        case 0:  # flipped bits
            return flip_bits(rng, intact)
        case 1:  # a truncated frame, which the next one follows directly
            return intact[: rng.randrange(len(intact))]
        case 2:
            return rng.randbytes(rng.randrange(1, 200))
        case 3:  # a wrong length of the payload
            return frame_bytes(frame, payload, length=rng.choice([8, 2**20, 2**63]), place=PayloadPlace.INLINE)
        case 4:  # a header that announces chunks, which do not follow
            return frame_bytes(frame, NOTHING, place=PayloadPlace.CHUNKS, length=payload.numel() or 8)
        case 5:  # a frame of another kind
            return frame_bytes(rng.choice(EXAMPLES), rng.choice([payload, NOTHING]))
        case 6:  # the frame twice
            return intact + intact
    return frame_bytes(frame, payload, mutated_text(rng, frame))  # a wrong value, with correct checksums


class FakeLink:
    """The driver's end of a connection to its host. It sends frames, and receives bytes."""

    closed = False

    def __init__(self, network: FakeNetwork, owner: Any, name: str, key: Any) -> None:
        self.network, self.owner, self.name, self.key = network, owner, name, key
        self.decoder = Decoder(lambda frame, length: self.owner.admit(self, frame, length))
        self.address = "127.0.0.1"
        self.pending, self.sinks = False, self.decoder.sinks

    def send(self, frame: f.Frame, payload: Tensor | None = None) -> None:
        if not self.closed:
            self.network.sent.append((self, frame, None if payload is None else payload.clone()))

    def receive(self, data: bytes) -> None:
        """Decode bytes from the host, and pass the frames to the owner."""
        try:
            for frame, payload in decode_frames(self.decoder, data):
                self.owner.handle(Received(self, frame, payload))
                if self.closed:
                    return
        except Corrupt as error:
            self.lose(str(error), error)

    def lose(self, reason: str, error: Exception | None = None) -> None:
        if not self.closed:
            self.close()
            self.owner.handle(Closed(self, reason, self.key, error))

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self.network.sent.append((self, None, None))


class FakeNetwork:
    """Replaces the network of a driver. ``encode`` turns frames of the host into bytes, and may damage them."""

    timeout = 20.0

    def __init__(self, host: HostHarness, encode: Callable[[f.Frame, Tensor], bytes] = frame_bytes) -> None:
        self.host, self.encode = host, encode
        self.owners: list[Any] = []
        self.links: list[FakeLink] = []
        # frames to the host that it has not handled yet; None instead of a frame closes the connection
        self.sent: deque[tuple[FakeLink, f.Frame | None, Tensor | None]] = deque()
        self.lock = self.computing = contextlib.nullcontext()
        self.port = 1

    # the interface for drivers

    def now(self) -> float:
        return self.host.now

    def sleep(self, seconds: float) -> None:
        self.wait(lambda: False, self.now() + seconds)

    def locked(self) -> contextlib.AbstractContextManager[None]:
        return self.lock

    def hurry(self) -> None:
        pass

    def background(self) -> None:
        pass

    def close(self) -> None:
        pass

    def listen(self, *arguments: Any) -> FakeNetwork:
        return self

    def dial(self, address: str, name: str, owner: Any, key: Any = None, **options: Any) -> None:
        link = FakeLink(self, owner, name, key)
        self.links.append(link)
        self.host.connect(link)
        owner.handle(Opened(link, key))

    def wait(self, condition: Callable[[], bool], until: float = math.inf, spin: bool = False) -> bool:
        """Deliver frames until the condition holds. If none is left, wait until the time-out, or else disconnect."""
        for _ in range(10_000):
            if condition():
                return True
            if self._deliver_next():
                continue
            if until < math.inf:
                self.host.advance(max(0.0, until - self.now()))
                return condition()
            for link in self.links:
                link.lose("the host has hung up")
            for owner in list(self.owners):
                owner.handle(DeadlinePassed())
        raise AssertionError("the driver still waits after 10,000 events")

    def _deliver_next(self) -> bool:
        """Deliver the next frame or disconnection, in either direction. Returns False if there is none."""
        if self.sent:
            link, frame, payload = self.sent.popleft()
            if frame is None:
                self.host.disconnect(link)
            else:
                self.host.send(link, frame, payload)
            return True
        self.links = [link for link in self.links if not link.closed]
        for link in self.links:
            if self.host.sent[link]:
                frame, payload = self.host.sent[link].popleft()
                link.receive(self.encode(frame, payload))
                return True
            if link not in self.host.open_links and not link.closed:
                link.lose("the host has hung up")
                return True
        return False
