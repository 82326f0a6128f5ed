"""What a host records about its workers: gradients, incidents such as crashes, and the use of minibatches."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor

from ...trace import Event as Gradient
from ...trace import Incident, Load, Traffic
from . import frames as f
from .config import RunConfig
from .duplicates import IN_A_ROW, DuplicateDetector, sample
from .events import WARNING, Effect, Log, Record
from .leases import Grant, Lease, LeaseRequest, Leases, remedy
from .sessions import Session, State

QUIET = 20
"""How many times as long as usual a gradient takes when the log reports it."""


class Recording:
    """The records of a run that began at the time ``now``. `host.HostMachine` adds the protocol."""

    def __init__(self, config: RunConfig, now: float) -> None:
        self.config, self.now = config, now
        self.steps: dict[int, int] = {}  # gradients of each worker so far, in all its incarnations
        self.leases = Leases(config.gradients)
        self.refused = 0  # frames, workers and connections
        self.began, self.last_gradient_at = now, 0.0  # when the run began; seconds from then to the last gradient
        self.duplicates = DuplicateDetector()
        self._effects: list[Effect] = []

    @property
    def seconds(self) -> float:
        """Seconds from the beginning of the run to the last event."""
        return self.now - self.began

    def _grant_leases(self, session: Session, request: LeaseRequest) -> Grant:
        """Carry out a worker's request about minibatches, and return the answer.

        If a run has several servers, the first one answers for all.
        """
        if self.config.shard[0]:
            return Grant()
        grant = self.leases.handle(session.worker, request)
        if grant.refused:
            self._log_refusal(f"{session.name}: {grant.refused}")
        elif session.warning and request.open is not None and not grant.warning:
            grant, session.warning = grant._replace(warning=session.warning), ""
        return grant

    def _record_leases(self, session: Session, report: f.Progress, count: int = 0) -> None:
        """Record the minibatches that a worker has used, those whose gradient was not finite, and the bytes that it
        has sent after the ``count`` gradients of the report."""
        if rest := sum(report.sent[count:]):
            self._trace(Traffic(self.seconds, session.worker, "messages", rest, 0))
        if self.config.shard[0]:
            self.leases.used += len(report.used)
        else:
            self.leases.use(session.worker, report.used)
            self._record_failures(session, report.failed)

    def _record_failures(self, session: Session, leases: list[Lease]) -> None:
        """Record minibatches whose gradient was not finite. After its second failure a minibatch is set aside."""
        if aside := self.leases.fail(session.worker, leases):
            self._trace(Incident(self.seconds, session.worker, "set aside", len(aside)))
            self._warn(f"set aside, because its gradient was twice not finite: {', '.join(map(str, aside))}")

    def _record_gradients(
        self,
        session: Session,
        step: int,
        count: int,
        report: f.Progress,
        extra: dict[str, float],
        first: Tensor | None = None,
    ) -> None:
        """Record ``count`` gradients of a worker, from its ``step`` on, that have just taken effect.

        ``extra`` are the method's own figures, and ``first`` is the first tensor of the message, if there is one.
        """
        now = self.last_gradient_at = self.seconds
        losses, compute, waited, rates = (
            _padded(values, count) for values in (report.losses, report.compute, report.waited, report.rates)
        )
        sent, overdue = report.sent + [0] * count, set(report.overdue)
        self._find_duplicates(session.worker, step, losses, first)
        for k in range(count):
            figures = extra if k == count - 1 else {}
            if math.isfinite(rates[k]):
                figures = {**figures, "lr": rates[k]}
            if k in overdue:
                figures = {**figures, "overdue": 1.0}
            entry = Gradient(
                now, session.worker, step + k, session.lag, session.gap, math.nan,
                losses[k], compute[k], waited[k], float(sent[k]), extra=figures,
            )  # fmt: skip
            self._trace(entry)
        if report.load is not None and (load := checked_load(report.load, now, session.worker)):
            self._trace(load)
        self.steps[session.worker] = step + count
        self._record_leases(session, report, count)
        session.losses.extend(loss for loss in losses if math.isfinite(loss))
        session.moments.append((now, step + count))

    def _log_quiet(self, session: Session) -> None:
        """Log that a living worker has sent no gradient for much longer than usual, and again when the time has
        doubled. Nothing else shows that its script hangs, and other workers may wait for it."""
        if len(session.moments) < 2 or not (session.computing or session.state == State.COMPUTING):
            return
        (began, before), (last, count) = session.moments[0], session.moments[-1]
        usual, quiet = (last - began) / max(1, count - before), self.seconds - last
        if quiet < session.quiet:
            session.quiet = 0.0  # it has gone on
        if quiet > max(self.config.timeout, QUIET * usual, 2 * session.quiet):
            session.quiet = quiet
            self._warn(
                f"{session.name} is alive, but its script has not taken a step for {quiet:.0f} s (usually "
                f"{usual:.2g} s): it evaluates or saves something, or it hangs"
            )

    def _log_unused(self) -> None:
        """At the end of the run, warn of minibatches that should have been used."""
        if unused := self.leases.unused:
            self._warn(
                f"minibatches that were never used: {unused}. They were assigned to workers that were lost or "
                "left, and the others had ended their loops"
            )

    def _find_duplicates(self, worker: int, step: int, losses: list[float], first: Tensor | None) -> None:
        """Warn if another worker computes the same gradients.

        Losses are compared. A message without a finite loss is compared by ``first``, a tensor of it.
        """
        last = len(losses) - 1
        for k, loss in enumerate(losses):
            mark = loss if math.isfinite(loss) else sample(first) if k == last and first is not None else None
            pair = None if mark is None else self.duplicates.compare(worker, step + k, mark)
            if pair is not None and not self.config.shard[0]:
                self._warn(
                    f"workers {pair[0]} and {pair[1]} compute the very same: {IN_A_ROW} losses or gradients in a row "
                    "were equal, so the work is done twice; the script sets a seed after its Replica is made, or draws "
                    "from a generator with one seed for all: set the seed before, add replica.id to it, or take "
                    "minibatches from replica.shard(loader)"
                )

    def _record_divergence(self, session: Session, step: int, problem: str, leases: list[Lease]) -> str:
        """Record that a worker diverged, and return a message that names the ``problem`` and the minibatches that led
        to it."""
        self._trace(Incident(self.seconds, session.worker, "diverged"))
        return f"worker {session.worker}, step {step}: {problem}; {remedy(leases)}"

    def _trace(self, entry: Any) -> None:
        self._effects.append(Record(entry))

    def _log(self, text: str, level: int) -> None:
        self._effects.append(Log(text, level))

    def _warn(self, text: str) -> None:
        self._log(text, WARNING)

    def _log_refusal(self, reason: str) -> None:
        self.refused += 1
        self._warn(f"refused: {reason}")


def checked_load(load: Load, seconds: float, worker: int) -> Load | None:
    """A worker's report on the processors of its machine, with the host's time; None if its numbers are impossible."""
    numbers = [*load[2:8], load.cores]
    valid = all(math.isnan(n) or 0 <= n < 1e15 for n in numbers) and len(load.machine) <= 64
    return load._replace(seconds=seconds, worker=worker) if valid else None


def _padded(values: list[Any], count: int) -> list[float]:
    """The first ``count`` values as numbers, with nan for missing ones."""
    numbers = [math.nan if value is None else float(value) for value in values[:count]]
    return numbers + [math.nan] * (count - len(numbers))
