"""Invalid data on connections of a server: it is refused with a reason, and changes nothing."""

import math
import zlib
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat._base.formats import Corrupt, OtherVersion
from offbeat.core.tree import far_from_overflow, finite, leaves
from offbeat.model.layout import ParameterEntry
from offbeat.runtime.protocol.accounts.minibatches import TASK, Lease
from offbeat.runtime.protocol.accounts.requests import Handback, LeaseRequest
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.form import Form
from offbeat.runtime.protocol.wire.framing import (
    AT_ONCE,
    GREETING,
    MAX_FRAME,
    NONCE,
    REFUSAL,
    SIZE,
    Decoder,
    Handshake,
    PayloadPlace,
    checksum,
    encode,
)
from offbeat.trace import Event, Load
from tests.support.host_harness import HostHarness, decode_frames, frame_bytes
from tests.support.hostile import EXAMPLES, corrupted_bytes, flip_bits
from tests.support.runs import ServerThread, connect_worker

pytestmark = pytest.mark.quick

PROBLEM = ob.tasks.Quadratic(d=64, noise=0.3)
STRANGERS, STREAMS, ATTEMPTS = 10_000, 10_000, 3_000


# ---------------------------------------------------------------- strangers


def forged_proof(rng: Random, received: bytes) -> bytes:
    """A proof sent by an end that does not know the token. ``received`` is what the other end has sent."""
    guess = Handshake(rng.choice(["", "guess", "only these know i"]), bytes(NONCE), True, "the host")
    lane = guess.receive(received)[32:]
    proofs = [rng.randbytes(32), received[-32:], REFUSAL, guess._proof(b"dials"), guess._proof(b"accepts")]
    return rng.choice(proofs) + lane


def test_an_end_without_the_token_is_never_accepted() -> None:
    """Some of the forged proofs are computed from the host's own greeting."""
    for seed in range(STRANGERS):
        rng = Random(seed)
        host = Handshake("only these know it", rng.randbytes(NONCE), False, "the stranger")
        greeting = GREETING + bytes(NONCE)
        if seed % 3:
            greeting = flip_bits(rng, greeting) if seed % 3 == 1 else rng.randbytes(len(greeting))
        assert len(greeting) == host.due
        try:
            host.receive(forged_proof(rng, host.receive(greeting)))
        except Corrupt, PermissionError, OtherVersion:
            assert not host.done
        else:
            raise AssertionError(f"an end without the token was accepted: seed {seed}")
        assert host.last_bytes in (REFUSAL, GREETING + host.nonce)


# ---------------------------------------------------------------- frames


def new_decoder(max_payload: int = 1 << 20) -> Decoder:
    def admit(frame: f.Frame, length: int) -> None:
        if length > max_payload:
            raise Corrupt("too much")

    return Decoder(admit)


def payload(rng: Random, size: int) -> Tensor:
    return (
        torch.frombuffer(bytearray(rng.randbytes(size)), dtype=torch.uint8)
        if size
        else torch.empty(0, dtype=torch.uint8)
    )


def test_frames_are_decoded_from_pieces_of_any_size() -> None:
    for seed in range(300):
        rng, decoder = Random(seed), new_decoder()
        sent = [(rng.choice(EXAMPLES), payload(rng, rng.choice([0, 0, 1, 8, 500, 100_000]))) for _ in range(5)]
        data = b"".join(frame_bytes(*item) for item in sent)
        received = [
            (frame, data.clone())
            for frame, data in decode_frames(
                decoder, data, rng.choice([1, 7, 100, 10**6]) if len(data) < 9999 else 9999
            )
        ]
        assert [f.encode(frame) for frame, _ in received] == [f.encode(frame) for frame, _ in sent]
        assert all(torch.equal(a, b) for (_, a), (_, b) in zip(received, sent, strict=True))


def test_damaged_bytes_yield_no_frame() -> None:
    """The decoder yields nothing or raises `Corrupt`, and its buffer stays small."""
    for seed in range(STREAMS):
        rng, decoder = Random(seed), new_decoder()
        intact = frame_bytes(rng.choice(EXAMPLES), payload(rng, rng.choice([0, 8, 100])))
        match seed % 3:
            case 0:
                damaged = flip_bits(rng, intact)
            case 1:
                damaged = intact[: rng.randrange(len(intact))]
            case _:
                damaged = rng.randbytes(SIZE)
        try:
            received = list(decode_frames(decoder, damaged, rng.choice([1, 50, 10**6])))
        except Corrupt:
            continue
        assert not received
        assert len(damaged) < len(intact) or seed % 3 == 0
        assert len(decoder.buffer) <= 2 * AT_ONCE


def test_a_claimed_length_allocates_no_memory() -> None:
    """The buffer of a frame grows with the bytes that arrive. A payload gets memory only after it is admitted."""
    decoder = new_decoder()
    header = encode(f.Heartbeat(), text=bytes(MAX_FRAME))[:SIZE]
    for part in (header, *[bytes(1000)] * 100):
        assert not list(decode_frames(decoder, part))
    assert len(decoder.buffer) <= 4 * AT_ONCE
    decoder = new_decoder()
    with pytest.raises(Corrupt, match="too much"):
        list(decode_frames(decoder, frame_bytes(f.Model(), place=PayloadPlace.INLINE, length=1 << 46)))
    assert not len(decoder.data)


def test_a_frame_that_is_too_long_is_not_sent() -> None:
    with pytest.raises(ValueError, match=r"a frame Refused of .* bytes: at most"):
        encode(f.Refused("x" * MAX_FRAME))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
def test_unpacking_returns_the_packed_message(dtype: torch.dtype) -> None:
    """This holds for any structure, length and slice of a longer vector. Another structure or dtype is refused."""
    for size in (1, 2, 3, 5, 8, 13):
        for start in range(9):
            x = torch.arange(40).to(dtype)[start : start + size]
            count = torch.tensor(3.0, dtype=dtype)
            for message in (x, (x,), (x, count), (count, x, (x, count, x))):
                form = Form.of(message)
                data = form.pack(message)
                assert data.numel() == form.bytes
                assert all(part.begin % 8 == 0 for part in form.parts)
                assert checksum(data) == zlib.crc32(bytes(data.tolist()))
                unpacked = form.unpack(data.clone())
                assert [t.tolist() for t in leaves(unpacked)] == [t.tolist() for t in leaves(message)]
                assert type(unpacked) is type(message)
    form = Form.of((x, count))
    for wrong in ((x[1:], count), (x, x), (x,), (x, count, x), (x.to(torch.int32), count), x):
        with pytest.raises(Corrupt, match="due"):
            form.pack(wrong)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
def test_finite_detects_nan_and_infinity_anywhere(dtype: torch.dtype) -> None:
    """The largest numbers of a dtype are finite, but not `far_from_overflow`."""
    largest = torch.finfo(dtype).max
    for bad in (torch.nan, torch.inf, -torch.inf):
        for place in range(5):
            x = torch.ones(5, dtype=dtype)
            x[place] = bad
            assert not finite((torch.ones(3, dtype=dtype), x))
            assert not far_from_overflow((torch.ones(3, dtype=dtype), x))
        assert not finite(torch.tensor(bad, dtype=dtype))
    x = torch.full((5,), largest, dtype=dtype)
    assert finite((x, torch.tensor(-largest, dtype=dtype), torch.empty(0, dtype=dtype)))
    assert not far_from_overflow(x)
    assert far_from_overflow(torch.full((5,), 7.0, dtype=dtype))


# ---------------------------------------------------------------- a server


FORM = Form(torch.empty(PROBLEM.d, dtype=torch.float64, device="meta"))
X = PROBLEM.x0()


class Server(HostHarness):
    """A server with one correct worker, "good". Invalid frames of other workers must change nothing for it."""

    def __init__(self, method: ob.Method) -> None:
        super().__init__(method, workers=10**4, beat=1.0, timeout=20.0)
        self.join("good", X, worker=0, named=True)
        self.expect("good", f.Reply)
        for _ in range(3):
            self.step()

    def tensors(self) -> list[Tensor]:
        """The shared state, and the state that the server keeps for the correct worker."""
        server = self.state.mode.model.server
        return [t.clone() for part in (server.state, server.own[0]) for t in leaves(part)]

    def step(self) -> None:
        """Send the next gradient of the correct worker."""
        step = self.state.records.steps.get(0, 0)
        g, loss = PROBLEM.grad(X, 0, step)
        self.send("good", f.Progress([float(loss)]))
        self.send("good", f.Push(step, 1), FORM.pack(g))
        self.expect("good", f.Reply)

    def send_damaged_frame(self, rng: Random, k: int) -> bool:
        """Connect, send valid frames and then a damaged one. Returns whether a frame was refused."""
        link, refused = f"call {k}", self.state.records.refused
        hello = f.Hello(link, PROBLEM.d, 1, rng.choice([None, 7]), layout=[ParameterEntry("w", (PROBLEM.d,))])
        push = FORM.pack(torch.full((PROBLEM.d,), 1e-3, dtype=torch.float64))
        valid = [
            (hello, None), (f.Progress([1.0], [0.1], [0.1]), None), (f.Push(0, 1), push), (f.AskHost(LeaseRequest(TASK, minibatches=1)), None),
            (f.AskModel(), None), (f.Progress([1.0], used=[Lease(-2, 0, 0)]), None), (f.Leaving(False), None),
        ]  # fmt: skip
        self.connect(link)
        last = rng.randrange(len(valid))
        for i, (frame, data) in enumerate(valid[: last + 1]):
            intact = frame_bytes(frame, data)
            self.send_bytes(
                link,
                intact
                if i < last
                else corrupted_bytes(rng, frame, torch.empty(0, dtype=torch.uint8) if data is None else data),
            )
        self.disconnect(link)
        del self.sent[link]
        return bool(self.state.records.refused > refused)


@pytest.mark.further
def test_damaged_frames_do_not_change_the_state_of_a_server() -> None:
    """Only intact gradients change it. Refused connections leave nothing behind; each refusal is counted and logged."""
    rng, server = Random(1), Server(ob.methods.DanaZero(lr=0.01))
    refused, before, version = 0, server.tensors(), server.state.mode.model.server.version
    for k in range(ATTEMPTS):
        refused += server.send_damaged_frame(rng, k)
        if server.state.mode.model.server.version == version:
            assert all(torch.equal(a, b) for a, b in zip(server.tensors(), before, strict=True)), k
        before, version = server.tensors(), server.state.mode.model.server.version
        assert all(map(finite, before))
        assert list(server.state.sessions) == [0]
        assert list(server.state.links) == list(server.open_links) == ["good"]
    assert refused > ATTEMPTS / 3
    lines = [line for line in server.log if line.startswith("refused: ")]
    assert len(lines) == refused == server.state.records.refused
    server.step()


@pytest.mark.parametrize(
    ("frame", "data", "why"),
    [
        (f.Push(1, 1), 1.0, "worker 7 sends 1 gradients from its step 1 on; expected: 1 from step 0 on"),
        (f.Push(0, 2), 1.0, "worker 7 sends 2 gradients from its step 0 on; expected: 1 from step 0 on"),
        (f.Push(0, 1), None, "worker 7 sends 0 bytes with Push instead of 512 bytes"),
        (f.Push(0, 1), math.nan, "worker 7, step 0: the message is not finite; lower the"),
        (f.Model(), math.inf, "weights that the worker's script has set are not finite"),
        (
            f.BeginRound(0),
            None,
            "worker 7 sends BeginRound (state: computes): its connection is closed, and it may join again",
        ),
        (f.Hello("it", 1, 1), None, "worker 7 sends Hello (state: computes)"),
        (f.StateTensor(0), None, "worker 7 sends StateTensor 0, which was not requested"),
        (f.Reply(0, 0), None, "worker 7 sends Reply (state: computes)"),
    ],
)
def test_an_unexpected_frame_is_refused_with_the_reason(frame: f.Frame, data: float | None, why: str) -> None:
    server = Server(ob.methods.ASGD(lr=0.01))
    server = HostHarness(ob.methods.ASGD(lr=0.01)) if isinstance(frame, f.Model) else server
    server.state.lifecycle.begin()
    server.join("it", X, worker=7, named=True)
    server.expect("it", f.Reply)
    server.send("it", frame, None if data is None else FORM.pack(torch.full((PROBLEM.d,), data, dtype=torch.float64)))
    assert why in server.refusal("it").reason
    assert any(why in line for line in server.log)


@pytest.mark.parametrize(
    ("hello", "why"),
    [
        ({"parameters": 63}, "the worker's model has 63 parameters of torch.float64, the run's has 64"),
        ({"dtype": 0}, "the worker's model has 64 parameters of torch.float32"),
        ({"shard": (1, 2)}, r"this server has shard (0, 1), and the worker requests (1, 2)"),
        ({"method": "ASGD(lr=0.5)"}, "the worker's method is ASGD(lr=0.5), the run's is ASGD(lr=0.01"),
        ({"layout": [ParameterEntry("v", (64,))]}, "parameter 0 is v [64] in the worker's model and none in the run's"),
        ({"worker": 0, "named": True}, "worker 0 is another process, which is alive"),
    ],
)
def test_a_worker_that_does_not_fit_the_run_is_refused_with_the_reason(hello: dict[str, Any], why: str) -> None:
    server = Server(ob.methods.ASGD(lr=0.01))
    server.connect("it")
    server.send("it", f.Hello(**{"process": "it", "parameters": PROBLEM.d, "dtype": 1} | hello))
    assert why in server.refusal("it").reason


def test_invalid_losses_and_times_do_not_invalidate_a_gradient() -> None:
    """They serve statistics only. The model takes each gradient, and the trace has an entry for each."""
    harness, rng, x = HostHarness(ob.methods.ASGD(lr=0.1)), Random(4), X.clone()
    harness.join("it", X, worker=0)
    odd = lambda: [rng.choice([0.5, math.nan, math.inf, -1e308]) for _ in range(rng.randrange(4))]  # noqa: E731
    for step in range(300):
        g, _ = PROBLEM.grad(x, 0, step)
        x = torch.add(x, g, alpha=-0.1)
        times = [rng.choice([0.0, -1.0, math.nan, 1e300]) for _ in range(5)]
        load = Load(0.0, 5, 1, *times, rng.choice([0, 2, -1]), "x" * rng.randrange(99))
        leases = [Lease(rng.randrange(-3, 3), 0, rng.randrange(9)) for _ in range(rng.randrange(3))]
        harness.send("it", f.Progress(odd(), odd(), odd(), used=leases, failed=leases[:1], load=load, operations=[[1]]))
        harness.send("it", f.Push(step, 1, LeaseRequest(minibatches=1, handback=Handback(leases))), FORM.pack(g))
    assert torch.equal(harness.state.mode.model.x(), x)
    assert not harness.state.records.refused
    assert [entry.step for entry in harness.trace if isinstance(entry, Event)] == list(range(300))


def test_a_message_that_would_overflow_the_state_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two finite messages can have a sum that is not finite. The server then keeps its state."""
    monkeypatch.setattr("offbeat.parameter_server.screen.HUGE", float("inf"))  # as when all workers have sent such ones
    harness = HostHarness(ob.methods.BackupWorkers(), workers=2)
    huge = FORM.pack(torch.full((PROBLEM.d,), 0.9e308, dtype=torch.float64))
    for worker in range(2):
        harness.join(worker, X, worker=worker)
    harness.send(0, f.Push(0, 1), huge)
    before = harness.state.mode.model.server.state
    harness.send(1, f.Push(0, 1), huge)
    refusal = harness.refusal(1)
    assert refusal.code == "diverged"
    assert "worker 1, step 0: the model would no longer be finite; lower the" in refusal.reason
    assert (1, "diverged") in harness.incidents
    assert torch.equal(before.sum, FORM.unpack(huge))
    assert all(map(finite, leaves(harness.state.mode.model.server.state)))


@pytest.mark.parametrize("method", [ob.methods.ASGD(), ob.methods.LocalSGD()], ids=["server", "peers"])
@pytest.mark.parametrize("stage", range(4))
def test_the_next_worker_is_the_first_if_joining_breaks_off(stage: int, method: ob.Method) -> None:
    """The first worker disconnects at each stage of joining. A queued worker must then provide the initial model."""
    harness = HostHarness(method)
    hello = f.Hello("it", PROBLEM.d, 1, address="10.0.0.1:1")
    harness.connect("it")
    harness.connect("next")
    if stage:
        harness.send("it", hello)
        harness.send("next", hello)
        assert not harness.sent["next"]
    if stage > 1:
        harness.send_bytes("it", frame_bytes(f.Model(), FORM.pack(X))[: -1 if stage > 2 else 5])
    harness.disconnect("it")
    if not stage:
        harness.send("next", hello)
    assert harness.expect("next", f.Welcome)[0].first
    assert list(harness.state.links) == ["next"]


# ---------------------------------------------------------------- a whole run


def test_a_gradient_that_is_not_finite_raises_diverged_at_its_worker(serve: Callable[..., ServerThread]) -> None:
    """The error names the worker and its step. The model does not change, and other workers continue."""
    run = serve(RunConfig(ob.methods.DanaZero(lr=0.01), 10**9, 10**4, beat=0.1))
    good, bad = connect_worker(run.rendezvous(0), PROBLEM), connect_worker(run.rendezvous(3), PROBLEM)
    for _ in range(2):
        good.step(torch.ones(PROBLEM.d, dtype=torch.float64), 0.0)
        bad.step(torch.ones(PROBLEM.d, dtype=torch.float64), 0.0)
    x = run.x()
    with pytest.raises(ob.Diverged, match="worker 3, step 2: the message is not finite; lower the") as caught:
        bad.step(torch.full((PROBLEM.d,), torch.nan, dtype=torch.float64), 0.0)
    assert (caught.value.worker, caught.value.step) == (3, 2)
    assert torch.equal(run.x(), x)
    good.step(torch.ones(PROBLEM.d, dtype=torch.float64), 0.0)
    for worker in (good, bad):
        worker.leave(done=False)
