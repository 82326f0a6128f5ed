"""Experiment trackers: TensorBoard, Weights & Biases, MLflow, CSV files, and classes of the user.

`Tracker` is their base class, and `find` returns one by name. `feed.Feed` makes rows of figures from the trace of a run
and passes them to trackers.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

KNOWN = {
    "csv": "offbeat.tracking.table:CSV",
    "tensorboard": "offbeat.tracking.tensorboard:TensorBoard",
    "wandb": "offbeat.tracking.wandb:WandB",
    "mlflow": "offbeat.tracking.mlflow:MLflow",
}
"""The trackers of this library by name, each as ``module:Class``."""


class Tracker(ABC):
    """Records the figures of one run. The first exception in a method is logged, and the run goes on."""

    needs: ClassVar[str] = ""
    """The module that must be installed for this tracker, if any."""
    extra: ClassVar[str] = ""
    """The package that has this module; empty if it has the same name."""

    @abstractmethod
    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        """Begin to record the run ``name``. ``folder`` has its results; ``parameters`` are its method, seed, ..."""

    @abstractmethod
    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        """Record ``figures``, finite numbers by name, which the run had after so many ``gradients`` and ``seconds``.

        Neither of the two decreases from call to call.
        """

    def close(self) -> None:
        """Finish: no figures follow."""


def find(name: str) -> type[Tracker]:
    """The tracker called ``name``: one of this library, or ``module:Class`` for one of the user's own.

    Raises ``ValueError`` if it does not exist, and ``ImportError`` if it needs a package that is not installed.
    """
    target = KNOWN.get(name, name)
    module, colon, cls = target.partition(":")
    if not colon:
        raise ValueError(
            f"--track {name}: there is no such tracker; choose one of {', '.join(KNOWN)}, "
            "or give MODULE:CLASS of your own"
        )
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())  # the path of an installed command lacks the current folder
    try:
        tracker = getattr(importlib.import_module(module), cls)
    except (ImportError, AttributeError) as error:
        raise ValueError(f"--track {name}: {error}") from error
    if not (isinstance(tracker, type) and issubclass(tracker, Tracker)):
        raise ValueError(f"--track {name}: {cls} must be a class derived from offbeat.tracking.Tracker")
    if tracker.needs and importlib.util.find_spec(tracker.needs) is None:
        raise ImportError(f"--track {name} needs {tracker.needs}: pip install {tracker.extra or tracker.needs}")
    return tracker
