"""Seven recipes for one machine: a task, an optimizer with its schedule, and a length."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ..core.descent import SGD, Adam, AdamW, Rule
from ..core.method import Local
from ..core.problem import Point
from ..core.schedule import Cosine, MultiStep, Schedule, Warmup
from ..simulator.cluster import Cluster
from ..simulator.simulate import simulate
from ..tasks import Cifar10, MnistMLP, Recipe, Supervised, TinyShakespeare, language, mnist
from ..tasks.data import folder


class Training(NamedTuple):
    """A recipe: the task, the optimizer and the number of steps with which a user would train on one machine."""

    task: Recipe
    parameters: int
    rule: Rule
    """Its schedule has a step for each gradient."""
    gradients: int
    about: str


def cosine(steps: int) -> Schedule:
    """A warm-up over a twentieth of the run, times half a cosine down to 0."""
    return Warmup(steps // 20) * Cosine(steps)


PLAYS = TinyShakespeare(dim=32, layers=1, heads=2, context=16, batch=8, eval_windows=2000)


@dataclass(frozen=True)
class PlaysToWikipedia(Recipe):
    """Fine-tunes the transformer that was trained on `PLAYS` on WikiText-2, reduced to the characters that it knows."""

    seed: int = 0

    def build(self) -> Supervised:
        number = {c: k for k, c in enumerate(language.characters(folder()).vocabulary)}
        corpus = language.words(language.WIKITEXT2, folder())

        def spelled(words: Tensor) -> tuple[Tensor, Tensor]:
            text = " ".join(word for k in words.tolist() if not (word := corpus.vocabulary[k]).startswith("<"))
            return language.windows(torch.tensor([number[c] for c in text if c in number]), PLAYS.context)

        train, test = spelled(corpus.train[:100_000]), spelled(corpus.test[:8000])
        plays = _pretrained(PLAYS, AdamW(0.01 * cosine(2000)), 2000, folder())
        return replace(plays, train=train, test=test, seed=self.seed)


class SmallDigitNet(nn.Sequential):
    """Two convolutions with strides: pixels ``uint8 Tensor[n, 1, 28, 28]`` in, scores ``Tensor[n, 10]`` out."""

    def __init__(self) -> None:
        convolutions = nn.Conv2d(1, 12, 4, stride=4), nn.ReLU(), nn.Conv2d(12, 24, 3, stride=2), nn.ReLU()
        super().__init__(*convolutions, nn.Flatten(), nn.Linear(216, 48), nn.ReLU(), nn.Linear(48, 10))

    def forward(self, pixels: Tensor) -> Tensor:
        return super().forward(pixels / 128 - 0.25)  # type: ignore[no-any-return, no-untyped-call]


@dataclass(frozen=True)
class UprightDigits(mnist.Mnist):
    """MNIST with a `SmallDigitNet`, on which `MirroredDigits` pretrains."""

    model = SmallDigitNet


@dataclass(frozen=True)
class MirroredDigits(Recipe):
    """Fine-tunes a convolutional network that was trained on MNIST on the mirror images of its digits."""

    seed: int = 0

    def build(self) -> Supervised:
        data = mnist.load(folder())
        train, test = ((images.flip(3), labels) for images, labels in (data.train, data.test))
        upright = _pretrained(UprightDigits(batch=16), AdamW(0.01 * cosine(1000)), 1000, folder())
        return replace(upright, train=train, test=test, seed=self.seed)


class LetterLSTM(nn.Module):
    """Characters ``Tensor[n, t]`` in, scores of the next ones ``Tensor[n, t, letters]`` out."""

    def __init__(self, letters: int, width: int = 32) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(letters, width), nn.Linear(width, letters)
        self.lstm = nn.LSTM(width, width, batch_first=True)
        for weight in (self.embed.weight, self.head.weight):
            nn.init.uniform_(weight, -0.1, 0.1)

    def forward(self, text: Tensor) -> Tensor:
        return self.head(self.lstm(self.embed(text))[0])  # type: ignore[no-any-return]


@dataclass(frozen=True)
class RecurrentPlays(Recipe):
    """An LSTM learns the text of `PLAYS`. Its gradient norm is clipped to ``clip``."""

    seed: int = 0
    clip: float = 0.25

    def build(self) -> Supervised:
        letters = len(language.characters(folder()).vocabulary)
        return replace(PLAYS.problem, model=partial(LetterLSTM, letters), batch=16, seed=self.seed)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        return self._clipped(*super().grad(x, worker, step))

    def grads(self, points: Sequence[Point]) -> tuple[Tensor, Tensor]:
        return self._clipped(*super().grads(points))

    def threaded_grad(self, point: Point) -> None:
        return None  # that gradient would not be clipped

    def _clipped(self, g: Tensor, loss: Tensor) -> tuple[Tensor, Tensor]:
        return g * (self.clip / g.norm(dim=-1, keepdim=True)).clamp(max=1.0), loss


@dataclass(frozen=True)
class NoisyDigits(Recipe):
    """A perceptron removes noise of a random strength from MNIST's digits, at half their size."""

    seed: int = 0

    def build(self) -> Supervised:
        data = mnist.load(folder())
        train, test = (
            nn.functional.avg_pool2d(x / 127.5 - 1, 2).flatten(1) for x in (data.train[0], data.test[0][:2000])
        )
        noisy = _with_noise(test, torch.Generator().manual_seed(0))
        return Supervised(
            _denoiser, nn.functional.mse_loss, (train, train), (noisy, test), 16, self.seed, {}, _with_noise
        )


def _denoiser() -> nn.Module:
    return nn.Sequential(nn.Linear(196, 64), nn.SiLU(), nn.Linear(64, 64), nn.SiLU(), nn.Linear(64, 196))


def _with_noise(images: Tensor, generator: torch.Generator) -> Tensor:
    """``images`` [n, pixels] as a diffusion model sees them: each is mixed with its own share of noise."""
    signal = torch.rand(len(images), 1, generator=generator)
    return signal.sqrt() * images + (1 - signal).sqrt() * torch.randn(images.shape, generator=generator)


@cache
def _pretrained(task: Recipe, rule: Rule, gradients: int, data: Path) -> Supervised:
    """The problem of ``task`` with a model pretrained on it, once for each process and folder of ``data``."""
    x = simulate(Local(rule), task, Cluster(1), gradients=gradients).x
    return replace(task.problem, model=partial(_with_weights, task.problem.model, x))


def _with_weights(model: Callable[[], nn.Module], x: Tensor) -> nn.Module:
    module = model()
    nn.utils.vector_to_parameters(x.clone(), module.parameters())
    return module


RECIPES = {
    "digits": Training(
        MnistMLP(batch=16),
        59_594,
        SGD(0.03 * cosine(1536), momentum=0.9, weight_decay=1e-4),
        1536,
        "a perceptron with batch norm on MNIST, momentum SGD",
    ),
    "images": Training(
        Cifar10("convnet", batch=8, augment=False, eval_images=2000),
        25_114,
        SGD(0.1 * cosine(1024), momentum=0.9, nesterov=True, weight_decay=5e-4),
        1024,
        "three convolutions on CIFAR-10, Nesterov SGD",
    ),
    "plays": Training(
        PLAYS,
        15_360,
        AdamW(0.01 * cosine(1536), betas=(0.9, 0.95), weight_decay=0.1),
        1536,
        "a transformer on Tiny Shakespeare, AdamW",
    ),
    "careful": Training(
        PlaysToWikipedia(),
        15_360,
        AdamW(0.0003),
        512,
        "that transformer fine-tuned on WikiText-2, AdamW at a constant rate",
    ),
    "mirrored": Training(
        MirroredDigits(),
        13_726,
        SGD(0.03 * cosine(768), momentum=0.9),
        768,
        "two convolutions fine-tuned on mirrored MNIST, momentum SGD",
    ),
    "recurrent": Training(
        RecurrentPlays(),
        12_673,
        SGD(20.0 * MultiStep((512, 768), 0.25)),
        1024,
        "an LSTM on Tiny Shakespeare, clipped SGD at the rate 20 of PyTorch's example",
    ),
    "denoising": Training(
        NoisyDigits(),
        29_508,
        Adam(0.001),
        1024,
        "a perceptron that denoises MNIST, Adam at its constant default rate",
    ),
}
"""The last two have the rates of common scripts. Each other rate is the best for one machine among 1 and 3 times the
powers of ten, and that of ``careful`` is a tenth of it."""
