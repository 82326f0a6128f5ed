"""Winograd's convolution equals the plain one."""

import pytest
import torch
from torch.nn import functional as F

import offbeat as ob
from offbeat.core.problem import Point
from offbeat.tasks.resnet import WinogradConv, resnet6


@pytest.mark.parametrize(("dtype", "limit"), [(torch.float64, 1e-12), (torch.float32, 3e-5)])
def test_its_values_and_gradients_are_those_of_conv2d(dtype, limit):
    torch.manual_seed(0)
    layer, x = WinogradConv(48, 64).to(dtype), torch.randn(5, 48, 4, 4, dtype=dtype, requires_grad=True)
    upstream = torch.randn(5, 64, 4, 4, dtype=dtype)
    ours, plain = (
        (y.detach(), *torch.autograd.grad(y, (x, layer.weight), upstream))
        for y in (layer(x), F.conv2d(x, layer.weight, padding=1))
    )
    for a, b in zip(ours, plain, strict=True):
        assert (a - b).norm() < limit * b.norm()


def test_its_network_computes_several_gradients_in_one_call():
    torch.manual_seed(0)
    data = torch.randint(256, (8, 3, 32, 32), dtype=torch.uint8), torch.arange(8)
    task = ob.Supervised(
        lambda: resnet6(10, (0.5,) * 3, (0.3,) * 3), F.cross_entropy, data, data, 4, dtype=torch.double
    )
    together, _ = task.grads([Point(task, task.x0(), worker, 0) for worker in (0, 1)])
    torch.testing.assert_close(together[1], task.grad(task.x0(), 1, 0)[0])
