"""Gradients that a scaler has not unscaled are divided before the step."""

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from offbeat.replica.optim.mixed_precision import unscaling


class Operations(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.count += not func.is_view
        return func(*args, **(kwargs or {}))


def test_unscaling_takes_one_operation_for_each_kind_of_gradient():
    gradients = [torch.full((3,), 8.0, dtype=dtype) for dtype in (torch.float32, torch.bfloat16) * 20]
    gradients.append(torch.full((3,), 8.0).to_sparse())
    parameters = [torch.zeros(3, dtype=g.dtype, requires_grad=True) for g in gradients]
    for p, gradient in zip(parameters, gradients, strict=True):
        p.grad = gradient
    optimizer = torch.optim.SGD([*parameters, torch.zeros(1, requires_grad=True)], 0.1)
    with Operations() as operations, unscaling([optimizer], 4.0):
        assert operations.count == 3
    assert all(p.grad.to_dense().tolist() == [2.0] * 3 for p in parameters)
