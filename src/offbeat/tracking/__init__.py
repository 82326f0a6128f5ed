"""Experiment trackers: TensorBoard, Weights & Biases, MLflow, CSV files, and classes of the user.

`Tracker` is their base class, and `find` returns one by name. `offbeat.watch.feed` reads metrics from the trace of a
run and passes them to the trackers.
"""

import importlib
import importlib.util
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

KNOWN = {
    "csv": "offbeat.tracking.builtin:CSV",
    "tensorboard": "offbeat.tracking.builtin:TensorBoard",
    "wandb": "offbeat.tracking.builtin:WandB",
    "mlflow": "offbeat.tracking.builtin:MLflow",
}
"""The trackers of this library by name, each as ``module:Class``."""


class Tracker(ABC):
    """Logs the metrics of one run. If one of its methods raises, the first error is logged and the run continues."""

    needs: ClassVar[str] = ""
    """The module that must be installed for this tracker, if any."""
    extra: ClassVar[str] = ""
    """The pip package that provides this module; empty if it has the same name."""

    @abstractmethod
    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        """Start logging the run ``name`` in ``folder``. ``parameters`` are its settings, such as method and seed."""

    @abstractmethod
    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        """Log ``figures``, a mapping from the names of metrics to finite numbers.

        ``gradients`` and ``seconds`` are the run's progress at that point. Neither decreases from call to call.
        """

    def close(self) -> None:
        """Finish logging. `log` is not called again."""


def find(name: str) -> type[Tracker]:
    """Return the tracker class called ``name``: a built-in one, or ``module:Class`` for your own.

    Raises ``ValueError`` if it does not exist, and ``ImportError`` if it needs a package that is not installed.
    """
    target = KNOWN.get(name, name)
    module, colon, cls = target.partition(":")
    if not colon:
        raise ValueError(
            f"--track {name}: there is no such tracker; choose one of {', '.join(KNOWN)}, "
            "or pass your own as MODULE:CLASS"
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
