"""Rounding to the weights' dtypes has no bias, and is the same however a vector is kept."""

import math

import pytest
import torch

from offbeat.kernels.encoding import rounded
from offbeat.kernels.vector import Vector, dense

NARROW = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
WIDE = pytest.mark.parametrize("wide", [torch.float32, torch.float64])


@NARROW
@WIDE
@pytest.mark.parametrize("share", [0.1, 0.45, -0.3])
@pytest.mark.parametrize("start", [1.5, -1.5])
def test_a_share_of_a_unit_moves_that_share_of_the_weights(dtype, wide, share, start):
    unit = torch.finfo(dtype).eps
    moves = (rounded(torch.full((500,), start + share * unit, dtype=wide), [500], [dtype]) - start) / unit
    assert set(moves.tolist()) == {0.0, math.copysign(1, share)}
    assert float(moves.mean()) == pytest.approx(share, abs=0.01)


@NARROW
@WIDE
def test_the_weights_hold_the_result_and_it_stays(dtype, wide):
    x = torch.randn(4000, dtype=wide) * 10.0 ** torch.linspace(-42, 3, 4000, dtype=wide)
    x[:4] = torch.tensor([0.0, math.inf, -math.inf, math.nan])
    once = rounded(x, [4000], [dtype])
    for same in once.to(dtype).to(wide), rounded(once, [4000], [dtype]):
        torch.testing.assert_close(same, once, rtol=0, atol=0, equal_nan=True)
    info = torch.finfo(dtype)
    torch.testing.assert_close(once, x, rtol=info.eps, atol=info.tiny * info.eps, equal_nan=True)


def test_each_tensor_has_its_own_dtype_whatever_the_blocks(monkeypatch):
    x, sizes, dtypes = torch.randn(300), [70, 100, 130], [torch.bfloat16, torch.float32, torch.float16]
    whole = rounded(x, sizes, dtypes)
    for part, own, dtype in zip(whole.split(sizes), x.split(sizes), dtypes, strict=True):
        assert torch.equal(part.to(dtype).float(), part)
        assert torch.equal(part, own) == (dtype is torch.float32)
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", 64)
    assert torch.equal(dense(rounded(Vector.of(x), sizes, dtypes)), whole)
    assert rounded(x, [300], [torch.float32]) is x
