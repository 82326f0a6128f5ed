"""The gradients of a large model on a CPU are dropped so that the next ones find their memory."""

import weakref

import torch
from torch import nn

from offbeat.kernels import heap
from offbeat.model.block_parameters import BlockParameters


def test_the_top_is_the_highest_ordinary_tensor_that_is_not_mapped_by_itself():
    low, high = sorted([torch.empty(100), torch.empty(100)], key=torch.Tensor.data_ptr)
    others = [torch.empty(heap.LARGEST, dtype=torch.uint8), torch.ones(3).to_sparse(), torch.empty(3, device="meta")]
    assert heap.top([high, *others, low], None) is high
    assert heap.top(others, low) is low


def test_one_dropped_gradient_exists_until_the_next_ones_are_dropped():
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    flat, dropped = BlockParameters(model), []
    for _ in range(3):
        model(torch.ones(3)).sum().backward()
        dropped += [weakref.ref(p.grad) for p in model.parameters()]
        flat.zero_grad()
        flat.zero_grad()
        assert [p.grad for p in model.parameters()] == [None] * 4
        assert sum(g() is not None for g in dropped) == sum(g() is not None for g in dropped[-4:]) == 1
