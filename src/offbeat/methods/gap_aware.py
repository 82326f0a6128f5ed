"""Gap-Aware: a gradient is divided by a penalty that grows with how far the parameters have moved in the meantime.

R <- G R + (1 - G) v^2;   k <- k + 1
C  = eta_max (sqrt(R / (1 - G^k)) + eps)          distance that a parameter is expected to move in one step
P  = 1 + |theta - w_i| / C                        elementwise; or one number, with norms for |.| and C = eta_max E|v|
d  = (g + wd theta) / P                           the server then applies d
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.descent import count
from ..core.master import Correction, Number, Stale
from ..core.schedule import Rate
from ..core.values import ByWorkers, require
from .asgd import ASGD, AsyncAdam
from .dana import DanaZero


class StepStatistics(NamedTuple):
    """What `GapPenalty` keeps for all workers, to know how far each parameter typically moves in a step."""

    square: Tensor  # running mean of squared steps, without their learning rate (R) [d]
    updates: Tensor  # steps in this mean (k), 0-dim
    largest: Tensor  # largest learning rate seen so far (eta_max), 0-dim


def running_mean_update(decay: float, visits: Tensor, stale: Stale) -> tuple[Number, Number]:
    """The decay of a running mean at this visit, and the number of steps that enter it: usually ``decay`` and 1.

    They are 1 and 0 at the first visit of a worker with a velocity of its own, which is still 0 and stands for no step.
    """
    if not stale.velocity_per_worker:
        return decay, 1.0
    return torch.where(visits > 0, torch.full_like(visits, decay), 1.0), visits.clamp(max=1.0)


@dataclass(frozen=True)
class GapPenalty(Correction):
    """Divide the gradient and weight decay by P = 1 + |theta - w_i| / C, elementwise.

    Barkai, Hakimi, Schuster. Gap-Aware Mitigation of Gradient Staleness. ICLR 2020. arXiv:1909.10802; in the form of
    FTPipe, a later project, since we have read only the abstract.
    R is one vector for all workers. Each visit updates it with the velocity v that the server had for the visiting
    worker before the visit: a momentum if the server keeps one, else the gradient. P is 1 for parameters that have not
    moved yet. If each of n workers has its own momentum, it enters R from the worker's second visit on. Before that it
    is 0, and such zeros would make P too large at the start, by a factor of sqrt(n + 1).
    """

    compares = damps = True
    decay: float | None = 0.999
    """Decay of the running mean of squared steps (G), in [0, 1). None: beta2 of an Adam server, else 0.999."""
    eps: float = 1e-8
    """Added to the root, above 0."""

    def __post_init__(self) -> None:
        require(self, "decay", self.decay is None or 0 <= self.decay < 1, "must be in [0, 1), or None")
        require(self, "eps", self.eps > 0, "must be above 0")

    def begin(self, x: Tensor) -> StepStatistics:
        return StepStatistics(torch.zeros_like(x), count(x), count(x))

    def begin_worker(self, memory: StepStatistics, x: Tensor) -> Tensor:
        return count(x)

    def expected_step(self, t: StepStatistics, mine: Tensor, stale: Stale) -> tuple[StepStatistics, Tensor]:
        """The memory after this visit, and how far each parameter is expected to move in one update (C). [d]"""
        decay, v = stale.square_decay if self.decay is None else self.decay, stale.velocity()
        kept, entered = running_mean_update(decay, mine, stale)
        t = StepStatistics(kept * t.square + (1 - decay) * v * v, t.updates + entered, t.largest.clamp(min=stale.lr))
        return t, t.largest * ((t.square / (1 - decay ** t.updates.clamp(min=1.0))).sqrt() + self.eps)

    def correct(self, memory: StepStatistics, mine: Tensor, stale: Stale) -> tuple[Tensor, StepStatistics, Tensor]:
        memory, step = self.expected_step(memory, mine, stale)
        gap = (stale.x - stale.sent).abs()
        # C is 0 before the first step, and while the learning rate is 0. On a CPU, `where` is slower than this mask.
        moves = torch.minimum(memory.square, step).sign()
        penalty = 1 + moves * gap / step.clamp(min=torch.finfo(step.dtype).tiny)
        return stale.decayed / penalty, memory, mine + 1


@dataclass(frozen=True)
class AppliedGapPenalty(GapPenalty):
    """The gap penalty for Adam: C is the running root mean square of *applied* steps, including the learning rate.

    Barkai, Hakimi, Schuster. ICLR 2020. arXiv:1909.10802; in the form of FTPipe, a later project. There the
    mean decays with Adam's beta2 and has no bias correction. The step of visit t enters it at visit t + 1.
    """

    decay: float | None = None
    """Decay of the running mean of squared steps (G), in [0, 1). None: beta2 of an Adam server, else 0.999."""

    def expected_step(self, t: StepStatistics, mine: Tensor, stale: Stale) -> tuple[StepStatistics, Tensor]:
        decay = stale.square_decay if self.decay is None else self.decay
        applied = t.largest * stale.velocity()  # here `largest` is the previous visit's learning rate
        square = decay * t.square + (1 - decay) * applied * applied
        return StepStatistics(square, t.updates + 1, torch.zeros_like(t.largest) + stale.lr), square.sqrt() + self.eps


class LengthStatistics(NamedTuple):
    """What `GlobalGapPenalty` keeps for all workers, to know the typical norm of a step."""

    length: Tensor  # running mean of the norms of steps, without their learning rate, 0-dim
    updates: Tensor  # steps in this mean (k), 0-dim
    largest: Tensor  # largest learning rate seen so far (eta_max), 0-dim


@dataclass(frozen=True)
class GlobalGapPenalty(Correction):
    """Divide the gradient and weight decay by one number, P = 1 + |theta - w_i| / (eta_max E|v|), with Euclidean norms.

    Barkai, Hakimi, Schuster. Gap-Aware Mitigation of Gradient Staleness. ICLR 2020. arXiv:1909.10802: we have not checked
    this form against its text. It is the RMSE over the average RMSE of a step, so the number of parameters cancels. The only
    vectors kept are the parameters that were sent. v is that of `GapPenalty`, and E|v| a running mean with bias
    correction. P is 1 until a step was taken.
    """

    compares = damps = True
    decay: float = 0.999
    """Decay of the running mean of step lengths (G), in [0, 1)."""

    def __post_init__(self) -> None:
        require(self, "decay", 0 <= self.decay < 1, "must be in [0, 1)")

    def begin(self, x: Tensor) -> LengthStatistics:
        return LengthStatistics(count(x), count(x), count(x))

    def begin_worker(self, memory: LengthStatistics, x: Tensor) -> Tensor:
        return count(x)

    def sums(self, memory: LengthStatistics, mine: Tensor, stale: Stale) -> tuple[Tensor, Tensor]:
        gap, v = (stale.x - stale.sent).double(), stale.velocity().double()
        return (gap * gap).sum(), (v * v).sum()

    def correct(self, memory: LengthStatistics, mine: Tensor, stale: Stale) -> tuple[Tensor, LengthStatistics, Tensor]:
        gap, length = (total.sqrt() for total in stale.sums)
        kept, entered = running_mean_update(self.decay, mine, stale)
        length = kept * memory.length + (1 - self.decay) * length
        t = LengthStatistics(length, memory.updates + entered, memory.largest.clamp(min=stale.lr))
        step = t.largest * t.length / (1 - self.decay ** t.updates.clamp(min=1.0))
        penalty = torch.where(step > 0, 1 + gap / step, 1.0)
        return stale.decayed / penalty, t, mine + 1


@dataclass(frozen=True)
class GapAware(ASGD):
    """ASGD with momentum at the server and the Gap-Aware penalty.

    Barkai, Hakimi, Schuster. Gap-Aware Mitigation of Gradient Staleness. ICLR 2020. arXiv:1909.10802.
    Differences from the paper: its text was not available. The form follows FTPipe, which cites it: an
    elementwise penalty with the largest learning rate so far, for weight decay too. That code skips the first update;
    here P is 1 for parameters that have not moved yet. During a warm-up the largest learning rate still grows, so P is
    larger than later on.
    Weight decay acts on the server's parameters theta and is divided by P. Evaluation uses theta. For each worker the
    server keeps a copy of the parameters last sent, until the worker leaves.
    """

    lr: Rate = ByWorkers(0.05, 32)
    """Learning rate (eta), above 0, or a schedule of the gradients applied by all workers together."""
    momentum: float = 0.9
    """Heavy-ball momentum (gamma) at the server, in [0, 1)."""
    correction: Correction = GapPenalty()
    """How a stale gradient is corrected before the server applies it."""


@dataclass(frozen=True)
class GapAwareAdam(AsyncAdam):
    """Adam at the server with the Gap-Aware penalty, which measures the gap in applied steps of Adam.

    Barkai, Hakimi, Schuster. Gap-Aware Mitigation of Gradient Staleness. ICLR 2020. arXiv:1909.10802.
    Differences from the paper: its Adam variant was not available. The form follows FTPipe, which cites it,
    in which R decays with Adam's beta2 and includes each step from the next visit on. The penalty comes before Adam's
    normalisation and shrinks the second moment too, so part of its effect cancels.
    Weight decay acts on the server's parameters theta and is divided by P. Evaluation uses theta. For each worker the
    server keeps a copy of the parameters last sent.
    """

    correction: Correction = AppliedGapPenalty()
    """How a stale gradient is corrected before the server applies it."""


@dataclass(frozen=True)
class DanaGA(DanaZero):
    """DANA-Zero with the Gap-Aware penalty on each gradient.

    Barkai, Hakimi, Schuster. Gap-Aware Mitigation of Gradient Staleness. ICLR 2020. arXiv:1909.10802.
    Differences from the paper: the equations of the combination were not available. The gap is the distance from the
    server's model theta to the look-ahead that was sent. With one worker it is eta gamma |v| and not 0, so DANA-GA with
    one worker is not NAG. R is updated with the visiting worker's momentum v_i, from its second visit on, because v_i
    is 0 before.
    Weight decay acts at theta and is divided by P. Evaluation uses theta.
    """

    lr: Rate = 0.05
    """Learning rate (eta), above 0, or a schedule of the gradients applied by all workers together."""
    correction: Correction = GapPenalty()
    """How a stale gradient is corrected before the server applies it."""
