"""Timed rounds among simulated peers."""

import math
from collections.abc import Callable, Mapping

from ..core.rounds import RoundClock
from ..core.topology import Members
from ..trace import Incident, Trace
from .clock import Clock
from .population import PeerPopulation
from .workers import SimulatedWorker


class TimedRounds:
    """Plays the coordinator for peers with timed rounds: it ends each round, and leaves late workers out."""

    def __init__(
        self,
        rounds: RoundClock,
        clock: Clock,
        workers: Mapping[int, SimulatedWorker],
        peers: PeerPopulation,
        trace: Trace,
        latency: float,
        advance: Callable[[SimulatedWorker, Members], None],
        is_ending: Callable[[], bool],
    ) -> None:
        """``advance(worker, members)`` answers an `EndRound`. ``is_ending()``: whether no more gradients begin."""
        self.rounds, self.clock, self.workers, self.peers, self.trace = rounds, clock, workers, peers, trace
        self.latency, self.advance, self.is_ending = latency, advance, is_ending
        self._alarm = math.inf  # when `_leave_out` is called next

    def begin(self, worker: SimulatedWorker) -> None:
        """Handle a worker that is about to take its first step of a round."""
        worker.round_end = self.rounds.begin(worker.node.id, self.peers.nodes, self.clock.now)
        self._end_if_due()

    def step_fits(self, worker: SimulatedWorker) -> bool:
        """Answer a `StepFits`, which follows each step."""
        worker.step_times.add(worker.compute)
        self.rounds.measure(worker.node.id, worker.step_times.usual)
        return worker.step_times.fits(worker.round_end - self.clock.now)

    def arrive(self, worker: SimulatedWorker) -> None:
        """Handle the `EndRound` of a member."""
        self.rounds.arrive(worker.node.id, self.clock.now)
        self._end_if_due()

    def leave(self, worker: int) -> None:
        """Handle a worker that has left or crashed."""
        self.rounds.remove(worker)
        self._end_if_due()

    def _end_if_due(self) -> None:
        """End the round if no member is missing, or else set the alarm for the next one that will be late."""
        now, members = self.clock.now, self.rounds.close(self.peers.nodes)
        for number in members:
            self.clock.at(now + 2 * self.latency, 1, self.advance, self.workers[number], members)
        if (deadline := max(now, self.rounds.deadline)) < self._alarm:
            self._alarm = deadline
            self.clock.at(deadline, 3, self._leave_out)  # after the gradients that end at this time

    def _leave_out(self) -> None:
        """Leave out the workers that are late by now."""
        now, self._alarm = self.clock.now, math.inf
        if self.is_ending():  # those that are missing may only lack a gradient
            return
        for number in self.rounds.late(now):
            worker = self.workers[number]
            self.trace.note(Incident(now, number, "left out", 0, worker.undelivered + worker.pending))
            worker.round_end, worker.undelivered = -math.inf, 0
            self.rounds.remove(number)
            self.peers.leave(worker.node, orderly=False)
        self._end_if_due()
