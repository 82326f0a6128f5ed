"""The median fine-tuning: its texts, and a model whose layers sleep for as long as a home GPU is assumed to need."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

BATCH, ACCUMULATION, PARAMETERS, RATE, CLIP = 2, 4, 42e6, 1e-4, 1.0
LAYERS, WIDTH, VOCABULARY = 16, 128, 32
PADDING, IGNORED = 0, -100
SHORTEST_PASS = 0.25
"""The seconds that a micro-batch takes on any GPU, however short its texts are."""
FORWARD = 1 / 3
"""The share of a micro-batch's time that its forward pass takes."""

Example = dict[str, list[int]]


class Workload(NamedTuple):
    """A kind of training data, and how a run trains on it."""

    about: str
    quantiles: dict[float, int]  # of the tokens in a text, from 0 to 1
    tokens_per_second: float  # on the fastest PC, with padding
    batch: int = BATCH
    accumulation: int = ACCUMULATION
    parameters: float = PARAMETERS

    def length_at(self, share: float) -> int:
        """The quantile for a ``share`` between 0 and 1."""
        below, above = max(q for q in self.quantiles if q <= share), min(q for q in self.quantiles if q > share)
        shorter, longer = self.quantiles[below], self.quantiles[above]
        return round(shorter + (longer - shorter) * (share - below) / (above - below))

    def examples(self, steps: int, seed: int) -> list[Example]:
        """The texts of a run, in its order. Their lengths are evenly spaced quantiles, so each seed has the same ones."""
        draw, count = random.Random(seed), steps * self.accumulation * self.batch
        lengths = draw.sample([self.length_at((k + 0.5) / count) for k in range(count)], count)
        # Each text has only the first few tokens of the vocabulary, so there is something to learn.
        return [{"input_ids": draw.choices(range(1, draw.randrange(4, VOCABULARY)), k=n)} for n in lengths]


ALPACA = {
    0: 43,
    0.1: 60,
    0.2: 69,
    0.3: 83,
    0.4: 119,
    0.5: 158,
    0.6: 206,
    0.7: 267,
    0.8: 337,
    0.95: 445,
    0.99: 565,
    1: 839,
}
"""Quantiles of the 999 texts of LLaMA-Factory's ``alpaca_en_demo``, in tokens of GPT-2, plus 30 for a prompt's template."""
WORKLOADS = {
    "alpaca": Workload("texts of uneven length", ALPACA, 1000),
    "packed": Workload("packed texts", {0: 1024, 1: 1024}, 3000),
    "plain": Workload("no accumulation", ALPACA, 1500, batch=8, accumulation=1, parameters=21e6),
}


def collate(examples: Sequence[Example]) -> dict[str, Tensor]:
    rows = [torch.tensor(example["input_ids"]) for example in examples]
    tokens = nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=PADDING)
    return {"input_ids": tokens, "labels": tokens.masked_fill(tokens == PADDING, IGNORED)}


class Sleeper:
    """Sleeps for given times. What one sleep takes too long is taken off the next, so that the errors do not add up."""

    def __init__(self) -> None:
        self._excess = 0.0

    def sleep(self, seconds: float) -> None:
        began, due = time.perf_counter(), seconds - self._excess
        time.sleep(max(0.0, due))
        self._excess = time.perf_counter() - began - due


class SleepingLayer(nn.Module):
    """A residual layer with about this many ``parameters``.

    Its sleep hides only its own arithmetic. So a hook that computes or waits makes the pass longer, as it would on a GPU.
    """

    def __init__(self, parameters: float) -> None:
        super().__init__()
        hidden = int(parameters / 2 / WIDTH)
        self.up, self.down = nn.Linear(WIDTH, hidden, bias=False), nn.Linear(hidden, WIDTH, bias=False)
        self._sleeper = Sleeper()

    def forward(self, x: Tensor, seconds: float) -> Tensor:
        """The forward and the backward pass take this many ``seconds`` together."""
        began = time.thread_time()
        change = self.down(self.up(x).tanh())
        rest = FORWARD * seconds - (time.thread_time() - began)
        self._sleeper.sleep(rest)
        if change.requires_grad:
            change.register_hook(lambda _: self._sleeper.sleep(rest * (1 - FORWARD) / FORWARD))
        return x + change / LAYERS


class SleepingModel(nn.Module):
    """Predicts the tokens of a text from their mean embedding. It is called like a model of transformers.

    ``speed`` is that of its PC, relative to the fastest.
    """

    def __init__(self, workload: Workload, parameters: float, speed: float) -> None:
        super().__init__()
        self.workload, self.speed = workload, speed
        self.embedding = nn.Embedding(VOCABULARY, WIDTH, padding_idx=PADDING).requires_grad_(False)
        self.layers = nn.ModuleList(SleepingLayer(parameters / LAYERS) for _ in range(LAYERS))

    def forward(
        self, input_ids: Tensor, labels: Tensor, num_items_in_batch: Tensor | float | None = None, **_: Any
    ) -> dict[str, Tensor]:
        seconds = max(SHORTEST_PASS, input_ids.numel() / self.workload.tokens_per_second / self.speed)
        counts = labels != IGNORED
        x = self.embedding(input_ids).sum(1) / counts.sum(1, keepdim=True)
        for layer in self.layers:
            x = layer(x, seconds / LAYERS)
        losses = -x[:, :VOCABULARY].log_softmax(1).gather(1, input_ids) * counts
        return {"loss": losses.sum() / (counts.sum() if num_items_in_batch is None else num_items_in_batch)}
