"""SlowMo: whether a step of slow momentum after each average lowers the loss of its base method."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import TYPE_CHECKING, ClassVar

from ..core.descent import SGD
from ..core.method import Local, Method
from ..core.schedule import MultiStep, Warmup
from ..experiment import Grid, Key
from ..methods import BMUF, OSGP, SGP, LocalSGD, SlowMo, SlowMoNoAverage
from ..tasks import Cifar10, Digits, TinyShakespeare
from .study import Finding, Outcome, Published, Scale, Study, as_they_are, each, finding, ratio, runs

if TYPE_CHECKING:
    from matplotlib.figure import Figure

BETA = 0.7
RATES = (0.05, 0.1, 0.2, 0.4)
STEPS = 500
"""Steps of each worker."""
TABLE = {"Local SGD": (0.122, 0.006), "OSGP": (0.011, 0.001), "SGP": (0.002, 0.001)}
"""Best training loss without and with SlowMo in table 1: CIFAR-10, 32 workers."""
KINDS: dict[str, Callable[[SGD], Method]] = {
    "Local SGD": lambda sgd: LocalSGD(Local(sgd)),
    "Local SGD + SlowMo": lambda sgd: SlowMo(Local(sgd), beta=BETA),
    "OSGP": OSGP,
    "OSGP + SlowMo": lambda sgd: SlowMo(OSGP(sgd), beta=BETA),
    "SGP": SGP,
    "SGP + SlowMo": lambda sgd: SlowMo(SGP(sgd), beta=BETA),
}
OTHERS: dict[str, Callable[[SGD], Method]] = {
    "Local SGD, average every 48 steps": lambda sgd: LocalSGD(Local(sgd), period=48),
    "Local SGD + SlowMo, average every 48 steps": lambda sgd: SlowMo(Local(sgd), beta=BETA, period=48),
    "Local SGD, average every 192 steps": lambda sgd: LocalSGD(Local(sgd), period=192),
    "Local SGD + SlowMo, average every 192 steps": lambda sgd: SlowMo(Local(sgd), beta=BETA, period=192),
    "Local SGD, momentum averaged too": lambda sgd: LocalSGD(Local(sgd), buffering="average"),
    "SGP + SlowMo, no average": lambda sgd: SlowMoNoAverage(SGP(sgd), beta=BETA),
    "BMUF": lambda sgd: BMUF(Local(sgd), block_momentum=BETA),
}
"""Further methods that the paper compares."""
TEXT, TEXT_STEPS = ", text", 1000
"""Runs of 8 workers on a task that is too large to be memorised, and the steps of each worker."""
ON_TEXT: dict[str, Callable[[SGD], Method]] = KINDS | {
    "Local SGD + SlowMo, beta 0.3": lambda sgd: SlowMo(Local(sgd), beta=0.3),
    "Local SGD + SlowMo, beta 0.3, momentum kept": lambda sgd: SlowMo(Local(sgd), beta=0.3, buffering="maintain"),
}
TITLES = {"train_loss": "training loss", "accuracy": "accuracy"}


def sgd(lr: float, steps: int) -> SGD:
    """The paper's rule: Nesterov momentum, a warm-up over a 40th of the steps, and a tenth of the rate from 1/2, 3/4
    and 7/8 on."""
    decay = MultiStep((steps // 2, 3 * steps // 4, 7 * steps // 8))
    return SGD(lr * (Warmup(max(1, steps // 40)) * decay), momentum=0.9, nesterov=True, weight_decay=1e-4)


def at(label: str, lr: float) -> str:
    return f"{label}, rate {lr:g}"


class SlowMoStudy(Study):
    name = "slowmo"
    paper = (
        "Wang, Tantia, Ballas, Rabbat, 'SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum', "
        "arXiv:1910.00643"
    )
    claim = "SlowMo gives every base method a lower training loss and a higher accuracy"
    setting: ClassVar[dict[Scale, str]] = {
        "laptop": f"scikit-learn's digits, a 64-128-10 network, batches of 8, {STEPS} steps of each worker, an average "
        f"every 12 steps unless the row names another number, beta {BETA}; each method at the best of four learning "
        "rates, which are a factor of 2 apart; text: Tiny Shakespeare, a transformer of one block, batches of 4, "
        f"{TEXT_STEPS:,} steps of each worker, up to three seeds for Local SGD and one for the others",
        "paper": "CIFAR-10, ResNet-18, batches of 128, 200 epochs on 32 workers, an average every 12 steps, the same "
        "learning rates",
    }

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        small = scale == "laptop"
        task, steps = (Digits(batch=8), STEPS) if small else (Cifar10(model="resnet18"), 2440)
        grids: list[Grid] = []
        for n in (8, 32) if small else (32,):
            kinds = KINDS if grids else KINDS | OTHERS
            methods = {at(label, lr): make(sgd(lr, steps)) for label, make in kinds.items() for lr in RATES}
            grids.append(as_they_are(methods, task, n, seeds, n * steps))
        if small:
            text = TinyShakespeare(dim=32, layers=1, context=32, batch=4)
            for label, make in ON_TEXT.items():
                methods = {at(label + TEXT, lr): make(sgd(lr, TEXT_STEPS)) for lr in RATES}
                grids.append(as_they_are(methods, text, 8, seeds[: 3 if "Local" in label else 1], 8 * TEXT_STEPS))
        return grids

    def rows(self, results: dict[Key, Outcome]) -> list[Finding]:
        rows = []
        for n in sorted({key.workers for key in results}):
            tried = [label for label in KINDS | OTHERS if runs(results, at(label, RATES[0]), n)]
            at_best = {label: at(label, best_rate(results, label, n)) for label in tried}
            rows += [
                finding(f"{label}: {title}", n, figure, each(results, chosen, n, figure))
                for figure, title in TITLES.items()
                for label, chosen in at_best.items()
            ]
            for base, (without, slow) in TABLE.items():
                with_it, alone = (
                    each(results, at_best[label], n, "train_loss") for label in (f"{base} + SlowMo", base)
                )
                published = Published(slow / without, "table 1, CIFAR-10") if n == 32 else None
                rows.append(ratio(f"{base}: training loss with SlowMo / without", n, with_it, alone, published))
        for label in (kind + TEXT for kind in ON_TEXT if runs(results, at(kind + TEXT, RATES[0]), 8)):
            chosen = at(label, best_rate(results, label, 8))
            rows.append(finding(f"{chosen}: test loss", 8, "loss", each(results, chosen, 8, "loss")))
        return rows

    def draw(self, results: dict[Key, Outcome]) -> Figure:
        from ..report import canvas, label_ends, styles

        counts = sorted({key.workers for key in results})
        figure = canvas(6 * len(counts), 4.6)
        looks = styles(TABLE)
        for axes, n in zip(figure.subplots(1, len(counts), squeeze=False)[0], counts, strict=True):
            ends = {}
            for base, look in looks.items():
                for label, line in ((base, ":"), (f"{base} + SlowMo", "-")):
                    losses = [fmean(each(results, at(label, lr), n, "train_loss")) for lr in RATES]
                    axes.plot(RATES, losses, color=look.color, ls=line, marker=look.marker, ms=4.5, lw=1.8)
                if math.isfinite(losses[-1]):
                    ends[base] = RATES[-1], losses[-1]
            axes.set(
                xscale="log",
                yscale="log" if ends else "linear",
                xlabel="learning rate",
                title=f"{n} workers (dotted: without SlowMo)",
            )
            axes.set_xticks(RATES, [f"{lr:g}" for lr in RATES])
            axes.minorticks_off()
            axes.grid(axis="y")
            label_ends(axes, ends, looks)
        figure.axes[0].set_ylabel("training loss at the end")
        return figure


def best_rate(results: dict[Key, Outcome], label: str, workers: int) -> float:
    """The rate with the lowest training loss. Rates at which a run diverged are the worst."""

    def loss(lr: float) -> float:
        mean = fmean(each(results, at(label, lr), workers, "train_loss"))
        return mean if math.isfinite(mean) else math.inf

    return min(RATES, key=loss)
