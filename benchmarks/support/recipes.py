"""Small training recipes on real data, each with the optimizer that is usual for its kind of model.

A step takes 10 to 20 ms of one core. Minibatch k is the same wherever it is computed.

A learning rate that is too low would flatter each method that raises it. Those of `gpt` and `muon` are the best of three
and of two that were tried on one machine.
"""

import hashlib
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import torch
from platformdirs import user_cache_path
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import parametrize
from torch.optim import SGD, Adam, AdamW, Optimizer

from offbeat.tasks import cifar, language, mnist, translation
from offbeat.tasks.data import folder
from offbeat.tasks.transformer import LanguageModel

CONTEXT, ROWS = 32, 12
"""The characters in a row of text, and the rows in a minibatch."""
PRETRAINING = 1200
"""Steps of the model that `lora` adapts."""


@dataclass
class Recipe:
    """A model, and all that trains it."""

    model: nn.Module
    optimizers: Sequence[Optimizer]
    schedule: Callable[[float], float]  # the factor of the learning rates at this fraction of the run
    loss: Callable[[], Tensor]  # of a random minibatch
    held_out: Callable[[], Tensor]  # the loss on data that it is not trained on
    clip: float | None = None  # the largest norm of a gradient
    rates: list[float] = field(init=False)  # of each group, at the peak of the schedule

    def __post_init__(self) -> None:
        self.rates = [group["lr"] for each in self.optimizers for group in each.param_groups]

    def scale_rates(self, factor: float) -> None:
        self.rates = [factor * rate for rate in self.rates]

    def loss_of(self, minibatch: int, seed: int) -> Tensor:
        torch.manual_seed(1_000_003 * seed + minibatch)
        return self.loss()

    def prepare(self, step: int, steps: int) -> None:
        """Clip the gradients, and set the learning rates for a ``step`` of a run with this many ``steps``."""
        groups = (group for each in self.optimizers for group in each.param_groups)
        for group, rate in zip(groups, self.rates, strict=True):
            group["lr"] = rate * self.schedule((step + 0.5) / steps)
        if self.clip is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.clip)

    def backward(self, minibatch: int, steps: int, seed: int) -> Tensor:
        """Compute and `prepare` a step of one ``minibatch``. Returns its loss."""
        (loss := self.loss_of(minibatch, seed)).backward()
        self.prepare(minibatch, steps)
        return loss

    def step(self) -> None:
        for each in self.optimizers:
            each.step()
            each.zero_grad()

    def train_alone(self, steps: int, seed: int, micro_batches: int = 1) -> None:
        for step in range(steps):
            for number in range(step * micro_batches, (step + 1) * micro_batches):
                (self.loss_of(number, seed) / micro_batches).backward()
            self.prepare(step, steps)
            self.step()

    @torch.no_grad()
    def evaluate(self) -> float:
        self.model.eval()
        torch.manual_seed(0)
        return float(self.held_out())


def build(name: str, seed: int) -> Recipe:
    """The recipe with this name, at its first weights. Raises `DataMissing`."""
    torch.manual_seed(seed)
    return RECIPES[name]()


def cache() -> Path:
    """The folder for results that only depend on this file and on torch."""
    version = hashlib.sha256(Path(__file__).read_bytes() + torch.__version__.encode()).hexdigest()[:12]
    (path := user_cache_path("offbeat", appauthor=False) / "recipes" / version).mkdir(parents=True, exist_ok=True)
    return path


# schedules


def cosine(done: float) -> float:
    return math.cos(math.pi / 2 * done) ** 2


def warm_cosine(done: float) -> float:
    """A warm-up in the first twentieth, and a cosine down to a tenth."""
    return min(20 * done, 0.1 + 0.9 * cosine(done))


def plateau(done: float) -> float:
    """Constant, and a line down to 0 in the last third."""
    return min(1.0, 3 * (1 - done))


# text


def on_text(model: nn.Module, train: Tensor, test: Tensor) -> tuple[Callable[[], Tensor], Callable[[], Tensor]]:
    """`Recipe.loss` and `Recipe.held_out` of a ``model`` that predicts the next character of texts [n]."""
    windows, held_out = train.long().unfold(0, CONTEXT + 1, 1), test.long().unfold(0, CONTEXT + 1, CONTEXT)

    def loss(rows: Tensor) -> Tensor:
        return language.loss(model(rows[:, :-1]), rows[:, 1:])

    return lambda: loss(windows[torch.randint(len(windows), (ROWS,))]), lambda: loss(held_out[:2000])


def small_gpt(plays: language.Corpus) -> LanguageModel:
    return LanguageModel(len(plays.vocabulary), CONTEXT, dim=64, layers=2, heads=4, dropout=0.0)


def gpt(rate: float = 1.2e-2) -> Recipe:
    """A GPT on Shakespeare's characters: AdamW, warm-up and cosine, clipping."""
    model = small_gpt(plays := language.characters(folder()))
    matrices, others = ([p for p in model.parameters() if (p.dim() == 2) == is_matrix] for is_matrix in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
    optimizer = AdamW(groups, lr=rate, betas=(0.9, 0.99))
    return Recipe(model, [optimizer], warm_cosine, *on_text(model, plays.train, plays.test), clip=1.0)


def brief() -> Recipe:
    """That GPT at half the rate, for runs of a few hundred steps. Their warm-up is too short for the full one."""
    return gpt(6e-3)


class Muon(Optimizer):
    """Nesterov momentum, orthogonalised by Newton-Schulz iterations (Jordan et al., 2024). ``torch.optim.Muon`` does these
    in bfloat16, which is slow on most CPUs."""

    def __init__(self, matrices: Iterable[Tensor], lr: float, momentum: float) -> None:
        super().__init__(matrices, {"lr": lr, "momentum": momentum})

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                average = self.state[p].setdefault("momentum_buffer", torch.zeros_like(p))
                average.lerp_(p.grad, 1 - group["momentum"])
                is_tall, x = p.shape[0] > p.shape[1], p.grad.lerp(average, group["momentum"])
                x = F.normalize(x.T if is_tall else x, dim=(0, 1))
                for _ in range(5):
                    square = x @ x.T
                    x = 3.4445 * x + (2.0315 * square @ square - 4.775 * square) @ x
                p.sub_(x.T * math.sqrt(p.shape[0] / p.shape[1]) if is_tall else x, alpha=group["lr"])


def muon() -> Recipe:
    """The same GPT: Muon for the matrices of its blocks, and AdamW for the rest."""
    model = small_gpt(plays := language.characters(folder()))
    hidden = {p: None for p in model.blocks.parameters() if p.dim() == 2}
    others = [p for p in model.parameters() if p not in hidden]
    optimizers = Muon(list(hidden), lr=0.02, momentum=0.95), AdamW(others, lr=4e-3, betas=(0.9, 0.95))
    return Recipe(model, optimizers, plateau, *on_text(model, plays.train, plays.test))


class Recurrent(nn.Module):
    def __init__(self, characters: int, width: int) -> None:
        super().__init__()
        self.embed, self.out = nn.Embedding(characters, width), nn.Linear(width, characters)
        self.lstm = nn.LSTM(width, width, num_layers=2, batch_first=True)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.out(self.lstm(self.embed(tokens))[0])


def lstm() -> Recipe:
    """An LSTM on the same text: SGD without momentum, at a rate that only clipping keeps stable."""
    plays = language.characters(folder())
    model = Recurrent(len(plays.vocabulary), 96)
    optimizer = SGD(model.parameters(), lr=10.0)
    return Recipe(model, [optimizer], plateau, *on_text(model, plays.train, plays.test), clip=0.25)


class LowRank(nn.Module):
    """Adds a trainable matrix of a low ``rank`` to a weight."""

    def __init__(self, weight: Tensor, rank: int) -> None:
        super().__init__()
        self.up = nn.Parameter(torch.zeros(len(weight), rank))
        self.down = nn.Parameter(torch.randn(rank, weight.shape[1]) / math.sqrt(weight.shape[1]))

    def forward(self, weight: Tensor) -> Tensor:
        return weight.addmm(self.up, self.down, alpha=2.0)


def lora() -> Recipe:
    """The trained GPT learns Multi30k's captions through adapters of rank 4: AdamW, a line down to 0, clipping."""
    if not (weights := cache() / "pretrained.pt").exists():
        with torch.random.fork_rng(devices=[]):
            (first := build("gpt", 0)).train_alone(PRETRAINING, 0)
        torch.save(first.model.state_dict(), part := weights.with_suffix(".part"))
        part.replace(weights)
    model = small_gpt(plays := language.characters(folder())).requires_grad_(False)
    model.load_state_dict(torch.load(weights))
    for layer in [each for each in model.blocks.modules() if isinstance(each, nn.Linear)]:
        parametrize.register_parametrization(layer, "weight", LowRank(layer.weight, 4))
    files, number = translation.MULTI30K.read(folder()), {c: k for k, c in enumerate(plays.vocabulary)}
    texts = (files[name].text() for name in ("train.en", "test_2016_flickr.en"))
    train, test = (torch.tensor([number[c] for c in text if c in number]) for text in texts)
    optimizer = AdamW([p for p in model.parameters() if p.requires_grad], lr=2e-3, weight_decay=0.01)
    return Recipe(model, [optimizer], lambda done: 1 - done, *on_text(model, train, test), clip=1.0)


# images


def halved(pixels: Tensor) -> Tensor:
    """Images of bytes [n, c, h, w] at half their size, from -1 to 1."""
    return F.avg_pool2d(pixels.float(), 2) / 127.5 - 1


def normalised_convolution(channels: int, width: int, kernel: int = 3, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels, width, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(width))


class Halving(nn.Module):
    """A residual block that halves the images and doubles their ``channels``."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.first = normalised_convolution(channels, 2 * channels, stride=2)
        self.second = normalised_convolution(2 * channels, 2 * channels)
        self.shortcut = normalised_convolution(channels, 2 * channels, kernel=1, stride=2)

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.shortcut(x) + self.second(F.relu(self.first(x))))


def resnet() -> Recipe:
    """A ResNet with batch norm on CIFAR-10 at half its size: SGD with momentum and weight decay, a cosine, crops."""
    (pixels, labels), (test_pixels, test_labels), _ = cifar.load10(folder())
    layers = normalised_convolution(3, 8), nn.ReLU(), Halving(8), Halving(16), nn.AdaptiveAvgPool2d(1), nn.Flatten()
    model = nn.Sequential(*layers, nn.Linear(32, 10))

    def loss() -> Tensor:
        rows = torch.randint(len(pixels), (64,))
        return F.cross_entropy(model(halved(cifar.crop_and_flip(pixels[rows], torch.default_generator))), labels[rows])

    optimizer = SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4)
    return Recipe(model, [optimizer], cosine, loss, lambda: F.cross_entropy(model(halved(test_pixels)), test_labels))


class Denoiser(nn.Module):
    """Predicts the noise in images [n, 1, h, w] from them and from the noise's level [n], which is from 0 to 1."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.level = nn.Sequential(nn.Linear(8, width), nn.SiLU(), nn.Linear(width, width))
        self.first, self.last = nn.Conv2d(1, width, 3, padding=1), nn.Conv2d(width, 1, 3, padding=1)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.GroupNorm(4, width), nn.SiLU(), nn.Conv2d(width, width, 3, padding=gap, dilation=gap))
            for gap in (1, 2, 4)
        )

    def forward(self, images: Tensor, level: Tensor) -> Tensor:
        x, shift = self.first(images), self.level(torch.cos(math.pi * level[:, None] * torch.arange(8)))
        for block in self.blocks:
            x = x + block(x + shift[:, :, None, None])
        return self.last(x)


def diffusion() -> Recipe:
    """A denoising diffusion model on MNIST at half its size: Adam, clipping."""
    (pixels, _), (test_pixels, _), _ = mnist.load(folder())
    model = Denoiser(16)

    def loss(images: Tensor) -> Tensor:
        level, noise = torch.rand(len(images)), torch.randn_like(images)
        angle = math.pi / 2 * level.view(-1, 1, 1, 1)
        return F.mse_loss(model(angle.cos() * images + angle.sin() * noise, level), noise)

    def drawn() -> Tensor:
        return loss(halved(pixels[torch.randint(len(pixels), (16,))]))

    optimizer = Adam(model.parameters(), lr=1e-3, betas=(0.9, 0.99))
    return Recipe(model, [optimizer], plateau, drawn, lambda: loss(halved(test_pixels[:4000])), clip=1.0)


RECIPES: dict[str, Callable[[], Recipe]] = {
    each.__name__: each for each in (gpt, brief, muon, resnet, lstm, diffusion, lora)
}
