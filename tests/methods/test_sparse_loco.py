"""SparseLoCo: its codec, its laws, its rounds, and replies as differences."""

import math
from dataclasses import dataclass, replace
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

import offbeat as ob
from offbeat.core import compression
from offbeat.core.compression import Codec, Malformed, decoded, encoded, encoded_size
from offbeat.core.fragments import Merge
from offbeat.core.server import NotFinite, ParameterServer
from offbeat.core.tree import leaves
from offbeat.kernels.vector import Vector, dense
from offbeat.methods import SenderMean, SparseBins, SparseLoCo, WeightedMean
from tests.support.bowl import Bowl, differ, same

D = 200
BOWL = Bowl(D)
RULE = ob.SGD(0.05)
CODEC = SparseBins(8, block=64)
METHOD = SparseLoCo(RULE, period=3, code=CODEC, overlap=0)


def random(n: int, seed: int = 0) -> Tensor:
    return torch.randn(n, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))


@dataclass(frozen=True)
class Exact(Codec):
    """All numbers as they are."""

    def size(self, n: int) -> int:
        return 8 * n

    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        return x.clone().view(torch.uint8)

    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        return data.clone().view(dtype)


class Rounds:
    """A server and its learners, which a test moves by hand."""

    def __init__(self, method: SparseLoCo = METHOD, workers: int = 3) -> None:
        self.method, self.server = method, ParameterServer.start(method, BOWL.x0())
        self.states = {i: method.init(self.server.join(i)) for i in range(workers)}
        self.replies: dict[int, Any] = {}

    def send(self, i: int, scale: float = 1.0) -> Tensor:
        """Let a learner move and send. Returns the vector that its message stands for."""
        w = self.method.local(self.states[i], scale * random(D, 1000 * self.server.version + i))
        self.states[i], msg = w, self.method.push(w)
        self.take(self.server.visit(i, msg))
        return decoded(self.method.code, msg[0], w.x)

    def take(self, replies: dict[int, Any]) -> None:
        self.replies |= replies
        self.states |= {i: self.method.pull(self.states[i], reply) for i, reply in replies.items()}

    def round(self) -> list[Tensor]:
        return [self.send(i) for i in list(self.states)]


def size(reply: Any) -> int:
    return sum(t.nbytes for t in leaves(reply) if t.dim())


# ---------------------------------------------------------------- the codec


@pytest.mark.parametrize(("keep", "block", "n"), [(128, 4096, 9000), (5, 37, 100), (1, 16, 33), (8, 8, 20), (3, 64, 1)])
def test_the_largest_numbers_of_each_block_keep_their_places_and_their_sum(keep: int, block: int, n: int) -> None:
    codec, x = SparseBins(keep, block=block), random(n)
    data = codec.encode(x)
    assert (data.dtype, len(data)) == (torch.uint8, codec.size(n))
    for ours, exact in zip(codec.decode(data, n, x.dtype).split(block), x.split(block), strict=True):
        places = exact.abs().topk(min(keep, len(exact))).indices.sort().values
        assert torch.equal(ours.nonzero().flatten(), places)
        assert len(ours[places].unique()) <= 4
        assert abs(ours.sum() - exact[places].sum()) <= 2**-24 * exact[places].abs().sum()  # bins are float32


@pytest.mark.parametrize("levels", [0, 2, 30, 1e9])
def test_among_equal_numbers_those_are_kept_that_topk_finds(levels: float) -> None:
    codec, x = SparseBins(4, block=256), (levels * random(256 * 40)).round()
    places = codec.entries(codec.encode(x)[None], len(x), x.dtype).places.view(40, 4) % 256
    assert torch.equal(places, x.view(40, 256).abs().topk(4, sorted=False).indices.sort().values)


@pytest.mark.parametrize(("keep", "block", "n"), [(128, 4096, 4100), (5, 37, 100), (1, 5000, 5000), (8, 8, 8)])
def test_the_bits_of_a_block_are_fields_and_then_marks(keep: int, block: int, n: int) -> None:
    codec, x = SparseBins(keep, block=block), random(n)
    data, low = codec.encode(x)[: codec.size(block)], (block // keep).bit_length() - 1
    positions = x[:block].abs().topk(keep).indices.sort().values.tolist()
    values, ours = data[:16].clone().view(torch.float32).tolist(), codec.decode(data, block, x.dtype).tolist()
    bits = sum((p % 2**low * 4 + values.index(ours[p])) << i * (2 + low) for i, p in enumerate(positions))
    bits += sum(1 << keep * (2 + low) + i + (p >> low) for i, p in enumerate(positions))
    assert int.from_bytes(data[16:].tolist(), "little") == bits


class SumsIn32Bits(TorchDispatchMode):
    """As Apple's GPUs up to torch 2.12 (``scatter_mps_general``): integers are scattered as int32."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.scatter_add_.default and args[0].dtype is torch.int64:
            target, dim, index, source = args
            return target.copy_(target.int().scatter_add_(dim, index, source.int()))
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("codec", [SparseBins(), SparseBins(512), SparseBins(3, block=1000)], ids=repr)
def test_a_message_does_not_depend_on_sums_of_64_bits(codec: Codec) -> None:
    x = torch.randn(10_000, generator=torch.Generator().manual_seed(0))
    with SumsIn32Bits():
        data = codec.encode(x)
    assert torch.equal(data, codec.encode(x))


def test_the_sparse_merge_has_the_bits_of_the_dense_one() -> None:
    moves = [random(D, seed).float() * (torch.arange(D) > 70 * seed) for seed in range(4)]  # some kept numbers are 0
    offers = CODEC.entries(torch.stack([CODEC.encode(move) for move in moves]), D, torch.float32)
    assert torch.equal(SenderMean().of_entries(offers, D), Merge.of_entries(SenderMean(), offers, D))


@pytest.mark.parametrize("overlap", [0, 1])
def test_a_learner_encodes_each_message_once(overlap: int, monkeypatch: pytest.MonkeyPatch) -> None:
    encode, lengths = SparseBins.encode, list[int]()
    monkeypatch.setattr(SparseBins, "encode", lambda codec, x, serial: lengths.append(len(x)) or encode(codec, x))
    model = torch.nn.ParameterList([BOWL.x0()])
    replica = ob.Replica(model, replace(METHOD, overlap=overlap))
    for step in range(8):
        model[0].grad = random(D, step)
        replica.step()
    assert lengths.count(D) == 2
    replica.finish()
    assert lengths.count(D) == 3


def test_bins_are_those_of_the_published_programs() -> None:
    """The centre is 1 and the deviation 1.9, so the borders of the bins are at -3.3, -0.4 and 2.4."""
    x = torch.tensor([-4.0, -1.0, 0.0, 1.0, 1.0, 1.0, 1.0, 1.0, 2.0, 2.0, 3.0, 3.0, 3.0], dtype=torch.float64)
    assert (x.mean(), round(float(x.std()), 1)) == (1, 1.9)
    codec = SparseBins(13, block=13)
    assert codec.decode(codec.encode(x), 13, x.dtype).tolist() == [-4, -1, *[9 / 8] * 8, 3, 3, 3]


@pytest.mark.parametrize(("keep", "factor"), [(128, 102.4), (64, 170.7)])
def test_a_message_is_far_shorter_than_float32(keep: int, factor: float) -> None:
    """The published 12 + 2 bits for each kept number give 73.1 and 146.3."""
    assert 4 * 2**20 / encoded_size(SparseBins(keep), 2**20) == pytest.approx(factor, abs=0.05)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_message_that_is_not_finite_is_refused(bad: float) -> None:
    run = Rounds()
    before, x = run.server.state, BOWL.x0()
    x[70] = bad
    with pytest.raises(NotFinite):
        run.server.visit(0, METHOD.push(run.states[0]._replace(x=x)))
    assert run.server.state is before


def test_damaged_messages_are_refused_or_are_valid_ones() -> None:
    """A refused one changes no state. An accepted one has no more numbers than any other."""
    rng, outcomes = Random(0), set[str]()
    run = Rounds()
    good, *counts = METHOD.push(METHOD.local(run.states[0], random(D)))
    for _ in range(400):
        data = good.clone()
        for _ in range(rng.choice([1, 1, 2, 30])):
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        data = rng.choice([data] * 8 + [data[: rng.randrange(len(data))], torch.cat([data, data[:3]])])
        server = replace(run.server, own=dict(run.server.own), waiting={}, clock=dict(run.server.clock))
        try:
            server.visit(0, (data, *counts))
        except (Malformed, NotFinite) as error:
            outcomes.add(" ".join(word for word in str(error).split() if word.isalpha()))
            assert (server.state is run.server.state, server.own[0] is run.server.own[0]) == (True, True)
        else:
            outcomes.add("accepted")
            assert len(data) == len(good)
            assert all(block.count_nonzero() <= 8 for block in decoded(CODEC, data, BOWL.x0()).split(64))
    for case in "accepted", "are due", "does not have positions", "do not ascend":
        assert any(case in outcome for outcome in outcomes), (case, outcomes)


def test_a_position_beyond_a_short_block_is_refused() -> None:
    """The bits are, from the lowest: 2 for the bin, the 3 low ones of the position, and the marks for 0 and 8."""
    codec, values = SparseBins(1, block=16), torch.ones(4).view(torch.uint8)
    at_14, at_15 = (torch.cat([values, torch.tensor([bits], dtype=torch.uint8)]) for bits in (0b1011000, 0b1011100))
    assert codec.decode(at_14, 15, torch.float32).tolist() == [0] * 14 + [1]
    with pytest.raises(Malformed, match="at most 14"):
        codec.decode(at_15, 15, torch.float32)


def test_vectors_in_blocks_have_the_same_bytes_and_numbers(small_blocks: None, monkeypatch: pytest.MonkeyPatch) -> None:
    x = random(D)
    data = CODEC.encode(x)
    monkeypatch.setattr(compression, "CHUNK", 128)
    assert torch.equal(encoded(CODEC, Vector.of(x)), data)
    lazy = decoded(CODEC, Vector.of(data), Vector.of(x))
    assert isinstance(lazy, Vector)
    assert torch.equal(dense(lazy), CODEC.decode(data, D, x.dtype))


# ---------------------------------------------------------------- laws


def test_what_is_not_sent_stays_in_the_error_buffer() -> None:
    """e_new + s = beta e_old + Delta. The state has beta e."""
    run, error = Rounds(workers=1), torch.zeros(D, dtype=torch.float64)
    for _ in range(5):
        move = 0.05 * random(D, 1000 * run.server.version)
        error = 0.95 * error + move - run.send(0)
        assert same(run.states[0].error, 0.95 * error)


@pytest.mark.parametrize("overlap", [0, 1, 3])
def test_without_decay_no_step_is_lost_or_sent_twice(overlap: int) -> None:
    method = replace(METHOD, error_decay=1.0, overlap=overlap)
    server = ParameterServer.start(method, BOWL.x0())
    w, reply, total = method.init(server.join(0)), None, torch.zeros(D, dtype=torch.float64)
    for step in range(30):
        w, total = method.local(w, random(D, step)), total + 0.05 * random(D, step)
        if reply is not None and step % 3 + 1 == overlap:
            w, reply = method.arrived(w, reply), None
        if step % 3 == 2:
            reply = server.visit(0, method.push(w))[0]
            w, reply = (method.pull(w, None), reply) if overlap else (method.pull(w, reply), None)
        assert same(BOWL.x0() - server.x() + w.error + (w.start - w.x), total)
    assert differ(BOWL.x0() - server.x(), total)


@pytest.mark.parametrize("decay", [0.0, 0.95])
def test_with_exact_messages_it_is_local_sgd(decay: float) -> None:
    method = replace(METHOD, code=Exact(), error_decay=decay)
    ours, theirs = (
        ob.simulate(m, BOWL, ob.Cluster(4), gradients=120) for m in (method, ob.LocalSGD(ob.Local(RULE), period=3))
    )
    assert same(ours.x, theirs.x)


@pytest.mark.parametrize("merge", [SenderMean(), WeightedMean()], ids=repr)
def test_the_merge_of_the_programs_and_that_of_the_paper(merge: Any) -> None:
    run = Rounds(replace(METHOD, merge=merge, outer_lr=0.4))
    sent = torch.stack(run.round())
    senders = (sent != 0).sum(0).clamp(min=1) if merge == SenderMean() else 3
    assert set((sent != 0).sum(0).tolist()) == {0, 1, 2, 3}
    assert same(BOWL.x0() - run.server.x(), 0.4 * sent.sum(0) / senders)


def test_clipping_shortens_a_message_to_the_median_of_its_round() -> None:
    run = Rounds(replace(METHOD, clip=1.0))
    sent = torch.stack([run.send(i, scale) for i, scale in enumerate([0.5, 1e6, 1.0])])
    sent[1] *= sent[2].norm() / sent[1].norm()
    assert same(BOWL.x0() - run.server.x(), sent.sum(0) / (sent != 0).sum(0).clamp(min=1))
    assert all(torch.equal(w.x, run.server.x()) for w in run.states.values())


# ---------------------------------------------------------------- replies


def test_a_learner_gets_the_messages_of_the_others_and_arrives_at_the_bits_of_the_server() -> None:
    run = Rounds(replace(METHOD, outer_lr=0.7 * ob.Cosine(9), log=4))
    for _ in range(5):
        run.round()
        for i, w in run.states.items():
            assert torch.equal(w.x, run.server.x())
            assert size(run.replies[i]) == 2 * METHOD.packed(D) + 3 * 16


@pytest.mark.parametrize(("log", "rounds", "is_short"), [(64, 3, True), (9, 3, True), (8, 3, False), (64, 6, False)])
def test_a_newcomer_catches_up_from_the_log_if_that_is_whole_and_shorter(log: int, rounds: int, is_short: bool) -> None:
    run, points = Rounds(replace(METHOD, log=log)), []
    for _ in range(rounds):
        points.append(run.server.x())
        run.round()
    assert (len(run.server.join(9, held=0).x) == 0) == is_short
    for version, x in enumerate(points):
        reply = run.server.join(10 + version, held=version)
        assert size(reply) <= x.nbytes
        assert torch.equal(run.method.completed(reply, x).x, run.server.x())
    assert len(reply.rounds) == 3
    assert len(run.server.join(99, held=rounds + 1).x) == D


def test_the_state_of_the_server_does_not_grow_with_more_learners_than_its_log_has_places() -> None:
    few, many = (Rounds(replace(METHOD, log=4), workers) for workers in (2, 12))
    few.round()
    many.round()
    assert size((few.server.state, *few.server.own.values())) == size((many.server.state, *many.server.own.values()))
    assert (many.server.state.version, len(many.replies)) == (3, 12)
    assert torch.equal(many.states[11].x, many.server.x())


def test_a_reply_with_wrong_lengths_is_refused() -> None:
    run = Rounds()
    w = run.states[0]
    run.round()
    good = run.replies[0]
    short = (good.moves[0], good.moves[1][:-1], *good.moves[2:])
    for wrong in {"moves": short}, {"factors": good.factors[:2]}, {"rounds": good.rounds[:2]}, {"x": w.x[:5]}:
        with pytest.raises(Malformed):
            METHOD.pull(w, good._replace(**wrong))


def test_the_simulator_counts_the_bytes_of_both_directions() -> None:
    """A newcomer gets the 2 messages of each of the 2 rounds before it."""
    run = ob.simulate(METHOD, BOWL, ob.Cluster(4), gradients=120)
    message, reply = METHOD.packed(D) + 2 * 8, 3 * METHOD.packed(D) + 4 * 16 + 3 * 8
    assert run.trace.wire_bytes == 40 * (message + reply)
    joined = ob.simulate(METHOD, BOWL, ob.Cluster(2, ob.Fixed(1.0), events=(ob.Join(2, 6.5),)), gradients=16)
    assert [note.received for note in joined.trace.traffic if note.worker == 2] == [4 * (METHOD.packed(D) + 16) + 3 * 8]


@pytest.mark.parametrize("overlap", [0, 1])
def test_a_script_with_its_optimizer_takes_the_same_steps_in_blocks(
    overlap: int, request: pytest.FixtureRequest
) -> None:
    def trained(method: SparseLoCo, has_optimizer: bool) -> Tensor:
        model = torch.nn.ParameterList([BOWL.x0()])
        optimizer = torch.optim.AdamW(model.parameters(), 0.02) if has_optimizer else None
        replica = ob.Replica(model, replace(method, overlap=overlap), optimizer=optimizer)
        for step in range(14):
            model[0].grad = BOWL.grad(model[0].detach(), 0, step)[0]
            replica.step()
        replica.finish()
        return model[0].detach()

    by_rule = trained(replace(METHOD, rule=ob.AdamW(0.02)), False)
    assert differ(by_rule, BOWL.x0())
    assert same(trained(METHOD, True), by_rule)
    request.getfixturevalue("small_blocks")
    assert same(trained(METHOD, True), by_rule)


def test_it_takes_no_wrapper() -> None:
    with pytest.raises(ValueError, match=r"Rounded\.method = .*without a wrapper"):
        ob.Rounded(METHOD)


# ---------------------------------------------------------------- rounds by the clock


def test_in_rounds_by_the_clock_a_slow_learner_takes_fewer_steps_and_delays_nobody() -> None:
    cluster, method = ob.Cluster(3, ob.Fixed((1, 1, 4))), replace(METHOD, period=16, overlap=1, overtime=2)
    by_steps, by_clock = (ob.simulate(m, BOWL, cluster, gradients=720) for m in (method, replace(method, seconds=16)))
    assert by_clock.seconds < 1.15 * 720 / 2.25 < by_steps.seconds / 2
    for worker in range(3):
        sent = [event.seconds for event in by_clock.trace if event.worker == worker and event.sent]
        assert (sent[-2] - sent[-7]) / 5 == pytest.approx(16, abs=1)


def test_a_late_message_belongs_to_the_next_round() -> None:
    run = Rounds(replace(METHOD, seconds=10.0, grace=2.0))
    first = torch.stack([run.send(0), run.send(1)])
    assert (run.server.due, run.server.elapse(11.9)) == (12.0, {})
    run.take(run.server.elapse(12.5))
    assert same(BOWL.x0() - run.server.x(), first.sum(0) / (first != 0).sum(0).clamp(min=1))
    assert (set(run.replies), run.server.due) == ({0, 1}, math.inf)
    run.send(2)
    assert run.server.due == 24.0
    run.send(0)
    run.send(1)
    assert run.replies[2].rounds.tolist() == [0, 0, 1, 1, 1]
    assert all(torch.equal(w.x, run.server.x()) for w in run.states.values())


def test_a_slow_link_costs_no_steps_if_the_exchange_overlaps() -> None:
    cluster = ob.Cluster(3, ob.Fixed(1.0), network=ob.Network(2.0, 1e6))
    waits, overlaps = (ob.simulate(replace(METHOD, period=8, overlap=k), BOWL, cluster, gradients=240) for k in (0, 1))
    assert overlaps.seconds < 85 < 115 < waits.seconds
