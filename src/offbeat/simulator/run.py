"""The results of a simulation: the `Recorder` writes its trace while it runs, and a `Run` is what it returns."""

from collections import Counter
from dataclasses import dataclass

import torch
from torch import Tensor

from .._base.throughput import SHARED_TRAFFIC
from ..trace import Trace
from .speedup import Speedup


@dataclass
class Run:
    """The result of a simulated or replayed run.

    Examples:
        >>> cluster = ob.Cluster(workers=4, speed=ob.Fixed(1.0))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.seconds, len(run.trace)
        (5.0, 20)
    """

    x: Tensor
    """The final model [d]: the server's parameters, without any look-ahead, or else the mean of the workers' models."""
    trace: Trace
    """The record of the run: its header, events, incidents and evaluations."""
    seconds: float
    """Virtual seconds that the cluster took."""
    figures: dict[str, float]
    """The metrics that the problem's ``evaluate`` returns for ``x``."""
    best: Tensor | None = None
    """If the run has failed (`Trace.verdict`) or its loss has risen, the model [d] with the best training loss before
    that; else None."""
    speedup: Speedup | None = None
    """How many times faster the run reached its final loss than its fastest machine would alone; None unless `simulate`
    was called with ``speedup``."""

    def summary(self) -> dict[str, float]:
        """The problem's metrics, and these statistics of the run:

        - ``train_loss``: the mean minibatch loss over the last tenth of the gradients (at least one)
        - ``mean_lag``, ``mean_gap``: means over all gradients
        - ``mean_consensus``: the mean RMSE of the peers' parameters to their mean; 0 with a server
        - ``seconds``, ``gradients``, ``gradients_per_second``
        - ``relative_work``: the gradients per second, relative to the fastest worker alone, without start-up. This is
          throughput, not a speed-up at equal loss
        - ``mean_waiting``, ``max_waiting``: the fraction of its time that a worker waited, as mean and maximum over the
          workers; ``trace.throughput().waiting`` has each one's. These three are missing if no worker has taken two
          steps
        - ``mean_gain``, ``last_gain``: how many times as far the model moves in a round as with the fastest worker
        alone;
          only for a method that has a gain
        - ``megabytes``: the messages of all workers
        - ``crashes``, ``lost_messages``
        - ``lost_gradients``: those that crashed workers had begun, and that other workers repeated
        - ``undone_gradients``: those that crashed workers had computed, but not delivered
        - ``speedup``: only if it was measured; ``speedup_extrapolated``: 1 if it is a rough estimate, else missing
        - ``failed``: 1 if the watchdog found that the run has failed, else missing; `Trace.verdict` says why
        """
        loss, lag, gap = (self.trace.column(name).double() for name in ("loss", "lag", "gap"))
        last = max(1, len(loss) // 10)
        shared = sum(note.sent for note in self.trace.traffic if note.what == SHARED_TRAFFIC)
        happened = Counter(i.what for i in self.trace.incidents)
        consensus = self.trace.column("consensus") if "consensus" in self.trace.columns else torch.zeros(1)
        return (
            self.figures
            | ({"failed": 1.0} if self.trace.verdict else {})
            | ({"speedup": self.speedup.value} if self.speedup else {})
            | ({"speedup_extrapolated": 1.0} if self.speedup and self.speedup.is_extrapolated else {})
            | {
                "train_loss": float(loss[-last:].mean()),
                "mean_lag": float(lag.mean()),
                "mean_gap": float(gap.nanmean()),
                "mean_consensus": float(consensus.mean()),
                "seconds": self.seconds,
                "gradients": float(len(loss)),
                "gradients_per_second": len(loss) / self.seconds,
                "megabytes": (float(self.trace.column("sent").sum()) + shared) / 1e6,
                "crashes": float(happened["crashed"]),
                "lost_gradients": float(sum(i.lost for i in self.trace.incidents)),
                "undone_gradients": float(sum(i.undone for i in self.trace.incidents)),
                "lost_messages": float(happened["lost message"]),
            }
            | self.trace.throughput().figures()
        )
