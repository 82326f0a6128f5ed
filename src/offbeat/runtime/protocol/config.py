"""The settings of a run that its host keeps."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from ...core.method import Method
from ...core.values import require, require_count

TRANSPORTS = ("auto", "shared", "tcp")
CHOICES = "gradients", "is_exact", "gain", "adapts"
"""The settings that change the result, and that a resumed run keeps unless they are given again. None: not given."""


@dataclass(frozen=True)
class RunConfig:
    """The settings of a run. `Welcome` sends workers those that they need."""

    method: Method | None = None
    """The method; None: the first worker names it."""
    gradients: int | None = None
    """Minibatches that all workers together use; None: the run ends when the training loops of the workers end."""
    workers: int = 1
    """How many workers were launched; more may join."""
    seed: int = 0
    """The random seed of the run. Unless it is 0, the order of a script's data follows from it."""
    transport: str = "auto"
    """How processes connect: by a Unix socket (``shared``), by ``tcp``, or ``auto``: a Unix socket within a machine."""
    timeout: float = 30.0
    """Seconds without a frame after which a connection times out."""
    beat: float = 1.0
    """Seconds between two heartbeats."""
    every: float | None = None
    """Seconds between two snapshots; None: 30, or more if they would take over a twentieth of the time."""
    shard: tuple[int, int] = (0, 1)
    """The number of this host's part of the model, from 0 on, and the number of parts."""
    device: str = "cpu"
    """The device on which a server keeps the model and serves messages, such as ``cuda:0``."""
    linger: float = 60.0
    """Seconds without a worker after which the run is over, if a training loop has ended and no minibatch is left."""
    memory: float | None = None
    """GB of main memory that the host may use; None: what its machine and its control groups allow."""
    relay: bool = False
    """Whether peers accept no connection, and reach each other through the host only."""
    has_invitation: bool = False
    """Whether other machines are invited, so that `workers` counts only a part of the workers."""
    has_launcher: bool = False
    """Whether a launcher looks after worker 0, and ends the run if that cannot come. So the run waits for it."""
    is_exact: bool | None = None
    """Whether all steps are shared, in lockstep and with dense messages. No other worker than the main one takes a
    step."""
    gain: float | None = None
    """A factor for the learning rates of the workers' scripts."""
    adapts: bool | None = None
    """Whether those scripts' optimizers are adapted to the number of workers: see `adaptation`."""

    @property
    def adaptation(self) -> bool | None:
        """Whether the user wants optimizers adapted (`core.adaptation`); None: the default. Somebody who gives a gain
        has tuned the learning rate, so that turns the default off.
        """
        return False if self.adapts is None and self.gain is not None else self.adapts

    def choices(self) -> dict[str, Any]:
        """The values of the `CHOICES`, for a snapshot."""
        return {name: getattr(self, name) for name in CHOICES}

    def continuing(self, choices: Mapping[str, Any]) -> RunConfig:
        """These settings for a resumed run: those that were not given again are taken from the snapshot's
        ``choices``."""
        return replace(self, **{name: choices[name] for name in CHOICES if getattr(self, name) is None})

    def __post_init__(self) -> None:
        if self.gradients is not None:
            require_count(self, "gradients")
        require_count(self, "workers")
        require(self, "gain", self.gain is None or 0 < self.gain < math.inf, "must be a finite number above 0")
        require(self, "transport", self.transport in TRANSPORTS, f"choose one of {', '.join(TRANSPORTS)}")
        require(self, "transport", not self.relay or self.transport != "shared", "the relay needs tcp or auto")
        require(self, "device", not self.device.startswith("mps"), "it has no float64 for counts: use cpu")
        require(self, "linger", self.linger >= 0, "must be 0 seconds or more")
        require(self, "memory", self.memory is None or self.memory > 0, "must be above 0 GB")
        for name in ("timeout",) if self.every is None else ("timeout", "every"):
            require(self, name, 0 < getattr(self, name) < math.inf, "must be finite and above 0 seconds")
        require(
            self, "beat", 0 < self.beat < self.timeout, f"must be above 0 and below the timeout, {self.timeout:g} s"
        )
        require(
            self,
            "shard",
            0 <= self.shard[0] < self.shard[1],
            "must be a part's index, counted from 0, and the number of parts",
        )
