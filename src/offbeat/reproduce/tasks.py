"""The tasks of the papers' studies. Their networks are tiny, so each worker can take as many steps as in a paper."""

from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ..tasks import Recipe, Supervised, digits, language, mnist
from ..tasks.data import folder

Examples = tuple[Tensor, Tensor]
"""Inputs and targets."""
CONTEXT = 4
"""Letters from which `Letters` predicts the next one."""


@dataclass(frozen=True)
class Letters(Recipe):
    """A perceptron of 3,721 parameters predicts a letter of Tiny Shakespeare from the four before it.

    It cannot memorise its 250,000 examples, so its loss shows how well it was optimised. The trivial predictor counts
    pairs of letters.
    """

    batch: int = 32
    seed: int = 0

    def build(self) -> Supervised:
        corpus = language.characters(folder())
        train, test = map(_next_letters, (corpus.train, corpus.test))
        model = partial(_letter_net, len(corpus.vocabulary))
        problem = Supervised(
            model, F.cross_entropy, train, test, self.batch, self.seed, provenance=corpus.provenance, chunk=2000
        )
        return _with_controls(problem, counts_pairs=True)


@dataclass(frozen=True)
class SmallMnist(Recipe):
    """A perceptron 64-32-32-10 classifies MNIST at 8 x 8 pixels. The trivial predictor counts labels."""

    batch: int = 128
    batch_norm: bool = True
    seed: int = 0

    def build(self) -> Supervised:
        data = mnist.load(folder())
        train, test = ((_shrunk(images), labels) for images, labels in (data.train, data.test))
        model = partial(_digit_net, self.batch_norm)
        problem = Supervised(
            model, F.cross_entropy, train, test, self.batch, self.seed, provenance=data.provenance, chunk=2500
        )
        return _with_controls(problem)


@dataclass(frozen=True)
class ShiftedDigits(Recipe):
    """The network of `SmallMnist` on scikit-learn's digits, each in nine positions. It needs no files.

    The plain digits are so easy that most methods end alike.
    """

    batch: int = 32
    batch_norm: bool = True
    seed: int = 0

    EXAMPLES: ClassVar = 9 * digits.TRAIN

    def build(self) -> Supervised:
        data = digits.load()
        train, test = (_shifted(*examples) for examples in (data.train, data.test))
        model = partial(_digit_net, self.batch_norm)
        problem = Supervised(
            model, F.cross_entropy, train, test, self.batch, self.seed, provenance=data.provenance, chunk=2000
        )
        return _with_controls(problem)


@dataclass(frozen=True)
class Controlled(Recipe):
    """Adds a study's controls to a built-in task: validation data, and a trivial predictor that counts labels."""

    task: Recipe
    seed: int = 0

    def build(self) -> Supervised:
        return _with_controls(replace(cast(Any, self.task), seed=self.seed).build())


@dataclass(frozen=True)
class HeldOut(Recipe):
    """A task for tuning. It trains on nine tenths of its training set, and is evaluated only on the last tenth."""

    task: Recipe
    seed: int = 0

    def build(self) -> Supervised:
        problem: Supervised = replace(cast(Any, self.task), seed=self.seed).build()
        inputs, targets = cast(Examples, problem.train)
        kept = len(inputs) * 9 // 10
        held = inputs[kept:], targets[kept:]
        return replace(problem, train=(inputs[:kept], targets[:kept]), test=held, validation=held)


def _next_letters(text: Tensor) -> Examples:
    windows = text.long().unfold(0, CONTEXT + 1, CONTEXT)
    return windows[:, :CONTEXT].contiguous(), windows[:, CONTEXT].contiguous()


def _letter_net(letters: int) -> nn.Module:
    hidden = nn.Linear(8 * CONTEXT, 32)
    return nn.Sequential(nn.Embedding(letters, 8), nn.Flatten(), hidden, nn.ReLU(), nn.Linear(32, letters))


def _shrunk(images: Tensor) -> Tensor:
    """Images [n, 1, 28, 28] without their empty border, as 64 normalised pixels each."""
    return (F.avg_pool2d(images[..., 2:26, 2:26] / 255, 3).flatten(1) - 0.1307) / 0.3081


def _shifted(images: Tensor, labels: Tensor) -> Examples:
    """Images [n, 64], each moved by up to a pixel in both directions. With an even n, the copies of an image are all
    at even places or all at odd ones, so that `_with_controls` keeps them together."""
    padded = F.pad(images.view(-1, 8, 8), (1, 1, 1, 1), value=float(images.min()))
    copies = [padded[:, down : down + 8, right : right + 8] for down in range(3) for right in range(3)]
    return torch.cat(copies).flatten(1), labels.repeat(len(copies))


def _digit_net(batch_norm: bool) -> nn.Module:
    layers: list[nn.Module] = []
    for size in (64, 32):
        layers += [nn.Linear(size, 32), nn.BatchNorm1d(32) if batch_norm else nn.Identity(), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(32, 10))


def _with_controls(problem: Supervised, counts_pairs: bool = False) -> Supervised:
    """``problem`` with every second test example as validation data, and with the figures of a trivial predictor."""
    inputs, targets = cast(Examples, problem.test)
    test = inputs[::2], targets[::2]
    trivial = counted(cast(Examples, problem.train), test, counts_pairs)
    return replace(problem, test=test, validation=(inputs[1::2], targets[1::2]), finish=partial(_beside, trivial))


def _beside(trivial: dict[str, float], _: nn.Module, means: dict[str, float]) -> dict[str, float]:
    return means | trivial


def counted(train: Examples, test: Examples, counts_pairs: bool) -> dict[str, float]:
    """The test figures of a predictor that counts targets, or pairs of the last input and the target."""

    def cells(inputs: Tensor, targets: Tensor) -> Examples:
        column = targets.flatten().long()
        return inputs[:, -1] if counts_pairs else torch.zeros_like(column), column

    seen = cells(*train)
    given, wanted = cells(*test)
    size = 1 + max(int(numbers.max()) for numbers in (*seen, given, wanted))
    counts = torch.full((size if counts_pairs else 1, size), 0.1, dtype=torch.float64)  # no target is impossible
    counts.index_put_(seen, counts.new_ones(()), accumulate=True)
    shares = counts / counts.sum(1, keepdim=True)
    return {
        "trivial_loss": -float(shares[given, wanted].log().mean()),
        "trivial_accuracy": float((shares.argmax(1)[given] == wanted).double().mean()),
    }
