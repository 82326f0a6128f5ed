"""The results of a simulation: the `Recorder` writes its trace while it runs, and a `Run` is what it returns."""

import math
from collections import Counter
from dataclasses import dataclass

import torch
from torch import Tensor

from .._base.throughput import SHARED_TRAFFIC
from ..auto.divergence import BestModel, Objective, Pilot, Vitals
from ..core.method import Message
from ..core.problem import Problem
from ..core.tree import finite
from ..errors import Diverged
from ..model import vitals
from ..trace import Evaluation, Event, Incident, Trace
from .clock import Clock
from .population import Computed, Population, SimulatedWorker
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


class Recorder:
    """Writes the gradients and evaluations of a simulated run into its trace.

    It also shows each gradient to the ``pilot``, if there is one, and keeps the best model so far for a rollback.
    """

    def __init__(
        self,
        trace: Trace,
        clock: Clock,
        population: Population,
        problem: Problem,
        evaluate_every: int | None,
        timing_only: bool,
        pilot: Pilot | None,
        x0: Tensor,
    ) -> None:
        self.trace, self.clock, self.population, self.problem = trace, clock, population, problem
        self.evaluate_every, self.timing_only = evaluate_every, timing_only
        self.pilot = pilot
        self.kept = BestModel(x0)
        self.evaluated = 0  # number of gradients at the last evaluation
        self.objective: Objective = "fixed"
        self.gradient_size = math.nan  # see `Vitals.gradient`; it counts for the next event

    def record_gradient(self, worker: SimulatedWorker, computed: Computed, push: Message | None) -> Event:
        """Record a gradient just before it changes the model. ``push`` is its message to the server, if it has one."""
        population, transits = self.population, worker.transits
        lag = int("early" in computed.shared) if computed.shared else population.lag(worker.node) + worker.visits
        transit = sum(transits) / len(transits) if transits else 0.0
        gap, normalised, extra = 0.0, 0.0, {}
        if not population.is_measured:
            gap = normalised = math.nan
        elif not self.timing_only:
            model = population.mean()
            gap, normalised = population.gap.measure(model, computed.x)
            extra = population.measure(worker.node, push)
            population.gap.record_update(model)
        elif self.pilot is not None:  # an automatic run plans by times alone
            extra = population.measure(worker.node, push)
        if extra and computed.costs:
            extra |= computed.costs.figures()
        extra |= computed.shared
        cost = computed.compute, computed.waited, worker.sent, transit
        event = Event(
            self.clock.now, worker.node.id, computed.step, lag, gap, normalised, computed.loss, *cost, extra=extra
        )
        worker.sent, worker.transits = 0.0, []
        worker.undelivered += 1
        self.trace.add(event)
        if self.pilot is not None:
            self._observe(self.pilot, event, computed.x)
        return event

    def _observe(self, pilot: Pilot, event: Event, x: Tensor) -> None:
        """Show the pilot a gradient that was taken at ``x`` [d]."""
        weights = math.nan if len(self.trace) % vitals.EVERY else vitals.size_of(x)
        signs, self.gradient_size = Vitals(event.loss, event.lag, weights, self.gradient_size), math.nan
        if alarm := pilot.observe(event, signs, self.objective, self.kept.standing):
            self.trace.note(alarm)
        for outlook in pilot.forecast(event, self.trace.header["gradients"]):
            self.trace.note(outlook)
        if pilot.watchdog.is_between_windows:
            self.kept.judge(pilot.watchdog)
            self.kept.offer(self.population.x(), pilot.watchdog)

    def evaluate_due(self) -> None:
        """Evaluate the model if it is time to."""
        if self.evaluate_every and len(self.trace) % self.evaluate_every == 0:
            self.evaluate()

    def evaluate(self, earliest: float = 0.0) -> None:
        """Evaluate the model, unless that was done after the last gradient. Raises `Diverged` if it is not finite.

        The evaluation is dated at the last gradient, or at the time ``earliest`` if that is later.
        """
        if self.evaluated == len(self.trace):
            return
        self.evaluated = len(self.trace)
        x = self.population.x()
        if not finite(x):
            raise self.record_divergence("the parameters are not finite", self.trace[-1].worker, self.trace[-1].step)
        figures = {name: float(value) for name, value in self.problem.evaluate(x).items()}
        self.trace.note(Evaluation(max(earliest, self.trace[-1].seconds), len(self.trace), figures))

    def record_divergence(
        self, reason: str, worker: int, step: int, cure: str = "lower the learning rate or lengthen the warm-up"
    ) -> Diverged:
        """Record that the run has diverged at this step of a worker, and return the error to raise."""
        self.trace.note(Incident(self.clock.now, worker, "diverged"))
        place = f"worker {worker}, step {step}, at {self.clock.now:.6g} s after {len(self.trace)} gradients"
        method = type(self.population.method).__name__
        return Diverged(f"{method} diverged at {place}: {reason}; {cure}", self.trace, worker, step)
