"""The built-in tasks: models with data sets, for experiments without a script.

To a simulation, each task is a function of one flat parameter vector. Most are a `Recipe`, which builds a `Supervised`
problem at its first use.
"""

import inspect
from typing import NamedTuple

from ..core.problem import Problem
from ..model.layout import Flat
from .cifar import Cifar10, Cifar100
from .data import DataCorrupt, DataDiffers, DataMissing, Where
from .digits import Digits, DigitsMLP
from .imagenet import ImageNet
from .language import TinyShakespeare, WikiText2, WikiText103
from .mnist import Mnist, MnistMLP
from .quadratic import Quadratic
from .recipe import Recipe
from .supervised import Supervised, accuracy
from .time_only import TimeOnly
from .translation import Multi30k, Wmt16EnDe

TASKS: dict[str, type[Problem]] = {
    "cifar10": Cifar10,
    "cifar100": Cifar100,
    "digits": Digits,
    "digitsmlp": DigitsMLP,
    "imagenet": ImageNet,
    "mnist": Mnist,
    "mnistmlp": MnistMLP,
    "multi30k": Multi30k,
    "quadratic": Quadratic,
    "timeonly": TimeOnly,
    "tinyshakespeare": TinyShakespeare,
    "wikitext103": WikiText103,
    "wikitext2": WikiText2,
    "wmt16ende": Wmt16EnDe,
}
"""The library's problems by their name on the command line."""


class TaskSummary(NamedTuple):
    """An entry in the list of tasks."""

    name: str
    """Its name on the command line."""
    task: type[Problem]
    """Its class."""
    summary: str
    """One line: what it is."""
    where: Where | None
    """Where its files were looked for, and which of them exist; None if it needs none."""


def catalogue() -> list[TaskSummary]:
    """Every task of the library with its data, in the order of their names. Looks for files, but reads none."""
    return [
        TaskSummary(
            name=name,
            task=task,
            summary=(inspect.getdoc(task) or "").partition("\n")[0],
            where=task.data() if issubclass(task, Recipe) else None,
        )
        for name, task in sorted(TASKS.items())
    ]


__all__ = [
    "TASKS",
    "Cifar10",
    "Cifar100",
    "DataCorrupt",
    "DataDiffers",
    "DataMissing",
    "Digits",
    "DigitsMLP",
    "Flat",
    "ImageNet",
    "Mnist",
    "MnistMLP",
    "Multi30k",
    "Quadratic",
    "Recipe",
    "Supervised",
    "TaskSummary",
    "TimeOnly",
    "TinyShakespeare",
    "Where",
    "WikiText2",
    "WikiText103",
    "Wmt16EnDe",
    "accuracy",
    "catalogue",
]
