"""Compiled copies from a script's tensors, additions to them, and the memory for the copies."""

from collections import Counter, defaultdict
from itertools import accumulate

import pytest
import torch

from offbeat.kernels import blocks, compiler, pages
from offbeat.kernels.home import Direct


def direct(tensors, dtype=torch.float32):
    compiler.prepare(with_codecs=False)
    return Direct.of(tensors, list(accumulate((t.numel() for t in tensors), initial=0)), dtype)


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_blocks_are_copied_and_added_across_the_ends_of_tensors(dtype):
    tensors = [torch.randn(shape, dtype=dtype) for shape in (3, (10, 70), 0, 1, blocks.BLOCK, 61)]
    x, vector = torch.cat([t.view(-1) for t in tensors]), direct(tensors, dtype)
    expected, change = x.split(blocks.BLOCK), torch.randn_like(x)
    indices = [*range(1, len(expected), 2), len(expected) - 1]
    copies = vector.copy_out(indices)
    vector.add(change.split(blocks.BLOCK))
    assert all(torch.equal(copy, expected[k]) for copy, k in zip(copies, indices, strict=True))
    assert torch.equal(torch.cat([t.view(-1) for t in tensors]), x + change)
    assert all(t._version for t in tensors), "autograd must see the change"


@pytest.mark.parametrize("length", [0, 1, 63, 64, 65, 127, 1000])
def test_a_copy_past_the_cache_writes_exactly_its_bytes_at_any_address(length):
    loaded, source = compiler.compiler(), torch.randint(1, 256, (length + 1,), dtype=torch.uint8)
    for start in range(65):
        target = torch.zeros(length + 200, dtype=torch.uint8)
        loaded.run([loaded.stream, 3, source.data_ptr() + 1, target.data_ptr() + start, length])
        assert torch.equal(target, torch.nn.functional.pad(source[1:], (start, 200 - start)))


@pytest.mark.parametrize("odd", [torch.ones(3, 4).T, torch.ones(3, dtype=torch.bfloat16), torch.ones(3, device="meta")])
def test_other_tensors_are_left_to_torch(odd):
    assert direct([torch.ones(3), odd]) is None


def test_warming_adds_only_what_the_pool_lacks_and_changes_no_tensor(monkeypatch):
    monkeypatch.setattr(pages, "_free", defaultdict(list))
    monkeypatch.setattr(pages, "_places", Counter())
    size = 1 << 18
    used = [pages.empty(size, torch.float32).fill_(1)]
    steps = pages.warming(4 * size, 24)
    next(steps)
    used += [pages.empty(size, torch.float32).fill_(1) for _ in range(5)]
    assert len(list(steps)) == 22
    assert all(t.all() for t in used)
    monkeypatch.setattr(pages, "_add_slab", None)
    used += [pages.empty(size, torch.float32) for _ in range(18)]
    assert len({t.data_ptr() for t in used}) == 24
