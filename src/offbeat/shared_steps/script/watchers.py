"""`ScriptMonitors`: what follows a script through the micro-batches of its shared steps."""

from __future__ import annotations

from typing import NamedTuple

from torch import nn

from .state import StateWatch
from .statistics import BatchNormMerger


class ScriptMonitors(NamedTuple):
    """A script's model, with the objects that follow it through the micro-batches of all its shared steps."""

    model: nn.Module
    statistics: BatchNormMerger
    state: StateWatch
