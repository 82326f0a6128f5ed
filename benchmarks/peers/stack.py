"""The work of the benchmark `size`: a stack of linear layers, whose gradient costs little beside an exchange.

It needs only torch, in any environment. Its size and the number of rounds are in environment variables.
"""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

PERIOD = 4
"""Steps in a round: between two averages, for methods that have a period."""
LAYERS = 12
"""The least number of layers."""
LR = 1e-5


def shape(parameters: int) -> tuple[int, int]:
    """The number of layers and their width, for a model of about a given number of parameters."""
    width = min(1000, int((parameters / LAYERS) ** 0.5))
    return round(parameters / (width * (width + 1))), width


def size(parameters: int) -> int:
    """The exact number of parameters of that model."""
    layers, width = shape(parameters)
    return layers * width * (width + 1)


def parameters() -> int:
    return int(os.environ["BENCH_PARAMETERS"])


def model() -> nn.Sequential:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    layers, width = shape(parameters())
    net = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    for layer in net:
        layer.weight.data.mul_(3**0.5)  # keeps the norm, so that gradients do not vanish into slow denormal numbers
    return net


def adamw(net: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(net.parameters(), LR, fused=True)


def train(net: nn.Module, optimizer: Any) -> None:
    """Train, and report the seconds of each step and of the optimizer in it."""
    width = shape(parameters())[1]

    def gradient() -> None:
        optimizer.zero_grad()
        x = torch.randn(1, width)
        (net(x) - x).square().mean().backward()

    report(optimizer.step, gradient, PERIOD)


def report(act: Callable[[], object], before: Callable[[], object], steps: int = 1) -> None:
    """Call ``before`` and ``act`` in turn, ``steps`` times in each round. Write the seconds of ``act``, and those of
    both, to a file with the ID of this process. The first round warms up, and is left out."""
    acting, whole = [], []
    for _ in range((1 + int(os.environ["BENCH_ROUNDS"])) * steps):
        start = time.perf_counter()
        before()
        middle = time.perf_counter()
        act()
        acting.append((end := time.perf_counter()) - middle)
        whole.append(end - start)
    Path(f"{os.getpid()}.times").write_text(json.dumps({"acting": acting[steps:], "whole": whole[steps:]}))
