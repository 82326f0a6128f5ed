"""The study of the automatic mode: how much sooner N machines reach the loss of one, with that machine's settings.

It compares the automatic mode and the methods of papers on seven *recipes*. Each is a task, an optimizer with its
schedule, and a number of steps, as a user would have them for one machine.

The constants of whole steps were fitted to these recipes, and their rivals are not tuned. Messages cost no processor
time. Seeds often differ by a fifth, and for the small transformer by a factor of two.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from statistics import geometric_mean
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from ..auto.choice import Automatic
from ..core.descent import SGD, Adam, AdamW, Rule
from ..core.method import Local, Method
from ..core.problem import Point
from ..core.schedule import Cosine, MultiStep, Schedule, Warmup, scaled
from ..core.server_optimizer import with_server_rule
from ..experiment import Cell, Grid, Key
from ..methods import GEM, AllReduce, DanaGA, DanaZero, SlowMo
from ..simulator.cluster import Cluster, Crashes, Fault, Straggler
from ..simulator.network import Network
from ..simulator.simulate import simulate
from ..simulator.speed import Gamma
from ..simulator.speedup import Speedup, fastest_step, lengths, speedup_at, stretched
from ..tasks import Cifar10, MnistMLP, Recipe, Supervised, TinyShakespeare, language, mnist
from ..tasks.data import folder
from .study import Finding, Scale, Study, as_they_are, finding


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


if TYPE_CHECKING:
    from matplotlib.figure import Figure

AUTO, MEAN = "automatic", "geometric mean"
EQUAL, UNEVEN, CRASHES = "equal", "uneven", "crashes"
FAST = 0.01
LINKS = FAST, 7.0, 35.0
"""The steps for which the dense model is on a link. On a gigabit LAN, a small Llama takes 7, and BERT 35."""
SPEED = Gamma(mean=1.0, cv=0.02)
PEERS = 8
"""The number of equal workers with which other methods are run too."""
NO_HARM, NO_RETREAT = 0.95, 0.9
"""The least speed-up of any fleet, and its least share of the speed-up of a smaller one."""
LONGER: dict[Scale, int] = {"laptop": 1, "paper": 10}


def with_momentum(rule: Rule) -> Rule:
    """Adapt ``rule`` for a method that needs momentum. Plain SGD gets 0.9, and lr / 10 to keep its step size."""
    if isinstance(rule, SGD) and not rule.momentum:
        return replace(rule, lr=scaled(rule.lr, 0.1), momentum=0.9)
    return rule


METHODS: dict[str, Callable[[Rule], Method]] = {
    AUTO: Automatic,
    "all-reduce": AllReduce,
    "all-reduce, scaled rate": lambda rule: AllReduce(
        replace(rule, lr=scaled(rule.lr, math.sqrt(PEERS) if rule.adaptive else PEERS))
    ),
    "DANA-Zero": lambda rule: with_server_rule(DanaZero(), with_momentum(rule)),
    "DANA-GA": lambda rule: with_server_rule(DanaGA(), with_momentum(rule)),
    "GEM": lambda rule: with_server_rule(GEM(), with_momentum(rule)),
    "SlowMo": lambda rule: SlowMo(Local(rule)),
}
"""Each method with the rule of a recipe."""


class Case(NamedTuple):
    """A method on a fleet of machines with a given link, which is one line of the study's table."""

    method: str
    machines: str
    workers: int
    link: float = FAST

    @property
    def title(self) -> str:
        return f"{self.method}, {self.machines}" + (f", link {self.link:g}" if self.link != FAST else "")

    def label(self, recipe: str) -> str:
        return f"{self.title}: {recipe}"

    def cluster(self, parameters: int) -> Cluster:
        faults: dict[str, tuple[Fault, ...]] = {
            UNEVEN: tuple(Straggler(worker, 3.0) for worker in range(1, self.workers, 2)),
            CRASHES: (Crashes(1 / 200, 20.0),),
        }
        bandwidth = 4 * parameters / self.link  # one worker is on the host's machine, and needs no share of its link
        network = Network(bandwidth=bandwidth, server=bandwidth * self.workers / (self.workers - 1))
        return Cluster(self.workers, SPEED, network=network, faults=faults.get(self.machines, ()))


CASES = (
    *(Case(AUTO, machines, n, link) for link in LINKS for machines in (EQUAL, UNEVEN) for n in (2, 4, 8, 32)),
    Case(AUTO, CRASHES, 8),
    *(Case(method, EQUAL, PEERS) for method in METHODS if method != AUTO),
)


class AutoStudy(Study):
    """Measures the speed-up of each of the `CASES` on each of the `RECIPES`."""

    name = "auto"
    minutes = 15
    data = ("mnist", "cifar10", "tinyshakespeare")
    paper = "This is our own study: several machines should reach the model of one machine, sooner"
    claim = (
        f"with the unchanged recipe of one machine, the automatic mode should never be slower than {NO_HARM} times the "
        f"speed of the fastest machine alone, nor than {NO_RETREAT} times that of a smaller fleet. On a fast link, it "
        "should be 1.8, 3.3 and 5.8 times faster on 2, 4 and 8 equal machines, and 1.2, 2.2 and 4 times on uneven ones"
    )
    setting: ClassVar[dict[Scale, str]] = {
        scale: "a figure is the time that the fastest machine alone needs for a run's final test loss, with its whole "
        f"schedule, over the time of the run. The recipes are listed below the table{', here ten times as long' if longer > 1 else ''}. "
        "A gradient takes 1 s. The dense model takes 0.01 s on a link, or as many seconds as the line says. Uneven: every "
        "second machine is three times slower. Crashes: one gradient of 200 ends in a crash of 20 s. The scaled rate is "
        f"{PEERS} times that of SGD, and the root of {PEERS} times that of Adam. For DANA and GEM, plain SGD gets "
        "the momentum 0.9 and a tenth of its rate. All other settings are the defaults"
        for scale, longer in LONGER.items()
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        grids = []
        for name, (task, parameters, rule, steps, _) in RECIPES.items():
            gradients = LONGER[scale] * steps
            for length in lengths(gradients):
                lone = {f"alone, {length} steps: {name}": Local(stretched(rule, steps, length))}
                grids.append(as_they_are(lone, task, 1, seeds, length))
            for case in CASES:
                method = METHODS[case.method](rule)
                methods = {case.label(name): stretched(method, steps, method.horizon(gradients, case.workers))}
                cluster = case.cluster(parameters)
                settings = {"speed": cluster.speed, "network": cluster.network, "faults": cluster.faults}
                grids.append(as_they_are(methods, task, case.workers, seeds, gradients, **settings))
        return grids

    def rows(self, results: dict[Key, Cell]) -> list[Finding]:
        return [row for case in CASES for row in findings(results, case).values()]

    def table(self, results: dict[Key, Cell]) -> list[list[str]]:
        lines = [["method", "workers", *RECIPES, MEAN]]
        for case in CASES:
            marks = {name: any(s.is_extrapolated for s in speedups(results, case, name)) for name in RECIPES}
            marks[MEAN] = any(marks.values())
            cells = (row.texts()[2] + (" †" if marks[name] else "") for name, row in findings(results, case).items())
            lines.append([case.title, str(case.workers), *cells])
        return lines

    def remarks(self, results: dict[Key, Cell]) -> list[str]:
        ours, wins = findings(results, Case(AUTO, EQUAL, PEERS)), []
        for case in CASES:
            places = [
                f"{'in the' if name == MEAN else 'on'} {name} ({row.texts()[2]} against {ours[name].texts()[2]})"
                for name, row in findings(results, case).items()
                if case.method != AUTO and not row.failed and (ours[name].failed or row.mean > ours[name].mean)
            ]
            if places:
                wins.append(f"With {PEERS} equal workers, {case.method} beats the automatic mode {', '.join(places)}.")
        return [
            *broken_promises(results),
            "† Extrapolated for at least one seed: the loss lies beyond those of the lone runs, which have a sixteenth "
            "to twice the recipe's steps. A run has failed if it has diverged, even with finite parameters.",
            *(wins or [f"With {PEERS} equal workers, no other method beats the automatic mode on any recipe."]),
            "The first five recipes have the best rate for one machine, from a grid with steps of about 3; careful has a "
            "tenth of it. The automatic mode was developed with all seven.",
            "\n".join(f"- {name}: {recipe.about}, {recipe.gradients:,} steps" for name, recipe in RECIPES.items()),
        ]

    def draw(self, results: dict[Key, Cell]) -> Figure:
        from ..report import COLOURS, FAINT, canvas

        figure = canvas(9, 9)
        axes = figure.subplots()
        looks: dict[str, dict[str, Any]] = {
            name: {"color": colour, "marker": marker, "ms": 5}
            for name, colour, marker in zip(RECIPES, COLOURS, "os^vDPX", strict=False)
        }
        looks[MEAN] = {"color": "black", "marker": "|", "ms": 15, "mew": 2.5}
        rows, places = [findings(results, case) for case in CASES], range(len(CASES))
        for k, (name, look) in enumerate(looks.items()):
            # shifted, so that equal figures do not hide each other
            shift = 0.0 if name == MEAN else 0.08 * (k - len(RECIPES) // 2)
            axes.plot([row[name].mean for row in rows], [y + shift for y in places], ls="", label=name, **look)
        ideal = [case.workers * (2 / 3 if case.machines == UNEVEN else 1) for case in CASES]
        axes.barh(places, ideal, 0.75, color=FAINT, alpha=0.2, label="all speeds added", zorder=0)
        labels = [
            f"{case.title}, × {case.workers}{' (runs failed)' if row[MEAN].failed else ''}"  # noqa: RUF001
            for case, row in zip(CASES, rows, strict=True)
        ]
        axes.set_yticks(places, labels)
        lowest = min([0.8, *(0.9 * one.mean for row in rows for one in row.values() if one.values)])
        axes.set(xscale="log", xlim=(lowest, None), ylim=(len(CASES) - 0.4, -0.6))
        axes.set_xlabel("times faster than the fastest machine alone, at the same loss")
        ticks = [tick for tick in (0.125, 0.25, 0.5, 1, 2, 4, 8, 16, 32) if tick >= lowest]
        axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
        axes.minorticks_off()
        axes.grid(axis="x")
        figure.legend(loc="outside upper right", ncols=4, frameon=False)
        return figure


def broken_promises(results: dict[Key, Cell]) -> list[str]:
    """Sentences that list where more machines have made a run slower."""
    table = {case: findings(results, case) for case in CASES if case.method == AUTO and case.machines != CRASHES}
    slower: dict[str, float] = {}
    behind: dict[str, float] = {}
    for case, row in table.items():
        fleets = [each for other, each in table.items() if other._replace(workers=case.workers) == case]
        smaller = fleets[: next(k for k, each in enumerate(fleets) if each is row)]
        for name in RECIPES:
            place, speedup = f"{name} with {case.workers} {case.machines} at link {case.link:g}", row[name].mean
            if not speedup >= NO_HARM:
                slower[place] = speedup
            if speedup < NO_RETREAT * (best := max((each[name].mean for each in smaller), default=0.0)):
                behind[place] = speedup / best
    cells = len(table) * len(RECIPES)
    return [
        f"Of {cells} cells, {len(found)} are below {what}{_worst(found)}."
        for what, found in ((NO_HARM, slower), (f"{NO_RETREAT} of a smaller fleet", behind))
    ]


def _worst(found: dict[str, float], most: int = 3) -> str:
    """The end of a sentence, with the cells that have the lowest figures. The table has all of them."""
    places = sorted(found, key=lambda place: 0.0 if math.isnan(found[place]) else found[place])[:most]
    listed = ", ".join(f"{place} ({found[place]:.2f})" for place in places)
    return f". The lowest are {listed}" if len(found) > most else listed and f": {listed}"


def speedups(results: dict[Key, Cell], case: Case, name: str) -> list[Speedup]:
    """The speed-up of a recipe for each seed, as `simulate` measures it; nan if the run has failed."""
    recipe = RECIPES[name]
    is_laptop = any(key.label == f"alone, {lengths(recipe.gradients)[0]} steps: {name}" for key in results)
    gradients = recipe.gradients * LONGER["laptop" if is_laptop else "paper"]

    def of(seed: int, figures: dict[str, float]) -> Speedup:
        def lone(length: int) -> float:
            return results[Key(f"alone, {length} steps: {name}", 1, seed)].figures.get("loss", math.inf)

        if "failed" in figures or not math.isfinite(figures.get("loss", math.nan)):
            return Speedup(math.nan, False)
        return speedup_at(
            figures["loss"], figures["seconds"], _step(case.machines, case.workers, seed), gradients, lone
        )

    cell = case.label(name), case.workers
    return [of(key.seed, one.figures) for key, one in results.items() if (key.label, key.workers) == cell]


@cache
def _step(machines: str, workers: int, seed: int) -> float:
    """The `fastest_step` of a fleet, which depends neither on its links nor on the model."""
    return fastest_step(Case(AUTO, machines, workers).cluster(1), seed)


def findings(results: dict[Key, Cell], case: Case) -> dict[str, Finding]:
    """The speed-ups of a case by recipe, and their geometric mean for each seed."""
    values = {name: [one.value for one in speedups(results, case, name)] for name in RECIPES}
    seeds = list(zip(*values.values(), strict=True))
    values[MEAN] = [geometric_mean(seed) if all(v > 0 for v in seed) else math.nan for seed in seeds]
    return {name: finding(case.label(name), case.workers, "ratio", each) for name, each in values.items()}
