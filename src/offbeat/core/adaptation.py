"""Adapts the learning rate and the momentum of a script for one machine to N workers of a named method.

The run takes as many steps as the script would alone, but N of them happen at once.

- **A method that averages or damps** those N steps moves the model about as far as one. N times the learning rate would
  make up for that, but few tuned recipes tolerate more than `MOST_GAIN` times, and none at the start: each worker has
  only an N-th of the script's warm-up. So the factor rises linearly over the first `RAMP` steps of each worker.
- **Adam's momentum remembers too long.** A worker's own optimizer steps once while the run takes N steps, and late
  gradients act like a further momentum. So beta1 becomes beta1^N, as in whole steps.
- **A method that adds the steps in full** moves the model far enough, and with many workers too far. Beyond `FEW`
  workers, the learning rate falls so that its sum over the workers stays the same, and beta1 falls no further.

SGD is less tolerant, because its steps grow with the gradient. It keeps its momentum. Only a method that averages
raises its learning rate, since a mean lowers the noise by the root of N. Without momentum, a tuned learning rate is
near the limit of stability, and stays as it is.

That is the *full* rule, of ``--adapt``. With a server it can harm a script that barely tolerates its learning rate. So
by default, a method that damps only squares beta1, and one that adds the steps only lowers the learning rate.
`benchmarks/adapt.py` measures both.
"""

import math
from typing import Literal

from .clocked import ClockedMethod
from .descent import Tempo
from .lr import parts_of
from .master import Master
from .method import Method

OptimizerKind = Literal["adaptive", "momentum", "plain"]
"""An optimizer is adaptive like Adam (see `Rule.adaptive`), or else has momentum, or neither."""
MOST_GAIN, RAMP, FEW = 3.0, 75, 4
SAFE_POWER = 2
"""By default, beta1 is raised to at most this power under a method that damps late steps."""


def adapted(
    method: Method, workers: int, optimizer: OptimizerKind, step: float = math.inf, is_full: bool = True
) -> Tempo:
    """Return the `Tempo` that adapts a script's ``optimizer`` to the ``workers`` of ``method``, at a run's ``step``.

    ``is_full`` selects the full rule instead of the default one: see the module's docstring.
    """
    if (combining := method.combines) is None:
        return Tempo()
    size = workers if optimizer == "adaptive" else 1
    if combining == "sum":
        return Tempo(min(1.0, FEW / workers), min(size, FEW) if is_full else 1)
    if combining == "damped" and not is_full:
        return Tempo(1.0, min(size, SAFE_POWER))
    gain = workers**0.5 if combining == "mean" and optimizer == "momentum" else size
    return Tempo(1 + (min(gain, MOST_GAIN) - 1) * min(1.0, step / (RAMP * workers)), size)


def like_ddp(method: Method, ranks: int, optimizer: OptimizerKind) -> Tempo:
    """Return the `Tempo` at which N = ``ranks`` gradients move the model as far under ``method`` as a DDP step.

    The learning rate of a script for DDP is meant for the mean of N gradients. A method that averages or damps them
    keeps it, and one that adds them in full gets an N-th.

    Adam divides by the size of a gradient. That is mostly noise, and so the root of N times as large for one rank as
    for the mean, which makes Adam's steps smaller by as much. A server that adds them makes up for that. So does one
    that limits the sum of all steps to that of one rank, as GEM does, for up to `FEW` ranks. Two kinds of method keep
    the learning rate: a penalty by the gap leaves more than that already, and a rank that takes its own steps has
    nothing to damp them until the next average.
    """
    noise = ranks**0.5 if optimizer == "adaptive" else 1.0
    if method.combines == "sum" or isinstance(method, ClockedMethod):
        return Tempo(noise / ranks)
    return Tempo(min(noise, FEW**0.5) if method.combines == "damped" and not has_penalty(method) else 1.0)


def has_penalty(method: Method) -> bool:
    """Whether ``method`` damps by a `Correction`, which divides each late gradient together with its weight decay."""
    return method.combines == "damped" and isinstance(parts_of(method)[-1], Master)
