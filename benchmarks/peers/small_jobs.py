"""Three small training scripts with tuned learning rates: ``python small_jobs.py JOB``. Each prints its held-out loss."""

import argparse
import math
from collections.abc import Callable, Iterable
from functools import cache, partial
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import offbeat as ob
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.tasks.data import folder
from offbeat.tasks.language import characters, windows
from offbeat.tasks.mnist import load

STEPS, BATCH, CONTEXT, WIDTH = 1000, 16, 16, 32
Examples = tuple[Tensor, Tensor]


class Letters(nn.Module):
    """A transformer with one layer."""

    def __init__(self, vocabulary: int = 65) -> None:
        super().__init__()
        self.token, self.place = nn.Embedding(vocabulary, WIDTH), nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.layer = nn.TransformerEncoderLayer(WIDTH, 2, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, vocabulary))
        self.mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.layer(self.token(x) + self.place, self.mask, is_causal=True)).transpose(1, 2)


def perceptron(*widths: int) -> nn.Module:
    layers = [(nn.Linear(a, b), nn.ReLU()) for a, b in pairwise(widths)]
    return nn.Sequential(*(layer for pair in layers for layer in pair))[:-1]


@cache
def text() -> list[Examples]:
    corpus = characters(folder())
    return [(x.long(), y.long()) for x, y in (windows(part, CONTEXT) for part in (corpus.train, corpus.test))]


@cache
def digits() -> list[Examples]:
    """MNIST with 14 x 14 pixels."""
    return [(F.avg_pool2d(x / 255, 2).flatten(1), y) for x, y in load(folder())[:2]]


def pixels() -> list[Examples]:
    return [(x, x) for x, _ in digits()]


class SmallJob(NamedTuple):
    data: Callable[[], list[Examples]]  # for training, and held out
    model: Callable[[], nn.Module]
    loss: Callable[[Tensor, Tensor], Tensor]
    optimizer: Callable[[Iterable[Tensor], float], torch.optim.Optimizer]
    lr: float
    clip: float | None = None


JOBS = {
    "transformer": SmallJob(text, Letters, F.cross_entropy, partial(torch.optim.AdamW, betas=(0.9, 0.95)), 2e-2, 1.0),
    "autoencoder": SmallJob(
        pixels, partial(perceptron, 196, 64, 16, 64, 196), F.binary_cross_entropy_with_logits, torch.optim.Adam, 2e-2
    ),
    "classifier": SmallJob(
        digits, partial(perceptron, 196, 64, 64, 10), F.cross_entropy, partial(torch.optim.SGD, momentum=0.9), 0.05
    ),
}


def train(job: SmallJob, seed: int, steps: int = STEPS, rendezvous: Rendezvous | None = None) -> float:
    """The held-out loss after a linear warm-up over 5 % of the ``steps``, and a cosine decay."""
    torch.manual_seed(seed)
    (inputs, targets), (held_inputs, held_targets) = job.data()
    model, batches = job.model(), torch.randint(len(inputs), (steps, BATCH))
    optimizer = job.optimizer(model.parameters(), job.lr)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(20 * (k + 1) / steps, (1 + math.cos(math.pi * k / steps)) / 2)
    )
    replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler, rendezvous=rendezvous)
    for step in replica.steps(steps):
        loss = job.loss(model(inputs[batches[step]]), targets[batches[step]])
        loss.backward()
        if job.clip is not None:
            nn.utils.clip_grad_norm_(model.parameters(), job.clip)
        replica.step(loss)
        scheduler.step()
    replica.finish()
    with torch.no_grad():
        return job.loss(model(held_inputs), held_targets).item()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", choices=JOBS)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    print(f"held-out loss {train(JOBS[args.job], args.seed):.5f}")
