"""The work of `slow_links`: a transformer of 0.25 M parameters. A gradient lasts 0.1 s, and 0.4 s at learner 3."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch
from torch import nn
from torch.nn import functional as F

TOKENS, WORDS, WIDTH = 32, 256, 64
"""Tokens of a minibatch, the size of the vocabulary, and that of an embedding."""


def net() -> nn.Module:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    blocks = [nn.TransformerEncoderLayer(WIDTH, 4, 288, dropout=0.0) for _ in range(4)]
    return nn.Sequential(nn.Embedding(WORDS, WIDTH), *blocks, nn.Linear(WIDTH, WORDS))


def train(model: nn.Module, step: Callable[[], object], rank: int) -> None:
    """Train on random tokens for ever. After each step, print the time, and the seconds that the step has waited.

    These are all seconds beyond those of the gradient and the processor time of ``step``.
    """
    pace = 0.4 if rank == 3 else 0.1
    while True:
        until = time.monotonic() + pace
        tokens = torch.randint(WORDS, (TOKENS,))
        F.cross_entropy(model(tokens), tokens.roll(-1)).backward()
        time.sleep(max(0.0, until - time.monotonic()))
        before = time.thread_time()
        step()
        computed, now = time.thread_time() - before, time.monotonic()
        print(now, now - until - computed, flush=True)
