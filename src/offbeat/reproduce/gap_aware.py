"""Gap-Aware: whether it is better to divide gradients by their gap than by their lag."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

from ..core.method import Method
from ..experiment import Grid, Key
from ..methods import AsyncAdam, GapAware, GapAwareAdam, StalenessAware, StalenessPenalty
from ..tasks import Cifar10, MnistMLP, TinyShakespeare, WikiText103
from .dana import DECAY, timed
from .study import Finding, Outcome, Scale, Study, by_workers, enough, over_seeds, percent, texts

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DECISIVE = (32, 64)
"""Numbers of workers that have several seeds at laptop scale."""
IMAGES: dict[str, Method] = {
    "Gap-Aware": GapAware(weight_decay=DECAY),
    "Staleness-Aware": StalenessAware(weight_decay=DECAY),
    "Gap-Aware, no momentum": GapAware(momentum=0.0, weight_decay=DECAY),
}
TEXT: dict[str, Method] = {
    "Gap-Aware Adam": GapAwareAdam(),
    "Staleness-Aware Adam": AsyncAdam(correction=StalenessPenalty()),
}


class GapAwareStudy(Study):
    name = "gap-aware"
    paper = "Barkai, Hakimi, Schuster, 'Gap-Aware Mitigation of Gradient Staleness', arXiv:1909.10802"
    claim = (
        "it is better to divide gradients by their gap than by their lag, with momentum and with Adam; with the gap, "
        "momentum helps"
    )
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": "MNIST, a perceptron with batch normalisation, batches of 128, 16,000 gradients in all, learning "
        "rate 0.1; and Tiny Shakespeare, a transformer of two blocks, 4,000 gradients in all, Adam with learning rate "
        "0.002; further seeds are run only with 32 and 64 workers",
        "paper": "CIFAR-10, ResNet-20, 160 epochs, learning rate 0.1; and WikiText-103, a transformer, 100,000 "
        "gradients, learning rate 0.00025",
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        small = scale == "laptop"
        image, text = (MnistMLP(), TinyShakespeare(dim=64, layers=2)) if small else (Cifar10(), WikiText103())
        parts = [
            (IMAGES, image, 16_000 if small else 62_560, 0.1),
            (TEXT, text, 4000 if small else 100_000, 0.002 if small else 0.00025),
        ]
        return [
            timed(methods, task, n, enough(scale, seeds, n in DECISIVE), gradients, lr)
            for methods, task, gradients, lr in parts
            for n in (8, 16, 32, 64)
        ]

    def rows(self, results: dict[Key, Outcome]) -> list[Finding]:
        of = [{key: r for key, r in results.items() if key.label in methods} for methods in (IMAGES, TEXT)]
        return [*over_seeds(of[0], "accuracy"), *over_seeds(of[1], "loss")]

    def table(self, results: dict[Key, Outcome]) -> list[list[str]]:
        return texts([row._replace(label=f"{row.label}: test {row.figure}") for row in self.rows(results)])

    def draw(self, results: dict[Key, Outcome]) -> Figure:
        from ..report import canvas

        figure = canvas(12, 4.6)
        images, text = figure.subplots(1, 2)
        rows = self.rows(results)
        by_workers(
            images,
            percent(r for r in rows if r.label in IMAGES),
            10.0,
            ylabel="final test accuracy, %",
            title="images",
        )
        by_workers(text, [r for r in rows if r.label in TEXT], 4.2, ylabel="final test loss", title="text")
        return figure
