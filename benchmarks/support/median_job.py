"""The median fine-tuning: its texts, and a model whose layers sleep for as long as a home GPU is assumed to need."""

import random
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .divided import balanced, share_of

BATCH, ACCUMULATION, PARAMETERS, RATE, CLIP = 2, 4, 42e6, 1e-4, 1.0
LAYERS, WIDTH, VOCABULARY = 16, 128, 32
PADDING, IGNORED = 0, -100
SHORTEST_PASS = 0.25
"""The seconds that a micro-batch takes on any GPU, however short its texts are."""
FORWARD = 1 / 3
"""The share of a micro-batch's time that its forward pass takes."""
SPELLS = 1.0, 4.0
"""The shortest and the longest spell of a PC whose speed varies, in seconds."""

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

    def seconds(self, tokens: int, speed: float) -> float:
        """Of a micro-batch with this many ``tokens``, padding included, on a PC of this ``speed``."""
        return max(SHORTEST_PASS, tokens / self.tokens_per_second / speed)

    def by_count(self, texts: Sequence[Example], speeds: Sequence[float], rank: int) -> list[Sequence[Example]]:
        """The micro-batches of one PC, if the ``texts`` of a step are divided by the PCs' ``speeds`` alone."""
        return self._micro_batches([texts[k] for k in share_of(rank, len(texts), speeds)])

    def by_length(self, texts: Sequence[Example], speeds: Sequence[float], rank: int) -> list[Sequence[Example]]:
        """The same if the script's own micro-batches are balanced by their lengths too. That needs one for each PC."""
        parts = self._micro_batches(texts)
        if len(parts) < len(speeds):
            return self.by_count(texts, speeds, rank)
        padded = [len(part) * max(len(text["input_ids"]) for text in part) for part in parts]
        return [parts[k] for k in balanced([[self.seconds(n, speed) for speed in speeds] for n in padded])[rank]]

    def _micro_batches(self, texts: Sequence[Example]) -> list[Sequence[Example]]:
        return [texts[first : first + self.batch] for first in range(0, len(texts), self.batch)]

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


class Spells:
    """The speed of a PC that has only the share ``slowed`` of its full speed for half of the time.

    A slow spell of a drawn length is followed by a fast one of the same length. So the mean speed is 1 even in a short run.
    The first call starts the spells, and the ``seed`` decides their lengths.
    """

    def __init__(self, slowed: float, seed: str, clock: Callable[[], float] = time.perf_counter) -> None:
        self._slow, self._fast = 2 * slowed / (1 + slowed), 2 / (1 + slowed)
        self._draw, self._clock = random.Random(seed), clock
        self._end: float | None = None  # of the present pair of spells
        self._length = 0.0

    def speed(self) -> float:
        """The present one, relative to the mean."""
        now = self._clock()
        if self._end is None:
            self._end = now
        while now >= self._end:
            self._length = self._draw.uniform(*SPELLS)
            self._end += 2 * self._length
        return self._slow if now < self._end - self._length else self._fast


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

    def __init__(self, parameters: float, spells: Spells) -> None:
        super().__init__()
        hidden = int(parameters / 2 / WIDTH)
        self.up, self.down = nn.Linear(WIDTH, hidden, bias=False), nn.Linear(hidden, WIDTH, bias=False)
        self._sleeper, self._spells = Sleeper(), spells

    def forward(self, x: Tensor, seconds: float) -> Tensor:
        """The forward and the backward pass take this many ``seconds`` together, at the PC's mean speed."""
        began = time.thread_time()
        change = self.down(self.up(x).tanh())
        spent = time.thread_time() - began

        def sleep(share: float) -> None:
            self._sleeper.sleep(share * (seconds / self._spells.speed() - spent / FORWARD))

        sleep(FORWARD)
        if change.requires_grad:
            change.register_hook(lambda _: sleep(1 - FORWARD))
        return x + change / LAYERS


class SleepingModel(nn.Module):
    """Predicts the tokens of a text from their mean embedding. It is called like a model of transformers.

    ``speed`` is the mean speed of its PC, relative to the fastest. ``spells`` vary it.
    """

    def __init__(self, workload: Workload, parameters: float, speed: float, spells: Spells) -> None:
        super().__init__()
        self.workload, self.speed = workload, speed
        self.on_pass: Callable[[Tensor], None] = lambda input_ids: None
        """Is called as a pass begins. With a hook in its place, a run would keep each step's last micro-batch at its first PC."""
        self.embedding = nn.Embedding(VOCABULARY, WIDTH, padding_idx=PADDING).requires_grad_(False)
        self.layers = nn.ModuleList(SleepingLayer(parameters / LAYERS, spells) for _ in range(LAYERS))

    def forward(
        self, input_ids: Tensor, labels: Tensor, num_items_in_batch: Tensor | float | None = None, **_: Any
    ) -> dict[str, Tensor]:
        self.on_pass(input_ids)
        seconds = self.workload.seconds(input_ids.numel(), self.speed)
        counts = labels != IGNORED
        x = self.embedding(input_ids).sum(1) / counts.sum(1, keepdim=True)
        for layer in self.layers:
            x = layer(x, seconds / LAYERS)
        losses = -x[:, :VOCABULARY].log_softmax(1).gather(1, input_ids) * counts
        return {"loss": losses.sum() / (counts.sum() if num_items_in_batch is None else num_items_in_batch)}
