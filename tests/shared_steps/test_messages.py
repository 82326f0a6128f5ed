"""Buckets, codecs, and what workers keep between pieces. Each case runs with torch's definitions and with the kernels."""

import math

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from offbeat.core.tiles import Bits
from offbeat.kernels import blocks
from offbeat.kernels.vector import Vector, dense
from offbeat.methods.added_moves import messages as whole
from offbeat.shared_steps import buckets
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.messages import BucketPiece, GradientSum, Mirror, Remainder
from offbeat.shared_steps.pieces import Packer, PackerPair

SHAPES = [(16, 70), (70, 16), (33,), (), (0, 4), (3, 5, 2, 2), (90, 41), (2, 3000), (16, 70), (20, 130)]
ERRORS = {Bits.DENSE: 0.0, Bits.SIXTEEN: 5e-5, Bits.EIGHT: 0.01, Bits.FOUR: 0.16, Bits.TERNARY: 0.5}
EACH = pytest.mark.parametrize("bits", Bits, ids=str)


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "TILE", 2048)
    monkeypatch.setattr(buckets, "SMALLEST", 3000)
    monkeypatch.setattr(blocks, "BLOCK", 1000)


@pytest.fixture(params=["torch", "kernels"])
def way(request, monkeypatch):
    monkeypatch.setattr(blocks, "LARGE", 8 if request.param == "kernels" else 1 << 20)


class Model:
    def __init__(self, shapes=SHAPES, dtypes=None):
        self.shapes, self.dtypes = shapes, dtypes or [torch.float32] * len(shapes)
        self.packers = PackerPair.of(BucketLayout(shapes, self.dtypes))
        self.indices = range(len(self.packers.buckets))
        self.devices = [torch.device("cpu")] * len(self.indices)
        self.remainder = Remainder(self.packers.gradients, self.devices)

    def drawn(self, seed):
        generator = torch.Generator().manual_seed(seed)
        rows = zip(self.shapes, self.dtypes, strict=True)
        return [torch.randn(shape, generator=generator).to(dtype) for shape, dtype in rows]

    def packed(self, bits, gradients):
        return [self.remainder.pack(index, bits, gradients) for index in self.indices]

    def unpacked(self, pieces):
        total = GradientSum(self.packers.gradients, self.devices)
        for index, piece in enumerate(pieces):
            total.add(1, index, piece)
        total.add_to(gradients := [torch.zeros(shape) for shape in self.shapes], [1])
        assert total.grad_norm(1) == pytest.approx(float(flat(gradients).norm()), rel=1e-4, nan_ok=True)
        return flat(gradients)

    def sent(self, bits, gradients):
        return self.unpacked(self.packed(bits, gradients))


def flat(tensors):
    return torch.cat([tensor.float().flatten() for tensor in tensors])


def test_buckets_cover_each_number_once_and_name_where_each_tensor_ends():
    cut, seen = Model().packers.buckets, [torch.zeros(shape) for shape in SHAPES]
    last = {}
    for index, bucket in enumerate(cut):
        for tile in bucket.tiles:
            assert bucket.start + tile.offset == sum(cut.sizes[: tile.tensor]) + tile.start
            assert tile.shape.size <= buckets.TILE
            last[tile.tensor] = index
            for part in tile.parts(seen[tile.tensor]):
                part += 1
    assert len(cut) > 4
    assert (flat(seen) == 1).all()
    assert all(cut.last_of[k] == index for k, index in last.items())


@EACH
def test_a_gradient_arrives_within_the_error_of_its_codec(way, bits):
    model = Model()
    gradients = model.drawn(0)
    gradients[1] = gradients[1].t().contiguous().t()
    pieces = model.packed(bits, [None if k == 2 else each for k, each in enumerate(gradients)])
    gradients[2].zero_()
    assert [len(piece.data) for piece in pieces] == [model.packers.gradients.bytes(bits, k) for k in model.indices]
    assert (model.unpacked(pieces) - flat(gradients)).norm() <= ERRORS[bits] * flat(gradients).norm()


@pytest.mark.parametrize(
    ("size", "dtype", "is_compiled"),
    [(1 << 18, torch.float32, False), (600_000, torch.float32, True), (600_000, torch.float64, False)],
)
def test_an_adapter_is_coded_by_kernels_and_a_small_model_loads_none(size, dtype, is_compiled):
    packers = Model([(size,)], [dtype]).packers
    assert [packer.kernels() is not None for packer in packers] == [is_compiled] * 2


@EACH
def test_kernels_and_torch_read_the_same_numbers_from_a_piece(bits, monkeypatch):
    found = []
    for large in 8, 1 << 20:
        monkeypatch.setattr(blocks, "LARGE", large)
        found.append((model := Model()).packed(bits, model.drawn(0)))
    for pieces in found:
        by_torch = model.unpacked(pieces)
        monkeypatch.setattr(blocks, "LARGE", 8)
        torch.testing.assert_close(model.unpacked(pieces), by_torch, rtol=1e-6, atol=0)
        monkeypatch.setattr(blocks, "LARGE", 1 << 20)


@EACH
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
def test_main_worker_helper_and_host_have_the_same_bits_after_moves(bits, dtype, monkeypatch):
    model = Model(dtypes=[torch.float32 if dtype is torch.bfloat16 and k == 2 else dtype for k in range(len(SHAPES))])
    packer, start = model.packers.weight_deltas, flat(model.drawn(0)).to(model.packers.buckets.dtype)
    main, helper = (Mirror(packer, start, model.devices) for _ in range(2))
    hosts, weights = [start, Vector.of(start)], model.drawn(1)
    for step in range(4):
        monkeypatch.setattr(blocks, "LARGE", 8 if step % 2 else 1 << 20)
        pieces = [main.publish(index, bits, weights).data for index in model.indices]
        hosts = [packer.moved(x, bits, pieces) for x in hosts]
        monkeypatch.setattr(blocks, "LARGE", 1 << 20 if step % 2 else 8)
        for index, piece in enumerate(pieces):
            helper.follow(index, BucketPiece(bits, piece))
    x = dense(main.vector())
    assert all(torch.equal(dense(other), x) for other in (helper.vector(), *hosts))
    assert (x - flat(weights)).norm() <= (ERRORS[bits] ** 3 + 1e-7) * (start - flat(weights)).norm()
    written = [torch.zeros_like(weight) for weight in weights]
    for index in model.indices:
        helper.write(index, written)
    torch.testing.assert_close(flat(written), x.float(), rtol=0.004 if dtype is torch.bfloat16 else 0, atol=0)


def test_bfloat16_travels_as_bfloat16_and_no_coding_is_longer_than_a_finer_one():
    packers = Model(dtypes=[torch.bfloat16] * len(SHAPES)).packers
    dense_coding, *others = packers.codings()
    assert dense_coding.gradient_bytes == dense_coding.weight_delta_bytes == 2 * packers.buckets.size
    assert others[0].gradient is Bits.EIGHT
    assert packers.codings(16) == [dense_coding]
    assert [str(Model().packers.codings(bits)[0]) for bits in (32, 16, 8, 5, 2)] == [
        "uncompressed messages", "16-bit messages", "8-bit messages", "4-bit messages",
        "4-bit gradients and ternary weight deltas",
    ]  # fmt: skip


def test_quiet_rows_and_columns_keep_their_gradient_in_a_single_step(way):
    model = Model([(32, 64)])
    scales = torch.logspace(0, -4, 32)[:, None] * torch.logspace(-3, 0, 64)
    gradient = model.drawn(0)[0] * scales

    def error(received):
        return ((received.view(32, 64) - gradient) / scales).square().mean().sqrt()

    assert error(model.sent(Bits.FOUR, [gradient])) < 0.2
    assert (
        error(whole.decode(whole.FOUR_BITS, whole.encode(whole.FOUR_BITS, gradient.flatten()), flat([gradient]))) > 0.6
    )


def test_what_rounding_drops_is_sent_later(way):
    model, gradient = Model([(640,)]), torch.ones(640)
    gradient[::64] = 30
    total = sum(model.sent(Bits.FOUR, [gradient]) for _ in range(40))
    torch.testing.assert_close(total / 40, gradient, rtol=0.06, atol=0)


@pytest.mark.parametrize("spike", [1e6, math.inf, math.nan])
def test_the_remainder_of_a_spike_does_not_swamp_the_next_gradient(way, spike):
    model = Model([(20, 30)])
    received = model.sent(Bits.FOUR, [spike * model.drawn(0)[0]])
    assert received.isfinite().all() == math.isfinite(spike)
    (gradient,) = model.drawn(1)
    assert (model.sent(Bits.FOUR, [gradient]) - flat([gradient])).norm() < 1.5 * gradient.norm()
    assert not model.sent(Bits.FOUR, [None]).any()


@EACH
@pytest.mark.parametrize("number", [math.nan, -math.inf])
def test_a_move_says_whether_its_weights_are_finite(way, bits, number):
    model = Model()
    mirror, weights = Mirror(model.packers.weight_deltas, flat(model.drawn(0)), model.devices), model.drawn(1)
    weights[6][50, 7] = number
    assert [mirror.publish(index, bits, weights).is_finite for index in model.indices].count(False) == 1


@pytest.mark.parametrize("bits", [Bits.DENSE, Bits.FOUR], ids=str)
@pytest.mark.parametrize(
    "edit",
    [lambda t: t[0, :1].add_(1e-6), lambda t: t.neg_(), lambda t: t.copy_(t.flip(0))],
    ids=["one number", "signs", "order"],
)
def test_an_edit_after_a_piece_is_noticed(way, bits, edit):
    model = Model()
    mirror, tensors = Mirror(model.packers.weight_deltas, flat(model.drawn(0)), model.devices), model.drawn(1)
    assert not mirror.has_published(tensors)
    for index in model.indices:
        mirror.publish(index, bits, tensors)
    model.packed(bits, tensors)
    assert mirror.has_published(tensors)
    assert not model.remainder.changed(model.indices, tensors)
    edit(tensors[0])
    assert not mirror.has_published(tensors)
    assert model.remainder.changed(model.indices, tensors) == [0]


def test_only_complete_jobs_count_and_a_bucket_that_is_sent_again_counts_once():
    model = Model()
    total, gradients = GradientSum(model.packers.gradients, model.devices), [model.drawn(seed) for seed in range(4)]
    broken = model.packed(Bits.DENSE, [math.nan * each for each in gradients[0]])
    total.add("dead", 1, broken[1])
    total.add("a", 2, broken[2])
    for job, own in ("a", gradients[1]), ("b", gradients[2]):
        for index, piece in enumerate(model.packed(Bits.DENSE, own)):
            total.add(job, index, piece)
    due = flat(gradients[3]) + (flat(gradients[1]) + flat(gradients[2]))
    total.add_to(gradients[3], ["a", "b"])
    assert torch.equal(flat(gradients[3]), due)


class Launches(TorchDispatchMode):
    """Counts the operations on the meta device that would be kernels or copies on a GPU."""

    count = 0

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        is_download = op is torch.ops.aten.copy_.default and args[0].is_cpu and args[1].is_meta
        result = args[0].zero_() if is_download else op(*args, **kwargs or {})
        is_on_device = any(torch.is_tensor(t) and t.is_meta for t in tree_leaves((args, result)))
        self.count += is_on_device and not (op.is_view or "empty" in op.name())
        return result


@pytest.mark.parametrize(("is_gradient", "most"), [(False, 1500), (True, 3000)], ids=["move", "gradient"])
def test_coding_the_adapters_of_a_7b_model_launches_few_kernels(is_gradient, most, monkeypatch):
    monkeypatch.undo()
    layer = [(4096, 4096), (4096, 1024), (4096, 1024), (4096, 4096), (4096, 14336), (4096, 14336), (14336, 4096)]
    shapes = [shape for inputs, outputs in layer * 32 for shape in ((16, inputs), (outputs, 16))]
    packer = Packer(BucketLayout(shapes, [torch.float32] * len(shapes)), is_gradient)
    assert len({tuple(tile.shape for tile in bucket.tiles) for bucket in packer.buckets}) == 1
    tensors, state = [torch.empty(s, device="meta") for s in shapes], torch.empty(packer.buckets[0].size, device="meta")
    with Launches() as launches:
        packer.pack(0, Bits.FOUR, tensors, state)
    assert 0 < launches.count * len(packer.buckets) <= most
